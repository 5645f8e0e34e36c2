package grpc

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/peer"

	"peregrine/internal/message"
)

// connTable is the listener. It bounds the number of connections and their memory: buffers,
// running calls, requests and unsent responses. Above the budget, the connection that holds the
// most is closed.
type connTable struct {
	net.Listener
	logger    *slog.Logger
	bytesMax  int64
	connsMax  int
	sendSlots int           // per connection; also its receive slots
	costly    chan struct{} // one element per running call of conn.costly

	bytes            atomic.Int64 // sum over open connections
	evicted, refused atomic.Uint64

	mu   sync.Mutex // guards open; taken before a conn's mu
	open map[*conn]bool
}

func newConnTable(e Endpoint, bodyBytesMax int, logger *slog.Logger) *connTable {
	send := 2*int64(bodyBytesMax) + 1<<20 // the request and its decoded copy
	t := &connTable{Listener: e.Listener, logger: logger, bytesMax: max(e.MemoryBytes, 2*send), open: map[*conn]bool{},
		costly: make(chan struct{}, min(runtime.GOMAXPROCS(0), costlyMax))}
	t.connsMax = min(e.Connections, int(t.bytesMax/2/connBytes))
	t.sendSlots = int(min(max(t.bytesMax/send/4, 1), largeSendsMax))
	return t
}

// Accept returns the next connection within the limit.
func (t *connTable) Accept() (net.Conn, error) {
	for {
		socket, err := t.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if t.count() >= t.connsMax {
			t.refused.Add(1)
			t.logger.Warn("refusing a gRPC connection", "remote", socket.RemoteAddr(), "limit", t.connsMax,
				"hint", "raise the open files limit (ulimit -n) or the memory limit")
			socket.Close()
			continue
		}
		c := &conn{Conn: socket, table: t, sendSlots: make(chan struct{}, t.sendSlots),
			receiveSlots: make(chan struct{}, t.sendSlots), costlySlot: make(chan struct{}, 1)}
		remote, _ := netip.ParseAddrPort(socket.RemoteAddr().String())
		c.setRemote(remote)
		t.mu.Lock()
		t.open[c] = true
		t.mu.Unlock()
		c.charge(connBytes)
		return c, nil
	}
}

func (t *connTable) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.open)
}

// evict closes the largest connections until the rest fit the budget.
func (t *connTable) evict() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.bytes.Load() > t.bytesMax && len(t.open) > 0 {
		var largest *conn
		most := int64(-1)
		for c := range t.open {
			if n := c.held(); n > most {
				largest, most = c, n
			}
		}
		t.evicted.Add(1)
		t.logger.Warn("closing the gRPC connection that holds the most memory", "remote", largest.RemoteAddr(), "bytes", most,
			"bytesMax", t.bytesMax, "hint", "the client sends or requests more than it finishes or reads")
		t.closeLocked(largest)
	}
}

func (t *connTable) closeAll() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for c := range t.open {
		t.closeLocked(c)
	}
}

func (t *connTable) closeLocked(c *conn) error {
	delete(t.open, c)
	c.mu.Lock()
	t.bytes.Add(-c.bytes)
	c.bytes = 0
	c.closed = true
	c.mu.Unlock()
	return c.Conn.Close()
}

// conn is a client's socket. It is also the credentials.AuthInfo of its calls.
type conn struct {
	net.Conn
	table        *connTable
	sendSlots    chan struct{} // one element per send that is being read, or is large
	receiveSlots chan struct{} // the pop.Request.Turn of its receives
	costlySlot   chan struct{}

	// The client's address, from a PROXY header if there is one. Constant after the handshake.
	remote     netip.AddrPort
	remoteText string
	host       message.Host

	mu     sync.Mutex // guards the rest; leaf
	bytes  int64
	closed bool
}

func connOf(ctx context.Context) *conn {
	p, _ := peer.FromContext(ctx)
	return p.AuthInfo.(*conn)
}

// AuthType implements credentials.AuthInfo.
func (c *conn) AuthType() string { return "peregrine" }

func (c *conn) setRemote(remote netip.AddrPort) {
	c.remote = netip.AddrPortFrom(remote.Addr().Unmap(), remote.Port())
	c.remoteText = c.remote.String()
	c.host = message.HostOf(c.remote)
}

// charge adds n bytes, which may be negative, to the connection's memory. It may close this
// connection or another.
func (c *conn) charge(n int) {
	total := int64(0)
	c.mu.Lock()
	if !c.closed {
		c.bytes += int64(n)
		total = c.table.bytes.Add(int64(n))
	}
	c.mu.Unlock()
	if n > 0 && total > c.table.bytesMax {
		c.table.evict()
	}
}

// costly runs work that takes far more time or memory than the size of its input suggests, unless
// ctx ends first. Only a few run at once, and connections take turns.
func (c *conn) costly(ctx context.Context, work func()) error {
	for _, slots := range [...]chan struct{}{c.costlySlot, c.table.costly} {
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	work()
	return nil
}

func (c *conn) held() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// Close closes the socket and releases its memory.
func (c *conn) Close() error {
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	return c.table.closeLocked(c)
}
