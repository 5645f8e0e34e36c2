// Package harness runs whole brokers for the tests of package broker and of its parts. Start is the
// only way to get one. The rest are its options, clients, and the helpers that the tests of several
// packages share. A helper fails the test on an error.
//
// Only the tests in broker and in broker/tests use it. They import it with a dot, since nearly
// every line of theirs uses it. Package brokertest is for tests that need no sockets.
package harness

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
	"peregrine/wire"
)

// Broker is a whole broker in this process, over real sockets and a real or a simulated file
// system.
type Broker struct {
	*broker.Broker
	T       testing.TB
	Disk    sysio.FS
	Config  *config.Config // as of the start
	Options broker.Options // as the test has given them
	Logger  *slog.Logger
	Store   *store.Store

	Addr       string
	GRPCTarget string
	Admin      *Client     // nil unless an option says otherwise
	Controller *Controller // nil without AsReplica

	Fatal *atomic.Pointer[error] // the first error that was passed to Options.Fatal
	Log   *testutil.Log          // warnings and errors, unless the test has given a logger
	Began time.Time

	setup setup
	live  *config.Live
	ended bool
}

// Start starts a broker, which stops when the test ends. Without options it is a master on a new
// simulated disk, and serves Remoting on a free port.
func Start(t testing.TB, options ...Option) *Broker {
	t.Helper()
	s := setup{disk: faultfs.New(), dir: "/data"}
	Combine(options...)(&s)
	b := &Broker{T: t, Options: s.options, setup: s}
	if s.replica {
		b.Controller = &Controller{}
	}
	b.open(s.disk)
	for _, prepare := range s.afterStart {
		prepare(b)
	}
	return b
}

// Restart replaces the broker by a new one on disk, as the process does after Reopen. It adds
// the settings, which have the form key=value.
func (b *Broker) Restart(disk sysio.FS, settings ...string) {
	b.T.Helper()
	b.Shutdown()
	With(settings...)(&b.setup)
	b.open(disk)
}

func (b *Broker) open(disk sysio.FS) {
	b.T.Helper()
	if err := b.tryOpen(disk); err != nil {
		b.T.Fatal(err)
	}
}

// TryStart is Start for a broker whose recovery is expected to fail. It returns that error.
func TryStart(t testing.TB, options ...Option) error {
	s := setup{dir: "/data"}
	Combine(options...)(&s)
	return (&Broker{T: t, Options: s.options, setup: s}).tryOpen(s.disk)
}

func (b *Broker) tryOpen(disk sysio.FS) error {
	b.T.Helper()
	b.Disk = disk
	b.Config = b.loadSettings()
	b.Began = time.Now()
	b.ended = false
	b.Log = &testutil.Log{}
	warnings := slog.NewTextHandler(io.MultiWriter(testLog{b.T}, b.Log), &slog.HandlerOptions{Level: slog.LevelWarn})
	b.Logger = cmp.Or(b.Options.Logger, slog.New(warnings))
	if err := b.recoverStore(); err != nil {
		return err
	}
	if b.Controller != nil {
		b.Join(b.Controller.replication(b.T))
	}
	b.EnableGRPC(b.setup.endpoint)
	if !b.setup.closedPorts {
		b.OpenPorts()
	}
	return nil
}

func (b *Broker) loadSettings() *config.Config {
	b.T.Helper()
	args := []string{"storePathRootDir=" + b.setup.dir, "listenPort=10911", "brokerName=test", "brokerIP1=127.0.0.1",
		"maxHashSlotNum=1000", "maxIndexNum=20000"}
	if _, onHeap := b.Disk.(*faultfs.FS); onHeap {
		args = append(args, simulatedFiles(), "mappedFileSizeConsumeQueue=60000")
	}
	cfg, _, err := config.Load(append(args, b.setup.settings...), func(string) string { return "" }, os.ReadFile)
	if err != nil {
		b.T.Fatal(err)
	}
	// A test that cuts the power, or that expects a request to sync, needs records to stay
	// unsynced.
	cfg.LongerLossWindow = time.Duration(cfg.FlushCommitLogThoroughInterval) * time.Millisecond
	cfg.Resolve(config.ThisMachine())
	return cfg
}

func (b *Broker) recoverStore() error {
	b.T.Helper()
	st, err := store.Open(store.Options{FS: b.Disk, Config: b.Config, Logger: b.Logger, KV: pebbledb.Open, Now: clockOf(b.Disk)})
	if err != nil {
		b.T.Fatal(err)
	}
	b.Store = st
	fatal := &atomic.Pointer[error]{}
	b.Fatal = fatal

	b.live = config.NewLive(b.Config, nil)
	o := b.Options
	o.Config = b.live
	o.FS = b.Disk
	o.Network = cmp.Or(o.Network, testutil.NetworkOf(b.T))
	o.Store = st
	o.Addr = "127.0.0.1:10911"
	o.StoreHost = netip.MustParseAddrPort(o.Addr)
	o.Logger = b.Logger
	o.Fatal = func(err error) { fatal.CompareAndSwap(nil, &err) }
	b.Broker, err = broker.New(o)
	if err != nil {
		b.T.Fatal(err)
	}
	if err = b.Recover(st.Recovery()); err != nil {
		b.AbortRecovery()
		_ = st.Close(false)
	}
	return err
}

// OpenPorts completes a start WithClosedPorts.
func (b *Broker) OpenPorts() {
	b.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	namesrvAddr := ""
	if b.Options.Nameserver != nil {
		namesrvAddr = "127.0.0.1:0"
	}
	if err := b.Start(ctx, "127.0.0.1:0", "127.0.0.1:0", namesrvAddr); err != nil {
		b.T.Fatal(err)
	}
	b.T.Cleanup(b.ShutdownWithoutSlaves)
	b.Addr = b.Gateway().Bound(frontend.PortBroker).String()
	b.GRPCTarget = b.Gateway().Bound(frontend.PortGRPC).String()
	if b.setup.dialAdmin != nil {
		b.Admin = b.setup.dialAdmin(b)
	}
}

// ShutdownWithoutSlaves is Shutdown with a short slaveTimeout. At the end of a test, the slaves
// have usually stopped already, and their master would wait three seconds for them.
func (b *Broker) ShutdownWithoutSlaves() {
	if !b.ended && b.Controller != nil {
		if _, err := b.live.Change(map[string]string{"slaveTimeout": "10"}, func([]config.Change) {}); err != nil {
			b.T.Errorf("shorten slaveTimeout: %v", err)
		}
	}
	b.Shutdown()
}

// Shutdown ends the broker as SIGTERM does. It may be called twice.
func (b *Broker) Shutdown() (clean bool) {
	if b.ended {
		return false
	}
	clean = b.ShutdownUnchecked(false)
	// Any test can meet a request that forgets its views, so every test checks for that.
	if clean && strings.Contains(b.Log.String(), "commitlog file is still pinned") {
		b.T.Errorf("a request has not released its views of messages:\n%s", b.Log.String())
	}
	return clean
}

// ShutdownUnchecked is Shutdown without the check for views. With keepsPorts, the broker stops as
// for a change of role, and the ports close only after the store.
func (b *Broker) ShutdownUnchecked(keepsPorts bool) (clean bool) {
	b.ended = true
	stop := b.Stop
	if keepsPorts {
		stop = b.StopForReplacement
		defer b.Gateway().Stop(0)
	}
	clean = stop(5 * time.Second)
	if err := b.Store.Close(clean); err != nil && b.Fatal.Load() == nil {
		b.T.Errorf("close the store: %v", err)
	}
	return clean
}

// Connect opens a Remoting connection with JSON headers.
func (b *Broker) Connect() *Client {
	b.T.Helper()
	return Dial(b.T, b.Addr, wire.EncodingJSON)
}

// ConnectWithTopic returns the broker and a new connection, over which it has created the topic T.
func (b *Broker) ConnectWithTopic() (*Broker, *Client) {
	b.T.Helper()
	c := b.Connect()
	c.CreateTopic("T", 1)
	return b, c
}

// Settle waits until everything sent is visible.
func (b *Broker) Settle() {
	b.T.Helper()
	end := b.Store.Wrote()
	testutil.EventuallyWithin(b.T, 20*time.Second, "dispatch", func() bool { return b.Dispatched() >= end })
	b.awaitLightQueues()
}

// awaitLightQueues waits until the light message queues have all that is confirmed.
func (b *Broker) awaitLightQueues() {
	b.T.Helper()
	testutil.Eventually(b.T, "the light message queues", func() bool { return b.Stats().Light.BehindBytes == 0 })
}

// DispatchLag returns the number of bytes that are confirmed but not yet dispatched.
func (b *Broker) DispatchLag() int64 { return max(0, int64(b.Store.Confirmed()-b.Dispatched())) }

// FillLedger leaves 1/32 of the free state, as several large tables would.
func (b *Broker) FillLedger() {
	for _, k := range []budget.Kind{budget.Caches, budget.Modes, budget.Locks, budget.SlaveOffsets, budget.PullPositions} {
		pool := b.Gateway().Ledgers().Open(k)
		pool.SetUsed(pool.Limit())
	}
}

// testLog writes a broker's warnings into the test's log.
type testLog struct{ t testing.TB }

func (l testLog) Write(line []byte) (int, error) {
	l.t.Logf("%s", strings.TrimRight(string(line), "\n"))
	return len(line), nil
}

// OffsetOf returns the log offset of a message, once it is in its queue.
func (b *Broker) OffsetOf(topic string, id message.QueueID, offset message.QueueOffset) int64 {
	b.T.Helper()
	q := b.Store.Queue(topic, id)
	testutil.Eventually(b.T, "dispatch", func() bool { return q.Max() > offset })
	u, err := q.UnitAt(offset)
	if err != nil {
		b.T.Fatal(err)
	}
	return int64(u.Phy)
}

// MessageBytes returns the size of the records in the log, without those of the state log.
func (b *Broker) MessageBytes() (n int64) {
	for r := b.Store.Records(b.Store.MinPhy()); r.Next(b.Store.Wrote()); {
		if string(r.View.Topic) != message.StateLogTopic {
			n += int64(r.View.Size)
		}
	}
	return n
}

// Progress lists "group topic ready+inFlight" for every subscription.
func (b *Broker) Progress() string {
	var lines []string
	list, _ := b.Monitor().Progress(nil)
	for _, p := range list {
		lines = append(lines, fmt.Sprintf("%s %s %d+%d", p.Group, p.Topic, p.Ready, p.InFlight))
	}
	return strings.Join(lines, ", ")
}
