package gateway

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/netio/h2"
	"peregrine/wire"
	"peregrine/wire/client"
)

// masterTable has the masters to which some client is forwarded. One goroutine watches each, so
// that thousands of clients need not all dial a node that is not ready.
type masterTable struct {
	gateway *Gateway
	mu      sync.Mutex // guards byName and master.users; leaf
	byName  map[string]*master
}

// master tracks where the master of one broker name is, and whether it serves.
type master struct {
	gateway *Gateway
	name    string
	users   int
	status  atomic.Pointer[status]
	isNode  atomic.Bool // the last probe found a verified node there
	suspect loop.Signal // a link has been dismissed or has failed

	opening  chan struct{} // a semaphore of size openingMax
	welcomed atomic.Int64  // when the master last accepted a link, on netio's clock
}

// status is immutable.
type status struct {
	addr    string   // where the master serves, or ""
	failure *failure // why it does not
	// hopeUntil is the time until which requests may be held for this master. It is zero if waiting
	// is pointless, because no election will end the failure.
	hopeUntil time.Time
	// probed is the start time of the failed probe behind this status, or zero.
	probed time.Time
}

func (s *status) isHopeless() bool { return s.failure != nil && time.Now().After(s.hopeUntil) }

// acquire returns a master that is watched until release.
func (t *masterTable) acquire(name string) *master {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.byName[name]
	if m == nil {
		m = &master{gateway: t.gateway, name: name, suspect: loop.NewSignal(), opening: make(chan struct{}, openingMax)}
		m.status.Store(&status{failure: failNoMaster, hopeUntil: time.Now().Add(holdMax)})
		t.byName[name] = m
		if !t.gateway.state.Load().stopping {
			t.gateway.tasks.Go(m.watch)
		}
	}
	m.users++
	return m
}

func (t *masterTable) release(m *master) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m.users--
}

// keeps reports whether m is in use, and otherwise removes it.
func (t *masterTable) keeps(m *master) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if m.users == 0 {
		delete(t.byName, m.name)
	}
	return m.users > 0
}

func (m *master) isOwn() bool { return m.name == m.gateway.o.BrokerName }

// locate returns the address of the master according to the controller or the name servers. It is
// empty if there is none on another node.
func (m *master) locate() string {
	g := m.gateway
	if !m.isOwn() {
		return g.topology.view().Brokers[m.name].Master
	}
	if find := g.state.Load().findMaster; find != nil {
		// The controller or a name server may name this node while it does not serve, and a link to
		// itself would lead nowhere.
		if addr := find(); addr != g.Addr() {
			return addr
		}
	}
	return ""
}

// watch keeps the status up to date for as long as it is in use.
func (m *master) watch(ctx context.Context) {
	g := m.gateway
	pool := client.NewPool(client.PoolOptions{Security: g.o.Security.ForNodes(), Timeout: peerTimeout})
	defer pool.Close()
	// lost is when the present outage began, or zero while there is none.
	lost := time.Now()
	// A replica that is cut off sends its clients away, and must still notice the master's return.
	cutOff := false
	for ctx.Err() == nil && (cutOff || g.masters.keeps(m)) {
		addr := m.locate()
		probed := time.Now()
		f, isRejection := m.explain(addr, m.probe(ctx, pool, addr))
		pause := probeInterval
		switch {
		case f == nil:
			lost = time.Time{}
			m.publish(status{addr: addr})
		case isRejection:
			lost = time.Time{}
			pause = refusedInterval
			m.publish(status{failure: f})
		default:
			// Start timing a new outage if none is running. The same applies if this node has been
			// the master since the old outage began, since that ended the old outage.
			if st := g.state.Load(); lost.IsZero() || (m.isOwn() && (st.role == Master || st.lastMaster.After(lost))) {
				lost = time.Now()
			}
			pause = m.reportOutage(f, lost, probed)
		}
		if isLong := !lost.IsZero() && time.Since(lost) > cutOffMin; m.isOwn() && isLong != cutOff {
			cutOff = isLong
			g.change(func(st *state) { st.cutOff = isLong })
		}
		m.sleep(ctx, addr, pause)
	}
}

// reportOutage publishes that the master is out of reach, and returns the time until the next
// probe.
func (m *master) reportOutage(f *failure, since, probed time.Time) time.Duration {
	down := status{failure: f, hopeUntil: since.Add(holdMax), probed: probed}
	if !m.isOwn() {
		m.gateway.topology.wanted.Notify()
	} else if !m.gateway.o.Config.EnableControllerMode {
		// Without a controller no election follows, so do not hold requests. They go to this slave
		// at once, which serves the consumers.
		down.hopeUntil = time.Time{}
	}
	m.publish(down)
	if time.Since(since) < electionMax {
		return searchInterval
	}
	return probeInterval
}

// sleep ends early if a link has failed, or if the master is no longer at addr.
func (m *master) sleep(ctx context.Context, addr string, pause time.Duration) {
	until := time.Now().Add(pause)
	loop.Sleep(ctx, searchInterval)
	for time.Now().Before(until) && m.locate() == addr {
		select {
		case <-ctx.Done():
			return
		case <-m.suspect:
			return
		case <-time.After(viewGap):
		}
	}
}

func (m *master) publish(next status) {
	g := m.gateway
	old := m.status.Swap(&next)
	switch {
	case old.addr == next.addr && old.hopeUntil.IsZero() == next.hopeUntil.IsZero():
		// Nothing has changed that matters to the connections. Every probe publishes a status, and
		// reviewing all connections each time would cost too much.
		return
	case next.failure == nil:
		g.o.Logger.Debug("forwarding to a master", "broker", m.name, "addr", next.addr)
	case next.hopeUntil.IsZero():
		g.o.Logger.Warn("cannot forward to a master", "broker", m.name, "err", next.failure.text)
	}
	g.reviewAll()
}

var errNoMaster = errors.New("no master is elected for this broker name")

// probe asks the node at addr whether it would accept a link.
func (m *master) probe(ctx context.Context, pool *client.Pool, addr string) error {
	pool.Retain([]string{addr})
	if addr == "" {
		return errNoMaster
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	// Cancel the probe if another master is elected meanwhile. Otherwise a probe of a silent
	// machine would delay the switch to its successor until peerTimeout.
	go func() {
		for loop.Sleep(ctx, viewGap) {
			if m.locate() != addr {
				cancel()
			}
		}
	}()
	conn, err := pool.Get(ctx, addr)
	if err != nil {
		return err
	}
	m.isNode.Store(conn.IsNode())
	_, err = conn.Call(ctx, wire.RequestForwardConnection, nil, m.greeting().Encode())
	if ctx.Err() != nil {
		conn.Close()
	}
	if err == nil && !conn.IsNode() && m.gateway.linksNeedNodes() {
		conn.Close()
		return tlsconfig.ErrNotNode
	}
	return err
}

func (m *master) greeting() wire.ForwardConnectionBody {
	return wire.ForwardConnectionBody{BrokerName: m.name, Authenticate: m.gateway.o.Config.Authenticates()}
}

// explain turns the error of a probe into the failure that clients are told. isRejection means that
// the master refuses links, which lasts until an operator acts.
func (m *master) explain(addr string, err error) (f *failure, isRejection bool) {
	response, responded := errors.AsType[*client.ResponseError](err)
	switch {
	case err == nil:
		return nil, false
	case responded && response.Code == wire.ResponseRequestCodeNotSupported:
		return &failure{wire.ResponseServiceNotAvailable, h2.Unimplemented, fmt.Sprintf("broker %s at %s is Apache RocketMQ, "+
			"to which peregrine cannot forward; use Apache's proxy, which serves both kinds of broker", m.name, addr)}, true
	case responded && response.Code == wire.ResponseNoPermission:
		return unavailable(fmt.Sprintf("broker %s at %s does not let this node forward client requests: %s; "+
			"check peregrine.clusterSecret here and peregrine.forwardAllow there", m.name, addr, response.Remark)), true
	}
	return unavailable(fmt.Sprintf("no master of %s is in reach: %v; try again", m.name, err)), false
}
