package topics

import (
	"strings"

	"peregrine/broker/tables/names"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Reserved names (TopicValidator and MixAll in 5.5.0).
const (
	SelfTestTopic     = "SELF_TEST_TOPIC"
	BenchmarkTopic    = "BenchmarkTest"
	OffsetMovedTopic  = "OFFSET_MOVED_EVENT"
	ScheduleTopic     = message.ScheduleTopic
	HalfTopic         = message.HalfTopic
	OpHalfTopic       = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
	rocksHalfTopic    = "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC"
	rocksOpHalfTopic  = "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC"
	CheckMaxTimeTopic = "TRANS_CHECK_MAX_TIME_TOPIC"
	checkpointTopic   = "CHECKPOINT_TOPIC"
	TimerTopic        = message.TimerTopic
	PopLogTopic       = "rmq_sys_POP_LOG" // see IsUnlisted
	StateLogTopic     = message.StateLogTopic

	LightQueuePrefix  = message.LightPrefix // light message queues, which are not topics
	systemPrefix      = "rmq_sys_"
	RevivePrefix      = "rmq_sys_REVIVE_LOG_"
	syncMemberPrefix  = "rmq_sys_SYNC_BROKER_MEMBER_"
	scheduleQueueNums = 18 // constant, however many levels are configured
)

// alwaysSystem returns the system topics that do not depend on the configuration.
func alwaysSystem() map[string]bool {
	return map[string]bool{
		wire.AutoCreateTopic: true, ScheduleTopic: true, BenchmarkTopic: true, HalfTopic: true, wire.TraceTopic: true, OpHalfTopic: true,
		CheckMaxTimeTopic: true, SelfTestTopic: true, OffsetMovedTopic: true, checkpointTopic: true,
		rocksHalfTopic: true, rocksOpHalfTopic: true,
	}
}

// SendForbidden reports whether only the broker may write to a topic. A send never creates one.
func SendForbidden[Text string | []byte](name Text) bool {
	switch string(name) {
	case ScheduleTopic, HalfTopic, OpHalfTopic, rocksHalfTopic, rocksOpHalfTopic, CheckMaxTimeTopic, SelfTestTopic, OffsetMovedTopic,
		TimerTopic, PopLogTopic, StateLogTopic, message.LightDeletionTopic, message.LiteRedeliveryTopic:
		return true
	}
	return len(name) >= len(RevivePrefix) && string(name[:len(RevivePrefix)]) == RevivePrefix
}

// IsUnlisted reports whether a topic is peregrine's own. It is in the store but not in the table.
func IsUnlisted[Text string | []byte](name Text) bool {
	switch string(name) {
	case PopLogTopic, StateLogTopic, message.LightDeletionTopic, message.LiteRedeliveryTopic:
		return true
	}
	return false
}

// HoldsOthers reports whether a topic holds the messages or receipts of other topics, as those of
// delayed and half messages do.
//
// hot: 0 allocs.
func HoldsOthers[Text string | []byte](name Text) bool {
	return string(name) != OffsetMovedTopic && SendForbidden(name)
}

// CheckName validates a topic name (TopicValidator.validateTopic). The error is INVALID_PARAMETER
// with Apache's remark. It allocates only on error.
func CheckName(name string) *wire.Error {
	switch {
	case isBlank(name):
		return wire.NewError(wire.ResponseInvalidParameter, "The specified topic is blank.")
	case !wire.IsLegalName(name):
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified topic: "+names.Quote(name)+", contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$")
	case strings.HasPrefix(name, wire.RetryPrefix) || strings.HasPrefix(name, wire.DLQPrefix):
		if len(name) > RetryNameBytesMax {
			return wire.NewError(wire.ResponseInvalidParameter,
				"The specified topic is DLQ or Retry topic: "+names.Quote(name)+", and it's longer than topic max length: 255")
		}
	case len(name) > NameBytesMax:
		return wire.NewError(wire.ResponseInvalidParameter,
			"The specified topic: "+names.Quote(name)+", is longer than topic max length: 127")
	}
	return nil
}

// isPopRetryV2 reports whether name is %RETRY%group+topic, which only the broker creates.
func isPopRetryV2(name string) bool {
	return strings.HasPrefix(name, wire.RetryPrefix) && CheckName(strings.Replace(name, "+", "_", 1)) == nil
}

func isBlank(s string) bool { return strings.TrimSpace(s) == "" }
