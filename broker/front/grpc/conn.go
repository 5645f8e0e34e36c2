package grpc

import (
	"net/netip"
	"sync/atomic"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	"peregrine/broker/pop"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/internal/buffer"
	"peregrine/internal/linked"
	"peregrine/netio"
)

// loopState is what the gRPC connections of one event loop share. Other goroutines read only the
// counters.
type loopState struct {
	server    *Server
	verifier  acl.Verifier
	durations map[outcome]*stats.Histogram

	// The receipts of calls that came through a proxy, which no ping can confirm; see
	// receiver.awaitReceipt.
	unprovable receipts

	watches map[watchKey]*watch

	// The spare values are reset only when they are taken, because callers further up the stack may
	// still look at a call that has just ended.
	spareCalls     buffer.Spares[call]
	spareReceivers buffer.Spares[receiver]

	// Scratch space.
	send    sendRequest
	sender  sender
	ack     ackRequest
	handles []pop.Handle
	out     []byte // a response

	calls, failed atomic.Uint64
}

type outcome struct {
	method *method
	code   pb.Code
}

// took records the duration of a unary call.
//
// hot: 0 allocs and no lock, after the first call with this outcome.
func (l *loopState) took(m *method, code pb.Code, d time.Duration) {
	h := l.durations[outcome{m, code}]
	if h == nil {
		h = l.server.Calls.Shard(stats.Call{GRPC: true, Request: m.name, Response: int32(code)})
		l.durations[outcome{m, code}] = h
	}
	h.Took(d, 1)
}

// keepOut makes the memory of a response, which began as l.out[:0], available for the next.
func (l *loopState) keepOut(response []byte) { l.out = reusable(response, bufferKeepBytes) }

// reusable returns an empty buffer with the memory of b, unless that exceeds bytesMax.
func reusable(b []byte, bytesMax int) []byte {
	if cap(b) > bytesMax {
		return nil
	}
	return b[:0]
}

// conn is a client's connection. It implements frontend.Handler, and belongs to its loop.
type conn struct {
	server *Server
	loop   *loopState
	front  *frontend.Conn

	remoteText []byte // see bornHost

	// slots counts the receives that may take messages now, and awaitsSlot has the receives that
	// wait for a slot. See receiver.Ready.
	slots       int
	awaitsSlot  linked.List[*receiver]
	passingSlot bool

	receipts receipts
}

func (s *Server) open(front *frontend.Conn) frontend.Handler {
	c := &conn{server: s, loop: s.loops[front.Loop.Index], front: front}
	c.receipts = receipts{server: s, loop: front.Loop, conn: c}
	c.loop.unprovable.server = s
	c.loop.unprovable.loop = front.Loop
	return c
}

// remote returns the client's address, which a PROXY header may have named. With access control,
// that header has come from a trusted peer.
func (c *conn) remote() netip.AddrPort { return c.front.Net.Remote }

// bornHost returns remote as text.
//
// hot: 0 allocs after the first call.
func (c *conn) bornHost() []byte {
	if c.remoteText == nil {
		c.remoteText = c.remote().AppendTo(nil)
	}
	return c.remoteText
}

// post runs f on the connection's loop, even if it has closed. Any goroutine may call it.
func (c *conn) post(f func()) {
	c.server.Front.Post(netio.Mail{Kind: netio.MailRerun, Ref: c.front.Net.Ref, Held: frontend.TaskFunc(f)})
}

// find returns the call of a stream, or nil if nothing more can be sent on it.
//
// hot: 0 allocs.
func (c *conn) find(id uint32) *call {
	found, _ := c.front.Streams.Call(id).(*call)
	return found
}

// Closed implements frontend.Handler.
func (c *conn) Closed() { c.receipts.close() }

// EndPolls implements frontend.Handler. All polls are pops. The broker may be about to stop, so it
// asks now what the client has read.
func (c *conn) EndPolls() {
	c.receipts.review(0)
	c.loop.unprovable.review(0)
}

// Cancelled implements frontend.CallHandler.
func (c *conn) Cancelled(receipt uint32) { c.receipts.cancel(receipt) }

// Accept implements frontend.CallHandler.
//
// hot: 0 allocs.
func (c *conn) Accept(s frontend.Stream) frontend.Call {
	m := c.server.methods[s.Path()]
	if m == nil {
		return nil
	}
	accepted := c.loop.spareCalls.Take()
	*accepted = call{conn: c, id: s.ID(), method: m, stream: s, kept: accepted.kept[:0]}
	return accepted
}
