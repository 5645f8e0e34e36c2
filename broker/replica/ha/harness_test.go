package ha

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/storetest"
	"peregrine/wire"
)

const segment = 16 << 10

var (
	syncMaster   = []string{"brokerRole=SYNC_MASTER", "inSyncReplicas=2"}
	classicSlave = []string{"brokerRole=SLAVE", "brokerId=1"}
	elected      = []string{"enableControllerMode=true", "controllerAddr=127.0.0.1:1"}
)

// node is a store with its engine, on a simulated disk.
type node struct {
	Options
	t        testing.TB
	disk     *faultfs.FS
	master   *Master
	slave    *Slave
	reopened chan struct{}
}

func newNode(t testing.TB, role []string, settings ...string) *node {
	args := slices.Concat([]string{"storePathRootDir=/data", "brokerName=test", "brokerIP1=127.0.0.1", "messageIndexEnable=false",
		fmt.Sprint("mappedFileSizeCommitLog=", segment), "mappedFileSizeConsumeQueue=2000", "flushDiskType=ASYNC_FLUSH"}, role, settings)
	cfg, _, err := config.Load(args, func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	cfg.LongerLossWindow = time.Hour // so that a power cut finds unsynced records
	n := &node{t: t, disk: faultfs.New(), Options: Options{Config: cfg, Logger: slog.New(slog.DiscardHandler)}}
	n.open()
	t.Cleanup(n.close)
	return n
}

func (n *node) open() {
	var err error
	n.Store, err = store.Open(store.Options{FS: n.disk, Config: n.Config})
	testutil.Must(n.t, err)
	n.Engine, err = engine.New(n.Store, n.Config, engine.Options{})
	testutil.Must(n.t, err)
	testutil.Must(n.t, n.Engine.Start())
	if n.Config.EnableControllerMode {
		n.Epochs, err = OpenEpochs(n.disk, n.Config.EpochFile())
		testutil.Must(n.t, err)
	}
	n.reopened = make(chan struct{})
}

func (n *node) stop() {
	if n.slave != nil {
		n.slave.Stop()
	}
	if n.master != nil {
		n.master.Stop(time.Time{})
	}
	n.slave, n.master = nil, nil
}

func (n *node) close() {
	n.stop()
	testutil.Must(n.t, n.Store.Close(n.Engine.Stop(time.Now().Add(time.Minute)) == nil))
}

func (n *node) reopen() {
	n.close()
	n.open()
}

// lead starts a master and returns the address of its HA port.
func (n *node) lead(change ...func(*MasterOptions)) string {
	n.stop()
	listener, err := sysio.Listen(testutil.NetworkOf(n.t), "127.0.0.1:0")
	testutil.Must(n.t, err)
	o := MasterOptions{Options: n.Options, Listener: listener, FS: n.disk, OnSetSize: func(int) {}}
	for _, f := range change {
		f(&o)
	}
	n.master, err = StartMaster(o)
	testutil.Must(n.t, err)
	return listener.Addr().String()
}

func (n *node) follow(id int64, u Upstream) {
	n.stop()
	reopened := n.reopened
	n.slave = StartSlave(SlaveOptions{Options: n.Options, ID: id, Reopen: func() { close(reopened) },
		Find: func(context.Context) (Upstream, error) { return u, nil }})
}

// followAfterReset follows a master that makes the node reopen its store first.
func (n *node) followAfterReset(id int64, u Upstream) {
	n.t.Helper()
	n.follow(id, u)
	select {
	case <-n.reopened:
	case <-time.After(time.Minute):
		n.t.Fatalf("no reset: %v", n.slave.Status().Err)
	}
	n.reopen()
	n.follow(id, u)
}

// put appends count messages to two queues of topic T and returns the end of the log.
func (n *node) put(count int, body string) (end message.PhyOffset) {
	n.t.Helper()
	for i := range count {
		id := message.QueueID(i % 2)
		batch := []store.Message{{Record: storetest.NewRecord("T", id, body), Queue: n.Store.Queue("T", id).Sequence()}}
		end = n.Store.Append(batch)
		testutil.Must(n.t, batch[0].Err)
		n.Engine.Gate().Appended(end)
		n.Engine.WakeDispatcher()
	}
	return end
}

// wait is Gate.Wait, but also waits for slaves that have yet to connect.
func (n *node) wait(end message.PhyOffset, limit time.Duration) error {
	deadline := time.Now().Add(limit)
	gate := n.Engine.Gate()
	for {
		if err := gate.Wait(end, deadline, deadline); err != nil || gate.Acked() >= end {
			return err
		}
		if time.Now().After(deadline) {
			return engine.ErrSlaveTimeout
		}
		time.Sleep(time.Millisecond)
	}
}

func (n *node) expectAck(end message.PhyOffset) {
	n.t.Helper()
	testutil.Must(n.t, n.wait(end, time.Minute))
}

func (n *node) expectNoAck(end message.PhyOffset) {
	n.t.Helper()
	if err := n.wait(end, 100*time.Millisecond); !errors.Is(err, engine.ErrSlaveTimeout) || n.Engine.Gate().Acked() >= end {
		n.t.Fatalf("offset %d is acknowledged: %v", end, err)
	}
}

func (n *node) log(from message.PhyOffset) (all []byte) {
	for end := n.Store.Wrote(); from+message.PhyOffset(len(all)) < end; {
		var err error
		all, err = n.Store.CommitLog().ReadAtMost(all, from+message.PhyOffset(len(all)), segment)
		testutil.Must(n.t, err)
	}
	return all
}

// expectCopy waits until n has the master's log from its own start on, and the same units.
func (n *node) expectCopy(master *node) {
	n.t.Helper()
	end := master.Store.Wrote()
	for _, each := range []*node{master, n} {
		if err := each.Engine.WaitDispatched(end, time.Now().Add(time.Minute)); err != nil {
			n.t.Fatalf("dispatched to %d of %d: %v; slave: %v", each.Engine.Dispatched(), end, err, n.slave.Status().Err)
		}
	}
	if from := n.Store.MinPhy(); !bytes.Equal(n.log(from), master.log(from)) {
		n.t.Fatalf("the logs differ after offset %d", from)
	}
	for id := range message.QueueID(2) {
		own, theirs := n.Store.Queue("T", id), master.Store.Queue("T", id)
		if own.Max() != theirs.Max() || own.Next() != theirs.Next() {
			n.t.Fatalf("queue %d ends at %d (next %d), on the master at %d (next %d)",
				id, own.Max(), own.Next(), theirs.Max(), theirs.Next())
		}
		for at := max(own.Min(), theirs.Min()); at < own.Max(); at++ {
			got, err := own.UnitAt(at)
			want, wantErr := theirs.UnitAt(at)
			if err != nil || wantErr != nil || got != want {
				n.t.Fatalf("unit %d of queue %d is %v (%v), on the master %v (%v)", at, id, got, err, want, wantErr)
			}
		}
	}
}

func (n *node) expectError(part string) {
	n.t.Helper()
	testutil.Eventually(n.t, "an error with "+part, func() bool {
		err := n.slave.Status().Err
		return err != nil && strings.Contains(err.Error(), part)
	})
}

// trim deletes the oldest files of the log.
func (n *node) trim(files int) {
	testutil.Must(n.t, n.Engine.WaitDurable(n.Store.Wrote(), time.Time{}))
	testutil.Must(n.t, n.Engine.WaitDispatched(n.Store.Wrote(), time.Time{}))
	for range files {
		deleted, err := n.Store.CommitLog().DeleteOldest(false)
		testutil.Must(n.t, err)
		deleted.Close()
	}
}

// peer is a slave whose reports the test chooses.
type peer struct {
	net.Conn
	t testing.TB
	p protocol
}

func connect(t testing.TB, addr string, id int64) *peer {
	return connectWith(t, addr, slaveHello{id: id})
}

func connectWith(t testing.TB, addr string, hello slaveHello) *peer {
	conn, err := sysio.Dial(t.Context(), testutil.NetworkOf(t), addr)
	testutil.Must(t, err)
	t.Cleanup(func() { conn.Close() })
	testutil.Must(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	p := &peer{conn, t, hello.id != 0}
	if p.p {
		_, err = conn.Write(hello.encode())
		testutil.Must(t, err)
		_, err = readMasterHello(conn)
		testutil.Must(t, err)
	}
	return p
}

func (p *peer) report(end message.PhyOffset) {
	_, err := p.Write(p.p.appendReport(nil, end))
	testutil.Must(p.t, err)
}

// controller decides as the real one does.
type controller struct {
	mu      sync.Mutex
	group   Group
	master  *Master
	asked   int
	respond func() error // if set, its result replaces the response after a change was made
	down    bool
}

func (c *controller) AlterSyncStateSet(_ context.Context, masterEpoch, setEpoch int32, members []int64) (int32, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch c.asked++; {
	case c.down:
		return 0, errors.New("no response")
	case masterEpoch != c.group.Epoch:
		return 0, wire.NewError(wire.ResponseControllerFencedMasterEpoch, "")
	case setEpoch != c.group.SetEpoch:
		return 0, wire.NewError(wire.ResponseControllerFencedSyncStateSetEpoch, "")
	case slices.Contains(members, 99):
		return 0, wire.NewError(wire.ResponseControllerInvalidReplicas, "")
	}
	c.group.Members = members
	c.group.SetEpoch++
	if c.respond != nil {
		return 0, c.respond()
	}
	return c.group.SetEpoch, nil
}

func (c *controller) Refresh() {}

func (c *controller) with(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

// elect makes n the master of a new epoch.
func (c *controller) elect(n *node, id int64) (addr string) {
	var g Group
	c.with(func() {
		c.group = Group{Self: id, Epoch: c.group.Epoch + 1, Members: []int64{id}, SetEpoch: c.group.SetEpoch + 1}
		g = c.group
	})
	addr = n.lead(func(o *MasterOptions) { o.Group, o.Controller = g, c })
	c.master = n.master
	testutil.Must(n.t, n.Engine.WaitDispatched(n.Store.Wrote(), time.Now().Add(time.Minute)))
	return addr
}

func (c *controller) expectMembers(t testing.TB, members ...int64) {
	t.Helper()
	testutil.Eventually(t, fmt.Sprint("the set ", members), func() (ok bool) {
		c.with(func() { ok = slices.Equal(c.group.Members, members) })
		return ok
	})
}

func (c *controller) expectRequests(t testing.TB, more int) {
	t.Helper()
	var want int
	c.with(func() { want = c.asked + more })
	testutil.Eventually(t, "requests to the controller", func() (ok bool) {
		c.with(func() { ok = c.asked >= want })
		return ok
	})
}
