package broker_test

import (
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/tiered/tiertest"
	"peregrine/wire"
)

const (
	tierOff       = "peregrine.tier="
	compactionOff = "enableCompaction=false"
)

// expireLog removes all earlier messages from the log, without waiting for an upload.
func (r *tierRun) expireLog() {
	r.t.Helper()
	end := r.b.Store.Wrote()
	r.FillLog(r.b)
	r.b.AwaitRetention(end)
}

// removeAll deletes a directory of the store.
func (r *tierRun) removeAll(dir string) {
	r.t.Helper()
	path := filepath.Join("/data", dir)
	entries, _ := r.disk.ReadDir(path)
	for _, e := range entries {
		r.removeAll(filepath.Join(dir, e.Name))
	}
	if err := r.disk.Remove(path); err != nil {
		r.t.Fatal(err)
	}
}

func TestTierLearnsOfEveryDeletion(t *testing.T) {
	t.Parallel()
	// Each deletes T, lets the log expire, and leaves the broker running.
	for name, deletion := range map[string]func(*tierRun){
		"off": func(r *tierRun) {
			r.restart(tierOff)
			r.DeleteTopic("T")
			r.expireLog()
		},
		"off and without the queue": func(r *tierRun) {
			r.b.Shutdown()
			r.removeAll("consumequeue/T")
			r.restart(tierOff)
			r.DeleteTopic("T")
			r.expireLog()
		},
		"off and used again": func(r *tierRun) {
			r.restart(tierOff)
			r.DeleteTopic("T")
			r.Put("T", "k=c k=d k=e")
			r.expireLog()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
			r.CreateWith("Kept", "")
			r.Put("Kept", "k=a")
			r.Put("T", "k=a k=b")
			offload(r.Client, r.b)
			deletion(r)
			r.DeleteTopic("Filler")
			r.CreateWith("T", "")
			expectEmpty := func() {
				t.Helper()
				syncTier(r.b)
				if q := r.b.Store.Queue("T", 0); q.First() != q.Max() {
					t.Fatalf("the new topic has the offsets from %d to %d", q.First(), q.Max())
				}
				r.ExpectAll("Kept", "a")
			}
			r.restart()
			expectEmpty()

			// The tier has the tombstone now, so it goes, and later snapshots must do without it.
			offload(r.Client, r.b)
			r.DeleteTopic("Filler")
			if _, kept := r.b.Store.DeletedTopics()["T"]; kept {
				t.Error("the tombstone is kept for ever")
			}
			syncTier(r.b)
			r.restore()
			r.restart()
			expectEmpty()
		})
	}
}

// A full disk makes retention pass a tombstone that no upload has reported.
func TestTombstoneWaitsForAFailingTier(t *testing.T) {
	t.Parallel()
	objects := &tiertest.Store{Store: tiertest.NewMemory()}
	r := tierRunOf(t, Start(t, withTier(objects)))
	r.Put("T", "k=a")
	offload(r.Client, r.b)
	objects.Set(tiertest.Down)
	r.DeleteTopic("T")
	end := r.b.Store.Wrote()
	r.FillLog(r.b)
	r.disk.SetCapacity(1<<30, 1<<30/100*88)
	r.b.AwaitRetention(end)
	r.disk.SetCapacity(0, 0)
	r.DeleteTopic("Filler")
	if !r.b.Store.TopicDeletedAfter("T", 0) {
		t.Error("the tombstone is gone, but the tier still has the topic")
	}
}

// offloadTopic creates the topic T with the messages a and b, and removes them from the log.
func (r *tierRun) offloadTopic(attributes string) {
	r.CreateWith("T", attributes)
	r.Put("T", "j=a k=b")
	if r.b.Parts().Tier != nil {
		offload(r.Client, r.b)
	} else {
		r.expireLog()
	}
}

// featuresWithMessages have the settings with which each is on and off.
var featuresWithMessages = []struct {
	key, attributes string
	on, off         []string
}{
	{"peregrine.tier", "", nil, []string{tierOff}},
	{"enableCompaction", compacted, []string{tierOff}, []string{tierOff, compactionOff}},
}

func (r *tierRun) expectRejection(code wire.RequestCode, header any, key string) {
	r.t.Helper()
	if cmd := r.ExpectReply(wire.ResponseSystemError, code, header, ""); !strings.Contains(string(cmd.Remark), key) {
		r.t.Errorf("the remark %q does not name %s", cmd.Remark, key)
	}
}

func TestSwitchedOffFeatureKeepsItsMessages(t *testing.T) {
	t.Parallel()
	for _, f := range featuresWithMessages {
		for name, whileOff := range map[string]func(*tierRun){
			"cleanExpiredCQ": func(r *tierRun) { r.expectRejection(wire.RequestCleanExpiredConsumeQueue, nil, f.key) },
			"cleanUnusedTopic": func(r *tierRun) {
				r.b.Parts().Topics.Forget("T")
				r.expectRejection(wire.RequestCleanUnusedTopic, nil, f.key)
				r.CreateWith("T", f.attributes)
			},
			"lost queue": func(r *tierRun) {
				r.b.Shutdown()
				r.removeAll("consumequeue/T")
				r.restart(f.off...)
			},
		} {
			t.Run(f.key+" "+name, func(t *testing.T) {
				t.Parallel()
				r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), f.on...)))
				r.offloadTopic(f.attributes)
				r.restart(f.off...)
				whileOff(r)
				r.Put("T", "l=c")
				r.restart(f.on...)
				r.ExpectAll("T", "a b c")
			})
		}
	}
}

// A crash has interrupted the deletion after the tombstone, so the copy is still there.
func TestInterruptedDeletionEndsWithoutCompaction(t *testing.T) {
	t.Parallel()
	for _, recreated := range []bool{false, true} {
		r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory(), tierOff)))
		r.offloadTopic(compacted)
		r.b.Shutdown()
		move := func(from, to string) {
			if err := r.disk.Rename(from, to); err != nil {
				t.Fatal(err)
			}
		}
		move("/data/compaction", "/data/saved")
		r.restart(tierOff, compactionOff)
		r.DeleteTopic("T")
		if recreated {
			r.CreateWith("T", compacted)
		}
		r.b.Shutdown()
		move("/data/saved", "/data/compaction")

		r.restart(tierOff, compactionOff)
		if !recreated {
			r.CreateWith("T", compacted)
		}
		r.Put("T", "j=c k=d")
		r.expireLog()
		r.restart(tierOff)
		if served := Records(t, r.Pull(PullHeader("T", 0, 0, "*")).Body); len(served) > 0 {
			t.Errorf("the new topic serves %q", served[0].Body)
		}
	}
}

func TestCompactionTopicIsTieredWithoutCompaction(t *testing.T) {
	t.Parallel()
	for _, restored := range []bool{false, true} {
		r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
		r.offloadTopic(compacted)
		r.restart(compactionOff)
		r.Put("T", "l=c m=d")
		offload(r.Client, r.b)

		// An upload between the sends puts them in two blocks, which can take two pulls.
		if got := strings.Join(r.Drain("T", 0, 2, 2), " "); got != "c d" {
			t.Errorf("the tier has %q from offset 2, want c and d", got)
		}
		expectRecords(r.Client, PullHeader("T", 0, 3, "*"), "0 to 4: 3+1")
		r.Put("T", "n=e")
		syncTier(r.b)
		if restored {
			r.restore()
		}

		// The copy has the first two, and must take the next two from the tier.
		r.restart()
		awaitCompaction(r.b, 5)
		r.ExpectAll("T", "a b c d e")
	}
}

// startError returns why a broker does not start on the disk.
func (r *tierRun) startError(settings ...string) error {
	r.t.Helper()
	r.b.Shutdown()
	cfg := loadConfig(r.t, "/data", tierSettings("/tier", append(settings, "maxHashSlotNum=1000", "maxIndexNum=20000")...))
	st, err := store.Open(store.Options{FS: r.disk, Config: cfg})
	if err != nil {
		r.t.Fatal(err)
	}
	defer st.Close(false)
	b, err := broker.New(broker.Options{Config: config.NewLive(cfg, nil), FS: r.disk, Store: st, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	defer b.Stop(0)
	return b.Recover(st.Recovery())
}

func TestStartThatNeedsTheTierIsRefused(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*tierRun){
		"restored": (*tierRun).restore,
		"not copied": func(r *tierRun) {
			r.restart(compactionOff)
			r.Put("T", "l=c")
			offload(r.Client, r.b)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
			r.offloadTopic(compacted)
			prepare(r)
			err := r.startError(tierOff)
			if _, refused := errors.AsType[*store.RefusedError](err); !refused || !strings.Contains(err.Error(), "peregrine.tier") {
				t.Fatalf("the start has returned %v", err)
			}
			r.restart()
			syncTier(r.b)
			awaitCompaction(r.b, int64(r.b.Store.Queue("T", 0).Max()))
			r.restart(tierOff)
			r.ExpectAll("T", "a b")
		})
	}
}

// The kill leaves the database behind the log, which then expires.
func TestLightQueuesKeepTheirOffsetsWhileOff(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With(Expiring...), WithLightQueues()).ConnectWithTopic()
	c.SendLight("a", "%LMQ%a")
	c.SendLight("b", "%LMQ%a")
	b.Parts().Offsets.Set("%LMQ%g", "%LMQ%a", 0, 2)
	b.Persist()
	disk = disk.Kill()
	b.Shutdown()

	b = Start(t, OnDisk(disk), With(Expiring...))
	r := &tierRun{t: t, Client: Dial(t, b.Addr, wire.EncodingJSON)}
	r.expectRejection(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "enableLmq")
	b.Expire(t, r.Client)
	r.ExpectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.Shutdown()

	b, c = Start(t, OnDisk(disk), With(Expiring...), WithLightQueues()).ConnectWithTopic()
	c.SendLight("c", "%LMQ%a")
	b.ExpectLight(t, c, "%LMQ%a", 2, "code 0 next 3 c")
	if offset, _ := b.Parts().Offsets.Query([]byte("%LMQ%g"), []byte("%LMQ%a"), 0); offset != 2 {
		t.Errorf("the group is at %d", offset)
	}
}

// The tier has the values of m and l from a time without compaction. The master has neither the
// value of m any more, nor the expired message that deleted it.
func TestCompleteDropsWhatTheMasterHasRemovedFromTheTier(t *testing.T) {
	t.Parallel()
	r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
	r.offloadTopic(compacted)
	r.restart(compactionOff)
	r.Put("T", "m=c l=d")
	offload(r.Client, r.b)
	r.restart()
	awaitCompaction(r.b, 4)
	master := r.Pull(PullHeader("T", 0, 3, "*")).Body
	err := r.b.Parts().Compactor.Complete(r.b.Store.Queue("T", 0), func(message.QueueOffset) ([]byte, message.QueueOffset, error) {
		return master, 4, nil
	})
	if err != nil {
		t.Fatal(err)
	}

	// The first two are nowhere else, and the master may only have lost them.
	expectRecords(r.Client, PullHeader("T", 0, 0, "*"), "0 to 4: 0+1 1+1 3+1")
}

// Compaction copies in order, so the message in the log waits for the one in the tier.
func TestFullDiskWaitsForACopyFromAFailingTier(t *testing.T) {
	t.Parallel()
	objects := &tiertest.Store{Store: tiertest.NewMemory()}
	r := tierRunOf(t, Start(t, withTier(objects, compactionOff)))
	r.CreateWith("T", compacted)
	r.Put("T", "k=a")
	offload(r.Client, r.b)
	r.b.Shutdown()
	objects.Set(tiertest.Down)
	r.restart()
	r.Put("T", "l=b")
	end := r.b.Store.Wrote()
	r.FillLog(r.b)

	r.disk.SetCapacity(1<<30, 1<<30/100*95)
	testutil.Eventually(t, "the rejection", func() bool { return r.b.Store.AppendError() != nil })
	r.b.AwaitRetention(0)
	ExpectRemark(t, r.Send(SendHeader("Filler", 0, ""), []byte("x")), wire.ResponseServiceNotAvailable, "disk full")
	if r.b.Store.MinPhy() >= end || !strings.Contains(r.b.Log.String(), "the disk limit waits") {
		t.Fatalf("the log begins at %d; messages: %s", r.b.Store.MinPhy(), r.b.Log.String())
	}

	objects.Set(tiertest.None)
	r.b.AwaitRetention(end)
	r.ExpectAll("T", "a b")
}
