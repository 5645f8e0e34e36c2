package dump

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/dispatch"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/inspect"
	"peregrine/store/storetest"
)

const repairRoot = "/store"

// repairSizes are the file sizes of the fixtures.
var repairSizes = []string{"mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000", "maxHashSlotNum=200", "maxIndexNum=1000"}

const defaultDelayLevels = "messageDelayLevel=1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"

// repairOn runs dump with the given repair flags on fsys.
func repairOn(t *testing.T, fsys sysio.FS, flags ...string) (code int, printed string, err error) {
	t.Helper()
	o, perr := parseDump(append(append([]string{"--store", repairRoot}, flags...), repairSizes...))
	if perr != nil {
		t.Fatal(perr)
	}
	where, werr := o.where()
	if werr != nil {
		t.Fatal(werr)
	}
	where.FS, where.LockHolder = fsys, nil
	var out bytes.Buffer
	p := newPrinter(&out, false)
	code, err = runRepair(o, where, p, io.Discard)
	if ferr := p.flush(); ferr != nil {
		t.Fatal(ferr)
	}
	return code, out.String(), err
}

// contents records the messages that a store serves and the bounds of its queues.
type contents struct {
	messages map[string]message.PhyOffset
	next     map[string]message.QueueOffset
	min      map[string]message.QueueOffset
}

// opened opens the store with repairSizes.
func opened(t *testing.T, fsys *faultfs.FS) *store.Store {
	t.Helper()
	st, err := store.Open(store.Options{FS: fsys, Config: repairConfig(t)})
	if err != nil {
		t.Fatal(err)
	}
	return st
}

func repairConfig(t *testing.T) *config.Config {
	t.Helper()
	// The fixtures append and dispatch without a flusher, so their records must wait for no sync.
	o, err := parseDump(append([]string{"--repair", "--store", repairRoot, "flushDiskType=ASYNC_FLUSH"}, repairSizes...))
	if err != nil {
		t.Fatal(err)
	}
	cfg, err := o.startConfig(nil)
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

// started opens the store and dispatches the log.
func started(t *testing.T, fsys *faultfs.FS) *store.Store {
	t.Helper()
	st := opened(t, fsys)
	d := dispatch.New(dispatch.Options{Store: st, Shards: 2})
	d.Start(st.Recovery().RedispatchFrom)
	if !d.Stop(time.Now().Add(time.Minute)) {
		t.Fatal("not everything was dispatched")
	}
	return st
}

// contentsOf reads a copy of the store.
func contentsOf(t *testing.T, fsys *faultfs.FS) contents {
	t.Helper()
	st := started(t, fsys.Kill())
	defer st.Close(false)
	c := contents{map[string]message.PhyOffset{}, map[string]message.QueueOffset{}, map[string]message.QueueOffset{}}
	st.Queues(func(q *store.Queue) bool {
		name := fmt.Sprintf("%s-%d", q.Topic(), q.ID())
		c.next[name], c.min[name] = q.Next(), q.Min()
		var units [64]store.Unit
		for off := q.Min(); off < q.Max(); {
			n, err := q.ReadUnits(units[:], off)
			if err != nil {
				t.Fatal(err)
			}
			for i, u := range units[:n] {
				if u.Hidden() {
					continue
				}
				var v message.View
				if _, err := st.ReadRecord(nil, u.Phy, &v); err != nil || v.QueueOffset != off+message.QueueOffset(i) ||
					string(v.Topic) != q.Topic() || v.IsFiller() {
					t.Errorf("%s offset %d serves the record at %d: %v", name, off+message.QueueOffset(i), u.Phy, err)
				}
				c.messages[fmt.Sprintf("%s-%d", name, off+message.QueueOffset(i))] = u.Phy
			}
			off += message.QueueOffset(n)
		}
		return true
	})
	return c
}

// keeps checks that no message of before is lost and that no queue offset will be reused.
func (c contents) keeps(t *testing.T, before contents) {
	t.Helper()
	for name, phy := range before.messages {
		if c.messages[name] != phy {
			t.Errorf("%s is served from %d, before from %d", name, c.messages[name], phy)
		}
	}
	for name, next := range before.next {
		if c.next[name] < next {
			t.Errorf("%s: next offset is %d, was %d", name, c.next[name], next)
		}
		if c.min[name] > before.min[name] { // it may decrease, because fillers restore leading offsets
			t.Errorf("%s: minimum offset is %d, was %d", name, c.min[name], before.min[name])
		}
	}
}

// verified fails the test if verification reports anything.
func verified(t *testing.T, fsys sysio.FS) {
	t.Helper()
	d, err := inspect.Open(inspect.Options{FS: fsys, Root: repairRoot, SegmentBytes: 65536, QueueFileBytes: 4000,
		IndexSlots: 200, IndexItems: 1000})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.Verify(inspect.VerifyOptions{Found: func(f inspect.Finding) {
		t.Errorf("after the repair: %s", f.String())
	}}); err != nil {
		t.Fatal(err)
	}
}

// edit overwrites part of a file and syncs it.
func edit(t *testing.T, fsys sysio.FS, name string, at int64, b []byte) {
	t.Helper()
	f, err := fsys.OpenFile(filepath.Join(repairRoot, name), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(b, at); err != nil {
		t.Fatal(err)
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
}

func fixture(t *testing.T, name string) *faultfs.FS {
	t.Helper()
	return storetest.InMemory(t, filepath.Join(fixtures, name+".tar.gz"), repairRoot)
}

type corruptDirectory struct {
	name string
	fs   *faultfs.FS
}

// extraCorruptions returns kinds of corruption that the Apache fixtures lack, mostly spanning
// several records.
func extraCorruptions(t *testing.T, whole *faultfs.FS) (all []corruptDirectory) {
	add := func(name string, corrupt func(x *faultfs.FS)) {
		x := whole.Kill()
		corrupt(x)
		all = append(all, corruptDirectory{name, x})
	}
	const log0, fixA = "commitlog/00000000000000000000", "consumequeue/FixA/0/00000000000000000000"
	zero := func(n int) []byte { return make([]byte, n) }
	add("a sector", func(x *faultfs.FS) { edit(t, x, log0, 12800, zero(512)) })
	add("a page", func(x *faultfs.FS) { edit(t, x, log0, 8192, zero(4096)) })
	add("a page and units", func(x *faultfs.FS) {
		edit(t, x, log0, 8192, zero(4096))
		edit(t, x, fixA, 31*20, zero(18*20))
	})
	add("the beginning", func(x *faultfs.FS) { edit(t, x, log0, 0, zero(700)) })
	add("a file's beginning", func(x *faultfs.FS) { edit(t, x, "commitlog/00000000000000065536", 0, zero(4096)) })
	add("a file's end", func(x *faultfs.FS) { edit(t, x, log0, 60000, zero(5536)) })
	add("the end mark", func(x *faultfs.FS) { edit(t, x, "commitlog/00000000000000393216", 458487-393216, zero(8)) })
	add("lengths", func(x *faultfs.FS) {
		edit(t, x, log0, 13083, []byte{0x7f})
		edit(t, x, log0, 20000, []byte("garbage"))
		edit(t, x, log0, 30000, []byte("garbage"))
	})
	add("units of other tags", func(x *faultfs.FS) { edit(t, x, fixA, 7*20+19, []byte{1}) })
	add("a queue's file lost", func(x *faultfs.FS) {
		if err := x.Remove(filepath.Join(repairRoot, fixA)); err != nil {
			t.Fatal(err)
		}
	})
	return all
}

// After a repair verification passes, every message keeps its offsets and no queue offset is
// reused.
func TestRepairedDirectoriesVerify(t *testing.T) {
	whole := fixture(t, "clean-5.5.0")
	all := []corruptDirectory{{"clean-5.5.0", whole}, {"killed-5.5.0", fixture(t, "killed-5.5.0")},
		{"clean-4.9.4", fixture(t, "clean-4.9.4")},
		{"direct-v6", fixture(t, "direct-v6")}}
	for _, v := range storetest.Variants(t, filepath.Join(fixtures, "corrupt.json")) {
		all = append(all, corruptDirectory{v.Name, v.Make(t, whole, repairRoot)})
	}
	all = append(all, extraCorruptions(t, whole)...)
	// Also repair each directory after recovery has replaced the units of corrupt records with
	// placeholders.
	for i, d := range all {
		if i%testutil.Scale(4, 1) > 0 {
			continue
		}
		x := d.fs.Kill()
		if err := started(t, x).Close(true); err != nil {
			t.Fatal(err)
		}
		all = append(all, corruptDirectory{d.name + ", after a start", x})
	}
	for i, d := range all {
		if i%testutil.Scale(4, 1) > 0 {
			continue
		}
		t.Run(d.name, func(t *testing.T) {
			before := contentsOf(t, d.fs)
			x := d.fs.Kill()
			code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes")
			if err != nil || code != exit.OK {
				t.Fatalf("exit %d: %v\n%s", code, err, printed)
			}
			verified(t, x)
			contentsOf(t, x).keeps(t, before)
			if code, printed, err = repairOn(t, x, "--repair", "--fill"); err != nil || code != exit.OK ||
				!strings.Contains(printed, "no repair needed") {
				t.Errorf("second run: exit %d: %v\n%s", code, err, printed)
			}
		})
	}
}

// The broker refuses queue and index files of the wrong length and suggests a repair, which backs
// them up and rebuilds them.
func TestRepairRebuildsFilesOfWrongLength(t *testing.T) {
	const queue, newest = "consumequeue/FixA/0/", "index/20261129201413902"
	resize := func(name string, size int64) func(x *faultfs.FS) string {
		return func(x *faultfs.FS) string {
			f, err := x.OpenFile(filepath.Join(repairRoot, name), os.O_RDWR, 0)
			if err == nil {
				err = errors.Join(f.Truncate(size), f.Sync(), f.Close())
			}
			if err != nil {
				t.Fatal(err)
			}
			return name
		}
	}
	whole := fixture(t, "clean-5.5.0")
	expired := whole.Kill() // no record of FixA-1 is left
	for _, start := range []string{"00000000000000000000", "00000000000000065536", "00000000000000131072"} {
		if err := expired.Remove(filepath.Join(repairRoot, "commitlog", start)); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		name string
		fs   *faultfs.FS
		do   func(x *faultfs.FS) string
	}{
		{"short first", whole, resize(queue+"00000000000000000000", 1001)},
		{"short middle", whole, resize(queue+"00000000000000004000", 20)},
		{"long last", whole, resize(queue+"00000000000000008000", 4020)},
		{"short middle, its first records deleted", expired, resize(queue+"00000000000000004000", 60)},
		{"long, its records deleted", expired, resize("consumequeue/FixA/1/00000000000000000000", 9000)},
		{"long index", whole, resize(newest, 30000)},
	} {
		t.Run(c.name, func(t *testing.T) {
			before := contentsOf(t, c.fs)
			x := c.fs.Kill()
			name := c.do(x)
			was, err := sysio.ReadFile(x, filepath.Join(repairRoot, name))
			if err != nil {
				t.Fatal(err)
			}
			o, err := parseDump(append([]string{"--repair", "--store", repairRoot}, repairSizes...))
			if err != nil {
				t.Fatal(err)
			}
			cfg, err := o.startConfig(nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := store.Check(x, cfg); err != nil {
				t.Fatalf("the broker would not rebuild the file itself: %v", err)
			}
			if code, printed, err := repairOn(t, x, "--repair"); err != nil || code != exit.Failed ||
				strings.Contains(printed, "plan refused") {
				t.Errorf("dry run: exit %d: %v\n%s", code, err, printed)
			}
			if code, printed, err := repairOn(t, x, "--repair", "--yes"); err != nil || code != exit.OK {
				t.Fatalf("exit %d: %v\n%s", code, err, printed)
			}
			kept, err := sysio.ReadFile(x, filepath.Join(repairRoot, "peregrine.repair", "0001", name))
			if err != nil || !bytes.Equal(kept, was) {
				t.Errorf("backup has %d bytes, %s had %d: %v", len(kept), name, len(was), err)
			}
			verified(t, x)
			contentsOf(t, x).keeps(t, before)
		})
	}
}

// A repair restores the length of a truncated file in the middle of the log.
func TestRepairRestoresLogFileLength(t *testing.T) {
	const name = "commitlog/00000000000000065536"
	for _, left := range []int64{0, 30_000, 65_530} {
		x := fixture(t, "clean-5.5.0").Kill()
		f, err := x.OpenFile(filepath.Join(repairRoot, name), os.O_RDWR, 0)
		if err == nil {
			err = errors.Join(f.Truncate(left), f.Sync(), f.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		would := fmt.Sprintf("plan length: %s: would restore its length; it has %d bytes", name, left)
		if code, printed, err := repairOn(t, x, "--repair", "--fill"); err != nil || code != exit.Failed ||
			!strings.Contains(printed, would) || strings.Contains(printed, "plan refused") {
			t.Errorf("dry run: exit %d: %v\n%s", code, err, printed)
		}
		if code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes"); err != nil || code != exit.OK {
			t.Fatalf("exit %d: %v\n%s", code, err, printed)
		}
		if info, err := x.Stat(filepath.Join(repairRoot, name)); err != nil || info.Size != 65536 {
			t.Errorf("file has %d bytes: %v", info.Size, err)
		}
		verified(t, x)
		contentsOf(t, x)
	}
	// Nothing is changed if the directory also has a problem that cannot be repaired.
	x := fixture(t, "clean-5.5.0").Kill()
	f, err := x.OpenFile(filepath.Join(repairRoot, name), os.O_RDWR, 0)
	if err == nil {
		err = errors.Join(f.Truncate(0), f.Sync(), f.Close(),
			x.MkdirAll(filepath.Join(repairRoot, "consumequeue/FixA/0/00000000000000012000"), 0o755))
	}
	if err != nil {
		t.Fatal(err)
	}
	if code, printed, err := repairOn(t, x, "--repair", "--fill"); err != nil || code != exit.Failed ||
		!strings.Contains(printed, "plan refused: with --yes: ") {
		t.Errorf("dry run: exit %d: %v\n%s", code, err, printed)
	}
	if code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes"); !errors.Is(err, store.ErrRefused) || code != exit.Store {
		t.Errorf("exit %d: %v\n%s", code, err, printed)
	}
	if info, err := x.Stat(filepath.Join(repairRoot, name)); err != nil || info.Size != 0 {
		t.Errorf("file has %d bytes: %v", info.Size, err)
	}
}

// Without --yes no modifying operation reaches the file system.
func TestRepairIsADryRun(t *testing.T) {
	whole := fixture(t, "clean-5.5.0")
	for _, d := range extraCorruptions(t, whole) {
		d.fs.Observe(func(e faultfs.Event) {
			if e.Op&^(faultfs.OpOpen|faultfs.OpRead|faultfs.OpReadDir|faultfs.OpStat|faultfs.OpUsage|faultfs.OpSeek|faultfs.OpAdvise) != 0 {
				t.Errorf("%s: %s of %s", d.name, e.Op, e.Path)
			}
		})
		for _, flags := range [][]string{{"--repair"}, {"--repair", "--fill"}} {
			code, printed, err := repairOn(t, d.fs, flags...)
			if err != nil || code != exit.Failed ||
				!strings.Contains(printed, "plan dry-run: nothing was changed; pass --yes to apply the plan") {
				t.Errorf("%s %v: exit %d: %v\n%s", d.name, flags, code, err, printed)
			}
		}
	}
}

// Without --fill the log is not modified, and the repair is refused if recovery needs the existing
// units to skip a corrupt range.
func TestRepairWithoutFillLeavesTheLog(t *testing.T) {
	whole := fixture(t, "clean-5.5.0")
	for _, d := range extraCorruptions(t, whole) {
		x, before := d.fs.Kill(), contentsOf(t, d.fs)
		code, printed, err := repairOn(t, x, "--repair", "--yes")
		if err != nil {
			t.Fatalf("%s: %v", d.name, err)
		}
		for start := int64(0); start < 8*65536; start += 65536 {
			name := fmt.Sprintf("%s/commitlog/%020d", repairRoot, start)
			was, err := sysio.ReadFile(d.fs, name)
			if err != nil {
				t.Fatal(err)
			}
			if is, err := sysio.ReadFile(x, name); err != nil || !bytes.Equal(is, was) {
				t.Errorf("%s: %s changed: %v", d.name, name, err)
			}
		}
		if strings.Contains(printed, "plan refused: parts of the log are unreadable") {
			if _, err := x.Stat(repairRoot + "/abort"); code != exit.Failed || err == nil {
				t.Errorf("%s: exit %d, stat of the abort file: %v", d.name, code, err)
			}
			continue
		}
		if code != exit.OK { // in the remaining cases only queues are corrupt
			t.Errorf("%s: exit %d\n%s", d.name, code, printed)
		}
		verified(t, x)
		contentsOf(t, x).keeps(t, before)
	}
}

// A queue whose records have all expired keeps its files, the only record of its next offset.
func TestRepairKeepsExpiredQueues(t *testing.T) {
	x := fixture(t, "clean-5.5.0")
	before := contentsOf(t, x)
	for start := int64(0); start < 5*65536; start += 65536 {
		if err := x.Remove(fmt.Sprintf("%s/commitlog/%020d", repairRoot, start)); err != nil {
			t.Fatal(err)
		}
	}
	gone := ""
	for name, next := range before.next {
		newest := message.PhyOffset(-1)
		for off := range next {
			newest = max(newest, before.messages[fmt.Sprintf("%s-%d", name, off)])
		}
		if next > 5 && newest < 5*65536 && name > gone {
			gone = name
		}
	}
	topic, id := gone[:len(gone)-2], gone[len(gone)-1:]
	edit(t, x, "consumequeue/"+topic+"/"+id+"/00000000000000000000", 3*20+8, []byte{0, 0, 0, 0}) // a hole in a queue without records
	edit(t, x, "consumequeue/FixA/0/00000000000000008000", 70*20+12, []byte{1})                  // and a wrong unit in one with records
	code, printed, err := repairOn(t, x, "--repair", "--yes")
	if err != nil || code != exit.OK || !strings.Contains(printed, "FixA queue 0: will rebuild it") ||
		!strings.Contains(printed, topic+" queue "+id+": will truncate and complete it in place") {
		t.Fatalf("exit %d: %v\n%s", code, err, printed)
	}
	after := contentsOf(t, x)
	for name, next := range before.next {
		if after.next[name] != next {
			t.Errorf("%s: next offset is %d, was %d", name, after.next[name], next)
		}
	}
	if after.min["FixA-0"] <= 0 || after.min["FixA-0"] >= 500 {
		t.Errorf("FixA queue 0 begins at %d", after.min["FixA-0"])
	}
}

// A refused repair leaves the directory unchanged.
func TestRepairRefuses(t *testing.T) {
	corrupt := func(root string) {
		if err := os.WriteFile(filepath.Join(root, "checkpoint"), []byte("short"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		name string
		make func(root string) (done func())
		args []string
		code int
		want string
	}{
		{"a broker runs", func(root string) func() {
			held, err := sysio.OS{}.Lock(filepath.Join(root, "lock"))
			if err != nil {
				t.Fatal(err)
			}
			return func() { _ = held.Close() }
		}, []string{"--repair", "--fill", "--yes"}, exit.Store, "ROOT/lock"},
		{"POP records in RocksDB", func(root string) func() {
			if err := os.MkdirAll(filepath.Join(root, "kvStore"), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(root, "kvStore", "000004.log"), []byte("x"), 0o644); err != nil {
				t.Fatal(err)
			}
			return func() {}
		}, []string{"--repair", "--yes"}, exit.Store, "POP records"},
		{"unknown file sizes", func(root string) func() {
			if err := os.RemoveAll(filepath.Join(root, "index")); err != nil {
				t.Fatal(err)
			}
			return func() {}
		}, []string{"--repair", "--yes"}, exit.Usage, "cannot infer maxHashSlotNum and maxIndexNum"},
		{"no repair", func(string) func() { return func() {} }, []string{"--yes"}, exit.Usage, "require --repair"},
		{"a part only", func(string) func() { return func() {} }, []string{"--repair", "--topic", "FixA"}, exit.Usage,
			"the whole directory"},
	} {
		t.Run(c.name, func(t *testing.T) {
			root := unpackStore(t, "clean-5.5.0")
			corrupt(root)
			defer c.make(root)()
			before := fingerprint(t, root)
			var stdout, stderr bytes.Buffer
			code := dump(append([]string{root}, c.args...), &stdout, &stderr)
			if code != c.code || !strings.Contains(stderr.String(), strings.ReplaceAll(c.want, "ROOT", root)) {
				t.Errorf("exit %d\n%s%s", code, stdout.String(), stderr.String())
			}
			if fingerprint(t, root) != before {
				t.Error("the directory changed")
			}
			if c.code == exit.Store { // a dry run predicts this, except for a lock held by this process
				if _ = dump(append([]string{root}, c.args[:1]...), &stdout, &stderr); c.name != "a broker runs" &&
					!strings.Contains(stdout.String(), "plan refused: with --yes: ") {
					t.Errorf("the dry run does not predict the rejection:\n%s", stdout.String())
				}
			}
		})
	}
}

// A repair on the real file system, with inferred file sizes and JSON output.
func TestRepairOnRealFileSystem(t *testing.T) {
	root := unpackStore(t, "killed-5.5.0")
	if err := os.RemoveAll(filepath.Join(root, "consumequeue", "FixOrder", "1")); err != nil {
		t.Fatal(err)
	}
	var stdout, stderr bytes.Buffer
	if code := dump([]string{root, "--repair", "--yes", "--json", defaultDelayLevels}, &stdout, &stderr); code != exit.OK {
		t.Fatalf("exit %d\n%s%s", code, stdout.String(), stderr.String())
	}
	for line := range strings.Lines(stdout.String()) {
		if !strings.HasPrefix(line, `{"level":"`) {
			t.Errorf("%s", line)
		}
	}
	stdout.Reset()
	if code := dump([]string{"--verify", "--store", root}, &stdout, &stderr); code != exit.OK ||
		!strings.Contains(stdout.String(), "0 findings, 0 notes") {
		t.Errorf("exit %d\n%s", code, stdout.String())
	}
}

// deliveryTimes returns the tags codes of the schedule queue of a delay level, as they are on disk.
func deliveryTimes(t *testing.T, fsys sysio.FS, level int) (times []int64) {
	t.Helper()
	f, err := fsys.OpenFile(scheduleQueueFile(level), os.O_RDONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	content := make([]byte, 4000)
	if _, err := f.ReadAt(content, 0); err != nil {
		t.Fatal(err)
	}
	for unit := range slices.Chunk(content, 20) {
		if binary.BigEndian.Uint32(unit[8:]) > 0 {
			times = append(times, int64(binary.BigEndian.Uint64(unit[12:])))
		}
	}
	if len(times) == 0 {
		t.Fatalf("level %d has no messages", level)
	}
	return times
}

func scheduleQueueFile(level int) string {
	return fmt.Sprintf("%s/consumequeue/%s/%d/%020d", repairRoot, message.ScheduleTopic, level-1, 0)
}

// A rebuilt schedule queue holds the delivery times that Apache RocketMQ had computed. With a tag
// hash in their place, every delayed message would be due at once.
func TestRepairKeepsDeliveryTimes(t *testing.T) {
	x := fixture(t, "clean-5.5.0")
	want := deliveryTimes(t, x, 18)
	if err := x.Remove(scheduleQueueFile(18)); err != nil {
		t.Fatal(err)
	}
	if code, printed, err := repairOn(t, x, "--repair", "--yes"); err != nil || code != exit.OK {
		t.Fatalf("exit %d: %v\n%s", code, err, printed)
	}
	if got := deliveryTimes(t, x, 18); !slices.Equal(got, want) {
		t.Errorf("delivery times are %v, want %v", got, want)
	}
}

// The delay levels are not stored in the directory, so a repair reports when it assumes the
// default.
func TestRepairOfScheduleQueuesUsesConfiguredDelayLevels(t *testing.T) {
	x := fixture(t, "clean-5.5.0")
	before := deliveryTimes(t, x, 18)
	if err := x.Remove(scheduleQueueFile(18)); err != nil {
		t.Fatal(err)
	}
	if _, printed, _ := repairOn(t, x, "--repair"); !strings.Contains(printed, "messageDelayLevel") {
		t.Errorf("the dry run does not mention messageDelayLevel:\n%s", printed)
	}
	longer := strings.Replace(defaultDelayLevels, "2h", "3h", 1)
	if code, printed, err := repairOn(t, x, "--repair", "--yes", longer); err != nil || code != exit.OK {
		t.Fatalf("exit %d: %v\n%s", code, err, printed)
	}
	if got, want := deliveryTimes(t, x, 18)[0], before[0]+time.Hour.Milliseconds(); got != want {
		t.Errorf("delivery time is %d, want %d", got, want)
	}
}
