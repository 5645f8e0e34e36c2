package faultfs

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// mapped creates and maps a durable, zero-filled file.
func mapped(t *testing.T, x *FS, path string, pages int64) (sysio.File, sysio.Mapping) {
	t.Helper()
	f := create(t, x, path, "")
	testutil.Must(t, f.Allocate(0, pages*sysio.PageSize))
	testutil.Must(t, f.Sync())
	testutil.Must(t, x.SyncDir("/"))
	m, err := f.Map(pages * sysio.PageSize)
	testutil.Must(t, err)
	t.Cleanup(func() { m.Unmap(); f.Close() })
	return f, m
}

func at(t *testing.T, fsys sysio.FS, path string, off int64, n int) string {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	testutil.Must(t, err)
	defer f.Close()
	b := make([]byte, n)
	_, err = f.ReadAt(b, off)
	testutil.Must(t, err)
	return string(b)
}

func TestPowerCutKeepsExactlyTheSyncedPages(t *testing.T) {
	x := New()
	_, m := mapped(t, x, "f", 4)
	for page := range 4 {
		copy(m.Bytes()[page*sysio.PageSize:], "data")
	}
	testutil.Must(t, m.SyncRange(sysio.PageSize+10, 20)) // page 1 only
	y := x.PowerCut(nil)
	for page, want := range []string{"\x00\x00\x00\x00", "data", "\x00\x00\x00\x00", "\x00\x00\x00\x00"} {
		if got := at(t, y, "f", int64(page)*sysio.PageSize, 4); got != want {
			t.Errorf("page %d: %q", page, got)
		}
	}
	if got := at(t, x.Kill(), "f", 3*sysio.PageSize, 4); got != "data" {
		t.Errorf("after a kill: %q", got)
	}
	if got := at(t, x.Kill().PowerCut(nil), "f", 3*sysio.PageSize, 4); got != "\x00\x00\x00\x00" {
		t.Errorf("a kill made bytes durable: %q", got)
	}
}

func TestDatasyncCoversTheWholeFileAndItsSize(t *testing.T) {
	x := New()
	f := create(t, x, "f", "1234567")
	defer f.Close()
	testutil.Must(t, x.SyncDir("/"))
	if got := content(t, x.PowerCut(nil), "f"); got != "" {
		t.Errorf("size without a sync: %q", got)
	}
	testutil.Must(t, f.Datasync())
	if got := content(t, x.PowerCut(nil), "f"); got != "1234567" {
		t.Errorf("%q", got)
	}
	testutil.Must(t, f.Truncate(3))
	if got := content(t, x.PowerCut(nil), "f"); got != "1234567" {
		t.Errorf("a truncation that was not synced: %q", got)
	}
	testutil.Must(t, f.Sync())
	testutil.Must(t, f.Truncate(7))
	testutil.Must(t, f.Sync())
	if got := content(t, x.PowerCut(nil), "f"); got != "123\x00\x00\x00\x00" {
		t.Errorf("old bytes came back: %q", got)
	}
}

func TestNamesNeedSyncDir(t *testing.T) {
	x := New()
	f := create(t, x, "f", "x")
	testutil.Must(t, f.Sync())
	testutil.Must(t, f.Close())
	if _, err := x.PowerCut(nil).Stat("f"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the name survived: %v", err)
	}
	testutil.Must(t, x.SyncDir("."))
	testutil.Must(t, x.Rename("f", "g"))
	if got := content(t, x.PowerCut(nil), "f"); got != "x" {
		t.Errorf("%q", got)
	}
	testutil.Must(t, x.SyncDir("."))
	testutil.Must(t, x.Remove("g"))
	if got := content(t, x.PowerCut(nil), "g"); got != "x" {
		t.Errorf("%q", got)
	}
	testutil.Must(t, x.SyncDir("."))
	if _, err := x.PowerCut(nil).Stat("g"); !errors.Is(err, fs.ErrNotExist) {
		t.Error("a removed file came back")
	}
	testutil.Must(t, x.MkdirAll("a/b", 0o755))
	testutil.Must(t, create(t, x, "a/b/f", "").Close())
	testutil.Must(t, x.SyncDir("a/b"))
	if _, err := x.PowerCut(nil).Stat("a"); !errors.Is(err, fs.ErrNotExist) {
		t.Error("the directory survived without a sync of its parent")
	}
}

func TestPowerCutDirectoriesKeepAPrefix(t *testing.T) {
	seen := map[string]bool{}
	for seed := range uint64(64) {
		x := New()
		testutil.Must(t, create(t, x, "a", "").Close())
		testutil.Must(t, x.SyncDir("/"))
		testutil.Must(t, x.Rename("a", "b"))
		testutil.Must(t, create(t, x, "c", "").Close())
		y := x.PowerCut(rand.New(rand.NewPCG(seed, 1)))
		var names []string
		infos, err := y.ReadDir("/")
		testutil.Must(t, err)
		for _, i := range infos {
			names = append(names, i.Name)
		}
		seen[strings.Join(names, "")] = true
	}
	if len(seen) != 3 || !seen["a"] || !seen["b"] || !seen["bc"] {
		t.Errorf("states after power cuts: %v", seen)
	}
}

func TestPowerCutTearsPagesAtSectorsAndBySeed(t *testing.T) {
	x := New()
	_, m := mapped(t, x, "f", 64)
	for i := range m.Bytes() {
		m.Bytes()[i] = 1
	}
	testutil.Must(t, m.SyncRange(0, 64*sysio.PageSize))
	for i := range m.Bytes() {
		m.Bytes()[i] = 2
	}
	testutil.Must(t, m.SyncRange(10*sysio.PageSize, sysio.PageSize))
	cut := func(seed uint64) string { return content(t, x.PowerCut(rand.New(rand.NewPCG(seed, 0))), "f") }
	first := cut(7)
	if first != cut(7) {
		t.Error("the same seed gave another result")
	}
	if first == cut(8) {
		t.Error("another seed gave the same result")
	}
	var old, fresh, torn int
	for page := range 64 {
		p := first[page*sysio.PageSize : (page+1)*sysio.PageSize]
		for s := 0; s < sysio.PageSize; s += sectorSize {
			if sector := p[s : s+sectorSize]; strings.Count(sector, sector[:1]) != sectorSize {
				t.Fatalf("page %d: a torn sector", page)
			}
		}
		switch n := strings.Count(p, "\x02"); {
		case n == 0:
			old++
		case n == sysio.PageSize:
			fresh++
		default:
			torn++
		}
	}
	if old == 0 || fresh == 0 || torn == 0 {
		t.Errorf("%d old, %d new, %d torn pages", old, fresh, torn)
	}
	if strings.Contains(first[10*sysio.PageSize:11*sysio.PageSize], "\x01") {
		t.Error("a synced page lost bytes")
	}
}

// As on Linux, each open descriptor reports the failure once, for any range. Descriptors opened
// later do not.
func TestAFailedSyncIsReportedToEveryDescriptor(t *testing.T) {
	x := New()
	f, m := mapped(t, x, "f", 2)
	_, other := mapped(t, x, "f", 2)
	remove := x.Inject(Fault{Op: OpSyncRange, Path: "f", Times: 1})
	defer remove()
	if err := other.SyncRange(sysio.PageSize, 4); !errors.Is(err, syscall.EIO) {
		t.Fatal(err)
	}
	_, later := mapped(t, x, "f", 2)
	copy(m.Bytes(), "kept")
	if err := m.SyncRange(0, 4); !errors.Is(err, syscall.EIO) {
		t.Errorf("the other descriptor: %v", err)
	}
	testutil.Must(t, f.Sync())
	testutil.Must(t, other.SyncRange(0, 4))
	testutil.Must(t, later.SyncRange(0, 4))
	if got := at(t, x.PowerCut(nil), "f", 0, 4); got != "kept" {
		t.Errorf("%q", got)
	}
}

func TestAFailedSyncIsNotRepaired(t *testing.T) {
	x := New()
	f, m := mapped(t, x, "f", 2)
	copy(m.Bytes(), "lost")
	copy(m.Bytes()[sysio.PageSize:], "good")
	remove := x.Inject(Fault{Op: OpSyncRange, Path: "f", Times: 1})
	if err := m.SyncRange(0, 4); !errors.Is(err, syscall.EIO) {
		t.Fatal(err)
	}
	remove()
	testutil.Must(t, m.SyncRange(0, 2*sysio.PageSize))
	testutil.Must(t, f.Sync())
	y := x.PowerCut(nil)
	if got := at(t, y, "f", 0, 4) + at(t, y, "f", sysio.PageSize, 4); got != "\x00\x00\x00\x00good" {
		t.Errorf("%q", got)
	}
	// The next process sees the bytes, but a power cut loses them until they are rewritten.
	z := x.Kill()
	if got := at(t, z, "f", 0, 4); got != "lost" {
		t.Errorf("%q", got)
	}
	g := create(t, z, "f", "")
	defer g.Close()
	testutil.Must(t, g.Sync())
	if got := at(t, z.PowerCut(nil), "f", 0, 4); got != "\x00\x00\x00\x00" {
		t.Errorf("%q", got)
	}
	_, err := g.WriteAt([]byte("lost"), 0)
	testutil.Must(t, err)
	testutil.Must(t, g.Sync())
	if got := at(t, z.PowerCut(nil), "f", 0, 4); got != "lost" {
		t.Errorf("after the rewrite: %q", got)
	}
	// Populate also dirties the page again.
	testutil.Must(t, m.Populate(0, sysio.PageSize))
	testutil.Must(t, m.SyncRange(0, 1))
	if got := at(t, x.PowerCut(nil), "f", 0, 4); got != "lost" {
		t.Errorf("after Populate: %q", got)
	}
}

func TestALyingSyncPersistsNothing(t *testing.T) {
	x := New()
	f, m := mapped(t, x, "f", 1)
	remove := x.Inject(Fault{Op: OpContentSync | OpSyncDir, Lie: true})
	copy(m.Bytes(), "data")
	testutil.Must(t, m.SyncRange(0, 4))
	testutil.Must(t, f.Datasync())
	testutil.Must(t, f.Sync())
	testutil.Must(t, x.Remove("f"))
	testutil.Must(t, x.SyncDir("/"))
	if got := at(t, x.PowerCut(nil), "f", 0, 4); got != "\x00\x00\x00\x00" {
		t.Errorf("%q", got)
	}
	remove()
	testutil.Must(t, m.SyncRange(0, 4))
	if got := at(t, x.PowerCut(nil), "f", 0, 4); got != "data" {
		t.Errorf("an honest sync after the lies: %q", got)
	}
}

func TestASlowSyncCoversWhatWasWrittenBeforeIt(t *testing.T) {
	x := New()
	_, m := mapped(t, x, "f", 2)
	gate := NewGate()
	x.Inject(Fault{Op: OpSyncRange, Gate: gate, Times: 1})
	copy(m.Bytes(), "before")
	done := make(chan error, 1)
	go func() { done <- m.SyncRange(0, 2*sysio.PageSize) }()
	gate.Await(t, 1)
	copy(m.Bytes()[sysio.PageSize:], "during")
	select {
	case err := <-done:
		t.Fatal("the sync did not wait:", err)
	default:
	}
	if got := at(t, x.PowerCut(nil), "f", 0, 6); got != "\x00\x00\x00\x00\x00\x00" {
		t.Errorf("durable before the sync ended: %q", got)
	}
	gate.Open()
	testutil.Must(t, <-done)
	y := x.PowerCut(nil)
	if got := at(t, y, "f", 0, 6) + at(t, y, "f", sysio.PageSize, 6); got != "before\x00\x00\x00\x00\x00\x00" {
		t.Errorf("%q", got)
	}
	testutil.Must(t, m.SyncRange(0, 2*sysio.PageSize))
	if got := at(t, x.PowerCut(nil), "f", sysio.PageSize, 6); got != "during" {
		t.Errorf("%q", got)
	}
}

func TestSyncDuringMappedWrites(t *testing.T) {
	x := New()
	_, m := mapped(t, x, "f", 1)
	var wrote atomic.Int64
	var stop atomic.Bool
	done := make(chan struct{})
	go func() {
		defer close(done)
		for i := int64(0); i < sysio.PageSize; i++ {
			m.Bytes()[i] = byte(i%255 + 1)
			wrote.Store(i + 1)
		}
		stop.Store(true)
	}()
	for !stop.Load() {
		n := wrote.Load()
		testutil.Must(t, m.SyncRange(0, sysio.PageSize))
		durable := at(t, x.PowerCut(nil), "f", 0, sysio.PageSize)
		for i := range n {
			if durable[i] != byte(i%255+1) {
				t.Fatalf("byte %d of %d written before the sync is %d", i, n, durable[i])
			}
		}
		x.Kill()
	}
	<-done
}

func TestSpaceRunsOutAndComesBack(t *testing.T) {
	x := New()
	x.SetCapacity(10*sysio.PageSize, 4*sysio.PageSize)
	f := create(t, x, "f", "")
	defer f.Close()
	g := create(t, x, "g", "")
	defer g.Close()
	testutil.Must(t, f.Allocate(0, 5*sysio.PageSize))
	if err := f.Allocate(5*sysio.PageSize, 2*sysio.PageSize); !sysio.IsNoSpace(err) {
		t.Errorf("Allocate: %v", err)
	}
	if size, _ := f.Size(); size != 5*sysio.PageSize {
		t.Errorf("a failed Allocate left %d bytes", size)
	}
	u, err := x.DiskUsage("/")
	testutil.Must(t, err)
	if u != (sysio.Usage{Total: 10 * sysio.PageSize, Used: 10 * sysio.PageSize}) || u.UsedPercent() != 100 {
		t.Errorf("%+v", u)
	}
	if _, err := x.OpenFile("new", os.O_RDWR|os.O_CREATE, 0o644); !sysio.IsNoSpace(err) {
		t.Errorf("creating a file: %v", err)
	}
	if err := x.MkdirAll("new", 0o755); !sysio.IsNoSpace(err) {
		t.Errorf("creating a directory: %v", err)
	}
	if n, err := g.WriteAt(make([]byte, 100), 0); n != 0 || !sysio.IsNoSpace(err) {
		t.Errorf("WriteAt = %d, %v", n, err)
	}
	// Writes to allocated pages need no space.
	_, err = f.WriteAt([]byte("x"), 5*sysio.PageSize-1)
	testutil.Must(t, err)
	testutil.Must(t, f.Truncate(3*sysio.PageSize))
	if n, err := g.WriteAt(make([]byte, 5*sysio.PageSize), 10); n != 3*sysio.PageSize-10 || !sysio.IsNoSpace(err) {
		t.Errorf("WriteAt = %d, %v", n, err)
	}
	testutil.Must(t, x.Remove("f"))
	if u, _ := x.DiskUsage("/"); u.Usable != 0 {
		t.Errorf("the space of an open file was freed: %+v", u)
	}
	testutil.Must(t, f.Close())
	if u, _ := x.DiskUsage("/"); u.Usable != 3*sysio.PageSize {
		t.Errorf("%+v", u)
	}
	x.SetCapacity(0, 0)
	_, err = g.WriteAt(make([]byte, 50*sysio.PageSize), 0)
	testutil.Must(t, err)
}

func TestClonesCountTheirOwnSpace(t *testing.T) {
	x := New()
	x.SetCapacity(100*sysio.PageSize, 0)
	mapped(t, x, "f", 10)
	f := create(t, x, "g", "")
	testutil.Must(t, f.Allocate(0, sysio.PageSize))
	testutil.Must(t, f.Close())
	testutil.Must(t, create(t, x, "unsynced", strings.Repeat("x", 3*sysio.PageSize)).Close())
	for _, c := range []struct {
		name string
		fs   *FS
		want int64
	}{{"kill", x.Kill(), 14}, {"power cut", x.PowerCut(nil), 10}} {
		u, err := c.fs.DiskUsage("/")
		testutil.Must(t, err)
		if u.Used != c.want*sysio.PageSize {
			t.Errorf("%s: %d pages used, want %d", c.name, u.Used/sysio.PageSize, c.want)
		}
	}
}

func TestStoresWithoutSpaceAreFound(t *testing.T) {
	x := New()
	f := create(t, x, "d", "")
	defer f.Close()
	testutil.Must(t, f.Truncate(4*sysio.PageSize))
	testutil.Must(t, f.Allocate(0, 2*sysio.PageSize))
	m, err := f.Map(4 * sysio.PageSize)
	testutil.Must(t, err)
	defer m.Unmap()
	m.Bytes()[2*sysio.PageSize-1] = 1
	testutil.Must(t, x.CheckSpace())
	if err := m.Populate(sysio.PageSize, 2*sysio.PageSize); !errors.Is(err, syscall.EFAULT) {
		t.Errorf("Populate of a page without blocks: %v", err)
	}
	m.Bytes()[2*sysio.PageSize] = 1
	if err := x.CheckSpace(); err == nil || !strings.Contains(err.Error(), "/d: bytes at 8192") {
		t.Errorf("CheckSpace = %v", err)
	}
}

func TestFaultsSelectCalls(t *testing.T) {
	x := New()
	testutil.Must(t, x.MkdirAll("log/q", 0o755))
	f := create(t, x, "log/0000", "")
	defer f.Close()
	g := create(t, x, "log/q/0000", "")
	defer g.Close()
	x.Inject(Fault{Op: OpWrite, Path: "log/*", After: 1, Times: 2, Err: syscall.ENOSPC, Short: 3})
	write := func(h sysio.File) (int, error) { return h.WriteAt([]byte("12345"), 0) }
	for i, want := range []int{5, 3, 3, 5} {
		n, err := write(f)
		if n != want || (err != nil) != (want == 3) {
			t.Errorf("write %d: %d, %v", i, n, err)
		}
		if err != nil && !sysio.IsNoSpace(err) {
			t.Errorf("write %d: %v", i, err)
		}
	}
	if n, err := write(g); n != 5 || err != nil {
		t.Errorf("another path: %d, %v", n, err)
	}
	remove := x.Inject(
		Fault{Op: OpRead | OpStat | OpOpen | OpAllocate | OpTruncate | OpMap | OpRename | OpRemove | OpLink | OpMkdir | OpReadDir |
			OpUsage | OpLock})
	_, oerr := x.OpenFile("log/0000", os.O_RDWR, 0)
	_, rerr := f.ReadAt(make([]byte, 1), 0)
	_, serr := x.Stat("log")
	_, derr := x.ReadDir("log")
	_, uerr := x.DiskUsage("log")
	_, lerr := x.Lock("log/lock")
	_, merr := f.Map(1)
	for name, err := range map[string]error{"open": oerr, "read": rerr, "stat": serr, "readdir": derr, "statfs": uerr,
		"lock": lerr, "map": merr,
		"allocate": f.Allocate(0, 1), "truncate": f.Truncate(1), "rename": x.Rename("log/0000", "log/1"), "remove": x.Remove("log/0000"),
		"link": x.Link("log/0000", "log/1"), "mkdir": x.MkdirAll("a", 0o755)} {
		if !errors.Is(err, syscall.EIO) {
			t.Errorf("%s: %v", name, err)
		}
	}
	remove()
	remove()
	if got := content(t, x, "log/0000"); got != "12345" {
		t.Errorf("%q", got)
	}
	if err := x.Rename("log/0000", "log/q/1"); !errors.Is(err, syscall.EXDEV) {
		t.Errorf("rename between directories: %v", err)
	}
}

func TestObserverSeesBeginAndEnd(t *testing.T) {
	x := New()
	_, m := mapped(t, x, "f", 2)
	var events []Event
	x.Observe(func(e Event) { events = append(events, e) })
	x.Inject(Fault{Op: OpSyncRange, After: 1})
	testutil.Must(t, m.SyncRange(5, 10))
	m.SyncRange(0, 1)
	x.Observe(nil)
	testutil.Must(t, x.MkdirAll("z", 0o755))
	testutil.Equal(t, "number of events", len(events), 4)
	testutil.Equal(t, "event 0", events[0], Event{Op: OpSyncRange, Path: "f", Off: 5, N: 10})
	testutil.Equal(t, "event 1 is done", events[1].Done, true)
	testutil.Equal(t, "error of event 1", events[1].Err, nil)
	testutil.Equal(t, "event 2 is done", events[2].Done, false)
	if !errors.Is(events[3].Err, syscall.EIO) {
		t.Errorf("event 3 has the error %v, want EIO", events[3].Err)
	}
	if (OpSyncRange | OpSyncDir).String() != "msync|syncdir" {
		t.Error((OpSyncRange | OpSyncDir).String())
	}
}

func TestKillReleasesLocksAndKeepsFiles(t *testing.T) {
	x := New()
	now := time.UnixMilli(1_700_000_000_000)
	x.SetClock(func() time.Time { return now })
	testutil.Must(t, x.MkdirAll("store/log", 0o755))
	f := create(t, x, "store/log/0", "abc")
	defer f.Close()
	testutil.Must(t, x.Link("store/log/0", "store/log/1"))
	l, err := x.Lock("store/lock")
	testutil.Must(t, err)
	defer l.Close()
	x.Inject(Fault{Op: OpOpen})
	y := x.Kill()
	l2, err := y.Lock("store/lock")
	testutil.Must(t, err)
	testutil.Must(t, l2.Close())
	g := create(t, y, "store/log/1", "ABCD")
	testutil.Must(t, g.Close())
	if got := content(t, y, "store/log/0"); got != "ABCD" {
		t.Errorf("two names became two files: %q", got)
	}
	info, err := y.Stat("store/log/0")
	testutil.Must(t, err)
	if !info.ModTime.Equal(now) {
		t.Errorf("time %v", info.ModTime)
	}
	buf := make([]byte, 4)
	if n, err := f.ReadAt(buf, 0); n != 3 || err != io.EOF || !bytes.Equal(buf[:3], []byte("abc")) {
		t.Errorf("the source of the copy changed: %q", buf)
	}
}

func TestGrowthOfAMappedFileIsRefused(t *testing.T) {
	x := New()
	f, _ := mapped(t, x, "f", 1)
	if err := f.Truncate(1 << 30); !errors.Is(err, syscall.EINVAL) {
		t.Error(err)
	}
	g := create(t, x, "g", "")
	defer g.Close()
	if err := g.Truncate(faultFileMax + 1); !errors.Is(err, syscall.EFBIG) {
		t.Error(err)
	}
	if err := g.Allocate(faultFileMax, 1); !errors.Is(err, syscall.EFBIG) {
		t.Error(err)
	}
	if err := g.Truncate(-1); !errors.Is(err, syscall.EINVAL) {
		t.Error(err)
	}
}

func create(t *testing.T, fsys sysio.FS, path string, data string) sysio.File {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
	testutil.Must(t, err)
	if data != "" {
		_, err = f.WriteAt([]byte(data), 0)
		testutil.Must(t, err)
	}
	return f
}

func content(t *testing.T, fsys sysio.FS, path string) string {
	t.Helper()
	data, err := sysio.ReadFile(fsys, path)
	testutil.Must(t, err)
	return string(data)
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
