package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// writeRaw overwrites bytes of a file, bypassing the store.
func writeRaw(t testing.TB, fsys sysio.FS, path string, off int64, b []byte) {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(b, off); err != nil {
		t.Fatal(err)
	}
}

// Wherever the last record is torn, the log ends before it and its queue offset is reused.
func TestTornTailAtEveryByte(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", func(s *base.Settings) { s.SegmentBytes = 4096 }) // every round copies the file system
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	send(t, s, q, "one")
	last := send(t, s, q, strings.Repeat("x", 150))
	mustDispatch(t, s, 0)
	image := fsys.Kill()
	s.abandon()
	record := make([]byte, last.Size())
	f, err := image.OpenFile("/s/commitlog/"+format.FileName(0), os.O_RDONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.ReadAt(record, int64(last.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	f.Close()
	for _, clean := range []bool{false, true} {
		for keep := range len(record) {
			if clean && keep%7 != 0 {
				continue // the same cut; the crash start has seen every byte
			}
			torn := image.Kill()
			writeRaw(t, torn, "/s/commitlog/"+format.FileName(0), int64(last.PhyOffset)+int64(keep), make([]byte, len(record)-keep))
			if clean {
				if err := torn.Remove("/s/abort"); err != nil {
					t.Fatal(err)
				}
			}
			s := openTest(t, torn, set)
			r := s.Recovery()
			mustDispatch(t, s, r.RedispatchFrom)
			q := s.Queue("T", 0)
			what := fmt.Sprint(keep, " bytes kept")
			testutil.Equal(t, what+": end of the log", r.End, last.PhyOffset)
			testutil.Equal(t, what+": end of the queue", q.Max(), 1)
			testutil.Equal(t, what+": next queue offset", q.Next(), 1)
			testutil.Equal(t, what+": truncated units", r.TruncatedUnits, 1)
			testutil.Equal(t, what+": clean stop", r.Clean, clean)
			if left := strings.TrimRight(string(record[:keep]), "\x00"); (r.TruncatedBytes > 0) != (left != "") {
				t.Fatalf("%d bytes kept: reported %d as cut", keep, r.TruncatedBytes)
			}
			if m := send(t, s, q, "next"); m.PhyOffset != last.PhyOffset || m.QueueOffset != 1 {
				t.Fatalf("%d bytes kept: the next record is at %d with offset %d", keep, m.PhyOffset, m.QueueOffset)
			}
			s.abandon()
		}
	}
}

// Truncated records do not reappear when new records end exactly where one of them begins.
func TestStaleRecordsStayDead(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	var sent []Message
	for range 5 {
		sent = append(sent, send(t, s, q, "same length"))
	}
	next := fsys.Kill()
	s.abandon()
	// Erase the second record's header. The three after it remain valid in isolation.
	writeRaw(t, next, "/s/commitlog/"+format.FileName(0), int64(sent[1].PhyOffset), make([]byte, sent[1].Size()))
	s = openTest(t, next, set)
	if s.Wrote() != sent[1].PhyOffset {
		t.Fatalf("the log ends at %d", s.Wrote())
	}
	q = s.Queue("T", 0)
	mustDispatch(t, s, 0)
	m := send(t, s, q, "SAME LENGTH")
	if m.QueueOffset != 1 {
		t.Errorf("offset %d", m.QueueOffset)
	}
	end := s.Wrote()
	again := next.Kill()
	s.abandon()
	s = openTest(t, again, set)
	defer s.Close(false)
	if s.Wrote() != end {
		t.Errorf("the log ends at %d after another crash, it ended at %d", s.Wrote(), end)
	}
}

// Records of one size make it possible that a corrupt position is that of another record. Such a
// unit must not pass for one that Apache has shifted, or its own message would stay hidden.
func TestUnitThatDuplicatesAnotherIsRebuilt(t *testing.T) {
	const victim = 5
	for _, target := range []int{0, victim - 1, victim + 1, 9} {
		fsys := faultfs.New()
		set := storetest.Settings("/s")
		s := openTest(t, fsys, set)
		var sent []Message
		for range 10 {
			sent = append(sent, send(t, s, s.Queue("T", 0), "same length"))
		}
		mustDispatch(t, s, 0)
		closeTest(t, s, true)

		position := binary.BigEndian.AppendUint64(nil, uint64(sent[target].PhyOffset))
		writeRaw(t, fsys, "/s/consumequeue/T/0/"+format.FileName(0), victim*format.UnitBytes, position)
		if err := fsys.Remove("/s/peregrine.state"); err != nil {
			t.Fatal(err)
		}
		s = openTest(t, fsys, set)
		mustDispatch(t, s, s.Recovery().RedispatchFrom)
		units := unitsOf(t, s.Queue("T", 0))
		if !slices.EqualFunc(units, sent, func(u Unit, m Message) bool { return u.Phy == m.PhyOffset }) {
			t.Errorf("after unit %d has pointed to record %d, the units are %v", victim, target, units)
		}
		closeTest(t, s, true)
	}
}

// A corrupt body loses only its own message, and no offset shifts.
func TestCorruptionInTheMiddleCostsOneMessage(t *testing.T) {
	for _, dispatched := range []bool{false, true} {
		fsys := faultfs.New()
		set := storetest.Settings("/s")
		s := openTest(t, fsys, set)
		q := s.Queue("T", 0)
		var sent []Message
		for i := range 400 {
			sent = append(sent, send(t, s, q, strings.Repeat("x", 300)+strconv.Itoa(i)))
		}
		if dispatched {
			mustDispatch(t, s, 0)
		}
		next := fsys.Kill()
		s.abandon()
		const victim = 33
		writeRaw(t, next, "/s/commitlog/"+format.FileName(0), int64(sent[victim].PhyOffset)+100, []byte("BROKEN"))
		s = openTest(t, next, set)
		r := s.Recovery()
		mustDispatch(t, s, r.RedispatchFrom)
		q = s.Queue("T", 0)
		if r.CorruptCount != 1 || r.Corrupt[0].Phy != sent[victim].PhyOffset || r.TruncatedBytes != 0 {
			t.Errorf("report %+v", r)
		}
		units := unitsOf(t, q)
		if len(units) != len(sent) {
			t.Fatalf("%d units", len(units))
		}
		for i, u := range units {
			if i == victim {
				if !u.IsPreBlank() {
					t.Errorf("the corrupt record is shown: %+v", u)
				}
				continue
			}
			if u.Phy != sent[i].PhyOffset {
				t.Errorf("offset %d points to %d, want %d", i, u.Phy, sent[i].PhyOffset)
			}
			bodyAt(t, s, u)
		}
		closeTest(t, s, true)
	}
}

// An unparsable header loses its record if a unit points to the next one, and otherwise the rest of
// its file.
func TestCorruptHeaderIsSkipped(t *testing.T) {
	for _, dispatched := range []bool{true, false} {
		fsys := faultfs.New()
		set := storetest.Settings("/s")
		s := openTest(t, fsys, set)
		q := s.Queue("T", 0)
		var size int32
		for s.Wrote() < 3*storetest.SegmentBytes {
			m := send(t, s, q, strings.Repeat("x", 1000))
			size = int32(m.Size())
		}
		if dispatched {
			mustDispatch(t, s, 0)
		}
		end, next := s.Wrote(), q.Next()
		killed := fsys.Kill()
		s.abandon()
		writeRaw(t, killed, "/s/commitlog/"+format.FileName(storetest.SegmentBytes), 0, []byte("garbage!"))
		s = openTest(t, killed, set)
		r := s.Recovery()
		if s.Wrote() != end || r.CorruptCount != 1 {
			t.Errorf("end %d, was %d; %d corrupt", s.Wrote(), end, r.CorruptCount)
		}
		lost := int64(size)
		if !dispatched {
			lost = storetest.SegmentBytes
		}
		if d := r.Corrupt[0]; d.Phy != storetest.SegmentBytes || d.Bytes != lost {
			t.Errorf("corrupt: %+v, want %d bytes", d, lost)
		}
		from := message.PhyOffset(0)
		if dispatched {
			from = r.Corrupt[0].Phy + message.PhyOffset(r.Corrupt[0].Bytes)
		}
		mustDispatch(t, s, from)
		if q := s.Queue("T", 0); q.Max() != next || q.Next() != next {
			t.Errorf("max %d, next %d, was %d", q.Max(), q.Next(), next)
		} else if blank := countPreBlank(unitsOf(t, q)); blank != int(lost)/int(size) {
			t.Errorf("%d places are kept", blank)
		}
		closeTest(t, s, true)
		s = openTest(t, killed, set)
		if again := s.Recovery(); !again.Clean || again.CorruptCount != 1 || again.Corrupt[0] != r.Corrupt[0] {
			t.Errorf("after a clean shutdown: %+v", again)
		}
		s.abandon()
	}
}

func countPreBlank(units []Unit) (n int) {
	for _, u := range units {
		if u.IsPreBlank() {
			n++
		}
	}
	return n
}

// A deleted queue directory is rebuilt after a crash, regardless of the checkpoint.
func TestLostQueueDirComesBack(t *testing.T) {
	root := t.TempDir()
	set := storetest.Settings(root)
	s := openTest(t, sysio.OS{}, set)
	q, p := s.Queue("T", 0), s.Queue("U", 0)
	var last Message
	for s.Wrote() < 4*storetest.SegmentBytes {
		last = send(t, s, q, strings.Repeat("x", 1000))
		send(t, s, p, "y")
	}
	mustDispatch(t, s, 0)
	want := q.Max()
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(last.StoreTimestamp, last.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	s.abandon()
	if err := os.RemoveAll(filepath.Join(root, format.QueueDirName, "T")); err != nil {
		t.Fatal(err)
	}
	s = openTest(t, sysio.OS{}, set)
	defer s.Close(false)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	if q := s.Queue("T", 0); q.Max() != want || q.Min() != 0 || q.Next() != want {
		t.Errorf("min %d, max %d, next %d; want 0, %d", q.Min(), q.Max(), q.Next(), want)
	}
}

// The checkpoint bounds the scan after a crash to its file and what follows.
func TestCheckpointBoundsTheScan(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	var last Message
	for s.Wrote() < 5*storetest.SegmentBytes+1000 {
		last = send(t, s, q, strings.Repeat("x", 1000))
	}
	mustDispatch(t, s, 0)
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(last.StoreTimestamp, last.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	newest := last
	for s.Wrote() < 6*storetest.SegmentBytes+1000 {
		newest = send(t, s, q, strings.Repeat("x", 1000))
	}
	end := s.Wrote()
	off := fsys.PowerCut(nil)
	next := fsys.Kill()
	s.abandon()
	s = openTest(t, next, set)
	if r := s.Recovery(); r.Clean || r.From != last.PhyOffset || r.End != end ||
		r.RedispatchFrom != last.PhyOffset+message.PhyOffset(last.Size()) {
		t.Errorf("report %+v", r)
	}
	if q := s.Queue("T", 0); q.Next() != newest.QueueOffset+1 {
		t.Errorf("next %d before dispatch, want %d", q.Next(), newest.QueueOffset+1)
	}
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	closeTest(t, s, true)
	s = openTest(t, next, set)
	if r := s.Recovery(); !r.Clean || r.Checked != 0 || r.From != end || r.End != end {
		t.Errorf("after a clean shutdown: %+v", r)
	}
	s.abandon()
	s = openTest(t, off, set)
	defer s.Close(false)
	if r := s.Recovery(); r.Clean || r.From != 5*storetest.SegmentBytes || r.RedispatchFrom != r.From {
		t.Errorf("after a power cut: %+v", r)
	}
}

// With SYNC_FLUSH, crash recovery rewrites and syncs the log after the checkpoint before exposing
// it.
func TestCrashStartRewritesWhatMayNotBeDurable(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", syncFlush)
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	send(t, s, q, "a")
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	send(t, s, q, "b")
	// One sync fails and the kernel marks the page clean.
	fsys.Inject(faultfs.Fault{Op: faultfs.OpSyncRange, Path: format.FileName(0), Times: 1})
	if _, err := s.CommitLog().Sync(s.Wrote()); err == nil {
		t.Fatal("the sync did not fail")
	}
	end := s.Wrote()
	next := fsys.Kill()
	s.abandon()
	s = openTest(t, next, set)
	if s.Confirmed() != end || s.Recovery().Rewritten != int64(end) {
		t.Errorf("confirmed %d, rewritten %d, the log has %d", s.Confirmed(), s.Recovery().Rewritten, end)
	}
	boot := next.PowerCut(nil)
	s.abandon()
	s = openTest(t, boot, set)
	defer s.Close(false)
	if s.Wrote() != end {
		t.Errorf("after a power cut the log ends at %d: what was visible at %d is gone", s.Wrote(), end)
	}
}

// Malformed queue files do not prevent a start, and offsets continue from the log.
func TestMalformedQueueFilesAreRepaired(t *testing.T) {
	for name, c := range map[string]struct {
		corrupt func(dir string) error
		file    string // expected in a warning, if not empty
	}{
		"empty directory": {func(dir string) error { return os.Remove(filepath.Join(dir, format.FileName(0))) }, ""},
		"empty file":      {func(dir string) error { return os.Truncate(filepath.Join(dir, format.FileName(0)), 0) }, format.FileName(0)},
		"seven bytes":     {func(dir string) error { return os.Truncate(filepath.Join(dir, format.FileName(0)), 7) }, format.FileName(0)},
		"foreign name":    {func(dir string) error { return os.WriteFile(filepath.Join(dir, "core.123"), []byte("x"), 0o644) }, "core.123"},
	} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			set := storetest.Settings(root)
			s := openTest(t, sysio.OS{}, set)
			q := s.Queue("T", 0)
			for range 20 {
				send(t, s, q, "x")
			}
			mustDispatch(t, s, 0)
			s.abandon()
			if err := c.corrupt(dirOf(s.set.QueueDir, q)); err != nil {
				t.Fatal(err)
			}
			var lines strings.Builder
			s = openLogged(t, sysio.OS{}, set, &lines)
			defer s.Close(true)
			if warned := strings.Contains(lines.String(), "level=WARN"); c.file != "" &&
				!(warned && strings.Contains(lines.String(), filepath.Join(dirOf(s.set.QueueDir, q), c.file))) {
				t.Errorf("no warning names %s:\n%s", c.file, lines.String())
			}
			mustDispatch(t, s, s.Recovery().RedispatchFrom)
			if q := s.Queue("T", 0); q.Min() != 0 || q.Max() != 20 || q.Next() != 20 {
				t.Errorf("min %d, max %d, next %d", q.Min(), q.Max(), q.Next())
			}
		})
	}
}

// Entries that all point before the first file of the log: min = max = the next offset.
func TestExpiredQueueKeepsItsOffsets(t *testing.T) {
	root := t.TempDir()
	set := storetest.Settings(root)
	s := openTest(t, sysio.OS{}, set)
	old, q := s.Queue("Old", 0), s.Queue("T", 0)
	for range 7 {
		send(t, s, old, "x")
	}
	for s.Wrote() < 2*storetest.SegmentBytes {
		send(t, s, q, strings.Repeat("x", 1000))
	}
	mustDispatch(t, s, 0)
	closeTest(t, s, true)
	if err := os.Remove(filepath.Join(set.LogDir, format.FileName(0))); err != nil {
		t.Fatal(err)
	}
	s = openTest(t, sysio.OS{}, set)
	defer s.Close(true)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	if old := s.Queue("Old", 0); old.Min() != 7 || old.Max() != 7 || old.Next() != 7 {
		t.Errorf("min %d, max %d, next %d", old.Min(), old.Max(), old.Next())
	}
	q = s.Queue("T", 0)
	var one [1]Unit
	if _, err := q.ReadUnits(one[:], q.Min()); err != nil || one[0].Phy != storetest.SegmentBytes {
		t.Errorf("the first readable entry is %+v, %v", one[0], err)
	}
	if _, err := q.ReadUnits(one[:], q.Min()-1); !errors.Is(err, ErrOutOfRange) {
		t.Errorf("an entry before min: %v", err)
	}
}

// Unit 102 takes the bytes 2,040 to 2,059 of its file, so its position is in one sector and its
// size in the next. If a power cut takes only the first sector, the unit points to position 0.
func TestTornUnitIsNotTakenForAnExpiredOne(t *testing.T) {
	const torn = 102
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	var checkpointed, last Message
	for range torn + 1 {
		checkpointed = last
		last = send(t, s, s.Queue("T", 0), strings.Repeat("x", 1000))
	}
	mustDispatch(t, s, 0)
	_, err := s.CommitLog().Sync(s.Wrote())
	if err := errors.Join(err, s.FlushQueues(0), s.SaveCheckpoint(checkpointed.StoreTimestamp, checkpointed.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	off := fsys.PowerCut(nil)
	s.abandon()
	if err := off.Remove(filepath.Join(set.LogDir, format.FileName(0))); err != nil { // as retention does
		t.Fatal(err)
	}
	writeRaw(t, off, filepath.Join(set.QueueDir, "T/0", format.FileName(0)), torn*format.UnitBytes, make([]byte, 8))

	s = openTest(t, off, set)
	defer s.abandon()
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	unit, err := s.Queue("T", 0).UnitAt(torn)
	testutil.Equal(t, "the error of reading the unit", err, nil)
	testutil.Equal(t, "the position in the unit", unit.Phy, last.PhyOffset)
}

func TestCleanStopLeavesNoSpareFiles(t *testing.T) {
	root := t.TempDir()
	set := storetest.Settings(root)
	s := openTest(t, sysio.OS{}, set)
	m := send(t, s, s.Queue("T", 0), "x")
	mustDispatch(t, s, 0)
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(m.StoreTimestamp, m.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	closeTest(t, s, true)
	entries, err := os.ReadDir(set.LogDir)
	if err != nil || len(entries) != 1 || entries[0].Name() != format.FileName(0) {
		t.Errorf("commitlog holds %v, %v", entries, err)
	}
	if _, err := os.Stat(filepath.Join(root, datadir.AbortName)); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("abort: %v", err)
	}
	cp, err := datadir.ReadCheckpoint(sysio.OS{}, filepath.Join(root, format.CheckpointName))
	if err != nil || cp.PhysicMsgTimestamp != m.StoreTimestamp || cp.LogicsMsgTimestamp != m.StoreTimestamp ||
		cp.LogicsPhysicalOffset != 0 {
		t.Errorf("checkpoint %+v, %v", cp, err)
	}
	if info, err := os.Stat(filepath.Join(root, format.CheckpointName)); err != nil || info.Size() != format.CheckpointBytes {
		t.Errorf("checkpoint file: %v, %v", info, err)
	}
	if text, err := os.ReadFile(filepath.Join(root, datadir.LockName)); err != nil || string(text) != datadir.LockText(s.dir.Run) {
		t.Errorf("lock file: %q, %v", text, err)
	}
}

// A checkpoint past the end of a truncated log must not cover records appended later.
func TestCheckpointIsClampedToLogEnd(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	sendAll(t, s, "T", "m", 4, true)
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	third := unitsOf(t, s.Queue("T", 0))[2]
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(s.LastStoreTime(), third.Phy)); err != nil {
		t.Fatal(err)
	}
	killed := func() {
		next := fsys.Kill()
		s.abandon()
		fsys = next
	}
	path := filepath.Join(set.LogDir, format.FileName(0))
	for _, end := range []message.PhyOffset{third.Phy, third.Phy - 100} { // at it, and before it
		killed()
		if err := errors.Join(base.SetLength(fsys, path, int64(end)), base.SetLength(fsys, path, storetest.SegmentBytes)); err != nil {
			t.Fatal(err)
		}
		s = openTest(t, fsys, set)
		mustDispatch(t, s, s.Recovery().RedispatchFrom)
	}
	// The second record lands at the old checkpoint.
	sendAll(t, s, "U", "n", 1, false)
	sendAll(t, s, "V", "n", 2, false)
	killed()
	s = openTest(t, fsys, set)
	defer closeTest(t, s, true)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	expectBodies(t, s, "T", "m0")
	expectBodies(t, s, "U", "n0")
	expectBodies(t, s, "V", "n0", "n1")
}

// A tag hash in the unit of a delayed message reads as a delivery time in 1970.
func TestTagHashInPlaceOfDeliveryTimeIsRebuilt(t *testing.T) {
	fsys, set := sysio.OS{}, storetest.Settings(t.TempDir())
	s := openTest(t, fsys, set)
	q := s.Queue(message.ScheduleTopic, 17)
	for range 3 {
		m := newMessage(q, "later")
		m.Properties = append(m.Properties, "DELAY\x0118\x02"...)
		s.Append([]Message{m})
	}
	mustDispatch(t, s, 0)
	want := unitsOf(t, q)
	s.abandon()

	var b [format.UnitBytes]byte
	format.EncodeUnit(b[:], Unit{Phy: want[1].Phy, Size: want[1].Size, Tags: message.TagsCode(message.JavaHash([]byte("TagA")))})
	writeRaw(t, fsys, format.DataPath(dirOf(s.set.QueueDir, q), 0), format.UnitBytes, b[:])

	s = openTest(t, fsys, set)
	defer closeTest(t, s, true)
	if from := s.Recovery().RedispatchFrom; from != want[1].Phy {
		t.Fatalf("dispatch resumes at %d, want %d", from, want[1].Phy)
	}
	mustDispatch(t, s, want[1].Phy)
	if got := unitsOf(t, s.Queue(message.ScheduleTopic, 17)); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
