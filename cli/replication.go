package cli

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker"
	"peregrine/broker/ha"
	"peregrine/controller/replicas"
	"peregrine/internal/allowlist"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/perf"
)

// replication is the part of a service that outlives a broker. A master that is deposed, or a slave
// that must truncate its log, has its broker and store replaced; see package broker.
type replication struct {
	manager *replicas.Manager // nil without a controller
	elected atomic.Pointer[broker.Broker]
	reopen  loop.Signal
	haAllow allowlist.List

	warmUp  *warmUp                        // nil without a controller, or without the embedded name server
	joining atomic.Pointer[perf.Readiness] // nil once the node has joined its cluster
	leaving leaving

	// handlers is held for reading by HTTP handlers, which may use the store's mappings, and for
	// writing while service.running is cleared. interrupt first fails their writes.
	handlers  sync.RWMutex
	interrupt atomic.Pointer[context.Context]
}

// followHAAllow fills haAllow, and keeps it current until stop is called.
func (s *service) followHAAllow() (stop func()) {
	prefixes, hosts, _ := s.cfg.HAAllowList() // checked when the configuration was loaded
	s.haAllow.Prefixes = prefixes
	s.haAllow.Hosts = hosts
	return s.haAllow.FollowDNS(net.DefaultResolver.LookupNetIP, s.logger)
}

// haNeeded reports whether the configuration expects slaves. Any other master merely accepts them.
func (s *service) haNeeded() bool {
	c := s.cfg
	return c.EnableControllerMode || c.BrokerRole == config.SyncMaster || !c.StartsAsSlave() && (c.HaListenPort != 0 || c.HaAllow != "")
}

// listenHA opens the HA port, if the configuration suggests that there are slaves.
func (s *service) listenHA() (net.Listener, error) {
	if !s.cfg.OpensHAPort(s.origins) {
		if s.haNeeded() {
			s.logger.Warn("the HA port stays closed, because no slave could be verified", "haListenPort", s.cfg.HAPort(),
				"hint", "remove haListenPort, or set peregrine.clusterSecret or peregrine.apachePeers")
		}
		return nil, nil
	}
	listener, err := sysio.Listen(s.machine.Network, s.cfg.HAAddr())
	switch {
	case err == nil:
		return listener, nil
	case s.haNeeded():
		return nil, fmt.Errorf("cannot open the HA port: %w; change haListenPort", err)
	}
	s.logger.Warn("cannot open the default HA port; slaves cannot connect", "err", err, "hint", "set haListenPort")
	return nil, nil
}

// join connects the broker to its replicas and to the controller.
func (s *service) join(r *registration) (err error) {
	b := s.broker
	joined := broker.Replication{Addr: r.identity.HAAddr, FindMaster: r.findMaster, Register: r.register, Withdraw: r.withdraw,
		Reopen: s.reopen.Notify, Allow: &s.haAllow}
	joined.Listener, err = s.listenHA()
	if err != nil {
		return err
	}
	if s.cfg.EnableControllerMode {
		joined.Controller = s.manager
		joined.OnDrain = s.leaving.drain
	}
	b.Join(joined)
	if s.cfg.EnableControllerMode {
		s.elected.Store(b) // only now, because other goroutines read what Join has written
	}
	return nil
}

// newManager prepares the client of the controller. It is started once the first broker listens.
func (s *service) newManager() (err error) {
	if !s.cfg.EnableControllerMode {
		return nil
	}
	s.setJoining("not all masters have registered with this name server yet")
	s.manager, err = replicas.New(replicas.Options{Config: s.cfg, Addr: s.addr, FS: s.machine.FS, Logger: s.logger, Security: s.security,
		Electable: func() bool { return s.elected.Load().Electable() },
		Position: func() (int32, int64, int64) {
			epoch, end, confirmed := s.elected.Load().Position()
			return epoch, int64(end), int64(confirmed)
		}})
	return err
}

// holdBroker keeps the store open while h runs.
func (s *service) holdBroker(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		s.handlers.RLock()
		defer s.handlers.RUnlock()
		if interrupt := s.interrupt.Load(); interrupt != nil && s.running.Load() {
			defer context.AfterFunc(*interrupt, func() { _ = http.NewResponseController(w).SetWriteDeadline(time.Now()) })()
		}
		h(w, r)
	}
}

// publish lets HTTP handlers use the broker until withdraw has returned.
func (s *service) publish() (withdraw func()) {
	ctx, cancel := context.WithCancel(context.Background())
	s.interrupt.Store(&ctx)
	s.running.Store(true)
	return func() {
		defer cancel()
		defer time.AfterFunc(time.Second, cancel).Stop()
		s.handlers.Lock()
		defer s.handlers.Unlock()
		s.running.Store(false)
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
