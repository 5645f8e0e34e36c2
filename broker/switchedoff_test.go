package broker

import (
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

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

func (c *testClient) deleteTopic(topic string) {
	c.t.Helper()
	c.expectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic}, "")
}

// expireLog removes all earlier messages from the log, without waiting for an upload.
func (r *tierRun) expireLog() {
	r.t.Helper()
	end := r.b.store.Wrote()
	r.fillLog(r.b)
	r.b.awaitRetention(end)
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
			r.deleteTopic("T")
			r.expireLog()
		},
		"off and without the queue": func(r *tierRun) {
			r.b.stop()
			r.removeAll("consumequeue/T")
			r.restart(tierOff)
			r.deleteTopic("T")
			r.expireLog()
		},
		"off and used again": func(r *tierRun) {
			r.restart(tierOff)
			r.deleteTopic("T")
			r.put("T", "k=c k=d k=e")
			r.expireLog()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
			r.createWith("Kept", "")
			r.put("Kept", "k=a")
			r.put("T", "k=a k=b")
			r.offload(r.b)
			deletion(r)
			r.deleteTopic("Filler")
			r.createWith("T", "")
			expectEmpty := func() {
				t.Helper()
				r.b.syncTier()
				if q := r.b.store.Queue("T", 0); q.First() != q.Max() {
					t.Fatalf("the new topic has the offsets from %d to %d", q.First(), q.Max())
				}
				r.expectAll("Kept", "a")
			}
			r.restart()
			expectEmpty()

			// The tier has the tombstone now, so it goes, and later snapshots must do without it.
			r.offload(r.b)
			r.deleteTopic("Filler")
			if _, kept := r.b.store.DeletedTopics()["T"]; kept {
				t.Error("the tombstone is kept for ever")
			}
			r.b.syncTier()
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
	r.put("T", "k=a")
	r.offload(r.b)
	objects.Set(tiertest.Down)
	r.deleteTopic("T")
	end := r.b.store.Wrote()
	r.fillLog(r.b)
	r.disk.SetCapacity(1<<30, 1<<30/100*88)
	r.b.awaitRetention(end)
	r.disk.SetCapacity(0, 0)
	r.deleteTopic("Filler")
	if !r.b.store.TopicDeletedAfter("T", 0) {
		t.Error("the tombstone is gone, but the tier still has the topic")
	}
}

// offloadTopic creates the topic T with the messages a and b, and removes them from the log.
func (r *tierRun) offloadTopic(attributes string) {
	r.createWith("T", attributes)
	r.put("T", "j=a k=b")
	if r.b.tier != nil {
		r.offload(r.b)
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
	if cmd := r.expectReply(wire.ResponseSystemError, code, header, ""); !strings.Contains(string(cmd.Remark), key) {
		r.t.Errorf("the remark %q does not name %s", cmd.Remark, key)
	}
}

func TestSwitchedOffFeatureKeepsItsMessages(t *testing.T) {
	t.Parallel()
	for _, f := range featuresWithMessages {
		for name, whileOff := range map[string]func(*tierRun){
			"cleanExpiredCQ": func(r *tierRun) { r.expectRejection(wire.RequestCleanExpiredConsumeQueue, nil, f.key) },
			"cleanUnusedTopic": func(r *tierRun) {
				r.b.topics.Forget("T")
				r.expectRejection(wire.RequestCleanUnusedTopic, nil, f.key)
				r.createWith("T", f.attributes)
			},
			"lost queue": func(r *tierRun) {
				r.b.stop()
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
				r.put("T", "l=c")
				r.restart(f.on...)
				r.expectAll("T", "a b c")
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
		r.b.stop()
		move := func(from, to string) {
			if err := r.disk.Rename(from, to); err != nil {
				t.Fatal(err)
			}
		}
		move("/data/compaction", "/data/saved")
		r.restart(tierOff, compactionOff)
		r.deleteTopic("T")
		if recreated {
			r.createWith("T", compacted)
		}
		r.b.stop()
		move("/data/saved", "/data/compaction")

		r.restart(tierOff, compactionOff)
		if !recreated {
			r.createWith("T", compacted)
		}
		r.put("T", "j=c k=d")
		r.expireLog()
		r.restart(tierOff)
		if served := records(t, r.pull(pullHeader("T", 0, 0, "*")).Body); len(served) > 0 {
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
		r.put("T", "l=c m=d")
		r.offload(r.b)

		// An upload between the sends puts them in two blocks, which can take two pulls.
		if got := strings.Join(r.drain("T", 0, 2, 2), " "); got != "c d" {
			t.Errorf("the tier has %q from offset 2, want c and d", got)
		}
		r.expectRecords(pullHeader("T", 0, 3, "*"), "0 to 4: 3+1")
		r.put("T", "n=e")
		r.b.syncTier()
		if restored {
			r.restore()
		}

		// The copy has the first two, and must take the next two from the tier.
		r.restart()
		r.b.awaitCompaction(5)
		r.expectAll("T", "a b c d e")
	}
}

// startError returns why a broker does not start on the disk.
func (r *tierRun) startError(settings ...string) error {
	r.t.Helper()
	r.b.stop()
	cfg := loadConfig(r.t, "/data", tierSettings("/tier", append(settings, "maxHashSlotNum=1000", "maxIndexNum=20000")...))
	st, err := store.Open(store.Options{FS: r.disk, Config: cfg})
	if err != nil {
		r.t.Fatal(err)
	}
	defer st.Close(false)
	b, err := New(Options{Config: config.NewLive(cfg, nil), FS: r.disk, Store: st, Logger: slog.New(slog.DiscardHandler)})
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
			r.put("T", "l=c")
			r.offload(r.b)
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
			r.b.syncTier()
			r.b.awaitCompaction(int64(r.b.store.Queue("T", 0).Max()))
			r.restart(tierOff)
			r.expectAll("T", "a b")
		})
	}
}

// The kill leaves the database behind the log, which then expires.
func TestLightQueuesKeepTheirOffsetsWhileOff(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk), With(expiring...), WithLightQueues()).ConnectWithTopic()
	c.sendLight("a", "%LMQ%a")
	c.sendLight("b", "%LMQ%a")
	b.offsets.Set("%LMQ%g", "%LMQ%a", 0, 2)
	b.persist()
	disk = disk.Kill()
	b.stop()

	b = Start(t, OnDisk(disk), With(expiring...))
	r := &tierRun{t: t, testClient: dial(t, b.addr, wire.EncodingJSON)}
	r.expectRejection(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "%LMQ%a"}, "enableLmq")
	b.expire(t, r.testClient)
	r.expectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	b.stop()

	b, c = Start(t, OnDisk(disk), With(expiring...), WithLightQueues()).ConnectWithTopic()
	c.sendLight("c", "%LMQ%a")
	b.expectLight(t, c, "%LMQ%a", 2, "code 0 next 3 c")
	if offset, _ := b.offsets.Query([]byte("%LMQ%g"), []byte("%LMQ%a"), 0); offset != 2 {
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
	r.put("T", "m=c l=d")
	r.offload(r.b)
	r.restart()
	r.b.awaitCompaction(4)
	master := r.pull(pullHeader("T", 0, 3, "*")).Body
	err := r.b.compactor.Complete(r.b.store.Queue("T", 0), func(message.QueueOffset) ([]byte, message.QueueOffset, error) {
		return master, 4, nil
	})
	if err != nil {
		t.Fatal(err)
	}

	// The first two are nowhere else, and the master may only have lost them.
	r.expectRecords(pullHeader("T", 0, 0, "*"), "0 to 4: 0+1 1+1 3+1")
}

// Compaction copies in order, so the message in the log waits for the one in the tier.
func TestFullDiskWaitsForACopyFromAFailingTier(t *testing.T) {
	t.Parallel()
	objects := &tiertest.Store{Store: tiertest.NewMemory()}
	r := tierRunOf(t, Start(t, withTier(objects, compactionOff)))
	r.createWith("T", compacted)
	r.put("T", "k=a")
	r.offload(r.b)
	r.b.stop()
	objects.Set(tiertest.Down)
	r.restart()
	r.put("T", "l=b")
	end := r.b.store.Wrote()
	r.fillLog(r.b)

	r.disk.SetCapacity(1<<30, 1<<30/100*95)
	testutil.Eventually(t, "the rejection", func() bool { return r.b.store.AppendError() != nil })
	r.b.awaitRetention(0)
	expectRemark(t, r.send(sendHeader("Filler", 0, ""), []byte("x")), wire.ResponseServiceNotAvailable, "disk full")
	if r.b.store.MinPhy() >= end || !strings.Contains(r.b.lines.String(), "the disk limit waits") {
		t.Fatalf("the log begins at %d; messages: %s", r.b.store.MinPhy(), r.b.lines.String())
	}

	objects.Set(tiertest.None)
	r.b.awaitRetention(end)
	r.expectAll("T", "a b")
}
