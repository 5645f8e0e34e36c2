package broker

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/kv/pebbledb"
	"peregrine/wire"
)

// testBroker is a whole broker in this process, over real sockets and a real or a simulated file
// system.
type testBroker struct {
	*Broker
	t       testing.TB
	Disk    sysio.FS
	Config  *config.Config // as of the start
	Options Options        // as the test has given them
	Logger  *slog.Logger
	store   *store.Store

	addr       string
	grpcAddr   string
	admin      *testClient     // nil unless an option says otherwise
	Controller *testController // nil without AsReplica

	fatal *atomic.Pointer[error] // the first error that was passed to Options.Fatal
	lines *testutil.Log          // warnings and errors, unless the test has given a logger
	began time.Time

	setup setup
	ended bool
}

// Start starts a broker, which stops when the test ends. Without options it is a master on a new
// simulated disk, and serves Remoting on a free port.
func Start(t testing.TB, options ...Option) *testBroker {
	t.Helper()
	s := setup{disk: faultfs.New(), dir: "/data"}
	Combine(options...)(&s)
	b := &testBroker{t: t, Options: s.options, setup: s}
	if s.replica {
		b.Controller = &testController{}
	}
	b.open(s.disk)
	for _, prepare := range s.afterStart {
		prepare(b)
	}
	return b
}

// restart replaces the broker by a new one on disk, as the process does after Reopen.
func (b *testBroker) restart(disk sysio.FS) {
	b.t.Helper()
	b.stop()
	b.open(disk)
}

func (b *testBroker) open(disk sysio.FS) {
	b.t.Helper()
	b.Disk = disk
	b.Config = b.loadSettings()
	b.began = time.Now()
	b.ended = false
	b.lines = &testutil.Log{}
	warnings := slog.NewTextHandler(io.MultiWriter(testLog{b.t}, b.lines), &slog.HandlerOptions{Level: slog.LevelWarn})
	b.Logger = cmp.Or(b.Options.Logger, slog.New(warnings))
	b.recoverStore()
	if b.Controller != nil {
		b.Join(b.Controller.replication(b.t))
	}
	b.EnableGRPC(b.setup.endpoint)
	if !b.setup.closedPorts {
		b.OpenPorts()
	}
}

func (b *testBroker) loadSettings() *config.Config {
	b.t.Helper()
	args := []string{"storePathRootDir=" + b.setup.dir, "listenPort=10911", "brokerName=test", "brokerIP1=127.0.0.1",
		"maxHashSlotNum=1000", "maxIndexNum=20000"}
	if _, onHeap := b.Disk.(*faultfs.FS); onHeap { // zeroing the default 1 GiB segment would take seconds
		args = append(args, "mappedFileSizeCommitLog=16777216", "mappedFileSizeConsumeQueue=60000")
	}
	cfg, _, err := config.Load(append(args, b.setup.settings...), func(string) string { return "" }, os.ReadFile)
	if err != nil {
		b.t.Fatal(err)
	}
	cfg.Resolve(config.ThisMachine())
	return cfg
}

func (b *testBroker) recoverStore() {
	b.t.Helper()
	st, err := store.Open(store.Options{FS: b.Disk, Config: b.Config, Logger: b.Logger, KV: pebbledb.Open, Now: clockOf(b.Disk)})
	if err != nil {
		b.t.Fatal(err)
	}
	b.store = st
	fatal := &atomic.Pointer[error]{}
	b.fatal = fatal

	o := b.Options
	o.Config = config.NewLive(b.Config, nil)
	o.FS = b.Disk
	o.Store = st
	o.Addr = "127.0.0.1:10911"
	o.StoreHost = netip.MustParseAddrPort(o.Addr)
	o.Logger = b.Logger
	o.Fatal = func(err error) { fatal.CompareAndSwap(nil, &err) }
	b.Broker, err = New(o)
	if err != nil {
		b.t.Fatal(err)
	}
	if err := b.Recover(st.Recovery()); err != nil {
		b.t.Fatal(err)
	}
}

// OpenPorts completes a start WithClosedPorts.
func (b *testBroker) OpenPorts() {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	namesrvAddr := ""
	if b.Options.Nameserver != nil {
		namesrvAddr = "127.0.0.1:0"
	}
	if err := b.Start(ctx, "127.0.0.1:0", "127.0.0.1:0", namesrvAddr); err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { b.stop() })
	b.addr = b.Gateway().Bound(frontend.PortBroker).String()
	b.grpcAddr = b.Gateway().Bound(frontend.PortGRPC).String()
	if b.setup.dialAdmin != nil {
		b.admin = b.setup.dialAdmin(b)
	}
}

// stop ends the broker as SIGTERM does. It may be called twice.
func (b *testBroker) stop() (clean bool) {
	if b.ended {
		return false
	}
	b.ended = true
	clean = b.Stop(5 * time.Second)
	if err := b.store.Close(clean); err != nil && b.fatal.Load() == nil {
		b.t.Errorf("close the store: %v", err)
	}
	return clean
}

// Connect opens a Remoting connection with JSON headers.
func (b *testBroker) Connect() *testClient {
	b.t.Helper()
	return dial(b.t, b.addr, wire.EncodingJSON)
}

// ConnectWithTopic returns the broker and a new connection, over which it has created the topic T.
func (b *testBroker) ConnectWithTopic() (*testBroker, *testClient) {
	b.t.Helper()
	c := b.Connect()
	c.createTopic("T", 1)
	return b, c
}

// settle waits until everything sent is visible.
func (b *testBroker) settle() {
	b.t.Helper()
	end := b.store.Wrote()
	testutil.EventuallyWithin(b.t, 20*time.Second, "dispatch", func() bool { return b.Dispatched() >= end })
	b.awaitLightQueues()
}

// awaitLightQueues waits until the light message queues have all that is confirmed.
func (b *testBroker) awaitLightQueues() {
	b.t.Helper()
	testutil.Eventually(b.t, "the light message queues", func() bool { return b.Stats().Light.BehindBytes == 0 })
}

// dispatchLag returns the number of bytes that are confirmed but not yet dispatched.
func (b *testBroker) dispatchLag() int64 { return max(0, int64(b.store.Confirmed()-b.Dispatched())) }
