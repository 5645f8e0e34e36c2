package wire

// RequestUnsubscribeGroup is peregrine's own request. It says that a group no longer consumes a
// topic, so that retention keeps none of the topic's messages for that group. Its header is a
// TopicGroupRequestHeader. The response is QUERY_NOT_FOUND if the group has no offsets in the
// topic.
const RequestUnsubscribeGroup RequestCode = 29112

// GroupHoldsKey is the key of a broker's runtime information that has a list of GroupHold as JSON.
const GroupHoldsKey = "peregrineGroupHolds"

// RuntimeOwedByHolder is a key like RuntimeSlowed, with which a full slave asks its master how far
// each group has got. Package store writes and reads its value.
const RuntimeOwedByHolder = "peregrineOwedByHolder"

// GroupHold describes the messages that retention keeps for a group.
type GroupHold struct {
	Group string `json:"group"`
	Topic string `json:"topic"` // of the oldest message
	Bytes int64  `json:"bytes"`
	// ActiveAt is when the group last had a member or a commit in Topic, in Unix milliseconds, or
	// 0.
	ActiveAt int64 `json:"activeAt"`
}
