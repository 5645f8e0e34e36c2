package commitlog

import (
	"errors"
	"path/filepath"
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
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

const warmSegment = 24 << 20 // larger than the prefault window

// pageWatch records page operations on log files.
type pageWatch struct {
	mu        sync.Mutex
	populated map[string][]bool // by file and page
	dirty     int64             // populated by the prewriter but not yet synced
	dirtyMax  int64
	locked    map[string]bool
	tries     map[string]int // locks, by file
}

func watchPages(x *faultfs.FS) *pageWatch {
	w := &pageWatch{populated: map[string][]bool{}, locked: map[string]bool{}, tries: map[string]int{}}
	x.Observe(func(e faultfs.Event) {
		if !e.Done {
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		name := filepath.Base(e.Path)
		switch e.Op {
		case faultfs.OpPopulate:
			if w.populated[name] == nil {
				w.populated[name] = make([]bool, warmSegment/sysio.PageSize)
			}
			for page := e.Off / sysio.PageSize; page*sysio.PageSize < e.Off+e.N; page++ {
				w.populated[name][page] = true
			}
			if e.N > 0 && (name != format.FileName(0) || e.Off >= prefaultWindowBytesMin) {
				w.dirty += e.N
				w.dirtyMax = max(w.dirtyMax, w.dirty)
			}
		case faultfs.OpSyncRange:
			w.dirty = max(0, w.dirty-e.N)
		case faultfs.OpMemLock:
			w.tries[name]++
			if e.Err == nil {
				w.locked[name] = true
			}
		case faultfs.OpMemUnlock:
			delete(w.locked, name)
		}
	})
	return w
}

func (w *pageWatch) unpopulated(name string) (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.populated[name] == nil {
		return warmSegment / sysio.PageSize
	}
	for _, yes := range w.populated[name] {
		if !yes {
			n++
		}
	}
	return n
}

// With warmMapedFileEnable the current and the next file are fully populated, synced in steps of
// flushLeastPagesWhenWarmMapedFile and locked. A full file is unlocked once it is durable.
func TestWarmUpPopulatesAndLocksFiles(t *testing.T) {
	const step = 64 * sysio.PageSize
	x := faultfs.New()
	w := watchPages(x)
	l := openLog(t, x, storetest.Settings("/s", func(set *base.Settings) {
		set.SegmentBytes, set.Warm, set.WarmStepBytes = warmSegment, true, step
	}))
	testutil.Eventually(t, "two locked files", func() bool { return l.Warm().LockedBytes == 2*warmSegment })
	for _, name := range []string{format.FileName(0), format.FileName(warmSegment)} {
		if n := w.unpopulated(name); n != 0 {
			t.Errorf("%s: %d pages are not touched", name, n)
		}
	}
	if ahead := l.Warm().AheadBytes; ahead < 2*warmSegment {
		t.Errorf("%d bytes are warm", ahead)
	}
	w.mu.Lock()
	if w.dirtyMax > step {
		t.Errorf("%d touched bytes were dirty at once, the limit is %d", w.dirtyMax, step)
	}
	w.mu.Unlock()

	q := new(Sequence)
	for l.Wrote() < warmSegment+1 {
		appendBody(t, l, q, strings.Repeat("x", 1<<20))
	}
	l.prewrite.wake()
	testutil.Eventually(t, "the third file to be populated", func() bool { return w.unpopulated(format.FileName(2*warmSegment)) == 0 })
	w.mu.Lock()
	if !w.locked[format.FileName(0)] {
		t.Error("a file that is not durable was unlocked")
	}
	w.mu.Unlock()
	if _, err := l.Sync(l.Wrote()); err != nil {
		t.Fatal(err)
	}
	l.prewrite.wake() // as the ticker does
	testutil.Eventually(t, "the locks to move", func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return !w.locked[format.FileName(0)] && w.locked[format.FileName(warmSegment)] && w.locked[format.FileName(2*warmSegment)]
	})
	testutil.Eventually(t, "two locked files", func() bool { return l.Warm().LockedBytes == 2*warmSegment })
}

func TestPrefaultStaysInWindow(t *testing.T) {
	x := faultfs.New()
	w := watchPages(x)
	l := openLog(t, x, storetest.Settings("/s", func(set *base.Settings) { set.SegmentBytes = warmSegment }))
	l.prefault.wake()
	const outside = (warmSegment - prefaultWindowBytesMin) / sysio.PageSize
	testutil.Eventually(t, "the prefault window", func() bool { return w.unpopulated(format.FileName(0)) <= outside })
	if n := w.unpopulated(format.FileName(0)); n != outside {
		t.Errorf("%d pages are not touched, want %d", n, outside)
	}
	if l.Warm() != (WarmStats{}) || len(w.tries) > 0 {
		t.Errorf("%+v and %v locks without warmMapedFileEnable", l.Warm(), w.tries)
	}
}

// A lock failure is logged once, with path and limit. Each file is tried once and appends continue.
func TestLockFailureIsLoggedOnce(t *testing.T) {
	var lines testutil.Log
	x := faultfs.New()
	w := watchPages(x)
	x.Inject(faultfs.Fault{Op: faultfs.OpMemLock, Err: syscall.ENOMEM})
	l, stop := openLoggedLog(t, x, storetest.Settings("/s", func(set *base.Settings) { set.Warm = true }), &lines)
	q := new(Sequence)
	for l.Wrote() < 40*storetest.SegmentBytes {
		appendBody(t, l, q, strings.Repeat("x", 1000))
		l.prewrite.wake()
	}
	testutil.Eventually(t, "a lock attempt", func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return len(w.tries) > 0
	})
	stop()
	if n := strings.Count(lines.String(), "not locked into memory"); n != 1 || !strings.Contains(lines.String(), "file=/s/commitlog/0") ||
		!strings.Contains(lines.String(), "RLIMIT_MEMLOCK=\"") || !strings.Contains(lines.String(), syscall.ENOMEM.Error()) {
		t.Errorf("%d lines: %s", n, lines.String())
	}
	if len(w.tries) == 0 {
		t.Error("no attempt")
	}
	for name, n := range w.tries {
		if n != 1 {
			t.Errorf("%d attempts on %s", n, name)
		}
	}
	if l.Warm().LockedBytes != 0 {
		t.Errorf("%d bytes reported as locked", l.Warm().LockedBytes)
	}
}

// A failed prewrite is logged once. The kernel also reports it on the log's descriptor, so the next
// sync fails permanently.
func TestFailedPrewriteFailsTheLog(t *testing.T) {
	var lines testutil.Log
	x := faultfs.New()
	x.Inject(faultfs.Fault{Op: faultfs.OpSyncRange, Path: format.FileName(0), Times: 1})
	var failed atomic.Bool
	x.Observe(func(e faultfs.Event) {
		if e.Op == faultfs.OpSyncRange && e.Done && e.Err != nil {
			failed.Store(true)
		}
	})
	l, stop := openLoggedLog(t, x, storetest.Settings("/s", withSyncFlush, largeFiles), &lines)
	testutil.Eventually(t, "the prewrite to fail", failed.Load)
	for range 100 {
		l.prewrite.wake()
		appendBody(t, l, new(Sequence), "not durable")
	}
	if _, err := l.Sync(l.Wrote()); !errors.Is(err, syscall.EIO) {
		t.Errorf("the log's sync: %v", err)
	}
	if err := l.AppendError(); !errors.Is(err, syscall.EIO) {
		t.Errorf("further appends: %v", err)
	}
	stop()
	if n := strings.Count(lines.String(), "commitlog prewrite failed"); n != 1 {
		t.Errorf("%d lines: %s", n, lines.String())
	}
}

// On a nearly full disk little is allocated ahead, and the prewriter stays within it.
func TestNoPrewriteOnNearlyFullDisk(t *testing.T) {
	x := faultfs.New()
	x.SetCapacity(allocateRoomShare*prewriteBytes/2, 0)
	l := openLog(t, x, storetest.Settings("/s", withSyncFlush, largeFiles))
	l.AwaitAllocator()
	w := newPrewriter(l)
	defer w.side.close()
	for w.step() {
	}
	if written, allocated := w.written.Load(), int64(l.alloc.allocatedEnd(0)); written != allocated {
		t.Errorf("written ahead to %d, allocated to %d", written, allocated)
	}
	x.SetCapacity(0, 0)
	l.AwaitAllocator()
	if !w.step() {
		t.Error("no prewrite although space is available")
	}
}

// While one worker is slow, the others fill the rest of the window, and no page is done twice.
func TestPrefaultersShareAnEmptyWindow(t *testing.T) {
	x := faultfs.New()
	var bytes atomic.Int64
	var isFull atomic.Bool
	slow := make(chan struct{})
	x.Observe(func(e faultfs.Event) {
		switch {
		case e.Op != faultfs.OpPopulate:
		case e.Done:
			bytes.Add(e.N)
			if e.Off+e.N == prefaultWindowBytes {
				isFull.Store(true)
			}
		case e.Off == prefaultWindowBytesMin: // the first step after Prime
			<-slow
		}
	})
	set := storetest.Settings("/s", largeFiles, func(set *base.Settings) { set.Prefaulters = 2 })
	l, stop := openLoggedLog(t, x, set, new(testutil.Log))
	release := sync.OnceFunc(func() { close(slow) })
	defer release()
	l.prefault.window.Store(prefaultWindowBytes) // as during a flood
	l.prefault.wake()
	testutil.Eventually(t, "the second worker to fill the window", isFull.Load)
	if n := bytes.Load(); n < prefaultWindowBytes-prefaultStripeBytes || n >= prefaultWindowBytes {
		t.Errorf("%d bytes are populated beside the slow stripe", n)
	}
	release()
	testutil.Eventually(t, "the slow stripe", func() bool { return bytes.Load() >= prefaultWindowBytes })

	// Whichever worker finished last, an append must wake one again.
	fill(t, l, prefaultWindowBytes)
	testutil.Eventually(t, "the window to follow the append", func() bool { return bytes.Load() > prefaultWindowBytes })
	stop()
	if n := bytes.Load(); n > int64(l.Wrote())+prefaultWindowBytes {
		t.Errorf("%d bytes are populated for a log of %d", n, l.Wrote())
	}
}

func TestPrefaultWindowFollowsTheRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p prefaulter
		p.window.Store(prefaultWindowBytesMin)
		var wrote message.PhyOffset
		appendAt := func(bytesPerSecond, bytes int64) (window int64) {
			for range bytes / prefaultEveryBytes {
				time.Sleep(time.Second * prefaultEveryBytes / time.Duration(bytesPerSecond))
				wrote += prefaultEveryBytes
				window = p.resize(wrote)
			}
			return window
		}
		testutil.Equal(t, "the window at 1 MB/s", appendAt(1e6, 10<<20), prefaultWindowBytesMin)
		testutil.Equal(t, "the window after a burst of 1 MiB", appendAt(1e9, 1<<20), prefaultWindowBytesMin+2<<20)
		testutil.Equal(t, "the window after 8 MiB more", appendAt(1e9, 8<<20), prefaultWindowBytes)
		testutil.Equal(t, "the window at 100 MiB/s", appendAt(100<<20, 1<<20), 3<<20)
		testutil.Equal(t, "the window at 1 MB/s again", appendAt(1e6, prefaultEveryBytes), prefaultWindowBytesMin)
	})
}
