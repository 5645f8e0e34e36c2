// Package controller elects the masters of broker groups. It speaks the protocol of Apache
// RocketMQ's controller (ControllerManager), so it also serves Apache's brokers and mqadmin, but it
// replicates its state with hashicorp/raft instead of DLedger.
//
// The replicated state, in state.go, holds the replicas, the master and the SyncStateSet of each
// group. Liveness is local to each controller. The leader turns what it sees into commands, which
// are checked when they are applied. Reads pass through the log too, so a deposed leader cannot
// respond from stale state.
//
// One port serves Remoting and Raft, with a goroutine per connection.
package controller

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"peregrine/internal/config"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Options configures a Controller.
type Options struct {
	Config *config.Config // the keys of config.ControllerConfig
	// Listener is a TCP listener on Config.ControllerAddrToListen. Start takes ownership of it.
	Listener       net.Listener
	TLS            *tlsconfig.Server // nil if TLS is disabled
	Security       client.Security   // of the connections to peers and brokers
	MaxConnections int               // accepted at a time
	Logger         *slog.Logger
	// Fatal is called if the controller cannot create its Raft log after Start has returned.
	Fatal func(error)
}

// Controller is one member of a group of controllers. It is safe for concurrent use.
type Controller struct {
	options    Options
	logger     *slog.Logger
	raftLogger hclog.Logger
	listener   net.Listener
	self       string
	peers      []config.ControllerPeer // including this one
	ids        []string                // of peers, sorted
	allowed    []netip.Prefix
	dir        string
	lock       io.Closer

	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	// raft is nil until the controller has joined its group. The three fields below are set before
	// it.
	raft      atomic.Pointer[raft.Raft]
	store     *logStore
	transport *transport
	floor     position
	waiting   atomic.Pointer[error] // why it has not joined

	state    state
	liveness *liveness

	unclean, notifies atomic.Bool // settings
	suspecting        atomic.Bool
	elections         atomic.Uint64
	warned            atomic.Int64 // Unix time of the last warnRarely

	woken                   chan struct{} // for supervise
	accepted                chan net.Conn // for Raft
	listings, notifications chan struct{} // semaphores

	mu          sync.Mutex // guards the rest; leaf
	conns       map[*conn]bool
	peerConns   map[string][]*conn // accepted Raft connections by peer, the oldest first
	unreachable map[raft.ServerID]bool
	notifying   map[string]*context.CancelFunc // by brokerName
}

// Start opens the controller's directory and serves its port. It does not wait for peers. The
// caller must call Stop, unless there is an error.
func Start(o Options) (*Controller, error) {
	cfg := o.Config
	c := &Controller{
		options: o, logger: o.Logger, listener: o.Listener, self: cfg.ControllerDLegerSelfId, liveness: newLiveness(),
		dir:   filepath.Join(cfg.ControllerDir(), "raft-"+cfg.ControllerDLegerSelfId),
		woken: make(chan struct{}, 1), accepted: make(chan net.Conn),
		listings: make(chan struct{}, listingsMax), notifications: make(chan struct{}, notificationsMax),
		conns: map[*conn]bool{}, peerConns: map[string][]*conn{}, unreachable: map[raft.ServerID]bool{},
		notifying: map[string]*context.CancelFunc{},
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.state.groups, c.state.changed = map[string]*group{}, c.wake
	c.unclean.Store(cfg.EnableElectUncleanMaster)
	c.notifies.Store(cfg.NotifyBrokerRoleChanged)
	c.peers, _ = cfg.ControllerPeers() // config has checked both
	c.allowed, _ = cfg.ControllerAllowPrefixes()
	for _, p := range c.peers {
		c.ids = append(c.ids, p.ID)
	}
	slices.Sort(c.ids)
	intercepted := hclog.NewInterceptLogger(&hclog.LoggerOptions{Output: io.Discard, Level: hclog.Off})
	intercepted.RegisterSink(raftSink{c})
	c.raftLogger = intercepted

	joined, err := c.prepareDir()
	if joined {
		err = c.open()
	}
	if err != nil {
		c.Stop()
		return nil, fmt.Errorf("controller directory %s: %w", c.dir, err)
	}
	if !joined {
		c.tasks.Go(c.join)
	}
	c.tasks.Go(c.accept)
	c.tasks.Go(c.keepTime)
	c.tasks.Go(c.supervise)
	return c, nil
}

// Stop closes the port and the directory. If this controller leads, the others notice and elect a
// new leader at once. Stop may be called more than once, but not concurrently.
func (c *Controller) Stop() {
	c.cancel()
	_ = c.listener.Close()
	c.mu.Lock()
	for conn := range c.conns {
		_ = conn.socket.Close()
	}
	c.mu.Unlock()
	shutDown := func() {
		if r := c.raft.Load(); r != nil {
			_ = r.Shutdown().Error()
		}
	}
	shutDown()
	c.tasks.Wait()
	shutDown() // join may have finished meanwhile
	if c.store != nil {
		_ = c.store.Close()
	}
	if c.lock != nil {
		_ = c.lock.Close()
	}
}

// Addr returns the address that the controller listens on.
func (c *Controller) Addr() string { return c.listener.Addr().String() }

// Status is a controller's view of its group.
type Status struct {
	LeaderID  string // empty if none is known
	Leader    bool   `metric:"controller_leader" help:"1 if this controller leads its group"`
	Term      uint64 `metric:"controller_term" help:"Raft term, which rises when the controllers elect their leader"`
	Elections uint64 `metric:"controller_elections_total" help:"masters that this controller has elected"`
}

// Status never blocks.
func (c *Controller) Status() Status {
	s := Status{Elections: c.elections.Load()}
	if r := c.raft.Load(); r != nil {
		_, leader := r.LeaderWithID()
		s.LeaderID = string(leader)
		s.Leader = r.State() == raft.Leader
		s.Term = r.CurrentTerm()
	}
	return s
}

// Err returns why the controller knows no leader or cannot write its log, or nil.
func (c *Controller) Err() error {
	if c.raft.Load() != nil {
		if err := c.store.failure.Load(); err != nil {
			return *err
		}
	} else if err := c.waiting.Load(); err != nil {
		return *err
	}
	if c.Status().LeaderID == "" {
		return errors.New("the controllers have no leader; a majority of them must be running")
	}
	return nil
}

// submit commits and applies a command. After CONTROLLER_NOT_LEADER, the next leader may still
// apply it.
func (c *Controller) submit(cmd *command) result {
	data, _ := json.Marshal(cmd)
	var future raft.ApplyFuture
	if err := c.commit(func(r *raft.Raft) raft.Future { future = r.Apply(data, ioTimeout); return future }); err != nil {
		return result{err: err}
	}
	return future.Response().(result)
}

// barrier returns once the state holds everything that was committed before the call. It writes an
// empty entry, because VerifyLeader also counts responses that were sent before a pause.
func (c *Controller) barrier() *wire.Error {
	return c.commit(func(r *raft.Raft) raft.Future { return r.Barrier(ioTimeout) })
}

func (c *Controller) commit(propose func(*raft.Raft) raft.Future) *wire.Error {
	r, err := c.raft.Load(), raft.ErrNotLeader
	if r != nil && c.ctx.Err() == nil {
		// A future that is waiting for the state machine at shutdown never completes.
		future, done := propose(r), make(chan error, 1)
		go func() { done <- future.Error() }()
		select {
		case err = <-done:
		case <-c.ctx.Done():
		}
	}
	if err != nil {
		return reject(wire.ResponseControllerNotLeader, "controller %s: %v; the leader is %s", c.self, err,
			cmp.Or(c.Status().LeaderID, "unknown"))
	}
	return nil
}

// warnRarely logs at most one warning a second, for events that clients can cause.
func (c *Controller) warnRarely(message string, args ...any) {
	if now := time.Now().Unix(); c.warned.Swap(now) != now {
		c.logger.Warn(message, args...)
	}
}

// raftSink passes Raft's log on. Only its errors are of interest to an operator.
type raftSink struct{ c *Controller }

func (s raftSink) Accept(_ string, level hclog.Level, message string, args ...any) {
	switch {
	case s.c.ctx.Err() != nil:
	case level >= hclog.Error:
		s.c.warnRarely("error in Raft", "message", message, "details", strings.TrimSpace(fmt.Sprintln(args...)))
	case s.c.logger.Enabled(s.c.ctx, slog.LevelDebug):
		s.c.logger.Debug("event in Raft", "message", message, "details", strings.TrimSpace(fmt.Sprintln(args...)))
	}
}

// sleep waits for d and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
