package broker

import (
	"errors"
	"fmt"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// waitMax is a timeout that only a failing test reaches.
const waitMax = 30 * time.Second

const syncFlush = "flushDiskType=SYNC_FLUSH"

// writeModes runs a test with a mapped log and with pwrite.
func writeModes(t *testing.T, run func(t *testing.T, settings ...string)) {
	for _, form := range []string{"writeWithoutMmap=false", "writeWithoutMmap=true"} {
		t.Run(form, func(t *testing.T) { run(t, syncFlush, smallFiles, form) })
	}
}

const logSyncs = faultfs.OpSyncRange | faultfs.OpDatasync | faultfs.OpSync

// firstFile is the first segment. Faults are limited to it because prewriting syncs the later ones.
const firstFile = "00000000000000000000"

// newGate returns a gate that opens when the test ends. Call it after Start, so that a failed
// test does not hang in the broker's shutdown.
func newGate(t testing.TB) *faultfs.Gate {
	gate := faultfs.NewGate()
	t.Cleanup(gate.Open)
	return gate
}

// The send that creates its topic is served by a control worker.
func TestFirstSendToATopicWaitsForTheSync(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(syncFlush, smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.mustSend(sendHeader("Old", 0, ""), []byte("x"))
	gate := newGate(t)
	fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: gate})
	c.write(wire.AppendSendRequestV2(nil, c.Encoding, c.next(), 0, sendHeader("New", 0, ""), []byte("x")))
	testutil.Eventually(t, "the append", func() bool { return b.store.Wrote() > b.store.Flushed() })
	if cmd, err := c.ReadCommand(200 * time.Millisecond); err == nil {
		t.Fatalf("acknowledged before the sync: code %d", cmd.Code)
	}
	gate.Open()
	if cmd := c.receive(); cmd.Code != 0 {
		t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
	}
}

func TestFlushModeChangesAtRunTime(t *testing.T) {
	t.Parallel()
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(smallFiles, "flushIntervalCommitLog=60000", "flushCommitLogThoroughInterval=60000"))
	c, admin := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	c.mustSend(sendHeader("T", 0, ""), []byte("first"))
	admin.expectReply(0, wire.RequestUpdateBrokerConfig, nil, syncFlush)
	c.mustSend(sendHeader("T", 0, ""), []byte("synced"))
	flushed := b.store.Flushed()
	admin.drain("T", 0, 0, 2)
	if int64(flushed) <= b.offsetOf("T", 0, 1) {
		t.Fatal("acknowledged before the sync")
	}

	gate := newGate(t)
	remove := fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: gate})
	c.write(wire.AppendSendRequestV2(nil, c.Encoding, c.next(), 0, sendHeader("T", 0, ""), []byte("waits")))
	gate.Await(t, 1)
	testutil.Eventually(t, "a record that is not visible", func() bool { return b.store.Wrote() > b.store.Confirmed() })
	if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
		t.Fatalf("acknowledged before the sync: code %d", cmd.Code)
	}
	admin.expectReply(0, wire.RequestUpdateBrokerConfig, nil, "flushDiskType=ASYNC_FLUSH")
	if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
		t.Fatalf("a send from before the change is acknowledged without its sync: code %d", cmd.Code)
	}
	remove()
	gate.Open()
	c.expectCode(wire.ResponseSuccess)
	testutil.Eventually(t, "ASYNC_FLUSH", b.engine.Gate().Immediate)
	fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: newGate(t)})
	c.mustSend(sendHeader("T", 0, ""), []byte("not synced"))
	admin.drain("T", 0, 2, 2)

	// What consumers have seen stays visible, although it is still not synced.
	confirmed := b.store.Confirmed()
	admin.expectReply(0, wire.RequestUpdateBrokerConfig, nil, syncFlush)
	if b.store.Confirmed() < confirmed {
		t.Errorf("the confirmed offset went back from %d to %d", confirmed, b.store.Confirmed())
	}
}

func TestFlushModeChangesUnderLoad(t *testing.T) {
	t.Parallel()
	b := Start(t, With(smallFiles, "flushIntervalCommitLog=60000", "flushCommitLogThoroughInterval=60000"))
	load, c := dial(t, b.addr, wire.EncodingBinary), dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 2)
	const rounds, burst = 50, 20
	for range rounds {
		for _, mode := range []string{syncFlush, "flushDiskType=ASYNC_FLUSH"} {
			for range burst {
				load.write(wire.AppendSendRequestV2(nil, load.Encoding, load.next(), 0, sendHeader("T", 1, ""), []byte("load")))
			}
			c.expectReply(0, wire.RequestUpdateBrokerConfig, nil, mode)
			at := offsetOf(t, c.send(sendHeader("T", 0, ""), []byte("probe")))
			if mode == syncFlush && int64(b.store.Flushed()) <= at {
				t.Fatal("acknowledged before the sync")
			}
			for range burst {
				load.expectCode(wire.ResponseSuccess)
			}
		}
	}
	c.drain("T", 1, 0, 2*rounds*burst)
}

// A send is acknowledged and visible only after a sync that started after it was written.
func TestSyncFlushRespondsAfterTheSync(t *testing.T) {
	writeModes(t, func(t *testing.T, settings ...string) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
		c, reader := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
		c.mustSend(sendHeader("Sync", 0, ""), []byte("before"))
		c.drain("Sync", 0, 0, 1)

		gate := newGate(t)
		defer fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: gate, Times: 1})()
		c.write(wire.AppendSendRequestV2(nil, c.Encoding, c.next(), 0, sendHeader("Sync", 0, ""), []byte("held")))
		gate.Await(t, 1) // the sync of this send is under way
		if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
			t.Fatalf("acknowledged before the sync ended: code %d", cmd.Code)
		}
		if cmd := reader.pull(pullHeader("Sync", 0, 1, "*")); wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Fatalf("visible before the sync ended: code %d", cmd.Code)
		}
		// A sync does not cover bytes written while it runs.
		later := dial(t, b.addr, wire.EncodingJSON)
		second := newGate(t)
		defer fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: second, Times: 1})()
		later.write(wire.AppendSendRequestV2(nil, later.Encoding, later.next(), 0, sendHeader("Sync", 0, ""), []byte("later")))
		testutil.Eventually(t, "both sends to await the sync",
			func() bool { return b.store.Wrote() > b.store.Flushed() && b.server.Stats().WaitingForSync >= 2 })
		gate.Open()
		if cmd := c.receive(); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
		second.Await(t, 1)
		if cmd, err := later.ReadCommand(100 * time.Millisecond); err == nil {
			t.Fatalf("acknowledged by a sync that started too early: code %d", cmd.Code)
		}
		second.Open()
		if cmd := later.receive(); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
		if got := fmt.Sprint(reader.drain("Sync", 0, 0, 3)); got != "[before held later]" {
			t.Errorf("got %s", got)
		}
	})
}

// One-way sends and sends with WAIT=false request the sync that makes them visible, without any
// other traffic.
func TestUnwaitedSendsBecomeVisible(t *testing.T) {
	writeModes(t, func(t *testing.T, settings ...string) {
		b := Start(t, With(settings...))
		c, reader := dial(t, b.addr, wire.EncodingBinary), dial(t, b.addr, wire.EncodingBinary)
		c.createTopic("Unwaited", 1)
		c.write(wire.AppendSendRequestV2(nil, c.Encoding, 1, wire.FlagOneway, sendHeader("Unwaited", 0, ""), []byte("one-way")))
		if got := fmt.Sprint(reader.drain("Unwaited", 0, 0, 1)); got != "[one-way]" {
			t.Errorf("got %s", got)
		}
		c.mustSend(sendHeader("Unwaited", 0, "WAIT\x01false\x02"), []byte("unwaited"))
		if got := fmt.Sprint(reader.drain("Unwaited", 0, 1, 1)); got != "[unwaited]" {
			t.Errorf("got %s", got)
		}
	})
}

// A failed sync is final: the waiting send and all later ones are rejected, and none becomes
// visible.
func TestFailedSyncIsFinal(t *testing.T) {
	writeModes(t, func(t *testing.T, settings ...string) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
		c := dial(t, b.addr, wire.EncodingJSON)
		c.mustSend(sendHeader("Fail", 0, ""), []byte("stored"))
		c.drain("Fail", 0, 0, 1)
		fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Err: syscall.EIO, Times: 1})
		for i := range 3 {
			cmd := c.send(sendHeader("Fail", 0, ""), []byte("lost"))
			if wire.ResponseCode(cmd.Code) != wire.ResponseServiceNotAvailable || len(cmd.Remark) == 0 {
				t.Errorf("send %d: code %d %s", i, cmd.Code, cmd.Remark)
			}
		}
		if cmd := c.pull(pullHeader("Fail", 0, 1, "*")); wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Errorf("pull: code %d", cmd.Code)
		}
		if b.Err() == nil || b.fatal.Load() == nil {
			t.Error("the failure was not reported")
		}
		if b.stop() {
			t.Error("the shutdown was clean despite the failure")
		}
	})
}

// After syncFlushTimeout the response is FLUSH_DISK_TIMEOUT with the full header, since the message
// is stored.
func TestSlowSyncTimesOut(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(syncFlush, smallFiles, "syncFlushTimeout=200"))
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		c := dial(t, b.addr, enc)
		first := c.mustSend(sendHeader("Slow", 0, "UNIQ_KEY\x01uk\x02"), []byte("x"))
		was, _ := first.GetExt("queueOffset")
		before := string(was)
		gate := newGate(t)
		fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: gate, Times: 1})
		cmd := c.send(sendHeader("Slow", 0, "UNIQ_KEY\x01uk\x02"), []byte("x"))
		if wire.ResponseCode(cmd.Code) != wire.ResponseFlushDiskTimeout {
			t.Errorf("%v: code %d %s", enc, cmd.Code, cmd.Remark)
		}
		offset, _ := cmd.GetExt("queueOffset")
		transaction, _ := cmd.GetExt("transactionId")
		if id, ok := cmd.GetExt("msgId"); !ok || len(id) != 32 || string(transaction) != "uk" || string(offset) <= before {
			t.Errorf("%v: msgId %s, transactionId %s, queueOffset %s after %s", enc, id, transaction, offset, before)
		}
		gate.Open()
		c.mustSend(sendHeader("Slow", 0, ""), []byte("y")) // the connection is still usable
	}
}

// Under concurrent load, every acknowledged message survives a power cut.
func TestAckedSurvivesPowerCut(t *testing.T) {
	writeModes(t, func(t *testing.T, settings ...string) {
		shapes(t, func(t *testing.T, shape ...string) {
			fsys := faultfs.New()
			settings := append(append([]string{}, settings...), shape...)
			b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
			dial(t, b.addr, wire.EncodingBinary).createTopic("Cut", 4)
			const producers = 4
			each := testutil.Scale(40, 200)
			var mu sync.Mutex
			acked := map[string]bool{}
			var all sync.WaitGroup
			cut := make(chan struct{})
			for p := range producers {
				c := dial(t, b.addr, wire.EncodingBinary)
				all.Go(func() {
					for i := range each {
						body := fmt.Sprintf("%d-%d", p, i)
						frame := wire.AppendSendRequestV2(nil, c.Encoding, c.next(), 0, sendHeader("Cut", int32(p), ""), []byte(body))
						if err := c.WriteRaw(frame, 0); err != nil {
							return
						}
						cmd, err := c.ReadCommand(waitMax)
						if err != nil || cmd.Code != 0 {
							t.Errorf("send %s: %v", body, err)
							return
						}
						mu.Lock()
						acked[body] = true
						if len(acked) == producers*each/2 {
							close(cut)
						}
						mu.Unlock()
					}
				})
			}
			<-cut
			mu.Lock()
			want := make(map[string]bool, len(acked))
			for body := range acked {
				want[body] = true
			}
			dead := fsys.PowerCut(newRand(1))
			mu.Unlock()
			all.Wait()
			b.stop()

			b = Start(t, OnDiskAt(dead, "store"), With(settings...))
			c := dial(t, b.addr, wire.EncodingBinary)
			for q := range int32(4) {
				for _, body := range c.drain("Cut", q, 0, int(b.store.Queue("Cut", message.QueueID(q)).Max())) {
					delete(want, body)
				}
			}
			if len(want) > 0 {
				t.Errorf("%d acknowledged messages are gone, for example %v", len(want), anyOf(want))
			}
		})
	})
}

func anyOf(set map[string]bool) string {
	for v := range set {
		return v
	}
	return ""
}

// A disk that ignores syncs must lose messages, which shows that the power cut tests can fail.
func TestPowerCutFindsALyingDisk(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(syncFlush, smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.mustSend(sendHeader("Lie", 0, ""), []byte("true"))
	fsys.Inject(faultfs.Fault{Op: logSyncs, Path: "0*", Lie: true})
	for range 50 {
		c.mustSend(sendHeader("Lie", 0, ""), make([]byte, 8000))
	}
	lost := false
	for seed := range uint64(8) {
		dead := fsys.PowerCut(newRand(seed))
		b := Start(t, OnDiskAt(dead, "store"), With(syncFlush, smallFiles))
		if n := b.store.Queue("Lie", 0).Max(); n < 51 {
			lost = true
		}
		b.stop()
	}
	if !lost {
		t.Error("no seed lost a message although the disk ignored syncs")
	}
}

// A full disk rejects sends with Apache's code and the cause. Pulls continue, and sends resume once
// there is space.
func TestFullDiskRejectsAndRecovers(t *testing.T) {
	t.Parallel()
	fsys := faultfs.New()
	fsys.SetCapacity(64<<20, 0)
	b := Start(t, OnDiskAt(fsys, "store"), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.mustSend(sendHeader("Full", 0, ""), []byte("before"))
	c.drain("Full", 0, 0, 1) // wait for dispatch, which also needs space
	fsys.SetCapacity(64<<20, 63<<20)
	rejected := func() bool {
		cmd := c.send(sendHeader("Full", 0, ""), make([]byte, 100<<10))
		switch wire.ResponseCode(cmd.Code) {
		case wire.ResponseSuccess:
			return false
		case wire.ResponseServiceNotAvailable:
			return true
		}
		t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		return false
	}
	testutil.Eventually(t, "a rejection", rejected)
	c.drain("Full", 0, 0, 1)
	fsys.SetCapacity(1<<30, 0)
	testutil.Eventually(t, "sends to succeed", func() bool { return !rejected() })
	if err := fsys.CheckSpace(); err != nil {
		t.Errorf("stored through a mapping without blocks: %v", err)
	}
	if errors.Is(b.Err(), syscall.ENOSPC) {
		t.Error(b.Err())
	}
}
