package protocols

import (
	"errors"
	"fmt"
	"sync"
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// The send that creates its topic is served by a control worker.
func TestFirstSendToATopicWaitsForTheSync(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(SyncFlush, SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("Old", 0, ""), []byte("x"))
	gate := NewGate(t)
	fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: gate})
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("New", 0, ""), []byte("x")))
	testutil.Eventually(t, "the append", func() bool { return b.Store.Wrote() > b.Store.Flushed() })
	if cmd, err := c.ReadCommand(200 * time.Millisecond); err == nil {
		t.Fatalf("acknowledged before the sync: code %d", cmd.Code)
	}
	gate.Open()
	if cmd := c.Receive(); cmd.Code != 0 {
		t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
	}
}

func TestFlushModeChangesUnderLoad(t *testing.T) {
	t.Parallel()
	b := Start(t, With(AsyncFlush, SmallFiles, "flushIntervalCommitLog=60000", "flushCommitLogThoroughInterval=60000"))
	load, c := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 2)
	const rounds, burst = 50, 20
	for range rounds {
		for _, mode := range []string{SyncFlush, AsyncFlush} {
			for range burst {
				load.Write(wire.AppendSendRequestV2(nil, load.Encoding, load.Next(), 0, SendHeader("T", 1, ""), []byte("load")))
			}
			c.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, mode)
			at := OffsetOf(t, c.Send(SendHeader("T", 0, ""), []byte("probe")))
			if mode == SyncFlush && int64(b.Store.Flushed()) <= at {
				t.Fatal("acknowledged before the sync")
			}
			for range burst {
				load.ExpectCode(wire.ResponseSuccess)
			}
		}
	}
	c.Drain("T", 1, 0, 2*rounds*burst)
}

// A send is acknowledged and visible only after a sync that started after it was written.
func TestSyncFlushRespondsAfterTheSync(t *testing.T) {
	WriteModes(t, func(t *testing.T, settings ...string) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
		c, reader := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		c.MustSend(SendHeader("Sync", 0, ""), []byte("before"))
		c.Drain("Sync", 0, 0, 1)

		gate := NewGate(t)
		defer fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: gate, Times: 1})()
		c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("Sync", 0, ""), []byte("held")))
		gate.Await(t, 1) // the sync of this send is under way
		if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
			t.Fatalf("acknowledged before the sync ended: code %d", cmd.Code)
		}
		if cmd := reader.Pull(PullHeader("Sync", 0, 1, "*")); wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Fatalf("visible before the sync ended: code %d", cmd.Code)
		}
		// A sync does not cover bytes written while it runs.
		later := Dial(t, b.Addr, wire.EncodingJSON)
		second := NewGate(t)
		defer fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: second, Times: 1})()
		later.Write(wire.AppendSendRequestV2(nil, later.Encoding, later.Next(), 0, SendHeader("Sync", 0, ""), []byte("later")))
		testutil.Eventually(t, "both sends to await the sync",
			func() bool { return b.Store.Wrote() > b.Store.Flushed() && b.Stats().WaitingForSync >= 2 })
		gate.Open()
		if cmd := c.Receive(); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
		second.Await(t, 1)
		if cmd, err := later.ReadCommand(100 * time.Millisecond); err == nil {
			t.Fatalf("acknowledged by a sync that started too early: code %d", cmd.Code)
		}
		second.Open()
		if cmd := later.Receive(); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
		if got := fmt.Sprint(reader.Drain("Sync", 0, 0, 3)); got != "[before held later]" {
			t.Errorf("got %s", got)
		}
	})
}

// One-way sends and sends with WAIT=false request the sync that makes them visible, without any
// other traffic.
func TestUnwaitedSendsBecomeVisible(t *testing.T) {
	WriteModes(t, func(t *testing.T, settings ...string) {
		b := Start(t, With(settings...))
		c, reader := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
		c.CreateTopic("Unwaited", 1)
		c.Write(wire.AppendSendRequestV2(nil, c.Encoding, 1, wire.FlagOneway, SendHeader("Unwaited", 0, ""), []byte("one-way")))
		if got := fmt.Sprint(reader.Drain("Unwaited", 0, 0, 1)); got != "[one-way]" {
			t.Errorf("got %s", got)
		}
		c.MustSend(SendHeader("Unwaited", 0, "WAIT\x01false\x02"), []byte("unwaited"))
		if got := fmt.Sprint(reader.Drain("Unwaited", 0, 1, 1)); got != "[unwaited]" {
			t.Errorf("got %s", got)
		}
	})
}

// An event loop starts a sync itself only on a real disk. In the other tests of this file, the
// flusher performs each sync.
func TestEventLoopsFinishTheirSyncsOnARealDisk(t *testing.T) {
	const loops, rounds = 4, 10
	b := Start(t, InDir(t.TempDir()), With(SyncFlush, SmallFiles, fmt.Sprint("peregrine.eventLoops=", loops)))
	reader := Dial(t, b.Addr, wire.EncodingBinary)
	reader.CreateTopic("T", 2)
	var senders [loops]*Client
	for i := range senders {
		senders[i] = Dial(t, b.Addr, wire.EncodingBinary)
	}
	for round := range rounds {
		// One sender, then two at once, and so on.
		active := senders[:round%loops+1]
		for _, c := range active {
			c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("T", 0, ""), []byte("awaited")))
		}
		for _, c := range active {
			response := c.Receive()
			testutil.Equal(t, "the response code", wire.ResponseCode(response.Code), wire.ResponseSuccess)
			if int64(b.Store.Flushed()) <= OffsetOf(t, response) {
				t.Fatal("acknowledged before the sync")
			}
		}
	}
	c := senders[0]
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), wire.FlagOneway, SendHeader("T", 1, ""), []byte("one-way")))
	reader.Drain("T", 1, 0, 1)
}

// A failed sync is final: the waiting send and all later ones are rejected, and none becomes
// visible.
func TestFailedSyncIsFinal(t *testing.T) {
	WriteModes(t, func(t *testing.T, settings ...string) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.MustSend(SendHeader("Fail", 0, ""), []byte("stored"))
		c.Drain("Fail", 0, 0, 1)
		fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Err: syscall.EIO, Times: 1})
		for i := range 3 {
			cmd := c.Send(SendHeader("Fail", 0, ""), []byte("lost"))
			if wire.ResponseCode(cmd.Code) != wire.ResponseServiceNotAvailable || len(cmd.Remark) == 0 {
				t.Errorf("send %d: code %d %s", i, cmd.Code, cmd.Remark)
			}
		}
		if cmd := c.Pull(PullHeader("Fail", 0, 1, "*")); wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Errorf("pull: code %d", cmd.Code)
		}
		if b.Err() == nil || b.Fatal.Load() == nil {
			t.Error("the failure was not reported")
		}
		if b.Shutdown() {
			t.Error("the shutdown was clean despite the failure")
		}
	})
}

// After syncFlushTimeout the response is FLUSH_DISK_TIMEOUT with the full header, since the message
// is stored.
func TestSlowSyncTimesOut(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(SyncFlush, SmallFiles, "syncFlushTimeout=200"))
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		c := Dial(t, b.Addr, enc)
		first := c.MustSend(SendHeader("Slow", 0, "UNIQ_KEY\x01uk\x02"), []byte("x"))
		was, _ := first.GetExt("queueOffset")
		before := string(was)
		gate := NewGate(t)
		fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: gate, Times: 1})
		cmd := c.Send(SendHeader("Slow", 0, "UNIQ_KEY\x01uk\x02"), []byte("x"))
		if wire.ResponseCode(cmd.Code) != wire.ResponseFlushDiskTimeout {
			t.Errorf("%v: code %d %s", enc, cmd.Code, cmd.Remark)
		}
		offset, _ := cmd.GetExt("queueOffset")
		transaction, _ := cmd.GetExt("transactionId")
		if id, ok := cmd.GetExt("msgId"); !ok || len(id) != 32 || string(transaction) != "uk" || string(offset) <= before {
			t.Errorf("%v: msgId %s, transactionId %s, queueOffset %s after %s", enc, id, transaction, offset, before)
		}
		gate.Open()
		c.MustSend(SendHeader("Slow", 0, ""), []byte("y")) // the connection is still usable
	}
}

// Under concurrent load, every acknowledged message survives a power cut.
func TestAckedSurvivesPowerCut(t *testing.T) {
	WriteModes(t, func(t *testing.T, settings ...string) {
		Shapes(t, func(t *testing.T, shape ...string) {
			fsys := faultfs.New()
			settings := append(append([]string{}, settings...), shape...)
			b := Start(t, OnDiskAt(fsys, "store"), With(settings...))
			Dial(t, b.Addr, wire.EncodingBinary).CreateTopic("Cut", 4)
			const producers = 4
			each := testutil.Scale(40, 200)
			var mu sync.Mutex
			acked := map[string]bool{}
			var all sync.WaitGroup
			cut := make(chan struct{})
			for p := range producers {
				c := Dial(t, b.Addr, wire.EncodingBinary)
				all.Go(func() {
					for i := range each {
						body := fmt.Sprintf("%d-%d", p, i)
						frame := wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("Cut", int32(p), ""), []byte(body))
						if err := c.WriteRaw(frame, 0); err != nil {
							return
						}
						cmd, err := c.ReadCommand(WaitMax)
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
			dead := fsys.PowerCut(NewRand(1))
			mu.Unlock()
			all.Wait()
			b.Shutdown()

			b = Start(t, OnDiskAt(dead, "store"), With(settings...))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			for q := range int32(4) {
				for _, body := range c.Drain("Cut", q, 0, int(b.Store.Queue("Cut", message.QueueID(q)).Max())) {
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
	b := Start(t, OnDiskAt(fsys, "store"), With(SyncFlush, SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustSend(SendHeader("Lie", 0, ""), []byte("true"))
	fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: "0*", Lie: true})
	for range 50 {
		c.MustSend(SendHeader("Lie", 0, ""), make([]byte, 8000))
	}
	lost := false
	for seed := range uint64(8) {
		dead := fsys.PowerCut(NewRand(seed))
		b := Start(t, OnDiskAt(dead, "store"), With(SyncFlush, SmallFiles))
		if n := b.Store.Queue("Lie", 0).Max(); n < 51 {
			lost = true
		}
		b.Shutdown()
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
	// By default the full disk would delete the first message, for which no group is waiting.
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles, "cleanFileForciblyEnable=false"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustSend(SendHeader("Full", 0, ""), []byte("before"))
	c.Drain("Full", 0, 0, 1) // wait for dispatch, which also needs space
	fsys.SetCapacity(64<<20, 63<<20)
	rejected := func() bool {
		cmd := c.Send(SendHeader("Full", 0, ""), make([]byte, 100<<10))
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
	c.Drain("Full", 0, 0, 1)
	fsys.SetCapacity(1<<30, 0)
	testutil.Eventually(t, "sends to succeed", func() bool { return !rejected() })
	if err := fsys.CheckSpace(); err != nil {
		t.Errorf("stored through a mapping without blocks: %v", err)
	}
	if errors.Is(b.Err(), syscall.ENOSPC) {
		t.Error(b.Err())
	}
}
