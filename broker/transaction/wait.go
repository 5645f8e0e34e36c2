package transaction

import (
	"maps"
	"math"

	"peregrine/internal/message"
	"peregrine/store"
)

// cycle is one pass over all half messages, which takes several rounds if a limit ends one early.
// It belongs to the checker.
type cycle struct {
	next, end message.QueueOffset
	continued bool // the last round ended early, at next

	firstWaiting message.QueueOffset // the progress stays here; noOffset if nothing waits
	waiting      int64               // half messages that stay where they are
	waitingBytes int64               // of those, and of the ones that are carried forward
	carryAfter   int64               // in bytes of log; 0 until one cycle has measured waitingBytes

	unasked      int   // transactions that were due, but whose check reached no producer
	unaskedAttrs []any // describe the first of them
}

const noOffset = math.MaxInt64

// resume returns where a round scans from, given the saved progress. A continued round keeps the
// old end. It follows without a pause, so it would otherwise check the copies that were just made,
// and use up their transactionCheckMax.
func (c *cycle) resume(begin message.QueueOffset, halves *store.Queue) message.QueueOffset {
	if c.end < begin || !c.continued {
		*c = cycle{next: begin, end: halves.Max(), firstWaiting: noOffset, carryAfter: c.carryAfter}
	}
	return max(c.next, begin)
}

// wait leaves an open transaction for a later round.
//
// A message that stays in place holds the progress back, and a start must read all that follows
// it. It is therefore carried forward once it is far behind. That distance grows with the size of
// all waiting messages, so their copies are a small share of the log and never cause further ones.
func (r *round) wait(m *move) {
	c := &r.cycle
	c.waitingBytes += int64(m.Size)
	behind := int64(r.o.Store.Wrote() - m.PhyOffset)
	if c.carryAfter == 0 || behind <= max(c.carryAfter, carryShare*c.waitingBytes) || !r.mayCopy(m) {
		r.stay(m.offset)
		return
	}

	// Note the first offset in the copy, so that the transaction keeps its age. The exception is a
	// message with its own immunity that has already been checked, which the noted age could make
	// immune again.
	_, checked := m.checkTimes()
	if _, own := m.immunity(0); !checked || !own {
		m.notePrepared()
	}
	m.kind = moveCarry
	m.record = m.renewed()
	r.add(m)
}

// stay keeps the progress at or before offset.
func (r *round) stay(offset message.QueueOffset) {
	r.cycle.firstWaiting = min(r.cycle.firstWaiting, offset)
	r.cycle.waiting++
}

// endRound prepares the cycle for the next round.
func (r *round) endRound(progress, reached message.QueueOffset) {
	c := &r.cycle
	maps.DeleteFunc(r.checksSent, func(offset message.QueueOffset, _ int64) bool { return offset < reached && r.marked(offset) })
	r.stats.endedAhead.Store(max(0, int64(reached-progress)-c.waiting))

	// Continue at once only if this round has made progress. Otherwise each following round would
	// end at the same place, without any pause between them.
	c.next = reached
	c.continued = r.early && reached > r.from
	if c.continued {
		return
	}
	c.carryAfter = r.carryAfterMin
	if disk := r.o.Store.DiskBytes(); disk > 0 {
		c.carryAfter = min(c.carryAfter, disk/carryDiskShare)
	}
	c.carryAfter = max(c.carryAfter, carryShare*c.waitingBytes)

	if now := r.o.Now(); c.unasked > 0 && (now-r.warned >= unaskedWarnInterval || now < r.warned) {
		r.warned = now
		r.o.Logger.Warn("no producer can be asked about open transactions", append(c.unaskedAttrs, "transactions", c.unasked,
			"hint", "start a producer of the group; they wait for as long as messages are kept, and are then discarded")...)
	}
}
