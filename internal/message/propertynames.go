package message

// Names of properties (org.apache.rocketmq.common.message.MessageConst).
const (
	PropertyKeys                         = "KEYS" // space-separated message keys
	PropertyTags                         = "TAGS"
	PropertyWait                         = "WAIT" // "false": do not wait for flush or replicas
	PropertyDelay                        = "DELAY"
	PropertyRetryTopic                   = "RETRY_TOPIC"
	PropertyOriginGroup                  = "ORIGIN_GROUP"
	PropertyRealTopic                    = "REAL_TOPIC"
	PropertyRealQueueID                  = "REAL_QID"
	PropertyTransactionPrepared          = "TRAN_MSG"
	PropertyProducerGroup                = "PGROUP"
	PropertyMinOffset                    = "MIN_OFFSET"
	PropertyMaxOffset                    = "MAX_OFFSET"
	PropertyOriginMessageID              = "ORIGIN_MESSAGE_ID"
	PropertyReconsumeTime                = "RECONSUME_TIME"
	PropertyMaxReconsumeTimes            = "MAX_RECONSUME_TIMES"
	PropertyMsgRegion                    = "MSG_REGION"
	PropertyTraceSwitch                  = "TRACE_ON"
	PropertyUniqKey                      = "UNIQ_KEY"
	PropertyConsumeStartTime             = "CONSUME_START_TIME"
	PropertyPriority                     = "_SYS_MSG_PRIORITY_"
	PropertyInnerNum                     = "INNER_NUM"
	PropertyInnerBase                    = "INNER_BASE"
	PropertyCheckImmunitySeconds         = "CHECK_IMMUNITY_TIME_IN_SECONDS"
	PropertyTranPreparedQueueOffset      = "TRAN_PREPARED_QUEUE_OFFSET"
	PropertyTransactionID                = "__transactionId__"
	PropertyTransactionCheckTimes        = "TRANSACTION_CHECK_TIMES"
	PropertyCorrelationID                = "CORRELATION_ID"
	PropertyReplyToClient                = "REPLY_TO_CLIENT"
	PropertyTTL                          = "TTL"
	PropertyMsgType                      = "MSG_TYPE"
	PropertyPushReplyTime                = "PUSH_REPLY_TIME"
	PropertyCluster                      = "CLUSTER"
	PropertyPopCK                        = "POP_CK"
	PropertyFirstPopTime                 = "1ST_POP_TIME"
	PropertyShardingKey                  = "__SHARDINGKEY"
	PropertyLiteTopic                    = "__LITE_TOPIC"
	PropertyInnerMultiDispatch           = "INNER_MULTI_DISPATCH"
	PropertyInnerMultiQueueOffset        = "INNER_MULTI_QUEUE_OFFSET"
	PropertyTraceContext                 = "TRACE_CONTEXT"
	PropertyTimerDelaySec                = "TIMER_DELAY_SEC"
	PropertyTimerDelayMs                 = "TIMER_DELAY_MS"
	PropertyTimerDeliverMs               = "TIMER_DELIVER_MS"
	PropertyTimerOutMs                   = "TIMER_OUT_MS"
	PropertyTimerEnqueueMs               = "TIMER_ENQUEUE_MS"
	PropertyTimerDequeueMs               = "TIMER_DEQUEUE_MS"
	PropertyTimerRollTimes               = "TIMER_ROLL_TIMES"
	PropertyTimerRollLabel               = "TIMER_ROLL_LABEL"
	PropertyTimerDelayLevel              = "TIMER_DELAY_LEVEL"
	PropertyTimerDelUniqKey              = "TIMER_DEL_UNIQKEY"
	PropertyTimerEngine                  = "E_T"
	PropertyBornHost                     = "__BORNHOST"
	PropertyBornTimestamp                = "BORN_TIMESTAMP"
	PropertyCRC32                        = "__CRC32#" // 10 decimal digits, least significant first, over the record before it
	PropertyDLQOriginTopic               = "DLQ_ORIGIN_TOPIC"
	PropertyStartDeliverTime             = "__STARTDELIVERTIME"
	KeySeparator                    byte = ' ' // between the keys in KEYS
)

// PropertyPopReturns counts, in a POP retry, the earlier deliveries that were no attempts although
// a consumer may have seen them. Only peregrine knows it.
const PropertyPopReturns = "POP_RETURNS"

// PropertyRedrivenFrom holds the offset id of the dead letter that a message is a copy of. Only
// "peregrine dlq redrive" sets it.
const PropertyRedrivenFrom = "REDRIVEN_FROM"

// PropertyDeadSince is on a dead letter that retention has copied forward. It holds the store time
// of the first letter, in ms.
const PropertyDeadSince = "DEAD_SINCE"

// PropertyDeadCause says why the broker has made a dead letter of a message that no consumer has
// failed. It is peregrine's own.
const PropertyDeadCause = "DEAD_CAUSE"

// PropertyUnverifiedSender names the user who has sent a retry or a dead letter itself, and may not
// publish to the topic that it is said to be from. It is peregrine's own.
const PropertyUnverifiedSender = "UNVERIFIED_SENDER"
