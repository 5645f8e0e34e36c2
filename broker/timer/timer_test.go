package timer

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// Random sends, recalls, kills and restarts. In virtual time, every timer arrives at its time.
func TestModel(t *testing.T) {
	for i := range testutil.Scale[uint64](3, 30) {
		seed := (i + 13) % 30 // 13 fills the memtable just as timers become due
		scenario(t, func(t *testing.T, b *fixture) {
			r := rand.New(rand.NewPCG(seed, 1))
			due, filesMax := map[string]message.Millis{}, 0
			var handles []Handle
			for i := range 3000 {
				switch n := r.IntN(1000); {
				case n < 2:
					b.kill()
				case n < 4:
					b.restart(func() {})
				case n < 100:
					b.sleep(time.Duration(r.IntN(100)) * time.Millisecond)
					paths, _ := b.runFiles()
					filesMax = max(filesMax, len(paths))
				case n < 200 && len(handles) > 0:
					if h := handles[r.IntN(len(handles))]; h.Time > b.now() {
						b.put(h.Recall(b.now()))
						delete(due, h.UniqKey)
					}
				default:
					id, after := fmt.Sprint(i), 1+r.IntN([]int{5, 2000, 60_000}[r.IntN(3)])
					size := 1 + r.IntN([]int{300, 3 * readBytes}[r.IntN(100)/99])
					due[id] = b.now() + message.Millis(after)
					handles = append(handles, b.send("T", id, time.Duration(after)*time.Millisecond, size))
				}
			}
			b.sleep(time.Minute + 2*checkpointInterval)
			for _, d := range b.delivered() {
				if want, ok := due[d.id]; !ok || d.at < want || d.at > want+2 || d.queue != 3 {
					t.Fatalf("seed %d: got %+v; expected: %v, at %d", seed, d, ok, want)
				}
				delete(due, d.id)
			}
			paths, _ := b.runFiles()
			what := fmt.Sprint("seed ", seed)
			testutil.Equal(t, what+": timers that were not delivered", len(due), 0)
			testutil.Equal(t, what+": pending timers", b.Stats().Pending, 0)
			if len(paths) > 0 {
				t.Errorf("%s: files are left: %v", what, paths)
			}
			if filesMax < 2 || filesMax > 3*mergeWidth {
				t.Errorf("%s: up to %d files at a time, want 2 to %d", what, filesMax, 3*mergeWidth)
			}
		})
	}
}

func TestNoFilesWithoutTimers(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.put(record("T", 1))
		b.sleep(time.Minute)
		b.restart(func() {})
		if _, err := b.disk.Stat(timerDir); err == nil {
			t.Error("the directory exists")
		}
	})
}

func TestRecallNeedsTopicKeyAndTime(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		a := b.send("T", "a", 1500*time.Millisecond, 1)
		for _, forged := range []Handle{{"U", "", "a", a.Time}, {"T", "", "aa", a.Time}, {"T", "", "a", a.Time - 1}} {
			b.put(forged.Recall(b.now()))
		}
		b.send("T", "twice", time.Second, 1) // a producer's retry
		b.put(b.send("T", "twice", time.Second, 1).Recall(b.now()))
		b.send("T", "same", 2*time.Second, 1)
		b.send("T", "same", 2*time.Second, 1)
		b.sleep(2 * time.Second)
		b.kill()
		b.sleep(time.Second)
		b.expect("a same same")
	})
}

// While the files cannot be written, the log is kept, and a recall that the copier has not
// reached still counts.
func TestFullDisk(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		heal := b.disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: timerDir + "/*", Err: syscall.ENOSPC, Short: 10})
		recalled := b.send("T", "recalled", time.Second, 1)
		for _, id := range []string{"a", "b", "c", "d"} {
			b.send("T", id, time.Hour, 10_000)
		}
		b.put(recalled.Recall(b.now()))
		b.expireLog()
		if b.store.MinPhy() > 0 || b.Stats().Uncopied == 0 || b.log.Count("saving a checkpoint failed") == 0 {
			t.Errorf("the log starts at %d; %+v", b.store.MinPhy(), b.Stats())
		}
		heal()
		b.sleep(2 * checkpointInterval)
		if b.expireLog(); b.store.MinPhy() == 0 {
			t.Error("retention has deleted nothing")
		}
		b.kill()
		b.sleep(time.Hour)
		b.expect("a b c d")
	})
}

// A checkpoint that calls a timer done must not get ahead of its delivery.
func TestCheckpointWaitsForTheLog(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Second, 1)
		testutil.Must(t, b.opts.Journal.Sync(b.store.Wrote()))
		b.sleep(2 * time.Second)
		b.Stop()
		if b.store.Flushed() == b.store.Wrote() {
			t.Fatal("the delivery is already synced")
		}
		if testutil.Must(t, b.follower.Save()); b.store.Flushed() < b.store.Wrote() {
			t.Error("the checkpoint is ahead of the log")
		}
	})
}

func TestRetentionKeepsDeliveriesUntilTheCheckpoint(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Minute, 1)
		b.sleep(2 * checkpointInterval)
		heal := b.disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: timerDir + "/*", Err: syscall.ENOSPC})
		b.sleep(time.Minute)
		b.expireLog()
		image := b.disk.Kill()
		heal()
		b.restart(func() { b.disk = image })
		b.sleep(time.Minute)
		b.expect("a")
	})
}

// Retention frees the log, so only the service can keep its runs from filling the disk for good.
func TestRunsLeaveRoomForTheirDelivery(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		for range 20 {
			b.send("T", "a", time.Hour, 100_000)
		}
		b.sleep(2 * checkpointInterval)
		_, size := b.runFiles()
		for _, c := range []struct {
			capacity int64
			want     bool
		}{{3 * size, false}, {size * 3 / 2, true}} {
			b.disk.SetCapacity(c.capacity, 0)
			if b.sleep(2 * checkpointInterval); b.refusing.Load() != c.want {
				t.Errorf("runs of %d bytes on a disk of %d: full is %v", size, c.capacity, !c.want)
			}
		}
		b.disk.SetCapacity(0, 0)
		if b.sleep(time.Hour); b.refusing.Load() || len(b.delivered()) != 20 {
			t.Errorf("full is %v after %d deliveries", b.refusing.Load(), len(b.delivered()))
		}
	})
}

func TestSpaceIsReturnedWhileOneTimerRemains(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "last", 10*365*24*time.Hour, 1)
		for i := range 100 {
			b.send("T", fmt.Sprint(i), time.Minute, 100_000)
		}
		b.sleep(30 * time.Second)
		_, before := b.runFiles()
		b.sleep(time.Minute)
		if _, after := b.runFiles(); before < 100*100_000 || after > tierBytes || b.Stats().Pending != 1 {
			t.Errorf("%d bytes before and %d after; %+v", before, after, b.Stats())
		}
	})
}

func TestDeletedTopicAndShrunkenQueues(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("Deleted", "old", time.Minute, 1)
		b.sleep(2 * checkpointInterval)
		testutil.Must(t, b.store.DeleteTopic("Deleted"))
		b.send("Deleted", "new", time.Minute, 1)
		b.sleep(2 * checkpointInterval)
		b.expireLog()
		testutil.Must(t, b.store.DeleteTopic("Other")) // this drops expired tombstones
		b.restart(func() { b.readQueues.Store(2) })
		b.sleep(time.Minute)
		if b.expect("new"); b.store.MinPhy() == 0 || b.delivered()[0].queue != 1 || b.Stats().Undeliverable != 1 {
			t.Errorf("%+v, %+v", b.delivered(), b.Stats())
		}
	})
}

func TestClockSteps(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Hour, 1)
		b.send("T", "c", time.Hour+time.Minute, 1)
		b.sleep(time.Second)
		b.skew.Store(time.Hour.Milliseconds())
		b.sleep(tickInterval)
		b.expect("a")
		b.skew.Store(0)
		b.send("T", "b", time.Second, 1)
		b.kill()
		b.sleep(2 * time.Minute)
		b.expect("a b")
		b.skew.Store(time.Hour.Milliseconds())
		b.sleep(tickInterval)
		b.expect("a b c")
	})
}

func TestDamagedFiles(t *testing.T) {
	flip := func(at int) func(*fixture) {
		return func(b *fixture) {
			paths, _ := b.runFiles()
			data, err := sysio.ReadFile(b.disk, paths[0])
			testutil.Must(b.t, err)
			data[at] ^= 1
			testutil.Must(b.t, sysio.AtomicWriteFile(b.disk, paths[0], data, false))
		}
	}
	change := func(edit func([]byte) []byte) func(*fixture) {
		return func(b *fixture) {
			data, err := sysio.ReadFile(b.disk, timerDir+"/"+stateName)
			testutil.Must(b.t, err)
			testutil.Must(b.t, sysio.AtomicWriteFile(b.disk, timerDir+"/"+stateName, edit(data), false))
		}
	}
	replaceRun := func(content []byte) func(*fixture) {
		return func(b *fixture) {
			paths, _ := b.runFiles()
			if testutil.Must(b.t, b.disk.Remove(paths[0])); content != nil {
				testutil.Must(b.t, sysio.AtomicWriteFile(b.disk, paths[0], content, false))
			}
		}
	}
	removeAll := func(b *fixture, dirs ...string) {
		for _, dir := range dirs {
			files, err := b.disk.ReadDir(dir)
			testutil.Must(b.t, err)
			for _, f := range files {
				testutil.Must(b.t, b.disk.Remove(dir+"/"+f.Name))
			}
		}
	}
	removeLog := func(b *fixture) {
		removeAll(b, root+"/commitlog", root+"/consumequeue/"+message.TimerTopic+"/0", root+"/consumequeue/T/3")
		testutil.Must(b.t, b.disk.Remove(root+"/checkpoint"))
		testutil.Must(b.t, b.disk.Remove(root+"/peregrine.state"))
	}
	for name, c := range map[string]struct {
		damage       func(*fixture)
		want, logged string
	}{
		"entry header":         {flip(10), "a c d", "skipping corrupt timer entries"},
		"entry record":         {flip(200), "a b c d", "timer entry is corrupt"},
		"entry record and log": {func(b *fixture) { flip(200)(b); removeLog(b) }, "a c d", "skipping undeliverable"},
		"missing run":          {replaceRun(nil), "a b c d", "timer file is missing or truncated"},
		"empty run":            {replaceRun([]byte{}), "a b c d", "timer file is missing or truncated"},
		"state":                {change(func(data []byte) []byte { return data[:1] }), "a b c d", "state file is missing or corrupt"},
		"digit in the state": {change(func(data []byte) []byte { return bytes.Replace(data, []byte(`"1":`), []byte(`"3":`), 1) }),
			"a b c d", "state file is missing or corrupt"},
		"all timer files": {func(b *fixture) { removeAll(b, timerDir) }, "a b c d", ""},
		"log":             {removeLog, "a b c d", ""},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, func(t *testing.T, b *fixture) {
				for i, id := range []string{"a", "b", "c"} {
					b.send("T", id, time.Duration(1+10*i)*time.Second, 500)
				}
				b.sleep(2 * time.Second)
				b.restart(func() { c.damage(b) })
				b.send("T", "d", 30*time.Second, 1)
				b.kill()
				b.sleep(time.Minute)
				if b.expect(c.want); c.logged != "" && b.log.Count(c.logged) == 0 || b.Stats().Pending != 0 {
					t.Errorf("want %q in the log and nothing pending: %+v", c.logged, b.Stats())
				}
			})
		})
	}
}

// Copying the log again must repeat neither a delivered timer, nor a recalled one, nor one that is
// still in another run.
func TestMissingRunRepeatsNothing(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "lost", time.Hour, 1)
		b.sleep(2 * checkpointInterval)
		b.send("T", "delivered", time.Minute, 1)
		b.put(b.send("T", "recalled", time.Minute, 1).Recall(b.now()))
		b.send("T", "other", 2*time.Hour, 1)
		b.sleep(2 * time.Minute)
		b.restart(func() {
			paths, _ := b.runFiles()
			testutil.Must(t, b.disk.Remove(paths[0]))
		})
		b.kill()
		b.sleep(2 * time.Hour)
		b.expect("delivered lost other")
	})
}

// A producer can send all the properties of a delivered timer. The replay must not believe it.
func TestForgedDeliveryCancelsNothing(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		h := b.send("T", "a", time.Hour, 1)
		forge := func(topic string) {
			r := record(topic, 1)
			r.Properties = fmt.Appendf(nil, "UNIQ_KEY\x01a\x02TIMER_OUT_MS\x01%d\x02REAL_TOPIC\x01T\x02"+
				"TIMER_DEQUEUE_MS\x011\x02TIMER_ROLL_TIMES\x019\x02", h.Time-1)
			b.put(r)
		}
		forge("T")
		b.Stop()
		b.sleep(2 * time.Hour)
		forge("Other")
		b.kill()
		b.sleep(time.Second)
		b.expect("a a a") // two are the forgeries
	})
}

func TestShortRunsOfTheBrokerLeaveFewFiles(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		for range 3 * mergeWidth {
			b.send("T", "a", time.Hour, 1)
			b.sleep(time.Second)
			b.restart(func() {})
		}
		if paths, _ := b.runFiles(); len(paths) > mergeWidth {
			t.Errorf("%d files", len(paths))
		}
		if b.sleep(time.Hour); len(b.delivered()) != 3*mergeWidth {
			t.Errorf("%d deliveries", len(b.delivered()))
		}
	})
}

// putApache stores a timer record as Apache RocketMQ writes it.
func (b *fixture) putApache(topic, id string, slot message.Millis, more string) {
	r := record(message.TimerTopic, 1)
	r.QueueID = 0
	r.Properties = fmt.Appendf(nil, "UNIQ_KEY\x01%s\x02TIMER_OUT_MS\x01%d\x02REAL_TOPIC\x01%s\x02REAL_QID\x010\x02%s",
		id, slot, topic, more)
	b.put(r)
}

func TestTakeOverTwice(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		start := b.now()
		apacheStopped := func(readTime message.Millis, next message.QueueOffset) func() {
			return func() {
				testutil.Must(t, sysio.AtomicWriteFile(b.disk, b.apacheDir().CheckpointPath(),
					apachetimer.AppendCheckpoint(nil, readTime, next), false))
			}
		}
		b.Stop()
		b.putApache("T", "delivered", start-2000, "")
		b.putApache("T", "overdue", start-1000, "")
		b.putApache("T", "rolled", start+5000, "")
		b.putApache("T", "rolled", start+5000, "TIMER_ROLL_TIMES\x011\x02")
		b.putApache(topics.RevivePrefix+"C", "pop", start, "")
		b.putApache("T", "recalled", start+3000, "")
		b.putApache("T", "prefixed", start+3000, "")
		b.putApache("T", "x", start+3000, "TIMER_DEL_UNIQKEY\x01T+prefixed\x02")
		b.putApache("T", "unread", start-9000, "")
		b.restart(apacheStopped(start-1000, 8))
		b.put(Handle{Topic: "T", UniqKey: "recalled", Time: start + 3001}.Recall(start))
		b.kill()
		b.sleep(5990 * time.Millisecond)
		b.expect("unread overdue")
		b.sleep(time.Second)
		b.expect("unread overdue rolled")

		b.send("T", "byApache", time.Minute, 1)
		b.send("T", "byUs", time.Hour, 1)
		b.sleep(time.Second)
		b.restart(func() {
			time.Sleep(2 * time.Minute)
			apacheStopped(b.now(), 12)()
		})
		b.sleep(time.Hour)
		b.expect("unread overdue rolled byUs")
	})
}

func TestHandOver(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Second, 1)
		b.send("T", "b", time.Hour, 1)
		b.put(b.send("T", "recalled", time.Hour, 1).Recall(b.now()))
		recalledLater := b.send("T", "recalledLater", time.Hour, 1)
		b.sleep(2 * checkpointInterval)
		b.expireLog()
		testutil.Must(t, sysio.AtomicWriteFile(b.disk, root+"/timerwheel", []byte("stale"), false))
		b.Stop()
		testutil.Must(t, b.HandOver())
		check, err := sysio.ReadFile(b.disk, b.apacheDir().CheckpointPath())
		testutil.Must(t, err)
		_, stale := b.disk.Stat(root + "/timerwheel")
		if paths, _ := b.runFiles(); len(paths) > 0 || stale == nil || binary.BigEndian.Uint64(check[16:]) != 5 || b.queue().Next() != 8 {
			t.Errorf("runs %v, wheel: %v, checkpoint %x, queue end %d", paths, stale, check[:56], b.queue().Next())
		}
		b.restart(func() {})
		b.put(recalledLater.Recall(b.now()))
		b.sleep(time.Hour)
		b.expect("a b")
	})
}

// Wherever a crash ends the hand-over, each timer is delivered once.
func TestInterruptedHandOver(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Hour, 1)
		b.put(b.send("T", "recalled", time.Hour, 1).Recall(b.now()))
		b.send("T", "b", time.Hour, 1)
		b.sleep(2 * checkpointInterval)
		b.expireLog()
		b.Stop()

		var mu sync.Mutex
		var images []*faultfs.FS
		disk := b.disk
		disk.Observe(func(e faultfs.Event) {
			if !e.Done && e.Op&(faultfs.OpContentSync|faultfs.OpSyncDir|faultfs.OpRemove) != 0 {
				mu.Lock()
				defer mu.Unlock()
				images = append(images, disk.Kill(), disk.PowerCut(nil))
			}
		})
		testutil.Must(t, b.HandOver())
		disk.Observe(nil)
		synctest.Wait()
		for _, image := range images {
			b.restart(func() {
				b.disk = image
				b.deliveries = nil
			})
			b.sleep(time.Hour)
			b.expect("a b")
		}
	})
}

// Apache RocketMQ 5.5.0 returned this handle.
func TestApacheHandle(t *testing.T) {
	const text = "djEgS0ZhciBicm9rZXItYSAyMzY2ODQxNTk5MDAxIDdGMDAwMDAxMDAwMTAwMDAwMDAwMDAwMDAwMDAwNTFD"
	want := Handle{"KFar", "broker-a", "7F00000100010000000000000000051C", 2366841599001}
	h, ok := ParseHandle(text)
	if _, again := AppendHandle(nil, []byte(h.Topic), h.Broker, h.Time, []byte(h.UniqKey)); !ok || h != want || string(again) != text {
		t.Errorf("%+v, %v, %s", h, ok, again)
	}
}

func FuzzHandle(f *testing.F) {
	_, seed := AppendHandle(nil, []byte("T"), "b", 1001, []byte("a b"))
	f.Add(string(seed))
	f.Fuzz(func(t *testing.T, text string) {
		h, ok := ParseHandle(text)
		if !ok {
			return
		}
		_, again := AppendHandle(nil, []byte(h.Topic), h.Broker, h.Time, []byte(h.UniqKey))
		if got, ok := ParseHandle(string(again)); got != h || !ok {
			t.Errorf("%+v became %+v", h, got)
		}
	})
}

// Whatever precedes a valid entry, the reader ends, and its entries are safe to use.
func FuzzRun(f *testing.F) {
	const properties = "UNIQ_KEY\x01k\x02TIMER_OUT_MS\x015\x02REAL_TOPIC\x01T\x02"
	k, _ := appendKey(nil, []byte(properties), 7, kindTimer)
	valid := newEntry(k, []byte("record"))
	f.Add([]byte(valid[:20]))
	f.Add([]byte(properties))
	f.Fuzz(func(t *testing.T, garbage []byte) {
		if k, ok := appendKey(nil, garbage[:min(len(garbage), message.PropertiesBytesMax)], 7, kindTimer); ok {
			if e := newEntry(k, nil); !e.plausible(e.size()) || !bytes.Equal(e.key(), k) || k.due() <= 0 || len(k.topic()) == 0 {
				t.Errorf("bad key %q", k)
			}
		}
		data := slices.Concat(garbage, valid)
		r := reader{src: bytes.NewReader(data), size: int64(len(data)), reportLoss: slog.New(slog.DiscardHandler).Error}
		n := 0
		for ; r.remaining() > 0; n++ {
			e, err := r.peek()
			testutil.Must(t, err)
			if e == nil {
				break
			}
			_, _ = e.key().topic(), e.key().cancels(k)
			testutil.Must(t, r.read(make([]byte, e.recordBytes()), int64(e.headBytes())))
			r.next()
		}
		if n == 0 {
			t.Error("the valid entry was skipped")
		}
	})
}

func FuzzState(f *testing.F) {
	f.Add([]byte(`{"runs":{"1":{"position":0,"size":9}},"pending":{"T":1},"nextQueueOffset":-5,"copied":9,"logPosition":-1}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		scenario(t, func(t *testing.T, b *fixture) {
			b.send("T", "a", time.Second, 1)
			b.sleep(time.Millisecond)
			b.restart(func() {
				testutil.Must(t, sysio.AtomicWriteFile(b.disk, timerDir+"/"+stateName, withChecksum(data), false))
			})
			b.sleep(2 * time.Second)
		})
	})
}

// A replica can come back from a power cut with a log that ends before its master's checkpoint.
func TestCheckpointMovesBackBeforeTheLogIsConfirmed(t *testing.T) {
	scenario(t, func(t *testing.T, b *fixture) {
		b.send("T", "a", time.Hour, 1)
		b.sleep(time.Second)
		b.Stop()
		b.master.To = b.store.Wrote() + 1000
		b.follower.Changed()
		b.restart(func() { b.unconfirmed.Store(true) })
		if b.log.Count("saving a checkpoint failed") > 0 {
			t.Error("the start has waited for a confirmation")
		}
		b.unconfirmed.Store(false)
		b.sleep(time.Hour)
		b.expect("a")
	})
}
