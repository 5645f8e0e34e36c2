package netio

import (
	"net/netip"
	"sync/atomic"

	"peregrine/internal/budget"
	"peregrine/internal/buffer"
)

// ConnRef is a comparable handle for referring to a connection from outside its loop. The zero
// value refers to no connection.
type ConnRef struct {
	Loop uint16
	Slot uint32
	Gen  uint32
}

// socket is what a Conn uses of a gnet.Conn.
type socket interface {
	Write(b []byte) (int, error)
	Writev(parts [][]byte) (int, error)
	OutboundBuffered() int
	Fd() int
}

// Conn is a client connection. Only its loop may use it.
type Conn struct {
	Ref ConnRef
	// Listener is the index into Options.Addrs of the address the client connected to, or Outgoing.
	Listener int
	// Remote is the client's address: IPv4 unmapped, without a zone. Any peer can set it with a
	// PROXY header, so it is only for display.
	Remote netip.AddrPort
	// Source is the address for access control and audit logs: the peer's, or Remote if the peer is
	// a trusted proxy.
	Source netip.AddrPort
	// Node is set, before the first frame, if a node of the cluster has opened the connection and
	// proved its identity. A handler clears it before the connection carries a client's requests.
	Node bool

	hasWaited bool // Waited has reported the input of the current read as old
	// The time, by sinceStart, at which a read of old input last emptied the socket; see noteRead.
	emptiedAt int64
	// Out collects whole frames during an iteration; handlers append to it and must not retain it.
	// It is written after IterationEnd, or earlier if it exceeds outFlushBytes. A handler that
	// keeps a *Conn across iterations or mails must call Touch before appending.
	Out []byte
	// Request names the latest request, for the record of stalls. The handler sets it.
	Request string
	// State is for the handler's use.
	State any
	// InFlight counts the requests being processed outside the loop; see BeginRequest.
	InFlight int
	// Sweeper, if set, replaces Limits.IdleTimeout for this connection.
	Sweeper Sweeper
	// Gathering, if set, is called when a read has brought only the start of a frame of size bytes.
	// It may call StopReading, which leaves the rest of the frame in the socket.
	Gathering func(size int)

	loop   *Loop
	gc     socket
	tls    *session // nil without TLS
	reason error

	member      membership
	driver      driver
	destination *Destination // of an outgoing connection, until its greeting is written

	phase phase
	// The client has reset the connection. Output is dropped while the remaining input is read.
	wasReset  bool
	dirty     bool // on the loop's dirty list, Out attached
	watched   bool // on the loop's watch list
	throttled bool // see Throttle
	parked    bool // IsBackedUp returned true; MailDrained is owed

	outBuf  *buffer.Buffer // backs Out
	pending int            // bytes buffered by gnet at the last check; included in Loop.outPending
	queued  int            // see HoldOutput

	reserved     int  // bytes of responses being prepared; see Reserve
	budgeted     int  // the part of reserved that the outbound budget counts
	admitted     int  // output that is exempt from the hard limit
	socketQueued int  // unacknowledged bytes in the socket at the last check
	needsRoom    int  // size of the response for which it is parked until the budget has room, or 0
	awaitsDrain  bool // parked until its own output has left, even if needsRoom is set too

	pace        atomic.Int32 // paceSlow, paceUnknown or pacePrompt; see admission.go
	respondedAt int64        // sinceStart at the latest response above progressBytes, or 0
	isUnjudged  bool         // judgePace has yet to decide whether that response has left in time

	// State of an incomplete frame. prefix holds a partial length field and gather the bytes after
	// it.
	prefix         [lengthWordBytes]byte
	prefixLen      uint8
	sawValidLength bool // a valid length was seen, so this is not another protocol
	gather         *buffer.Buffer
	gatherWant     int

	unframed bool // its listener has a protocol; see Options.Protocols
	// undecided means that a first byte of 0 would still make the connection framed; see
	// Options.AlsoFramed.
	undecided       bool
	plaintext       bool   // the input has turned out not to be TLS
	pastProxyHeader bool   // past the place where a PROXY header can be
	proxyHeader     []byte // the start of an incomplete header
	proxySkip       int    // bytes of a parsed header that are still to arrive

	inbound, outbound holding
	preparing         budget.Holding // holds the bytes of budgeted
	pause             pause
	turn              turn

	gatherSince int64 // ms of the server's coarse clock
	lastActive  int64 // ms of the server's coarse clock
	lingerUntil int64 // see coarseNow
}

// Loop returns the loop that owns c.
func (c *Conn) Loop() *Loop { return c.loop }

// Closed reports whether the connection is closed or closing.
func (c *Conn) Closed() bool { return c.phase != phaseOpen }

// IsFramed reports whether Handler.Frame gets frames, rather than the input as it arrives.
func (c *Conn) IsFramed() bool { return !c.unframed }

// Touch attaches Out and schedules it to be written in this iteration. It is needed only for a
// *Conn kept from an earlier iteration; Opened, Frame and Loop.Conn call it implicitly.
//
// hot: 0 allocs.
func (c *Conn) Touch() {
	if c.dirty || c.phase == phaseClosed {
		return
	}
	l := c.loop
	c.dirty = true
	c.outBuf = l.takeOut()
	c.Out = c.outBuf.B[:0]
	l.dirty = append(l.dirty, c)
}

// CloseAfterIteration closes c at the end of the iteration and ignores any further frames. Pending
// output is still sent, for at most Limits.CloseLinger. The reason is counted and passed to
// Handler.Closed.
func (c *Conn) CloseAfterIteration(reason error) {
	if !c.enter(phaseClosing) {
		return
	}
	c.reason = reason
	c.loop.closing = append(c.loop.closing, c)
}

// Abandon is like CloseAfterIteration, but discards pending output, even if c is already lingering.
func (c *Conn) Abandon(reason error) {
	if !c.enter(phaseAbandoned) {
		return
	}
	c.reason = reason
	c.loop.closing = append(c.loop.closing, c)
}

// BeginRequest counts a request that completes outside this iteration. Mail.Done or
// Loop.EndRequests ends it.
func (c *Conn) BeginRequest() {
	c.InFlight++
	c.loop.stats.inFlight.Add(1)
}

// slot is an entry in a loop's connection table. gen is incremented on close, which invalidates
// existing ConnRefs.
type slot struct {
	conn *Conn
	gen  uint32
}

// Conn returns the connection for ref with Out attached, or nil if it has been closed.
//
// hot: 0 allocs.
func (l *Loop) Conn(ref ConnRef) *Conn {
	if int(ref.Loop) != l.Index || int(ref.Slot) >= len(l.slots) {
		return nil
	}
	s := &l.slots[ref.Slot]
	if s.gen != ref.Gen || s.conn == nil {
		return nil
	}
	s.conn.Touch()
	return s.conn
}

// register gives c a slot. Generations start at 1, so the zero ConnRef is never valid.
func (l *Loop) register(c *Conn) {
	c.inbound.init(c, l.srv.inbound, ErrGatherBudget)
	c.outbound.init(c, l.srv.outbound, ErrOutboundBudget)
	c.preparing.Pool = l.srv.preparing
	c.turn.element.Value = c
	c.turn.readBytes = sparseBytes
	if l.poller.epoll != 0 {
		l.poller.conns[c.gc.Fd()] = c
	}
	var i uint32
	if n := len(l.free); n > 0 {
		i = l.free[n-1]
		l.free = l.free[:n-1]
	} else {
		i = uint32(len(l.slots))
		l.slots = append(l.slots, slot{gen: 1})
	}
	l.slots[i].conn = c
	c.Ref = ConnRef{Loop: uint16(l.Index), Slot: i, Gen: l.slots[i].gen}
	l.stats.conns.Add(1)
}

// unregister frees the slot of c and invalidates its ConnRef.
func (l *Loop) unregister(c *Conn) {
	l.scheduler.remove(c)
	delete(l.poller.conns, c.gc.Fd())
	s := &l.slots[c.Ref.Slot]
	s.conn = nil
	s.gen++
	if s.gen == 0 {
		s.gen = 1
	}
	l.free = append(l.free, c.Ref.Slot)
	l.stats.conns.Add(-1)
}

// Conns iterates over the open connections of the loop.
func (l *Loop) Conns(yield func(*Conn) bool) {
	for i := range l.slots {
		if c := l.slots[i].conn; c != nil && !yield(c) {
			return
		}
	}
}
