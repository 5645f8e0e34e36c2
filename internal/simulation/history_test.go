package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"
)

// recoveryTime is how long after the end of a fault requests may still fail or be late.
const recoveryTime = 3 * time.Second

// history is the model for the applications, which run beside the script and beside each other. It
// has the start and the end of each request, and its rules accept any order of those that overlap.
//
// A goroutine of an application holds mu except while it waits, so it sees no other one's work
// half done.
type history struct {
	*surroundings
	s      *simulation // applications use only fail, records, the trace, and the disks while it is calm
	addrs  []string    // the IP addresses of the nodes
	signer signer
	// behind and ahead are the most by which the clock of a node differs from that of the clients.
	behind, ahead time.Duration
	running       sync.WaitGroup

	mu       sync.Mutex
	topics   map[string]*liveTopic
	groups   map[string]*liveGroup
	apps     map[string]*app
	messages map[string]*liveMessage
	changes  []*liveChange
	commits  []*liveCommit
	faults   []*fault // oldest first; only the last can be in progress
	tasks    int      // producers and administrators that have work left
	progress time.Time
	stepped  time.Time      // when the clock was last set
	sending  chan struct{}  // closed when the next send begins; nil if no one waits for that
	allowed  map[string]int // repeats, by allowance
	counts   map[string]int // for the outcome
}

// interval is the time of a request or a fault. ended is zero while it lasts.
type interval struct{ began, ended time.Time }

// endedBefore reports whether i has certainly taken effect, if at all, before a moment. Events of
// the same instant have no order.
func (i interval) endedBefore(moment time.Time) bool {
	return !i.ended.IsZero() && i.ended.Before(moment)
}

// fault is a time during which the brokers need not serve.
type fault struct {
	interval
	crash      bool // a process may have ended in the middle of its work
	handover   bool // a master has given up its role as planned
	failsIO    bool // so even a clean stop may not save everything
	newMasters int  // how often a broker may have become the master during this fault
	// Sends that were acknowledged after losesAfter may be gone, and so may the pops and acks after
	// undoesAfter. Each is zero if nothing is.
	losesAfter, undoesAfter time.Time
	// If all nodes have been down at once, each has saved the consumer offsets from before this
	// time.
	savedBeforeBlackout time.Time
}

// always is before all events of a run.
var always = time.Unix(1, 0)

// disturb begins a fault or extends the present one. Call it before anything can fail.
func (h *history) disturb(f fault) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.isDisturbed() {
		h.faults = append(h.faults, &fault{interval: interval{began: time.Now()}})
	}
	present := h.faults[len(h.faults)-1]
	present.crash = present.crash || f.crash
	present.handover = present.handover || f.handover
	present.newMasters += f.newMasters
	present.failsIO = present.failsIO || f.failsIO
	present.savedBeforeBlackout = earliestSet(present.savedBeforeBlackout, f.savedBeforeBlackout)
	present.losesAfter = earliestSet(present.losesAfter, f.losesAfter)
	present.undoesAfter = earliestSet(present.undoesAfter, f.undoesAfter)
}

// disturbedSince returns when the present fault began, or zero if there is no fault.
func (h *history) disturbedSince() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.isDisturbed() {
		return time.Time{}
	}
	return h.faults[len(h.faults)-1].began
}

// stepClock precedes a step of the clock. Retention may then take whatever the applications have
// sent, and all invisible times end.
func (h *history) stepClock() {
	h.disturb(fault{losesAfter: always, undoesAfter: always})
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stepped = time.Now()
}

func earliestSet(a, b time.Time) time.Time {
	if a.IsZero() || b.IsZero() {
		return latest(a, b)
	}
	return earliest(a, b)
}

func (h *history) endFault() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.isDisturbed() {
		h.faults[len(h.faults)-1].ended = time.Now()
	}
}

func (h *history) isDisturbed() bool {
	return len(h.faults) > 0 && h.faults[len(h.faults)-1].ended.IsZero()
}

// calmSince returns the moment from which the brokers have owed full service. It may be ahead.
func (h *history) calmSince() time.Time {
	switch {
	case len(h.faults) == 0:
		return always
	case h.isDisturbed():
		return time.Now().Add(recoveryTime)
	}
	return h.faults[len(h.faults)-1].ended.Add(recoveryTime)
}

// faultSince reports whether a fault of some kind was in progress at a moment, or has come later.
func (h *history) faultSince(moment time.Time, is func(*fault) bool) bool {
	return slices.ContainsFunc(h.faults, func(f *fault) bool { return !f.endedBefore(moment) && is(f) })
}

func interruptsMaster(f *fault) bool { return f.crash || f.handover }

func losesSends(f *fault) bool { return !f.losesAfter.IsZero() }

// mayBeLost reports whether a fault may have taken the record that a request has appended.
func (h *history) mayBeLost(request interval) bool {
	return h.faultSince(request.began, func(f *fault) bool { return losesSends(f) && !request.endedBefore(f.losesAfter) })
}

// mayBeUndone is the same for a pop or an ack.
func (h *history) mayBeUndone(request interval) bool {
	// After a hole in the log, groups resume at their saved offsets.
	hasHole := h.s.trace.sawCorruption()
	return h.faultSince(request.began, func(f *fault) bool {
		return !f.undoesAfter.IsZero() && (hasHole || !request.endedBefore(f.undoesAfter))
	})
}

const saveTime = 2 * time.Second

// mayBeUnsaved is the same for a committed offset, which reaches the log only after a while.
func (h *history) mayBeUnsaved(request interval) bool {
	saved := interval{request.began, request.ended.Add(saveTime)}
	return h.mayBeUndone(saved) || h.faultSince(saved.began, func(f *fault) bool { return f.crash && !saved.endedBefore(f.began) })
}

// lastEffect returns the last moment at which a broker may act on a request whose response the
// client has not got. A fault can hold the request up, and the broker may then hold it as a poll.
func (h *history) lastEffect(request interval) time.Time {
	const travelMax = time.Second
	arrives := request.began.Add(travelMax)
	for _, f := range h.faults {
		if f.began.Before(arrives) {
			arrives = latest(arrives, cmp.Or(f.ended, time.Now()))
		}
	}
	return latest(arrives.Add(pollTime), cmp.Or(request.ended, time.Now()))
}

func (h *history) wall() wall { return wall(time.Now().Add(time.Duration(h.skew.Load())).UnixMilli()) }

// momentOf returns when the clock of the clients shows a time, unless it is set before that.
func (h *history) momentOf(w wall) time.Time {
	return time.UnixMilli(int64(w)).Add(-time.Duration(h.skew.Load()))
}

func (h *history) failf(kind, format string, args ...any) { h.s.fail(kind, format, args...) }

func (h *history) printf(format string, args ...any) { h.s.trace.printf("  "+format, args...) }

// liveTopic is a topic of the applications. The script's own client leaves it alone.
type liveTopic struct {
	name       string
	queues     int
	attributes string
	lite       bool
	idempotent bool

	lives    []*life // one for each creation
	messages []*liveMessage
	// changing means that an administrator deletes or shrinks it, so requests may be rejected.
	changing bool
	resized  bool // a send may have gone to another queue than it has named
	busy     bool // an administrator is at work on it
}

// life is a topic from its creation to its deletion.
type life struct {
	creation, deletion interval
	byOffset           map[[2]int64]*liveMessage // by queue and offset
}

func (t *liveTopic) lastLife() *life { return t.lives[len(t.lives)-1] }

// liveMessage is a message of an application.
type liveMessage struct {
	id, tag, lite string
	body          []byte
	topic         *liveTopic
	queue         int
	kind          string // plain, delay, timer or half
	failures      int    // how often each group fails to process it

	send  interval
	acked bool
	never string // why it must not be read
	life  *life  // nil unless it is known to have gone to that one
	// unsure means that a request which cancels it may have taken effect.
	unsure bool

	due        wall      // of a timer or a delayed message
	level      int       // of the latter
	commits    bool      // the verdict on a half message
	meetsCheck bool      // the producer delays its verdict until the broker is checking
	decided    bool      // the producer has reached that verdict
	ending     interval  // of the acknowledged request that has committed or recalled it
	release    time.Time // it is in its queue from then on; zero if that is not known

	offset int64     // -1 until it is known
	placed time.Time // when it was first known to be there
}

func liveID(number int) string { return fmt.Sprint("L", number) }

func (m *liveMessage) String() string {
	return fmt.Sprintf("%s %s of %s/%d (offset %d)", m.kind, m.id, m.topic.name, m.queue, m.offset)
}

// isTracked reports whether m can only be in the topic that now has its name.
func (m *liveMessage) isTracked() bool {
	return m.life == m.topic.lastLife() && m.life.deletion.began.IsZero()
}

// insists reports whether m must be in its queue, now or when it is due.
func (h *history) insists(m *liveMessage) bool {
	return m.acked && m.never == "" && !m.unsure && m.isTracked() && !h.mayBeLost(m.send)
}

// read checks a record that a request has returned from t, or from a retry topic for t.
func (h *history) read(t *liveTopic, r record, request interval, reader string) *liveMessage {
	m := h.messages[r.id]
	if m == nil || m.topic != t {
		h.failf("foreign message", "%s gets %q from %s, to which it was not sent", reader, r.id, t.name)
	}
	recallUndone := m.kind == "timer" && m.acked && h.mayBeLost(m.ending)
	switch {
	case m.never != "" && !recallUndone:
		h.failf("forbidden message", "%s gets %v, although %s", reader, m, m.never)
	case m.wasDeletedBefore(request.began):
		h.failf("deleted message", "%s gets %v at offset %d, which was sent to a deleted topic", reader, m, r.offset)
	case h.isEarly(m):
		h.failf("early message", "%s gets %v before it is due or committed", reader, m)
	case !bytes.Equal(r.body, m.body) || r.tag != m.tag:
		h.failf("changed message", "%s gets %v with tag %q and body %q", reader, m, r.tag, r.body)
	case m.send.ended.IsZero():
		h.checkStored(m.id+" ", m.send.began, false)
	}
	return m
}

// wasDeletedBefore reports whether the topic that m went to was gone at a moment. A send that
// overlaps a deletion belongs to the old topic, provided that it was answered before the next
// creation began.
func (m *liveMessage) wasDeletedBefore(moment time.Time) bool {
	lives := m.topic.lives
	for i, l := range lives {
		beforeSuccessor := i == len(lives)-1 || m.send.endedBefore(lives[i+1].creation.began)
		if m.acked && beforeSuccessor && l.deletion.endedBefore(moment) {
			return true
		}
	}
	return false
}

func (h *history) isEarly(m *liveMessage) bool {
	switch m.kind {
	case "timer", "delay":
		// A delay may be counted from one node's clock, and ended by that of another.
		return h.wall().add(h.ahead+h.behind) < m.due
	case "half":
		return !m.decided
	}
	return false
}

// place enters the offset that a send was given, or at which m was read from its own queue.
// request is that send or read.
func (h *history) place(m *liveMessage, queue int, offset int64, request interval) {
	if !m.isTracked() {
		return
	}
	if m.topic.resized && m.offset < 0 {
		m.queue = queue
	}
	at := [2]int64{int64(queue), offset}
	other := m.life.byOffset[at]
	// A response can still be on its way when a power cut takes m from the log. If the link is
	// slow, the client hears of m only after the restarted broker has given the offset to a new
	// message.
	isOutdated := other != nil && other != m && h.mayMove(m) && request.began.Before(other.placed) &&
		h.faultSince(request.began, func(f *fault) bool { return losesSends(f) && f.began.Before(other.placed) })
	switch {
	case queue != m.queue:
		h.failf("moved message", "%v is in queue %d", m, queue)
	case m.offset >= 0 && m.offset != offset && !h.mayMove(m):
		h.failf("repeated message", "%v is also at offset %d", m, offset)
	case other != nil && other != m && !h.mayMove(other) && !isOutdated:
		h.failf("reused offset", "%v gets offset %d, which %v has", m, offset, other)
	}
	if m.offset != offset {
		m.placed = time.Now()
	}
	m.offset = offset
	if !isOutdated {
		m.life.byOffset[at] = m
	}
}

// mayMove reports whether a fault may have taken m from its queue, or have made it enter again.
func (h *history) mayMove(m *liveMessage) bool {
	if m.kind == "plain" && m.acked && !m.topic.idempotent {
		return h.mayBeLost(m.send)
	}
	copyIsCorrupt := h.s.trace.sawCorruption() && m.kind != "plain" && h.faultSince(m.send.began, interruptsMaster)
	return copyIsCorrupt || h.mayBeLost(interval{m.send.began, m.placed})
}

// checkStored is called in the instant in which a client learns of a record that contains text. It
// fails unless every member of the SyncStateSet has that in its log, and with synced on the device.
// A crash would have to come in just this instant to show the same.
func (h *history) checkStored(text string, began time.Time, synced bool) {
	// During a fault, a node may be out of the SyncStateSet, and the script may replace its disk.
	if !began.After(h.calmSince()) {
		return
	}
	for _, n := range h.s.nodes() {
		if h.s.trace.isRemovedAsSlow(n, len(h.addrs)) {
			continue
		}
		mustBeSynced := synced || n.cfg.SyncFlushed()
		if !n.hasInLog(text, mustBeSynced) {
			h.failf("early response", "a client is told of %q before %s has it in its log; synced: %v", text, n.name, mustBeSynced)
		}
	}
	h.counts["responses checked against the disks"]++
}

// syncedBefore returns a moment before which all that a node has appended is on its device, or the
// zero time. The log is synced in order, so the start of any send that is there will do.
func (h *history) syncedBefore(n *node) time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	for back := 1; back <= len(h.messages); back += 1 + back/2 {
		if m := h.messages[liveID(len(h.messages)-back)]; m.acked && n.hasInLog(string(m.body), true) {
			return m.send.began
		}
	}
	return time.Time{}
}

// checkSendOrder fails if a send has got a lower offset than one that was answered before it began.
func (h *history) checkSendOrder(m *liveMessage) {
	for _, earlier := range m.topic.messages {
		precedes := earlier.queue == m.queue && earlier.kind == "plain" && earlier.send.endedBefore(m.send.began)
		if precedes && earlier.offset > m.offset && m.isTracked() && h.insists(earlier) {
			h.failf("overtaken send", "%v was sent after %v", m, earlier)
		}
	}
}
