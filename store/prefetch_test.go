package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// coldStore has 10 MB of interleaved records of 1 KiB, none of them in memory.
type coldStore struct {
	*Store
	t    *testing.T
	disk *faultfs.FS
}

const coldLogFiles = "/s/commitlog/*"

// onColdStore runs a test on a store in which the topics Tenth and Hundredth have that share of the
// records, in eight queues each. The topic Rest has the other records, in one queue.
func onColdStore(t *testing.T, test func(s coldStore)) {
	random := rand.New(rand.NewPCG(1, 2))
	queueOf := func(s *Store, _ int) *Queue {
		switch percent := random.IntN(100); {
		case percent == 0:
			return s.Queue("Hundredth", message.QueueID(random.IntN(8)))
		case percent <= 10:
			return s.Queue("Tenth", message.QueueID(random.IntN(8)))
		}
		return s.Queue("Rest", 0)
	}
	onColdStoreWith(t, queueOf, test)
}

// onColdStoreWith runs a test on a store in which queueOf has chosen the queue of each record.
func onColdStoreWith(t *testing.T, queueOf func(s *Store, record int) *Queue, test func(s coldStore)) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		set := storetest.Settings("/s", func(set *base.Settings) {
			set.SegmentBytes = 1 << 20
			set.QueueFileBytes = 3000 * format.UnitBytes
		})
		s := openTest(t, disk, set)
		for record := range 10_000 {
			q := queueOf(s, record)
			m := send(t, s, q, strings.Repeat("x", 920))
			unit := Unit{Phy: m.PhyOffset, Size: int32(m.Size()), Tags: message.TagsCode(m.QueueOffset % 100)}
			testutil.Equal(t, "error of AppendUnits", q.AppendUnits(m.QueueOffset, []Unit{unit}), nil)
		}
		closeTest(t, s, true)
		s = openTest(t, disk, set)
		defer closeTest(t, s, true)
		disk.Evict()
		test(coldStore{s, t, disk})
	})
}

// read reads one message, unless the consumer's filter rejects it.
func (s coldStore) read(c *Consumer, q *Queue, offset message.QueueOffset) error {
	u, err := c.UnitAt(q, offset)
	if err == nil && (c.Filter == nil || c.Filter.Match(u.Tags)) {
		_, err = c.ReadRecord(q, nil, offset, u, new(message.View))
	}
	return err
}

// consume reads the offsets before end, more slowly than the disk. It returns how often it waited.
func (s coldStore) consume(c *Consumer, q *Queue, end message.QueueOffset) (waits int) {
	s.t.Helper()
	for offset := message.QueueOffset(0); offset < end; synctest.Wait() {
		if err := s.read(c, q, offset); DiskRead(err) != nil {
			waits++
		} else if err != nil {
			s.t.Fatalf("offset %d: %v", offset, err)
		} else {
			offset++
		}
	}
	return waits
}

// cachedPercent returns the share of a queue's records that are in memory.
func (s coldStore) cachedPercent(q *Queue) int {
	cached := 0
	for offset := range q.Max() {
		_, _ = q.UnitAt(offset)
		if !(Place{Queue: q, Offset: offset}).NeedsPrefetch() {
			cached++
		}
	}
	return 100 * cached / int(q.Max())
}

func (s coldStore) expectCached(q *Queue, leastPercent, mostPercent int) {
	s.t.Helper()
	if got := s.cachedPercent(q); got < leastPercent || got > mostPercent {
		s.t.Errorf("%d %% of %s-%d are in memory, want %d to %d %%", got, q.Topic(), q.ID(), leastPercent, mostPercent)
	}
}

func TestConsumerWaitsOnlyForItsFirstTwoWindows(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		testutil.Equal(s.t, "waits", s.consume(&Consumer{Count: 32}, q, q.Max()), 2)
	})
}

func TestLookingAtOneMessageFetchesNothingAhead(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Hundredth", 0)
		s.consume(&Consumer{Count: 1}, q, 1)
		testutil.Equal(s.t, "the next message is on the disk", Place{Queue: q, Offset: 1}.NeedsPrefetch(), true)
	})
}

func TestStoppedConsumerLeavesTwoWindowsAtMost(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		s.consume(&Consumer{Count: 32}, q, q.Max()/4)
		s.expectCached(q, 30, 25+42)
	})
}

func TestSparseTopicIsFetchedWithoutTheRestOfTheLog(t *testing.T) {
	evenly := func(s *Store, record int) *Queue {
		if record%100 == 0 {
			return s.Queue("Hundredth", message.QueueID(record/100%8))
		}
		return s.Queue("Rest", 0)
	}
	onColdStoreWith(t, evenly, func(s coldStore) {
		for _, q := range s.QueuesOf("Hundredth") {
			s.consume(&Consumer{Count: 32}, q, q.Max())
		}
		s.expectCached(s.Queue("Rest", 0), 0, 6)
	})
}

// Each group has a topic of its own, whose records are 200 KiB apart.
func TestGroupsThatAreBehindTogetherShareTheBlocksOfTheLog(t *testing.T) {
	const groups, blocks = 200, 160
	inTurn := func(s *Store, record int) *Queue { return s.Queue(fmt.Sprint("T", record%groups), 0) }
	onColdStoreWith(t, inTurn, func(s coldStore) {
		var blockReads, misses atomic.Int64
		s.disk.Observe(func(e faultfs.Event) {
			switch {
			case !e.Done || !strings.Contains(e.Path, "/commitlog/"):
			case e.Op == faultfs.OpRead && e.N > 2000: // a record is smaller
				blockReads.Add(1)
			case e.Op == faultfs.OpCacheMiss:
				misses.Add(1)
			}
		})
		for _, end := range []message.QueueOffset{1, 50} {
			for group := range groups {
				s.consume(&Consumer{Group: fmt.Sprint(group), Count: 2}, inTurn(s.Store, group), end)
			}
		}
		if got := blockReads.Load(); got < blocks*9/10 || got > blocks {
			s.t.Errorf("%d reads of blocks, want about one for each of the %d blocks", got, blocks)
		}
		if got := misses.Load(); got > 4*blocks {
			s.t.Errorf("10,000 records in %d blocks have missed the page cache %d times, want a few misses for each block", blocks, got)
		}
	})
}

// Most of these records lie after the end of the small log. Like records that another reader has
// fetched, they cost nothing, so the limit on the cost does not stop the reader.
func TestOnlyAReaderOfSharedBlocksIsKeptFromRunningFarAhead(t *testing.T) {
	const gap = commitlog.PrefetchBytesMax / 8
	var records []commitlog.Range
	for i := range message.PhyOffset(20) {
		records = append(records, commitlog.Range{From: (i + 1) * gap, To: (i+1)*gap + 1000})
	}
	onColdStore(t, func(s coldStore) {
		fetched, _ := s.log.Prefetch(s.t.Context(), records, 1000, commitlog.PrefetchBytesMax)
		testutil.Equal(s.t, "records fetched by one of 1,000 readers", fetched, 9)
		fetched, _ = s.log.Prefetch(s.t.Context(), records, 1, commitlog.PrefetchBytesMax)
		testutil.Equal(s.t, "records fetched by the only reader", fetched, len(records))
	})
}

func TestAnEvictionIsNoticedWithinASecond(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		first := Place{Queue: s.Queue("Rest", 0)}
		s.consume(&Consumer{Count: 32}, first.Queue, 1)
		testutil.Equal(s.t, "the fetched record is missing", first.NeedsPrefetch(), false)
		s.disk.Evict()
		_, _ = first.Queue.UnitAt(0) // brings the unit back
		testutil.Equal(s.t, "the kernel is asked again at once", first.NeedsPrefetch(), false)
		time.Sleep(time.Second)
		testutil.Equal(s.t, "the record is missing a second later", first.NeedsPrefetch(), true)
	})
}

// The reads of the fourth window are held back here. Its first record is in memory all the same,
// because that record shares a block with the third window.
func TestConsumerWaitsForTheWholeWindowOnlyIfTheLastNeededTheDisk(t *testing.T) {
	for _, neededDisk := range []bool{true, false} {
		onColdStoreWith(t, func(s *Store, _ int) *Queue { return s.Queue("Rest", 0) }, func(s coldStore) {
			c, q := &Consumer{Count: 32}, s.Queue("Rest", 0)
			// The second window has 64 records, and begins at the end of the first block.
			const blockBytes = 64 << 10
			first, _ := q.FirstUnit()
			third := message.QueueOffset(blockBytes/first.Size) + 64
			if !neededDisk {
				_, err := s.log.ReadAt(make([]byte, 3*blockBytes), 2*blockBytes)
				testutil.Equal(s.t, "error of reading the blocks of the third window", err, nil)
			}
			s.consume(c, q, third)
			held := make(chan struct{})
			defer close(held)
			s.disk.Observe(func(e faultfs.Event) {
				if isPrefetch := e.Op == faultfs.OpRead && e.N > 2000; isPrefetch { // a record is smaller
					<-held
				}
			})
			testutil.Equal(s.t, "error at the start of the third window", s.read(c, q, third), nil)
			synctest.Wait()
			waits := DiskRead(s.read(c, q, third+128)) != nil
			testutil.Equal(s.t, "the consumer waits for a record that is in memory", waits, neededDisk)
		})
	}
}

type oneTag message.TagsCode

func (t oneTag) Match(code message.TagsCode) bool { return code == message.TagsCode(t) }
func (oneTag) IsSQL() bool                        { return false }
func (oneTag) Rejects([]byte) bool                { return false }

func TestRecordsThatAFilterRejectsAreNotFetched(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		s.consume(&Consumer{Count: 32, Filter: oneTag(7)}, q, q.Max())
		s.expectCached(q, 1, 6)
	})
}

// A pull with a rare tag walks hundreds of units for each message that it delivers.
func TestUnitsBeforeAMissingPageAreReadInFewCalls(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		const cachedUnits = 1024 // five whole pages
		q := s.Queue("Rest", 0)
		_, err := q.ReadUnits(make([]Unit, cachedUnits), 0)
		testutil.Equal(s.t, "error of ReadUnits", err, nil)
		var reads atomic.Int64
		s.disk.Observe(func(e faultfs.Event) {
			if e.Done && e.Op == faultfs.OpRead {
				reads.Add(1)
			}
		})
		c := q.Cursor(0, q.Max(), make([]Unit, 512), Blocking)
		c.ReadFor(&Consumer{Group: "G", Count: 32})
		c.Expect(33)
		for range cachedUnits {
			testutil.Equal(s.t, "Next at a cached unit", c.Next(), true)
		}
		if got := reads.Load(); got > 12 {
			s.t.Errorf("%d reads for %d units, want at most 12", got, cachedUnits)
		}
		testutil.Equal(s.t, "Next at the missing page", c.Next(), false)
		testutil.Equal(s.t, "the cursor waits for the disk", DiskRead(c.Err()) != nil, true)
	})
}

func TestScatteredMessagesAreReadTogether(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		places := []Place{{}, {Queue: s.Queue("Rest", 0), Offset: 1 << 40}} // both are gone
		for i := range message.QueueOffset(20) {
			places = append(places, Place{Queue: s.Queue("Rest", 0), Offset: 400 * i})
		}
		defer s.disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: coldLogFiles, Wait: func() { time.Sleep(time.Second) }})()
		began := time.Now()
		testutil.Equal(s.t, "fetched places", s.Prefetch(account.None, "G", places), len(places))
		// The simulated disk ignores sysio.StartRead, so the eight reads of a batch do not overlap.
		testutil.Equal(s.t, "virtual time for 20 reads of a second each", time.Since(began), 8*time.Second)
	})
}

func TestConsumerGetsTheErrorOfAFailedPrefetch(t *testing.T) {
	for _, path := range []string{coldLogFiles, "/s/consumequeue/*/*/*"} {
		onColdStore(t, func(s coldStore) {
			defer s.disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: path})()
			err := AwaitFor(account.None, func() error { return s.read(&Consumer{Count: 32}, s.Queue("Tenth", 0), 0) })
			if !errors.Is(err, syscall.EIO) {
				s.t.Errorf("with unreadable %s: got %v, want EIO", path, err)
			}
		})
	}
}

func TestFileExpiresDuringAPrefetch(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		gate := faultfs.NewGate()
		defer gate.Open()
		s.disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: coldLogFiles, Gate: gate})
		c, q := &Consumer{Count: 32}, s.Queue("Tenth", 0)
		fetched := Pending(s.read(c, q, 0))
		synctest.Wait()
		testutil.Equal(s.t, "the first file is deleted", s.cleaner.deleteLogFile(s.log.OldestDeletable(), false), true)
		gate.Open()
		<-fetched
		if err := s.read(c, q, 0); !errors.Is(err, ErrOutOfRange) {
			s.t.Errorf("the expired message: got %v, want ErrOutOfRange", err)
		}
		testutil.Equal(s.t, "error of a message in a later file", s.read(c, q, 25), nil)
		testutil.Equal(s.t, "reports of corruption", s.CorruptionCount(), 0)
	})
}

// The kernel reports a failed write once, so the sync after it would succeed.
func TestFailedWriteBackCountsAsAFailedSync(t *testing.T) {
	for _, syncFlush := range []bool{true, false} {
		withUnsyncedMessages(t, syncFlush, func(t *testing.T, s *Store, disk *faultfs.FS) {
			disk.Inject(faultfs.Fault{Op: faultfs.OpWriteBack})
			testutil.Equal(t, "the flush of the queues fails with EIO", errors.Is(s.FlushQueues(0), syscall.EIO), true)
			testutil.Equal(t, "the failure is remembered", s.queues.SyncFailed(), true)
			testutil.Equal(t, "the flush of the index fails with EIO", errors.Is(s.index.Flush(), syscall.EIO), true)
		})
	}
}

func TestCheckpointIsNotPacedWithoutProducers(t *testing.T) {
	endsOfProducers := map[string]func(*Store){
		"after a pause": func(*Store) { time.Sleep(3 * time.Second) },
		"at a shutdown": func(s *Store) { s.log.Pacer().ForgetProducers() },
	}
	for when, end := range endsOfProducers {
		withUnsyncedMessages(t, false, func(t *testing.T, s *Store, disk *faultfs.FS) {
			end(s)
			disk.Inject(faultfs.Fault{Op: faultfs.OpWriteBack})
			testutil.Equal(t, "error of a flush "+when+", if paced writes fail", errors.Join(s.FlushQueues(0), s.index.Flush()), nil)
		})
	}
}

// withUnsyncedMessages has just synced the log, but neither two queues nor the index.
func withUnsyncedMessages(t *testing.T, syncFlush bool, test func(*testing.T, *Store, *faultfs.FS)) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		s := openTest(t, disk, storetest.Settings("/s", withIndex(100, 1000), func(set *base.Settings) { set.SyncFlush = syncFlush }))
		defer s.abandon()
		_, err := s.index.Recover(never)
		testutil.Equal(t, "error of the index's recovery", err, nil)
		testutil.Equal(t, "error of the index's first file", s.index.NextFile(), nil)
		send(t, s, s.Queue("T", 0), "a")
		send(t, s, s.Queue("T", 1), "b")
		_, err = s.log.Sync(s.Wrote())
		testutil.Equal(t, "error of sync and dispatch", errors.Join(err, dispatchFrom(s, 0)), nil)
		test(t, s, disk)
	})
}

// Groups that have stopped keep their part of the budget until their streams are swept.
func TestFetchingAheadHasOneBudgetForAllGroups(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		for i := range 100 {
			s.consume(&Consumer{Group: fmt.Sprint(i), Count: 2048}, q, 1)
			s.disk.Evict()
		}
		// Without a budget, this consumer would wait only for its first two windows.
		if waits := s.consume(&Consumer{Group: "late", Count: 32}, q, 2000); waits < 8 {
			s.t.Errorf("with the budget used up: %d waits, want at least 8, one for each 256 KiB", waits)
		}

		time.Sleep(time.Minute)
		s.tick()
		s.disk.Evict()
		testutil.Equal(s.t, "waits after the sweep", s.consume(&Consumer{Group: "next", Count: 32}, q, 2000), 2)
	})
}

// The number of waiting windows is limited, so each window must return its slot.
func TestFinishedWindowsMakeRoomForOthers(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		for conn := range uint64(2500) {
			s.disk.Evict()
			c := &Consumer{Conn: conn, Count: 1}
			<-Pending(s.read(c, q, 0))
			if err := s.read(c, q, 0); err != nil {
				s.t.Fatalf("after window %d: got %v, want the message", conn, err)
			}
		}
	})
}
