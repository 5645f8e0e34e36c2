package gateway

import (
	"bytes"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/front/grpc"
	"peregrine/netio/h2"
)

// stream implements frontend.Stream for a call that has come over a link, or through a leg.
type stream struct {
	conn    *conn
	id      uint32
	head    head
	leg     *leg          // nil on a link
	handler frontend.Call // nil if the method is unknown
	charged int

	backlog     [][]byte // the requests that have arrived while it was paused
	paused      bool
	halfClosed  bool // the client has half-closed, and the handler has yet to be told
	owesDrained bool
	finished    bool
	closed      bool
	ending      ending // once it is closed
}

// open passes the call to the broker of this process, which must be attached.
func (s *stream) open() {
	c := s.conn
	c.openLocal()
	if c.streams == nil {
		c.streams = map[uint32]*stream{}
	}
	c.streams[s.id] = s
	s.handler = c.calls.Accept(s)
	if s.handler == nil {
		s.Finish(h2.Unimplemented, unknownMethod(s.Path()))
		return
	}
	s.handler.Opened()
}

// deliver takes a request, which must stay valid until the end of the iteration.
func (s *stream) deliver(request []byte) {
	switch {
	case s.IsDone():
	case s.paused:
		s.Charge(requestBytes + len(request))
		s.backlog = append(s.backlog, bytes.Clone(request))
	default:
		s.handler.Message(request)
	}
}

func (s *stream) halfClose() {
	s.halfClosed = true
	s.catchUp()
}

func (s *stream) catchUp() {
	for len(s.backlog) > 0 && !s.paused && !s.IsDone() {
		request := s.backlog[0]
		s.backlog[0] = nil
		s.backlog = s.backlog[1:]
		s.Charge(-requestBytes - len(request))
		s.handler.Message(request)
	}
	if s.halfClosed && !s.paused && !s.IsDone() {
		s.halfClosed = false
		s.handler.HalfClosed()
	}
}

func (s *stream) drained() {
	if s.owesDrained && !s.IsDone() {
		s.owesDrained = false
		s.handler.Drained()
	}
}

// close ends the call for the broker.
func (s *stream) close(e ending) {
	if s.closed {
		return
	}
	s.Charge(-s.charged)
	s.closed = true
	s.ending = e
	delete(s.conn.streams, s.id)
	if s.handler != nil {
		s.handler.Closed()
	}
}

// source returns the client's own stream, if it is on this node and open.
func (s *stream) source() *h2.Stream {
	if s.leg == nil {
		return nil
	}
	return s.leg.call.stream
}

func (s *stream) ID() uint32                     { return s.id }
func (s *stream) Path() string                   { return s.head.texts[0] }
func (s *stream) Timeout() (time.Duration, bool) { return s.head.timeout, s.head.timeout > 0 }
func (s *stream) IsDone() bool                   { return s.finished || s.closed || s.conn.net.Closed() }
func (s *stream) Undelivered() bool              { return s.ending.undelivered }
func (s *stream) Receipt() uint32                { return s.ending.receipt }
func (s *stream) WasAborted() bool               { return s.ending.aborted }

func (s *stream) Header(name string) string { return s.head.header(name) }

func (s *stream) Pause() {
	s.paused = true
	if source := s.source(); source != nil {
		source.Pause()
	}
}

func (s *stream) Resume() {
	s.paused = false
	s.catchUp()
	// The handler may have paused again while it took the backlog.
	if source := s.source(); source != nil && !s.paused {
		source.Resume()
	}
}

func (s *stream) Charge(bytes int) {
	if s.closed {
		return
	}
	s.charged += bytes
	if s.leg == nil {
		s.conn.inbound.memory.Add(int64(bytes))
	} else if source := s.source(); source != nil {
		source.Charge(bytes)
	}
}

func (s *stream) IsBackedUp() bool {
	var backedUp bool
	if source := s.source(); source != nil {
		backedUp = source.IsBackedUp()
	} else {
		backedUp = s.conn.net.IsBackedUp()
	}
	s.owesDrained = s.owesDrained || backedUp
	return backedUp || s.IsDone()
}

func (s *stream) Send(response []byte) { s.SendWithBody(response, nil) }

func (s *stream) SendWithBody(head, body []byte) {
	switch {
	case s.IsDone():
	case s.leg == nil:
		s.conn.inbound.send(s.id, head, body)
	case len(body) == 0:
		s.leg.responded(head)
	case s.source() != nil:
		// Only the messages of a receive have a body, and a leg passes those on unchanged.
		s.source().SendWithBody(head, body)
	}
}

func (s *stream) Finish(code h2.Code, text string) {
	if s.IsDone() {
		return
	}
	s.finished = true
	if s.leg != nil {
		s.leg.finished(code, text)
		return
	}
	s.conn.inbound.finish(s.id, code, text)
	if !awaitsDelivery(grpc.KindOf(s.Path())) {
		s.close(ending{})
	}
}

// awaitsDelivery reports whether a call stays open on the master until the client's stream has
// closed. The messages of a receive must return if they did not reach the consumer, and a consumer
// that does not read must not get more.
func awaitsDelivery(kind grpc.Kind) bool { return kind == grpc.KindReceive }
