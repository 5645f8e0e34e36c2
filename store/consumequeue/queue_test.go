package consumequeue

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// numbered returns the units of count consecutive records, starting with record n.
func numbered(n, count int) []format.Unit {
	units := make([]format.Unit, count)
	for i := range units {
		units[i] = format.Unit{Phy: message.PhyOffset(n+i) * 100, Size: 100, Tags: message.TagsCode(-n - i)}
	}
	return units
}

func TestUnitBytesMatchApache(t *testing.T) {
	root := t.TempDir()
	table := openTable(t, sysio.OS{}, storetest.Settings(root))
	q := table.Queue("T", 0)
	if err := q.AppendUnits(2, []format.Unit{{Phy: 0x0102030405060708, Size: 0x15F, Tags: 2598919},
		{Phy: 1, Size: 2, Tags: -2147483648}}); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(root, format.QueueDirName, "T", "0", format.FileName(0)))
	if err != nil || len(got) != storetest.QueueFileBytes {
		t.Fatalf("%d bytes, %v", len(got), err)
	}
	const want = "00000000000000007fffffff000000000000000000000000000000007fffffff0000000000000000" +
		"01020304050607080000015f000000000027a8070000000000000001000000020000000000000000"
	if text := fmt.Sprintf("%x", got[:72]); text != want[:144] {
		t.Errorf("got  %s\nwant %s", text, want[:144])
	}
	if text := fmt.Sprintf("%x", got[72:80]); text != "ffffffff80000000" {
		t.Errorf("the tags code of polygenelubricants is %s", text)
	}
}

func TestUnitsAreAppendedOnce(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	q := table.Queue("T", 0)
	for _, step := range []struct{ first, count, max int }{{0, 5, 5}, {0, 5, 5}, {3, 4, 7}, {7, 300, 307}, {100, 207, 307},
		{306, 1, 307}, {307, 200, 507}} {
		if err := q.AppendUnits(message.QueueOffset(step.first), numbered(step.first, step.count)); err != nil {
			t.Fatal(err)
		}
		if int(q.Max()) != step.max || int(q.Next()) != step.max || q.Min() != 0 {
			t.Fatalf("%+v: min %d, max %d, next %d", step, q.Min(), q.Max(), q.Next())
		}
	}
	for i, u := range storedUnits(t, q) {
		if u != numbered(i, 1)[0] {
			t.Fatalf("unit %d is %+v", i, u)
		}
	}
	memory := make([]format.Unit, 600)
	n, hot := q.Units(memory, 0)
	if !hot || n != 507 {
		t.Fatalf("%d units in memory, %v", n, hot)
	}
	for i, u := range memory[:n] {
		if u != numbered(i, 1)[0] {
			t.Fatalf("unit %d in memory is %+v", i, u)
		}
	}
	if n, hot := q.Units(memory, q.Max()); n != 0 || !hot {
		t.Errorf("at the end: %d, %v", n, hot)
	}
}

// The ring is bounded; older units come from the files.
func TestRingKeepsTheNewestUnits(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	q := table.Queue("T", 0)
	const count = 3*ringUnitsMax + 17
	for i := 0; i < count; {
		n := min(1+i%97, count-i)
		if err := q.AppendUnits(message.QueueOffset(i), numbered(i, n)); err != nil {
			t.Fatal(err)
		}
		i += n
	}
	dst := make([]format.Unit, 10)
	if _, hot := q.Units(dst, count-ringUnitsMax-1); hot {
		t.Error("more in memory than allowed")
	}
	for from := message.QueueOffset(count - ringUnitsMax); from < count; from += 501 {
		n, hot := q.Units(dst, from)
		if !hot || n == 0 || dst[0] != numbered(int(from), 1)[0] {
			t.Errorf("at %d: %d units, %v, %+v", from, n, hot, dst[0])
		}
	}
	if used := table.rings.used.Load(); used != ringUnitsMax*ringUnitBytes {
		t.Errorf("%d bytes counted", used)
	}
}

func TestRingsShareABudget(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	for i := range 400 {
		q := table.Queue("T", message.QueueID(i))
		if err := q.AppendUnits(0, numbered(0, ringUnitsMax)); err != nil {
			t.Fatal(err)
		}
	}
	if used := table.rings.used.Load(); used > ringBudgetBytes {
		t.Errorf("%d bytes", used)
	}
	for range ringIdleTicks + 1 {
		table.SweepRings()
	}
	if table.rings.nearlyFull() {
		t.Errorf("idle rings keep %d bytes", table.rings.used.Load())
	}
	var q *Queue
	table.Each(func(other *Queue) bool { q = other; return len(other.ring.units) > 0 })
	if len(q.ring.units) > 0 {
		t.Fatal("every queue has kept its ring")
	}
	if _, hot := q.Units(make([]format.Unit, 1), q.Max()-1); hot {
		t.Error("a freed ring still reports units")
	}
	if err := q.AppendUnits(q.Max(), numbered(ringUnitsMax, 3)); err != nil {
		t.Fatal(err)
	}
	dst := make([]format.Unit, 5)
	if n, hot := q.Units(dst, ringUnitsMax); n != 3 || !hot || dst[2] != numbered(ringUnitsMax+2, 1)[0] {
		t.Errorf("after the sweep: %d, %v, %+v", n, hot, dst)
	}
}

// Gaps are filled so that later units do not shift. An implausible offset is rejected without
// affecting the queue.
func TestGapsKeepOffsets(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	fresh := table.Queue("T", 1)
	if err := fresh.AppendUnits(1050, numbered(1050, 2)); err != nil {
		t.Fatal(err)
	}
	if fresh.Min() != 1050 || fresh.Max() != 1052 || fresh.firstFile != 5*storetest.QueueFileBytes {
		t.Errorf("a queue that begins late: min %d, max %d, file %d", fresh.Min(), fresh.Max(), fresh.firstFile)
	}
	q := table.Queue("T", 0)
	for _, at := range []int{0, 3, 450} {
		if err := q.AppendUnits(message.QueueOffset(at), numbered(at, 1)); err != nil {
			t.Fatal(err)
		}
	}
	for i, u := range storedUnits(t, q) {
		if real := i == 0 || i == 3 || i == 450; real == u.IsPreBlank() || real && u != numbered(i, 1)[0] {
			t.Errorf("unit %d is %+v", i, u)
		}
	}
	for _, at := range []message.QueueOffset{1 << 60, -5} {
		if err := q.AppendUnits(at, numbered(0, 1)); !errors.Is(err, base.ErrQueueGap) || q.Max() != 451 {
			t.Errorf("offset %d: %v, max %d", at, err, q.Max())
		}
	}
	if err := table.Queue("../x", 0).AppendUnits(0, numbered(0, 1)); !errors.Is(err, base.ErrBadTopic) {
		t.Error(err)
	}
}

// A rebuilt queue begins at its oldest record. If its first append fails half way, the retry must
// neither pad it from offset 0, in files that are never synced, nor take the offset for corrupt.
func TestFailedFirstAppendKeepsTheStartOfTheQueue(t *testing.T) {
	for _, first := range []message.QueueOffset{1050, 200*PreBlankUnitsMax + 50} {
		fsys := faultfs.New()
		q := openTable(t, fsys, storetest.Settings("/s")).Queue("T", 0)
		fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/T/0/*", After: 1, Times: 1, Err: syscall.ENOSPC})
		if err := q.AppendUnits(first, numbered(1, 2)); !errors.Is(err, base.ErrDiskFull) {
			t.Fatalf("offset %d: %v", first, err)
		}
		err := q.AppendUnits(first, numbered(1, 2))
		files, _ := fsys.ReadDir("/s/consumequeue/T/0")
		if err != nil || len(files) != 1 || q.Min() != first || q.Max() != first+2 {
			t.Errorf("offset %d: %v; %d files, offsets %d to %d", first, err, len(files), q.Min(), q.Max())
		}
	}
}

// A failed write can be retried without duplicating units.
func TestFailedUnitWritesCanBeRepeated(t *testing.T) {
	fsys := faultfs.New()
	table := openTable(t, fsys, storetest.Settings("/s", ringBudgetOf(128))) // so that every append writes
	q := table.Queue("T", 0)
	for _, f := range []faultfs.Fault{
		{Op: faultfs.OpMkdir, Times: 1}, {Op: faultfs.OpOpen, Times: 1}, {Op: faultfs.OpTruncate, Times: 1},
		{Op: faultfs.OpWrite, Times: 1, Err: syscall.ENOSPC, Short: 30}, {Op: faultfs.OpWrite, After: 1, Times: 1},
	} {
		first := q.Max()
		if f.Op != faultfs.OpMkdir {
			f.Path = "/s/consumequeue/T/0/*"
		}
		remove := fsys.Inject(f)
		units := numbered(int(first), 250) // in two files
		if err := q.AppendUnits(first, units); err == nil {
			t.Errorf("%v: no error", f.Op)
		} else if q.Max() != first {
			t.Errorf("%v: max moved to %d", f.Op, q.Max())
		} else if f.Err != nil && !errors.Is(err, base.ErrDiskFull) {
			t.Errorf("%v: %v", f.Op, err)
		}
		remove()
		if err := q.AppendUnits(first, units); err != nil || q.Max() != first+250 {
			t.Errorf("%v again: %v, max %d", f.Op, err, q.Max())
		}
	}
	for i, u := range storedUnits(t, q) {
		if u != numbered(i, 1)[0] {
			t.Fatalf("unit %d is %+v", i, u)
		}
	}
}

func TestConcurrentQueueCreation(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	if table.Lookup([]byte("T"), 0) != nil || table.Lookup([]byte("T"), -1) != nil {
		t.Error("a queue that was never seen")
	}
	ids := []message.QueueID{0, 1, 7, 4095, 4096, 1 << 30}
	var wg sync.WaitGroup
	got := make([][]*Queue, 4)
	for g := range got {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := range 200 {
				for _, id := range ids {
					topic := fmt.Sprintf("T%d", i)
					q := table.Queue(topic, id)
					if table.Lookup([]byte(topic), id) != q || q.Topic() != topic || q.ID() != id {
						t.Errorf("%s-%d is not found", topic, id)
						return
					}
					got[g] = append(got[g], q)
				}
			}
		}()
	}
	wg.Wait()
	for g := range got {
		for i, q := range got[g] {
			if q != got[0][i] {
				t.Fatal("two queues of one name")
			}
		}
	}
	n := 0
	table.Each(func(*Queue) bool { n++; return true })
	if n != 200*len(ids) {
		t.Errorf("%d queues", n)
	}
}

func TestUnitsAllocateNothing(t *testing.T) {
	const batches = 1000
	oneFile := func(set *base.Settings) { set.QueueFileBytes = (2*ringUnitsMax + 32*(batches+2)) * format.UnitBytes }
	table := openTable(t, sysio.OS{}, storetest.Settings(t.TempDir(), oneFile))
	q := table.Queue("T", 0)
	units := numbered(0, 32)
	next := 0
	add := func() {
		if err := q.AppendUnits(message.QueueOffset(next), units); err != nil {
			t.Fatal(err)
		}
		next += 32
	}
	for next < 2*ringUnitsMax {
		add()
	}
	if n := testing.AllocsPerRun(batches, add); n > 0 {
		t.Errorf("%v allocations per batch of units", n)
	}
}

// Removal blocks queue creation, so it must not be quadratic.
func TestRemovingQueuesCopiesTheirTopicOnce(t *testing.T) {
	const count = 200
	type full struct {
		table  *Table
		queues []*Queue
	}
	var tables []full
	for range 2 { // AllocsPerRun makes an extra warm-up call
		f := full{table: openTable(t, faultfs.New(), storetest.Settings("/s"))}
		for i := range count {
			f.queues = append(f.queues, f.table.Queue("T", message.QueueID(i)))
		}
		tables = append(tables, f)
	}
	next := 0
	if allocs := testing.AllocsPerRun(1, func() { tables[next].table.remove(tables[next].queues[1:]); next++ }); allocs > count/2 {
		t.Errorf("%.0f allocations for %d queues", allocs, count)
	}
	for _, f := range tables {
		if left := f.table.OfTopic("T"); len(left) != 1 || left[0] != f.queues[0] || f.table.count.Load() != 1 {
			t.Errorf("%d queues are left, %d are counted", len(left), f.table.count.Load())
		}
	}
}

func ringBudgetOf(units int64) func(*base.Settings) {
	return func(set *base.Settings) { set.HotUnitsBytes = units * ringUnitBytes }
}

// openTable returns an empty table over an empty log.
func openTable(t *testing.T, fsys sysio.FS, set base.Settings) *Table {
	t.Helper()
	env := storetest.QuietEnv(fsys, set)
	dir, err := datadir.Open(env)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { env.Files.CloseAll(); dir.Close() })
	return NewTable(env, dir, commitlog.New(env, storetest.WallClock))
}

// storedUnits reads all visible units of a queue, from its files unless they are pending.
func storedUnits(t testing.TB, q *Queue) []format.Unit {
	t.Helper()
	units := make([]format.Unit, q.Max()-q.Min())
	for done := 0; done < len(units); {
		n, err := q.ReadUnits(units[done:], q.Min()+message.QueueOffset(done))
		if err != nil {
			t.Fatal(err)
		}
		done += n
	}
	return units
}

// Recovery leaves such a unit for each record that a power cut has taken.
func TestReadingAHiddenUnitIsNoLoss(t *testing.T) {
	table := openTable(t, faultfs.New(), storetest.Settings("/s"))
	_, err := table.Queue("T", 0).ReadRecord(nil, 0, format.Unit{Size: format.PreBlankSize}, new(message.View))
	if !errors.Is(err, base.ErrNoRecord) {
		t.Errorf("got error %v, want %v", err, base.ErrNoRecord)
	}
	if losses := table.losses.List(); len(losses) > 0 {
		t.Errorf("got losses %q, want none", losses)
	}
}

func TestNewRecordWithATakenOffsetIsAnError(t *testing.T) {
	q := openTable(t, faultfs.New(), storetest.Settings("/s")).Queue("T", 0)
	for range 2 { // the same units may come again
		if err := q.AppendUnits(0, numbered(0, 25)); err != nil {
			t.Fatal(err)
		}
	}
	if err := q.AppendUnits(5, numbered(25, 1)); !errors.Is(err, base.ErrQueueGap) || q.Max() != 25 {
		t.Errorf("%v, max %d", err, q.Max())
	}
}
