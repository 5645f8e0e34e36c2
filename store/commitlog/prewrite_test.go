package commitlog

import (
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// aheadWatch records the prewriter's syncs, which start past the write offset.
type aheadWatch struct {
	mu      sync.Mutex
	wrote   func() message.PhyOffset
	from    int64 // of the first one, -1 = none
	to      int64 // of the last one
	largest int64
	bytes   int64
}

func watchAhead(x *faultfs.FS) *aheadWatch {
	w := &aheadWatch{from: -1}
	x.Observe(func(e faultfs.Event) {
		start, ok := format.ParseFileName(filepath.Base(e.Path))
		if !ok || !e.Done || e.Op != faultfs.OpSyncRange {
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		at := start + e.Off
		if w.wrote == nil || at < int64(w.wrote()) {
			return
		}
		if w.from < 0 {
			w.from = at
		}
		w.to, w.largest = max(w.to, at+e.N), max(w.largest, e.N)
		w.bytes += e.N
	})
	return w
}

// begin starts recording.
func (w *aheadWatch) begin(l *CommitLog) {
	w.mu.Lock()
	w.wrote = l.Wrote
	w.mu.Unlock()
}

func (w *aheadWatch) reached(to int64) func() bool {
	return func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return w.to >= to
	}
}

const aheadSegment = 4 * prefaultWindowBytes

func largeFiles(set *base.Settings) { set.SegmentBytes = aheadSegment }

// The first sends after a start must find zeros too, or each would wait for the journal.
func TestPrewritingBeginsAtTheNextPage(t *testing.T) {
	x := faultfs.New()
	w := watchAhead(x)
	w.wrote = func() message.PhyOffset { return 0 }
	openLog(t, x, storetest.Settings("/s", withSyncFlush, largeFiles))
	testutil.Eventually(t, "the first zeros", w.reached(1))
	w.mu.Lock()
	defer w.mu.Unlock()
	testutil.Equal(t, "the offset of the first zeros", w.from, sysio.PageSize)
}

// A write to a part of an evicted page would make the event loop wait for a read.
func TestAnAppendWritesAWholePrewrittenPage(t *testing.T) {
	x := faultfs.New()
	l := openLog(t, x, storetest.Settings("/s", withSyncFlush, largeFiles))
	testutil.Eventually(t, "the first zeros", func() bool { return l.Warm().AheadBytes > 0 })
	var writtenTo atomic.Int64
	x.Observe(func(e faultfs.Event) {
		if e.Done && e.Op == faultfs.OpWrite {
			writtenTo.Store(max(writtenTo.Load(), e.Off+e.N))
		}
	})
	for _, size := range []int{9000, 1, 3000, 1000, 4096} {
		appendBody(t, l, &Sequence{}, strings.Repeat("x", size))
		pageEnd := (int64(l.Wrote()) + sysio.PageSize - 1) &^ (sysio.PageSize - 1)
		testutil.Equal(t, "the end of the writes", writtenTo.Load(), pageEnd)
		testutil.Equal(t, "the bytes after the log", l.curData[l.Wrote():pageEnd], make([]byte, pageEnd-int64(l.Wrote())))
	}
}

func fill(t *testing.T, l *CommitLog, end message.PhyOffset) {
	t.Helper()
	q := new(Sequence)
	for l.Wrote() < end {
		appendBody(t, l, q, strings.Repeat("x", 1<<20))
	}
	if _, err := l.Sync(l.Wrote()); err != nil {
		t.Fatal(err)
	}
}

// With SYNC_FLUSH the prewriter keeps a bounded lead, works in small steps and writes each byte
// once.
func TestSyncFlushPrewrites(t *testing.T) {
	x := faultfs.New()
	w := watchAhead(x)
	l := openLog(t, x, storetest.Settings("/s", withSyncFlush, largeFiles))
	w.begin(l)
	// beyond the file's end
	for end := message.PhyOffset(prefaultWindowBytes / 2); end <= prefaultWindowBytes; end += prefaultWindowBytes / 2 {
		fill(t, l, end)
		l.prewrite.wake() // as the ticker does
		testutil.Eventually(t, "the prewriter to reach its lead", w.reached(int64(l.Wrote())+prewriteBytes-prewriteStepBytes))
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.largest > prewriteStepBytes || w.bytes > w.to-w.from || w.to > int64(l.Wrote())+prewriteBytes {
		t.Errorf("%d bytes written from %d to %d, in steps of up to %d; the log ends at %d", w.bytes, w.from, w.to, w.largest, l.Wrote())
	}
}

// The prewriter runs with SYNC_FLUSH and with warmMapedFileEnable, and follows the appends.
func TestPrewriterModes(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*base.Settings)
		ahead  bool
	}{
		{"ASYNC_FLUSH", func(*base.Settings) {}, false},
		{"SYNC_FLUSH", withSyncFlush, true},
		{"SYNC_FLUSH, writeWithoutMmap", func(set *base.Settings) { set.SyncFlush, set.Pwrite = true, true }, true},
		{"warmMapedFileEnable, writeWithoutMmap", func(set *base.Settings) { set.Warm, set.Pwrite = true, true }, true},
		{"warmMapedFileEnable", func(set *base.Settings) { set.Warm = true }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := openLog(t, faultfs.New(), storetest.Settings("/s", largeFiles, c.change))
			if !c.ahead {
				testutil.Equal(t, "the prewriter is on", l.prewrite.isOn(), false)
				return
			}
			if l.set.Warm {
				testutil.Eventually(t, "the prewriter to pass the prefault window",
					func() bool { return l.Warm().AheadBytes > prefaultWindowBytes })
				return
			}
			ahead := func() bool { return l.Warm().AheadBytes >= prewriteBytes-prefaultEveryBytes-prewriteStepBytes }
			testutil.Eventually(t, "the prewriter to reach its lead", ahead)
			fill(t, l, 2<<20)
			testutil.Eventually(t, "the prewriter to regain its lead", ahead)
		})
	}
}
