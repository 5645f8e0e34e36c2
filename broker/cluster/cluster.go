// Package cluster sends requests to the name servers and to other brokers. It connects on first use
// and runs nothing in the background.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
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
	pool        *client.Pool
	hasIdentity bool
	embedded    *Embedded       // nil without one
	ctx         context.Context // ends with Close
	cancel      context.CancelFunc

	mu     sync.Mutex           // guards failed; leaf
	failed map[string]time.Time // when each name server last failed
}

// New returns a client. nameServers returns a new slice of addresses, the preferred one first; it
// may be nil.
func New(nameServers func() []string, security client.Security) *Client {
	if nameServers == nil {
		nameServers = func() []string { return nil }
	}
	c := &Client{
		nameServers: nameServers,
		hasIdentity: security.Peers.HasIdentity(),
		pool:        client.NewPool(client.PoolOptions{Security: security.ForNodes(), Timeout: timeout}),
		failed:      map[string]time.Time{},
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Alone reports whether there is no name server, and so no way to find other brokers.
func (c *Client) Alone() bool { return len(c.nameServers()) == 0 }

// HasIdentity reports whether this process can prove to other nodes that it belongs to the cluster.
func (c *Client) HasIdentity() bool { return c.hasIdentity }

// Brokers returns the brokers that are registered with a name server.
func (c *Client) Brokers() (info wire.ClusterInfo, err error) {
	err = c.callNameServer(wire.RequestGetBrokerClusterInfo, nil, &info)
	return info, err
}

// Route returns a name server's route of a topic, which is empty if it does not know the topic.
func (c *Client) Route(topic string) (route wire.TopicRouteData, err error) {
	err = c.callNameServer(wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: topic, NoCreate: true}, &route)
	if e, ok := errors.AsType[*client.ResponseError](err); ok && e.Code == wire.ResponseTopicNotExist {
		return route, nil
	}
	return route, err
}

// callNameServer tries the name servers until one responds. It returns to a preferred one that has
// failed, because a later one may know only a part of the cluster.
func (c *Client) callNameServer(code wire.RequestCode, header, body any) (err error) {
	var usable, avoided []string
	for _, addr := range c.nameServers() {
		if c.failedRecently(addr) {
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
		c.noteFailure(addr, time.Now())
	}
	return err
}

func (c *Client) failedRecently(addr string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	at, failed := c.failed[addr]
	return failed && time.Since(at) < avoidFor
}

func (c *Client) noteFailure(addr string, at time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// The list of name servers can change, so old entries must not pile up.
	maps.DeleteFunc(c.failed, func(_ string, earlier time.Time) bool { return at.Sub(earlier) >= avoidFor })
	c.failed[addr] = at
}

// Call sends a request and decodes the response into body, unless that is nil. The error for a
// response code other than success wraps a *client.ResponseError.
func (c *Client) Call(addr string, code wire.RequestCode, header, body any) error {
	if c.embedded != nil && addr == c.embedded.Addr() {
		return c.embedded.call(code, header, body)
	}
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	conn, err := c.pool.Get(ctx, addr)
	if err != nil {
		return err
	}
	response, err := conn.Call(ctx, code, header, nil)
	if err == nil && body != nil {
		err = wire.DecodeBody(response.Body, body)
	} else if err != nil && ctx.Err() != nil {
		// The request has timed out, and the server may be gone without having reset the
		// connection. Close it, so that the next request dials again.
		conn.Close()
	}
	if err != nil {
		return fmt.Errorf("%s: %w", addr, err)
	}
	return nil
}

// Retain closes the connections to all servers but the name servers and those in addrs.
func (c *Client) Retain(addrs []string) { c.pool.Retain(append(c.nameServers(), addrs...)) }

// Close closes all connections and makes running and later requests fail.
func (c *Client) Close() {
	c.cancel()
	c.pool.Close()
}
