package node

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker"
	"peregrine/broker/replica/ha"
	"peregrine/broker/replica/replicas"
	"peregrine/internal/allowlist"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/perf"
)

// replication is the part of a Node that outlives a broker. A master that is deposed, or a slave
// that must truncate its log, has its broker and store replaced; see package broker.
type replication struct {
	manager *replicas.Manager // nil without a controller
	elected atomic.Pointer[broker.Broker]
	reopen  loop.Signal
	haAllow allowlist.List

	warmUp  *warmUp                        // nil without a controller, or without the embedded name server
	joining atomic.Pointer[perf.Readiness] // nil once the node has joined its cluster
	leaving leaving

	// handlers keeps the broker from being replaced while an HTTP handler uses it or the store's
	// mappings. Handlers hold it for reading, and it is held for writing while Node.running is
	// cleared. If that has to wait, the context in interrupt is cancelled, which fails the writes
	// of handlers that are blocked on a slow client.
	handlers  sync.RWMutex
	interrupt atomic.Pointer[context.Context]
}

// listenHA opens the HA port, if the configuration suggests that there are slaves.
func (n *Node) listenHA() (net.Listener, error) {
	c := n.cfg
	if c.LocksOutSlaves(n.origins) {
		n.logger.Warn("the HA port stays closed, because no slave could be verified", "hint", config.SlavesRemedy)
	}
	if !c.OpensHAPort(n.origins) {
		return nil, nil
	}
	listener, err := sysio.Listen(n.machine.Network, c.HAAddr())
	expectsSlaves := c.EnableControllerMode || c.BrokerRole == config.SyncMaster || c.HaListenPort != 0 || c.HaAllow != ""
	switch {
	case err == nil:
		return listener, nil
	case expectsSlaves:
		return nil, fmt.Errorf("cannot open the HA port: %w; change haListenPort", err)
	}
	n.logger.Warn("cannot open the default HA port; slaves cannot connect", "err", err, "hint", "set haListenPort")
	return nil, nil
}

// join connects the broker to its replicas and to the controller.
func (n *Node) join(r *registration) (err error) {
	b := n.broker
	joined := broker.Replication{Addr: r.identity.HAAddr, FindMaster: r.findMaster, Register: r.register, Withdraw: r.withdraw,
		Reopen: n.reopen.Notify, Allow: &n.haAllow}
	joined.Listener, err = n.listenHA()
	if err != nil {
		return err
	}
	if n.cfg.EnableControllerMode {
		joined.Controller = n.manager
		joined.OnDrain = n.leaving.drain
	}
	b.Join(joined)
	if n.cfg.EnableControllerMode {
		// Publish the broker only now, because the goroutines that load it read what Join has
		// written.
		n.elected.Store(b)
	}
	return nil
}

// newManager prepares the client of the controller. It is started once the first broker listens.
func (n *Node) newManager() (err error) {
	if !n.cfg.EnableControllerMode {
		return nil
	}
	n.setJoining("not all masters have registered with this name server yet")
	n.manager, err = replicas.New(replicas.Options{Config: n.cfg, Addr: n.addr, FS: n.machine.FS, Logger: n.logger, Security: n.security,
		Electable: func() bool { return n.elected.Load().Electable() },
		Consumed:  func() int64 { return n.elected.Load().Consumed() },
		SuspectLeader: func() {
			if c := n.controller.running.Load(); c != nil {
				c.SuspectLeader()
			}
		},
		Position: func() (int32, int64, int64) {
			epoch, end, confirmed := n.elected.Load().Position()
			return epoch, int64(end), int64(confirmed)
		}})
	return err
}

// holdBroker keeps the store open while h runs.
func (n *Node) holdBroker(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		n.handlers.RLock()
		defer n.handlers.RUnlock()
		if interrupt := n.interrupt.Load(); interrupt != nil && n.running.Load() {
			defer context.AfterFunc(*interrupt, func() { _ = http.NewResponseController(w).SetWriteDeadline(time.Now()) })()
		}
		h(w, r)
	}
}

// publish lets HTTP handlers use the broker until withdraw has returned.
func (n *Node) publish() (withdraw func()) {
	ctx, cancel := context.WithCancel(context.Background())
	n.interrupt.Store(&ctx)
	n.running.Store(true)
	return func() {
		defer cancel()
		defer time.AfterFunc(time.Second, cancel).Stop()
		n.handlers.Lock()
		defer n.handlers.Unlock()
		n.running.Store(false)
	}
}

func registerReplication(r *perf.Registry, snap *snapshot, m brokerMetrics) {
	m.Computed("replica_master", "1 on a master, 0 on a slave or without a role",
		func(s *broker.Stats) float64 { return oneIf(s.Replication.Master != nil) })
	m.Computed("replica_epoch", "newest master epoch of the log; 0 without a controller", func(s *broker.Stats) float64 {
		epochs := s.Replication.Epochs
		if len(epochs) == 0 {
			return 0
		}
		return float64(epochs[len(epochs)-1].Number)
	})
	m.Computed("replicas_in_sync", "on a master: replicas that are in sync, itself included", func(s *broker.Stats) float64 {
		if s.Replication.Master == nil {
			return 0
		}
		return float64(s.Replication.Master.InSync)
	})
	m.Computed("replica_following", "1 on a slave that is connected to its master", func(s *broker.Stats) float64 {
		status := &s.Replication
		return oneIf(status.Master == nil && status.Slave.Err == nil && status.HAAddr != "")
	})
	m.Computed("replica_metadata_age_seconds", "on a slave of Apache RocketMQ: age of the polled offsets", func(s *broker.Stats) float64 {
		if s.Replication.Synced.IsZero() {
			return 0
		}
		return time.Since(s.Replication.Synced).Seconds()
	})
	m.Computed("unconfirmed_bytes", "bytes of the log that consumers may not see yet, because a sync or a replica is outstanding",
		func(s *broker.Stats) float64 { return float64(max(s.Wrote-s.Dispatch.Confirmed, 0)) })

	perf.RegisterFields(r, func(add func(string, *ha.SlaveStatus)) {
		if master := snap.get().Replication.Master; master != nil {
			for _, slave := range master.Slaves {
				add(perf.Labels("", "slave", slave.Name()), &slave)
			}
		}
	})
}
