package commitlog

import (
	"errors"
	"io/fs"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// countBytes adds up the bytes of one kind of operation.
func countBytes(disk *faultfs.FS, op faultfs.Op) *atomic.Int64 {
	var bytes atomic.Int64
	disk.Observe(func(e faultfs.Event) {
		if e.Done && e.Op == op {
			bytes.Add(e.N)
		}
	})
	return &bytes
}

func mustSync(t *testing.T, l *CommitLog) {
	t.Helper()
	_, err := l.Sync(l.Wrote())
	testutil.Must(t, err)
}

func TestWriteBackPassesEachFullPageOnce(t *testing.T) {
	disk := faultfs.New()
	l := openLog(t, disk, storetest.Settings("/s", func(set *base.Settings) { set.SegmentBytes = 64 << 10 }))
	passed := countBytes(disk, faultfs.OpWriteBack)
	for range 30 { // through several files
		appendBody(t, l, &Sequence{}, strings.Repeat("x", 9000))
		testutil.Must(t, l.WriteBack())
		testutil.Equal(t, "bytes written back", passed.Load(), int64(l.Wrote())&^(sysio.PageSize-1))
	}
	testutil.Equal(t, "the durable end", l.Flushed(), 0)
}

// The journal's writes would wait behind one large write of the backlog, and the event loops with
// them.
func TestABacklogReachesTheDeviceInSteps(t *testing.T) {
	const backlog = 8 * sysio.WriteBackBytes
	for name, pass := range map[string]func(*CommitLog){
		"a writeback": func(l *CommitLog) { testutil.Must(t, l.WriteBack()) },
		"a sync":      func(l *CommitLog) { mustSync(t, l) },
	} {
		disk := faultfs.New()
		l := openLog(t, disk, storetest.Settings("/s", largeFiles))
		var steps atomic.Int64
		disk.Observe(func(e faultfs.Event) {
			if e.Done && e.Op == faultfs.OpWriteBack && e.N == sysio.WriteBackBytes {
				steps.Add(1)
			}
		})
		for l.Wrote() < backlog {
			appendBody(t, l, &Sequence{}, strings.Repeat("x", 64<<10))
		}
		pass(l)
		testutil.Equal(t, "the steps of "+name, steps.Load(), 8)
	}
}

func TestALongSyncShowsItsProgress(t *testing.T) {
	for _, isSyncFlush := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			l := openLog(t, disk, storetest.Settings("/s", largeFiles))
			l.SetSyncFlush(isSyncFlush)
			var longest time.Duration
			disk.Inject(faultfs.Fault{Op: faultfs.OpWriteBack, Wait: func() {
				time.Sleep(time.Second)
				longest = max(longest, l.SinceLastStep())
			}})
			fill(t, l, 2*steppedSyncBytes)
			testutil.Equal(t, "the longest time without progress", longest, time.Second)
		})
	}
}

func TestFailedWriteBackIsAFailedSync(t *testing.T) {
	disk := faultfs.New()
	l := openLog(t, disk, storetest.Settings("/s", largeFiles))
	appendBody(t, l, &Sequence{}, strings.Repeat("x", 9000))
	disk.Inject(faultfs.Fault{Op: faultfs.OpWriteBack, Times: 1})
	writeBackErr := l.WriteBack()
	_, syncErr := l.Sync(l.Wrote())
	for _, err := range []error{writeBackErr, syncErr, l.AppendError()} {
		if !errors.Is(err, syscall.EIO) {
			t.Errorf("got %v, expected the error of the writeback", err)
		}
	}
}

func TestChangeOfTheFlushModeChangesTheWayOfWriting(t *testing.T) {
	disk := faultfs.New()
	l := openLog(t, disk, storetest.Settings("/s", largeFiles))
	pwritten := countBytes(disk, faultfs.OpWrite)
	for _, isSyncFlush := range []bool{false, true, false, true} {
		l.SetSyncFlush(isSyncFlush)
		pwritten.Store(0)
		at := appendBody(t, l, &Sequence{}, "body")
		testutil.Equal(t, "the append used pwrite", pwritten.Load() > 0, isSyncFlush)
		record := make([]byte, l.Wrote()-at)
		_, err := l.ReadAt(record, at)
		testutil.Must(t, errors.Join(err, message.ParseView(record, &message.View{})))
	}
	l.Tick(1 << 30)
	testutil.Eventually(t, "the prewriter to begin", func() bool { return l.Warm().AheadBytes > 1<<20 })
}

func TestZerosAreWrittenOnlyWhileTheyPay(t *testing.T) {
	for name, c := range map[string]struct {
		recordBytes, recordsPerSync int
		pays                        bool
	}{
		"large records":               {64 << 10, 1, true},
		"small records in a pipeline": {2 << 10, 32, true},
		"large syncs":                 {2 << 10, 200, false},
		"huge records":                {512 << 10, 1, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			master := openLog(t, faultfs.New(), storetest.Settings("/s", withSyncFlush, largeFiles))
			slave := openLog(t, faultfs.New(), storetest.Settings("/s", withSyncFlush, largeFiles))
			slave.SetReplica(true)
			queue := &Sequence{}
			grow := func(bytes int) {
				for range bytes / c.recordBytes / c.recordsPerSync {
					for range c.recordsPerSync {
						appendBody(t, master, queue, strings.Repeat("x", c.recordBytes))
					}
					_, err := slave.AppendRaw(master.curData[slave.Wrote():master.Wrote()])
					testutil.Must(t, err)
					mustSync(t, master)
					mustSync(t, slave)
				}
				synctest.Wait()
			}
			check := func(what string, hasLead bool) {
				for _, l := range []*CommitLog{master, slave} {
					testutil.Equal(t, name+": "+what, l.Warm().AheadBytes > prewriteBytes-3*prewriteStepBytes, hasLead)
				}
			}
			tick := func() {
				master.Tick(1 << 30)
				slave.Tick(1 << 30)
				synctest.Wait()
			}

			grow(12 << 20)
			tick()
			grow(2 << 20)
			check("the prewriter keeps its lead", c.pays)
			tick()
			tick()
			check("the prewriter regains its lead after a quiet second", true)
		})
	}
}

// folioDisk has large folios of folioBytes, and records the advice for its mappings.
type folioDisk struct {
	*faultfs.FS
	folioBytes int64

	mu         sync.Mutex
	readsAhead bool
	splits     int
}

type folioFile struct {
	sysio.File
	disk *folioDisk
}

type folioMapping struct {
	sysio.Mapping
	disk *folioDisk
}

func (d *folioDisk) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	file, err := d.FS.OpenFile(path, flag, perm)
	return folioFile{file, d}, err
}

func (d *folioDisk) change(step func()) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	step()
	return nil
}

func (f folioFile) WriteBack(off, n int64) error { return sysio.WriteBack(f.File, off, n) }

func (f folioFile) Map(length int64) (sysio.Mapping, error) {
	mapping, err := f.File.Map(length)
	return folioMapping{mapping, f.disk}, err
}

func (m folioMapping) FolioBytesMax() int64 { return m.disk.folioBytes }

func (m folioMapping) Split(int64) error { return m.disk.change(func() { m.disk.splits++ }) }

func (m folioMapping) AdviseRandom(_, _ int64) error {
	return m.disk.change(func() { m.disk.readsAhead = false })
}

func (m folioMapping) BoundReadAhead(_, _ int64) error {
	return m.disk.change(func() { m.disk.readsAhead = true })
}

func TestLargeFoliosOnlyWhileTheLogGrowsQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &folioDisk{FS: faultfs.New(), folioBytes: 2 << 20}
		l := openLog(t, disk, storetest.Settings("/s", largeFiles))
		passed := countBytes(disk.FS, faultfs.OpWriteBack)
		grow := func(bytes, bytesPerSecond int) {
			const step = 100_000
			for range bytes / step {
				appendBody(t, l, &Sequence{}, strings.Repeat("x", step))
				time.Sleep(time.Duration(step * int(time.Second) / bytesPerSecond))
			}
			synctest.Wait()
		}
		splitsOfSmallSync := func() int {
			mustSync(t, l)
			disk.splits = 0
			appendBody(t, l, &Sequence{}, "body")
			mustSync(t, l)
			return disk.splits
		}

		grow(3e6, 80e6)
		testutil.Equal(t, "read-ahead at 80 MB/s", disk.readsAhead, false)
		testutil.Equal(t, "splits without large folios", splitsOfSmallSync(), 0)

		passed.Store(0) // the first sync has written back its backlog
		grow(8e6, 500e6)
		testutil.Equal(t, "read-ahead at 500 MB/s", disk.readsAhead, true)
		testutil.Must(t, l.WriteBack())
		testutil.Equal(t, "the end of the writeback", int64(l.Flushed())+passed.Load(), int64(l.Wrote())&^(disk.folioBytes-1))
		mustSync(t, l)
		testutil.Equal(t, "splits after a large sync", disk.splits, 0)

		grow(1e6, 60_000)
		testutil.Equal(t, "read-ahead at 60 kB/s", disk.readsAhead, false)
		testutil.Equal(t, "splits while large folios are left", splitsOfSmallSync(), 1)

		grow(8e6, 500e6)
		l.SetSyncFlush(true)
		l.prewrite.wake()
		synctest.Wait()
		testutil.Equal(t, "read-ahead while zeros are written", disk.readsAhead, false)
	})
}
