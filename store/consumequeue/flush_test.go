package consumequeue

import (
	"errors"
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
