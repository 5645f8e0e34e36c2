package wire

// Headers of broker requests and responses, named after the classes in
// org.apache.rocketmq.remoting.protocol.header. See DecodeHeader for the tags. Unless noted,
// offsets count messages and timestamps are epoch milliseconds. A nil pointer is an absent field.

// QueryConsumerOffsetRequestHeader is the header of QUERY_CONSUMER_OFFSET (14).
type QueryConsumerOffsetRequestHeader struct {
	ConsumerGroup     string `wire:"consumerGroup,required"`
	Topic             string `wire:"topic,required"`
	QueueID           int32  `wire:"queueId,required"`
	SetZeroIfNotFound *bool  `wire:"setZeroIfNotFound"`
}

// OffsetResponseHeader is the header of the responses that consist of one offset (14, 29, 30, 31).
type OffsetResponseHeader struct {
	Offset int64 `wire:"offset,required"`
}

// UpdateConsumerOffsetRequestHeader is the header of UPDATE_CONSUMER_OFFSET (15).
type UpdateConsumerOffsetRequestHeader struct {
	ConsumerGroup string `wire:"consumerGroup,required"`
	Topic         string `wire:"topic,required"`
	QueueID       int32  `wire:"queueId,required"`
	CommitOffset  int64  `wire:"commitOffset,required"`
}

// ConsumerSendMsgBackRequestHeader is the header of CONSUMER_SEND_MSG_BACK (36).
type ConsumerSendMsgBackRequestHeader struct {
	Offset            int64  `wire:"offset,required"` // CommitLog offset of the failed message
	Group             string `wire:"group,required"`
	DelayLevel        int32  `wire:"delayLevel"` // 0: the broker decides; negative: to the dead letter queue
	OriginMsgID       string `wire:"originMsgId"`
	OriginTopic       string `wire:"originTopic"`
	UnitMode          bool   `wire:"unitMode"`
	MaxReconsumeTimes *int32 `wire:"maxReconsumeTimes,lenient"`
}

// CreateTopicRequestHeader is the header of UPDATE_AND_CREATE_TOPIC (17).
type CreateTopicRequestHeader struct {
	Topic           string  `wire:"topic,required"`
	DefaultTopic    string  `wire:"defaultTopic"`
	ReadQueueNums   int32   `wire:"readQueueNums,required"`
	WriteQueueNums  int32   `wire:"writeQueueNums,required"`
	Perm            int32   `wire:"perm,required"`
	TopicFilterType string  `wire:"topicFilterType"`
	TopicSysFlag    *int32  `wire:"topicSysFlag"`
	Order           bool    `wire:"order"`
	Attributes      *string `wire:"attributes"` // `+key=value,-key`
	Force           *bool   `wire:"force"`
}

// GetAllTopicConfigRequestHeader selects a page of GET_ALL_TOPIC_CONFIG (21). 4.9 clients omit it.
type GetAllTopicConfigRequestHeader struct {
	TopicSeq    *int32  `wire:"topicSeq"`
	MaxTopicNum *int32  `wire:"maxTopicNum"`
	DataVersion *string `wire:"dataVersion"` // JSON, empty for none
}

// GetAllConsumerOffsetRequestHeader is peregrine's extension of GET_ALL_CONSUMER_OFFSET (43). It
// selects one part of the offsets of light groups and queues.
type GetAllConsumerOffsetRequestHeader struct {
	LightPart  int32 `wire:"lightPart"`
	LightParts int32 `wire:"lightParts"`
}

// GetAllTopicConfigResponseHeader is the response header of GET_ALL_TOPIC_CONFIG (21).
type GetAllTopicConfigResponseHeader struct {
	TotalTopicNum *int32 `wire:"totalTopicNum"`
}

// GetBrokerConfigResponseHeader is the response header of GET_BROKER_CONFIG (26).
type GetBrokerConfigResponseHeader struct {
	Version string `wire:"version,required"` // DataVersion as JSON
}

// SearchOffsetRequestHeader is the header of SEARCH_OFFSET_BY_TIMESTAMP (29).
type SearchOffsetRequestHeader struct {
	Topic        string  `wire:"topic,required"`
	QueueID      int32   `wire:"queueId,required"`
	Timestamp    int64   `wire:"timestamp,required"`
	BoundaryType *string `wire:"boundaryType"` // LOWER (when absent) or UPPER, any case
	LiteTopic    string  `wire:"liteTopic,omitempty"`
}

// GetMaxOffsetRequestHeader is the header of GET_MAX_OFFSET (30).
type GetMaxOffsetRequestHeader struct {
	Topic     string `wire:"topic,required"`
	QueueID   int32  `wire:"queueId,required"`
	Committed *bool  `wire:"committed"`
}

// TopicQueueRequestHeader is the header of GET_MIN_OFFSET (31) and GET_EARLIEST_MSG_STORETIME (32).
type TopicQueueRequestHeader struct {
	Topic   string `wire:"topic,required"`
	QueueID int32  `wire:"queueId,required"`
}

// GetEarliestMsgStoretimeResponseHeader is the response header of GET_EARLIEST_MSG_STORETIME (32).
type GetEarliestMsgStoretimeResponseHeader struct {
	Timestamp int64 `wire:"timestamp,required"`
}

// QueryMessageRequestHeader is the header of QUERY_MESSAGE (12).
type QueryMessageRequestHeader struct {
	Topic          string  `wire:"topic"` // if absent, the response is QUERY_NOT_FOUND
	Key            string  `wire:"key"`   // likewise
	MaxNum         int32   `wire:"maxNum,required"`
	BeginTimestamp int64   `wire:"beginTimestamp"`        // store time, inclusive
	EndTimestamp   int64   `wire:"endTimestamp,required"` // inclusive
	UniqueKeyQuery *bool   `wire:"_UNIQUE_KEY_QUERY"`     // Key is a UNIQ_KEY; not part of the Java class
	IndexType      *string `wire:"indexType"`             // 5.5: K, U (unique key) or T (tag)

	// Apache RocketMQ 5.5 has added LastKey for its key index in RocksDB. peregrine ignores it.
	LastKey *string `wire:"lastKey"`
	// Before is peregrine's own field, for reading page by page. It selects the records before a
	// log offset, and lets MaxNum be up to QueryPageMax.
	Before int64 `wire:"peregrineBefore,omitempty"`
}

// QueryPageMax is the most records in the response to a QUERY_MESSAGE with Before.
const QueryPageMax = 4096

// QueryMessageResponseHeader is the response header of QUERY_MESSAGE (12). It describes the newest
// indexed record.
type QueryMessageResponseHeader struct {
	IndexLastUpdateTimestamp int64 `wire:"indexLastUpdateTimestamp,required"`
	IndexLastUpdatePhyoffset int64 `wire:"indexLastUpdatePhyoffset,required"`
}

// ViewMessageRequestHeader is the header of VIEW_MESSAGE_BY_ID (33).
type ViewMessageRequestHeader struct {
	Topic  *string `wire:"topic"`           // 5.x
	Offset int64   `wire:"offset,required"` // CommitLog offset
}

// HeartbeatResponseHeader is the response header of HEART_BEAT (34). It has no Java class.
type HeartbeatResponseHeader struct {
	SupportHeartbeatV2 bool `wire:"IS_SUPPORT_HEART_BEAT_V2"`
	SubChange          bool `wire:"IS_SUB_CHANGE"`
}

// UnregisterClientRequestHeader is the header of UNREGISTER_CLIENT (35). An empty group, as the C++
// client sends it, means none. NewLife.RocketMQ sends no field at all.
type UnregisterClientRequestHeader struct {
	ClientID      string `wire:"clientID"`
	ProducerGroup string `wire:"producerGroup,omitempty"`
	ConsumerGroup string `wire:"consumerGroup,omitempty"`
}

// ConsumerGroupRequestHeader is the header of GET_CONSUMER_LIST_BY_GROUP (38) and, from broker to
// client, of NOTIFY_CONSUMER_IDS_CHANGED (40).
type ConsumerGroupRequestHeader struct {
	ConsumerGroup string `wire:"consumerGroup,required"`
}

// GetAllSubscriptionGroupRequestHeader selects a page of GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201).
type GetAllSubscriptionGroupRequestHeader struct {
	GroupSeq    *int32  `wire:"groupSeq"`
	MaxGroupNum *int32  `wire:"maxGroupNum"`
	DataVersion *string `wire:"dataVersion"` // JSON, empty for none
}

// GetAllSubscriptionGroupResponseHeader is the response header of GET_ALL_SUBSCRIPTIONGROUP_CONFIG
// (201).
type GetAllSubscriptionGroupResponseHeader struct {
	TotalGroupNum *int32 `wire:"totalGroupNum"`
}

// DeleteSubscriptionGroupRequestHeader is the header of DELETE_SUBSCRIPTIONGROUP (207).
type DeleteSubscriptionGroupRequestHeader struct {
	GroupName   string `wire:"groupName,required"`
	CleanOffset bool   `wire:"cleanOffset"`
	Cluster     bool   `wire:"peregrineCluster,omitempty"` // see ScopeHeader
}

// TopicRequestHeader is the header of the requests about one topic: DELETE_TOPIC_IN_BROKER (215),
// REGISTER_TOPIC_IN_NAMESRV (217), GET_TOPIC_CONFIG (351).
type TopicRequestHeader struct {
	Topic string `wire:"topic,required"`
	// Unlisted is peregrine's own field for GET_TOPIC_STATS_INFO (202). It asks for
	// TopicStatsTable.Unlisted, which is slow to count.
	Unlisted bool `wire:"peregrineUnlisted,omitempty"`
}

// GroupRequestHeader is the header of GET_SUBSCRIPTIONGROUP_CONFIG (352).
type GroupRequestHeader struct {
	Group string `wire:"group,required"`
}

// SendMessageResponseHeader decodes a send response outside the hot path. SendMessageResponse
// encodes it.
type SendMessageResponseHeader struct {
	MsgID         string  `wire:"msgId,required"`
	QueueID       int32   `wire:"queueId,required"`
	QueueOffset   int64   `wire:"queueOffset,required"`
	TransactionID *string `wire:"transactionId"`
	BatchUniqID   *string `wire:"batchUniqId"`
	RecallHandle  *string `wire:"recallHandle"`
	Region        *string `wire:"MSG_REGION"`
	TraceOn       *string `wire:"TRACE_ON"`
}

// PullMessageResponseHeader decodes a pull response outside the hot path; see also
// PullMessageResponse.
type PullMessageResponseHeader struct {
	SuggestWhichBrokerID int64  `wire:"suggestWhichBrokerId,required"`
	NextBeginOffset      int64  `wire:"nextBeginOffset,required"`
	MinOffset            int64  `wire:"minOffset,required"`
	MaxOffset            int64  `wire:"maxOffset,required"`
	OffsetDelta          *int64 `wire:"offsetDelta"`
	TopicSysFlag         *int32 `wire:"topicSysFlag"`
	GroupSysFlag         *int32 `wire:"groupSysFlag"`
	ForbiddenType        *int32 `wire:"forbiddenType"`
}

// ReplyMessageRequestHeader is the header of PUSH_REPLY_MESSAGE_TO_CLIENT (326). Hosts are
// address:port.
type ReplyMessageRequestHeader struct {
	ProducerGroup         string `wire:"producerGroup,required"`
	Topic                 string `wire:"topic,required"`
	DefaultTopic          string `wire:"defaultTopic,required"`
	DefaultTopicQueueNums int32  `wire:"defaultTopicQueueNums,required"`
	QueueID               int32  `wire:"queueId,required"`
	SysFlag               int32  `wire:"sysFlag,required"`
	BornTimestamp         int64  `wire:"bornTimestamp,required"`
	Flag                  int32  `wire:"flag,required"`
	Properties            string `wire:"properties"`
	ReconsumeTimes        int32  `wire:"reconsumeTimes"`
	UnitMode              bool   `wire:"unitMode"`
	BornHost              string `wire:"bornHost,required"`
	StoreHost             string `wire:"storeHost,required"`
	StoreTimestamp        int64  `wire:"storeTimestamp,required"`
}

// These parts of remarks tell a rejection from other rejections with the same code. The commands of
// earlier releases look for the same text, so it must not be reworded.
const (
	// RemarkACL2Off comes with REQUEST_CODE_NOT_SUPPORTED for a request that has NeedsACL2.
	RemarkACL2Off = "ACL 2.0 is off; set authenticationEnabled=true"
	// RemarkOverQuota comes with SYSTEM_BUSY if a user or a topic has used up a rate.
	RemarkOverQuota = "exceeds its quota"
	// RemarkWrongType rejects a request about lite topics whose parent topic is not of type LITE.
	// Apache RocketMQ sends it too.
	RemarkWrongType = "type not match"
)

// RemarkIndexIncomplete is in the remark of a response to QUERY_MESSAGE while the index is catching
// up, as after a crash. Apache RocketMQ never sends it.
const RemarkIndexIncomplete = "the index is incomplete"

// RemarkQueryLimit is the remark of a response to QUERY_MESSAGE that has only the newest records,
// although they are fewer than MaxNum. Apache RocketMQ never sends it.
const RemarkQueryLimit = "the search ended at a limit on its work, so there may be older messages"
