package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/grpc"
	"peregrine/broker/front/remoting"
	"peregrine/broker/front/remoting/processor"
	"peregrine/internal/account"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// frontEnds are the servers through which clients reach the services, and what only they use.
type frontEnds struct {
	gateway  *gateway.Gateway
	front    *frontend.Server // nil until Start has opened the ports
	server   *remoting.Server // nil while front is
	grpc     *grpc.Server     // likewise; without an endpoint it serves the clients of other nodes
	endpoint gateway.Endpoint
	peers    *tlsconfig.Peers    // of Options.Security
	network  sysio.Network       // Options.Network
	namesrv  remoting.Nameserver // the embedded name server, or nil
}

// newGateway returns o.Gateway, or else a new one. That must not keep the Broker or its store
// alive.
func newGateway(o Options) *gateway.Gateway {
	if o.Gateway != nil {
		return o.Gateway
	}
	cfg := o.Config.Get()
	names, host := o.Nameserver, o.StoreHost
	c := cluster.New(o.NameServers, o.Security)
	options := gateway.Options{Config: cfg, BrokerName: cfg.BrokerName, Addr: o.Addr, Cluster: c, TLS: o.TLS, Security: o.Security,
		Ledgers: cmp.Or(o.Ledgers, o.Limits.NewLedgers(cfg)), Logger: o.Logger, OnError: o.Fatal}
	if names == nil {
		return gateway.New(options)
	}
	options.NamesrvConnClosed = names.ConnClosed
	g := gateway.New(options)
	c.SetEmbedded(cluster.Embedded{Addr: g.NamesrvAddr, Process: func(cmd *wire.Command) wire.Reply { return names.Process(cmd, g, host) }})
	return g
}

// Gateway returns the owner of the ports, for the Options of a Broker that replaces this one.
func (b *Broker) Gateway() *gateway.Gateway { return b.gateway }

// EnableGRPC makes Start open a gRPC port.
func (b *Broker) EnableGRPC(e gateway.Endpoint) { b.endpoint = e }

// GRPCAddr returns the address of the gRPC port, and the host:port under which routes list it. Call
// it after Start. bound is invalid if gRPC is off, or if its port is optional and was in use.
func (b *Broker) GRPCAddr() (bound netip.AddrPort, advertised string) {
	return b.gateway.Bound(frontend.PortGRPC), b.gateway.GRPCAddr()
}

// startFrontEnds opens the ports, unless an earlier Broker has done so.
func (b *Broker) startFrontEnds(ctx context.Context, ports gateway.Ports) error {
	if b.gateway.Net() != nil {
		b.attach()
		return nil
	}
	if err := b.gateway.Prepare(ports); err != nil {
		return err
	}
	b.attach()
	if err := b.gateway.Start(ctx); err != nil {
		_ = b.front.Stop() // it has had no request
		b.front = nil
		b.server = nil
		b.grpc = nil
		return err
	}
	return nil
}

// attach builds the front ends, and has the gateway pass requests to them.
func (b *Broker) attach() {
	directory := b.gateway.Directory()
	b.gateway.Net().Stalls().Probes.Store(&stalls.Probes{AppendTime: b.store.CommitLog().AppendTime, LateReplica: b.lateReplicas})
	b.front = frontend.New(frontend.Options{
		Config: b.live, Net: b.gateway.Net(), Logger: b.logger, Limits: b.limits, Engine: b.engine, Produce: b.produce, Pops: b.pops,
		Topics: b.topics, Quotas: b.quotas, Store: b.store,
	})
	b.server = remoting.New(b.front, remoting.Options{
		Deps: processor.Deps{
			Config: b.live, ConfigFile: b.file, FS: b.fs, Store: b.store, Topics: b.topics, Groups: b.groups, Clients: b.clients,
			Offsets: b.offsets, Locks: b.locks, Stats: b.stats, Delays: b.delays, Transactions: b.transactions,
			Timers: b.timers, Pops: b.pops, Light: b.light, Cluster: directory.Client, Access: b.access, Replication: b.role,
			State: b.state, Deletions: b.deletions, Snapshots: b.role.snapshots, Quotas: b.quotas, Writes: b.writes, Usage: b.usage,
			Catalog: b.catalog, Redelivery: b.redelivery, Monitor: b.monitor, Progress: b.progress, Fault: b.fault,
			Pulled: b.pulled, Ledgers: b.ledgers, BusyTimes: b.busyTimes, Stalls: b.Stalls, Release: b.release,
			Addr: b.gateway.Addr, GRPCAddr: b.gateway.GRPCAddr, Boot: b.bootTime, Lite: b.lite, Logger: b.logger, ConsoleView: b.console,
		},
		Engine: b.engine, Produce: b.produce, Fetch: b.fetch, Polls: b.polls, Nameserver: b.namesrv, StoreHost: b.storeHost,
	})
	b.grpc = grpc.New(grpc.Deps{
		Config: b.live, Topics: b.topics, Groups: b.groups, Clients: b.clients, Produce: b.produce, Cluster: directory, Pop: b.pops,
		Transactions: b.transactions, Calls: &b.stats.Calls, Access: b.access, IsMaster: b.role.IsMaster, Logger: b.logger,
		Now: b.store.Now, Lite: b.lite, Front: b.front, Addr: b.gateway.GRPCAddr, Writes: b.writes,
	})
	b.front.Start()
	attached := &gateway.Broker{Front: b.front, Access: b.access, ReadsAsSlave: func() bool { return b.live.Get().SlaveReadEnable }}
	attached.FollowsMaster = b.role.followsMaster
	if b.cfg.StartsAsSlave() {
		attached.FindMaster = b.role.masterAddr
	}
	b.gateway.Attach(attached)
}

// stopFrontEnds gives the requests in flight time to finish. After an error some are still running,
// and may use the store.
func (b *Broker) stopFrontEnds(drain time.Duration, keepPorts bool) (stuck error) {
	if b.server == nil {
		return nil
	}
	b.server.FailCalls()
	if keepPorts {
		stuck = b.gateway.Detach(drain)
	} else {
		// End the held pops and pulls, which would otherwise use up the whole time of the drain.
		b.pops.Shutdown()
		b.fetch.Shutdown()
		b.produce.Shutdown()
		stuck = b.gateway.Stop(drain)
	}
	stuck = errors.Join(stuck, b.front.Stop())
	// A worker that has outlasted the drain may have posted views of messages. The loops must
	// release them before the store closes.
	b.gateway.AwaitMail()
	// Fail the calls again, since the workers may have started new calls during the drain.
	b.server.FailCalls()
	if stuck != nil {
		b.logger.Error("abandoning requests at shutdown", "err", stuck)
	}
	return stuck
}

// Usage returns what each user and address holds of the connections and of the two ledgers. Call it
// after Start.
func (b *Broker) Usage() account.Usage {
	u := account.Usage{}
	b.gateway.Report(u)
	b.front.Report(u)
	return u
}

// fault returns what "peregrine health" reports of this broker, or nil. A master that cannot upload
// to its tier still serves, and so stays ready. But its disk fills, and it then deletes messages
// that the operator believes to be in the tier.
func (b *Broker) fault() error {
	var ofTier error
	if b.tier != nil && b.role.IsMaster() {
		if err := b.tier.Err(); err != nil {
			ofTier = fmt.Errorf("the last upload to tiered storage has failed: %w", err)
		}
	}
	return cmp.Or(b.Err(), b.RoleErr(), ofTier)
}
