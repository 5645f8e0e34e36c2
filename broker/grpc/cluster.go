package grpc

import (
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/broker/cluster"
	"peregrine/wire"
)

// peers finds the other brokers that serve gRPC. The name server lists the masters, and each
// peregrine broker reports its gRPC address in GET_BROKER_RUNTIME_INFO. Nothing runs unless a
// client requests a route.
type peers struct {
	*cluster.Client
	self     string // broker name
	isMaster func() bool
	logger   *slog.Logger

	refreshing sync.Mutex // guards the fields below; held during requests
	wasMaster  bool
	refreshed  time.Time
	masters    map[string]master // by broker name, including those without gRPC
	serving    map[string]master // those with gRPC; replaced, not modified
}

type master struct {
	addr, grpcAddr string
	checked        time.Time // when it last reported grpcAddr
}

// brokers returns the other masters with gRPC by name, on a slave also its own. If no name server
// responds, it returns the last known ones. The map must not be modified.
func (c *peers) brokers() map[string]master {
	c.refreshing.Lock()
	defer c.refreshing.Unlock()
	if c.wasMaster == c.isMaster() && time.Since(c.refreshed) < clusterInterval {
		return c.serving
	}
	c.wasMaster = c.isMaster()
	if c.wasMaster {
		c.serving = maps.Clone(c.serving)
		delete(c.serving, c.self)
	}
	defer func() { c.refreshed = time.Now() }()
	info, err := c.Brokers()
	if err != nil {
		c.logger.Warn("cannot list the brokers for gRPC routes", "err", err)
		return c.serving
	}
	if c.wasMaster {
		delete(info.BrokerAddrTable, c.self)
	}
	names := slices.Sorted(maps.Keys(info.BrokerAddrTable))
	found := make([]master, min(len(names), brokersMax))
	var checks sync.WaitGroup
	for i := range found {
		addr := info.BrokerAddrTable[names[i]].BrokerAddrs[0]
		found[i] = c.masters[names[i]]
		if found[i].addr != addr {
			found[i] = master{addr: addr}
		}
		if addr != "" && time.Since(found[i].checked) >= endpointInterval {
			checks.Go(func() { c.check(&found[i]) })
		}
	}
	checks.Wait()

	c.masters = map[string]master{}
	c.serving = map[string]master{}
	var inUse []string
	for i, m := range found {
		c.masters[names[i]] = m
		if m.grpcAddr != "" {
			c.serving[names[i]] = m
			inUse = append(inUse, m.addr)
		}
	}
	c.Retain(inUse)
	return c.serving
}

// check updates a broker's gRPC address. It keeps the old one if the broker does not respond.
func (c *peers) check(m *master) {
	var info wire.KVTable
	if err := c.Call(m.addr, wire.RequestGetBrokerRuntimeInfo, nil, &info); err != nil {
		c.logger.Warn("cannot get the gRPC address of another broker", "broker", m.addr, "err", err)
		return
	}
	m.grpcAddr = info.Table[wire.RuntimeGRPCAddr]
	if len(m.grpcAddr) > hostBytesMax {
		m.grpcAddr = ""
	}
	m.checked = time.Now()
}

func (c *peers) topicConfig(m master, topic string) (*wire.TopicConfig, error) {
	var config wire.TopicConfig
	if err := c.Call(m.addr, wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: topic}, &config); err != nil {
		return nil, err
	}
	return &config, nil
}
