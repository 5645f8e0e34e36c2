package netio

import (
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/buffer"
	"peregrine/internal/stagetime"
)

// Control bits that a timer sets for a loop.
const (
	controlSweep uint32 = 1 << iota
	controlWatch
)

// Loop is an event loop. Only Busy, mail, control, attentive and stats are shared with other
// goroutines.
type Loop struct {
	Index int
	// State is for the handler's use and may be set before Start.
	State any
	// Busy runs while the loop is not waiting for work; see poll.go. Others may only read it.
	Busy stagetime.Timer

	srv     *Server
	handler Handler
	driver  driver         // set by the first connection
	el      gnet.EventLoop // guarded by Server.claimMu for writing; constant once set
	// enrolled is closed once enrolling the waker has succeeded or failed. It is nil before the
	// first connection, guarded by Server.claimMu, and immutable once Server.mailboxesClosed is
	// set.
	enrolled <-chan struct{}

	slots []slot
	free  []uint32

	// State of the current iteration.
	inIteration      bool
	dirty            []*Conn
	closing          []*Conn
	iterationBuffers []*buffer.Buffer // gathered frames
	frames           uint64
	bytesIn          uint64
	bytesOut         uint64

	outFree    []*buffer.Buffer
	outPending int64 // sum of Conn.pending

	// The output of the connection that is in Conn.Borrow: slices of its Out, and bodies.
	borrower      *Conn
	vector        [][]byte
	outInVector   int // how much of Out the vector has
	borrowedBytes int // of the bodies in the vector

	// Buffers that all TLS connections of the loop share.
	decrypted  []byte     // the input of this iteration
	partial    []byte     // output that does not fill a record yet
	records    []byte     // encrypted output
	handshakes []*session // the TLS handshakes that have mail in the current drain

	watched    []*Conn
	waiting    int // watched connections that are parked or lingering
	watchTimer *time.Timer
	watchDue   time.Duration // 0: not armed

	claimed     int64 // this loop's part of Server.claimed
	promptBytes int64 // this loop's part of Server.promptBytes

	idleSince int64 // sinceStart at the latest beginWait
	timing    timing
	poller    poller
	scheduler scheduler
	spare     []Mail
	control   atomic.Uint32 // control bits, see signal
	mail      mailbox
	stats     loopStats

	// The time, by sinceStart, at which the loop was last seen to keep up with its input; see
	// Conn.Waited.
	attentive atomic.Int64
}

// beginIteration marks the loop as busy; see Server.idle.
func (l *Loop) beginIteration() {
	if !l.Busy.Running() {
		l.endWait(1) // the driver has been waiting
	}
	l.inIteration = true
	l.scheduler.owesIteration = false
	l.stats.iterationEdges.Add(1)
}

// endIteration runs the handler's hooks, writes output and closes marked connections. Closing calls
// the handler, which may add more work, so it repeats until nothing is left to close.
//
// hot: 0 allocs.
func (l *Loop) endIteration(c *Conn) {
	for {
		l.callIterationEnd(c)
		l.flush()
		l.callIterationWritten(c)
		if len(l.closing) == 0 {
			break
		}
		for i := 0; i < len(l.closing); i++ {
			l.closeNow(l.closing[i])
			l.closing[i] = nil
		}
		l.closing = l.closing[:0]
	}
	for i, b := range l.iterationBuffers {
		buffer.Put(b)
		l.iterationBuffers[i] = nil
	}
	l.iterationBuffers = l.iterationBuffers[:0]
	l.inIteration = false
	l.publish()
}

// closeNow closes c, or lets it linger while output is pending.
func (l *Loop) closeNow(c *Conn) {
	if c.phase == phaseClosed {
		return
	}
	if c.phase < phaseAbandoned && (c.gc.OutboundBuffered() > 0 || c.closesInStages()) {
		if c.enter(phaseLingering) {
			c.lingerUntil = coarseNow() + coarse(l.srv.limits.CloseLinger)
			l.watch(c)
		}
		return
	}
	if c.tls != nil && c.phase < phaseAbandoned {
		if c.sendCloseNotify(); c.phase == phaseClosed {
			return
		}
	}
	if c.Listener == Outgoing && c.phase < phaseAbandoned {
		c.resetOnClose(false)
	}
	l.closeSocket(c)
}

func (l *Loop) closeSocket(c *Conn) {
	if s, ok := c.gc.(*stream); ok {
		s.close(nil)
		return
	}
	if err := l.el.Close(c.gc.(gnet.Conn)); err != nil {
		l.srv.log.Debug("connection close failed", "remote", c.Remote, "err", err)
	}
}

// callIterationEnd runs Handler.IterationEnd. A panic is attributed to c, the connection that
// triggered the iteration, if any.
func (l *Loop) callIterationEnd(c *Conn) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(c, "IterationEnd", v)
		}
	}()
	l.handler.IterationEnd(l)
}

func (l *Loop) callIterationWritten(c *Conn) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(c, "IterationWritten", v)
		}
	}()
	l.handler.IterationWritten(l)
}

func (l *Loop) callMail(m Mail) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(l.Conn(m.Ref), "Mail", v)
		}
	}()
	l.handler.Mail(l, m)
}

func (l *Loop) callOpened(c *Conn) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(c, "Opened", v)
		}
	}()
	l.handler.Opened(c)
}

func (l *Loop) callClosed(c *Conn, reason error) {
	defer func() {
		if v := recover(); v != nil {
			l.panicked(nil, "Closed", v)
		}
	}()
	l.handler.Closed(c, reason)
}

// panicked records a panic in the handler and closes c, if not nil.
func (l *Loop) panicked(c *Conn, where string, v any) {
	l.stats.panics.Add(1)
	if suppressed, ok := l.srv.panicLog.allow(); ok {
		l.srv.log.Error("BUG: panic in a connection handler", "callback", where, "panic", v,
			"suppressed", suppressed, "stack", string(debug.Stack()))
	}
	if c != nil {
		c.CloseAfterIteration(ErrPanic)
	}
}

// opened registers a connection.
func (l *Loop) opened(c *Conn, gc socket) {
	if l.driver == nil {
		l.driver = c.driver
	}
	c.loop = l
	c.gc = gc
	c.lastActive = l.srv.clock.Load()
	c.emptiedAt = l.attentive.Load()
	l.register(c)
	l.stats.accepted.Add(1)
	l.beginIteration()
	c.Touch()
	c.openAccount()
	if c.destination != nil {
		l.greet(c)
	}
	l.callOpened(c)
	l.endIteration(c)
}

// read runs the iteration for data, which was read from c into a buffer of limit bytes and is
// invalid afterwards.
//
// hot: 0 allocs.
func (l *Loop) read(c *Conn, data []byte, limit int) {
	l.beginIteration()
	l.noteArrival(c, len(data), len(data) >= limit)
	c.lastActive = l.srv.clock.Load()
	if !c.Closed() {
		l.bytesIn += uint64(len(data))
		l.receive(c, data)
	}
	l.endIteration(c)
	l.timing.arrivedFrom = 0
	l.timing.arrivedTo = 0
	if c.hasWaited {
		c.noteRead(len(data) < limit)
	}
	buffer.Poison(data)
	buffer.Poison(l.decrypted)
}

// onClose releases c. The descriptor is still open but must not be written. gnet may call this in
// the middle of any iteration.
func (l *Loop) onClose(c *Conn, reason error) {
	c.enter(phaseClosed)
	l.unregister(c)
	l.srv.conns.remove(c)
	l.outPending -= int64(c.pending)
	c.pending = 0
	l.stats.outPending.Store(l.outPending)
	if c.parked {
		l.waiting--
	}
	buffer.Put(c.gather)
	c.gather = nil
	c.inbound.set(0)
	c.outbound.set(0)
	if c.tls != nil {
		c.tls.cancel()
		c.tls.charge(0)
	}
	c.addBudgeted(-c.budgeted)
	l.srv.countClosed(reasonOf(reason), c.Source, c.Account())
	if l.inIteration {
		l.callClosed(c, reason)
		return
	}
	l.beginIteration()
	l.callClosed(c, reason)
	l.endIteration(nil)
}
