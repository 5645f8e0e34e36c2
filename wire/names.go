package wire

import (
	"slices"
	"strings"

	"peregrine/internal/message"
)

// Names that clients, tools and brokers must agree on (TopicValidator and MixAll).
const (
	AutoCreateTopic = "TBW102" // the template for auto-created topics
	TraceTopic      = "RMQ_SYS_TRACE_TOPIC"
	RetryPrefix     = "%RETRY%"      // before the name of a group
	DLQPrefix       = "%DLQ%"        // likewise
	ReplySuffix     = "_REPLY_TOPIC" // after the name of a cluster
)

// IsLegalName is message.IsLegalName, for programs that cannot import that package.
func IsLegalName(s string) bool { return message.IsLegalName(s) }

// PopRetryTopic returns the name of a POP retry topic in version 1 or 2 (KeyBuilder). For a retry
// of 0 it returns the topic itself.
func PopRetryTopic(group, topic string, retry uint8) string {
	switch retry {
	case 0:
		return topic
	case 1:
		return RetryPrefix + group + "_" + topic
	}
	return RetryPrefix + group + "+" + topic
}

// RetryTopics returns a new slice with every topic in which a group's retries of a message from
// topic can be: the retry topic for consumers that pull, and the POP retry topics of both versions.
func RetryTopics(group, topic string) []string {
	return []string{RetryPrefix + group, PopRetryTopic(group, topic, 1), PopRetryTopic(group, topic, 2)}
}

// PopRetryMarker returns the retry of PopRetryTopic for a popped message with this POP_CK property
// (ExtraInfoUtil.getRetry), or 0 if it has none. A message from the topic itself has the property
// too if the broker has changed its count of attempts.
func PopRetryMarker(handle string) uint8 {
	fields := strings.Fields(handle)
	if len(fields) < 5 {
		return 0
	}
	return fields[4][0] - '0'
}

// PopBaseTopic is the inverse of PopRetryTopic. retry is 0 unless name is such a topic of the
// group.
func PopBaseTopic(group, name string) (topic string, retry uint8) {
	// A retry topic is %RETRY%, the group, a separator and the topic. A group's name may contain
	// the separator itself, so the name can be split only if the group is known.
	if rest, ok := strings.CutPrefix(name, RetryPrefix); ok {
		if rest, ok = strings.CutPrefix(rest, group); ok && len(rest) > 1 {
			if i := strings.IndexByte("_+", rest[0]); i >= 0 {
				return rest[1:], uint8(i + 1)
			}
		}
	}
	return name, 0
}

// PredefinedGroups exist on every broker (MixAll, SubscriptionGroupManager.init, 5.5.0).
func PredefinedGroups() []string {
	return []string{"TOOLS_CONSUMER", "FILTERSRV_CONSUMER", "SELF_TEST_C_GROUP", "CID_ONS-HTTP-PROXY", "CID_ONSAPI_PULL",
		"CID_ONSAPI_PERMISSION", "CID_ONSAPI_OWNER", "CID_RMQ_SYS_TRANS"}
}

// BenchGroup begins the names of the groups that the load generator creates.
const BenchGroup = "peregrine_bench"

// IsConsumerGroup is false for the groups whose offsets record the work of the broker or of a tool,
// and not the progress of an application.
func IsConsumerGroup(name string) bool {
	return name != "TOOLS_CONSUMER" && name != RedriveGroup && !strings.HasPrefix(name, "CID_RMQ_SYS_")
}

// IsPredefinedGroup reports whether a group exists on every broker.
func IsPredefinedGroup(name string) bool { return slices.Contains(PredefinedGroups(), name) }

// LiteParentOf returns the topic whose lite topics a group consumes, or "" for any other group.
//
// hot: 0 allocs.
func LiteParentOf(config *SubscriptionGroupConfig) string {
	return config.Attributes["lite.bind.topic"]
}
