package frontend

import (
	"slices"
	"sync/atomic"
	"time"

	"peregrine/broker/produce"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/netio"
	"peregrine/wire"
)

// gatedSend is a stored send whose response waits for the gate.
type gatedSend struct {
	ReplyTo
	conn  *Conn
	owner account.ID
	end   message.PhyOffset
	since int64         // time of the append; see message.SteadyNanos
	delay time.Duration // see produce.Result.Delay
	size  int           // of the encoded response
}

// gateQueue holds a loop's waiting responses in log order. They are encoded at append time, when
// all their fields are known, and stored back to back. Only a duplicate on an idempotent topic is
// out of order: it has the end of its original, and also waits for the responses before it.
//
// Only the atomic fields and waited may be read from outside the loop.
type gateQueue struct {
	loop     *Loop
	sends    []gatedSend // sends[head:] are waiting
	head     int
	bytes    []byte // bytes[at:] holds their responses
	at       int
	appended time.Time // of the batch that is being committed
	timeout  Deadline  // fires no later than the timeout of the oldest send

	// storedAt is since when the oldest send has always waited only for replicas, like
	// gatedSend.since, or 0.
	storedAt int64
	usual    stalls.Usual // of the oldest send of each release

	// All loops share the lock of the ledger. To take the lock only once for a series of sends from
	// one account, the queue remembers that account in owner, and sums its charges until settle.
	owner     account.ID
	uncharged int64 // what the ledger has yet to add for owner
	hasRoom   bool  // caches that owner is within its share, until settle

	waiting                      atomic.Int64 // len(sends[head:]), for postAcked
	flushTimeouts, slaveTimeouts atomic.Uint64
	waited                       stagetime.Stage
}

func (q *gateQueue) len() int { return len(q.sends) - q.head }

// full reports whether id has used its share. The sends of one batch can exceed it.
//
// hot: 0 allocs.
func (q *gateQueue) full(id account.ID) bool {
	if q.len() == 0 {
		return false
	}
	q.charge(id, 0)
	if !q.hasRoom {
		q.hasRoom = q.loop.server.gated.Fits(id, gatedBytes)
	}
	return !q.hasRoom
}

func (q *gateQueue) charge(id account.ID, bytes int) {
	if id != q.owner {
		q.settle()
		q.owner = id
	}
	q.uncharged += int64(bytes)
}

// settle brings the ledger up to date.
func (q *gateQueue) settle() {
	if q.uncharged != 0 {
		q.loop.server.gated.Add(q.owner, q.uncharged)
	}
	q.uncharged = 0
	q.hasRoom = false
}

// MustAwaitGate reports whether the response to a stored send has to go through Conn.AwaitGate.
//
// hot: 0 allocs.
func (l *Loop) MustAwaitGate(r *produce.Result) bool {
	return (r.Wait && !l.server.gate.Immediate()) || r.Delay > 0
}

// AwaitGate keeps a copy of a response until the records before end are synced and replicated as
// configured, and the delay of their quota has passed. It then passes it to Handler.Released. Only
// Handler.Committed may call it.
//
// hot: 0 allocs once the queue has grown.
func (c *Conn) AwaitGate(r ReplyTo, end message.PhyOffset, delay time.Duration, response []byte) {
	q := &c.Loop.gate
	q.bytes = append(q.bytes, response...)
	owner := c.Net.Account()
	q.charge(owner, gatedBytes+len(response))
	q.sends = append(q.sends, gatedSend{ReplyTo: r, conn: c, owner: owner, end: end,
		since: message.SteadyNanos(q.appended), delay: delay, size: len(response)})
	q.waiting.Store(int64(q.len()))
}

// release answers the sends that the gate has passed, or fails all of them after a sync error or
// the loss of the master's role.
//
// hot: 0 allocs.
func (q *gateQueue) release() {
	defer q.update()
	gate := q.loop.server.gate
	now := message.SteadyNanos(time.Now())
	if err := gate.Err(); err != nil {
		for failure := produce.StoreError(err); q.len() > 0; {
			q.answerOldest(now, failure)
		}
		return
	}
	acked := gate.Acked()
	if q.len() > 0 && q.sends[q.head].end <= acked {
		q.noteWait(now, false)
	}
	for q.len() > 0 && q.sends[q.head].end <= acked {
		q.waited.Took(time.Duration(now-q.sends[q.head].since), 1)
		q.answerOldest(now, nil)
	}
	for q.len() > 0 && gate.LacksSlaves() && q.sends[q.head].end <= gate.Stored() {
		q.slaveTimeouts.Add(1)
		q.answerOldest(now, produce.ErrNoSlave)
	}
	// A slave may report the waiting sends in several steps. The sends that remain have then been
	// waiting for that slave too, so storedAt stays.
	switch {
	case q.len() == 0 || q.sends[q.head].end > gate.Stored():
		q.storedAt = 0
	case q.storedAt == 0:
		q.storedAt = now
	}
}

// noteWait reports the wait of the oldest send as a stall, if it has timed out or was much longer
// than usual. The cause is what the send has waited for during most of that time.
//
// hot: 0 allocs, unless it was a stall.
func (q *gateQueue) noteWait(now int64, hasTimedOut bool) {
	record := q.loop.server.net.Stalls()
	waited := time.Duration(now - q.sends[q.head].since)
	if !hasTimedOut && !q.usual.IsExceeded(waited, record.Threshold) {
		return
	}
	cause := stalls.Sync
	if !q.loop.server.o.Engine.SyncFlush() || (q.storedAt != 0 && time.Duration(now-q.storedAt) > waited/2) {
		cause = stalls.Replica
	}
	record.Note(cause, waited, "")
}

// RunOnLoop answers the overdue sends. They are stored, but not known to be durable or replicated.
func (q *gateQueue) RunOnLoop() {
	defer q.update()
	q.release()
	now := message.SteadyNanos(time.Now())
	for isFirst := true; q.len() > 0; isFirst = false {
		deadline, err := q.oldestDeadline()
		if deadline > message.Millis(now/1e6) {
			return
		}
		if isFirst {
			q.noteWait(now, true)
		}
		if err.Code == wire.ResponseFlushSlaveTimeout {
			q.slaveTimeouts.Add(1)
		} else {
			q.flushTimeouts.Add(1)
		}
		q.answerOldest(now, err)
	}
}

// oldestDeadline returns when the oldest response is due at the latest, and its error then.
func (q *gateQueue) oldestDeadline() (message.Millis, *wire.Error) {
	w := &q.sends[q.head]
	timeout, err := q.loop.server.o.Produce.AckTimeout(w.end)
	deadline := message.Millis(w.since/1e6) + timeout
	if left := q.loop.server.gate.Postponed(); left > 0 {
		deadline = max(deadline, message.SteadyAfter(left))
	}
	return deadline, err
}

// hot: 0 allocs.
func (q *gateQueue) answerOldest(now int64, err *wire.Error) {
	w := &q.sends[q.head]
	response := q.bytes[q.at : q.at+w.size]
	q.at += w.size
	q.head++
	q.charge(w.owner, -gatedBytes-w.size)
	waited := time.Duration(now - w.since)
	if !w.conn.Attach() || (err == nil && waited < w.delay && w.conn.delayResponse(w, response)) {
		return
	}
	if err == produce.ErrNoSlave && waited < w.delay {
		w.conn.Net.PauseReading(w.delay, netio.SlowedByQuota) // only a success can be delayed
	}
	w.conn.handler.Released(w.ReplyTo, response, err)
}

// update compacts the queue when over half of it is done, publishes its length and keeps the
// timeout scheduled.
func (q *gateQueue) update() {
	q.settle()
	if q.head > q.len() {
		q.sends = slices.Delete(q.sends, 0, q.head)
		q.head = 0
		q.bytes = q.bytes[:copy(q.bytes, q.bytes[q.at:])]
		q.at = 0
	}
	q.waiting.Store(int64(q.len()))
	if q.len() > 0 && !q.timeout.Scheduled() {
		deadline, _ := q.oldestDeadline()
		q.loop.Schedule(&q.timeout, deadline, q)
	}
}

// postAcked is the gate's subscriber. It wakes the loops that have waiting responses.
func (s *Server) postAcked(upTo message.PhyOffset) {
	for i, l := range s.loops {
		if l.gate.waiting.Load() > 0 {
			s.net.Post(i, netio.Mail{Kind: netio.MailFlushed, Pos: int64(upTo)})
		}
	}
}

// waitingForGate returns the number of waiting responses on all loops.
func (s *Server) waitingForGate() (n int64) {
	for _, l := range s.loops {
		n += l.gate.waiting.Load()
	}
	return n
}
