package client

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"peregrine/wire"
)

// PoolOptions configures a Pool. The zero value is valid.
type PoolOptions struct {
	Security Security
	// Timeout limits each dial, and is the Options.Timeout of each connection.
	Timeout time.Duration
	// NoRedial makes the first dial of an address final until Retain or Close drops it: Get keeps
	// returning its error, or its connection even if that has failed. It is for callers that must
	// notice a broken connection, or must not wait twice for a server that is down.
	NoRedial bool
	// PhysicalQueues makes a queue id mean the broker's own queue, also in a static topic.
	PhysicalQueues bool
	// Handler is the Options.Handler of each connection.
	Handler Handler
	// Dial, if not nil, opens the sockets. Of Security, only the credentials apply then.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
}

// Pool keeps one connection per address, which it dials on first use and again after a failure.
// Its connections use JSON headers. It is safe for concurrent use.
type Pool struct {
	options PoolOptions

	mu      sync.Mutex // guards servers, and conn and err in each of them; not held while dialing
	servers map[string]*pooled
}

// pooled is the state of one address.
type pooled struct {
	// dialing has capacity 1 and is held by Get, so that a burst of requests takes one descriptor.
	// It is not a mutex, because a waiter must be able to give up.
	dialing chan struct{}
	conn    *Client // the result of the last dial; both are nil before the first
	err     error
}

// NewPool returns an empty pool. The caller must call Close.
func NewPool(options PoolOptions) *Pool {
	options.Timeout = cmp.Or(options.Timeout, DefaultTimeout)
	return &Pool{options: options, servers: map[string]*pooled{}}
}

// Get returns the connection to addr (host:port). ctx bounds the dial and the wait for another
// caller's dial. The error of a dial is that of Security.Dial, unchanged. The connection is shared
// and belongs to the pool, but a caller that no longer trusts it may close it.
func (p *Pool) Get(ctx context.Context, addr string) (*Client, error) {
	server := p.server(addr)
	select {
	case server.dialing <- struct{}{}:
		defer func() { <-server.dialing }()
	case <-ctx.Done():
		return nil, fmt.Errorf("connecting to %s: %w", addr, ctx.Err())
	}

	p.mu.Lock()
	conn, err := server.conn, server.err
	p.mu.Unlock()
	dialed := conn != nil || err != nil
	if (dialed && p.options.NoRedial) || isOpen(conn) {
		return conn, err
	}
	return p.dial(ctx, addr, server)
}

func (p *Pool) server(addr string) *pooled {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.servers[addr] == nil {
		p.servers[addr] = &pooled{dialing: make(chan struct{}, 1)}
	}
	return p.servers[addr]
}

func isOpen(c *Client) bool { return c != nil && c.open.Err() == nil }

// dial connects to addr and records the result in server. The caller holds server.dialing.
func (p *Pool) dial(ctx context.Context, addr string, server *pooled) (*Client, error) {
	ctx, cancel := context.WithTimeout(ctx, p.options.Timeout)
	defer cancel()
	socket, err := p.open(ctx, addr)

	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		server.conn = nil
		server.err = err
		return nil, err
	}
	if p.servers[addr] != server {
		// The address was dropped during the dial, so Close would never find this connection.
		_ = socket.Close()
		return nil, fmt.Errorf("connecting to %s: %w", addr, net.ErrClosed)
	}
	socket.physicalQueues = p.options.PhysicalQueues
	server.conn = New(socket, Options{Timeout: p.options.Timeout, Handler: p.options.Handler, FollowDNS: !p.options.NoRedial})
	server.err = nil
	return server.conn, nil
}

func (p *Pool) open(ctx context.Context, addr string) (*Conn, error) {
	if p.options.Dial == nil {
		return p.options.Security.Dial(ctx, addr, wire.EncodingJSON)
	}
	socket, err := p.options.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	conn := NewConn(socket, wire.EncodingJSON)
	conn.credentials = p.options.Security.Credentials
	return conn, nil
}

// Retain closes the connections to all servers but those in addrs. Their pending requests fail.
func (p *Pool) Retain(addrs []string) {
	var dropped []*Client
	p.mu.Lock()
	for addr, server := range p.servers {
		if slices.Contains(addrs, addr) {
			continue
		}
		delete(p.servers, addr)
		if server.conn != nil {
			dropped = append(dropped, server.conn)
		}
	}
	p.mu.Unlock()

	// Closing a TLS connection writes to it and may block, so the lock is not held.
	for _, conn := range dropped {
		conn.Close()
	}
}

// Close closes all connections. The pool stays usable: a later Get dials again.
func (p *Pool) Close() { p.Retain(nil) }
