package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"peregrine/internal/loop"
)

const (
	// pollTime is how long consumers let the broker hold a pull or a pop.
	pollTime = 10 * time.Second
	// returnMax is the documented time within which a push consumer's lost messages return.
	returnMax = 100 * time.Second
	// frozenMax is the same for a consumer that counts as frozen, from its last call.
	frozenMax = 137 * time.Second
	// lockTrust is how long the official clients rely on a queue lock after it was granted.
	lockTrust = 30 * time.Second
)

// groupKind says how a group consumes.
type groupKind struct {
	pops    bool // it does not pull
	ordered bool
	grpc    bool
	renews  bool // the broker keeps a message invisible for as long as its consumer has it
	lite    bool
}

var groupKinds = map[string]groupKind{
	"pull":       {},
	"orderly":    {ordered: true},
	"pop":        {pops: true},
	"popfifo":    {pops: true, ordered: true},
	"simple":     {pops: true, grpc: true},
	"simplefifo": {pops: true, grpc: true, ordered: true},
	"push":       {pops: true, grpc: true, renews: true},
	"pushfifo":   {pops: true, grpc: true, renews: true, ordered: true},
	"lite":       {pops: true, grpc: true, renews: true, ordered: true, lite: true},
}

// liveGroup is a consumer group of the applications. It consumes one topic.
type liveGroup struct {
	*history
	groupKind
	name      string
	topic     *liveTopic
	filter    string // "", or how it selects the tag t0: "tag" or "sql"
	invisible time.Duration
	retries   int // before a message becomes a dead letter

	created    time.Time // zero until members may consume
	consumed   map[*liveMessage]*consumption
	resets     []*reset
	failures   int // of all its messages
	wasDeleted bool
	// beganWithReset means that the group was reset when it was created, which resets does not
	// list.
	beganWithReset bool
	pulled         map[topicQueue]*pulledQueue
	pullingMembers int        // that have ever joined
	lostPops       []*lostPop // in the order in which they began
	// These are for retries_test.go. converted is the end of the last change of its kind.
	converted, skipped                          time.Time
	conversions, skips                          int
	formerPopsEnd                               time.Time // see mayGoToFormerPop
	converting, hadDeadLetters, hasRedeliveries bool
	// firstReads has the first delivery from each queue, and the first after each reset.
	firstReads []*attempt
	locks      map[int]trustedLock // by queue
	// A member may have lost a response at doubtAt, or the broker may have given messages to a
	// member that is gone, up to doubtUntil.
	doubtAt, doubtUntil time.Time
	// frozenUntil is when the broker must have given up a member that it takes for frozen.
	frozenUntil time.Time
}

// reset is an administrator's request to consume everything again.
type reset struct {
	interval
	binding bool // every message must come again
	// mayBeMissed means that the group was pulling, and that the reset had already ceased to bind
	// it when its conversion began; see lastReset. Popping later does not bring that reset back.
	mayBeMissed bool
}

// trustedLock is a queue lock as its holder sees it.
type trustedLock struct {
	holder *app
	until  time.Time
}

// consumption is what a group has done with a message.
type consumption struct {
	attempts  []*attempt
	failures  int
	processed time.Time // when the last attempt that succeeded was received
	dead      bool      // it was seen in the dead letter queue, or was sent there
	forwarded bool      // a member may have sent it there, even if a fault has undone that

	sendBacks         int      // how often a member has asked for a retry, with or without success
	redeliveries      int      // how often an administrator has asked for a redelivery
	redelivery        interval // the last such request that has succeeded
	redeliveryArrived bool     // the group has processed a copy after such a request
}

// attempt is one delivery of a message to a member.
type attempt struct {
	message *liveMessage
	member  *app
	record  record
	request interval // that has brought it, or that has last changed its invisible time

	// These are for pops. The message stays invisible at least until hidden, and at most until
	// returns. While the broker renews it, hidden is only what a disconnected member is left.
	hidden, returns time.Time
	wasPopped       bool
	renewed         bool
	ack             interval   // zero unless it has certainly ended the delivery
	released        bool       // a request may have ended the delivery
	mayRepeat       bool       // it may return with a suspended message of its batch, or after a skip
	follows         []*attempt // the earlier ones in its ordered batch
	popHandle
}

// consumer is the part of an application that consumes.
type consumer struct {
	group          *liveGroup
	work           time.Duration // the most that a message takes
	slow           time.Duration // what one in slowOneIn takes instead
	leaving        bool
	announcedEnd   bool // the broker has acknowledged that the consumer ends
	membersChanged loop.Signal
	pullers        map[topicQueue]*puller
	working        []*attempt // the popped messages that it has
}

func (g *liveGroup) of(m *liveMessage) *consumption {
	if g.consumed[m] == nil {
		g.consumed[m] = new(consumption)
	}
	return g.consumed[m]
}

func (g *liveGroup) selects(m *liveMessage) bool { return g.filter == "" || m.tag == "t0" }

// doubt enters that the broker may give messages to a member that does not get them, from now on
// for a time.
func (g *liveGroup) doubt(lasts time.Duration) {
	g.doubtAt = time.Now()
	g.doubtUntil = latest(g.doubtUntil, time.Now().Add(lasts))
}

// hadDoubtSince reports whether a delivery may have got lost after a moment.
func (g *liveGroup) hadDoubtSince(moment time.Time) bool {
	return !g.doubtUntil.Before(moment) || !g.calmSince().Before(moment)
}

// isOwed reports whether the group must yet process m, or move it to its dead letter queue.
func (g *liveGroup) isOwed(m *liveMessage) bool {
	if !g.insists(m) || !g.selects(m) || g.lite && !m.send.began.After(g.created) {
		return false
	}
	c := g.of(m)
	mayHaveFailed := m.failures > 0 || len(c.attempts) > 0 || g.hadDoubtSince(m.send.began)
	if mayHaveFailed && g.mayBeSkipped(m.send.began) {
		return false
	}
	return !c.dead && (c.processed.IsZero() || c.processed.Before(g.lastReset()) || g.owesRedelivery(m))
}

// lastReset returns the moment since which every message must have come again, or the zero time.
func (g *liveGroup) lastReset() time.Time {
	for _, r := range slices.Backward(g.resets) {
		// The broker tells a group that pulls of a reset only once.
		if r.binding && !r.mayBeMissed && (g.pops || !g.hadDoubtSince(r.began)) {
			return r.began
		}
	}
	return time.Time{}
}

// resetsSince returns how many resets may have taken effect after a moment.
func (g *liveGroup) resetsSince(moment time.Time) (n int) {
	for _, r := range g.resets {
		if !r.endedBefore(moment) {
			n++
		}
	}
	return n
}

// deliver checks a record that a member has got, and enters it.
func (a *app) deliver(next *attempt) *attempt {
	g := a.group
	r := next.record
	m := a.read(g.topic, r, next.request, a.id)
	next.message = m
	next.member = a
	a.printf("%s gets %s at %d, retry %v", a.id, m.id, r.offset, next.isRetry)
	if !g.selects(m) {
		a.failf("filtered message", "%s gets %v, which has the tag %s", a.id, m, m.tag)
	}
	if !next.isRetry && !g.lite {
		a.place(m, r.queue, r.offset, next.request)
	}
	switch {
	case !m.isTracked() || a.mayMove(m):
	case !g.pops && next.isRetry:
		g.checkCopy(next)
	case g.pops && !g.spansConversion(m) && g.of(m).redeliveries == 0:
		g.checkInvisible(next)
	}
	// A skip resets a retry queue to the end that it has seen a moment earlier. Like any reset,
	// that repeats a later message which was popped in between.
	next.mayRepeat = g.pops && next.isRetry && g.mayBeSkipped(next.request.began)
	g.noteFirstRead(next)
	g.of(m).attempts = append(g.of(m).attempts, next)
	a.counts["deliveries"]++
	return next
}

func (g *liveGroup) noteFirstRead(next *attempt) {
	isEarlier := func(d *attempt) bool {
		return d.record.queue == next.record.queue && g.resetsSince(d.request.began) == 0
	}
	if !next.isRetry && !slices.ContainsFunc(g.firstReads, isEarlier) {
		g.firstReads = append(g.firstReads, next)
	}
}

// mayResetAgain reports whether a crash may have come before the broker had logged that the group
// has followed a reset in the queue of m. A gRPC group is reset when it is created.
func (g *liveGroup) mayResetAgain(m *liveMessage) bool {
	const logTime = 300 * time.Millisecond
	return (g.grpc || len(g.resets) > 0) && slices.ContainsFunc(g.firstReads, func(d *attempt) bool {
		comesRightAfter := func(f *fault) bool { return f.crash && f.began.Before(d.request.ended.Add(logTime)) }
		return d.record.queue == m.queue && g.faultSince(d.request.began, comesRightAfter)
	})
}

// checkInvisible fails if a message is popped although it is acknowledged, or another consumer has
// it. Each reset allows that once.
func (g *liveGroup) checkInvisible(next *attempt) {
	m := next.message
	wasRetried := next.isRetry
	var binding []*attempt
	for _, earlier := range g.of(m).attempts {
		wasRetried = wasRetried || earlier.isRetry
		if g.binds(earlier, next) {
			binding = append(binding, earlier)
		}
	}
	switch {
	case len(binding) <= g.resetsSince(m.send.began):
	case len(binding) == g.resetsSince(m.send.began)+1 && g.mayResetAgain(m):
		g.allowed[resetAgain.name]++
	case wasRetried && g.wasDeleted: // its members have gone on failing messages during the deletion
	case wasRetried && g.faultSince(m.send.began, interruptsMaster):
		g.allowed[retriedTwice.name]++
	default:
		last := binding[len(binding)-1]
		g.failf("repeated delivery", "%s gets %v, which %s has got %v ago; acknowledged: %v; resets: %d", next.member.id, m,
			last.member.id, time.Since(last.request.ended), !last.ack.ended.IsZero(), g.resetsSince(m.send.began))
	}
}

// binds reports whether an earlier delivery rules out the next one.
func (g *liveGroup) binds(earlier, next *attempt) bool {
	// The SDKs repeat a receive with its attempt id, and then get the same messages.
	sameAttempt := earlier.attemptID != "" && earlier.attemptID == next.attemptID
	// Responses can overtake each other, so next may be the older one, and have ended already.
	overtaken := next.request.began.Before(earlier.request.ended) && !g.isHidden(next)
	switch {
	case slices.ContainsFunc(earlier.follows, g.mayLackAck):
		return false // an ordered pop repeats from the first message without an ack
	case earlier.mayRepeat || sameAttempt || overtaken || g.mayBeUndone(earlier.request):
		return false
	case g.lite && g.forgets(earlier):
		return false
	case !earlier.ack.ended.IsZero():
		return !g.mayBeUndone(earlier.ack)
	}
	return !earlier.released && g.isHidden(earlier)
}

// mayLackAck reports whether the ack of a popped message was not made, has failed, or may have been
// lost in a crash.
func (g *liveGroup) mayLackAck(d *attempt) bool { return d.ack.ended.IsZero() || g.mayBeUndone(d.ack) }

// forgets reports whether a fault may have undone the delivery of a lite message. A crash keeps
// only the offset before which a group has acknowledged all of a lite topic.
func (g *liveGroup) forgets(d *attempt) bool {
	if d.ack.ended.IsZero() {
		// After a clean stop it is no longer renewed, and its client has this long.
		const restartWait = 90 * time.Second
		return g.faultSince(d.request.began, func(f *fault) bool { return f.crash || f.failsIO || time.Since(f.began) >= restartWait })
	}
	return g.mayBeUnsaved(interval{d.request.began, d.ack.ended})
}

// isHidden reports whether the broker must still keep a delivered message from other consumers.
func (g *liveGroup) isHidden(d *attempt) bool {
	if !d.renewed {
		return time.Now().Before(d.hidden)
	}
	return d.member.runs() && !d.member.leaving && d.member.keeps(d)
}

// checkOrder fails if an ordered group is about to process m before an earlier message.
func (g *liveGroup) checkOrder(m *liveMessage) {
	hasFixedPlace := func(m *liveMessage) bool { return m.offset >= 0 && !g.mayMove(m) && !g.spansConversion(m) }
	if !g.ordered || !m.isTracked() || !hasFixedPlace(m) {
		return
	}
	for _, earlier := range g.topic.messages {
		precedes := g.sharesOrder(earlier, m) && earlier.offset < m.offset && hasFixedPlace(earlier)
		if !precedes || g.mayGoToFormerPop(earlier) || !g.isOwed(earlier) {
			continue
		}
		c := g.of(earlier)
		wasTried := !c.processed.IsZero() || c.failures > 0
		if !wasTried && !g.mayBeDead(earlier) {
			g.failf("skipped message", "%s gets %v, but has neither processed nor failed %v, which was delivered %d times",
				g.name, m, earlier, len(c.attempts))
		}
	}
}

func (g *liveGroup) sharesOrder(a, b *liveMessage) bool {
	if g.lite {
		return a.lite == b.lite
	}
	return a.queue == b.queue
}

// mayBeDead reports whether the broker may have made a dead letter of m by itself.
func (g *liveGroup) mayBeDead(m *liveMessage) bool {
	return g.grpc && g.retries < poison && (len(g.of(m).attempts) > g.retries || g.hadDoubtSince(m.send.began))
}

// process runs the application's listener, and reports whether that has succeeded.
func (a *app) process(d *attempt) bool {
	const slowOneIn = 25
	g := a.group
	g.checkOrder(d.message)
	takes := a.upTo(a.work)
	if a.slow > 0 && a.random.IntN(slowOneIn) == 0 {
		takes = a.slow
		a.slow = 0 // once, or a run would take hours
	}
	if !a.sleep(takes) {
		return false
	}
	c := g.of(d.message)
	a.progress = time.Now()
	failures := d.message.failures
	if g.retries >= poison {
		failures = min(failures, 2)
	}
	// Each failure stops an ordered queue for an invisible time, and hundreds would take hours.
	const stopsMax = 20
	isSpared := g.ordered && g.pops && !g.renews && g.failures >= stopsMax && c.failures == 0
	if c.failures < failures && !isSpared {
		g.failures++
		c.failures++
		return false
	}
	if c.redeliveries > 0 && !c.redeliveryArrived && (d.isRetry || g.lite) {
		c.redeliveryArrived = true
		a.counts[processedRedeliveries]++
	}
	c.processed = latest(c.processed, d.request.ended)
	return true
}

// grant enters a queue lock that a member has just been told of.
func (a *app) grant(queue int) {
	g := a.group
	if last := g.locks[queue]; time.Now().Before(last.until) && last.holder.id != a.id {
		a.failf("second lock", "%s gets the lock of queue %d, which %s trusts for another %v", a.id, queue, last.holder.id,
			time.Until(last.until))
	}
	g.locks[queue] = trustedLock{a, time.Now().Add(lockTrust)}
}

func (a *app) trusts(queue int) bool {
	lock := a.group.locks[queue]
	return lock.holder == a && time.Now().Before(lock.until)
}

func (a *app) distrust(queue int) {
	if a.group.locks[queue].holder == a {
		delete(a.group.locks, queue)
	}
}

// join starts a consumer in a group. It takes up to work for a message, and once as long as slow.
func (h *history) join(st step) {
	g := h.groups[livePrefix+st.text("group")]
	if g == nil || g.converting || h.app(st) != nil {
		return
	}
	// Two processes with one id are one client to a broker, and can release each other's locks.
	if closing := h.apps[livePrefix+st.text("client")]; closing != nil && closing.runs() && !g.pops {
		return
	}
	a := h.newApp(livePrefix + st.text("client"))
	if g.grpc { // the ids of those SDKs include the time at which the process has started
		a.id += fmt.Sprint("@", time.Since(h.s.trace.began).Microseconds())
	}
	a.consumer = consumer{group: g, work: st.duration("work"), slow: st.duration("slow"), membersChanged: loop.NewSignal()}
	a.spawn(func() {
		for g.created.IsZero() && a.sleep(10*time.Millisecond) {
		}
		if g.pops {
			a.startPopping()
		} else {
			a.startPulling()
		}
	})
}

// leave ends a consumer. how is close, kill, or vanish for a machine that loses power.
func (h *history) leave(st step) {
	a := h.app(st)
	if a == nil || a.group == nil {
		return
	}
	switch cmp.Or(st.text("how"), "close") {
	case "close":
		a.task(a.close)
		return
	case "vanish":
		a.breakConnections(0, 5*time.Minute) // when TCP gives up
	}
	a.noteUnannouncedEnd()
	a.group.doubt(0)
	a.terminate()
}

// noteUnannouncedEnd precedes the end of a consumer of which no broker has been told.
func (a *app) noteUnannouncedEnd() {
	// A relay that keeps an old connection open acknowledges in place of the client. The broker
	// then cannot tell the end of the process from a blocked listener; see "Broken connections" in
	// docs/reference/differences.md.
	now := time.Now()
	if slices.ContainsFunc(a.halfOpen, func(i interval) bool { return !i.began.After(now) && i.ended.After(now) }) {
		a.group.frozenUntil = now.Add(frozenMax)
	}
}

// close ends a consumer as its library does.
func (a *app) close() {
	a.leaving = true
	if a.group.pops {
		a.stopPopping()
	} else {
		a.stopPulling()
	}
	if !a.announcedEnd {
		a.noteUnannouncedEnd()
	}
	a.terminate()
}
