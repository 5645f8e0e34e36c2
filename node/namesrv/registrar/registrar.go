// Package registrar keeps a broker registered with external name servers, like
// BrokerOuterAPI.registerBrokerAll in Apache RocketMQ 5.5.0.
//
// Each name server has its own goroutine and one long-lived connection, since a name server drops
// a broker's routes when the connection closes. A server that is down, slow or not yet resolvable
// is retried indefinitely and delays no other.
package registrar

import (
	"context"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// syncWait bounds how long a caller waits for the name servers to confirm a change.
	syncWait = 250 * time.Millisecond
	// hangingMin is the time after which a new master stops waiting for its earlier registration.
	hangingMin = time.Second
	// The pause after a failure doubles from retryMin to retryMax.
	retryMin = 100 * time.Millisecond
	retryMax = 500 * time.Millisecond
	// dialTimeout also bounds a DNS lookup.
	dialTimeout       = 3 * time.Second
	unregisterTimeout = 500 * time.Millisecond
	// successorPoll is how often a former master asks whether its successor has registered.
	successorPoll = 50 * time.Millisecond
	// lookupInterval is how often Settings.LookupAll resolves the addresses again.
	lookupInterval = 10 * time.Second
)

// Settings are the options that may change at run time.
type Settings struct {
	Addrs []string // host:port; a name is resolved for each connection attempt
	ID    int64    // of the broker; 0 for a master
	// Generation, like ID, causes a full registration when it changes.
	Generation int
	// LookupAll treats every IP address of a name as a separate name server
	// (fetchNameSrvAddrByDnsLookup).
	LookupAll bool
	// AlwaysFull disables incremental registrations, from which a name server with
	// deleteTopicWithBrokerRegistration would conclude that all other topics are gone.
	AlwaysFull bool
	Period     time.Duration // between full registrations
	Timeout    time.Duration // of one request
}

// Options describe the broker.
type Options struct {
	Cluster, Broker, Addr, HAAddr, Zone string
	// Topics returns the whole topic table. It may be called while TopicsChanged is running.
	Topics func() ([]wire.TopicConfig, wire.DataVersion)
	// IsServing, if set, reports whether Topics is up to date because the broker serves as a
	// master. peregrine's name servers then drop the routes of the topics that it lacks.
	IsServing func() bool
	// OwnHosts are private ways to this machine. On a cloud machine, namesrvAddr often has the
	// machine's own public address, as Addr does. That connection leaves the machine and returns,
	// so the name server refuses it as a public peer. The registrar then tries OwnHosts in turn.
	OwnHosts []string
	// LookupHost defaults to the system's resolver.
	LookupHost func(ctx context.Context, host string) ([]string, error)
	Security   client.Security
	Logger     *slog.Logger
}

// Registrar is safe for concurrent use. It does nothing until Configure gives it addresses.
type Registrar struct {
	opts  Options
	loops *loop.Group

	mu         sync.Mutex // guards the fields below, and those of the sessions
	addr       string     // of the broker
	settings   Settings
	sessions   map[string]*session
	stopLookup context.CancelFunc
	changing   []chan struct{} // the attempts that carry the last change
	changed    time.Time       // when that was made
	// successorDue is when a former master stops waiting for a successor to take id 0 from it.
	successorDue time.Time
}

// New returns a Registrar. The caller must call Stop.
func New(o Options) *Registrar {
	if o.LookupHost == nil {
		o.LookupHost = net.DefaultResolver.LookupHost
	}
	r := &Registrar{opts: o, addr: o.Addr, sessions: map[string]*session{}, stopLookup: func() {}}
	r.loops = loop.NewGroup(context.Background())
	return r
}

// Configure registers with the name servers that are new in s and unregisters from those that are
// gone. It waits briefly for the first attempts. Call it only once the broker accepts clients.
func (r *Registrar) Configure(s Settings) {
	var attempts []chan struct{}
	r.mu.Lock()
	if s.ID != r.settings.ID || s.Generation != r.settings.Generation {
		attempts = r.renewLocked()
	}
	if s.ID == 0 && r.settings.ID != 0 {
		r.abandonHangingLocked()
	}
	r.settings = s
	r.stopLookup()
	switch {
	case r.loops.Stopping():
	case s.LookupAll:
		ctx, cancel := context.WithCancel(r.loops.Context())
		r.stopLookup = cancel
		r.loops.Go(func(context.Context) { r.followDNS(ctx, s.Addrs) })
	default:
		attempts = append(attempts, r.setSessions(s.Addrs)...)
	}
	r.mu.Unlock()
	await(attempts)
}

// abandonHangingLocked is for a slave that has become the master. Its last registration may have
// gone to a name server that was unreachable then. The routes of that name server would lack the
// new master until that registration has timed out, which takes 24 s by default.
func (r *Registrar) abandonHangingLocked() {
	for _, s := range r.sessions {
		if !s.busySince.IsZero() && time.Since(s.busySince) >= hangingMin {
			s.abandon()
		}
	}
}

// StepDown gives a former master the id of a slave. A name server knows an address under one id, so
// each is told only once it lists another master, or after wait. It does not block.
func (r *Registrar) StepDown(id int64, wait time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.settings.ID = id
	r.successorDue = time.Now().Add(wait)
	r.renewLocked()
}

// ListedAsMaster reports whether a name server may still name this broker as the master.
func (r *Registrar) ListedAsMaster() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.sessions {
		if s.asMaster {
			return true
		}
	}
	return false
}

// setSessions returns the first attempts of the sessions that it starts. The caller holds mu.
func (r *Registrar) setSessions(addrs []string) (attempts []chan struct{}) {
	for addr, s := range r.sessions {
		if !slices.Contains(addrs, addr) {
			s.cancel()
			delete(r.sessions, addr)
		}
	}
	for _, addr := range addrs {
		if r.sessions[addr] == nil {
			ctx, cancel := context.WithCancel(r.loops.Context())
			s := &session{r: r, addr: addr, listed: r.addr, cancel: cancel, wake: loop.NewSignal(),
				next: newUpdate(), ended: make(chan struct{})}
			r.sessions[addr] = s
			attempts = append(attempts, s.next.done)
			r.loops.Go(func(context.Context) { s.run(ctx) })
		}
	}
	return attempts
}

// followDNS keeps one session for each address of the names. A failed lookup changes nothing.
func (r *Registrar) followDNS(ctx context.Context, names []string) {
	resolved := make([][]string, len(names))
	pause := loop.Backoff{Min: retryMin, Max: lookupInterval}
	for {
		for i, name := range names {
			host, port, _ := net.SplitHostPort(name)
			lookup, cancel := context.WithTimeout(ctx, dialTimeout)
			ips, err := r.opts.LookupHost(lookup, host)
			cancel()
			if err != nil {
				r.opts.Logger.Warn("name server lookup failed; retrying", "namesrv", name, "err", err)
				continue
			}
			resolved[i] = nil
			for _, ip := range ips {
				resolved[i] = append(resolved[i], net.JoinHostPort(ip, port))
			}
		}
		r.mu.Lock()
		if addrs := slices.Concat(resolved...); ctx.Err() == nil && (len(addrs) > 0 || len(names) == 0) {
			r.setSessions(addrs)
		}
		r.mu.Unlock()
		if !pause.Sleep(ctx) {
			return
		}
	}
}

// TopicsChanged registers the changed topics in the background.
func (r *Registrar) TopicsChanged(changed []wire.TopicConfig, version wire.DataVersion) {
	r.change(version, func(topics map[string]wire.TopicConfig) {
		for _, config := range changed {
			topics[config.TopicName] = config
		}
	})
}

// TopicDeleted stops registering a topic. As with Apache RocketMQ, mqadmin removes its route.
// Otherwise the next registration of the whole table does; see Options.IsServing.
func (r *Registrar) TopicDeleted(name string, version wire.DataVersion) {
	r.change(version, func(topics map[string]wire.TopicConfig) { delete(topics, name) })
}

func (r *Registrar) change(version wire.DataVersion, apply func(map[string]wire.TopicConfig)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.changing = nil
	for _, s := range r.sessions {
		apply(s.next.topics)
		s.next.version = &version
		r.changing = s.wakeLocked(r.changing)
	}
	r.changed = time.Now()
}

// AwaitRoutes waits briefly until the name servers that are responsive have the changes so far, so
// that a new topic normally has a route when its creation is acknowledged.
func (r *Registrar) AwaitRoutes() {
	r.mu.Lock()
	attempts := r.changing
	if time.Since(r.changed) > syncWait {
		// The last change is older than syncWait, so stop waiting for it. A name server that has
		// become silent must not delay every later request.
		attempts = nil
	}
	r.mu.Unlock()
	await(attempts)
}

// renewLocked starts a full registration with each name server, and returns the attempts that are
// worth waiting for.
func (r *Registrar) renewLocked() (attempts []chan struct{}) {
	for _, s := range r.sessions {
		s.next.full = true
		attempts = s.wakeLocked(attempts)
	}
	return attempts
}

// Master registers again, and returns the Remoting and HA addresses of the master that a name
// server has then named to this slave, or empty ones.
func (r *Registrar) Master() (addr, haAddr string) {
	r.mu.Lock()
	attempts := r.renewLocked()
	r.mu.Unlock()
	await(attempts)
	r.mu.Lock()
	defer r.mu.Unlock()
	var newest time.Time
	for _, s := range r.sessions {
		m := s.master
		knowsMaster := s.registered && m.MasterAddr != nil && m.HAServerAddr != nil
		if knowsMaster && s.masterTime.After(newest) {
			addr = *m.MasterAddr
			haAddr = *m.HAServerAddr
			newest = s.masterTime
		}
	}
	return addr, haAddr
}

// Status reports, by address, whether the broker is registered with each name server.
func (r *Registrar) Status() map[string]bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	status := make(map[string]bool, len(r.sessions))
	for addr, s := range r.sessions {
		status[addr] = s.registered
	}
	return status
}

// Withdraw unregisters the broker until the next Configure, within about half a second. It waits
// for that, because a late unregistration would undo the next registration.
func (r *Registrar) Withdraw() {
	r.mu.Lock()
	r.stopLookup()
	sessions := slices.Collect(maps.Values(r.sessions))
	r.setSessions(nil)
	r.mu.Unlock()
	for _, s := range sessions {
		<-s.ended
	}
}

// Move is Withdraw, after which Configure registers the broker at addr. The old address has to go
// first: Apache RocketMQ's name server would keep it, and close the connection when it expires.
func (r *Registrar) Move(addr string) {
	r.Withdraw()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.addr = addr
}

// Stop unregisters the broker and closes the connections, within about half a second.
func (r *Registrar) Stop() {
	r.mu.Lock()
	r.loops.Cancel()
	clear(r.sessions)
	r.mu.Unlock()
	r.loops.Stop()
}

func await(attempts []chan struct{}) {
	timeout := time.After(syncWait)
	for _, done := range attempts {
		select {
		case <-done:
		case <-timeout:
			return
		}
	}
}
