package h2

import (
	"slices"
	"time"

	"peregrine/internal/buffer"
	"peregrine/internal/linked"
)

// Handler serves the calls of a connection. Its methods run on the event loop and must not block.
// After Stream.Finish, only Closed is called.
type Handler interface {
	// Opened is called when the headers of a valid gRPC request are complete.
	Opened(s *Stream)
	// Message receives one message without its prefix. msg is read-only and valid until netio's
	// IterationEnd returns, even if the stream closes earlier.
	Message(s *Stream, msg []byte)
	// HalfClosed is called after the last message, when the client has ended its side.
	HalfClosed(s *Stream)
	// Drained is called once after Stream.IsBackedUp has returned true, when there is room again.
	Drained(s *Stream)
	// Closed is called exactly once per Opened: when the response has been written completely, the
	// stream has been reset, or the connection has closed. s is reused after the iteration.
	Closed(s *Stream)
}

// Stream is one call. Only its connection's loop may use it.
type Stream struct {
	// State is for the handler's use. It is nil in Opened.
	State any

	conn     *Conn
	id       uint32
	path     string
	headers  []string      // by index of Options.Headers
	timeout  time.Duration // negative if there is none
	held     int           // its part of Conn.input, without buffers
	closedIn uint64        // the netio iteration in which it was closed

	ready, parked, starving linked.Element[*Stream] // in the lists of Conn

	opened   bool // Handler.Opened has been called
	foreign  bool // not a gRPC call; see Stream.refuse
	closed   bool
	wasReset bool // by the client

	// The request.
	ended       bool // the client has sent END_STREAM
	endPending  bool // all input has arrived, and HalfClosed is owed
	paused      bool
	delivering  bool // consume is running
	requests    int  // see Requests
	prefixLen   uint8
	prefix      [prefixBytes]byte
	size        int            // of the message being received, if its prefix is complete
	message     *buffer.Buffer // the part of that message that has arrived
	backlog     *buffer.Buffer // input that arrived while paused
	backlogRead int            // bytes of backlog that have been consumed
	window      int            // bytes that the client may still send
	grant       int            // its part of Conn.granted
	declared    int64          // what is left of content-length; negative if there is none

	// The response.
	started     bool // the headers have been written
	finished    bool // Finish has been called
	complete    bool // END_STREAM has been written
	undelivered bool
	owesDrained bool
	code        Code
	status      string           // the encoded grpc-message
	credit      int64            // the send window, less Conn.peerWindow
	queue       []*buffer.Buffer // output that waits for a window or for the socket
	queueRead   int              // bytes of queue[0] that have been written
}

// ID returns the stream's number, which is never reused on its connection.
func (s *Stream) ID() uint32 { return s.id }

// Path returns the method, such as "/package.Service/Method". The client can send any text.
func (s *Stream) Path() string { return s.path }

// Header returns the first value of the request's metadata with this name, or "". It panics if
// Options.Headers lacks the name. The result, like that of Path, stays valid after the stream, but
// both methods return "" after Handler.Closed.
func (s *Stream) Header(name string) string {
	return s.headers[slices.Index(s.conn.loop.opts.Headers, name)]
}

// Timeout returns the request's grpc-timeout, if it has one. The transport does not enforce it.
func (s *Stream) Timeout() (timeout time.Duration, ok bool) { return max(s.timeout, 0), s.timeout >= 0 }

// Requests returns the number of calls of Handler.Message, including a running one.
func (s *Stream) Requests() int { return s.requests }

// IsDone reports whether Send would be in vain: the call has been finished, by the handler or
// because of a bad message, or the stream or its connection has been closed.
func (s *Stream) IsDone() bool {
	if !reuseStreams && s.closed && s.closedIn != s.conn.net.Loop().Iteration() {
		panic("BUG: h2: a stream was used after the iteration in which it was closed")
	}
	return s.finished || s.closed || s.conn.net.Closed()
}

// Undelivered reports, in Handler.Closed, whether a message given to Send was not completely passed
// to the connection. False does not prove that the client has received it.
func (s *Stream) Undelivered() bool { return s.undelivered }

// Receipt returns the number by which Conn.Cancelled would name the stream. It is 0 if the peer is
// a proxy like nginx, which uses a connection for one call at a time and may close it after each.
// Neither a ping nor the end of that connection says what the client has read. Such a peer is known
// by its first settings: no HPACK table, and the largest window.
func (s *Stream) Receipt() uint32 {
	if s.conn.isOneByOne {
		return 0
	}
	return s.id
}

// WasAborted reports, in Handler.Closed, whether the peer has ended this one call before it was
// finished, rather than all calls of its client.
func (s *Stream) WasAborted() bool { return !s.finished && (s.wasReset || s.conn.isOneByOne) }

// Charge adds bytes, which may be negative, to the handler's memory for this stream. It counts
// toward the inbound budget until the stream is closed. Charge calls no callback.
//
// hot: 0 allocs.
func (s *Stream) Charge(bytes int) {
	if !s.closed {
		bytes = max(bytes, -s.held)
		s.held += bytes
		s.conn.chargeInput(bytes)
	}
}

// Stream returns the stream with this ID, or nil if it has been closed.
//
// hot: 0 allocs.
func (c *Conn) Stream(id uint32) *Stream {
	if i := c.position(id); i < len(c.streams) && c.streams[i].id == id {
		return c.streams[i]
	}
	return nil
}

// position returns the index of the first stream whose ID is at least id.
func (c *Conn) position(id uint32) int {
	low, high := 0, len(c.streams)
	for low < high {
		if middle := (low + high) / 2; c.streams[middle].id < id {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low
}

// join appends s to a list by one of its elements. If it is already there, it keeps its place.
func (s *Stream) join(list *linked.List[*Stream], element *linked.Element[*Stream]) {
	if !element.InList() {
		element.Value = s
		list.PushBack(element)
	}
}

// drop removes s from the connection, frees its memory and tells the handler.
//
// hot: 0 allocs.
func (c *Conn) drop(s *Stream) {
	if s.closed {
		return
	}
	s.closed = true
	s.closedIn = c.net.Loop().Iteration()
	i := c.position(s.id)
	c.streams = slices.Delete(c.streams, i, i+1)
	// A DATA frame can span several reads, and its rest must not reach a stream that has been
	// reused.
	if c.frame.stream == s {
		c.frame.stream = nil
	}
	s.ready.Remove()
	s.parked.Remove()
	s.discardInput()
	s.discardOutput()
	c.chargeInput(-s.held)
	c.lastStream = c.net.Loop().Clock()
	c.loop.retire(s)
	c.closeIfDone()
	if s.opened {
		c.handler.Closed(s)
	}
	// Drop the references. The loop keeps s for reuse, and no budget counts what it refers to any
	// more.
	s.State = nil
	s.path = ""
	s.status = ""
	clear(s.headers)
}

// Loop holds what the connections of one event loop share.
type Loop struct {
	opts    Options
	request request // the header block being decoded
	block   []byte  // a copy of it

	spare     []*Stream
	retired   []*Stream // closed in the iteration retiredIn
	retiredIn uint64
}

// NewLoop returns the state for one event loop. opts.Headers must not change afterwards.
func NewLoop(opts Options) *Loop {
	l := &Loop{opts: opts.withDefaults()}
	l.request.names = opts.Headers
	l.request.values = make([]string, len(opts.Headers))
	return l
}

// newStream returns a zeroed stream with room for its headers.
//
// hot: 0 allocs if there is a spare one.
func (l *Loop) newStream(iteration uint64) *Stream {
	l.reclaim(iteration)
	last := len(l.spare) - 1
	if last < 0 {
		return &Stream{headers: make([]string, len(l.opts.Headers))}
	}
	s := l.spare[last]
	l.spare[last] = nil
	l.spare = l.spare[:last]
	s.closed = false
	return s
}

func (l *Loop) retire(s *Stream) {
	l.reclaim(s.closedIn)
	if reuseStreams && len(l.spare)+len(l.retired) < spareStreamsMax {
		l.retired = append(l.retired, s)
	}
}

// reclaim makes the streams that were closed in earlier iterations available. Until then, callers
// further up the stack can still see that they are closed.
func (l *Loop) reclaim(iteration uint64) {
	if iteration == l.retiredIn {
		return
	}
	l.retiredIn = iteration
	for _, s := range l.retired {
		*s = Stream{headers: s.headers, closed: true}
	}
	l.spare = append(l.spare, l.retired...)
	clear(l.retired)
	l.retired = l.retired[:0]
}
