package produce

import (
	"bytes"

	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/internal/message"
)

// sendProperties holds the properties that affect a send. The slices alias the encoded properties.
type sendProperties struct {
	special      bool   // note has met a property that means something to the broker
	uniqKey      []byte // value of UNIQ_KEY, nil if the client sent none
	wait         bool   // WAIT is absent or "true"
	half         bool   // TRAN_MSG=true
	level        int32  // DELAY, 0 if absent
	badLevel     bool   // DELAY is not a number
	timed        bool   // a timer property is set; a delay level overrides it
	ordered      bool   // __SHARDINGKEY is set
	mayBeServed  bool   // the timer properties may be left from an earlier delivery; see dropServedTimes
	inner        bool   // INNER_NUM is set: only a broker may pack messages into one
	lite         bool   // __LITE_TOPIC is set
	wantsReply   bool   // REPLY_TO_CLIENT is set
	rewrite      bool   // malformed, duplicate or reserved entries must be removed
	unterminated bool   // the last entry lacks its 0x02
	// exempt means that the send is not a retry, even if an idempotent topic has an equal message.
	// It is set for evidence that is not visible in the stored record, such as a property that is
	// removed or an id that the broker has generated.
	exempt bool

	priority          int32 // _SYS_MSG_PRIORITY_; -1 if absent or not a number
	overridesPriority bool  // DELAY or __SHARDINGKEY is set
	dropPriority      bool  // the priority is ignored and not stored

	light lightProperties

	// Set later, for a message that goes to the timer queue.
	due          message.Millis
	recallHandle []byte
}

// isTimer reports whether the timer properties apply (HookUtils.checkIfTimerMessage).
func (p *sendProperties) isTimer() bool { return p.timed && p.level <= 0 }

// isDelayedElement reports whether a message of a batch asks for a delay; dropServedTimes must have
// run. A consumer that forwards its messages in batches still has old delays in them. A delivered
// message with a delay level has REAL_TOPIC.
func (p *sendProperties) isDelayedElement() bool { return p.timed || (p.level > 0 && !p.mayBeServed) }

// dropServedTimes decides whether a message that a consumer sends again asks for a new time. If it
// does, that time also overrides a delay level, because a delivered message keeps its old level.
//
// hot: 0 allocs on success.
func (p *sendProperties) dropServedTimes(text []byte, now message.Millis) {
	due, ok := timer.Requested(text, now)
	p.timed = !ok || due > now
	if p.timed {
		p.level = 0
	}
}

func (p *sendProperties) neededType() string { return topics.NeededType(p.lite, p.priority >= 0) }

// messageType classifies the message for the metrics.
//
// hot: 0 allocs.
func (p *sendProperties) messageType() stats.MessageType {
	switch {
	case !p.special:
	case p.half:
		return stats.Transaction
	case p.level > 0 || p.isTimer():
		return stats.Delay
	case p.ordered:
		return stats.FIFO
	case p.priority >= 0:
		return stats.Priority
	}
	return stats.Normal
}

// extraGrowth returns how many bytes the properties may gain besides laterProperties.
func (p *sendProperties) extraGrowth() int {
	if p.due > 0 {
		return timer.GrowthBytes + p.light.growthBytes
	}
	return p.light.growthBytes
}

// scan parses text. It requests a rewrite for entries that Java's map would drop (no separator,
// empty name or value, duplicate name) and for those that the broker sets. Any other text is stored
// unchanged.
//
// hot: 0 allocs.
func (p *sendProperties) scan(text []byte) {
	// Most messages have only a few well-known properties, which one quick pass finds.
	var usual message.UsualProperties
	usual.Find(text)
	*p = sendProperties{priority: -1}
	p.uniqKey = usual.UniqKey
	p.rewrite = usual.Duplicated
	p.unterminated = unterminated(text)
	// Nearly every client sends exactly "true". Comparing with that first only avoids the slower
	// case-insensitive comparison.
	p.wait = usual.Wait == nil || string(usual.Wait) == "true" || bytes.EqualFold(usual.Wait, textTrue)
	if usual.Others != nil {
		p.scanOthers(usual.Others)
	}
}

func unterminated(text []byte) bool {
	return len(text) > 0 && text[len(text)-1] != message.PropertySeparator
}

// scanOthers parses the part of the text that contains uncommon properties.
//
// hot: 0 allocs.
func (p *sendProperties) scanOthers(text []byte) {
	var seen nameFilter
	kept := 0
	it := message.Properties(text)
	for {
		name, value, ok := it.Next()
		if !ok {
			break
		}
		kept += len(name) + len(value) + 2
		if seen.add(name) {
			// The name may be a duplicate. Java takes the last of two values, and the rewrite keeps
			// only one value, so that all readers agree.
			p.rewrite = true
		}
		p.note(name, value)
	}
	if unterminated(text) {
		kept--
	}
	if kept != len(text) { // the iterator has skipped a malformed entry
		p.rewrite = true
	}
}

// nameFilter is a Bloom filter with one bit per name. A false positive only costs a rewrite, but
// does so for every message of an application, so it must be rare: 1 % with five names.
type nameFilter [16]uint64

// add reports whether name may have been added before.
//
// hot: 0 allocs.
func (f *nameFilter) add(name []byte) (seen bool) {
	const golden, hashBits = 0x9E3779B1, 10
	hash := uint32(message.JavaHash(name)) * golden >> (32 - hashBits)
	word, bit := &f[hash/64], uint64(1)<<(hash%64)
	seen = *word&bit != 0
	*word |= bit
	return seen
}

// note records one property.
//
// hot: 0 allocs.
func (p *sendProperties) note(name, value []byte) {
	switch string(name) {
	case message.PropertyInnerNum:
		p.inner = true
	case message.PropertyInnerMultiDispatch:
		p.light.named = true
	case message.PropertyInnerMultiQueueOffset:
		p.light.hasOffsets = true
		p.rewrite = true
	case message.PropertyReplyToClient:
		p.wantsReply = true
	case message.PropertyLiteTopic:
		p.lite = true
	case message.PropertyTransactionPrepared:
		p.half = bytes.EqualFold(value, textTrue)
	case message.PropertyDelay:
		level, ok := message.ParseInt32(value)
		p.level = level
		p.badLevel = !ok
		p.overridesPriority = true // even with level 0, since Apache RocketMQ tests only for the name
	case message.PropertyShardingKey:
		p.ordered = true
		p.overridesPriority = true
	case message.PropertyPriority:
		if n, ok := message.ParseInt32(value); ok {
			p.priority = n
		}
	case message.PropertyTimerDelaySec, message.PropertyTimerDelayMs, message.PropertyTimerDeliverMs:
		p.timed = true
	case message.PropertyStartDeliverTime:
		// Apache RocketMQ ignores this property, so a delivered message may lack TIMER_OUT_MS.
		p.timed = true
		p.mayBeServed = true
	case message.PropertyTimerOutMs, message.PropertyRealTopic:
		p.mayBeServed = true
	case message.PropertyTransactionID:
		// The Java client adds this property to a Message once its transaction has begun. So the
		// application is sending that Message again on purpose, which is not a retry.
		p.exempt = true
	case message.PropertyCluster, message.PropertyPopCK:
		// These properties show that the client has read the message from a broker. It is
		// forwarding a consumed message, which is not a retry.
		p.exempt = true
		p.rewrite = true
	case message.PropertyMsgRegion, message.PropertyTraceSwitch, message.PropertyOriginGroup:
		p.rewrite = true // see droppedProperties
	default:
		return // the application's own
	}
	p.special = true
}

// applyPriority returns the queue whose id is the message's priority, capped at the last queue.
// Half, delayed and ordered messages keep queueID and lose their priority
// (TopicMessageType.parseFromMessageProperty).
//
// hot: 0 allocs.
func (p *sendProperties) applyPriority(queueID message.QueueID, writeQueueNums int32) message.QueueID {
	switch {
	case p.priority < 0:
		return queueID
	case p.half || p.overridesPriority || p.timed:
		p.dropPriority = true
		p.rewrite = true
		return queueID
	}
	return message.QueueID(max(0, min(p.priority, writeQueueNums-1)))
}

var textTrue = []byte("true") // compared case-insensitively, like Boolean.parseBoolean
