package transaction

import (
	"crypto/sha256"
	"encoding/binary"
	"strconv"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

var (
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
	dst = p.SetDestination(topic, id, dst)
	at := len(dst)
	dst = p.AppendTo(dst)
	return dst, dst[at:len(dst):len(dst)]
}

// half is a stored half message with parsed properties. It aliases the record.
type half struct {
	message.View
	props message.PropertyMap
	// committedProps is the buffer for the properties in the result of committed.
	committedProps []byte
}

// destination returns the real topic and queue. ok is false if they are missing or invalid.
func (h *half) destination() (topic []byte, id message.QueueID, ok bool) {
	topic = h.props.Get(message.PropertyRealTopic)
	n, isNumber := parseNumber(h.props.Get(message.PropertyRealQueueID))
	isValidQueue := isNumber && n >= 0 && n <= queueIDMax
	return topic, message.QueueID(n), len(topic) > 0 && isValidQueue
}

const queueIDMax = 1<<31 - 1

// committed returns the record that consumers see (endMessageTransaction). It keeps TRAN_MSG,
// because Apache RocketMQ removes that only after encoding the properties.
func (h *half) committed() (r message.Record, ok bool) {
	topic, id, ok := h.destination()
	r = h.View.Record()
	r.Topic = topic
	r.QueueID = id
	r.SysFlag = r.SysFlag&^message.SysFlagTransactionMask | message.SysFlagTransactionCommit
	r.PreparedTransactionOffset = h.PhyOffset // recoverCommits finds the half message by this
	h.props.Delete(message.PropertyRealTopic)
	h.props.Delete(message.PropertyRealQueueID)
	h.committedProps = h.props.AppendTo(h.committedProps[:0])
	r.Properties = h.committedProps
	return r, ok
}

// renewed returns a copy for the end of the half queue (renewHalfMessageInner). Unlike Apache
// RocketMQ, it keeps the user's flag and the retry count.
func (h *half) renewed() message.Record {
	r := h.View.Record()
	r.Properties = h.props.AppendTo(nil)
	return r
}

// discarded returns the record for the discard topic, with unchanged properties. If the checks go
// on, it names h for recoverDiscards.
func (h *half) discarded(keepsAsking bool) message.Record {
	r := h.renewed()
	if keepsAsking {
		r.PreparedTransactionOffset = h.PhyOffset
	}
	r.Topic = discardTopic
	r.QueueID = 0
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
	h.setCheckTimes(times + 1)
}

func (h *half) setCheckTimes(times int64) {
	h.props.Set(nameCheckTimes, strconv.AppendInt(nil, times, 10))
}

// notePrepared records the first offset of a message that is copied during its immunity
// (renewImmunityHalfMessageInner).
func (h *half) notePrepared() {
	// A copy of a copy keeps the first offset, from whose store time the age counts.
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

	// As in Apache RocketMQ, -1 or a value that is no number stands for transactionTimeOut.
	if !ok || seconds == -1 {
		return otherwise, true
	}
	return inMillis(seconds), true
}

// endsTooLate reports whether the message's own immunity, at least transactionTimeOut, has expired.
// Then only a response to a check may end it (rejectCommitOrRollback, code 604).
func (s *Service) endsTooLate(h *half) bool {
	text := h.props.Get(message.PropertyCheckImmunitySeconds)
	if len(text) == 0 {
		return false
	}
	seconds, _ := parseNumber(text)
	age, known := s.age(h)
	return known && age > max(inMillis(seconds), s.settings.Load().TimeOut)
}

// storeTime returns that of h on this machine's clock, also if another master has stored it.
func (s *Service) storeTime(h *half) message.Millis {
	return h.StoreTimestamp - s.o.Store.Clocks().Ahead(h.PhyOffset)
}

// age returns the time since the transaction's first half message was stored. The born time is not
// used, because it comes from the producer's clock. The age is unknown if the clock was set back,
// the first record has expired, or h was copied for a check and does not refer to it.
func (s *Service) age(h *half) (age message.Millis, known bool) {
	// For a copy, use the store time of the first half message. The copy's own store time would
	// make the transaction young again each time it is copied.
	stored := s.storeTime(h)
	if n, ok := parseNumber(h.props.Get(message.PropertyTranPreparedQueueOffset)); ok {
		q, first := s.o.Store.LookupQueue(halfTopic, 0), message.QueueOffset(n)
		if q == nil || first < q.First() || first > h.QueueOffset {
			return 0, false
		}
		if stored, _ = q.StoreTimeAt(first); stored < 0 {
			return 0, false
		}
		if u, err := q.LogUnitAt(first); err == nil {
			stored -= s.o.Store.Clocks().Ahead(u.Phy)
		}
	} else if _, checked := h.checkTimes(); checked {
		return 0, false
	}

	// Report the age as unknown if the store time is in the future, as after the clock was set
	// back. Otherwise the message would count as too young, and every round would stop at it until
	// the clock has caught up.
	age = s.o.Now() - stored
	return max(age, 0), age >= -clockSlack
}

// topicDeleted reports whether the real topic was deleted after h was stored.
func (s *Service) topicDeleted(h *half) bool {
	return s.o.Store.TopicDeletedAfter(wire.Borrow(h.props.Get(message.PropertyRealTopic)), h.PhyOffset)
}

// inMillis converts seconds to milliseconds, saturating on overflow.
func inMillis(seconds int64) message.Millis {
	const most = 1 << 50
	return message.Millis(min(max(seconds, -most), most) * 1000)
}

// identity is equal for all copies of a half message. UNIQ_KEY alone would suffice for well-behaved
// clients.
func (h *half) identity() identity {
	// Hash only the fields that are the same in all copies. Producers choose all of them, and a
	// collision would let one transaction end another, so a cryptographic hash is needed and not a
	// checksum.
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 256), uint64(h.BornTimestamp))
	b = binary.BigEndian.AppendUint32(b, h.BodyCRC)
	for _, name := range [...]string{
		message.PropertyUniqKey, message.PropertyProducerGroup, message.PropertyRealTopic, message.PropertyRealQueueID,
	} {
		b = append(append(b, h.props.Get(name)...), message.PropertySeparator)
	}
	sum := sha256.Sum256(b)
	return identity(sum[:])
}

// identity is stored in decidedQueue, so its derivation must not change.
type identity [16]byte

// decidedQueue is the queue of the op topic that lists the transactions that were decided after
// being discarded, one identity per message. Apache RocketMQ reads only queue 0.
const decidedQueue = 1
