package grpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// cluster finds the other brokers that serve gRPC. The name server lists the masters, and each
// peregrine broker reports its gRPC address in GET_BROKER_RUNTIME_INFO. Nothing runs unless a
// client requests a route.
type cluster struct {
	self        string // broker name
	nameServers func() []string
	logger      *slog.Logger

	refreshing sync.Mutex // guards the next three; held during requests
	refreshed  time.Time
	masters    map[string]master // by broker name, including those without gRPC
	serving    map[string]master // those with gRPC; replaced, not modified

	mu      sync.Mutex // guards remotes; leaf
	remotes map[string]*remote
}

type master struct {
	addr, grpcAddr string
	checked        time.Time // when it last reported grpcAddr
}

func newCluster(self string, nameServers func() []string, logger *slog.Logger) *cluster {
	return &cluster{self: self, nameServers: nameServers, logger: logger, remotes: map[string]*remote{}}
}

// brokers returns the other brokers with gRPC by name. If no name server responds, it returns the
// last known ones. The map must not be modified.
func (c *cluster) brokers() map[string]master {
	c.refreshing.Lock()
	defer c.refreshing.Unlock()
	if c.nameServers == nil || time.Since(c.refreshed) < clusterInterval {
		return c.serving
	}
	defer func() { c.refreshed = time.Now() }()
	var info wire.ClusterInfo
	if err := c.callNameServer(wire.RequestGetBrokerClusterInfo, nil, &info); err != nil {
		c.logger.Warn("cannot list the brokers for gRPC routes", "err", err)
		return c.serving
	}
	delete(info.BrokerAddrTable, c.self)
	names := slices.Sorted(maps.Keys(info.BrokerAddrTable))
	found := make([]master, min(len(names), brokersMax))
	var checks sync.WaitGroup
	for i := range found {
		addr := info.BrokerAddrTable[names[i]].BrokerAddrs[0]
		if found[i] = c.masters[names[i]]; found[i].addr != addr {
			found[i] = master{addr: addr}
		}
		if addr != "" && time.Since(found[i].checked) >= endpointInterval {
			checks.Go(func() { c.check(&found[i]) })
		}
	}
	checks.Wait()

	c.masters, c.serving = map[string]master{}, map[string]master{}
	inUse := c.nameServers()
	for i, m := range found {
		if c.masters[names[i]] = m; m.grpcAddr != "" {
			c.serving[names[i]], inUse = m, append(inUse, m.addr)
		}
	}
	c.closeExcept(inUse)
	return c.serving
}

// check updates a broker's gRPC address. It keeps the old one if the broker does not respond.
func (c *cluster) check(m *master) {
	var info wire.KVTable
	if err := c.call(m.addr, wire.RequestGetBrokerRuntimeInfo, nil, &info); err != nil {
		c.logger.Warn("cannot get the gRPC address of another broker", "broker", m.addr, "err", err)
		return
	}
	if m.grpcAddr = info.Table[wire.RuntimeGRPCAddr]; len(m.grpcAddr) > hostBytesMax {
		m.grpcAddr = ""
	}
	m.checked = time.Now()
}

// route returns the name server's queues of a topic, or none if it does not know the topic.
func (c *cluster) route(topic string) ([]wire.QueueData, error) {
	var route wire.TopicRouteData
	err := c.callNameServer(wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: topic}, &route)
	if e, ok := errors.AsType[*client.ResponseError](err); ok && e.Code == wire.ResponseTopicNotExist {
		return nil, nil
	}
	return route.QueueDatas, err
}

func (c *cluster) topicConfig(m master, topic string) (*wire.TopicConfig, error) {
	var config wire.TopicConfig
	if err := c.call(m.addr, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, &config); err != nil {
		return nil, err
	}
	return &config, nil
}

// callNameServer tries the name servers until one responds, the connected ones first.
func (c *cluster) callNameServer(code wire.RequestCode, header, body any) error {
	addrs := c.nameServers()
	if i := slices.IndexFunc(addrs, func(addr string) bool { return c.remote(addr).open() != nil }); i > 0 {
		addrs[0], addrs[i] = addrs[i], addrs[0]
	}
	var err error
	for _, addr := range addrs {
		err = c.call(addr, code, header, body)
		if _, responded := errors.AsType[*client.ResponseError](err); err == nil || responded {
			break
		}
	}
	return err
}

// call sends a request and decodes the response into body, unless that is nil.
func (c *cluster) call(addr string, code wire.RequestCode, header, body any) error {
	ctx, cancel := context.WithTimeout(context.Background(), remoteTimeout)
	defer cancel()
	conn, err := c.remote(addr).connect(ctx, addr)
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
}

func (c *cluster) remote(addr string) *remote {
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
func (r *remote) connect(ctx context.Context, addr string) (*client.Client, error) {
	select {
	case r.dialing <- struct{}{}:
		defer func() { <-r.dialing }()
	case <-ctx.Done():
		return nil, fmt.Errorf("connecting to %s: %w", addr, ctx.Err())
	}
	if r.open() == nil {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return nil, err
		}
		r.conn.Store(client.New(client.NewConn(socket, wire.EncodingJSON), client.Options{Timeout: remoteTimeout}))
	}
	return r.conn.Load(), nil
}

func (c *cluster) closeExcept(addrs []string) {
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

func (c *cluster) close() { c.closeExcept(nil) }
