package h2

import (
	"encoding/binary"
	"slices"
	"time"

	"golang.org/x/net/http2/hpack"

	"peregrine/internal/buffer"
	"peregrine/internal/linked"
	"peregrine/netio"
)

const preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

// The payloads of our pings.
const (
	pingKeepalive = "liveness"
	pingGoAway    = "shutdown"
	pingReceipt   = "rcpt" // and a counter of four bytes
)

// phase is the stage of a connection's life.
type phase uint8

const (
	phasePreface  phase = iota // nothing may be written yet: TLS may still be negotiated
	phaseSettings              // the client's first frame must be SETTINGS
	phaseOpen
	phaseWarned   // the first GOAWAY has been sent, but calls may be on their way
	phaseDraining // the second has been sent, and new streams are refused
)

// Conn is the HTTP/2 state of a netio.Conn. Only its loop may use it.
type Conn struct {
	// Cancelled, if set, is called when the client resets a stream that has been closed here. It
	// has then given up the call before it had read the end of the response.
	Cancelled func(id uint32)

	net     *netio.Conn
	handler Handler
	loop    *Loop
	decoder *hpack.Decoder

	phase       phase
	prefaceRead uint8
	trusted     bool
	receiving   bool          // Receive is running
	reason      *netio.Reason // of the close that follows a GOAWAY
	allowance   int           // see allowanceMax

	frame frame // the one being received
	block block // the header block being received

	streams    []*Stream // by ID
	highestID  uint32    // of all streams that the client has used
	acceptedID uint32    // the highest ID of a stream that we have not refused
	resets     [resetsKept]uint32

	// These are lists so that no frame costs more when there are many streams.
	ready    linked.List[*Stream] // streams with output and an open window
	parked   linked.List[*Stream] // streams that wait for room to get Handler.Drained
	starving linked.List[*Stream] // streams that wait for a grant; see admit

	received   int   // bytes of DATA since the connection's window was refilled
	granted    int   // see admit
	sendWindow int64 // of the connection
	peerWindow int64 // the client's SETTINGS_INITIAL_WINDOW_SIZE

	owesEmptyTable bool            // the client has reduced its HPACK table
	owesProbeAck   bool            // see receivePing
	probe          [pingBytes]byte // the payload of the probe that is owed an ack
	sinceProbe     int             // bytes of DATA written since the client's last probe

	pings      []func() // the callbacks of Ping that await their answers, oldest first
	pingsEnded uint32   // how many pings have ended; it is the number of pings[0]
	isOneByOne bool     // see Stream.Receipt

	input, output account

	// Times of netio's Loop.Clock.
	created, lastRead, lastStream, pinged, warned time.Duration
	awaitsPing                                    bool
}

// NewConn returns the state for c, which has just been opened on the event loop that loop belongs
// to. It writes nothing, and sets c.Sweeper.
func NewConn(c *netio.Conn, h Handler, loop *Loop) *Conn {
	now := c.Loop().Clock()
	conn := &Conn{
		net: c, handler: h, loop: loop, decoder: hpack.NewDecoder(tableBytes, loop.request.add),
		trusted: !loop.opts.RequireTrust, allowance: allowanceMax, sendWindow: initialWindow, peerWindow: initialWindow,
		created: now, lastRead: now, lastStream: now,
	}
	c.Sweeper = conn
	return conn
}

// Receive processes input, which must stay valid until netio's IterationEnd returns.
//
// hot: 0 allocs, besides the strings of literal header fields.
func (c *Conn) Receive(data []byte) {
	c.lastRead = c.net.Loop().Clock()
	c.awaitsPing = false
	c.receiving = true
	if c.phase == phasePreface {
		data = c.readPreface(data)
	}
	for len(data) > 0 && !c.net.Closed() {
		data = c.readFrame(data)
	}
	c.receiving = false
	c.chargeInput(0)
}

// readPreface consumes the client's preface and answers with ours.
func (c *Conn) readPreface(data []byte) []byte {
	rest := preface[c.prefaceRead:]
	n := min(len(rest), len(data))
	if string(data[:n]) != rest[:n] {
		c.net.CloseAfterIteration(netio.ErrPreface)
		return nil
	}
	c.prefaceRead += uint8(n)
	if n == len(rest) {
		c.phase = phaseSettings
		c.writeSettings()
		c.writeNumber(frameWindowUpdate, 0, connWindow-initialWindow)
	}
	return data[n:]
}

func (c *Conn) writeSettings() {
	var b [2 * settingBytes]byte
	binary.BigEndian.PutUint16(b[0:], settingStreams)
	binary.BigEndian.PutUint32(b[2:], uint32(c.streamsMax()))
	binary.BigEndian.PutUint16(b[6:], settingHeaderList)
	binary.BigEndian.PutUint32(b[8:], headerListBytes)
	c.writeFrame(frameSettings, 0, 0, b[:])
}

// streamsMax keeps the first windows of all streams within half of the inbound budget. Clients
// interleave their requests, so a producer with more sends in flight would be evicted although it
// obeys flow control.
func (c *Conn) streamsMax() int {
	limit := int64(untrustedStreams)
	if c.trusted {
		limit = max(limit, c.net.Loop().Limits().GatheredBytes/2/initialWindow)
	}
	return int(min(limit, int64(c.loop.opts.Streams)))
}

// Trust lifts the limits of Options.RequireTrust, because the client has authenticated. Further
// calls cost nothing.
func (c *Conn) Trust() {
	if c.trusted {
		return
	}
	c.trusted = true
	// The client must learn of the higher limit of streams. Before its preface nothing may be
	// written, and readPreface then sends that limit.
	if c.phase != phasePreface {
		c.writeSettings()
	}
}

// Ping calls answered when the peer has read all that has been written so far. Cancelled is called
// before that for the calls that it had given up by then. answered is never called if the
// connection ends first. The caller bounds the number of unanswered pings.
func (c *Conn) Ping(answered func()) {
	number := c.pingsEnded + uint32(len(c.pings))
	c.pings = append(c.pings, answered)
	var payload [pingBytes]byte
	copy(payload[:], pingReceipt)
	binary.BigEndian.PutUint32(payload[len(pingReceipt):], number)
	c.writeFrame(framePing, 0, 0, payload[:])
}

// receivePingAck ends the ping with this number and those before it.
func (c *Conn) receivePingAck(number uint32) {
	// The subtraction wraps around, so a repeated or invented number ends no ping.
	for number-c.pingsEnded < uint32(len(c.pings)) {
		answered := c.pings[0]
		c.pings = slices.Delete(c.pings, 0, 1)
		c.pingsEnded++
		answered()
	}
}

// AllStreams returns the open streams in a new slice, which is valid for this iteration.
func (c *Conn) AllStreams() []*Stream { return slices.Clone(c.streams) }

// GoAway tells the client to start no more calls. Those that are running or on their way continue,
// and the connection is closed after the last one.
func (c *Conn) GoAway() { c.goAway(netio.ErrShutdown) }

// ExpectsCalls reports whether a call can still arrive, as it can for a round trip after GoAway.
// A call has arrived when its first request has.
func (c *Conn) ExpectsCalls() bool {
	if c.phase == phaseOpen || c.phase == phaseWarned {
		return true
	}
	// A client may answer the ping between the headers of a call and its request.
	return slices.ContainsFunc(c.streams, func(s *Stream) bool { return s.requests == 0 && !s.IsDone() })
}

// goAway starts the two steps of RFC 9113, section 6.8. The answer to the ping proves that no more
// calls are on their way.
func (c *Conn) goAway(reason *netio.Reason) {
	switch {
	case c.phase < phaseOpen:
		// No call can have begun before the client's settings, so there is none to wait for.
		c.net.CloseAfterIteration(reason)
	case c.phase == phaseOpen:
		c.phase = phaseWarned
		c.reason = reason
		c.warned = c.net.Loop().Clock()
		c.writeGoAway(streamIDMax, errNone, "")
		c.writeFrame(framePing, 0, 0, []byte(pingGoAway))
	}
}

// refuseNewStreams is the second step of goAway.
func (c *Conn) refuseNewStreams() {
	c.phase = phaseDraining
	c.writeGoAway(c.acceptedID, errNone, "")
	c.closeIfDone()
}

func (c *Conn) closeIfDone() {
	if c.phase == phaseDraining && len(c.streams) == 0 {
		c.net.CloseAfterIteration(c.reason)
	}
}

func (c *Conn) writeGoAway(lastID uint32, code errorCode, detail string) {
	b := binary.BigEndian.AppendUint32(nil, lastID)
	b = binary.BigEndian.AppendUint32(b, uint32(code))
	c.writeFrame(frameGoAway, 0, 0, append(b, detail...))
}

// fail ends the connection with a connection error.
func (c *Conn) fail(code errorCode, detail string) {
	reason := netio.ErrHTTP2Protocol
	if code == errEnhanceYourCalm {
		reason = netio.ErrFlood
	}
	c.writeGoAway(c.acceptedID, code, detail)
	c.close(reason)
}

// close frees the streams at once, because netio may wait for the client to read.
func (c *Conn) close(reason *netio.Reason) {
	c.net.CloseAfterIteration(reason)
	c.Closed()
}

// Closed closes all streams. It must be called when netio has closed the connection.
func (c *Conn) Closed() {
	defer func() {
		if len(c.streams) > 0 {
			// Handler.Closed has panicked for one stream. Go on with the others, since the handler
			// must be told of each.
			c.Closed()
		}
	}()
	c.release(&c.frame.start)
	c.release(&c.block.start)
	for len(c.streams) > 0 {
		c.drop(c.streams[len(c.streams)-1])
	}
}

// spend pays for frames that do no work. It returns false if that has ended the connection.
func (c *Conn) spend(frames int) bool {
	c.allowance -= frames
	if c.allowance < 0 {
		c.fail(errEnhanceYourCalm, "too many frames that do no work")
	}
	return c.allowance >= 0
}

func (c *Conn) earn(frames int) { c.allowance = min(c.allowance+frames, allowanceMax) }

// Sweep enforces the timeouts. It implements netio.Sweeper.
func (c *Conn) Sweep() {
	loop, opts := c.net.Loop(), &c.loop.opts
	now := loop.Clock()
	// A timeout counts as passed 1/16 early. It is checked only once per sweep, so without the
	// margin a timeout of two sweep intervals would take three whenever a tick is a little late.
	passed := func(since, timeout time.Duration) bool { return now-since >= timeout-timeout/16 }
	c.allowance = allowanceMax
	c.trim()
	c.writeProbeAck()
	switch {
	case c.phase < phaseOpen:
		if passed(c.created, prefaceTimeout) {
			c.close(netio.ErrIdle)
		}
	case c.awaitsPing && passed(c.pinged, opts.PingTimeout):
		c.handleSilence(now)
	case c.phase > phaseOpen && !c.trusted && passed(c.warned, goAwayTimeout):
		// A client that has not authenticated must not keep its connection by leaving a stream
		// open.
		c.close(c.reason)
	case c.phase == phaseWarned && passed(c.warned, goAwayTimeout):
		// A client that never answers the ping could otherwise go on starting calls.
		c.refuseNewStreams()
	case c.phase == phaseOpen && (len(c.streams) == 0 || !c.trusted) && passed(c.lastStream, loop.Limits().IdleTimeout):
		c.goAway(netio.ErrIdle)
	case !c.awaitsPing && passed(c.lastRead, opts.PingInterval):
		c.pingKeepalive(now)
	}
}

func (c *Conn) pingKeepalive(now time.Duration) {
	c.awaitsPing = true
	c.pinged = now
	c.writeFrame(framePing, 0, 0, []byte(pingKeepalive))
}

// handleSilence follows a keepalive ping that has not been answered. A client for which Ping has
// been called is working on what it was sent, and may do that on the thread that reads its socket.
// Closing its connection would make it repeat that work, so the connection stays open for as long
// as the client's kernel acknowledges the pings. The handler decides when to give up on such a
// client: once the handler has finished all streams, the connection is closed as idle.
func (c *Conn) handleSilence(now time.Duration) {
	mayBeBusy := c.pingsEnded > 0 || len(c.pings) > 0
	if mayBeBusy && c.net.IsPeerReachable() {
		c.pingKeepalive(now)
	} else {
		c.close(netio.ErrKeepalive)
	}
}

// account is a connection's memory in one of netio's ledgers.
type account struct {
	used     int
	reported int // what the ledger was told
}

// add changes the memory in use, and reports whether the ledger must be told a.reported. It may
// fall short by delay.
func (a *account) add(bytes, delay int) bool {
	a.used += bytes
	if a.used <= a.reported+delay && a.reported <= a.used+a.used/4+chargeSlackBytes {
		return false
	}
	a.reported = a.used + min(a.used, chargeSlackBytes/2)
	return true
}

// trim reports whether a.reported had slack, and removes it.
func (a *account) trim() bool {
	had := a.reported != a.used
	a.reported = a.used
	return had
}

// hot: 0 allocs.
func (c *Conn) chargeInput(bytes int) {
	delay := 0
	// While a read is processed, let the ledger fall behind by a little. Most calls end within the
	// read that has brought them, and then never take the ledger's lock. Receive reports the
	// remaining difference at its end.
	if c.receiving {
		delay = chargeDelayBytes
	}
	if c.input.add(bytes, delay) {
		c.net.HoldInput(c.input.reported)
	}
}

func (c *Conn) chargeOutput(bytes int) {
	// When the queues are empty, report exactly 0 instead of keeping slack. Otherwise the ledger
	// would see output that has made no progress for long, and take the connection for stalled as
	// soon as it queues output again.
	if c.output.add(bytes, 0) || (c.output.used == 0 && c.output.trim()) {
		c.net.HoldOutput(c.output.reported)
	}
}

// trim gives up what the connection has kept from a busier time.
func (c *Conn) trim() {
	if c.input.trim() {
		c.net.HoldInput(c.input.reported)
	}
	if c.output.trim() {
		c.net.HoldOutput(c.output.reported)
	}
	if cap(c.streams) > 4*len(c.streams)+untrustedStreams {
		c.streams = append([]*Stream(nil), c.streams...)
	}
}

// gather appends part to *b, which may be nil. The buffer grows with the data received, up to
// limit, so that a declared length costs nothing. It returns false if c has been evicted instead.
func (c *Conn) gather(b **buffer.Buffer, part []byte, limit int) bool {
	var have []byte
	if *b != nil {
		have = (*b).B
	}
	if need := len(have) + len(part); *b == nil || need > cap(have) {
		size := buffer.Capacity(max(need, min(gatherGrowth*need, limit)))
		// The charge precedes the allocation, because it may evict this very connection.
		if c.chargeInput(size - cap(have)); c.net.Closed() {
			c.chargeInput(cap(have) - size)
			return false
		}
		grown := buffer.Get(size)
		grown.B = append(grown.B[:0:size], have...)
		buffer.Put(*b)
		*b = grown
	}
	(*b).B = append((*b).B, part...)
	return true
}

// release frees *b, which may be nil or come from gather. Its content lasts for the iteration.
func (c *Conn) release(b **buffer.Buffer) {
	if *b != nil {
		c.chargeInput(-cap((*b).B))
		c.net.Loop().PutAfterIteration(*b)
		*b = nil
	}
}
