package message

import (
	"bytes"
	"iter"
	"strconv"
	"unicode/utf8"
)

const (
	// LightPrefix begins the names of light message queues and of their groups (MixAll.LMQ_PREFIX).
	LightPrefix = "%LMQ%"
	// LightNameBytesMax bounds such a name. Apache RocketMQ makes a directory of it.
	LightNameBytesMax = 255
	// LightDeletionTopic holds a record for each deletion of a light queue. It is peregrine's own.
	LightDeletionTopic = "rmq_sys_LMQ_DELETION"
)

// IsLightName reports whether name is that of a light message queue or group. It has no control
// characters, and none of those that separate names in lists, paths and offset keys.
//
// hot: 0 allocs.
func IsLightName[Text string | []byte](name Text) bool {
	if len(name) <= len(LightPrefix) || len(name) > LightNameBytesMax || string(name[:len(LightPrefix)]) != LightPrefix {
		return false
	}
	for _, c := range string(name) {
		if c < ' ' || c == 0x7f || c == ',' || c == '/' || c == '@' || c == utf8.RuneError {
			return false
		}
	}
	return true
}

// FeedsLightQueues reports whether a record of this topic enters the light queues that it names. A
// record that is waiting for delivery does not, nor does a copy of one that was delivered. Unlike
// in MixAll.topicAllowsLMQ, that includes half messages and dead letters.
func FeedsLightQueues(topic []byte) bool {
	if string(topic) == LiteRedeliveryTopic {
		return true
	}
	for _, prefix := range [...]string{"%RETRY%", "%DLQ%", "rmq_sys_", "RMQ_SYS_TRANS_", "RMQ_SYS_ROCKSDB_TRANS_"} {
		if len(topic) >= len(prefix) && string(topic[:len(prefix)]) == prefix {
			return false
		}
	}
	return string(topic) != ScheduleTopic && string(topic) != "TRANS_CHECK_MAX_TIME_TOPIC"
}

// MentionsLightQueues is a quick test for INNER_MULTI_DISPATCH and INNER_MULTI_QUEUE_OFFSET. It may
// report true for properties that have neither.
func MentionsLightQueues(properties []byte) bool { return bytes.Contains(properties, lightMention) }

var lightMention, comma = []byte("INNER_MULTI_"), []byte(",")

// LightOffsets yields the light queues that a record names, with the offsets that the broker has
// assigned (ConsumeQueue.multiDispatchLmqQueue). It skips invalid entries but not repeated ones.
// Apache RocketMQ also accepts a send to a light queue itself. The names alias the record.
func (v *View) LightOffsets() iter.Seq2[[]byte, QueueOffset] {
	return func(yield func([]byte, QueueOffset) bool) {
		if v.IsBatch() {
			return
		}
		isSentToLightQueue := v.QueueID == 0 && v.QueueOffset >= 0 && IsLightName(v.Topic)
		if isSentToLightQueue && !yield(v.Topic, v.QueueOffset) {
			return
		}
		if !MentionsLightQueues(v.Properties) {
			return
		}
		names, _ := GetProperty(v.Properties, PropertyInnerMultiDispatch)
		offsets, _ := GetProperty(v.Properties, PropertyInnerMultiQueueOffset)
		for len(names) > 0 && len(offsets) > 0 {
			var name, digits []byte
			name, names, _ = bytes.Cut(names, comma)
			digits, offsets, _ = bytes.Cut(offsets, comma)
			offset, err := strconv.ParseUint(string(digits), 10, 62)
			if err == nil && IsLightName(name) && !yield(name, QueueOffset(offset)) {
				return
			}
		}
	}
}

// InLightQueue reports whether the record has this offset in a light queue.
func (v *View) InLightQueue(queue string, offset QueueOffset) bool {
	for name, at := range v.LightOffsets() {
		if at == offset && string(name) == queue {
			return true
		}
	}
	return false
}
