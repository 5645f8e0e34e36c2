package store

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/commitlog"
	"peregrine/store/storetest"
)

// A failed sync of queue files freezes the checkpoint and keeps the next start from trusting it.
func TestFailedQueueSyncFreezesTheCheckpoint(t *testing.T) {
	fsys := faultfs.New()
	s := openTest(t, fsys, storetest.Settings("/s"))
	m := send(t, s, s.Queue("T", 0), "x")
	mustDispatch(t, s, 0)
	fsys.Inject(faultfs.Fault{Op: faultfs.OpDatasync, Path: "/s/consumequeue/T/0/*", Times: 1})
	if err := s.FlushQueues(0); err == nil {
		t.Fatal("no error")
	}
	if err := s.FlushQueues(0); err != nil {
		t.Errorf("the next pass: %v", err)
	}
	if err := s.SaveCheckpoint(m.StoreTimestamp, m.PhyOffset); !errors.Is(err, ErrSyncFailed) {
		t.Errorf("checkpoint: %v", err)
	}
	closeTest(t, s, true)
	if _, err := fsys.Stat("/s/abort"); err != nil {
		t.Errorf("abort: %v", err)
	}
}

// Thousands of queues need few descriptors and no mapping each, and are there again after a start.
func TestManyQueuesAreCheap(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	const topics, perTopic = 1000, 3
	name := func(i int) string { return fmt.Sprintf("Topic%d", i) }
	for i := range topics {
		for id := range perTopic {
			send(t, s, s.Queue(name(i), message.QueueID(id)), "x")
		}
	}
	mustDispatch(t, s, 0)
	if files, _ := fsys.Open(); files > budget.Files().FileCache+commitlog.AllocateAheadFiles+64 {
		t.Errorf("%d files are open", files)
	}
	next := fsys.Kill()
	s.abandon()
	if files, mappings := fsys.Open(); files != 0 || mappings != 0 {
		t.Errorf("%d files and %d mappings are left open", files, mappings)
	}
	s = openTest(t, next, set)
	defer s.Close(false)
	if n := s.Recovery().Queues; n != topics*perTopic {
		t.Errorf("%d queues", n)
	}
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	for i := range topics {
		for id := range perTopic {
			if q := s.LookupQueue([]byte(name(i)), message.QueueID(id)); q == nil || q.Max() != 1 || q.Next() != 1 {
				t.Fatalf("%s-%d: %+v", name(i), id, q)
			}
		}
	}
}

// Queues and old log files use no mappings, which the kernel limits, and share a bounded number of
// descriptors.
func TestFilesNeedNoMappingOfTheirOwn(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	opened := func(queues, messages int) (files, mappings int) {
		s := openTest(t, fsys, set)
		for i := range messages {
			send(t, s, s.Queue("T", message.QueueID(i%queues)), strings.Repeat("x", 1000))
		}
		mustDispatch(t, s, s.Recovery().RedispatchFrom)
		closeTest(t, s, true)
		s = openTest(t, fsys, set)
		defer s.Close(true)
		s.log.AwaitAllocator()
		return fsys.Open()
	}
	files, mappings := opened(2, 10)
	moreFiles, moreMappings := opened(1000, 2000)
	s := openTest(t, fsys, set)
	defer s.Close(true)
	if n := len(s.log.Segments()); n < 15 {
		t.Errorf("%d log files", n)
	}
	if moreFiles > files+budget.Files().FileCache || moreMappings > mappings {
		t.Errorf("%d files and %d mappings are open, %d and %d with few queues and one log file", moreFiles, moreMappings, files, mappings)
	}
}

// CachedUnits agrees with ReadUnits and omits units of earlier runs.
func TestCachedUnitsMatchFiles(t *testing.T) {
	const count = 50
	set := storetest.Settings(t.TempDir())
	s := openTest(t, sysio.OS{}, set)
	q := s.Queue("T", 0)
	want, got := make([]Unit, 7), make([]Unit, 7)
	if n := q.CachedUnits(got, 0); n != 0 {
		t.Errorf("%d units of an empty queue", n)
	}
	more := func() {
		from := s.Wrote()
		for range count {
			send(t, s, q, "body")
		}
		mustDispatch(t, s, from)
	}
	same := func(from message.QueueOffset) {
		n, err := q.ReadUnits(want, from)
		if err != nil {
			t.Fatal(err)
		}
		if k := q.CachedUnits(got, from); k != n && storetest.SupportsCachedReads(t, set.Root) || !slices.Equal(got[:k], want[:k]) {
			t.Fatalf("from %d: %d of %d units, or others", from, k, n)
		}
	}
	more()
	for from := range message.QueueOffset(count) {
		same(from)
	}
	for _, from := range []message.QueueOffset{-1, count, count + 1} {
		if n := q.CachedUnits(got, from); n != 0 {
			t.Errorf("%d units from %d on", n, from)
		}
	}
	if allocs := testing.AllocsPerRun(100, func() { q.CachedUnits(got, 0) }); allocs >= 1 { // the pool may be emptied in between
		t.Errorf("%v allocations", allocs)
	}
	s.fdCache.CloseAll()
	if n := q.CachedUnits(got, 0); n != 0 {
		t.Errorf("%d units of a file that is not open", n)
	}
	closeTest(t, s, true)

	s = openTest(t, sysio.OS{}, set)
	defer s.Close(true)
	q = s.Queue("T", 0)
	more()
	same(count)
	if n := q.CachedUnits(got, count-1); n != 0 {
		t.Errorf("%d units of an earlier run", n)
	}
}
