package broker

import (
	"context"
	"net/netip"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/frontend"
	"peregrine/broker/grpc"
	"peregrine/broker/remoting"
	"peregrine/broker/remoting/processor"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// frontEnds are the servers through which clients reach the services, and what only they use.
type frontEnds struct {
	front    *frontend.Server // nil until Start has opened its ports
	server   *remoting.Server // nil while front is
	grpc     *grpc.Server     // nil until Start, and without an endpoint
	endpoint grpc.Endpoint
	tls      *tlsconfig.Server
	network  sysio.Network       // Options.Network
	namesrv  remoting.Nameserver // the embedded name server, or nil
	cluster  *cluster.Client
}

func (b *Broker) newCluster(o Options) *cluster.Client {
	c := cluster.New(o.NameServers, o.Security)
	if o.Nameserver != nil {
		process := func(cmd *wire.Command) wire.Reply { return o.Nameserver.Process(cmd, b, o.StoreHost) }
		c.SetEmbedded(cluster.Embedded{Addr: b.NamesrvAddr, Process: process})
	}
	return c
}

// EnableGRPC makes Start serve gRPC on e.
func (b *Broker) EnableGRPC(e grpc.Endpoint) { b.endpoint = e }

// GRPCAddr returns the address of the gRPC port, and the host:port under which routes list it. Call
// it after Start. bound is invalid if gRPC is off, or if its port is optional and was in use.
func (b *Broker) GRPCAddr() (bound netip.AddrPort, advertised string) {
	return b.grpc.Bound(), b.grpc.Addr()
}

func (b *Broker) startFrontEnds(ctx context.Context, broker, fast, nameserver string) error {
	b.front = frontend.New(frontend.Options{
		Config: b.live, Network: b.network, TLS: b.tls, Access: b.access, Logger: b.logger, OnError: b.fatal, Limits: b.limits,
		Engine: b.engine, Produce: b.produce, Pops: b.pops,
	})
	b.server = remoting.New(b.front, remoting.Options{
		Deps: processor.Deps{
			Config: b.live, ConfigFile: b.file, FS: b.fs, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients,
			Offsets: b.offsets, Locks: b.locks, Stats: b.stats, Pulled: b.pulled, Delays: b.delays, Transactions: b.transactions,
			Timers: b.timers, Pops: b.pops, Light: b.light, Cluster: b.cluster, Access: b.access, Replication: b.role,
			State: b.state, Deletions: b.deletions, Snapshots: b.role.snapshots,
			Addr: b.addr, GRPCAddr: func() string { return b.grpc.Addr() }, Boot: b.bootTime, Logger: b.logger,
		},
		Engine: b.engine, Produce: b.produce, Fetch: b.fetch, Polls: b.polls, Nameserver: b.namesrv, StoreHost: b.storeHost,
		BrokerAddr: broker, FastAddr: fast, NamesrvAddr: nameserver,
	})
	if b.endpoint.Listen != "" {
		b.grpc = grpc.New(grpc.Deps{
			Config: b.live, Topics: b.topics, Groups: b.groups, Clients: b.clients, Produce: b.produce, Cluster: b.cluster, Pop: b.pops,
			Transactions: b.transactions, Calls: &b.stats.Calls, Access: b.access, IsMaster: b.role.IsMaster, Logger: b.logger,
			Now: b.store.Now, Front: b.front,
		}, b.endpoint)
	}
	if err := b.front.Start(ctx); err != nil {
		b.front = nil // there is nothing to drain
		b.server = nil
		b.grpc = nil
		return err
	}
	return nil
}

// stopFrontEnds rejects further sends, and gives the requests in flight time to finish. After an
// error some are still running, and may use the store.
func (b *Broker) stopFrontEnds(drain time.Duration) error {
	if b.server == nil {
		return nil
	}
	b.produce.Shutdown()
	b.server.FailCalls()
	began := time.Now()
	b.grpc.Drain(drain)
	stuck := b.front.Stop(drain - time.Since(began))
	b.server.FailCalls() // those that the workers started during the drain
	if stuck != nil {
		b.logger.Error("abandoning requests at shutdown", "err", stuck)
	}
	b.cluster.Close()
	return stuck
}
