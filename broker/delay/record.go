package delay

import (
	"peregrine/broker/tables/topics"
	"peregrine/dispatch"
	"peregrine/internal/message"
)

var (
	scheduleTopic = []byte(message.ScheduleTopic)
	nameDelay     = []byte(message.PropertyDelay)
	nameRealTopic = []byte(message.PropertyRealTopic)
)

// Divert readdresses r, whose level is above 0, to the schedule topic
// (HookUtils.transformDelayLevelMessage). p holds r's properties and is modified. The new
// properties are appended to dst, which is returned; r aliases dst, and p aliases r's old topic.
//
// hot: 0 allocs when dst has capacity.
func Divert(l dispatch.DelayLevels, r *message.Record, level int32, p *message.PropertyMap, dst []byte) []byte {
	if level > l.Max() {
		level = l.Max()
		dst = p.SetNumber(nameDelay, int64(level), dst)
	}
	// A delay level overrides the timer properties.
	p.Delete(message.PropertyTimerDeliverMs)
	p.Delete(message.PropertyTimerDelaySec)
	p.Delete(message.PropertyTimerDelayMs)
	dst = p.SetDestination(r.Topic, r.QueueID, dst)
	at := len(dst)
	dst = p.AppendTo(dst)
	r.Properties = dst[at:len(dst):len(dst)]
	r.PropertiesSuffix = nil
	r.Topic = scheduleTopic
	r.QueueID = message.QueueID(level - 1)
	return dst
}

// Restore returns the record to deliver for a record of the schedule topic
// (ScheduleMessageService.messageTimeUp). The properties keep DELAY, REAL_TOPIC and REAL_QID,
// because Apache RocketMQ removes DELAY only from its in-memory map. ok is false if the destination
// is invalid.
func Restore(v *message.View) (r message.Record, ok bool) {
	topic, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
	text, _ := message.GetProperty(v.Properties, message.PropertyRealQueueID)
	queueID, isNumber := message.ParseInt32(text)
	switch {
	case len(topic) == 0, len(topic) > message.TopicBytesMaxV2, !isNumber, queueID < 0:
		return r, false
	// A delivery to the first two would be delayed again, forever. Apache RocketMQ also discards a
	// record that is addressed to the half topic.
	case string(topic) == message.ScheduleTopic, string(topic) == message.TimerTopic, string(topic) == topics.HalfTopic:
		return r, false
	}
	r = v.Record()
	r.Topic = topic
	r.QueueID = message.QueueID(queueID)
	return r, true
}
