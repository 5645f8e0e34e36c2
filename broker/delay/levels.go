package delay

import (
	"strconv"

	"peregrine/broker/topics"
	"peregrine/dispatch"
	"peregrine/internal/message"
)

var (
	scheduleTopic = []byte(message.ScheduleTopic)
	nameDelay     = []byte(message.PropertyDelay)
	nameRealTopic = []byte(message.PropertyRealTopic)
	nameRealQueue = []byte(message.PropertyRealQueueID)
)

// Divert turns r, a message with a level above 0, into the record of the schedule topic that stands for it until it is due.
// p has r's properties and is changed; the new text is appended to dst, which is returned. r aliases it, and p aliases r's
// old topic. It mirrors HookUtils.transformDelayLevelMessage: the original calls it with every put whose DELAY is above 0.
//
// hot: 0 allocs when dst has room.
func Divert(l dispatch.DelayLevels, r *message.Record, level int32, p *message.PropertyMap, dst []byte) []byte {
	if level > l.Max() {
		level = l.Max()
		at := len(dst)
		dst = strconv.AppendInt(dst, int64(level), 10)
		p.Set(nameDelay, dst[at:])
	}
	// The level wins over a time of delivery.
	p.Delete(message.PropertyTimerDeliverMs)
	p.Delete(message.PropertyTimerDelaySec)
	p.Delete(message.PropertyTimerDelayMs)
	p.Set(nameRealTopic, r.Topic)
	at := len(dst)
	dst = strconv.AppendInt(dst, int64(r.QueueID), 10)
	p.Set(nameRealQueue, dst[at:])
	at = len(dst)
	dst = p.AppendTo(dst)
	r.Properties, r.PropertiesSuffix = dst[at:len(dst):len(dst)], nil
	r.Topic, r.QueueID = scheduleTopic, message.QueueID(level-1)
	return dst
}

// Restore turns the record of the schedule topic in v into the message that is due (ScheduleMessageService.messageTimeUp).
// The text of the properties stays, DELAY, REAL_TOPIC and REAL_QID included: so it does in the original, which takes DELAY
// out in memory only. ok is false when the record names no place that a message may go to.
func Restore(v *message.View) (r message.Record, ok bool) {
	topic, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
	text, _ := message.GetProperty(v.Properties, message.PropertyRealQueueID)
	queueID, isNumber := message.ParseInt32(text)
	switch {
	case len(topic) == 0, len(topic) > message.TopicBytesMaxV2, !isNumber, queueID < 0:
		return r, false
	// A half message goes nowhere by itself; the original discards such a record as well.
	case string(topic) == message.ScheduleTopic, string(topic) == topics.HalfTopic:
		return r, false
	}
	r = v.Record()
	r.Topic, r.QueueID = topic, message.QueueID(queueID)
	return r, true
}
