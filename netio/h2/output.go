package h2

import (
	"encoding/binary"

	"peregrine/internal/buffer"
)

// Send sends one message, after the response's headers if it is the first. It copies msg. What the
// client has no room for is queued without limit, at the risk of eviction, so a handler with much
// to send should ask IsBackedUp. Send does nothing if IsDone. A failed write calls Handler.Closed
// before Send returns.
//
// hot: 0 allocs.
func (s *Stream) Send(msg []byte) { s.SendWithBody(msg, nil) }

// SendWithBody is Send for a message that consists of head and then body. Within netio.Conn.Borrow,
// body must stay valid until EndBorrow, and is copied only if the client has no room for it.
//
// hot: 0 allocs.
func (s *Stream) SendWithBody(head, body []byte) {
	if s.IsDone() {
		s.undelivered = !s.closed || s.undelivered
		return
	}
	c := s.conn
	if !s.started {
		s.started = true
		start := c.beginHeaders(s.id, 0)
		c.net.Out = append(c.net.Out, fieldsResponse...)
		c.endHeaders(start)
	}
	if s.size == 0 {
		s.releaseGrant()
	}
	var prefix [prefixBytes]byte
	binary.BigEndian.PutUint32(prefix[1:], uint32(len(head)+len(body)))
	c.earn(earnedPerMessage)
	s.write(prefix[:], head, body)
}

// write sends prefix, head and body as far as there is room, and queues the rest.
func (s *Stream) write(prefix, head, body []byte) {
	c := s.conn
	size := len(prefix) + len(head) + len(body)
	// Set before writing, because a failed write calls Handler.Closed, which reads it.
	s.undelivered = true
	// Nothing may overtake the output that is queued already.
	for size > 0 && len(s.queue) == 0 {
		n := min(size, s.room())
		if n == 0 {
			break
		}
		size -= n
		s.beginData(n)
		prefix, n = c.copyUpTo(prefix, n)
		head, n = c.copyUpTo(head, n)
		c.net.AppendBody(body[:n])
		body = body[n:]
		c.net.FlushIfFull()
	}
	if size > 0 {
		s.enqueue(prefix, size)
		s.enqueue(head, len(head)+len(body))
		s.enqueue(body, len(body))
	}
	s.undelivered = c.net.Closed()
}

// copyUpTo copies up to n bytes of part to the output, and returns what is left of part and of n.
func (c *Conn) copyUpTo(part []byte, n int) (rest []byte, left int) {
	copied := min(n, len(part))
	c.net.Out = append(c.net.Out, part[:copied]...)
	return part[copied:], n - copied
}

// sendWindow is negative if the client has reduced its setting below what was already sent.
func (s *Stream) sendWindow() int64 { return s.conn.peerWindow + s.credit }

// room returns the size of the largest DATA frame that may be written now.
func (s *Stream) room() int {
	c := s.conn
	n := min(s.sendWindow(), c.sendWindow, frameBytesMax)
	if n <= 0 || c.net.Closed() || c.net.IsBackedUp() {
		return 0
	}
	return int(n)
}

// beginData writes the header of a DATA frame of n bytes.
func (s *Stream) beginData(n int) {
	c := s.conn
	s.credit -= int64(n)
	c.sendWindow -= int64(n)
	c.sinceProbe += n
	c.earn(n / bytesPerEarned)
	if c.sinceProbe > probeBytes {
		c.writeProbeAck()
	}
	c.net.Touch()
	c.net.Out = appendFrameHeader(c.net.Out, n, frameData, 0, s.id)
}

// enqueue copies data to the queue. size includes what follows in the same message.
func (s *Stream) enqueue(data []byte, size int) {
	c := s.conn
	for len(data) > 0 && !c.net.Closed() {
		last := len(s.queue) - 1
		if last < 0 || len(s.queue[last].B) == cap(s.queue[last].B) {
			chunk := buffer.Get(min(size, chunkBytes))
			s.queue = append(s.queue, chunk)
			c.chargeOutput(cap(chunk.B))
			last++
		}
		chunk := s.queue[last]
		n := min(len(data), cap(chunk.B)-len(chunk.B))
		chunk.B = append(chunk.B, data[:n]...)
		data = data[n:]
		size -= n
	}
	s.schedule()
}

// schedule lets s take turns in Conn.Drained if only the connection can hold it back.
func (s *Stream) schedule() {
	if len(s.queue) > 0 && s.sendWindow() > 0 {
		s.join(&s.conn.ready, &s.ready)
	}
}

// dequeue frees the first chunk.
func (s *Stream) dequeue() {
	s.conn.chargeOutput(-cap(s.queue[0].B))
	buffer.Put(s.queue[0])
	s.queue[0] = nil
	s.queue = s.queue[1:]
	s.queueRead = 0
	if len(s.queue) == 0 {
		s.queue = nil
	}
}

func (s *Stream) discardOutput() {
	for len(s.queue) > 0 {
		s.undelivered = true
		s.dequeue()
	}
}

// Finish ends the call with a status, after the messages that are queued. If there are none, it
// calls Handler.Closed before it returns. The rest of the request is discarded, and message is cut
// at 4 KiB. Finish does nothing if IsDone.
//
// hot: 0 allocs without a message.
func (s *Stream) Finish(code Code, message string) {
	if s.IsDone() {
		return
	}
	s.finished = true
	s.code = code
	if message != "" {
		s.status = percentEncode(message)
		s.Charge(len(s.status))
	}
	s.discardInput()
	s.conn.earn(1)
	s.endOutput()
}

// endOutput ends a finished stream unless output is still queued.
func (s *Stream) endOutput() {
	c := s.conn
	if len(s.queue) > 0 || c.net.Closed() {
		return
	}
	s.complete = true
	if s.foreign {
		c.writeFrame(frameData, flagEndStream, s.id, nil)
		if s.endPending {
			c.drop(s)
		}
		return
	}
	start := c.beginHeaders(s.id, flagEndStream)
	// A call without messages has one block for headers and status, gRPC's Trailers-Only.
	if !s.started {
		c.net.Out = append(c.net.Out, fieldsResponse...)
	}
	c.net.Out = appendStatus(c.net.Out, s.code, s.status)
	c.endHeaders(start)
	if !s.ended {
		c.writeReset(s.id, errNone) // RFC 9113, section 8.1: the client may stop sending
	}
	c.net.FlushIfFull()
	c.drop(s)
}

// beginHeaders starts a HEADERS frame in the output. The caller appends fields and passes the
// result to endHeaders.
func (c *Conn) beginHeaders(id uint32, flags uint8) (start int) {
	c.net.Touch()
	start = len(c.net.Out)
	c.net.Out = appendFrameHeader(c.net.Out, 0, frameHeaders, flags|flagEndHeaders, id)
	if c.owesEmptyTable {
		c.owesEmptyTable = false
		// The client has reduced its HPACK table size. RFC 7541, section 4.2, requires us to
		// confirm that in the next header block, although we use no table.
		c.net.Out = append(c.net.Out, emptyTable)
	}
	return start
}

func (c *Conn) endHeaders(start int) {
	binary.BigEndian.PutUint16(c.net.Out[start+1:], uint16(len(c.net.Out)-start-frameHeaderBytes))
}

// IsBackedUp reports whether the client is reading this stream or its connection too slowly. If so,
// Handler.Drained follows unless the stream is finished or closed first. It is true if IsDone.
//
// hot: 0 allocs.
func (s *Stream) IsBackedUp() bool {
	switch {
	case s.IsDone():
		return true
	case len(s.queue) > 0:
	case s.conn.isBackedUp():
		s.join(&s.conn.parked, &s.parked)
	default:
		return false
	}
	s.owesDrained = true
	return true
}

func (c *Conn) isBackedUp() bool { return c.output.used > queuedSoftBytes || c.net.IsBackedUp() }

// Drained writes the queued output for which there is room, a frame per stream in turn, and calls
// Handler.Drained where it is owed. It must be called for netio.MailDrained.
//
// hot: 0 allocs.
func (c *Conn) Drained() {
	for c.ready.Len() > 0 && c.sendWindow > 0 && !c.net.Closed() && !c.net.IsBackedUp() {
		s := c.ready.Front().Value
		s.ready.Remove()
		s.writeQueued()
	}
	for c.parked.Len() > 0 && !c.net.Closed() && !c.isBackedUp() {
		s := c.parked.Front().Value
		s.parked.Remove()
		// Skip a stream that has queued more output since it was parked. writeQueued parks it again
		// when its queue is empty.
		if len(s.queue) == 0 && !s.finished {
			s.owesDrained = false
			c.handler.Drained(s)
		}
	}
}

// writeQueued writes one frame from the queue.
func (s *Stream) writeQueued() {
	c, data := s.conn, s.queue[0].B[s.queueRead:]
	n := min(len(data), s.room())
	// The client may have reduced its window setting since the stream was scheduled.
	if n > 0 {
		s.beginData(n)
		c.net.Out = append(c.net.Out, data[:n]...)
		s.queueRead += n
	}
	if n == len(data) {
		s.dequeue()
	}
	switch {
	case len(s.queue) > 0:
		s.schedule()
	case s.finished:
		s.endOutput()
	case s.owesDrained:
		s.join(&c.parked, &s.parked)
	}
	c.net.FlushIfFull()
}

func (c *Conn) receiveWindowUpdate(id uint32, increment int64) {
	s := c.Stream(id)
	switch {
	case id == 0 && increment == 0:
		c.fail(errProtocol, "a window increment of 0")
	case id == 0 && c.sendWindow+increment > windowMax:
		c.fail(errFlowControl, "the connection's window is too large")
	case id == 0:
		c.sendWindow += increment
	case s == nil:
		// An update can cross the end of its stream, and is no error (RFC 9113, section 6.9).
	case increment == 0:
		c.reset(id, errProtocol)
	case s.sendWindow()+increment > windowMax:
		c.reset(id, errFlowControl)
	default:
		s.credit += increment
		s.schedule()
	}
}

// setPeerWindow applies SETTINGS_INITIAL_WINDOW_SIZE. Only an increase has to visit the streams.
func (c *Conn) setPeerWindow(window int64) {
	grows := window > c.peerWindow
	c.peerWindow = window
	if !grows || !c.spend(len(c.streams)/streamsPerSpent) {
		return
	}
	for _, s := range c.streams {
		if s.sendWindow() > windowMax {
			c.fail(errFlowControl, "a stream's window is too large")
			return
		}
		s.schedule()
	}
}
