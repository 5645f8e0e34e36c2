// Package cluster sends requests to the name servers and to other brokers. It connects on first use
// and runs nothing in the background.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// timeout bounds one request. Several must fit into the clients' timeout of 3 s.
	timeout = 700 * time.Millisecond
	// avoidFor is how long a name server that has failed is tried last.
	avoidFor = 10 * time.Second
)

// Client is safe for concurrent use. Its requests block.
type Client struct {
	nameServers func() []string
	security    client.Security
	embedded    *Embedded       // nil without one
	ctx         context.Context // ends with Close
	cancel      context.CancelFunc

	mu      sync.Mutex // guards remotes; leaf
	remotes map[string]*remote
}

// New returns a client. nameServers returns a new slice of addresses, the preferred one first; it
// may be nil.
func New(nameServers func() []string, security client.Security) *Client {
	if nameServers == nil {
		nameServers = func() []string { return nil }
	}
	c := &Client{nameServers: nameServers, security: security, remotes: map[string]*remote{}}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Alone reports whether there is no name server, and so no way to find other brokers.
func (c *Client) Alone() bool { return len(c.nameServers()) == 0 }

// Brokers returns the brokers that are registered with a name server.
func (c *Client) Brokers() (info wire.ClusterInfo, err error) {
	err = c.callNameServer(wire.RequestGetBrokerClusterInfo, nil, &info)
	return info, err
}

// Route returns a name server's queues of a topic, or none if it does not know the topic.
func (c *Client) Route(topic string) ([]wire.QueueData, error) {
	var route wire.TopicRouteData
	err := c.callNameServer(wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: topic}, &route)
	if e, ok := errors.AsType[*client.ResponseError](err); ok && e.Code == wire.ResponseTopicNotExist {
		return nil, nil
	}
	return route.QueueDatas, err
}

// callNameServer tries the name servers until one responds. It returns to a preferred one that has
// failed, because a later one may know only a part of the cluster.
func (c *Client) callNameServer(code wire.RequestCode, header, body any) (err error) {
	var usable, avoided []string
	for _, addr := range c.nameServers() {
		if failed := c.remote(addr).failed.Load(); failed != nil && time.Since(*failed) < avoidFor {
			avoided = append(avoided, addr)
		} else {
			usable = append(usable, addr)
		}
	}
	for _, addr := range append(usable, avoided...) {
		err = c.Call(addr, code, header, body)
		if _, responded := errors.AsType[*client.ResponseError](err); err == nil || responded {
			break
		}
		c.remote(addr).failed.Store(new(time.Now()))
	}
	return err
}

// Call sends a request and decodes the response into body, unless that is nil. The error for a
// response code other than success wraps a *client.ResponseError.
func (c *Client) Call(addr string, code wire.RequestCode, header, body any) error {
	if c.embedded != nil && addr == c.embedded.Addr() {
		return c.embedded.call(code, header, body)
	}
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	conn, err := c.remote(addr).connect(ctx, addr, c.security)
	if err != nil {
		return err
	}
	response, err := conn.Call(ctx, code, header, nil)
	if err == nil && body != nil {
		err = wire.DecodeBody(response.Body, body)
	} else if err != nil && ctx.Err() != nil {
		conn.Close()
	}
	if err != nil {
		return fmt.Errorf("%s: %w", addr, err)
	}
	return nil
}

// remote is the connection to one server.
type remote struct {
	dialing chan struct{} // capacity 1; held while conn is replaced
	conn    atomic.Pointer[client.Client]
	failed  atomic.Pointer[time.Time] // when it last failed as a name server
}

func (c *Client) remote(addr string) *remote {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.remotes[addr] == nil {
		c.remotes[addr] = &remote{dialing: make(chan struct{}, 1)}
	}
	return c.remotes[addr]
}

// open returns the connection, or nil if there is none or it has failed.
func (r *remote) open() *client.Client {
	if conn := r.conn.Load(); conn != nil {
		select {
		case <-conn.Done():
		default:
			return conn
		}
	}
	return nil
}

// connect dials once at a time, so that a burst of requests takes one descriptor.
func (r *remote) connect(ctx context.Context, addr string, security client.Security) (*client.Client, error) {
	select {
	case r.dialing <- struct{}{}:
		defer func() { <-r.dialing }()
	case <-ctx.Done():
		return nil, fmt.Errorf("connecting to %s: %w", addr, ctx.Err())
	}
	if r.open() == nil {
		conn, err := security.Dial(ctx, addr, wire.EncodingJSON)
		if err != nil {
			return nil, err
		}
		r.conn.Store(client.New(conn, client.Options{Timeout: timeout}))
	}
	return r.conn.Load(), nil
}

// Retain closes the connections to all servers but the name servers and those in addrs.
func (c *Client) Retain(addrs []string) { c.closeExcept(append(c.nameServers(), addrs...)) }

// Close closes all connections and makes running and later requests fail.
func (c *Client) Close() {
	c.cancel()
	c.closeExcept(nil)
}

func (c *Client) closeExcept(addrs []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for addr, r := range c.remotes {
		if !slices.Contains(addrs, addr) {
			if conn := r.open(); conn != nil {
				conn.Close()
			}
			delete(c.remotes, addr)
		}
	}
}
