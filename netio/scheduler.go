package netio

import (
	"cmp"
	"runtime"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/linked"
)

// Dividing a loop's time
//
// A connection that has input, or work that its requests have left for later, waits for a turn of
// about turnTime. Its input stays in the socket meanwhile, so waiting takes no memory and keeps the
// order of its requests.
//
// The next turn goes to the account that has used the least time (start-time fair queueing). Within
// an account, sparse connections come before busy connections, as in FQ-CoDel, and each kind takes
// its turns in rotation. Sparse means that a connection asks for little at a time, and not that it
// uses little in total: a small application may well need more of the loop than each of a batch
// job's 200 connections.
//
// If that application has once built up a backlog, it counts as busy. With the same turns as each
// of the 200 connections, it would never catch up. So the first busy connection of an account stays
// first until the input that it had is read (gated service), or until it has used its part of
// roundTime.
//
// Example
//
// One account has three connections on a loop. B1 and B2 are batch producers whose sockets are
// always full. They have more input than sparseBytes (16 KiB) and no credit, so both are busy. S
// sends 200 bytes now and then. Suppose that a busy turn takes the whole turnTime of 400 µs, that
// the backlog of B1 takes more than 5 ms, and that a request of S takes 20 µs. The loop polls for
// new input after each busy turn.
//
//	time     sparse  busy   turn  what happens
//	0        -       B1 B2  B1    B1 may stay first for 5 ms (gatedTimeMax); S's request arrives
//	400 µs   S       B1 B2  S     S has less than 16 KiB, so it overtakes; it earns 1 credit
//	420 µs   -       B1 B2  B1    B1 is still first, and gets 12 more turns of 400 µs
//	5220 µs  -       B2 B1  B2    B1 has used up its 5 ms, and has gone to the back
//
// So S waits for about one busy turn, however many busy connections there are. Three more rules
// apply:
//
//   - Sparse connections cannot starve busy connections. Once they have used 800 µs
//     (sparseTurnsMax turns) while B1 waits, B1 gets the next turn.
//   - Suppose that S has earned 40 credits, and has 100 KiB waiting after a stall of the machine.
//     Each large turn costs 4 credits (heavyTurnCost), so S stays sparse for up to 10 such turns.
//   - Once S has 64 credits (sparseSenderCredit), each of its sends shortens the turns of all loops
//     to 150 µs (shortTurnTime) for a second.

// scheduler is a loop's queue of connections. Only the loop uses it.
type scheduler struct {
	shares  map[account.ID]*share // by account.ID.Class
	waiting linked.List[*share]   // the shares that have a queued connection
	queued  int                   // the number of queued connections in all shares
	// clock is the virtual time of fair queueing: the highest share.used at which a share has got a
	// turn. shareOf moves an account that was idle up to near this value.
	clock   time.Duration
	turnEnd int64 // when the present turn should end, as a value of sinceStart

	owesIteration   bool // see HasMoreTurns; cleared when an iteration begins
	hasSparseSender bool // see NoteSmallSend
	// busyUntil is recentTime after the start of the last busy turn, by the server's clock.
	busyUntil int64
}

// share is an account's part of a scheduler: the time that it has used, and its two queues.
type share struct {
	used         time.Duration
	sparse, busy linked.List[*Conn]
	overtaken    time.Duration // time of the sparse turns since a busy connection began to wait
	isRecent     bool          // it has been used since the last sweep
	element      linked.Element[*share]
}

// turn is a connection's state in the scheduler.
type turn struct {
	element   linked.Element[*Conn]
	share     *share // while it is queued
	busySince int64  // when it was queued as busy, by sinceStart; 0 if queued as sparse

	// inputSince is the earliest time, by sinceStart, at which its unread input may have arrived,
	// or 0 if it has none.
	inputSince int64

	hasInput bool
	hasWork  bool // AwaitTurn has asked for MailTurn
	// isMuted means that the socket is registered with reportsOnce while the connection waits.
	// Otherwise every poll would report every waiting connection again, and take longer the longer
	// the queue is.
	isMuted bool

	// written is the number of bytes of output that the last read has caused. A small request is
	// not always cheap: a pull of 200 bytes can ask for 256 KiB.
	written int
	output  uint64 // bytes of output of the connection so far
	// isBehind means that NoteBacklog has been called since the last read began.
	isBehind bool

	readBytes int // the size of its next read, which resize adapts to take about a turn
	// credit lets a connection that is usually sparse stay sparse during a burst. A small turn
	// earns 1, and any other turn costs heavyTurnCost. After a stall of the machine, even a small
	// application has much input at once. Without credit it would queue among the busy connections,
	// and fall further behind.
	credit int

	// The connection stays the first busy connection of its account until it has read gatedBytes
	// more bytes, or has used gatedTime more time; see beginBusyTurn.
	gatedBytes int
	gatedTime  time.Duration
}

func (s *scheduler) isIdle() bool { return s.queued == 0 }

// hot: 0 allocs for an account that has been active lately.
func (s *scheduler) shareOf(c *Conn) *share {
	id := c.Account().Class()
	a := s.shares[id]
	if a == nil {
		a = new(share)
		a.element.Value = a
		s.shares[id] = a
	}
	a.isRecent = true
	// An idle account saves up at most chargeMax. Otherwise it would return with so little used
	// time that it got every turn for a long while.
	a.used = max(a.used, s.clock-chargeMax)
	return a
}

// sweep forgets the idle accounts.
func (s *scheduler) sweep() {
	for id, a := range s.shares {
		if !a.isRecent && !a.element.InList() {
			delete(s.shares, id)
		}
		a.isRecent = false
	}
}

// hot: 0 allocs.
func (s *scheduler) push(c *Conn, isSparse bool) {
	t := &c.turn
	t.share = s.shareOf(c)
	t.busySince = 0
	switch {
	case isSparse:
		t.share.sparse.PushBack(&t.element)
	case t.staysFirst():
		t.share.busy.PushFront(&t.element)
		t.busySince = sinceStart()
	default:
		t.share.busy.PushBack(&t.element)
		t.busySince = sinceStart()
	}
	s.queued++
	if !t.share.element.InList() {
		s.waiting.PushBack(&t.share.element)
	}
}

// remove takes c out of the queue, if it is there.
//
// hot: 0 allocs.
func (s *scheduler) remove(c *Conn) {
	if !c.turn.element.Remove() {
		return
	}
	s.queued--
	if a := c.turn.share; a.sparse.Len()+a.busy.Len() == 0 {
		a.element.Remove()
	}
}

// pop returns the connection whose turn it is. The queue must not be empty.
//
// hot: 0 allocs; visits each account that waits.
func (s *scheduler) pop() *Conn {
	a := s.waiting.Front().Value
	for e := a.element.Next(); e != nil; e = e.Next() {
		if e.Value.used < a.used {
			a = e.Value
		}
	}
	s.clock = max(s.clock, a.used)

	next := a.sparse.Front()
	isOverdue := a.busy.Len() > 0 && a.overtaken >= sparseTurnsMax*turnTime
	if next == nil || isOverdue {
		next = a.busy.Front()
		a.overtaken = 0
	}
	s.remove(next.Value)
	return next.Value
}

// turnTime returns the length of the next turn. Turns are shorter while the server has a sparse
// sender, which then waits less. They are also shorter while thousands of connections are queued,
// so that one turn for each fits into roundTime and none waits for seconds.
func (s *scheduler) turnTime() time.Duration {
	if s.hasSparseSender {
		return min(shortTurnTime, roundTime/time.Duration(s.queued+1))
	}
	return min(turnTime, roundTime/time.Duration(s.queued+1))
}

// NoteSmallSend tells the scheduler that c has sent a message or a few. If c has enough credit to
// show that it usually asks for little, it is a sparse sender, and all loops shorten their turns
// for recentTime. That applies to all loops because the consumers of its messages may be on any of
// them.
//
// hot: 0 allocs; one store for each tick of the server's clock.
func (c *Conn) NoteSmallSend() {
	s := c.loop.srv
	until := s.clock.Load() + coarse(recentTime)
	if c.turn.credit >= sparseSenderCredit && s.sparseSenderUntil.Load() != until {
		s.sparseSenderUntil.Store(until)
	}
}

// HasSparseSender reports whether any loop has lately had a sparse sender; see NoteSmallSend.
func (l *Loop) HasSparseSender() bool { return l.srv.clock.Load() < l.srv.sparseSenderUntil.Load() }

// NoteBacklog tells the scheduler that c consumes a backlog, so that it counts as busy once its
// credit is used up. The scheduler cannot see that by itself: a pull is small, and another
// goroutine may build its response after the turn. If a thousand such connections passed as
// sparse, a live message would wait behind all of them.
//
// hot: 0 allocs.
func (c *Conn) NoteBacklog() {
	c.turn.isBehind = true
	c.turn.credit = max(c.turn.credit-heavyTurnCost, 0)
}

// FavoursLatency reports whether the loop has recently served busy connections while the server has
// a sparse sender. Turns are then short, and the caller should dispatch each iteration's records at
// once, even under load. Work that is collected over several turns would delay the sparse sender's
// messages.
func (l *Loop) FavoursLatency() bool {
	return l.scheduler.hasSparseSender && l.srv.clock.Load() < l.scheduler.busyUntil
}

// charge adds the time of a turn to the account. wasSparse says that the connection was queued as
// sparse.
//
// hot: 0 allocs.
func (a *share) charge(took time.Duration, wasSparse bool) {
	a.used += min(took, chargeMax)
	if wasSparse && a.busy.Len() > 0 {
		a.overtaken += took
	}
}

// inputArrived queues c for a read, as sparse or as busy. isAlone means that no other connection
// wants anything, so that c is queued as sparse without a look at its input.
//
// hot: 0 allocs, and no system call for a connection that has credit or is alone.
func (l *Loop) inputArrived(c *Conn, isAlone bool) {
	t := &c.turn
	t.hasInput = true
	t.inputSince = cmp.Or(t.inputSince, l.timing.readySince)
	if !t.element.InList() {
		isSparse := isAlone || t.hasCredit() || c.asksForLittle()
		l.scheduler.push(c, isSparse)
		if isSparse {
			return
		}
	}
	t.isMuted = true
	c.setEvents()
}

func (c *Conn) asksForLittle() bool {
	return !c.turn.isBehind && !c.turn.hasGotMuch() && socketUnread(c.gc.Fd()) < min(c.turn.readBytes, sparseBytes)
}

func (t *turn) hasGotMuch() bool { return t.written >= sparseBytes }

func (t *turn) staysFirst() bool { return t.gatedBytes > 0 && t.gatedTime > 0 }

func (t *turn) hasCredit() bool { return t.credit >= heavyTurnCost }

// AwaitTurn queues c, and the handler gets MailTurn when its turn comes, unless c closes first.
// Work that a request causes later, such as answering a held pull, must wait for MailTurn so that
// its time is charged to the account of c. Only Handler.Mail may call AwaitTurn.
//
// hot: 0 allocs.
func (c *Conn) AwaitTurn() {
	t := &c.turn
	t.hasWork = true
	if !t.element.InList() && c.phase != phaseClosed {
		c.loop.scheduler.push(c, !t.isBehind || t.hasCredit())
	}
}

// TurnIsOver reports whether the handler of MailTurn must stop, and call AwaitTurn for the rest.
func (l *Loop) TurnIsOver() bool { return sinceStart() >= l.scheduler.turnEnd }

// HasMoreTurns reports whether other connections are waiting for a turn. If so, another iteration
// is certain to run before the loop sleeps.
func (l *Loop) HasMoreTurns() bool {
	l.scheduler.owesIteration = !l.scheduler.isIdle()
	return l.scheduler.owesIteration
}

// takeTurns serves queued connections until none is left, or until the loop should poll for
// connections with new input.
//
// hot: 0 allocs.
func (l *Loop) takeTurns() {
	s := &l.scheduler
	s.hasSparseSender = l.HasSparseSender()
	began := sinceStart()
	for n := 0; n < eventsMax && !s.isIdle(); n++ {
		ended := l.takeTurn(s.pop())
		l.drainAttended()
		if s.owesIteration && s.isIdle() {
			l.signal(0) // the last turns have found nothing to read
		}

		// Polling is of use only if a connection with new input could get the next turn. Without
		// accounts it would queue behind the sparse connections that already wait, so serve those
		// first.
		mustPoll := s.isIdle() || l.srv.opts.Accounts || s.waiting.Front().Value.sparse.Len() == 0
		if mustPoll && time.Duration(ended-began) >= pollInterval {
			return
		}
	}
}

// yield is called at the end of a callback from the driver, normally gnet. It serves queued
// connections and, if some are left, signals the loop so that the driver calls back again instead
// of sleeping. It does the same if gnet has output to write; see "Busy time" in poll.go.
//
// hot: 0 allocs.
func (l *Loop) yield() {
	if !l.scheduler.isIdle() {
		l.takeTurns()
	}
	if l.scheduler.isIdle() && !l.poller.hasWritable {
		l.beginWait()
		return
	}
	l.poller.hasWritable = false
	l.signal(0)
}

// takeTurn serves c, and queues it again if it has more input or work. It returns the time at which
// the turn ended, as a value of sinceStart.
//
// hot: 0 allocs.
func (l *Loop) takeTurn(c *Conn) (ended int64) {
	s, t := &l.scheduler, &c.turn
	payer := t.share
	wasSparse := t.busySince == 0
	began := sinceStart()
	l.endStep(nil, began)
	if c.inbound.bytes >= hugeInputBytes && l.poller.isOn() {
		// This turn may complete a request that takes very long. Stay on one thread meanwhile, so
		// that the thread's CPU time shows the cause of that stall.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		l.timing.Sample(began, true)
	}
	if !wasSparse {
		l.beginBusyTurn(c, began)
	}
	s.turnEnd = began + int64(s.turnTime())
	l.mail.attended.Store(true)

	ended = began
	if t.hasWork {
		t.hasWork = false
		l.beginIteration()
		l.callMail(Mail{Kind: MailTurn, Ref: c.Ref})
		l.endIteration(c)
		ended = sinceStart()
	}
	read, ended := l.readForTurn(c, ended)
	l.endStep(c, ended)

	took := time.Duration(ended - began)
	payer.charge(took, wasSparse)
	t.gatedBytes -= read
	t.gatedTime -= took
	wasSmall := read < sparseBytes && !t.hasGotMuch() && took < turnTime
	if isDone := !t.hasInput && !t.hasWork; isDone && wasSmall {
		t.credit = min(t.credit+1, creditMax)
	} else {
		t.credit = max(t.credit-heavyTurnCost, 0)
	}
	l.requeue(c)
	return ended
}

// hot: 0 allocs.
func (l *Loop) beginBusyTurn(c *Conn, now int64) {
	s, t := &l.scheduler, &c.turn
	s.busyUntil = l.srv.clock.Load() + coarse(recentTime)
	c.countSlowed(SlowedByLoop, time.Duration(now-t.busySince))
	if t.hasInput && !t.staysFirst() {
		// Add sparseBytes for the input that arrives while this backlog is read.
		t.gatedBytes = socketUnread(c.gc.Fd()) + sparseBytes
		t.gatedTime = min(roundTime/time.Duration(s.queued+1), gatedTimeMax)
	}
}

// readForTurn reads and handles the input of c until the turn is over. It reads at least once if c
// has input, even if other work has used up the turn. It returns the number of bytes read, and the
// time at its end as a value of sinceStart.
//
// hot: 0 allocs.
func (l *Loop) readForTurn(c *Conn, now int64) (read int, ended int64) {
	s, t := &l.scheduler, &c.turn
	for t.hasInput && c.phase != phaseClosed && !c.isPaused() {
		began := now
		before := t.output
		t.isBehind = false
		if c.Gathering != nil && l.srv.congested() {
			// If the handler stops reading, the end of this read stays in memory for that long.
			t.readBytes = min(t.readBytes, sparseBytes)
		}
		n := l.readSocket(c, t.readBytes)
		if n > 0 {
			t.written = int(t.output - before)
		}
		now = sinceStart()
		read += n
		t.hasInput = n == t.readBytes
		t.resize(n, time.Duration(now-began), s.turnTime())
		if nextWouldEnd := now + (now - began); nextWouldEnd >= s.turnEnd {
			break
		}
	}
	return read, now
}

// resize adapts readBytes so that handling one read takes about target. The last read had n bytes,
// and handling it took the time took. Only the size of a read can limit a turn, because an
// iteration cannot be interrupted. No fixed size would do: the cost of a byte differs a
// thousandfold between a large message and compressed HTTP/2 headers. The steps are small, because
// took also includes any stall of the machine.
func (t *turn) resize(n int, took, target time.Duration) {
	if t.hasGotMuch() && took > target {
		// A few small requests have caused much output. Shrink from the actual size of the read,
		// since readBytes may be far larger, and halving it would then change nothing.
		t.readBytes = min(t.readBytes, n)
	} else if t.readBytes < sparseBytes && took > target {
		// The read is already small. Its system calls alone may take as long as a short turn, and a
		// smaller read would save none of them. So compare with the normal turnTime.
		target = turnTime
	}
	regainsFirstSize := t.readBytes < sparseBytes && !t.hasGotMuch()
	switch {
	case took > 8*target:
		t.readBytes = max(t.readBytes/4, readBytesMin)
	case took > target:
		t.readBytes = max(t.readBytes/2, readBytesMin)
	case took < target/2 && (n == t.readBytes || regainsFirstSize):
		t.readBytes = min(t.readBytes*2, readBufferBytes)
	}
}

// requeue runs after a turn of c. It queues c again if c still has input or work, and otherwise
// lets the poller report its socket again.
//
// hot: 0 allocs.
func (l *Loop) requeue(c *Conn) {
	t := &c.turn
	// If the handler has called AwaitTurn during this turn, c is already queued as sparse. Take it
	// out, so that its credit decides below.
	l.scheduler.remove(c)
	if c.phase == phaseClosed {
		return
	}
	t.hasInput = t.hasInput && !c.isPaused() && l.poller.isOn()
	if !t.hasInput {
		t.gatedBytes = 0
	}
	if t.hasInput || t.hasWork {
		l.scheduler.push(c, t.hasCredit())
	}
	if t.isMuted && !t.hasInput {
		t.isMuted = false
		c.setEvents()
	}
}

// readOutOfTurn handles input that the driver, normally gnet, has read by itself, with a buffer of
// limit bytes. The input has left the socket and so cannot wait for a turn, but its time is charged
// to the account.
//
// hot: 0 allocs.
func (l *Loop) readOutOfTurn(c *Conn, data []byte, limit int) {
	l.mail.attended.Store(true)
	began := sinceStart()
	l.read(c, data, limit)
	l.endStep(c, sinceStart())
	l.scheduler.shareOf(c).charge(time.Duration(l.timing.stepBegan-began), false)
	l.drainAttended()
}
