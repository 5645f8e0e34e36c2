package idempotence

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

// The rules for sends are tested in package produce, and those for transactions in package broker.

type fixture struct {
	*brokertest.Parts
	t     *testing.T
	topic *topics.Topic
	body  []byte
	stall time.Duration // of each round of the follower
}

type slowJournal struct {
	statelog.Journal
	stall time.Duration
}

func (j slowJournal) Applied() (message.PhyOffset, error) {
	time.Sleep(j.stall)
	return j.Journal.Applied()
}

func run(t *testing.T, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		p := brokertest.Open(t, faultfs.New())
		test(t, &fixture{p, t, p.SetTopic(t, "T", "+idempotence.window=60"), []byte("body"), 0})
	})
}

func (f *fixture) service() *Service {
	f.WaitDispatched(f.t)
	s := New(Options{Store: f.Store, Topics: f.Topics, Logger: slog.New(slog.DiscardHandler),
		Journal: slowJournal{f.Journal(), f.stall}})
	f.t.Cleanup(s.Stop)
	return s
}

func (f *fixture) master() *Service {
	s := f.service()
	s.Lead()
	return s
}

func (f *fixture) record(topic, properties string) store.Message {
	return store.Message{Queue: f.Store.Queue(topic, 0).Sequence(), Record: message.Record{Topic: []byte(topic), Body: f.body,
		BodyCRC: message.BodyCRC(f.body), Properties: []byte(properties), BornHost: brokertest.Host, StoreHost: brokertest.Host}}
}

func (f *fixture) isDuplicate(s *Service, topic *topics.Topic, m store.Message) bool {
	a, batch := s.NewAppender(), []store.Message{m}
	a.Add(topic, 0, &batch[0].Record, false)
	_, duplicates := a.Append(batch)
	if batch[0].Err != nil {
		f.t.Fatal(batch[0].Err)
	}
	return len(duplicates) > 0
}

// send sends the messages with the ids from first to before end.
func (f *fixture) send(s *Service, topic *topics.Topic, first, end int, wantDuplicates bool) {
	f.t.Helper()
	for id := first; id < end; id++ {
		if f.isDuplicate(s, topic, f.record(topic.Name(), fmt.Sprint("UNIQ_KEY\x01", id))) != wantDuplicates {
			f.t.Fatalf("message %d of %s: duplicate is not %v", id, topic.Name(), wantDuplicates)
		}
	}
}

// The table grows, turns over and shrinks, while its numbers wrap.
func TestTableKeepsItsEntriesIn64BytesEach(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		const start = math.MaxUint32 - 1000*chunkEntries + 1
		const fixedBytes = 32 << 10
		table := &table{topic: f.topic, shared: new(memory), first: start, end: start}
		idOf := func(n int) *identity {
			id := new(identity)
			binary.LittleEndian.PutUint64(id.fingerprint[:], rand.NewPCG(uint64(n/2), 0).Uint64())
			id.fingerprint[11] = byte(n % 2) // pairs have the same hash
			return id
		}
		added := 0
		for _, size := range []int{100_000, 100_000, 20_000, 300} {
			for range 100_000 {
				table.add(idOf(added), 0).phy = message.PhyOffset(added)
				added++
				for table.len() > size {
					table.dropOldest()
				}
			}
			for n := range added {
				e, _ := table.find(&idOf(n).fingerprint)
				if (e != nil) != (n >= added-table.len()) || e != nil && int(e.phy) != n {
					t.Fatalf("entry %d of %d is %+v", n, added, e)
				}
			}
			if m := table.shared; m.bytes > 64*m.entries+fixedBytes {
				t.Errorf("%d entries take %d bytes", m.entries, m.bytes)
			}
		}
	})
}

func TestAFloodCutsOnlyItsOwnWindow(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		quiet := f.SetTopic(t, "Quiet", "+idempotence.window=60")
		s := f.service()
		s.pool.SetCeiling(128 << 10)
		s.Lead()
		f.send(s, quiet, 0, 300, false)
		if stats := s.Stats(); stats.Cuts != 0 || stats.Entries != 300 {
			t.Errorf("%+v", stats)
		}
		f.send(s, f.topic, 0, 5000, false)
		f.send(s, quiet, 0, 300, true)
		f.send(s, f.topic, 4500, 5000, true)
		f.send(s, f.topic, 0, 10, false)
		if stats := s.Stats(); stats.Cuts == 0 || stats.Bytes > s.pool.Max() || stats.Duplicates != 800 {
			t.Errorf("%+v", stats)
		}
		time.Sleep(time.Minute + 2*sweepInterval)
		if stats := s.Stats(); stats.Bytes != 0 || stats.Entries != 0 {
			t.Errorf("after the window: %+v", stats)
		}
	})
}

func TestARestartReadsOnlyTheWindowAndDoesNotExtendIt(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		s := f.master()
		f.send(s, f.topic, 0, 100, false)
		time.Sleep(40 * time.Second)
		want := f.Store.Wrote()
		f.send(s, f.topic, 100, 200, false)
		time.Sleep(40 * time.Second)

		s = f.master()
		reader := newReplay(s)
		reader.clock = readClock(f.Store)
		if got := reader.firstInWindow(t.Context(), f.Store.Wrote()); got != want {
			t.Errorf("the window begins at %d, want %d", got, want)
		}
		f.send(s, f.topic, 100, 200, true)
		time.Sleep(21 * time.Second)
		f.send(s, f.topic, 0, 200, false)
	})
}

func TestASlaveIsLevelBeforeItsPromotion(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		master, slave := f.master(), f.service()
		slave.Follow()
		f.send(master, f.topic, 0, 100, false)
		f.WaitDispatched(t)
		time.Sleep(200 * time.Millisecond)
		if stats := slave.Stats(); stats.Entries != 100 {
			t.Errorf("%+v", stats)
		}
		f.send(master, f.topic, 100, 200, false)
		f.WaitDispatched(t)
		slave.Lead()
		f.send(slave, f.topic, 0, 200, true)
	})
}

func TestASlowRebuildDelaysNoPromotionAndMissesNoRollback(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		open := f.record(topics.HalfTopic, "UNIQ_KEY\x01a\x02REAL_TOPIC\x01T")
		rolledBack := f.record(topics.HalfTopic, "UNIQ_KEY\x01b\x02REAL_TOPIC\x01T")
		f.Store.Append([]store.Message{open, rolledBack})
		f.stall = 5 * time.Second
		s := f.service()
		s.Follow()
		time.Sleep(time.Second)

		began := time.Now()
		s.Lead()
		if time.Since(began) > leadWaitMax || s.Stats().Rebuilding != 1 || !s.RollBack(&rolledBack.Record, 6000) {
			t.Errorf("after %v: %+v", time.Since(began), s.Stats())
		}
		<-s.rebuilt
		if !f.isDuplicate(s, f.topic, open) || f.isDuplicate(s, f.topic, rolledBack) {
			t.Error("only the open half message should be remembered")
		}
	})
}

func TestOnlyTheOpOfTheLastCopyEndsATransaction(t *testing.T) {
	for _, c := range []struct {
		ops      string
		copyBorn message.Millis
		open     bool
	}{{"0,", 0, true}, {"0,1,", 0, false}, {"1,", 0, false}, {"0,", 7, false}} {
		run(t, func(t *testing.T, f *fixture) {
			const properties = "UNIQ_KEY\x01a\x02REAL_TOPIC\x01T\x02"
			half := f.record(topics.HalfTopic, properties)
			copied := f.record(topics.HalfTopic, properties+"TRANSACTION_CHECK_TIMES\x011")
			copied.BornTimestamp = c.copyBorn
			f.body = []byte(c.ops)
			f.Store.Append([]store.Message{half, copied, f.record(topics.OpHalfTopic, "")})
			if f.isDuplicate(f.master(), f.topic, half) != c.open {
				t.Errorf("%+v", c)
			}
		})
	}
}

func TestTheRebuildIsBounded(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.body = make([]byte, 100<<10)
		f.send(f.master(), f.topic, 0, 30, false)
		s := f.service()
		s.rebuildMax = 1 << 20
		s.Lead()
		f.send(s, f.topic, 20, 30, true)
		f.send(s, f.topic, 0, 1, false)
		if stats := s.Stats(); stats.Cuts != 1 {
			t.Errorf("%+v", stats)
		}
	})
}

func TestAnOriginalThatHasLeftTheLogDoesNotCount(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.body = make([]byte, 100<<10)
		s := f.master()
		f.send(s, f.topic, 0, 30, false)
		f.WaitDispatched(t)
		time.Sleep(20 * time.Second) // for a sync
		deleted, err := f.Store.CommitLog().DeleteOldest(false)
		if err != nil {
			t.Fatal(err)
		}
		defer deleted.Close()
		f.send(s, f.topic, 0, 10, false)
		f.send(s, f.topic, 10, 30, true)
	})
}

func TestAgesAcrossAStepBack(t *testing.T) {
	c := clock{now: 1500, steps: []clockStep{{phy: 100, by: 8000}}} // from 9000 to 1000
	if before, after := c.age(99, 8900), c.age(100, 1000); before != 600 || after != 500 {
		t.Errorf("the ages are %d and %d", before, after)
	}
}

// A record that is read from the log has the identity that it had before its append.
func FuzzIdentify(f *testing.F) {
	f.Add([]byte("UNIQ_KEY\x01a\x02TIMER_OUT_MS\x0112\x02b\x01c\x00"), []byte("body"), false)
	f.Add([]byte("TIMER_DEL_UNIQKEY\x01T+a\x02REAL_TOPIC\x01T\x02__CRC32#\x011\x02"), make([]byte, 600), true)
	h := hasher{keys: newKeys()}
	f.Fuzz(func(t *testing.T, properties, body []byte, crc bool) {
		r := message.Record{Topic: []byte(message.TimerTopic), Properties: properties[:min(len(properties), 30_000)], Body: body,
			BornHost: brokertest.Host, StoreHost: brokertest.Host, PropertyCRC: crc}
		want := h.identify(&r)
		r.Terminate()
		encoded := make([]byte, r.Size())
		r.EncodeTo(encoded)
		var v message.View
		if err := message.ParseView(encoded, &v); err != nil {
			t.Fatal(err)
		}
		if got := h.identify(new(v.Record())); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	})
}
