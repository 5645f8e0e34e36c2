package message

import "time"

// PhyOffset is a byte position in the CommitLog, counted from the start of the log's very first
// file.
type PhyOffset int64

// QueueOffset is a position in one queue, counted in messages.
type QueueOffset int64

// QueueID is the number of a queue within its topic on this broker.
type QueueID int32

// TagsCode is the last field of a ConsumeQueue unit: the sign-extended Java hash of TAGS or, in
// ScheduleTopic, the delivery time.
type TagsCode int64

// IsExtAddress reports whether c is an address in consumequeue_ext. These are smaller than any
// 32-bit hash (ConsumeQueueExt.isExtAddr).
func (c TagsCode) IsExtAddress() bool { return c < -1<<31 }

// ScheduleTopic holds delayed messages (TopicValidator.RMQ_SYS_SCHEDULE_TOPIC).
const ScheduleTopic = "SCHEDULE_TOPIC_XXXX"

// HalfTopic holds the messages of transactions until their producers decide.
const HalfTopic = "RMQ_SYS_TRANS_HALF_TOPIC"

// TimerTopic holds timer messages (TimerMessageStore.TIMER_TOPIC).
const TimerTopic = "rmq_sys_wheel_timer"

// StateLogTopic holds the changes of the broker's tables; see package broker/state/statelog.
const StateLogTopic = "rmq_sys_STATE_LOG"

// FlagSynced in the Flag of a record of StateLogTopic asks a slave to sync the record before it
// reports it, whatever its flush mode.
const FlagSynced = 1

// Millis is a wall-clock time in milliseconds since the epoch.
type Millis int64

// Duration returns a length of time as a time.Duration.
func (m Millis) Duration() time.Duration { return time.Duration(m) * time.Millisecond }

// Magic codes of a record (MessageDecoder.MESSAGE_MAGIC_CODE, MESSAGE_MAGIC_CODE_V2,
// CommitLog.BLANK_MAGIC_CODE).
const (
	MagicV1    int32 = -626843481 // 0xDAA320A7: topic length in one byte
	MagicV2    int32 = -626843477 // 0xDAA320AB: topic length in two bytes
	MagicBlank int32 = -875286124 // 0xCBD43194: the rest of this file is unused
)

// SysFlag bits (org.apache.rocketmq.common.sysflag.MessageSysFlag).
const (
	SysFlagCompressed          int32 = 0x1
	SysFlagMultiTags           int32 = 0x2
	SysFlagTransactionMask     int32 = 0xC
	SysFlagTransactionNotType  int32 = 0x0
	SysFlagTransactionPrepared int32 = 0x4
	SysFlagTransactionCommit   int32 = 0x8
	SysFlagTransactionRollback int32 = 0xC
	SysFlagBornHostV6          int32 = 0x10
	SysFlagStoreHostV6         int32 = 0x20
	SysFlagNeedUnwrap          int32 = 0x40
	SysFlagInnerBatch          int32 = 0x80
	SysFlagCompressionMask     int32 = 0x700
	SysFlagCompressionLZ4      int32 = 0x100
	SysFlagCompressionZSTD     int32 = 0x200
	SysFlagCompressionZLIB     int32 = 0x300
)
