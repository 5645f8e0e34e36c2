package store

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// aged is a store with a fake clock.
type aged struct {
	t    *testing.T
	fsys *faultfs.FS
	now  atomic.Int64 // milliseconds
	set  base.Settings
	s    *Store
}

// newAged starts at 12:00 local time, with deletions at 04 only.
func newAged(t *testing.T, change ...func(*base.Settings)) *aged {
	a := &aged{t: t, fsys: faultfs.New()}
	a.now.Store(time.Date(2026, 3, 1, 12, 0, 0, 0, time.Local).UnixMilli())
	a.fsys.SetClock(func() time.Time { return time.UnixMilli(a.now.Load()) })
	a.set = storetest.Settings("/s", change...)
	a.set.Retention = base.Retention{Keep: 72 * time.Hour, Batch: 10, Forcing: base.ForceAlways, UsedPct: 75}
	a.set.Retention.Hours[4] = true
	for _, c := range change {
		c(&a.set)
	}
	a.open()
	t.Cleanup(func() { a.s.Close(false) })
	return a
}

// withPwrite is needed where file ages matter, because faultfs does not update modification times
// on mapped writes.
func withPwrite(s *base.Settings) { s.Pwrite = true }

func (a *aged) open() {
	s, err := open(a.fsys, a.set, quietLogger(), func() message.Millis { return message.Millis(a.now.Load()) }, nil)
	if err != nil {
		a.t.Fatal(err)
	}
	a.s = s
	s.DispatchedTo(s.Confirmed)
}

func (a *aged) pass(after time.Duration) {
	a.now.Add(after.Milliseconds())
	a.s.cleaner.pass()
}

// fill appends until the log has n files, makes everything durable and visible.
func (a *aged) fill(files int) {
	a.t.Helper()
	q := a.s.Queue("T", 0)
	from := a.s.Wrote()
	for a.s.Wrote() < message.PhyOffset(files-1)*storetest.SegmentBytes+message.PhyOffset(storetest.SegmentBytes/2) {
		send(a.t, a.s, q, strings.Repeat("x", 1000))
	}
	if _, err := a.s.CommitLog().Sync(a.s.Wrote()); err != nil {
		a.t.Fatal(err)
	}
	mustDispatch(a.t, a.s, from)
}

// logFiles are the starts of the files on the disk that hold records.
func (a *aged) logFiles() (names []int64) {
	a.t.Helper()
	entries, err := a.fsys.ReadDir("/s/commitlog")
	if err != nil {
		a.t.Fatal(err)
	}
	for _, e := range entries {
		if start, ok := format.ParseFileName(e.Name); ok && start < int64(a.s.Wrote()) {
			names = append(names, start/storetest.SegmentBytes)
		}
	}
	return names
}

func (a *aged) expect(what string, first, last int64) {
	a.t.Helper()
	files := a.logFiles()
	if files[0] != first || files[len(files)-1] != last || int64(len(files)) != last-first+1 {
		a.t.Errorf("%s: the files are %v, want %d to %d", what, files, first, last)
	}
	if got := int64(a.s.MinPhy()) / storetest.SegmentBytes; got != first {
		a.t.Errorf("%s: the log begins in file %d, want %d", what, got, first)
	}
}

func TestRetentionHonoursDeleteWhen(t *testing.T) {
	a := newAged(t)
	a.fill(6)
	a.pass(71 * time.Hour) // 11:00
	a.expect("not old enough", 0, 5)
	a.pass(2 * time.Hour) // 13:00
	a.expect("old enough, wrong hour", 0, 5)
	a.pass(15 * time.Hour) // 04:00
	a.expect("the hour has come", 5, 5)
	if got := a.s.Retention(); got.Files != 5 || got.Forced != 0 {
		t.Errorf("counted %+v", got)
	}
	a.pass(time.Hour)
	a.expect("the last one stays", 5, 5)
}

func TestSeveralHours(t *testing.T) {
	hours, err := parseHours(" 02;14 ; 23;")
	if err != nil {
		t.Fatal(err)
	}
	testutil.Equal(t, "hours", hours, [24]bool{2: true, 14: true, 23: true})
	for _, bad := range []string{"24", "-1", "4:00", "02,14"} {
		if _, err := parseHours(bad); err == nil || !strings.Contains(err.Error(), "deleteWhen="+bad) {
			t.Errorf("%q: %v", bad, err)
		}
	}
	if hours, err := parseHours(""); err != nil || hours != [24]bool{} {
		t.Errorf("no hour: %v, %v", hours, err)
	}
}

func TestYoungFileEndsThePass(t *testing.T) {
	a := newAged(t, withPwrite)
	a.fill(3)
	a.now.Add(40 * time.Hour.Milliseconds())
	a.fill(6) // writes into the third as well
	a.pass(48 * time.Hour)
	a.expect("the first two are old", 2, 5)
}

// Such a wait can last for days, and would otherwise look like a cleaner that does not run.
func TestWaitForPendingMessagesIsLoggedOnce(t *testing.T) {
	a := newAged(t, withPwrite)
	a.fill(3)
	var lines strings.Builder
	noError(t, a.s.Close(true))
	a.s = openLogged(t, a.fsys, a.set, &lines)
	a.s.RetainBacklogs(func(yield func(Backlog) bool) {
		one := func(_, _ message.QueueOffset) int64 { return 1 }
		yield(Backlog{Kind: BacklogPopped, Queue: a.s.Queue("T", 0), Count: one})
	})
	for range 2 {
		a.s.cleaner.passMu.Lock()
		a.s.cleaner.deleteExpired(time.UnixMilli(a.now.Load()).Add(100 * time.Hour))
		a.s.cleaner.passMu.Unlock()
	}
	a.expect("a message is pending", 0, 2)
	noError(t, a.s.Close(true))
	if text := lines.String(); strings.Count(text, "is kept for its pending messages") != 1 || !strings.Contains(text, "popped=1") {
		t.Errorf("logged:\n%s", text)
	}
	a.open()
}

// uploadedTier is a tier of which retention needs only the end.
type uploadedTier struct {
	Tier
	end message.PhyOffset
}

func (u *uploadedTier) Uploaded() message.PhyOffset    { return u.end }
func (u *uploadedTier) GaplessFrom() message.PhyOffset { return 0 }

// A store that has lost its manifest recognises its tier by that record.
func TestFileWithLastUploadedRecordStays(t *testing.T) {
	a := newAged(t, withPwrite)
	a.fill(4)
	tier := &uploadedTier{end: 2 * storetest.SegmentBytes}
	a.s.SetTier(tier)
	a.pass(88 * time.Hour)
	a.expect("the last round ends with the second file", 1, 3)
	tier.end += 1000
	a.pass(0)
	a.expect("the next round is uploaded", 2, 3)
}

func TestRetentionBatchLimit(t *testing.T) {
	a := newAged(t, func(s *base.Settings) { s.Retention.Batch = 2 })
	a.fill(6)
	a.pass(88 * time.Hour)
	a.expect("first pass", 2, 5)
	a.pass(10 * time.Second)
	a.expect("second pass", 4, 5)
}

func TestManualRetentionIgnoresDeleteWhen(t *testing.T) {
	a := newAged(t)
	a.fill(4)
	a.s.DeleteExpiredLog()
	a.pass(time.Hour)
	a.expect("young files stay", 0, 3)
	a.pass(74 * time.Hour) // 15:00
	a.expect("old ones go", 3, 3)
	for range manualPasses {
		a.pass(0)
	}
	a.fill(6)
	a.pass(100 * time.Hour) // 19:00
	a.expect("the passes are used up", 3, 5)
}

// diskAt fills the partition to percent with unrelated data.
func (a *aged) diskAt(percent int64) {
	a.diskUses(capacity / 100 * percent)
}

const capacity = 100 << 20

func (a *aged) diskUses(bytes int64) {
	a.s.log.AwaitAllocator()
	a.fsys.SetCapacity(0, 0)
	own, err := a.fsys.DiskUsage("/s")
	if err != nil {
		a.t.Fatal(err)
	}
	a.fsys.SetCapacity(capacity, bytes-own.Used)
}

func TestHighDiskUsageIgnoresDeleteWhen(t *testing.T) {
	a := newAged(t)
	a.fill(4)
	a.now.Add(73 * time.Hour.Milliseconds())
	a.diskAt(75)
	a.pass(0)
	a.expect("75 % is not above 75", 0, 3)
	a.diskAt(76)
	a.pass(0)
	a.expect("76 % is", 3, 3)

	a = newAged(t)
	a.fill(4)
	a.diskAt(80)
	a.pass(0)
	a.expect("young files stay below the ratio of forced cleaning", 0, 3)
	defer a.fsys.Inject(faultfs.Fault{Op: faultfs.OpUsage})()
	a.pass(73 * time.Hour)
	a.expect("unknown disk usage deletes expired files", 3, 3)
}

// Forced cleaning deletes only as many files as necessary and never the last.
func TestForcedCleaning(t *testing.T) {
	a := newAged(t)
	a.fill(8)
	a.diskAt(85)
	a.pass(0)
	a.expect("85 % is not above 85", 0, 7)

	// 0.6 files above the ratio: one has to go.
	a.diskUses(capacity/100*85 + storetest.SegmentBytes*6/10)
	before, _ := a.fsys.DiskUsage("/s")
	if before.UsedPercent() != 86 {
		t.Fatalf("the disk is at %d %%", before.UsedPercent())
	}
	var pins commitlog.Pins
	pinned := a.s.Slice(&pins, 0, 100)
	copied := string(pinned)
	a.pass(0)
	a.expect("one young file", 1, 7)
	if got := a.s.Retention(); got.Forced != 1 || got.PendingBytes != storetest.SegmentBytes {
		t.Errorf("%+v, the blocks of a mapped file stay until its readers are gone", got)
	}
	a.pass(0)
	a.expect("what is pending counts as free", 1, 7)
	a.s.tick()
	if len(pinned) != 100 || string(pinned) != copied {
		t.Errorf("the slice of a deleted file is %q, want %q", pinned, copied)
	}
	pins.Release()
	a.s.tick()
	a.pass(0)
	a.expect("after the release", 1, 7)
	after, _ := a.fsys.DiskUsage("/s")
	if got := a.s.Retention(); got.PendingBytes != 0 || got.Bytes != storetest.SegmentBytes ||
		before.Used-after.Used < storetest.SegmentBytes-2*sysio.PageSize {
		t.Errorf("%+v, the disk has %d bytes more", got, before.Used-after.Used)
	}

	a.diskAt(200)
	a.pass(0)
	a.expect("the last file stays", 7, 7)

	a = newAged(t, func(s *base.Settings) { s.Retention.Forcing = base.ForceNever })
	a.fill(8)
	a.diskAt(95)
	a.pass(0)
	a.expect("cleanFileForciblyEnable=false", 0, 7)
}

// Appends resume without a restart once space is available.
func TestFullDiskCleansItself(t *testing.T) {
	a := newAged(t)
	a.fill(8)
	a.diskAt(91)
	a.s.tick()
	if err := a.s.AppendError(); !errors.Is(err, ErrDiskFull) || !strings.Contains(err.Error(), "91 % used, threshold 90") {
		t.Fatalf("append error: %v", err)
	}
	a.diskAt(86)
	a.s.tick()
	if err := a.s.AppendError(); err == nil || !strings.Contains(err.Error(), "86 % used, threshold 90 %, sends resume at 85 %") {
		t.Errorf("between the ratios: %v", err)
	}
	a.diskAt(85)
	a.s.tick()
	if err := a.s.AppendError(); err != nil {
		t.Errorf("still refused: %v", err)
	}
	send(t, a.s, a.s.Queue("T", 0), "after")
}

// The first pass normally waits a minute. On a full disk it runs after one interval and syncs the
// queues itself.
func TestFullDiskSkipsInitialDelay(t *testing.T) {
	a := newAged(t)
	a.fill(8)
	c := a.s.cleaner
	for range firstPassIntervals - 1 {
		c.onInterval()
	}
	if n := a.s.Retention().Passes; n != 0 {
		t.Errorf("%d passes in the first minute", n)
	}
	c.onInterval()
	if n := a.s.Retention().Passes; n != 1 {
		t.Errorf("%d passes after it", n)
	}

	a = newAged(t)
	a.fill(8)
	a.diskAt(91)
	a.s.tick()
	if !errors.Is(a.s.AppendError(), ErrDiskFull) {
		t.Fatalf("append error: %v", a.s.AppendError())
	}
	q := a.s.Queue("T", 0)
	if syncedEnd(q) != 0 {
		t.Fatalf("the queue is synced up to %d", syncedEnd(q))
	}
	a.s.cleaner.onInterval()
	a.expect("one interval on a full disk", 7, 7)
	if syncedEnd(q) != q.Max() {
		t.Errorf("the queue is synced up to %d of %d", syncedEnd(q), q.Max())
	}
}

// A deleted file frees its space at once, even if it was mapped.
func TestDeletionUnmapsAFileThatIsNotPinned(t *testing.T) {
	a := newAged(t)
	a.fill(4)
	a.now.Add(88 * time.Hour.Milliseconds())
	a.pass(0)
	if got := a.s.Retention(); got.Files != 3 || got.PendingBytes != 0 {
		t.Errorf("%d files were deleted and %d bytes wait to be freed, want 3 and 0", got.Files, got.PendingBytes)
	}
}

// Unsynced files are kept, because the next sync needs them.
func TestUnsyncedFileStays(t *testing.T) {
	a := newAged(t)
	q := a.s.Queue("T", 0)
	for a.s.Wrote() < 3*storetest.SegmentBytes {
		send(t, a.s, q, strings.Repeat("x", 1000))
	}
	a.pass(88 * time.Hour)
	a.expect("nothing is synced", 0, 3)
	if _, err := a.s.CommitLog().Sync(a.s.Wrote()); err != nil {
		t.Fatal(err)
	}
	a.pass(96 * time.Hour) // faultfs sets the time of a mapped file when it is synced
	a.expect("synced", 3, 3)
	send(t, a.s, q, "more")
	if _, err := a.s.CommitLog().Sync(a.s.Wrote()); err != nil {
		t.Fatal(err)
	}
}

// On a full disk, retention frees the files before the first unwritten unit and keeps the rest.
func TestFilesWithUnwrittenUnitsStay(t *testing.T) {
	a := newAged(t)
	a.fill(3)
	q := a.s.Queue("T", 0)
	for a.s.Wrote() < 5*storetest.SegmentBytes {
		m := send(t, a.s, q, strings.Repeat("x", 1000))
		noError(t, q.AppendUnits(m.QueueOffset, []Unit{{Phy: m.PhyOffset, Size: int32(m.Size())}}))
	}
	_, err := a.s.CommitLog().Sync(a.s.Wrote())
	noError(t, err)
	heal := a.fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/*/*/*", Err: syscall.ENOSPC})
	a.pass(88 * time.Hour)
	a.expect("units are pending", 2, 5)
	heal()
	a.pass(time.Second)
	a.expect("units are written", 5, 5)
}

// A removal that fails leaves the log as it was and is tried again.
func TestFailingRemoval(t *testing.T) {
	a := newAged(t)
	a.fill(4)
	heal := a.fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove, Path: format.FileName(storetest.SegmentBytes)})
	a.pass(88 * time.Hour)
	a.expect("the second cannot be removed", 1, 3)
	if n, err := a.s.ReadAt(make([]byte, 100), storetest.SegmentBytes); n != 100 || err != nil {
		t.Errorf("it can be read: %d, %v", n, err)
	}
	heal()
	a.pass(time.Second)
	a.expect("healed", 3, 3)
}

// Retention raises minimum offsets and deletes all but the last queue file. Offsets continue, also
// across restarts.
func TestQueuesFollowTheLog(t *testing.T) {
	for _, clean := range []bool{true, false} {
		t.Run(fmt.Sprint("clean=", clean), func(t *testing.T) {
			a := newAged(t, withPwrite, func(s *base.Settings) { s.QueueFileBytes = 50 * format.UnitBytes })
			a.fill(8)
			busy, idle := a.s.Queue("T", 0), a.s.Queue("Idle", 3)
			var notified []Trim
			a.s.OnTrim(func(minPhy message.PhyOffset, trims []Trim) {
				if minPhy != a.s.MinPhy() {
					t.Errorf("told of %d, the log begins at %d", minPhy, a.s.MinPhy())
				}
				notified = append(notified, trims...)
			})
			for range 3 { // into the newest file, which survives the next pass
				at := a.s.Wrote()
				send(t, a.s, idle, "idle")
				mustDispatch(t, a.s, at)
			}
			a.now.Add(20 * time.Hour.Milliseconds())
			a.fill(12)
			a.pass(68 * time.Hour)
			a.expect("the old ones", 7, 11)
			if idle.Min() != 0 || idle.Max() != 3 {
				t.Errorf("the idle queue has [%d, %d)", idle.Min(), idle.Max())
			}
			check := func(q *Queue) {
				t.Helper()
				units := unitsOf(t, q)
				if len(units) == 0 || units[0].Phy < a.s.MinPhy() {
					t.Fatalf("%d units, the first %+v, the log begins at %d", len(units), units[0], a.s.MinPhy())
				}
				for _, u := range units {
					bodyAt(t, a.s, u)
				}
			}
			check(busy)
			if len(notified) != 1 || notified[0] != (Trim{busy, 0, busy.Min()}) {
				t.Errorf("told: %+v", notified)
			}
			entries, err := a.fsys.ReadDir(dirOf(a.set.QueueDir, busy))
			if err != nil {
				t.Fatal(err)
			}
			if first := entries[0].Name; first != format.FileName(int64(busy.Min())/50*50*format.UnitBytes) {
				t.Errorf("the queue's files begin with %s, its minimum is %d", first, busy.Min())
			}
			if _, err := busy.ReadUnits(make([]Unit, 1), 0); !errors.Is(err, ErrOutOfRange) {
				t.Errorf("read of what is gone: %v", err)
			}
			a.now.Add(91 * time.Hour.Milliseconds())
			a.fill(14)
			a.pass(5 * time.Hour)
			if idle.Min() != 3 || idle.Max() != 3 || idle.Next() != 3 {
				t.Errorf("the idle queue has [%d, %d), next %d", idle.Min(), idle.Max(), idle.Next())
			}
			lowest, highest := busy.Min(), busy.Max()
			if clean {
				closeTest(t, a.s, true)
			} else {
				a.fsys = a.fsys.Kill()
				a.s.abandon()
			}
			a.open()
			mustDispatch(t, a.s, a.s.Recovery().RedispatchFrom)
			busy, idle = a.s.Queue("T", 0), a.s.Queue("Idle", 3)
			if busy.Min() != lowest || busy.Max() != highest || idle.Min() != 3 || idle.Next() != 3 {
				t.Errorf("after the start: [%d, %d), were [%d, %d); idle [%d, %d)",
					busy.Min(), busy.Max(), lowest, highest, idle.Min(), idle.Next())
			}
			check(busy)
			at := a.s.Wrote()
			send(t, a.s, idle, "idle again")
			mustDispatch(t, a.s, at)
			if units := unitsOf(t, idle); idle.Min() != 3 || len(units) != 1 || bodyAt(t, a.s, units[0]) != "idle again" {
				t.Errorf("idle: [%d, %d)", idle.Min(), idle.Max())
			}
		})
	}
}

// A read during deletion returns correct data or ErrOutOfRange, and no descriptor of a deleted file
// stays cached.
func TestReadsDuringDeletion(t *testing.T) {
	a := newAged(t)
	a.fill(30)
	q := a.s.Queue("T", 0)
	units := unitsOf(t, q)
	a.s.log.Tick(0) // preads and slices
	stop, done := make(chan struct{}), make(chan error, 3)
	for seed := range uint64(3) {
		go func() {
			r := rand.New(rand.NewPCG(seed, 1))
			buf := make([]byte, 2000)
			for {
				select {
				case <-stop:
					done <- nil
					return
				default:
				}
				u := units[r.IntN(len(units))]
				n, err := a.s.ReadAt(buf[:u.Size], u.Phy)
				var v message.View
				if err == nil {
					err = message.ParseView(buf[:n], &v)
				}
				if err != nil && (!errors.Is(err, ErrOutOfRange) || u.Phy >= a.s.MinPhy()) {
					done <- fmt.Errorf("read at %d: %w", u.Phy, err)
					return
				}
			}
		}()
	}
	a.set.Retention.Batch = 1
	a.now.Add(88 * time.Hour.Milliseconds())
	for range 3 {
		a.pass(0)
	}
	close(stop)
	for range 3 {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
	a.pass(0)
	for start := int64(0); start < int64(a.s.MinPhy()); start += storetest.SegmentBytes {
		if a.s.fdCache.Acquire(base.FileKey{Start: start}) != nil {
			t.Errorf("the deleted file at %d is still open", start)
		}
	}
}

// The goroutine runs by its interval, after a first delay.
func TestCleanerRunsByItself(t *testing.T) {
	a := newAged(t, func(s *base.Settings) { s.Retention.Interval = 5 * time.Millisecond })
	a.fill(4)
	deleted := make(chan struct{})
	a.s.OnTrim(func(message.PhyOffset, []Trim) { close(deleted) })
	a.now.Add(88 * time.Hour.Milliseconds())
	<-deleted
	a.expect("by itself", 3, 3)
}

// A log that loses all its remaining records keeps its start offset and queue offsets across
// restarts.
func TestEmptyLogKeepsStartOffset(t *testing.T) {
	a := newAged(t, withPwrite)
	a.fill(3)
	a.pass(73*time.Hour + 15*time.Hour) // 04:00
	a.expect("expired", 2, 2)
	q := a.s.Queue("T", 0)
	first, begin := q.Min(), a.s.MinPhy()
	for restart := range 3 {
		closeTest(t, a.s, true)
		if path := filepath.Join(a.set.LogDir, format.FileName(2*storetest.SegmentBytes)); restart == 0 {
			if err := errors.Join(base.SetLength(a.fsys, path, 100), base.SetLength(a.fsys, path, storetest.SegmentBytes)); err != nil {
				t.Fatal(err)
			}
		}
		a.open()
		q = a.s.Queue("T", 0)
		what := fmt.Sprint("restart ", restart)
		testutil.Equal(t, what+": start of the log", a.s.MinPhy(), begin)
		testutil.Equal(t, what+": end of the log", a.s.Wrote(), begin)
		testutil.Equal(t, what+": start of the queue", q.Min(), first)
		testutil.Equal(t, what+": end of the queue", q.Max(), first)
		testutil.Equal(t, what+": next queue offset", q.Next(), first)
	}
	if m := send(t, a.s, q, "new"); m.PhyOffset != begin || m.QueueOffset != first {
		t.Errorf("the next message lies at %d with offset %d", m.PhyOffset, m.QueueOffset)
	}
}

func TestDeletionThatMeetsRetentionLogsNothing(t *testing.T) {
	a := newAged(t, withPwrite)
	var log testutil.Log
	a.s.logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	a.fill(6)
	if err := a.s.FlushQueues(0); err != nil {
		t.Fatal(err)
	}

	// The deletion comes while the pass reads the queue.
	var deleted atomic.Bool
	a.fsys.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/s/consumequeue/T/0/*", Times: 1, Wait: func() {
		deleted.Store(a.s.DeleteTopic("T") == nil)
	}})
	a.pass(88 * time.Hour) // 04:00
	if !deleted.Load() || log.Count("minimum queue offset") > 0 {
		t.Errorf("deleted: %v, log:\n%s", deleted.Load(), &log)
	}
}
