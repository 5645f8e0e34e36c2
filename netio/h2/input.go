package h2

import (
	"encoding/binary"
	"fmt"

	"peregrine/internal/buffer"
)

// prefixBytes is the size of what precedes a message: a flag for compression, and the length.
const prefixBytes = 5

// beginData accounts for a DATA frame whose header has arrived.
//
// hot: 0 allocs.
func (c *Conn) beginData() {
	f := &c.frame
	f.padding = 0
	f.awaitsPadding = f.flags&flagPadded != 0
	c.received += f.left
	// Discarded frames count too, because the client has deducted them from the connection's
	// window.
	if c.received >= connWindow/2 {
		c.writeNumber(frameWindowUpdate, 0, uint32(c.received))
		c.received = 0
	}
	s := c.Stream(f.id)
	switch {
	case s == nil && c.isLateData():
		// The call was answered before its request had ended, and this is the rest of the request.
		// That can happen to an honest client at any rate, so the frame is ignored and costs no
		// allowance.
	case s == nil && f.left >= bytesPerEarned:
		// The stream is gone, and probably for the same reason. A frame this large is not part of a
		// flood, so answer it without spending allowance.
		c.writeReset(f.id, errStreamClosed)
	case s == nil, s.ended:
		c.reset(f.id, errStreamClosed)
	case f.left > s.window:
		c.reset(f.id, errFlowControl)
	case f.left > 0 || f.flags&flagEndStream != 0 || c.spend(1):
		f.stream = s
		s.window -= f.left
		s.ended = f.flags&flagEndStream != 0
		if !f.awaitsPadding {
			c.checkLength(f.left)
		}
	}
}

// isLateData reports whether the current frame, whose stream is gone, only ends a request or has
// crossed our reset.
func (c *Conn) isLateData() bool {
	f := &c.frame
	onlyEndsStream := f.left == 0 && f.flags&flagEndStream != 0
	return onlyEndsStream || (f.left > 0 && c.wasReset(f.id))
}

// checkLength compares the content of the current DATA frame with the request's content-length.
func (c *Conn) checkLength(content int) {
	s := c.frame.stream
	if s == nil || s.declared < 0 {
		return
	}
	s.declared -= int64(content)
	if s.declared < 0 || (s.ended && s.declared > 0) {
		c.reset(s.id, errProtocol)
	}
}

// receiveData processes the next part of a DATA frame's payload. c.frame.left no longer includes
// it.
//
// hot: 0 allocs.
func (c *Conn) receiveData(part []byte) {
	f := &c.frame
	if f.awaitsPadding && len(part) > 0 {
		f.awaitsPadding = false
		f.padding = int(part[0])
		part = part[1:]
		if f.padding > len(part)+f.left {
			c.fail(errProtocol, "the padding is longer than the frame")
			return
		}
		c.checkLength(len(part) + f.left - f.padding)
	}
	content := min(len(part), len(part)+f.left-f.padding)
	if f.stream != nil && content > 0 {
		f.stream.receive(part[:content])
	}
	// The handler may have closed the stream just now, which clears f.stream.
	if s := f.stream; s != nil && f.left == 0 {
		f.stream = nil
		if s.ended {
			s.endInput()
		} else {
			s.refill()
		}
	}
}

// receive delivers the messages in data, and keeps what a pause holds back.
func (s *Stream) receive(data []byte) {
	data = data[s.consume(data):]
	if len(data) == 0 || s.IsDone() {
		return
	}
	// gather frees the old buffer at once when it has to grow. But messages that were delivered in
	// this iteration may still point into the backlog. So release it here, which keeps it until the
	// iteration ends, and move its unread part to a new buffer.
	if s.backlogRead > 0 && len(s.backlog.B)+len(data) > cap(s.backlog.B) {
		unread := s.backlog.B[s.backlogRead:]
		s.releaseBacklog()
		s.conn.gather(&s.backlog, unread, initialWindow)
	}
	s.conn.gather(&s.backlog, data, max(initialWindow, s.grant))
}

func (s *Stream) releaseBacklog() {
	s.conn.release(&s.backlog)
	s.backlogRead = 0
}

// consume delivers messages until the stream is paused or done, and returns the bytes used.
//
// hot: 0 allocs.
func (s *Stream) consume(data []byte) int {
	rest := data
	s.delivering = true
	for len(rest) > 0 && !s.paused && !s.IsDone() {
		if s.prefixLen < prefixBytes {
			n := copy(s.prefix[s.prefixLen:], rest)
			s.prefixLen += uint8(n)
			rest = rest[n:]
			if s.prefixLen < prefixBytes || !s.beginMessage() {
				break
			}
		}
		n := min(s.missing(), len(rest))
		s.receivePart(rest[:n:n])
		rest = rest[n:]
	}
	s.delivering = false
	return len(data) - len(rest)
}

// beginMessage checks a message's prefix, and ends the call if it is unacceptable.
func (s *Stream) beginMessage() bool {
	size, limit := int64(binary.BigEndian.Uint32(s.prefix[1:])), s.conn.loop.opts.MessageBytes
	switch {
	case size > int64(limit):
		s.Finish(ResourceExhausted, fmt.Sprintf("the message has %d bytes, and the limit is %d", size, limit))
	case s.prefix[0] != 0:
		s.Finish(Internal, "the message is marked as compressed, but the call has no grpc-encoding")
	default:
		s.size = int(size)
		return true
	}
	return false
}

// missing returns the bytes that the current message lacks, or 0 if its size is not known.
func (s *Stream) missing() int {
	if s.message == nil {
		return s.size
	}
	return s.size - len(s.message.B)
}

// receivePart adds part to the current message and delivers it if it is complete. A message that
// consists of one part is not copied.
func (s *Stream) receivePart(part []byte) {
	c, msg := s.conn, part
	if len(part) < s.size {
		limit := s.size
		if s.grant == 0 {
			// Without a grant, the rest of the message may not come for long, so do not allocate
			// for all of it yet.
			limit = min(limit, initialWindow)
		}
		if len(part) == 0 || !c.gather(&s.message, part, limit) || s.missing() > 0 {
			return
		}
		msg = s.message.B
		c.release(&s.message)
	}
	s.prefixLen = 0
	s.size = 0
	s.starving.Remove()
	s.requests++
	c.handler.Message(s, msg)
	// Free the grant for another large message. If the handler has paused the stream or the request
	// has ended, keep the grant: the handler is probably still working on a copy of this message,
	// and further large requests should wait.
	if !s.paused && !s.ended {
		s.releaseGrant()
	}
}

// endInput is called when all of the request has arrived.
func (s *Stream) endInput() {
	s.starving.Remove()
	s.endPending = true
	// A request that is not gRPC has been answered, and stayed open only for its body; see refuse.
	if s.complete {
		s.conn.drop(s)
	}
	s.deliverEnd()
}

func (s *Stream) deliverEnd() {
	if !s.endPending || s.paused || s.IsDone() {
		return
	}
	s.endPending = false
	if s.prefixLen > 0 {
		s.Finish(Internal, "the request ends within a message")
		return
	}
	s.conn.handler.HalfClosed(s)
}

// Pause holds back Message and HalfClosed until Resume. The client can send up to 64 KiB meanwhile.
func (s *Stream) Pause() { s.paused = !s.closed }

// Resume ends a pause. Unless it is called from the stream's own Message, it delivers what has
// arrived before it returns.
func (s *Stream) Resume() {
	if s.IsDone() || !s.paused {
		return
	}
	s.paused = false
	// Resume was called from the stream's own Handler.Message, so consume is further up the stack
	// and will go on by itself. Calling it again here would deliver the same input twice.
	if s.delivering {
		return
	}
	if s.size == 0 {
		s.releaseGrant()
	}
	if s.backlog != nil {
		s.backlogRead += s.consume(s.backlog.B[s.backlogRead:])
	}
	// The handler may have finished the call within consume, which frees the backlog.
	if s.backlog != nil && s.backlogRead == len(s.backlog.B) {
		s.releaseBacklog()
	}
	s.deliverEnd()
	s.refill()
}

// refill extends the stream's window if the client needs that to go on.
func (s *Stream) refill() {
	missing := s.missing()
	switch {
	case s.closed, s.ended, s.paused && !s.finished:
		// Withholding the window is what bounds the backlog of a paused stream.
	case missing <= s.window && (missing > 0 || s.window >= initialWindow/2):
		// The client can go on, and an update for each small message would only add frames.
	case s.size <= initialWindow:
		s.extendWindow(initialWindow)
	case s.grant > 0:
		s.extendWindow(missing + frameBytesMax) // with room for padding
	default:
		s.join(&s.conn.starving, &s.starving)
		s.conn.admit()
	}
}

func (s *Stream) extendWindow(window int) {
	s.conn.writeNumber(frameWindowUpdate, s.id, uint32(window-s.window))
	s.window = window
}

// admit gives grants to the streams that have waited longest. A connection can always have one. It
// is refused more if it is not trusted or if memory is short.
func (c *Conn) admit() {
	loop := c.net.Loop()
	for c.starving.Len() > 0 {
		s := c.starving.Front().Value
		fits := int64(c.granted+s.size) <= min(grantBytesMax, loop.Limits().GatheredBytes/8)
		if c.granted > 0 && (!fits || !c.trusted || loop.IsInputCongested()) {
			return
		}
		s.starving.Remove()
		s.grant = s.size
		c.granted += s.grant
		s.refill()
	}
}

func (s *Stream) releaseGrant() {
	if s.grant > 0 {
		s.conn.granted -= s.grant
		s.grant = 0
		s.conn.admit()
	}
}

// discardInput frees the request of a call that has ended.
func (s *Stream) discardInput() {
	if s.message != nil {
		s.conn.chargeInput(-cap(s.message.B))
		buffer.Put(s.message)
		s.message = nil
	}
	s.size = 0
	s.releaseBacklog()
	s.starving.Remove()
	s.releaseGrant()
}
