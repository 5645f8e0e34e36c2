package replicas

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/config"
	"peregrine/wire"
	"peregrine/wire/client"
)

// link is the lasting connection to one controller. The controller takes its end for the broker's
// death, so only Stop and a failure of the connection itself close it.
type link struct {
	addr    string
	beat    chan struct{} // asks for a heartbeat now
	client  atomic.Pointer[client.Client]
	failure atomic.Pointer[error] // of the last dial
	retired atomic.Bool           // DNS no longer lists it, so it is not dialed again
}

// connect starts a link to addr unless there is one.
func (m *Manager) connect(addr string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if i := slices.IndexFunc(m.links, func(l *link) bool { return l.addr == addr }); i >= 0 {
		m.links[i].retired.Store(false)
	} else if len(m.links) < 2*config.ControllersMax && m.ctx.Err() == nil {
		l := &link{addr: addr, beat: make(chan struct{}, 1)}
		m.links = append(m.links, l)
		m.tasks.Go(func() { m.maintain(l) })
	}
}

func (m *Manager) currentLinks() []*link {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Clone(m.links)
}

// resolve keeps one link for each address of the configured host names.
func (m *Manager) resolve() {
	for period := time.Duration(0); sleep(m.ctx, period); {
		period = time.Duration(m.Config.SyncControllerMetadataPeriod) * time.Millisecond
		var addrs []string
		for _, name := range m.Config.Controllers() {
			host, port, _ := net.SplitHostPort(name)
			ips, err := net.DefaultResolver.LookupHost(m.ctx, host)
			if err != nil && m.ctx.Err() == nil {
				m.Logger.Warn("cannot resolve the controllers", "host", host, "err", err)
				period = min(period, time.Second)
			}
			for _, ip := range ips {
				addrs = append(addrs, net.JoinHostPort(ip, port))
			}
		}
		for _, l := range m.currentLinks() {
			l.retired.Store(len(addrs) > 0 && !slices.Contains(addrs, l.addr))
		}
		for _, addr := range addrs {
			m.connect(addr)
		}
	}
}

// maintain keeps l connected and sends its heartbeats.
func (m *Manager) maintain(l *link) {
	for pause := time.Duration(0); sleep(m.ctx, pause) && !l.retired.Load(); pause = nextPause(pause) {
		conn, err := m.dial(l.addr)
		if err != nil {
			l.failure.Store(&err)
			continue
		}
		began := time.Now()
		c := client.New(conn, client.Options{Timeout: time.Hour}) // a blocked write must not close it
		m.sendHeartbeat(c)
		l.client.Store(c)
		m.sendHeartbeats(l, c)
		l.client.Store(nil)
		c.Close()
		if time.Since(began) > retryMax && m.ctx.Err() == nil {
			m.Logger.Warn("lost the connection to a controller", "controller", l.addr)
			pause = 0
			m.Refresh() // the master may have been in the same process
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.links = slices.DeleteFunc(m.links, func(other *link) bool { return other == l })
}

func (m *Manager) dial(addr string) (*client.Conn, error) {
	ctx, cancel := context.WithTimeout(m.ctx, dialTimeout)
	defer cancel()
	conn, err := m.Security.Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return nil, err
	}
	socket := conn.NetConn()
	if secured, ok := socket.(*tls.Conn); ok {
		socket = secured.NetConn()
	}
	// Without a limit, TCP backs off for minutes while the controller's machine is unreachable. By
	// the time this one expires, the controller has given the broker up anyway.
	limitUnacknowledged(socket.(*net.TCPConn), 2*m.timeout)
	return conn, nil
}

func (m *Manager) sendHeartbeats(l *link, c *client.Client) {
	ticker := time.NewTicker(m.interval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-l.beat:
		case <-c.Done():
			return
		case <-m.ctx.Done():
			return
		}
		m.sendHeartbeat(c)
	}
}

func (m *Manager) sendHeartbeat(c *client.Client) {
	id := m.id.Load()
	if id == 0 {
		return
	}
	epoch, maxOffset, confirmOffset := m.Position()
	ctx, cancel := context.WithTimeout(m.ctx, m.interval)
	defer cancel()
	_ = c.Oneway(ctx, client.Request{Code: wire.RequestBrokerHeartbeat, Header: wire.BrokerHeartbeatRequestHeader{
		ClusterName: m.Config.BrokerClusterName, BrokerName: m.Config.BrokerName, BrokerAddr: m.Addr, BrokerID: &id,
		Epoch: &epoch, MaxOffset: &maxOffset, ConfirmOffset: &confirmOffset,
		HeartbeatTimeoutMillis: new(m.timeout.Milliseconds()), ElectionPriority: new(int32(m.Config.BrokerElectionPriority)),
	}})
}

// leader returns the connection to the first controller that claims to lead. It asks all of them
// independently and again and again, so that a frozen one delays nothing.
func (m *Manager) leader(ctx context.Context) (*client.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	var askers sync.WaitGroup
	defer askers.Wait()
	defer cancel()
	found := make(chan *client.Client, 1)
	problems := map[*link]*error{}
	for pause := retryMin; ; pause = nextPause(pause) {
		for _, l := range m.currentLinks() {
			if problems[l] == nil {
				problem := new(error)
				problems[l] = problem
				askers.Go(func() { *problem = m.askUntilLeader(ctx, l, found) })
			}
		}
		select {
		case c := <-found:
			return c, nil
		case <-time.After(pause):
			continue
		case <-ctx.Done():
		case <-m.ctx.Done():
		}
		cancel()
		askers.Wait()
		text := "no controller is the leader"
		for _, l := range m.currentLinks() {
			if problem := problems[l]; problem != nil && *problem != nil {
				text += fmt.Sprintf("; %s: %v", l.addr, *problem)
			}
		}
		return nil, errors.New(text)
	}
}

// askUntilLeader returns why the controller of l did not become the leader before ctx ended.
func (m *Manager) askUntilLeader(ctx context.Context, l *link, found chan<- *client.Client) error {
	problem := errors.New("no response")
	for pause := time.Duration(0); sleep(ctx, pause); pause = min(nextPause(pause), retryMax/2) {
		c := l.client.Load()
		if c == nil {
			if err := l.failure.Load(); err != nil {
				problem = *err
			}
			continue
		}
		var h wire.GetMetaDataResponseHeader
		response, err := c.Call(ctx, wire.RequestControllerGetMetadataInfo, nil, nil)
		if err == nil {
			err = wire.DecodeHeader(response, &h)
		}
		switch {
		case ctx.Err() != nil:
		case err != nil:
			problem = err
		case h.IsLeader:
			select {
			case found <- c:
			default:
			}
			return nil
		default:
			problem = errors.New("not the leader")
			// A leader that is listed, if under another name, would have answered by now.
			if h.ControllerLeaderAddress != "" && pause == retryMax/2 {
				m.connect(h.ControllerLeaderAddress)
			}
		}
	}
	return problem
}

func nextPause(pause time.Duration) time.Duration { return min(max(2*pause, retryMin), retryMax) }

// sleep waits for d and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
