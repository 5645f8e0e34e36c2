package transaction

import (
	"strconv"

	"peregrine/broker/topics"
	"peregrine/internal/message"
)

var (
	nameRealTopic     = []byte(message.PropertyRealTopic)
	nameRealQueueID   = []byte(message.PropertyRealQueueID)
	nameTransactionID = []byte(message.PropertyTransactionID)
	nameCheckTimes    = []byte(message.PropertyTransactionCheckTimes)
	namePreparedAt    = []byte(message.PropertyTranPreparedQueueOffset)
	halfTopic         = []byte(topics.HalfTopic)
	opTopic           = []byte(topics.OpHalfTopic)
	discardTopic      = []byte(topics.CheckMaxTimeTopic)
)

// AppendHalfProperties appends the properties of a half message whose real destination is topic and
// id (parseHalfMessageInner). p holds all of the message's properties and is modified. It returns
// the extended dst and the properties within it.
//
// hot: 0 allocs when dst has capacity.
func AppendHalfProperties(dst []byte, p *message.PropertyMap, topic []byte, id message.QueueID) (all, text []byte) {
	if key := p.Get(message.PropertyUniqKey); len(key) > 0 {
		p.Set(nameTransactionID, key)
	}
	p.Set(nameRealTopic, topic)
	at := len(dst)
	dst = strconv.AppendInt(dst, int64(id), 10)
	p.Set(nameRealQueueID, dst[at:len(dst):len(dst)])
	at = len(dst)
	dst = p.AppendTo(dst)
	return dst, dst[at:len(dst):len(dst)]
}

// half is a stored half message with parsed properties. It aliases the record.
type half struct {
	message.View
	props message.PropertyMap
}

// destination returns the real topic and queue. ok is false if they are missing or invalid.
func (h *half) destination() (topic []byte, id message.QueueID, ok bool) {
	topic = h.props.Get(message.PropertyRealTopic)
	n, isNumber := parseNumber(h.props.Get(message.PropertyRealQueueID))
	return topic, message.QueueID(n), len(topic) > 0 && isNumber && n >= 0 && n <= queueIDMax
}

const queueIDMax = 1<<31 - 1

// committed returns the record that consumers see (endMessageTransaction). It keeps TRAN_MSG,
// because Apache RocketMQ removes that only after encoding the properties.
func (h *half) committed() (r message.Record, ok bool) {
	topic, id, ok := h.destination()
	r = h.View.Record()
	r.Topic, r.QueueID = topic, id
	r.SysFlag = r.SysFlag&^message.SysFlagTransactionMask | message.SysFlagTransactionCommit
	r.PreparedTransactionOffset = h.PhyOffset
	h.props.Delete(message.PropertyRealTopic)
	h.props.Delete(message.PropertyRealQueueID)
	r.Properties = h.props.AppendTo(nil)
	return r, ok
}

// renewed returns a copy for the end of the half queue (renewHalfMessageInner). Unlike Apache
// RocketMQ, it keeps the user's flag and the retry count.
func (h *half) renewed() message.Record {
	r := h.View.Record()
	r.Properties = h.props.AppendTo(nil)
	return r
}

// discarded returns the record for the discard topic, with unchanged properties.
func (h *half) discarded() message.Record {
	r := h.renewed()
	r.Topic, r.QueueID = discardTopic, 0
	return r
}

// checkTimes returns the number of checks so far. An invalid value counts as -1, as in Apache
// RocketMQ.
func (h *half) checkTimes() (times int64, checked bool) {
	text := h.props.Get(message.PropertyTransactionCheckTimes)
	if text == nil {
		return 0, false
	}
	times, ok := parseNumber(text)
	if !ok || times > 1<<31-1 || times < -1<<31 {
		times = -1
	}
	return times, true
}

// countCheck increments the number of checks.
func (h *half) countCheck() {
	times, _ := h.checkTimes()
	h.props.Set(nameCheckTimes, strconv.AppendInt(nil, times+1, 10))
}

// notePrepared records the first offset of a message that is copied during its immunity
// (renewImmunityHalfMessageInner).
func (h *half) notePrepared() {
	if _, ok := parseNumber(h.props.Get(message.PropertyTranPreparedQueueOffset)); !ok {
		h.props.Set(namePreparedAt, strconv.AppendInt(nil, int64(h.QueueOffset), 10))
	}
}

// immunity returns the age at which the message may be checked, and whether the message sets it
// itself.
func (h *half) immunity(otherwise message.Millis) (age message.Millis, own bool) {
	text := h.props.Get(message.PropertyCheckImmunitySeconds)
	if text == nil {
		return otherwise, false
	}
	seconds, ok := parseNumber(text)
	if !ok || seconds == -1 {
		return otherwise, true
	}
	return inMillis(seconds), true
}

// endsTooLate reports whether the message's own immunity, at least timeOut, has expired. Then only
// a response to a check may end it (rejectCommitOrRollback, code 604).
func (h *half) endsTooLate(now, timeOut message.Millis) bool {
	text := h.props.Get(message.PropertyCheckImmunitySeconds)
	if len(text) == 0 {
		return false
	}
	seconds, _ := parseNumber(text)
	return now-h.BornTimestamp > max(inMillis(seconds), timeOut)
}

// inMillis converts seconds to milliseconds, saturating on overflow.
func inMillis(seconds int64) message.Millis {
	const most = 1 << 50
	return message.Millis(min(max(seconds, -most), most) * 1000)
}

// identity is equal for all copies of a half message. UNIQ_KEY alone would suffice for well-behaved
// clients.
func (h *half) identity() identity {
	return identity{string(h.props.Get(message.PropertyUniqKey)), h.BornTimestamp, h.BodyCRC}
}

type identity struct {
	uniqKey string
	born    message.Millis
	bodyCRC uint32
}
