package store

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/recovery"
	"peregrine/store/storetest"
)

// closedStore fills three queues over several files and closes cleanly.
func closedStore(t *testing.T) (*faultfs.FS, base.Settings, map[messageKey]message.PhyOffset) {
	t.Helper()
	fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
	s := openTest(t, fsys, set)
	a, b, c := s.Queue("A", 0), s.Queue("B", 1), s.Queue("C", 2)
	send(t, s, c, "early and never again")
	for i := range 500 {
		send(t, s, a, strings.Repeat("a", 200))
		if i%3 == 0 {
			send(t, s, b, "b")
		}
	}
	m := send(t, s, b, "last")
	mustDispatch(t, s, 0)
	all := served(t, s)
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(m.StoreTimestamp, m.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	closeTest(t, s, true)
	return fsys, set, all
}

func removeAll(fsys *faultfs.FS, path string) error {
	entries, err := fsys.ReadDir(path)
	if err != nil {
		return err
	}
	for _, e := range entries {
		below := filepath.Join(path, e.Name)
		if e.Dir {
			err = removeAll(fsys, below)
		} else {
			err = fsys.Remove(below)
		}
		if err != nil {
			return err
		}
	}
	return fsys.Remove(path)
}

func TestCleanStartScansNoRecord(t *testing.T) {
	fsys, set, all := closedStore(t)
	for range 2 {
		s := openTest(t, fsys, set)
		if r := s.Recovery(); !r.Clean || r.Checked != 0 || r.RedispatchFrom != r.End {
			t.Errorf("%+v", r)
		}
		if got := served(t, s); !reflect.DeepEqual(got, all) {
			t.Errorf("%d messages, want %d", len(got), len(all))
		}
		if c := s.Queue("C", 2); c.Next() != 1 {
			t.Errorf("next of C is %d", c.Next())
		}
		closeTest(t, s, true)
	}
}

// No external change between runs may hide or duplicate a message in the log, or cause an offset to
// be reused.
func TestChangesBetweenTwoRunsAreNoticed(t *testing.T) {
	set := storetest.Settings(memoryRoot)
	queue := func(topic string, id string) string { return filepath.Join(set.QueueDir, topic, id) }
	changes := map[string]func(fsys *faultfs.FS) error{
		"no state file": func(fsys *faultfs.FS) error { return fsys.Remove(filepath.Join(set.Root, datadir.StateName)) },
		"corrupt state file": func(fsys *faultfs.FS) error {
			return base.SetLength(fsys, filepath.Join(set.Root, datadir.StateName), 100)
		},
		"no checkpoint":      func(fsys *faultfs.FS) error { return fsys.Remove(filepath.Join(set.Root, format.CheckpointName)) },
		"no queue directory": func(fsys *faultfs.FS) error { return removeAll(fsys, queue("C", "2")) },
		"no queues":          func(fsys *faultfs.FS) error { return removeAll(fsys, set.QueueDir) },
		"no newest file": func(fsys *faultfs.FS) error {
			return fsys.Remove(format.DataPath(queue("A", "0"), 2*storetest.QueueFileBytes))
		},
		"no oldest file": func(fsys *faultfs.FS) error { return fsys.Remove(format.DataPath(queue("A", "0"), 0)) },
		"zeroed tail": func(fsys *faultfs.FS) error {
			writeRaw(t, fsys, format.DataPath(queue("A", "0"), 2*storetest.QueueFileBytes), 90*format.UnitBytes,
				make([]byte, 10*format.UnitBytes))
			return nil
		},
		"one more entry": func(fsys *faultfs.FS) error {
			var unit [format.UnitBytes]byte
			format.EncodeUnit(unit[:], Unit{Phy: 0, Size: 100})
			writeRaw(t, fsys, format.DataPath(queue("C", "2"), 0), format.UnitBytes, unit[:])
			return nil
		},
		"abort file": func(fsys *faultfs.FS) error {
			return base.WriteSynced(fsys, filepath.Join(set.Root, datadir.AbortName), "1")
		},
		"killed, then Apache killed with the same process id": func(fsys *faultfs.FS) error {
			openTest(t, fsys, set).abandon()
			return apacheCrashed(t, fsys, strconv.Itoa(os.Getpid()))
		},
		"killed, then Apache killed without touching the abort file": func(fsys *faultfs.FS) error {
			s := openTest(t, fsys, set)
			s.abandon()
			text, err := sysio.ReadFile(fsys, filepath.Join(set.Root, datadir.AbortName))
			return errors.Join(err, apacheCrashed(t, fsys, string(text)))
		},
		"killed, and the lock file is gone": func(fsys *faultfs.FS) error {
			openTest(t, fsys, set).abandon()
			return errors.Join(apacheCrashed(t, fsys, "1"), fsys.Remove(filepath.Join(set.Root, datadir.LockName)))
		},
		"garbage after the end": func(fsys *faultfs.FS) error {
			s := openTest(t, fsys, set)
			end := s.Wrote()
			closeTest(t, s, true)
			writeRaw(t, fsys, format.DataPath(set.LogDir, int64(end-end%storetest.SegmentBytes)), int64(end%storetest.SegmentBytes),
				[]byte("garbage"))
			return nil
		},
		"closed by another broker after a crash of this one": func(fsys *faultfs.FS) error {
			s := openTest(t, fsys, set)
			s.abandon()
			writeRaw(t, fsys, format.DataPath(queue("A", "0"), 2*storetest.QueueFileBytes), 90*format.UnitBytes,
				make([]byte, 10*format.UnitBytes))
			return fsys.Remove(filepath.Join(set.Root, datadir.AbortName))
		},
		"killed, and an idle queue is gone": func(fsys *faultfs.FS) error {
			openTest(t, fsys, set).abandon()
			return removeAll(fsys, queue("C", "2"))
		},
	}
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			fsys, set, all := closedStore(t)
			if err := change(fsys); err != nil {
				t.Fatal(err)
			}
			s := openPredicted(t, fsys, set)
			mustDispatch(t, s, s.Recovery().RedispatchFrom)
			if got := served(t, s); !reflect.DeepEqual(got, all) {
				t.Errorf("%d messages, want %d", len(got), len(all))
			}
			closeTest(t, s, true)
			checkNextOffsets(t, fsys, set, all, nil)
		})
	}
}

// apacheCrashed simulates a killed run of Apache RocketMQ: it overwrites the lock file in place
// (DefaultMessageStore.start) and changes a queue.
func apacheCrashed(t *testing.T, fsys *faultfs.FS, abort string) error {
	t.Helper()
	set := storetest.Settings(memoryRoot)
	writeRaw(t, fsys, filepath.Join(set.Root, datadir.LockName), 0, []byte("lock"))
	foreign, err := sysio.ReadFile(fsys, format.DataPath(filepath.Join(set.QueueDir, "C", "2"), 0))
	if err != nil {
		return err
	}
	writeRaw(t, fsys, format.DataPath(filepath.Join(set.QueueDir, "A", "0"), 0), 20*format.UnitBytes, foreign[:format.UnitBytes])
	return base.WriteSynced(fsys, filepath.Join(set.Root, datadir.AbortName), abort)
}

// An interrupted recovery does not force a full scan.
func TestInterruptedRecoveryKeepsRunID(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings(memoryRoot)
	s := openTest(t, fsys, set)
	var last Message
	for s.Wrote() < 3*storetest.SegmentBytes {
		last = send(t, s, s.Queue("T", 0), "x")
	}
	mustDispatch(t, s, 0)
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(last.StoreTimestamp, last.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	run := s.dir.Run
	s.abandon()
	fsys.Inject(faultfs.Fault{Op: faultfs.OpRead,
		Path: format.DataPath(set.LogDir, int64(last.PhyOffset-last.PhyOffset%storetest.SegmentBytes)), Err: syscall.EIO, Times: 1})
	if _, err := open(fsys, set, quietLogger(), nowMillis, nil); err == nil {
		t.Fatal("the start was not interrupted")
	}
	s = openTest(t, fsys, set)
	defer s.Close(true)
	if r := s.Recovery(); r.Checked != 1 || s.dir.Run != run {
		t.Errorf("%d records checked, run %d, was %d", r.Checked, s.dir.Run, run)
	}
}

// A failed sync leaves pages marked clean, so units that are trusted after a kill must be
// rewritten.
func TestEntriesTrustedAfterAKillBecomeDurable(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	first := send(t, s, q, "x")
	mustDispatch(t, s, 0)
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(first.StoreTimestamp, first.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	for range 250 {
		send(t, s, q, "x")
	}
	mustDispatch(t, s, 0)
	fsys.Inject(faultfs.Fault{Op: faultfs.OpDatasync, Path: "/s/consumequeue/T/0/" + format.FileName(0), Err: syscall.EIO, Times: 1})
	if err := s.FlushQueues(0); err == nil {
		t.Fatal("the sync did not fail")
	}
	killed := fsys.Kill()
	s.abandon()

	s = openTest(t, killed, set)
	r := s.Recovery()
	if r.RedispatchFrom != r.End || r.Checked != 251 || s.Queue("T", 0).Max() != 251 {
		t.Errorf("%+v", r)
	}
	m := send(t, s, s.Queue("T", 0), "y")
	mustDispatch(t, s, r.RedispatchFrom)
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(m.StoreTimestamp, m.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	off := killed.PowerCut(nil)
	s.abandon()
	s = openTest(t, off, set)
	defer s.Close(false)
	if r := s.Recovery(); r.Clean {
		t.Error("clean")
	}
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	if got := served(t, s); len(got) != 252 {
		t.Errorf("%d messages", len(got))
	}
}

// A power loss between writing the state file and removing the abort file counts as a clean
// shutdown.
func TestStopThatLeftTheAbortFileIsClean(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	send(t, s, s.Queue("T", 0), "x")
	mustDispatch(t, s, 0)
	fsys.Inject(faultfs.Fault{Op: faultfs.OpRename | faultfs.OpRemove, Path: "/s/abort", Err: syscall.EIO})
	if err := s.Close(true); err == nil {
		t.Fatal("the abort file is gone")
	}
	off := fsys.PowerCut(nil)
	for range 2 { // as does a start that only wrote its abort file
		s = openTest(t, off, set)
		if r := s.Recovery(); !r.Clean || r.Checked != 0 || s.Queue("T", 0).Max() != 1 {
			t.Errorf("%+v", r)
		}
		s.abandon()
		off = fsys.PowerCut(nil)
	}
}

// A full disk does not make the next start scan the log, even if the state has outgrown its file.
func TestStateFileThatCannotBeReplaced(t *testing.T) {
	for _, stop := range []string{"clean", "kill", "power cut"} {
		for _, fits := range []bool{true, false} {
			t.Run(fmt.Sprint(stop, ", fits: ", fits), func(t *testing.T) {
				fsys, set, all := closedStore(t)
				s := openTest(t, fsys, set)
				path := filepath.Join(set.Root, datadir.StateName)
				fsys.Inject(faultfs.Fault{Op: faultfs.OpRename, Path: path, Err: syscall.ENOSPC})
				if !fits {
					fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: path, Err: syscall.ENOSPC, Times: 1})
				}
				if stop != "clean" {
					s.saveState(true)
				}
				s = openPredicted(t, stopBy(t, stop, fsys, s), set)
				defer s.abandon()
				testutil.Equal(t, "full scan", s.Recovery().FullScan, false)
				testutil.Equal(t, "clean", s.Recovery().Clean, fits && stop == "clean")
				checkServed(t, 0, delivered(t, s), all)
			})
		}
	}
}

// openPredicted is openTest, and checks that doctor would have predicted whether it scans the log.
func openPredicted(t *testing.T, fsys sysio.FS, set base.Settings) *Store {
	t.Helper()
	lay, err := datadir.Inspect(fsys, set)
	noError(t, err)
	reason := recovery.PredictFullScan(fsys, set, lay, nowMillis(), false)
	s := openTest(t, fsys, set)
	testutil.Equal(t, fmt.Sprintf("full scan after the prediction %q", reason), s.Recovery().FullScan, reason != "")
	return s
}

func TestFreeingSpaceByHandCausesNoScan(t *testing.T) {
	oldestLog, oldestOfA, onlyOfC := "commitlog/"+format.FileName(0), "consumequeue/A/0/"+format.FileName(0), "consumequeue/C"
	for _, deleted := range [][]string{{oldestLog}, {oldestOfA}, {oldestLog, oldestOfA, onlyOfC}, {"index"}} {
		t.Run(strings.Join(deleted, " "), func(t *testing.T) {
			fsys, set, want := closedStore(t)
			set.ShortLogBytes = 0
			for _, name := range deleted {
				path := filepath.Join(set.Root, name)
				if fsys.Remove(path) != nil {
					noError(t, base.RemoveAll(fsys, path))
				}
				noError(t, fsys.SyncDir(filepath.Dir(path)))
			}
			maps.DeleteFunc(want, func(key messageKey, phy message.PhyOffset) bool {
				lostRecord := slices.Contains(deleted, oldestLog) && phy < storetest.SegmentBytes
				lostUnit := slices.Contains(deleted, oldestOfA) && key.topic == "A" && key.offset < set.UnitsPerFile()
				return lostRecord || lostUnit
			})
			for round, stop := range []string{"power cut", "clean", "kill", "clean"} {
				s := openPredicted(t, fsys, set)
				testutil.Equal(t, "full scan", s.Recovery().FullScan, false)
				checkServed(t, round, delivered(t, s), want)
				testutil.Equal(t, "next offset of C", s.Queue("C", 2).Next(), 1)
				fsys = stopBy(t, stop, fsys, s)
			}
		})
	}
}

func TestCorruptionThatAReaderFindsCausesNoScan(t *testing.T) {
	const bodyAt = 88
	fsys, set, want := closedStore(t)
	writeRaw(t, fsys, format.DataPath(set.LogDir, 0), bodyAt, []byte("x"))
	delete(want, messageKey{"C", 2, 0})
	for round := range 2 {
		s := openPredicted(t, fsys, set)
		testutil.Equal(t, "full scan", s.Recovery().FullScan, false)
		checkServed(t, round, delivered(t, s), want)
		testutil.Equal(t, "corrupt records found by readers", s.CorruptionCount(), 1)
		closeTest(t, s, true)
	}
}

// No scan finds a corrupt header again, or a clock step that has left the log.
func TestFullDiskKeepsWhatOnlyTheStateFileKnows(t *testing.T) {
	for _, restart := range []string{"clean", "power cut"} {
		a := newAged(t, withPwrite)
		a.fill(1)
		a.now.Add(-time.Hour.Milliseconds())
		a.fill(3)
		a.pass(89 * time.Hour)
		a.expect("the step has left the log", 2, 2)
		steps := a.s.log.AllClockSteps()
		corrupt := []format.CorruptRange{{Phy: 100, Bytes: 100, Kind: format.CorruptRouting, Reason: "test"}}
		a.s.report.Corrupt = corrupt

		a.fsys.Inject(faultfs.Fault{Op: faultfs.OpRename, Path: "/s/" + datadir.StateName, Err: syscall.ENOSPC})
		if restart == "clean" {
			closeTest(t, a.s, true)
		} else {
			a.s.saveState(true)
		}
		a.fsys = a.fsys.PowerCut(nil)
		a.s.abandon()
		st, err := datadir.ReadState(a.fsys, "/s")
		noError(t, err)
		if !slices.Equal(st.Corrupt, corrupt) {
			t.Errorf("%s: the corrupt ranges are %+v, want %+v", restart, st.Corrupt, corrupt)
		}
		a.open()
		if got := a.s.log.AllClockSteps(); len(got) != 1 || !reflect.DeepEqual(got, steps) {
			t.Errorf("%s: the clock steps are %v, want %v", restart, got, steps)
		}
	}
}

// Without the step, reserve.time would take the messages after it for older than they are.
func TestRepairKeepsAClockStepThatHasLeftTheLog(t *testing.T) {
	a := newAged(t, withPwrite)
	a.fill(1)
	a.now.Add(-time.Hour.Milliseconds())
	a.fill(3)
	a.pass(89 * time.Hour)
	a.expect("the step has left the log", 2, 2)
	steps := a.s.log.AllClockSteps()
	closeTest(t, a.s, true)

	a.set.Prepare = func(begin func() error) error { return begin() }
	a.open()
	if got := a.s.log.AllClockSteps(); len(got) != 1 || !reflect.DeepEqual(got, steps) {
		t.Fatalf("the clock steps are %v, want %v", got, steps)
	}

	// The next recovery saves that a range is gone, and a crash can leave that second file.
	a.s.report.Corrupt = []format.CorruptRange{{Phy: 100, Bytes: 100}}
	closeTest(t, a.s, true)
	var saved format.ClockSteps
	a.fsys.Inject(faultfs.Fault{Op: faultfs.OpRename, Path: datadir.StateName, After: 2, Times: 1, Wait: func() {
		st, err := datadir.ReadState(a.fsys, "/s")
		noError(t, err)
		saved = st.ClockSteps
	}})
	a.open()
	if !reflect.DeepEqual(saved, steps) {
		t.Errorf("an interrupted recovery leaves the clock steps %v, want %v", saved, steps)
	}
}

// Start-up cost is independent of the log size: almost nothing is read after a clean shutdown, and
// only the part after the checkpoint after a kill.
func TestStartsDoNotReadTheLog(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings(memoryRoot)
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	var last Message
	for s.Wrote() < 40*storetest.SegmentBytes {
		last = send(t, s, q, strings.Repeat("x", 4000))
	}
	mustDispatch(t, s, 0)
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(s.FlushQueues(0), s.SaveCheckpoint(last.StoreTimestamp, last.PhyOffset)); err != nil {
		t.Fatal(err)
	}
	killed, end := fsys.Kill(), format.DataPath(set.LogDir, int64(s.Wrote())) // later files are preallocated
	closeTest(t, s, true)
	for name, disk := range map[string]*faultfs.FS{"clean": fsys, "killed": killed} {
		var read atomic.Int64
		disk.Observe(func(e faultfs.Event) {
			if e.Op == faultfs.OpRead && e.Done && strings.HasPrefix(e.Path, set.LogDir) && e.Path < end {
				read.Add(e.N)
			}
		})
		s := openTest(t, disk, set)
		disk.Observe(nil)
		if limit := int64(3 * storetest.SegmentBytes); read.Load() > limit {
			t.Errorf("%s: %d bytes of the log were read", name, read.Load())
		}
		if r := s.Recovery(); r.Checked > 1 || r.RedispatchFrom != r.End {
			t.Errorf("%s: %+v", name, r)
		}
		s.abandon()
	}
}

// Lost records are detected even if the log ended at a file boundary.
func TestLostTailBeforeEndMarkIsDetected(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", withPwrite)
	s := openTest(t, fsys, set)
	sendAll(t, s, "T", "m", 3, true)
	second := unitsOf(t, s.Queue("T", 0))[1]
	fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: format.FileName(storetest.SegmentBytes), Times: 1}) // the record after the mark
	batch := []Message{newMessage(s.Queue("T", 0), strings.Repeat("x", storetest.SegmentBytes-300))}
	if s.Append(batch); batch[0].Err == nil || s.Wrote() != storetest.SegmentBytes {
		t.Fatalf("append: %v, the log ends at %d", batch[0].Err, s.Wrote())
	}
	closeTest(t, s, true)
	path := filepath.Join(set.LogDir, format.FileName(0))
	if err := errors.Join(base.SetLength(fsys, path, int64(second.Phy)), base.SetLength(fsys, path, storetest.SegmentBytes)); err != nil {
		t.Fatal(err)
	}
	s = openTest(t, fsys, set)
	defer closeTest(t, s, true)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	if r := s.Recovery(); r.End != second.Phy || r.TruncatedUnits != 2 {
		t.Errorf("%+v", r)
	}
	expectBodies(t, s, "T", "m0")
}

// sameBoot is a restored snapshot of a volume, on a machine that has not been restarted.
type sameBoot struct{ *faultfs.FS }

func (sameBoot) BootID() (string, error) { return "the same", nil }

func TestMarkedSnapshotRecoversAsAfterAPowerCut(t *testing.T) {
	fsys, set, _ := closedStore(t)
	openTest(t, sameBoot{fsys}, set).abandon()
	scanFrom := func(fsys sysio.FS) message.PhyOffset {
		s := openTest(t, fsys, set)
		defer s.abandon()
		return s.Recovery().From
	}
	snapshot := func() *faultfs.FS { return fsys.PowerCut(rand.New(rand.NewPCG(1, 1))) }
	afterCrash, afterPowerCut := scanFrom(sameBoot{snapshot()}), scanFrom(snapshot())
	if afterPowerCut >= afterCrash {
		t.Fatalf("the scan begins at %d after a power cut, and at %d after a crash", afterPowerCut, afterCrash)
	}

	marked := sameBoot{snapshot()}
	noError(t, base.WriteSynced(marked, filepath.Join(set.Root, datadir.PowerCutName), ""))
	testutil.Equal(t, "the start of the scan", scanFrom(marked), afterPowerCut)
	st, err := datadir.ReadState(marked, set.Root)
	noError(t, err)
	testutil.Equal(t, "whether the next crash counts as a power cut", st.MayHaveLostWrites(marked), false)
}
