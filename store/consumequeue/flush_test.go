package consumequeue

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// writeCounter counts the writes to all files.
type writeCounter struct {
	sysio.FS
	writes atomic.Int64
}

type countedFile struct {
	sysio.File
	writes *atomic.Int64
}

func (c *writeCounter) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	f, err := c.FS.OpenFile(path, flag, perm)
	if err != nil {
		return nil, err
	}
	return countedFile{f, &c.writes}, nil
}

func (f countedFile) WriteAt(p []byte, off int64) (int, error) {
	f.writes.Add(1)
	return f.File.WriteAt(p, off)
}

func appendNumbered(t testing.TB, q *Queue, count int) {
	t.Helper()
	if err := q.AppendUnits(q.Max(), numbered(int(q.Max()), count)); err != nil {
		t.Fatal(err)
	}
}

// Queues that were busy first must not leave later ones with a write per unit.
func TestManyQueuesAreWrittenInBatches(t *testing.T) {
	const queues, share, rounds = 200, 64, 640
	fsys := &writeCounter{FS: faultfs.New()}
	oneFile := func(set *base.Settings) { set.QueueFileBytes = 10_000 * format.UnitBytes }
	table := openTable(t, fsys, storetest.Settings("/s", oneFile, ringBudgetOf(queues*share)))
	for id := range message.QueueID(4) {
		appendNumbered(t, table.Queue("T", id), ringUnitsMax)
	}
	before := fsys.writes.Load()
	for range rounds {
		for id := range message.QueueID(queues) {
			appendNumbered(t, table.Queue("T", id), 1)
			if used := table.rings.used.Load(); used > table.rings.limit {
				t.Fatalf("the rings take %d of %d bytes", used, table.rings.limit)
			}
		}
	}
	if writes := fsys.writes.Load() - before; writes > queues*(rounds/share+2) {
		t.Errorf("%d writes for %d units", writes, queues*rounds)
	}
	if err := table.Flush(0); err != nil {
		t.Fatal(err)
	}
	table.Each(func(q *Queue) bool {
		if q.ring.pending > 0 || q.synced != q.Max() || !slices.Equal(storedUnits(t, q), numbered(0, int(q.Max()))) {
			t.Errorf("queue %d: %d pending, synced to %d of %d", q.id, q.ring.pending, q.synced, q.Max())
		}
		return true
	})
}

// Every way of reading returns the appended units while rings grow, shrink, are written and freed.
func TestReadersSeePendingAndWrittenUnits(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s", ringBudgetOf(256)))
	queue := func(rnd *rand.Rand) *Queue { return table.Queue("T", message.QueueID(rnd.IntN(1+rnd.IntN(12)))) }
	var done atomic.Bool
	var wg sync.WaitGroup
	for seed := range uint64(2) {
		wg.Go(func() {
			rnd, buf := rand.New(rand.NewPCG(seed, 1)), make([]format.Unit, 50)
			for !done.Load() {
				q := queue(rnd)
				from := int(q.Max()) - 1 - rnd.IntN(200)
				if from < 0 {
					continue
				}
				n := q.CachedUnits(buf, message.QueueOffset(from))
				if n == 0 || rnd.IntN(2) == 0 {
					n, _ = q.ReadUnits(buf, message.QueueOffset(from))
				}
				if n == 0 || !slices.Equal(buf[:n], numbered(from, n)) {
					t.Errorf("queue %d at %d: %v", q.id, from, buf[:n])
					return
				}
			}
		})
	}
	wg.Go(func() {
		for i := 0; !done.Load(); i++ {
			if table.SweepRings(); i%1000 == 0 {
				if err := table.Flush(i % 3); err != nil {
					t.Error(err)
				}
			}
		}
	})
	defer wg.Wait()
	defer done.Store(true)
	rnd := rand.New(rand.NewPCG(2, 2))
	for range 20_000 {
		appendNumbered(t, queue(rnd), 1+rnd.IntN(1+rnd.IntN(40)))
	}
}

// A failed write is not a failed sync: the units stay readable and the next Flush writes them.
func TestFlushRetriesFailedWrites(t *testing.T) {
	fsys := faultfs.New()
	table := openTable(t, fsys, storetest.Settings("/s", ringBudgetOf(64)))
	stuck, other := table.Queue("T", 0), table.Queue("T", 1)
	for range 3 {
		appendNumbered(t, stuck, 4)
		appendNumbered(t, other, 4)
	}
	heal := fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/T/0/*", Err: syscall.ENOSPC, Short: 30})
	for range 2 {
		err := table.Flush(0)
		if unwritten, ok := errors.AsType[*UnwrittenError](err); !ok || unwritten.From != 400 || !errors.Is(err, base.ErrDiskFull) {
			t.Fatal(err)
		}
		for range 2 * ringIdleTicks {
			table.SweepRings()
		}
	}
	if table.SyncFailed() || stuck.synced != 4 || other.synced != 12 {
		t.Errorf("sync failed: %v; synced to %d and %d", table.SyncFailed(), stuck.synced, other.synced)
	}
	if err := stuck.AppendUnits(12, numbered(12, 60)); !errors.Is(err, base.ErrDiskFull) || stuck.Max() != 12 {
		t.Errorf("more units than the ring holds: %v, max %d", err, stuck.Max())
	}
	heal()
	if err := table.Flush(0); err != nil || stuck.synced != 12 || !slices.Equal(storedUnits(t, stuck), numbered(0, 12)) {
		t.Errorf("%v, synced to %d: %v", err, stuck.synced, storedUnits(t, stuck))
	}
}

// The newest file preserves the queue's offsets, even if later units are pending.
func TestLastWrittenFileIsKept(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	q, perFile := table.Queue("T", 0), int(table.set.UnitsPerFile())
	appendNumbered(t, q, perFile)
	appendNumbered(t, q, 1)
	if _, to, err := q.CorrectMin(numbered(perFile, 1)[0].Phy); err != nil || int(to) != perFile {
		t.Fatal(to, err)
	}
	if n, err := q.DeleteBelowMin(); n != 0 || err != nil {
		t.Errorf("%d files deleted, %v", n, err)
	}
}

// The pass before a checkpoint covers the files and directories of any number of queues.
func TestFlushOfManyQueuesIsDurable(t *testing.T) {
	const queues = partialFlushQueuesMax + flushGroupQueues + 1
	fsys, set := faultfs.New(), storetest.Settings("/s")
	table := openTable(t, fsys, set)
	for i := range 2 * queues {
		appendNumbered(t, table.Queue(fmt.Sprint("T", i%queues), 0), 3)
	}
	if err := errors.Join(table.Flush(1), table.Flush(0)); err != nil {
		t.Fatal(err)
	}
	var want [6 * format.UnitBytes]byte
	for i, u := range numbered(0, 6) {
		format.EncodeUnit(want[i*format.UnitBytes:], u)
	}
	after := fsys.PowerCut(nil)
	for q := range table.Each {
		if got, err := sysio.ReadFile(after, q.filePath(0)); err != nil || !bytes.HasPrefix(got, want[:]) {
			t.Fatalf("%s lost units: %v", q.topic, err)
		}
	}
}

// A failure counts whichever group or directory has it, and the oldest unwritten unit is reported.
func TestFlushOfManyQueuesReportsFailures(t *testing.T) {
	const queues = 3 * flushGroupQueues
	for _, c := range []struct {
		fault      faultfs.Fault
		syncFailed bool
	}{
		{faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/T/*0/*"}, false},
		{faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/T/40/*", Err: sysio.ErrWriteBack}, true},
		{faultfs.Fault{Op: faultfs.OpDatasync, Path: "/s/consumequeue/T/40/*"}, true},
		{faultfs.Fault{Op: faultfs.OpSyncDir, Path: "/s/consumequeue/T/40"}, true},
	} {
		fsys := faultfs.New()
		table := openTable(t, fsys, storetest.Settings("/s"))
		for id := range queues {
			q := table.Queue("T", message.QueueID(id))
			appendNumbered(t, q, 1+max(id-40, 40-id))
			appendNumbered(t, q, 1)
		}
		fsys.Inject(c.fault)
		err := table.Flush(0)
		unwritten, ok := errors.AsType[*UnwrittenError](err)
		if err == nil {
			t.Fatalf("%s: the flush succeeds despite the fault", c.fault.Path)
		}
		testutil.Equal(t, c.fault.Path+": SyncFailed", table.SyncFailed(), c.syncFailed)
		testutil.Equal(t, c.fault.Path+": the error is an UnwrittenError", ok, !c.syncFailed)
		if ok {
			testutil.Equal(t, c.fault.Path+": first unwritten record", unwritten.From, numbered(1, 1)[0].Phy)
		}
	}
}

// A directory that could not be created has nothing to sync. Failing would stop retention for good.
func TestFlushIgnoresAMissingExtDirectory(t *testing.T) {
	fsys := faultfs.New()
	table := openTable(t, fsys, storetest.Settings("/s", func(set *base.Settings) { set.ExtWrite, set.ExtFileBytes = true, 500 }))
	fsys.Inject(faultfs.Fault{Op: faultfs.OpMkdir, Path: "/s/consumequeue_ext/*/*", Err: syscall.ENOSPC})
	appendNumbered(t, table.Queue("T", 0), 1)
	if err := table.Flush(0); err != nil {
		t.Error(err)
	}
}

// Until its files are gone, a queue that is being deleted must not serve the empty space that its
// pending units were to fill. Readers would report that as corruption.
func TestDeletionDoesNotExposeUnwrittenUnits(t *testing.T) {
	fsys := faultfs.New()
	table := openTable(t, fsys, storetest.Settings("/s"))
	q := table.Queue("T", 0)
	appendNumbered(t, q, 1)
	appendNumbered(t, q, 1)
	read := func() {
		if u, err := q.UnitAt(1); err == nil && u != numbered(1, 1)[0] {
			t.Errorf("read %+v", u)
		}
	}
	fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove, Path: "/s/consumequeue/T/0/*", Wait: read})
	if err := table.Delete([]*Queue{q}, read); err != nil || table.rings.used.Load() != 0 {
		t.Errorf("%v, the rings take %d bytes", err, table.rings.used.Load())
	}
}

// Pending units survive a sweep under memory pressure and a gap after them, both of which empty the
// ring.
func TestPendingUnitsAreNotDiscarded(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s", ringBudgetOf(ringUnitsMin)))
	q := table.Queue("T", 0)
	appendNumbered(t, q, 1)
	appendNumbered(t, q, 2)
	if q.ring.pending != 2 || !table.rings.nearlyFull() {
		t.Fatalf("%d pending, the rings take %d bytes", q.ring.pending, table.rings.used.Load())
	}
	for range 2 * ringIdleTicks {
		table.SweepRings()
	}
	if err := errors.Join(q.AppendUnits(4, numbered(4, 1)), table.Flush(0)); err != nil {
		t.Fatal(err)
	}
	want := numbered(0, 5)
	want[3] = format.Unit{Size: format.PreBlankSize}
	if got := storedUnits(t, q); !slices.Equal(got, want) {
		t.Errorf("stored %v", got)
	}
}

func TestSearchNearEndAgreesWithSearch(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	q, rnd := table.Queue("T", 0), rand.New(rand.NewPCG(3, 3))
	for q.Max() < 3*table.set.UnitsPerFile() {
		first := int(q.Max()) + rnd.IntN(4)/3*rnd.IntN(5) // gaps become pre-blank units
		if err := q.AppendUnits(message.QueueOffset(first), numbered(first, 1+rnd.IntN(9))); err != nil {
			t.Fatal(err)
		}
		for range 20 {
			low, phy := rnd.Int64N(int64(q.Max())+1), message.PhyOffset(100*int(q.Max())-rnd.IntN(100<<rnd.IntN(10)))
			want, _ := q.Search(message.QueueOffset(low), q.Max(), phy)
			if got, err := q.SearchNearEnd(message.QueueOffset(low), q.Max(), phy); got != want || err != nil {
				t.Fatalf("[%d, %d) for %d: %d, %v; want %d", low, q.Max(), phy, got, err, want)
			}
		}
	}
}
