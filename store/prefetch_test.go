package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// coldStore has 10 MB of interleaved records of 1 KiB, none of them in memory. The topics Tenth and
// Hundredth have that share of the records, in eight queues each, and Rest has one queue.
type coldStore struct {
	*Store
	t    *testing.T
	disk *faultfs.FS
}

const coldLogFiles = "/s/commitlog/*"

func onColdStore(t *testing.T, test func(s coldStore)) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		set := storetest.Settings("/s", func(set *base.Settings) {
			set.SegmentBytes = 1 << 20
			set.QueueFileBytes = 3000 * format.UnitBytes
		})
		s := openTest(t, disk, set)
		random := rand.New(rand.NewPCG(1, 2))
		for range 10_000 {
			q := s.Queue("Rest", 0)
			if percent := random.IntN(100); percent == 0 {
				q = s.Queue("Hundredth", message.QueueID(random.IntN(8)))
			} else if percent <= 10 {
				q = s.Queue("Tenth", message.QueueID(random.IntN(8)))
			}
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
	if err == nil && (c.Tags == nil || c.Tags.Match(u.Tags)) {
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
	onColdStore(t, func(s coldStore) {
		for _, q := range s.QueuesOf("Hundredth") {
			s.consume(&Consumer{Count: 32}, q, q.Max())
		}
		s.expectCached(s.Queue("Rest", 0), 0, 6)
	})
}

func TestReadsOfOneQueueCoverItsNeighboursInTheTopic(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Tenth", 0)
		s.consume(&Consumer{Count: 32}, q, q.Max())
		s.expectCached(s.Queue("Tenth", 1), 50, 100)
		s.expectCached(s.Queue("Rest", 0), 0, 65)
	})
}

type oneTag message.TagsCode

func (t oneTag) Match(code message.TagsCode) bool { return code == message.TagsCode(t) }

func TestRecordsThatAFilterRejectsAreNotFetched(t *testing.T) {
	onColdStore(t, func(s coldStore) {
		q := s.Queue("Rest", 0)
		s.consume(&Consumer{Count: 32, Tags: oneTag(7)}, q, q.Max())
		s.expectCached(q, 1, 6)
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
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		s := openTest(t, disk, storetest.Settings("/s", withIndex(100, 1000), func(set *base.Settings) { set.SyncFlush = true }))
		defer s.abandon()
		_, err := s.index.Recover(never)
		testutil.Equal(t, "error of the index's recovery", err, nil)
		testutil.Equal(t, "error of the index's first file", s.index.NextFile(), nil)
		send(t, s, s.Queue("T", 0), "a")
		send(t, s, s.Queue("T", 1), "b")
		_, err = s.log.Sync(s.Wrote())
		testutil.Equal(t, "error of sync and dispatch", errors.Join(err, dispatchFrom(s, 0)), nil)

		disk.Inject(faultfs.Fault{Op: faultfs.OpWriteBack})
		testutil.Equal(t, "the flush of the queues fails with EIO", errors.Is(s.FlushQueues(0), syscall.EIO), true)
		testutil.Equal(t, "the failure is remembered", s.queues.SyncFailed(), true)
		testutil.Equal(t, "the flush of the index fails with EIO", errors.Is(s.index.Flush(), syscall.EIO), true)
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
