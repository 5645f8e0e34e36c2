package main

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

// reader identifies a group or a broadcasting member. Each must receive every message.
type reader uint8

const (
	concurrent reader = iota
	orderly
	broadcastSteady // a broadcasting member that stays connected
	broadcastLeaver // one that reconnects and resumes from its own offsets
	readers
)

func (r reader) String() string {
	return [...]string{"concurrent", "orderly", "broadcasting, steady", "broadcasting, leaving"}[r]
}

func (r reader) group() bool { return r == concurrent || r == orderly }

// A kill may lose offsets committed since the last write of consumerOffset.json (every 5 s) and
// transaction ends since the last op message (every 3 s). Both limits are doubled for slow
// machines.
const (
	offsetsLostMax = 10 * time.Second
	endsLostMax    = 6 * time.Second
	violationsKept = 20
)

// record is the checker's state for one message. It is small because there are millions.
type record struct {
	position uint32 // 1 + its queue offset, 0 before the first delivery
	kind     kind
	acked    bool
	seen     [readers]bool
}

// retryState tracks a message through the concurrent group's retry topic.
type retryState struct {
	begun, acked, redelivered int
	due                       []int64 // due times of the outstanding retries, epoch ms
}

// commits are the offsets that a group committed to one queue.
type commits struct {
	inFlight []int64
	acked    []timedOffset // the last one, and those of the last offsetsLostMax
}

type timedOffset struct {
	at    time.Time
	value int64
}

// floor returns the lowest offset that the broker may report.
func (c *commits) floor() int64 {
	lowest := int64(0)
	if n := len(c.acked); n > 0 {
		lowest = c.acked[n-1].value
	}
	for _, v := range c.inFlight {
		lowest = min(lowest, v)
	}
	return lowest
}

// rewind lowers the floor after a kill, which may lose the commits of the last offsetsLostMax.
func (c *commits) rewind(now time.Time) {
	lowest := c.floor()
	for _, m := range c.acked {
		lowest = min(lowest, m.value)
	}
	if len(c.acked) == 0 || now.Sub(c.acked[0].at) < offsetsLostMax {
		lowest = 0 // even the first commit may be lost
	}
	*c = commits{acked: []timedOffset{{now, lowest}}}
}

// queueState is one reader's progress in one queue.
type queueState struct {
	high     int64 // all offsets below were delivered
	commits  commits
	owner    *session // orderly: the lock holder
	lastSeqs [producerCount]int64
}

// session is one assignment of a queue to a member. Only the checker accesses its fields.
type session struct {
	reader reader
	queue  int
	member string
	next   int64
	epoch  int
	closed bool
}

// checker receives all client events in order and records violations. It is safe for concurrent
// use.
type checker struct {
	mu         sync.Mutex
	epoch      int  // incremented before and after each kill
	down       bool // a kill is in progress
	killed     time.Time
	sent       [producerCount][queueCount][]record
	queues     [readers][queueCount + 1]queueState
	retries    map[identity]*retryState
	ends       map[identity]time.Time // last END_TRANSACTION before the kill
	copies     map[identity]int       // further copies of committed messages
	violations []string
	count      int
	counters   counters
}

// counters are the totals shown in reports.
type counters struct{ sent, acked, delivered, repeats, sentBack, returned, copies, sessions int }

func newChecker() *checker {
	j := &checker{retries: map[identity]*retryState{}, ends: map[identity]time.Time{}, copies: map[identity]int{}}
	for r := range j.queues {
		for q := range j.queues[r] {
			for p := range j.queues[r][q].lastSeqs {
				j.queues[r][q].lastSeqs[p] = -1
			}
		}
	}
	return j
}

// violated records a violation. The caller holds mu.
func (j *checker) violated(rule, format string, args ...any) {
	j.count++
	if len(j.violations) < violationsKept {
		j.violations = append(j.violations, rule+": "+fmt.Sprintf(format, args...))
	}
}

// fail records a violation that a client detected.
func (j *checker) fail(rule, format string, args ...any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.violated(rule, format, args...)
}

// begin allocates the identity of a message that is about to be sent.
func (j *checker) begin(producer, queue int, k kind) identity {
	j.mu.Lock()
	defer j.mu.Unlock()
	list := &j.sent[producer][queue]
	*list = append(*list, record{kind: k})
	j.counters.sent++
	return identity{uint8(producer), uint8(queue), uint32(len(*list) - 1)}
}

// ack records that the broker acknowledged the message, which must now be delivered.
func (j *checker) ack(id identity) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.record(id).acked = true
	j.counters.acked++
}

// ending records that a commit or rollback is about to be sent.
func (j *checker) ending(id identity, now time.Time) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.killed.IsZero() || j.down {
		j.ends[id] = now
	}
}

func (j *checker) record(id identity) *record {
	list := j.sent[id.producer][id.queue]
	if int(id.seq) >= len(list) {
		return nil
	}
	return &list[id.seq]
}

// killing records that the broker is about to be killed. No session can open until killDone.
func (j *checker) killing(now time.Time) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.epoch++
	j.down, j.killed = true, now
	for r := range j.queues {
		for q := range j.queues[r] {
			l := &j.queues[r][q]
			l.owner = nil
			l.commits.rewind(now)
		}
	}
	for id, at := range j.ends {
		if now.Sub(at) > endsLostMax {
			delete(j.ends, id)
		}
	}
}

// killDone records that the broker has exited.
func (j *checker) killDone() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.epoch++
	j.down = false
}

// currentEpoch must be read before dialing. Sessions from an earlier epoch are stale.
func (j *checker) currentEpoch() int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.epoch
}

// floor returns the lowest valid offset of the group. Call it before querying the broker.
func (j *checker) floor(r reader, queue int) int64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.queues[r][queue].commits.floor()
}

// open starts a session at from, the group's committed offset or a broadcasting member's local one.
// It returns nil if epoch is stale.
func (j *checker) open(r reader, queue int, member string, epoch int, floor, from int64) *session {
	j.mu.Lock()
	defer j.mu.Unlock()
	if epoch != j.epoch || j.down {
		return nil
	}
	l := &j.queues[r][queue]
	switch {
	case from > l.high:
		j.violated("loss", "%v, queue %d: %s starts at %d, but deliveries end at %d", r, queue, member, from, l.high)
	case r.group() && from < floor:
		j.violated("repeat", "%v, queue %d: %s starts at %d, but %d was committed", r, queue, member, from, floor)
	case !r.group() && from < l.high:
		j.violated("repeat", "%v, queue %d: %s restarts at %d, but had reached %d", r, queue, member, from, l.high)
	}
	s := &session{reader: r, queue: queue, member: member, next: from, epoch: epoch}
	if r == orderly {
		if l.owner != nil {
			j.violated("order", "queue %d is locked by %s and by %s at once", queue, l.owner.member, member)
		}
		l.owner = s
	}
	j.counters.sessions++
	return s
}

// close ends a session. Call it before unlocking the queue or closing the connection.
func (j *checker) close(s *session) {
	j.mu.Lock()
	defer j.mu.Unlock()
	s.closed = true
	if l := &j.queues[s.reader][s.queue]; l.owner == s {
		l.owner = nil
	}
}

func (j *checker) stale(s *session) bool { return s.closed || s.epoch != j.epoch || j.down }

// delivered checks a delivery at a queue offset. It returns false, and ignores the message, if the
// session is stale.
func (j *checker) delivered(s *session, offset int64, c content, now time.Time) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.stale(s) {
		return false
	}
	j.counters.delivered++
	if offset != s.next {
		rule := "order"
		if offset > s.next {
			rule = "loss"
		}
		j.violated(rule, "%v, queue %d: %s got offset %d, want %d", s.reader, s.queue, s.member, offset, s.next)
	}
	s.next = offset + 1
	rec := j.record(c.identity)
	switch {
	case rec == nil || rec.kind != c.kind:
		j.violated("content", "%v got %+v, which was not sent", s.reader, c)
		return true
	case !c.kind.visible():
		j.violated("transaction", "%v got %+v, which was rolled back", s.reader, c)
	case now.UnixMilli() < c.born+delays[c.level].Milliseconds():
		j.violated("early", "%v got %+v after %d ms", s.reader, c, now.UnixMilli()-c.born)
	}
	l := &j.queues[s.reader][s.queue]
	first := offset >= l.high
	l.high = max(l.high, offset+1)
	if !first {
		j.counters.repeats++
	}
	if s.queue == retryQueue {
		if first {
			j.returned(c, now)
		}
		return true
	}
	if int(c.queue) != s.queue {
		j.violated("order", "%v got %+v from queue %d", s.reader, c, s.queue)
	}
	rec.seen[s.reader] = true
	j.checkOffset(rec, c, offset)
	if first && c.kind == plain {
		if last := l.lastSeqs[c.producer]; int64(c.seq) <= last {
			j.violated("order", "%v got %+v after number %d of that producer and queue", s.reader, c, last)
		}
		l.lastSeqs[c.producer] = int64(c.seq)
	}
	return true
}

// checkOffset verifies that a message has a single queue offset. Only a transaction whose end was
// lost in the kill may have two.
func (j *checker) checkOffset(rec *record, c content, offset int64) {
	at := uint32(offset + 1)
	switch {
	case rec.position == 0:
		rec.position = at
	case at > rec.position: // a second copy, possibly seen before
		_, forgotten := j.ends[c.identity]
		if forgotten = forgotten && !j.killed.IsZero() && c.kind.half(); !forgotten {
			j.violated("duplicate", "%+v is at offsets %d and %d", c, rec.position-1, offset)
		}
		if had := j.copies[c.identity]; had == 0 {
			j.copies[c.identity] = int(at)
			j.counters.copies++
		} else if had != int(at) && forgotten {
			j.violated("duplicate", "%+v is at offsets %d, %d and %d", c, rec.position-1, had-1, offset)
		}
	case at < rec.position:
		j.violated("order", "%+v is at offset %d and at the earlier offset %d", c, rec.position-1, offset)
	}
}

// returned checks the first delivery of an offset in the retry topic.
func (j *checker) returned(c content, now time.Time) {
	j.counters.returned++
	p := j.retries[c.identity]
	if p == nil || p.redelivered == p.begun {
		j.violated("duplicate", "%+v was retried more often than it was sent back", c)
		return
	}
	p.redelivered++
	slices.Sort(p.due)
	if early := p.due[0] - now.UnixMilli(); early > 0 {
		j.violated("early", "%+v was retried %d ms early", c, early)
	}
	p.due = p.due[1:]
}

// sendingBack records that CONSUMER_SEND_MSG_BACK is about to be sent.
func (j *checker) sendingBack(id identity, due time.Time) {
	j.mu.Lock()
	defer j.mu.Unlock()
	p := j.retries[id]
	if p == nil {
		p = &retryState{}
		j.retries[id] = p
	}
	p.begun++
	p.due = append(p.due, due.UnixMilli())
}

// sentBack records that the broker acknowledged it.
func (j *checker) sentBack(id identity) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.retries[id].acked++
	j.counters.sentBack++
}

// committing records that offset is about to be committed. It returns false if the session is stale
// and must not commit.
func (j *checker) committing(s *session, offset int64) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.stale(s) {
		return false
	}
	c := &j.queues[s.reader][s.queue].commits
	c.inFlight = append(c.inFlight, offset)
	return true
}

// committed records that the broker acknowledged the commit.
func (j *checker) committed(s *session, offset int64, now time.Time) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.stale(s) {
		return
	}
	c := &j.queues[s.reader][s.queue].commits
	if i := slices.Index(c.inFlight, offset); i >= 0 {
		c.inFlight = slices.Delete(c.inFlight, i, i+1)
	}
	c.acked = append(c.acked, timedOffset{now, offset})
	for len(c.acked) > 1 && now.Sub(c.acked[1].at) > offsetsLostMax {
		c.acked = c.acked[1:]
	}
}

// missing returns the number of outstanding deliveries and describes the first few.
func (j *checker) missing() (count int, some []string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	note := func(format string, args ...any) {
		if count++; len(some) < violationsKept {
			some = append(some, "loss: "+fmt.Sprintf(format, args...))
		}
	}
	for p := range j.sent {
		for q := range j.sent[p] {
			for seq, rec := range j.sent[p][q] {
				if !rec.acked || !rec.kind.visible() {
					continue
				}
				for r, seen := range rec.seen {
					if !seen {
						note("%v never got number %d of producer %d to queue %d, kind %d", reader(r), seq, p, q, rec.kind)
					}
				}
			}
		}
	}
	for id, p := range j.retries {
		if p.redelivered < p.acked {
			note("%+v was sent back %d times but retried %d times", id, p.acked, p.redelivered)
		}
	}
	return count, some
}

// result returns the first violations, their total number and the counters.
func (j *checker) result() (kept []string, total int, f counters) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.violations), j.count, j.counters
}
