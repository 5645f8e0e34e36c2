package produce

import (
	"bytes"

	"peregrine/internal/message"
)

// sendProperties is what the send path needs to know of a message's properties text. The slices alias the text.
type sendProperties struct {
	uniqKey []byte // value of UNIQ_KEY, nil if the client sent none
	wait    bool   // WAIT is absent or "true": the producer wants the flush awaited
	half    bool   // TRAN_MSG=true
	level   int32  // DELAY, 0 if absent
	noLevel bool   // DELAY is no number
	timed   bool   // a timer property is set; with a level it counts for nothing
	inner   bool   // INNER_NUM is set: only a broker may pack messages into one
	rewrite bool   // malformed, doubled or reserved entries: the text must be normalised before it is stored
	endless bool   // the last entry lacks its 0x02

	priority  int32 // _SYS_MSG_PRIORITY_, -1 if absent or no number
	ranked    bool  // DELAY or __SHARDINGKEY is set, which rank before a priority
	outranked bool  // the priority counts for nothing and is not stored
}

// scan reads text. An entry that only Java's map would tidy away (no separator, empty name or value, a doubled
// name) or that the broker sets itself asks for a rewrite; everything else is stored as it was sent.
//
// hot: 0 allocs.
func (p *sendProperties) scan(text []byte) {
	var usual message.UsualProperties
	usual.Find(text)
	*p = sendProperties{priority: -1}
	p.uniqKey, p.rewrite, p.endless = usual.UniqKey, usual.Doubled, endless(text)
	p.wait = usual.Wait == nil || string(usual.Wait) == "true" || bytes.EqualFold(usual.Wait, textTrue)
	if usual.Others != nil {
		p.scanOthers(usual.Others)
	}
}

func endless(text []byte) bool {
	return len(text) > 0 && text[len(text)-1] != message.PropertySeparator
}

// scanOthers reads the part of the text that has more than the usual properties.
//
// hot: 0 allocs.
func (p *sendProperties) scanOthers(text []byte) {
	var names uint64 // a Bloom filter of one bit a name: doubled names always collide, others seldom
	kept := 0
	it := message.Properties(text)
	for {
		name, value, ok := it.Next()
		if !ok {
			break
		}
		kept += len(name) + len(value) + 2
		bit := uint64(1) << ((uint(name[0])*5 + uint(name[len(name)-1])*3 + uint(len(name))*7) & 63)
		if names&bit != 0 {
			p.rewrite = true
		}
		names |= bit
		switch string(name) {
		case message.PropertyInnerNum:
			p.inner = true
		case message.PropertyTransactionPrepared:
			p.half = bytes.EqualFold(value, textTrue)
		case message.PropertyDelay:
			level, ok := message.ParseInt32(value)
			p.level, p.noLevel, p.ranked = level, !ok, true
		case message.PropertyShardingKey:
			p.ranked = true
		case message.PropertyPriority:
			if n, ok := message.ParseInt32(value); ok {
				p.priority = n
			}
		case message.PropertyTimerDelaySec, message.PropertyTimerDelayMs, message.PropertyTimerDeliverMs:
			p.timed = true
		case message.PropertyCluster, message.PropertyMsgRegion, message.PropertyTraceSwitch, message.PropertyPopCK:
			p.rewrite = true
		}
	}
	if endless(text) {
		kept--
	}
	if kept != len(text) {
		p.rewrite = true
	}
}

// takePriority decides what a priority asks for (TopicMessageType.parseFromMessageProperty of 5.5.0): the queue of that number, or the
// last one; nothing, and it is not stored, for a half, delayed or ordered message.
//
// hot: 0 allocs.
func (p *sendProperties) takePriority(queueID message.QueueID, writeQueueNums int32) message.QueueID {
	switch {
	case p.priority < 0:
		return queueID
	case p.half || p.ranked || p.timed:
		p.outranked, p.rewrite = true, true
		return queueID
	}
	return message.QueueID(max(0, min(p.priority, writeQueueNums-1)))
}

var textTrue = []byte("true") // what Boolean.parseBoolean takes, in any case
