package transaction

import (
	"cmp"
	"slices"

	"peregrine/internal/message"
)

// A producer whose commit was lost answers "unknown" for as long as its database is down, which can
// outlast the usual checks. Other producers answer "unknown" for ever in place of a rollback. The
// broker cannot tell the two apart. So it discards both transactions, which frees the progress and
// the log, and goes on asking for as long as the half message happens to be in the log.
//
// Such a late check names the last half message and writes nothing. The discarded record has that
// message's log offset in its field for the prepared transaction offset, which is how the checks
// continue after a restart or a failover. A decision then takes the usual way of a late decision.

// lateChecks is the state of the checks of one discarded transaction. Only the checker uses it.
type lateChecks struct {
	half  message.PhyOffset // 0 if there are no more checks
	next  message.Millis    // when the next check is due
	times int64             // checks so far
}

// keepAsking schedules checks for a transaction that has just been put. h has the number of its
// checks, and at is the log offset of its half message, or 0 for no checks.
func (d *discards) keepAsking(id identity, h *half, at message.PhyOffset) {
	// If the table is full, put may have forgotten this very transaction.
	if e := d.byID[id]; e != nil {
		times, _ := h.checkTimes()
		e.late = lateChecks{half: at, times: times}
	}
}

// askAboutDiscards sends the late checks that are due.
func (r *round) askAboutDiscards() {
	if !r.settings.Load().KeepsAsking {
		return
	}
	for _, c := range r.dueLateChecks() {
		if r.loops.Stopping() || r.o.Now()-r.started > roundTimeMax/2 {
			return // the open transactions need the rest of the round
		}
		r.askLate(c)
	}
}

// dueLateChecks returns the checks for this round, the most overdue first.
func (r *round) dueLateChecks() (due []*lateChecks) {
	first := max(r.o.Store.MinPhy(), 1)
	r.ledger.mu.Lock()
	for _, e := range r.ledger.discarded.byID {
		wait := e.late.next - r.o.Now()
		wasClockSetBack := wait > latePauseMax
		if e.late.half >= first && (wait <= 0 || wasClockSetBack) {
			due = append(due, &e.late)
		}
	}
	r.ledger.mu.Unlock()
	slices.SortFunc(due, func(a, b *lateChecks) int { return cmp.Or(cmp.Compare(a.next, b.next), cmp.Compare(a.half, b.half)) })
	return due[:min(len(due), lateChecksMax)]
}

// askLate sends one check. If it cannot, the check stays due, behind the other checks that are due.
func (r *round) askLate(c *lateChecks) {
	c.next = r.o.Now()
	var m move
	if _, err := r.o.Store.ReadMessage(c.half, &m.View, r.o.CaughtUp); err != nil {
		return
	}
	m.props.Parse(m.Properties)
	if r.topicDeleted(&m.half) {
		c.half = 0
		return
	}
	m.offset = m.QueueOffset
	m.setCheckTimes(c.times)
	if !r.lacksProducer(&m.half) && r.checkInPlace(&m) {
		c.times++
		c.next += min((c.next-r.storeTime(&m.half))/latePauseShare, latePauseMax)
	}
}
