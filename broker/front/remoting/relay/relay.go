// Package relay sends the broker's own requests to Remoting clients and matches their responses
// (Broker2Client in Apache RocketMQ 5.5.0). It implements clients.Peer for Remoting.
//
// All methods are safe for concurrent use and do not block. The table's lock is a leaf and is not
// held during callbacks.
package relay

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/netio"
	"peregrine/wire"
)

// Errors passed to the callback of Call.
var (
	ErrTimeout = errors.New("the client did not respond in time")
	ErrGone    = errors.New("the client is not connected")
	ErrLimit   = errors.New("too many pending calls to clients, such as replies (limit CallsMax, or their memory budget)")
)

// Pusher is the transport. Its methods do not block and are safe for concurrent use.
type Pusher interface {
	// Push queues a frame, which is borrowed until Push returns, and reports whether it could.
	Push(ref netio.ConnRef, frame []byte) bool
	// PushUnlimited is like Push, but keeps the frame, and has no limit for the frames that are
	// queued. So the caller must bound their number. If it returns true, it calls dequeued just
	// before the frame is written, or is dropped because its connection has closed.
	PushUnlimited(ref netio.ConnRef, frame []byte, dequeued func()) bool
	Close(ref netio.ConnRef, reason string)
}

// Response is a client's response. The receiver owns Body.
type Response struct {
	Code   wire.ResponseCode
	Remark string
	Body   []byte
}

// Table holds the pending calls.
type Table struct {
	pusher  Pusher
	opaque  atomic.Int32
	waiting atomic.Int64
	// notifications has a key of the type notification for each notification that is queued for
	// writing. It is a set, so its values are nil.
	notifications sync.Map

	mu       sync.Mutex // guards the fields below
	calls    map[int32]*call
	load     map[route]load
	windows  map[netio.ConnRef]*window
	memory   *budget.Pool
	timeouts uint64
	rejected uint64
}

// route is who has caused a call, and the connection that it goes to.
type route struct {
	by  account.ID
	ref netio.ConnRef
}

// load sums the pending calls of one route.
type load struct {
	calls int
	bytes int64
}

type call struct {
	route
	cost   int64
	opaque int32
	frame  []byte                // the encoded request, until it is pushed
	queued linked.Element[*call] // in window.waiting
	timer  *time.Timer
	done   func(*Response, error)
}

// New returns an empty table, whose pending requests count in ledgers. A connection gets at most
// half of what the others leave of a caller's share, so one that never responds cannot use it up.
func New(p Pusher, ledgers *budget.Ledgers) *Table {
	return &Table{pusher: p, calls: map[int32]*call{}, load: map[route]load{}, windows: map[netio.ConnRef]*window{},
		memory: ledgers.Open(budget.ClientCalls)}
}

// charge adds c to the budget if sign is 1 and removes it if sign is -1. The caller holds mu.
func (t *Table) charge(c *call, sign int) {
	l, bytes := t.load[c.route], int64(sign)*c.cost
	t.memory.Add(c.by, bytes)
	t.load[c.route] = (load{l.calls + sign, l.bytes + bytes})
	if l.calls+sign == 0 {
		delete(t.load, c.route)
	}
}

// fits reports whether there is room for c. The caller holds mu.
func (t *Table) fits(c *call) bool {
	l := t.load[c.route]
	// The last condition below lets one connection use only half of the caller's remaining room.
	// That may be less than the largest message, so a tenant's first call to a connection is
	// exempt.
	isFirst := c.by.IsTenant() && l.calls == 0
	isWithinLimits := l.calls < CallsMax && t.memory.Fits(c.by, c.cost)
	return isWithinLimits && (isFirst || l.bytes+c.cost <= t.memory.Room(c.by)-c.cost)
}

// Call sends a request to a client. header is a wire struct or nil; body is borrowed for the call.
// done is called exactly once, on any goroutine and possibly before Call returns, and must not
// block. A peer of another protocol yields ErrGone, unless it is a clients.Callee. The call is
// charged to by.
func (t *Table) Call(
	by account.ID, to clients.Peer, code wire.RequestCode, header any, body []byte, timeout time.Duration, done func(*Response, error),
) {
	if callee, ok := to.(clients.Callee); ok {
		callee.Call(code, header, body, timeout, func(r wire.Reply) { done(&Response{r.Code, r.Remark, r.Body}, nil) })
		return
	}
	p, ok := to.(peer)
	if !ok {
		done(nil, ErrGone)
		return
	}
	ref, opaque := p.ref, t.opaque.Add(1)
	frame := wire.AppendRequest(nil, wire.EncodingJSON, code, opaque, 0, wire.LanguageJava, wire.Version, header, body)
	c := &call{route: route{by, ref}, opaque: opaque, frame: frame, done: done, cost: callBytes + int64(len(frame))}
	t.mu.Lock()
	if !t.fits(c) {
		t.rejected++
		t.mu.Unlock()
		done(nil, ErrLimit)
		return
	}
	c.timer = time.AfterFunc(timeout, func() { t.end(opaque, c, nil, ErrTimeout) })
	t.calls[opaque] = c
	t.charge(c, 1)
	t.waiting.Store(int64(len(t.calls)))
	next := t.enterWindow(c)
	t.mu.Unlock()
	t.push(next)
}

// HasPending reports whether any call is pending. If not, incoming responses can be dropped.
//
// hot: one atomic load.
func (t *Table) HasPending() bool { return t.waiting.Load() > 0 }

// Complete delivers a response, provided it came from the connection that was called. cmd is
// borrowed.
func (t *Table) Complete(ref netio.ConnRef, cmd *wire.Command) {
	t.mu.Lock()
	c := t.calls[cmd.Opaque]
	t.mu.Unlock()
	if c == nil || c.ref != ref {
		return
	}
	t.end(cmd.Opaque, c,
		&Response{Code: wire.ResponseCode(cmd.Code), Remark: string(cmd.Remark), Body: append([]byte(nil), cmd.Body...)}, nil)
}

// ConnClosed fails the pending calls to a connection.
func (t *Table) ConnClosed(ref netio.ConnRef) {
	if !t.HasPending() {
		return
	}
	gone := make(map[int32]*call)
	t.mu.Lock()
	for opaque, c := range t.calls {
		if c.ref == ref {
			gone[opaque] = c
		}
	}
	t.mu.Unlock()
	for opaque, c := range gone {
		t.end(opaque, c, nil, ErrGone)
	}
}

// Stop fails all pending calls.
func (t *Table) Stop() {
	t.mu.Lock()
	all := t.calls
	for _, c := range all {
		t.charge(c, -1)
	}
	t.calls = make(map[int32]*call)
	clear(t.windows)
	t.waiting.Store(0)
	t.mu.Unlock()
	for _, c := range all {
		c.timer.Stop()
		c.done(nil, ErrGone)
	}
}

// end calls done unless the call has already ended.
func (t *Table) end(opaque int32, c *call, response *Response, err error) {
	t.mu.Lock()
	if t.calls[opaque] != c {
		t.mu.Unlock()
		return
	}
	delete(t.calls, opaque)
	t.charge(c, -1)
	t.waiting.Store(int64(len(t.calls)))
	if err == ErrTimeout {
		t.timeouts++
	}
	next := t.leaveWindow(c)
	t.mu.Unlock()
	c.timer.Stop()
	c.done(response, err)
	if err == nil {
		t.push(next)
		return
	}
	// c has failed, so the client has gone or is not reading. Fail the calls that waited behind c
	// too, instead of writing more to that client.
	for _, behind := range next {
		t.end(behind.opaque, behind, nil, err)
	}
}

// Stats holds the number of pending calls and totals since the start.
type Stats struct {
	Waiting  int64  `metric:"client_calls_waiting" help:"requests to clients that await a response"`
	Timeouts uint64 `metric:"client_calls_timed_out_total" help:"requests to clients that timed out"`
	Rejected uint64 `metric:"client_calls_rejected_total" help:"requests to clients rejected because too many were pending"`
}

// Stats returns a snapshot.
func (t *Table) Stats() Stats {
	t.mu.Lock()
	defer t.mu.Unlock()
	return Stats{Waiting: t.waiting.Load(), Timeouts: t.timeouts, Rejected: t.rejected}
}
