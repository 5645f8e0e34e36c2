package delay

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/state/statefile"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// On a virtual clock, every message is delivered at exactly its due time.
func TestMessagesAreDeliveredWhenDue(t *testing.T) {
	for _, syncFlush := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			b := start(t, faultfs.New(), options{syncFlush: syncFlush})
			defer b.stop()
			r := rand.New(rand.NewPCG(1, 2))
			due := map[message.QueueID][]message.Millis{}
			for i := range 200 {
				level := 1 + r.Int32N(4)
				m := b.send(level, fmt.Sprint(i))
				due[message.QueueID(level)] = append(due[message.QueueID(level)],
					m.StoreTimestamp+message.Millis(b.service.Levels()[level-1]))
				time.Sleep(time.Duration(r.IntN(900)) * time.Millisecond)
			}
			time.Sleep(2*time.Hour + time.Second)
			for level, want := range due {
				if _, got := b.arrived(level); !slices.Equal(got, want) {
					t.Errorf("level %d: stored at\n%v, due at\n%v", level, got, want)
				}
			}
			stats := b.service.Stats().Levels
			for _, l := range stats {
				if l.Delivered != uint64(len(due[message.QueueID(l.Level)])) ||
					l.Lateness.Buckets[0] != l.Delivered || l.Pending() != 0 {
					t.Errorf("%+v", l)
				}
			}
		})
	}
}

// An idle service never reads the clock. With a pending message it does so once per
// clockCheckInterval.
func TestNothingIsPolled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		defer b.stop()
		var reads atomic.Int64
		synctest.Wait()
		b.service.opts.Now = func() message.Millis { reads.Add(1); return b.now() }
		time.Sleep(time.Hour)
		if n := reads.Load(); n != 0 {
			t.Errorf("%d clock reads in an idle hour", n)
		}
		b.send(4, "in two hours")
		time.Sleep(time.Hour)
		if n := reads.Load(); n > int64(time.Hour/clockCheckInterval)+2 {
			t.Errorf("%d clock reads while one message is pending", n)
		}
	})
}

// A rejected delivery is retried in order and does not block other levels.
func TestRejectedDeliveryBlocksOnlyItsLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		defer b.stop()
		full := func(m *store.Message) error {
			if m.QueueID == 1 {
				return store.ErrDiskFull
			}
			return nil
		}
		b.reject.Store(&full)
		for i := range 3 {
			b.send(1, fmt.Sprint(i))
			b.send(2, fmt.Sprint(i))
		}
		time.Sleep(time.Minute)
		if got, _ := b.arrived(1); len(got) != 0 {
			t.Errorf("rejected and stored: %v", got)
		}
		if got, _ := b.arrived(2); fmt.Sprint(got) != "[0 1 2]" {
			t.Errorf("the other level has %v", got)
		}
		if n := b.service.Stats().Levels[0].Failures; n < uint64(time.Minute/retryPauseMax)-2 || n > uint64(time.Minute/retryPauseMin) {
			t.Errorf("%d attempts in a minute", n)
		}
		b.reject.Store(nil)
		time.Sleep(retryPauseMax)
		if got, _ := b.arrived(1); fmt.Sprint(got) != "[0 1 2]" {
			t.Errorf("after the rejections: %v", got)
		}
	})
}

// An undeliverable record does not block later ones.
func TestUndeliverableRecordIsSkipped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		defer b.stop()
		b.send(1, "before")
		for _, text := range []string{"DELAY\x011\x02", "DELAY\x011\x02REAL_TOPIC\x01a/b\x02REAL_QID\x010\x02",
			"DELAY\x011\x02REAL_TOPIC\x01SCHEDULE_TOPIC_XXXX\x02REAL_QID\x010\x02"} {
			b.append([]store.Message{{Record: message.Record{Topic: scheduleTopic, Body: []byte("x"),
				BodyCRC: message.BodyCRC([]byte("x")), Properties: []byte(text),
				BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}}})
		}
		b.send(1, "behind")
		time.Sleep(2 * time.Second)
		if got, _ := b.arrived(1); fmt.Sprint(got) != "[before behind]" {
			t.Errorf("got %v", got)
		}
		if n := b.service.Stats().Levels[0].Undeliverable; n != 3 || b.log.Count("skipping undeliverable") == 0 {
			t.Errorf("%d undeliverable", n)
		}
	})
}

// Offsets outside the queue are corrected, logged and saved within one interval, and new messages
// are delivered.
func TestStoredOffsetsOutsideOfTheQueueAreCorrected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{})
		for range 3 {
			b.send(2, "old")
			b.send(3, "old")
		}
		time.Sleep(11 * time.Second)
		b.stop()
		testutil.Must(t, sysio.AtomicWriteFile(disk, stateFile, []byte(`{"offsetTable":{2:-5,3:1000000000}}`), false))
		b = start(t, disk, options{})
		defer b.stop()
		b.send(2, "new")
		b.send(3, "new")
		time.Sleep(10*time.Second + 100*time.Millisecond)
		text, err := sysio.ReadFile(disk, stateFile)
		testutil.Must(t, err)
		if l, _, err := parse(text); err != nil || l.OffsetTable[2] != 4 || l.OffsetTable[3] < 3 || l.OffsetTable[3] > 4 {
			t.Errorf("after one interval the file contains %s", text)
		}
		if b.service.Stats().Corrected != 2 || b.log.Count("stored=-5 corrected=0") == 0 ||
			b.log.Count("stored=1000000000 corrected=3") == 0 {
			t.Errorf("%d corrected; %s", b.service.Stats().Corrected, b.log.String())
		}
		time.Sleep(time.Second)
		// Level 2 restarted at 0, as in Apache RocketMQ.
		if got, _ := b.arrived(2); fmt.Sprint(got) != "[old old old old old old new]" {
			t.Errorf("level 2: %v", got)
		}
		if got, _ := b.arrived(3); fmt.Sprint(got) != "[old old old new]" {
			t.Errorf("level 3: %v", got)
		}
	})
}

func TestWaitingMessagesComeAfterTheShorterOfTwoDelays(t *testing.T) {
	for _, c := range []struct {
		levels     string
		downtime   time.Duration
		want       time.Duration // after the send
		isReported bool
	}{
		{"20m", time.Second, 20 * time.Minute, true},
		{"20m", 15 * time.Minute, 20 * time.Minute, true},
		{"40m", time.Second, 30 * time.Minute, true},
		{"30m", time.Second, 30 * time.Minute, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			b := start(t, disk, options{levels: "30m"})
			began := time.Now()
			b.send(1, "first")
			time.Sleep(time.Minute)
			b.send(1, "second")
			synctest.Wait()
			b.stop()
			time.Sleep(c.downtime)
			b = start(t, disk, options{levels: c.levels})
			defer b.stop()
			for i, want := range []string{"[]", "[first]", "[first]", "[first second]"} {
				after := c.want + []time.Duration{-time.Millisecond, 0, time.Minute - time.Millisecond, time.Minute}[i]
				time.Sleep(time.Until(began.Add(after)))
				if got, _ := b.arrived(1); fmt.Sprint(got) != want {
					t.Errorf("%+v: after %v, %v have arrived, want %s", c, after, got, want)
				}
			}
			if n := b.log.Count("messageDelayLevel has changed"); n > 1 || (n == 1) != c.isReported {
				t.Errorf("%+v: the change was logged %d times", c, n)
			}
		})
	}
}

func TestMessagesOfARemovedLevelAreKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{levels: "1h 1h 1h"})
		b.send(3, "gone")
		synctest.Wait()
		b.stop()
		b = start(t, disk, options{levels: "5s 10s"})
		if b.log.Count("not in messageDelayLevel") == 0 {
			t.Error("the removed level was not logged")
		}
		b.stop()
		b = start(t, disk, options{levels: "5s 10s 1h"})
		defer b.stop()
		time.Sleep(time.Hour)
		if got, _ := b.arrived(3); fmt.Sprint(got) != "[gone]" {
			t.Errorf("the restored level delivered %v", got)
		}
	})
}

// The crash scan finds a level's deliveries even if that level was not configured for some starts
// in between.
func TestDeliveredBeforeTheLevelWasGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{levels: "1s 1s 1s 1h"})
		for i := range 3 {
			b.send(3, fmt.Sprint(i))
		}
		b.send(4, "late")
		time.Sleep(3 * time.Second)
		if got, _ := b.arrived(3); len(got) != 3 {
			t.Fatalf("before the kill: %v", got)
		}
		disk = b.kill(disk.Kill)
		for range 2 {
			b = start(t, disk, options{levels: "1s 5s"})
			b.send(1, "short")
			time.Sleep(time.Minute)
			b.stop()
		}
		b = start(t, disk, options{levels: "1s 1s 1s 1h"})
		defer b.stop()
		b.send(3, "3")
		time.Sleep(2 * time.Hour)
		if got, _ := b.arrived(3); fmt.Sprint(got) != "[0 1 2 3]" {
			t.Errorf("the restored level delivered %v", got)
		}
		if got, _ := b.arrived(1); fmt.Sprint(got) != "[short short]" {
			t.Errorf("the unchanged level delivered %v", got)
		}
		if got, _ := b.arrived(4); fmt.Sprint(got) != "[late]" {
			t.Errorf("the late one: %v", got)
		}
	})
}

// Setting the clock back delivers nothing early, and adds at most one full delay.
func TestClockThatIsSetBackMakesNothingEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		defer b.stop()
		b.send(3, "before")
		began := time.Now()
		b.skew.Store(-3_600_000)
		b.send(3, "after")
		time.Sleep(10*time.Second - time.Millisecond)
		if got, _ := b.arrived(3); len(got) != 0 {
			t.Fatalf("%v after %s", got, time.Since(began))
		}
		time.Sleep(10*time.Second + time.Millisecond)
		if got, _ := b.arrived(3); fmt.Sprint(got) != "[before after]" {
			t.Errorf("after 20 s: %v", got)
		}
		// A jump forward is noticed within clockCheckInterval.
		b.send(4, "in two hours")
		synctest.Wait()
		b.skew.Store(4 * 3_600_000)
		time.Sleep(clockCheckInterval)
		if got, _ := b.arrived(4); fmt.Sprint(got) != "[in two hours]" {
			t.Errorf("after the clock jumped: %v", got)
		}
	})
}

// The stored offset lies before a message that has left the log. After a crash, that message may
// have been delivered since the last save. After a clean stop, it was never delivered, unless the
// log has a later copy: a repair records a clean stop after a crash.
func TestOffsetBeforeTheQueueIsALossOnlyAfterACleanStop(t *testing.T) {
	for name, c := range map[string]struct {
		hasCrashed bool
		file       string
		losses     int
	}{
		"a crash":      {true, `{"offsetTable":{1:0}}`, 0},
		"a clean stop": {false, `{"offsetTable":{1:0}}`, 1},
		"a repair":     {false, `{"offsetTable":{1:0},"peregrineLogPosition":0}`, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			disk.SetClock(time.Now)
			o := options{segment: 1 << 16}
			b := start(t, disk, o)
			b.send(1, "delivered")
			body := make([]byte, 8000)
			for range 40 {
				b.append([]store.Message{{Record: message.Record{Topic: []byte("Filler"), Body: body, BodyCRC: message.BodyCRC(body),
					BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}}})
			}
			time.Sleep(90 * time.Minute)
			b.store.DeleteExpiredLog()
			time.Sleep(time.Minute)
			if c.hasCrashed {
				disk = b.kill(disk.Kill)
			}
			b.stop()
			testutil.Must(t, sysio.AtomicWriteFile(disk, stateFile, []byte(c.file), false))

			b = start(t, disk, o)
			defer b.stop()
			synctest.Wait()
			testutil.Equal(t, "corrected offsets", b.service.Stats().Corrected, 1)
			testutil.Equal(t, "losses after "+name, len(b.store.Losses().List()), c.losses)
		})
	}
}

// Messages that the disk limit deletes are counted and logged, and the level continues after them.
func TestRetentionOvertakesALevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetClock(time.Now)
		b := start(t, disk, options{segment: 1 << 16})
		defer b.stop()
		b.send(4, "expired")
		for range 40 {
			b.append([]store.Message{{Record: message.Record{Topic: []byte("Filler"), Body: make([]byte, 8000),
				BodyCRC:  message.BodyCRC(make([]byte, 8000)),
				BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}}})
		}
		time.Sleep(90 * time.Minute)
		b.send(4, "kept")
		synctest.Wait()
		b.store.DeleteExpiredLog()
		synctest.Wait()
		if first := b.store.Queue(message.ScheduleTopic, 3).First(); first != 0 {
			t.Fatal("a pending message has expired")
		}
		disk.SetCapacity(1<<30, 900<<20)
		time.Sleep(time.Minute)
		disk.SetCapacity(0, 0)
		if first := b.store.Queue(message.ScheduleTopic, 3).First(); first != 1 {
			t.Fatalf("the queue begins at %d", first)
		}
		time.Sleep(2 * time.Hour)
		if got, _ := b.arrived(4); fmt.Sprint(got) != "[kept]" {
			t.Errorf("got %v", got)
		}
		if n := b.service.Stats().Levels[3].Expired; n != 1 || b.log.Count("retention deleted delayed messages") == 0 {
			t.Errorf("%d expired", n)
		}
	})
}

// After a kill or power cut at any point, every message in the log is delivered exactly once. The
// exception is a copy corrupted by the power cut: that message and the later ones are delivered
// again.
func TestCrashDeliversNothingTwiceAndLosesNothing(t *testing.T) {
	seeds := testutil.Scale(12, uint64(60))
	for seed := range seeds {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 9))
			o := options{syncFlush: seed%2 == 1, segment: 1 << (15 + seed%3)}
			disk := faultfs.New()
			sent, corrupt := 0, int64(0)
			for range 4 {
				b := start(t, disk, o)
				corrupt += b.store.Recovery().CorruptCount
				for range r.IntN(60) {
					b.send(1+r.Int32N(3), fmt.Sprint(sent))
					sent++
					time.Sleep(time.Duration(r.IntN(700)) * time.Millisecond)
				}
				time.Sleep(time.Duration(r.IntN(8000)) * time.Millisecond)
				switch r.IntN(3) {
				case 0:
					disk = b.kill(disk.Kill)
				case 1:
					current := disk
					disk = b.kill(func() *faultfs.FS { return current.PowerCut(r) })
				default:
					b.stop()
				}
			}
			b := start(t, disk, o)
			defer b.stop()
			corrupt += b.store.Recovery().CorruptCount
			time.Sleep(time.Minute)
			for level := range message.QueueID(3) {
				var want []string
				q := b.store.Queue(message.ScheduleTopic, level)
				for offset := q.Min(); offset < q.Max(); offset++ {
					var unit [1]store.Unit
					_, err := q.ReadUnits(unit[:], offset)
					testutil.Must(t, err)
					if unit[0].IsPreBlank() {
						continue // the power cut corrupted its record
					}
					var v message.View
					_, err = b.store.ReadRecord(nil, unit[0].Phy, &v)
					testutil.Must(t, err)
					want = append(want, string(v.Body))
				}
				got, _ := b.arrived(level + 1)
				if corrupt > 0 {
					for _, body := range want {
						if !slices.Contains(got, body) {
							t.Fatalf("seed %d, level %d: %s is not delivered", seed, level+1, body)
						}
					}
					continue
				}
				if !slices.Equal(got, want) {
					t.Fatalf("seed %d, level %d: delivered\n%v\nwant\n%v", seed, level+1, got, want)
				}
			}
		})
	}
}

// Saved offsets never count a copy that is not durable, so a failed sync prevents the save.
func TestOffsetsAreNotWrittenBeforeTheirMessagesAreDurable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{})
		b.send(1, "m")
		time.Sleep(5 * time.Second)
		remove := disk.Inject(faultfs.Fault{Op: faultfs.OpSyncRange | faultfs.OpDatasync | faultfs.OpSync, Path: "0*"})
		b.send(1, "n")
		time.Sleep(2 * time.Second)
		if err := b.service.Persist(); err == nil {
			t.Error("written although the sync failed")
		}
		remove()
		b.kill(disk.Kill)
		if text, err := sysio.ReadFile(disk, stateFile); err == nil && strings.Contains(string(text), `"1":2`) {
			t.Errorf("the file contains %s", text)
		}
	})
}

func TestApacheFilesLoadAndKeepWhatIsUnknown(t *testing.T) {
	for version, want := range map[string]map[int]message.QueueOffset{"5.5.0": {1: 8, 2: 1, 17: 0, 18: 0}, "4.9.4": {1: 8, 2: 1}} {
		synctest.Test(t, func(t *testing.T) {
			text, err := sysio.ReadFile(sysio.OS{}, "testdata/delayOffset-"+version+".json")
			testutil.Must(t, err)
			l, extra, err := parse(text)
			if err != nil || fmt.Sprint(l.OffsetTable) != fmt.Sprint(want) || l.LogPosition != nil || len(extra) != 0 {
				t.Fatalf("%s: %+v, %v", version, l, err)
			}
			disk := faultfs.New()
			testutil.Must(t, disk.MkdirAll(root+"/config", 0o755))
			testutil.Must(t, sysio.AtomicWriteFile(disk, stateFile, []byte(`{"newer":[1],"offsetTable":{9:4,1:0}}`), false))
			b := start(t, disk, options{})
			b.send(1, "m")
			time.Sleep(2 * time.Second)
			b.stop()
			text, err = sysio.ReadFile(disk, stateFile)
			testutil.Must(t, err)
			l, extra, err = parse(text)
			testutil.Must(t, err)
			testutil.Equal(t, "offset of level 9", l.OffsetTable[9], 4)
			testutil.Equal(t, "offset of level 1", l.OffsetTable[1], 1)
			testutil.Contains(t, "the unknown field", string(extra["newer"]), "1")
			if l.DataVersion == nil {
				t.Errorf("the file has no data version: %s", text)
			}
		})
	}
}

func TestDataVersionGrowsWithDeliveries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{}) // VersionStep 2
		defer b.stop()
		for range 5 {
			b.send(1, "m")
		}
		time.Sleep(2 * time.Second)
		b.service.mu.Lock()
		defer b.service.mu.Unlock()
		if v := b.service.version; v.Counter != 2 {
			t.Errorf("version %+v after 5 deliveries", v)
		}
	})
}

// No wake-up is lost when arrivals race with a level that is parking.
func TestNoArrivalIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		defer b.stop()
		for i := range 300 {
			b.send(1, fmt.Sprint(i))
			time.Sleep(time.Duration(999+i%3) * time.Millisecond)
		}
		time.Sleep(2 * time.Second)
		if got, _ := b.arrived(1); len(got) != 300 {
			t.Errorf("%d of 300 delivered", len(got))
		}
	})
}

func FuzzDelayOffsetFile(f *testing.F) {
	for _, name := range []string{"delayOffset-5.5.0.json", "delayOffset-4.9.4.json"} {
		text, err := sysio.ReadFile(sysio.OS{}, "testdata/"+name)
		testutil.Must(f, err)
		f.Add(text)
	}
	f.Add([]byte(`{"offsetTable":{"1":8},"peregrineLogPosition":77,"x":{}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		l, extra, err := parse(text)
		if err != nil {
			return
		}
		again, extraAgain, err := parse(statefile.AppendPretty(nil, statefile.Merge(l, extra)))
		if err != nil || fmt.Sprint(again.OffsetTable) != fmt.Sprint(l.OffsetTable) || len(extra) != len(extraAgain) {
			t.Fatalf("%q: %+v, %v", text, again, err)
		}
	})
}

// If the ext file that holds a delivery time is lost, the time is recomputed from the record.
func TestLostExtFilesMakeNothingEarly(t *testing.T) {
	for _, lost := range []bool{false, true} {
		t.Run(fmt.Sprint("lost=", lost), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				disk := faultfs.New()
				b := start(t, disk, options{ext: true})
				m := b.send(3, "in ten seconds")
				synctest.Wait()
				b.stop()
				if lost {
					testutil.Must(t, disk.Remove(root+"/consumequeue_ext/"+message.ScheduleTopic+"/2/00000000000000000000"))
				}
				b = start(t, disk, options{ext: true})
				defer b.stop()
				time.Sleep(9 * time.Second)
				if bodies, _ := b.arrived(3); len(bodies) != 0 {
					t.Errorf("%v came early", bodies)
				}
				time.Sleep(2 * time.Second)
				if bodies, stored := b.arrived(3); len(bodies) != 1 || stored[0] < m.StoreTimestamp+10_000 {
					t.Errorf("%v came at %v, stored at %d", bodies, stored, m.StoreTimestamp)
				}
			})
		})
	}
}
