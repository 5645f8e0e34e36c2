package ha

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/allowlist"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/internal/tlsconfig"
	"peregrine/store"
)

// Options are what both roles depend on.
type Options struct {
	Config *config.Config
	Store  *store.Store
	Engine *engine.Engine
	Epochs *Epochs // nil without a controller
	Logger *slog.Logger
	Peers  *tlsconfig.Peers // nil trusts everyone
}

func (o *Options) protocol() protocol { return o.Epochs != nil }

// MasterOptions configure a Master.
type MasterOptions struct {
	Options
	// Listener is the HA port. The Master closes it.
	Listener net.Listener
	// Allow lists who may connect; nil means anyone.
	Allow *allowlist.List
	// Networks says who may connect while Peers demands no proof; nil means anyone.
	Networks *allowlist.Networks
	FS       sysio.FS // of the store

	// These may be nil; see firstSlave. HasRegisteredSlave asks a name server. LastSnapshot returns
	// when a slave has last begun to fetch a snapshot, and must not block.
	HasRegisteredSlave func() (bool, error)
	LastSnapshot       func() time.Time

	// The remaining fields are required in controller mode.
	Group      Group
	Controller Controller
	// OnSetSize is told how many members of the SyncStateSet keep up, the master included, at the
	// start and after each change. It must not block.
	OnSetSize func(members int)
}

// Master serves slaves. It is safe for concurrent use.
type Master struct {
	MasterOptions
	gate       *engine.Gate
	loops      *loop.Group
	changed    loop.Signal // asks for a check of the SyncStateSet
	progressed loop.Signal // wakes watchPace

	began    time.Time    // the origin of clock
	leaseEnd atomic.Int64 // on clock, or unopposed; written under mu

	rejoining atomic.Int64 // see AwaitRejoining

	mu      sync.Mutex // guards the fields below, and those of the senders that say so
	conns   []*sender  // oldest first
	set     syncSet
	first   firstSlave
	copies  config.Copies       // as last applied
	scratch []message.PhyOffset // for advance

	probations map[int64]probation // by broker id
	checkDue   time.Time           // when nextSet should run again; zero during a proposal
}

// StartMaster makes the store's log that of a master and accepts slaves. In controller mode it
// first records the epoch. No Slave may be running.
func StartMaster(o MasterOptions) (*Master, error) {
	m := &Master{MasterOptions: o, gate: o.Engine.Gate(), loops: loop.NewGroup(context.Background()), changed: loop.NewSignal()}
	m.began = time.Now()
	m.progressed = loop.NewSignal()
	m.probations = map[int64]probation{}
	if m.protocol() {
		// A record that was appended before its epoch is on disk would, after a crash, pass for one
		// of the previous master, and no replica would truncate it.
		if err := m.Assign(o.Group); err != nil {
			return nil, err
		}
		m.loops.Go(m.maintainSet)
		m.loops.Go(m.watchPace)
	}
	m.first.hasHad = m.Config.SlaveAcks() > 0
	m.countSlaves()
	o.Store.CommitLog().SetReplica(false)
	if m.Config.AdaptsToSlave() && m.HasRegisteredSlave != nil {
		m.loops.Go(m.watchRegistrations)
	}
	m.loops.Go(m.accept)
	return m, nil
}

// Stop gives the connected slaves until the deadline to catch up, and closes their connections. The
// SyncStateSet stays as it is, so that one of them can be elected.
func (m *Master) Stop(deadline time.Time) {
	m.AwaitSlaves(context.Background(), deadline)
	// Cancel and close under mu. Otherwise nextSet could see the closed connections before the
	// cancellation and propose a set without those slaves, and admit could add a connection that
	// the loop below misses.
	m.mu.Lock()
	m.loops.Cancel()
	_ = m.Listener.Close()
	for _, c := range m.conns {
		_ = c.conn.Close()
	}
	m.mu.Unlock()
	m.loops.Stop()
}

// AwaitSlaves returns when the connected slaves that are in sync have the whole log, and were
// told how much of it is confirmed, or at the deadline. A successor could otherwise not serve until
// this broker has returned as its slave.
func (m *Master) AwaitSlaves(ctx context.Context, deadline time.Time) {
	for time.Now().Before(deadline) && m.lagging() && loop.Sleep(ctx, confirmDelay) {
	}
}

func (m *Master) lagging() bool {
	if slices.ContainsFunc(m.Status().Slaves, func(s SlaveStatus) bool { return s.InSync && s.LagBytes > 0 }) {
		return true
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range m.set.Members {
		if c := m.slave(id); c != nil && c.writtenConfirm.Load() < int64(m.Store.Confirmed()) {
			c.wake.Notify()
			return true
		}
	}
	return false
}

func (m *Master) accept(ctx context.Context) {
	for {
		conn, err := m.Listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		} else if err != nil {
			m.Logger.Warn("accepting an HA connection failed", "err", err)
			loop.Sleep(ctx, retryMax) // without file descriptors, Accept would fail in a tight loop
			continue
		}
		if err := m.admit(conn); err != nil {
			m.Logger.Warn("HA connection refused", "remote", conn.RemoteAddr().String(), "err", err)
			_ = conn.Close()
		}
	}
}

var errTooManySlaves = errors.New("too many slaves")

func (m *Master) admit(conn net.Conn) error {
	remote, _ := netip.ParseAddrPort(conn.RemoteAddr().String())
	if !m.Allow.Allows(remote.Addr()) && !m.Peers.IsApache(remote.Addr()) {
		return errors.New("the address is not in peregrine.haAllow")
	}
	if !m.Peers.Required() && !m.Networks.Trusts(remote.Addr()) {
		return errors.New("the address is public, and this broker has no access control; add the address to peregrine.trustedNetworks")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.loops.Stopping() {
		return store.ErrShutdown
	}
	if len(m.conns) >= connectionsMax() {
		// Make room by closing a connection that has not sent a valid first report. Otherwise
		// anyone who opens enough idle connections could keep a real slave out.
		waiting := slices.DeleteFunc(slices.Clone(m.conns), func(c *sender) bool { return c.started })
		if len(waiting) == 0 {
			return errTooManySlaves
		}
		m.removeLocked(tlsconfig.Evict(waiting, func(c *sender) *tlsconfig.Incoming { return c.conn }))
	}
	c := newSender(m, conn)
	m.conns = append(m.conns, c)
	m.loops.Go(c.serve)
	return nil
}

// started registers a connection whose first report was valid.
func (m *Master) started(c *sender) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !slices.Contains(m.conns, c) {
		return net.ErrClosed // admit has closed it to make space
	}
	// A new connection does not show that the slave has caught up, so it inherits the time at which
	// the slave last was caught up. Otherwise a lagging slave that reconnects again and again would
	// never leave the SyncStateSet.
	c.caughtUp = m.set.absent[c.id]
	if old := m.slave(c.id); old != nil {
		// The same slave has an older connection. The slave has given that connection up, although
		// the master has not noticed yet.
		c.caughtUp = old.caughtUp
		m.removeLocked(old)
	}
	if slaves := slices.DeleteFunc(slices.Clone(m.conns), func(c *sender) bool { return !c.started }); len(slaves) >= slavesMax {
		return errTooManySlaves
	}
	c.started = true
	c.reportedAt = time.Now()
	c.target = m.Store.Wrote()
	c.targetTime = time.Now()
	m.connectionsChanged()
	return nil
}

// slave returns the connection of a broker id in controller mode, or nil. The caller holds mu.
func (m *Master) slave(id int64) *sender {
	for _, c := range m.conns {
		if c.started && c.id == id && id != 0 {
			return c
		}
	}
	return nil
}

func (m *Master) removeLocked(c *sender) {
	_ = c.conn.Close()
	i := slices.Index(m.conns, c)
	if i < 0 {
		return // it was replaced or evicted, and now its reader has ended too
	}
	m.conns = slices.Delete(m.conns, i, i+1)
	if c.started {
		// The time that an absent member gets to connect does not apply to a member that has been
		// connected and has gone away.
		delete(m.set.absent, c.id)
		m.connectionsChanged()
	}
}

// connectionsChanged is called when a slave has connected or gone. It asks for a check of the
// SyncStateSet, and makes each append wake the senders of the present slaves. The caller holds mu.
func (m *Master) connectionsChanged() {
	m.countSlaves()
	m.changed.Notify()
	// The callback runs on the append path, which must not take Master.mu. So it gets its own copy
	// of the list, which never changes.
	senders := slices.DeleteFunc(slices.Clone(m.conns), func(c *sender) bool { return !c.started })
	if len(senders) == 0 {
		m.gate.OnAppend(nil)
		return
	}
	m.gate.OnAppend(func() {
		for _, c := range senders {
			c.wakeUp()
		}
	})
}

// reported handles a slave's report that it has the log up to end.
func (m *Master) reported(c *sender, end message.PhyOffset) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if end > c.acked && m.canSpareSlave() {
		m.progressed.Notify()
	}
	if end > c.acked {
		c.noteProgress(end)
	}
	c.acked = max(c.acked, end)
	// Under load a healthy slave is never at the very end of the log. It counts as caught up as of
	// the time when the log ended at an offset that it has now reached.
	if c.acked >= c.target {
		c.caughtUp = c.targetTime
		c.target = m.Store.Wrote()
		c.targetTime = time.Now()
	}
	m.advance()
	m.countSlaves()
}

// noteProgress ends a time in which the slave has reported no progress. The caller holds mu.
func (c *sender) noteProgress(end message.PhyOffset) {
	now := stagetime.Now()
	since := c.awaitedSince.Swap(0)
	if int64(end) < c.sent.Load() {
		c.awaitedSince.Store(now)
	}
	if since != 0 && now-since >= c.recentSilence(now) {
		c.silence = now - since
		c.silenceEnd = now
	}
}

// recentSilence returns the longest time without progress that has ended lately, or 0. A stall is
// explained well within that memory. The caller holds mu.
func (c *sender) recentSilence(now int64) int64 {
	const memory = 500 * time.Millisecond
	if now-c.silenceEnd > int64(memory) {
		return 0
	}
	return c.silence
}

// countSlaves tells the gate whether enough slaves are near the end of the log for a send to wait
// for them (HAService.isSlaveOK of RocketMQ 4). Once slaves can connect, the caller holds mu.
func (m *Master) countSlaves() {
	if m.protocol() {
		return
	}
	near := 0
	var anyNear *sender
	for _, c := range m.conns {
		if c.started && int64(m.Store.Wrote()-max(c.acked, c.from)) <= m.Config.HaMaxGapNotInSync {
			near++
			anyNear = c
		}
	}
	if m.Config.AdaptsToSlave() {
		m.expectFirstSlave(anyNear)
	}
	m.gate.SetLacksSlaves(near < m.Config.SlaveAcks())
}

// advance tells the gate how much of the log the slaves have reported, which releases the responses
// that wait for them. The caller holds mu.
func (m *Master) advance() {
	if n := m.Config.SlaveAcks(); n > 0 {
		acks := m.scratch[:0]
		for _, c := range m.conns {
			if c.started && !c.learner { // a learner is never promoted, so its copy protects no send
				acks = append(acks, c.acked)
			}
		}
		// The n-th highest report is what n slaves have.
		slices.Sort(acks)
		if len(acks) >= n {
			m.gate.SlavesAcked(acks[len(acks)-n])
		}
		m.scratch = acks
	}
	if m.protocol() {
		m.gate.Confirm(m.confirmable())
	}
}

// MasterStatus is a snapshot of a Master.
type MasterStatus struct {
	Slaves []SlaveStatus
	InSync int // replicas that keep up, the master included
}

// SlaveStatus describes one connected slave.
type SlaveStatus struct {
	Addr           string
	ID             int64 // 0 without a controller
	Acked, Sent    message.PhyOffset
	LagBytes       int64         `metric:"replica_lag_bytes" help:"on a master: bytes of the log that a connected slave has not reported"`
	Lag            time.Duration `metric:"replica_lag_seconds" help:"on a master: time since a lagging slave had the whole log"`
	InSync         bool
	Slow           bool `metric:"replica_slow" help:"on a master: 1 while a slave is kept out of the SyncStateSet for being slow"`
	BytesPerSecond int64
	// Silence is the longest time, lately or right now, in which it had data and reported no
	// progress.
	Silence time.Duration

	Busy        time.Duration `metric:"replica_busy_seconds_total" help:"on a master: time spent on sending the log to a slave, since it has connected"`
	FullBatches time.Duration `metric:"replica_full_batch_seconds_total" help:"on a master: time in which a full buffer waited for a slave; it shows how close the stream is to its limit"`
}

// Name returns the slave's broker id or, without a controller, its address.
func (s SlaveStatus) Name() string {
	if s.ID != 0 {
		return strconv.FormatInt(s.ID, 10)
	}
	return s.Addr
}

// Status returns the current state. Without a controller, a slave is in sync if it lags by less
// than haMaxGapNotInSync.
func (m *Master) Status() MasterStatus {
	m.mu.Lock()
	defer m.mu.Unlock()
	status := MasterStatus{InSync: max(1, m.set.inSync)} // without a controller, the set is empty
	now := time.Now()
	for _, c := range m.conns {
		if !c.started {
			continue
		}
		s := SlaveStatus{
			Addr:           c.conn.RemoteAddr().String(),
			ID:             c.id,
			Acked:          max(c.acked, c.from), // before its second report, a slave would seem to lack the whole log
			Sent:           message.PhyOffset(c.sent.Load()),
			BytesPerSecond: c.rate.perSecond(now),
			InSync:         slices.Contains(m.set.Members, c.id),
			Slow:           m.isSlow(c.id, now),
			Busy:           c.busy.Total(), FullBatches: c.fullBatches.Total(),
		}
		steadyNow := stagetime.Now()
		s.Silence = time.Duration(max(c.recentSilence(steadyNow), steadyNow-cmp.Or(c.awaitedSince.Load(), steadyNow)))
		s.LagBytes = int64(m.Store.Wrote() - s.Acked)
		if s.LagBytes > 0 {
			s.Lag = min(now.Sub(c.caughtUp), now.Sub(c.since))
		}
		if !m.protocol() && s.LagBytes < m.Config.HaMaxGapNotInSync {
			s.InSync = true
			status.InSync++
		}
		status.Slaves = append(status.Slaves, s)
	}
	return status
}

// rate counts bytes by calendar second. It is safe for concurrent use.
type rate struct {
	mu                sync.Mutex // guards the fields below; leaf
	second            int64      // Unix time
	current, previous int64      // bytes in that second and the one before
}

// add returns the bytes of the current second.
func (r *rate) add(now time.Time, n int) int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if second := now.Unix(); second != r.second {
		r.previous = r.current
		if second != r.second+1 {
			r.previous = 0
		}
		r.second = second
		r.current = 0
	}
	r.current += int64(n)
	return r.current
}

func (r *rate) perSecond(now time.Time) int64 {
	r.add(now, 0) // an idle connection must not keep showing its last busy second
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.previous
}
