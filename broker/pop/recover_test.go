package pop

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/migrate/apachepop"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/wire"
)

const snapshotPath = "/data/config/" + snapshotName

// The offset moves past a message when it is copied to the retry topic. No file may get ahead of
// that copy.
func TestSavedStateWaitsForTheLog(t *testing.T) {
	for _, save := range []func(*fixture) error{(*fixture).Persist, func(f *fixture) error { return f.Offsets.Persist() }} {
		run(t, func(f *fixture) {
			f.put(0, "a")
			f.pop("a", func(r *Request) { r.Invisible = 0 })
			f.sleep(0)
			f.must(save(f))
			f.equal("committed", f.committed(0), 1)
			f.reopen(f.Disk.PowerCut(nil)).pop("a'")
		})
	}
}

// The entry that ends a delivery is intact, but the copy in the retry topic before it is corrupt.
func TestReplayStopsAtACorruptRange(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.pop("a")
		_, rejection := f.Topics.CreatePopRetryTopic(account.None, wire.PopRetryTopic("G", "T", 1), 1)
		f.ok(rejection)
		f.must(f.Persist())
		copied := f.Store.Wrote()
		f.sleep(10 * time.Second)
		f = f.reopenWithHole(copied)
		f.sleep(time.Second)
		f.pop("a'")
	})
}

// The snapshot of the start after the corruption accounts for it, so later acks count.
func TestReplayIgnoresACorruptRangeBeforeTheSnapshot(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.ack(f.pop("a")...)
		second := f.Store.Wrote()
		f.put(0, "b", "c")
		f = f.reopenWithHole(second)
		f.ack(f.pop("c")...)
		f = f.reopen(f.Disk.Kill())
		f.sleep(time.Minute)
		f.pop("")
	})
}

// reopenWithHole cuts the power and corrupts the record at a log offset.
func (f *fixture) reopenWithHole(at message.PhyOffset) *fixture {
	f.must(f.produce.Durable(f.Store.Wrote()))
	f.must(f.Store.FlushQueues(0))
	disk := f.Disk.PowerCut(nil)
	log, err := disk.OpenFile("/data/commitlog/00000000000000000000", os.O_RDWR, 0)
	f.must(err)
	_, err = log.WriteAt([]byte("corrupt"), int64(at)+4)
	f.must(errors.Join(err, log.Close()))
	f = f.reopen(disk)
	f.equal("corrupt ranges", len(f.Store.Recovery().Corrupt), 1)
	return f
}

func TestCorruptSnapshot(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b")
		f.ack(f.pop("a b")[1])
		f.must(f.Close())
		f.must(sysio.AtomicWriteFile(f.Disk, snapshotPath, []byte("corrupt"), false))
		f = f.reopen(f.Disk.Kill())
		f.equal("warnings", f.log.Count("state file is corrupt"), 1)
		f.sleep(10 * time.Second)
		f.pop("a'")
	})
}

// The group is reset while the broker is down, and does not pop before the snapshot is lost.
func TestStepBackAtAStartSurvivesTheSnapshot(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b")
		f.ack(f.pop("a b")...)
		f.must(f.Close())
		f.Offsets.Set("G", "T", 0, 1)
		f.must(f.Offsets.Persist())
		f = f.reopen(f.Disk.Kill())
		f.equal("committed", f.committed(0), 1)
		f.must(f.Close())
		f.must(f.Disk.Remove(snapshotPath))
		f = f.reopen(f.Disk.Kill())
		f.pop("b")
	})
}

func TestRetention(t *testing.T) {
	// The disk limit loses a popped message only with a file that has not expired.
	for forced, hours := range map[bool]string{true: "72", false: "0"} {
		run(t, func(f *fixture) {
			f.put(0, "a")
			f.pop("a")
			for range 3 {
				f.putTo("other", 0, strings.Repeat("x", 40_000))
			}
			f.put(0, "b", "c")
			f.ack(f.pop("b c")[1])
			f.must(f.produce.Durable(f.Store.Wrote()))
			expire := func() {
				for range 3 {
					f.Store.DeleteExpiredLog()
					f.sleep(100 * time.Millisecond)
				}
			}

			// Even the disk limit waits for the snapshot, which the POP log stands in for.
			if forced {
				f.Disk.SetCapacity(1<<30, 880<<20)
			}
			expire()
			f.equal("start of the log", int(f.Store.MinPhy()), 0)
			f.must(f.Persist())
			expire()
			f.Disk.SetCapacity(0, 0)

			f.must(f.Offsets.Persist())
			f = f.reopen(f.Disk.Kill())
			f.sleep(10 * time.Second)
			if !forced {
				f.pop("a' b'")
				return
			}
			f.pop("b'")
			f.equal("lost", f.Service.Stats().Lost, 1)
		}, "mappedFileSizeCommitLog=65536", "fileReservedTime="+hours, "cleanFileForciblyEnable=true")
	}
}

func TestRetryIsRepeatedAfterAFailure(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a")
		f.pop("a")
		f.State.Reject(statelog.ErrNotMaster)
		f.sleep(15 * time.Second)
		// The test's logger has no rate limit, so this counts the attempts: one each second.
		f.equal("state", []any{f.committed(0), f.log.Count("retrying expired POP messages failed")}, "[0 6]")
		f.State.Reject(nil)
		f.sleep(time.Second)
		f.pop("a'")
	})
}

// A round that fails at its first message leaves the second one due. That must not ring the alarm.
func TestFailedRetryPausesWhileMoreIsDue(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b")
		f.pop("a b")
		f.State.Reject(statelog.ErrNotMaster)
		f.sleep(109 * time.Second)
		f.equal("attempts", f.log.Count("retrying expired POP messages failed"), 100)
	})
}

func TestNotificationDoesNotChooseTheStart(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b")
		before := f.Store.Wrote()
		found := f.notify()
		f.equal("after the notification", []any{found, f.Store.Wrote() - before, f.Offsets.Groups()}, "[true 0 []]")
		f.pop("b")
	}, "initPopOffsetByCheckMsgInMem=false")
}

func TestTimersLeaveNoSnapshot(t *testing.T) {
	run(t, func(f *fixture) {
		f.putTo(topics.TimerTopic, 0, "a")
		f = f.reopen(f.Disk.Kill())
		f.must(f.Close())
		if _, err := f.Disk.Stat(snapshotPath); err == nil {
			t.Error("there is a snapshot")
		}
	})
}

// apachePop does to the directory what Apache RocketMQ does for a pop of queue 0 that is still in
// its timer queue, or with revive set has reached a revive queue.
func (f *fixture) apachePop(revive bool, start message.QueueOffset, count int, acked ...int) {
	key := fmt.Sprintf(`"c":"G","t":"T","q":0,"so":%d,"pt":%d`, start, now())
	add := func(tag, body string) {
		r := message.Record{Topic: []byte(topics.RevivePrefix + "c"), Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body)),
			Properties: message.AppendProperty(nil, message.PropertyTags, tag), BornHost: brokertest.Host}
		if !revive {
			r.Topic, r.Properties = []byte(topics.TimerTopic), message.AppendProperty(r.Properties, message.PropertyRealTopic, r.Topic)
		}
		f.must(f.produce.Send(&store.Message{Record: r}, false))
	}
	f.must(sysio.AtomicWriteFile(f.Disk, "/data/config/timercheck", make([]byte, 56), false))
	add("ck", fmt.Sprintf(`{%s,"it":10000,"n":%d}`, key, count))
	if len(acked) == 1 {
		add("ack", fmt.Sprintf(`{%s,"ao":%d}`, key, acked[0]))
	} else {
		add("bAck", fmt.Sprintf(`{%s,"aol":%s}`, key, strings.ReplaceAll(fmt.Sprint(acked), " ", ",")))
	}
	f.Offsets.Set("G", "T", 0, start+message.QueueOffset(count))
	f.must(f.produce.Durable(f.Store.Wrote()))
	f.must(f.Offsets.Persist())
}

func TestAlternatingWithApache(t *testing.T) {
	for _, revive := range []bool{false, true} {
		run(t, func(f *fixture) {
			f.put(0, "a", "b", "c", "d", "e", "f")
			f.must(f.Close())
			f.apachePop(revive, 0, 3, 0, 2)
			f = f.reopen(f.Disk.Kill())
			f.equal("committed", f.committed(0), 1)
			f.pop("d", atMost(1))
			f.must(f.Close())

			f.apachePop(revive, 1, 4, 1) // it starts at b
			f = f.reopen(f.Disk.Kill())
			f.ack(f.pop("f")...)
			f.sleep(10 * time.Second)
			f.ack(f.pop("c' d' e'")...)
			f = f.reopen(f.Disk.Kill())
			f.sleep(time.Minute)
			f.pop("")
		})
	}
}

// A power cut after any operation of a takeover neither loses nor repeats anything.
func TestInterruptedTakeOver(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b", "c")
		f.put(1, "d", "e")
		f.must(f.Close())
		f.Offsets.Set("O", "T", 1, 1)
		f.apachePop(false, 0, 3, 0, 2)
		f.must(sysio.AtomicWriteFile(f.Disk, "/data/config/consumerOrderInfo.json",
			fmt.Appendf(nil, `{"table":{"T@O":{1:{"cm":1,"i":10000,"o":[0,1],"oc":{1:2},"popTime":%d}}}}`, now()), false))
		disk := f.Disk.Kill()
		var images []*faultfs.FS
		var watching atomic.Bool
		watching.Store(true)
		disk.Observe(func(e faultfs.Event) {
			if watching.Load() && strings.HasPrefix(e.Path, "/data/config") && e.Op&(faultfs.OpRename|faultfs.OpRemove) != 0 {
				images = append(images, disk.Kill(), disk.PowerCut(nil))
			}
		})
		f.reopen(disk)
		watching.Store(false)
		f.equal("enough images", len(images) >= 8, true)
		var all []*fixture
		for _, image := range images {
			g := open(f.t, image)
			g.pop("", queueID(0))
			g.pop("", queueID(1), group("O"), ordered)
			all = append(all, g)
		}
		time.Sleep(10 * time.Second)
		for _, g := range all {
			g.sleep(0)
			g.pop("b'", queueID(0))
			g.pop("e'''", queueID(1), group("O"), ordered)
		}
	})
}

func sampleEntries() []entry {
	entries := []entry{{op: opSeek, id: 3, offset: 1 << 40}, {op: opAttempt, attempt: "id"}, {op: opAck, retry: 2}}
	for i := range message.QueueOffset(CountMax) {
		entries = append(entries, entry{op: opDeliver, id: 3, offset: 1<<40 + i,
			lease: leaseOf(apachepop.Message{PopTime: 1798184347607, Invisible: 30_000})})
	}
	return entries
}

func TestRecordsAreCompact(t *testing.T) {
	if n := len(appendRecord(nil, subKey{"G", "T"}, sampleEntries()[3:])); n > 100 {
		t.Errorf("a pop of %d messages takes %d bytes", CountMax, n)
	}
}

// FuzzRecord checks that a record survives encoding, and that any record can be applied.
func FuzzRecord(f *testing.F) {
	f.Add(appendRecord(nil, subKey{"G", "T"}, sampleEntries()))
	f.Fuzz(func(t *testing.T, data []byte) {
		key, entries, err := parseRecord(data, nil)
		if err != nil {
			return
		}
		key2, again, err := parseRecord(appendRecord(nil, key, entries), nil)
		if err != nil || key2 != key || !slices.Equal(again, entries) {
			t.Fatalf("%v became %v, %v", entries, again, err)
		}
		s := &Service{registry: newRegistry()}
		s.applyAll(key, entries)
		n := int64(0)
		s.each(func(sub *subscription) {
			for q := range sub.eachQueue {
				if n += int64(len(slices.Collect(q.each))); q.first() > q.next {
					t.Errorf("first %d, next %d", q.first(), q.next)
				}
			}
		})
		if n != s.counters.inFlight.Load() {
			t.Errorf("%d deliveries, counted %d", n, s.counters.inFlight.Load())
		}
	})
}

func FuzzSnapshot(f *testing.F) {
	sample := (&snapshot{trustAll, 7, 900, apachepop.Marks{"a 0": 1},
		[]snapshotPart{{8, appendRecord(nil, subKey{}, sampleEntries())}}}).encode()
	f.Add(sample[:len(sample)-crc32.Size])
	f.Fuzz(func(t *testing.T, data []byte) {
		parsed, err := parseSnapshot(binary.BigEndian.AppendUint32(slices.Clip(data), crc32.ChecksumIEEE(data)))
		if err != nil {
			return
		}
		if again, err := parseSnapshot(parsed.encode()); err != nil || !reflect.DeepEqual(again, parsed) {
			t.Fatalf("%v became %v, %v", parsed, again, err)
		}
	})
}

// fill makes appends fail for lack of space, or with full unset succeed again.
func (f *fixture) fill(full bool) {
	f.t.Helper()
	if f.Disk.SetCapacity(0, 0); full {
		// In one step, the store would grant the deliveries a credit.
		for percent := range int64(10) {
			f.Disk.SetCapacity(1<<30, 1<<30/100*(90+percent))
			f.sleep(2 * time.Second)
		}
	}
	f.sleep(20 * time.Second)
	f.equal("disk full", f.Store.AppendError() != nil, full)
}

func TestConsumersDrainAFullDisk(t *testing.T) {
	long := func(r *Request) { r.Invisible, r.Count = time.Hour, 2 }
	for name, test := range map[string]func(f *fixture, a Handle){
		"a crash repeats what no snapshot has": func(f *fixture, _ Handle) {
			f.reopen(f.Disk.Kill()).pop("a b c d")
		},
		"the snapshot keeps the progress": func(f *fixture, a Handle) {
			f.must(f.Persist())
			f = f.reopen(f.Disk.Kill())
			f.pop("c d")
			f.ack(a)
			f.equal("committed", f.committed(0), 2)
		},
		"later records do not skip an unlogged delivery": func(f *fixture, _ Handle) {
			f.fill(false)
			f.ack(f.pop("c d", long)...)
			f = f.reopen(f.Disk.Kill())
			f.sleep(time.Hour)
			f.pop("a'")
		},
		"retries wait for space": func(f *fixture, a Handle) {
			f.change(a, 0, false)
			f.sleep(time.Second)
			f.ack(f.pop("c d")...)
			f.fill(false)
			f.pop("a'")
		},
		"a reset is durable": func(f *fixture, a Handle) {
			f.ack(a)
			f.must(f.Persist())
			f.ok(f.Seek("G", "T", map[message.QueueID]message.QueueOffset{0: 1}, NewMark()))
			f.reopen(f.Disk.Kill()).pop("b c d")
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *fixture) {
				f.pop("")
				f.put(0, "a", "b", "c", "d")
				f.fill(true)
				h := f.pop("a b", long)
				f.ack(h[1])
				test(f, h[0])
			}, "diskSpaceWarningLevelRatio=90", "cleanFileForciblyEnable=false")
		})
	}
}

// A crash can cut the log between the records of an image.
func TestPrefixOfAnImageSkipsNothing(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b", "c", "d")
		h := f.pop("a b c d")
		f.ack(h[0], h[3])
		sub := f.lock(subKey{"G", "T"}, false)
		image := slices.Collect(sub.image)
		sub.mu.Unlock()
		for n := 1; n <= len(image); n++ {
			key := subKey{fmt.Sprint("copy", n), "T"}
			f.applyAll(key, image[:n])
			q := f.registry.subs[key].queue(0, 0)
			for _, offset := range []message.QueueOffset{1, 2} {
				if q.next > offset && q.find(offset) == nil {
					t.Fatalf("%d entries skip offset %d", n, offset)
				}
			}
			if n == len(image) {
				f.equal("next", q.next, 4)
			}
		}
	})
}

func TestImageThatACrashHasCutShortChangesNothing(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, slices.Repeat([]string{"m"}, entriesPerRecord+CountMax)...)
		for range entriesPerRecord/CountMax + 1 {
			f.pop(strings.TrimSpace(strings.Repeat("m ", CountMax)))
		}
		for _, isCut := range []bool{true, false} {
			f.each(func(sub *subscription) {
				_ = sub.eachImagePart(func(part []entry) error {
					f.must(sub.log(part))
					if isCut {
						return store.ErrShutdown
					}
					return nil
				})
			})
			f = f.reopen(f.Disk.Kill())
			f.pop("")
			f.equal("in flight", f.Service.Stats().InFlight, entriesPerRecord+CountMax)
		}
	})
}

func now() message.Millis { return message.Millis(time.Now().UnixMilli()) }
