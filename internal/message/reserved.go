package message

import "strings"

// IsReservedProperty reports whether a property is one that an application may not set, and does
// not receive as a user property (MessageConst.STRING_HASH_SET).
//
// hot: 0 allocs.
func IsReservedProperty(name []byte) bool { return reserved[string(name)] }

var reserved = func() map[string]bool {
	set := map[string]bool{}
	for name := range strings.FieldsSeq(`
		1ST_POP_TIME ARRIVE_TIME BORN_TIMESTAMP BUYER_ID CLUSTER CONSUME_START_TIME CORRECTION_FLAG CORRELATION_ID DELAY
		DLQ_ORIGIN_MESSAGE_ID DLQ_ORIGIN_TOPIC DUP_INFO EXTEND_UNIQ_INFO INNER_MULTI_QUEUE_OFFSET INSTANCE_ID KEYS MAX_OFFSET
		MAX_RECONSUME_TIMES MIN_OFFSET MQ2_FLAG MSG_REGION MSG_TYPE ORIGIN_GROUP ORIGIN_MESSAGE_ID PGROUP POP_CK POP_CK_OFFSET
		PUSH_REPLY_TIME REAL_QID REAL_TOPIC RECONSUME_TIME REPLY_TO_CLIENT RETRY_TOPIC TAGS TIMER_DELAY_LEVEL TIMER_DELAY_MS
		TIMER_DELAY_SEC TIMER_DELIVER_MS TIMER_DEL_UNIQKEY TIMER_DEQUEUE_MS TIMER_ENQUEUE_MS TIMER_OUT_MS TIMER_ROLL_TIMES TRACE_ON
		TRANSFER_FLAG TRAN_MSG TRAN_PREPARED_QUEUE_OFFSET TTL UNIQ_KEY WAIT _SYS_MSG_PRIORITY_ __BORNHOST __CRC32# __LITE_TOPIC`) {
		set[name] = true
	}
	return set
}()

// IsInternalProperty reports whether clients or brokers set a property for their own purposes. It
// is for display, and includes those that Apache RocketMQ has not reserved.
func IsInternalProperty(name []byte) bool {
	switch string(name) {
	case PropertyShardingKey, PropertyTraceContext, PropertyInnerMultiDispatch, PropertyPopReturns, PropertyRedrivenFrom,
		PropertyUnverifiedSender, "INNER_NUM", "INNER_BASE", "TRANS_OFFSET", "TRANSACTION_CHECK_TIMES", "CHECK_IMMUNITY_TIME_IN_SECONDS",
		PropertyDeadSince, "TIMER_ROLL_LABEL", "E_T", "REDIRECT", "PROPERTY_FORWARD_QUEUE_ID":
		return true
	}
	return IsReservedProperty(name) || strings.HasPrefix(string(name), "__")
}

// IsLegalName reports whether s contains only the characters [%|a-zA-Z0-9_-] (TopicValidator). The
// caller must reject the empty name.
func IsLegalName(s string) bool {
	for i := range len(s) {
		switch c := s[i]; {
		case c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', c >= '0' && c <= '9', c == '%', c == '|', c == '_', c == '-':
		default:
			return false
		}
	}
	return true
}
