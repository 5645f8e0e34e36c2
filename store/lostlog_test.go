package store

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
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

// A missing log under existing queues or index is refused before any write. Otherwise a wrong mount
// would destroy all queue offsets.
func TestLostLogIsRefusedUntouched(t *testing.T) {
	t.Parallel()
	gone := func(set *base.Settings) error { return os.RemoveAll(set.LogDir) }
	empty := func(set *base.Settings) error { return errors.Join(gone(set), os.Mkdir(set.LogDir, 0o755)) }
	blank := func(set *base.Settings) error {
		return errors.Join(empty(set), put(filepath.Join(set.LogDir, format.FileName(0)), storetest.SegmentBytes),
			put(filepath.Join(set.LogDir, format.FileName(storetest.SegmentBytes)), 0))
	}
	elsewhere := func(set *base.Settings) error { set.LogDir = filepath.Join(set.Root, "elsewhere"); return nil }
	for name, c := range map[string]struct {
		corrupt  func(set *base.Settings) error
		wantText string
	}{
		"no directory":       {gone, "the log has no files"},
		"an empty directory": {empty, "the log has no files"},
		"blank files":        {blank, "the log files are empty"},
		"another place":      {elsewhere, "the log has no files"},
		"a crash": {func(set *base.Settings) error {
			return errors.Join(empty(set), put(filepath.Join(set.Root, datadir.AbortName), 1))
		}, "the log has no files"},
		"blank, a crash": {func(set *base.Settings) error {
			return errors.Join(blank(set), put(filepath.Join(set.Root, datadir.AbortName), 1))
		}, "the log files are empty"},
		"without state": {func(set *base.Settings) error {
			return errors.Join(empty(set), os.Remove(filepath.Join(set.Root, datadir.StateName)))
		}, "the log has no files"},
		"without a queue":  {func(set *base.Settings) error { return errors.Join(empty(set), os.RemoveAll(set.QueueDir)) }, "index/2"},
		"blank, no queues": {func(set *base.Settings) error { return errors.Join(blank(set), os.RemoveAll(set.QueueDir)) }, "index/2"},
	} {
		t.Run(name, func(t *testing.T) {
			root := unpack(t, "clean-5.5.0", t.TempDir())
			set := storetest.Settings(root, withIndex(200, 1000))
			s := openTest(t, sysio.OS{}, set)
			mustDispatch(t, s, s.Recovery().RedispatchFrom)
			follow(t, s, 0)
			closeTest(t, s, true)
			if err := c.corrupt(&set); err != nil {
				t.Fatal(err)
			}
			before := dirContents(t, root)
			s, err := open(sysio.OS{}, set, quietLogger(), nowMillis, nil)
			if err == nil {
				s.Close(false)
				t.Fatal("it was opened")
			}
			for _, part := range []string{set.LogDir, c.wantText, "mount", "or move " + set.QueueDir + " and " + set.IndexDir} {
				if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), part) {
					t.Errorf("%v: does not contain %q", err, part)
				}
			}
			if after := dirContents(t, root); !maps.Equal(before, after) {
				t.Error("files changed")
			}
			// The advice works.
			if err := errors.Join(os.RemoveAll(set.QueueDir), os.RemoveAll(set.IndexDir)); err != nil {
				t.Fatal(err)
			}
			s = openTest(t, sysio.OS{}, set)
			if m := send(t, s, s.Queue("FixA", 0), "again"); m.PhyOffset != 0 || m.QueueOffset != 0 {
				t.Errorf("the first message of an empty store is at %d, offset %d", m.PhyOffset, m.QueueOffset)
			}
			closeTest(t, s, false)
		})
	}
}

// A power loss before the first sync can leave units without records. Recovery logs that and
// proceeds, and may be interrupted at any point.
func TestEmptyLogAfterEarlyPowerLoss(t *testing.T) {
	for _, start := range []int64{0, 3 * storetest.SegmentBytes} {
		fsys := faultfs.New()
		set := storetest.Settings("/s")
		unit := make([]byte, storetest.QueueFileBytes)
		format.EncodeUnit(unit, Unit{Phy: 3 * storetest.SegmentBytes, Size: 200})
		for path, content := range map[string]string{
			format.DataPath(set.LogDir, start):                        string(make([]byte, storetest.SegmentBytes)),
			format.DataPath(set.LogDir, start+storetest.SegmentBytes): "",
			filepath.Join(set.QueueDir, "T", "0", format.FileName(0)): string(unit),
			filepath.Join(set.Root, datadir.AbortName):                "1",
			filepath.Join(set.QueueDir, "T", "1", format.FileName(0)): string(make([]byte, storetest.QueueFileBytes)),
			filepath.Join(set.Root, format.CheckpointName):            string(make([]byte, format.CheckpointBytes)),
			filepath.Join(set.Root, "config", "topics.json.bak"):      "{}",
		} {
			if err := errors.Join(fsys.MkdirAll(filepath.Dir(path), 0o755), base.WriteSynced(fsys, path, content)); err != nil {
				t.Fatal(err)
			}
			for dir := filepath.Dir(path); ; dir = filepath.Dir(dir) {
				if err := fsys.SyncDir(dir); err != nil {
					t.Fatal(err)
				}
				if dir == "/" {
					break
				}
			}
		}
		var lines testutil.Log
		s := openLogged(t, fsys.Kill(), set, &lines)
		closeTest(t, s, true)
		if !strings.Contains(lines.String(), "queues point past the end of the log") {
			t.Errorf("no warning:\n%s", lines.String())
		}
		failed := 0
		for ops := range 20 {
			disk := fsys.Kill()
			disk.Inject(faultfs.Fault{Op: faultfs.OpRemove | faultfs.OpTruncate | faultfs.OpRename | faultfs.OpAllocate |
				faultfs.OpContentSync, After: ops})
			if s, err := open(disk, set, quietLogger(), nowMillis, nil); err == nil {
				s.abandon()
			} else {
				failed++
			}
			for _, left := range []*faultfs.FS{disk.Kill(), disk.PowerCut(nil)} {
				s := openTest(t, left, set)
				if got := s.Wrote(); int64(got) != start {
					t.Errorf("crash at operation %d: the log resumes at %d, but started at %d", ops, got, start)
				}
				closeTest(t, s, true)
			}
		}
		if failed < 3 {
			t.Errorf("%d starts were interrupted", failed)
		}
	}
}

// An empty log is accepted if the queues point only to expired records.
func TestEmptyLogAfterRetentionIsAccepted(t *testing.T) {
	root := t.TempDir()
	set := filled(t, root)
	for _, start := range []int64{0, storetest.SegmentBytes, 2 * storetest.SegmentBytes} {
		if err := os.Remove(format.DataPath(set.LogDir, start)); err != nil {
			t.Fatal(err)
		}
	}
	if err := put(format.DataPath(set.LogDir, 3*storetest.SegmentBytes), storetest.SegmentBytes); err != nil {
		t.Fatal(err)
	}
	s := openTest(t, sysio.OS{}, set)
	defer s.Close(true)
	q := s.Queue("T", 0)
	if m := send(t, s, q, "on"); m.QueueOffset != q.Max() || q.Max() == 0 || m.PhyOffset != 3*storetest.SegmentBytes {
		t.Errorf("the next message is at %d, offset %d of %d", m.PhyOffset, m.QueueOffset, q.Max())
	}
}

// otherBoot is the file system after a reboot.
type otherBoot struct{ sysio.OS }

func (otherBoot) BootID() (string, error) { return "another", nil }

// An empty log file before files with data is accepted only after a reboot and only past the
// checkpoint, where a power loss explains it. An empty last file is always accepted.
func TestEmptyLogFileAfterACrash(t *testing.T) {
	t.Parallel()
	const emptied = 2 * storetest.SegmentBytes
	empty := func(set *base.Settings) error { return os.Truncate(format.DataPath(set.LogDir, emptied), 0) }
	knows := func(phy message.PhyOffset) func(set *base.Settings) error {
		return func(set *base.Settings) error {
			var b [format.CheckpointBytes]byte
			(&format.Checkpoint{PhysicMsgTimestamp: 1, LogicsMsgTimestamp: 1, LogicsPhysicalOffset: phy}).Encode(b[:])
			return errors.Join(empty(set), os.WriteFile(filepath.Join(set.Root, format.CheckpointName), b[:], 0o644))
		}
	}
	atEnd := func(set *base.Settings) error { return put(format.DataPath(set.LogDir, 5*storetest.SegmentBytes), 0) }
	blank := func(set *base.Settings) (err error) {
		for start := int64(0); start < 5*storetest.SegmentBytes; start += storetest.SegmentBytes {
			err = errors.Join(err, os.Truncate(format.DataPath(set.LogDir, start), 0),
				os.Truncate(format.DataPath(set.LogDir, start), storetest.SegmentBytes))
		}
		return err
	}
	for name, c := range map[string]struct {
		corrupt             func(set *base.Settings) error
		thisBoot, otherBoot string // expected in the error; "" if Open succeeds
		lost                bool   // the file's records, when it is opened
		lostAll             bool
	}{
		"after the checkpoint":      {empty, format.FileName(emptied), "", true, false},
		"at the checkpoint":         {knows(emptied), format.FileName(emptied), "", true, false},
		"before the checkpoint":     {knows(emptied + 1), format.FileName(emptied), format.FileName(emptied), false, false},
		"the last one":              {atEnd, "", "", false, false},
		"all, without a checkpoint": {blank, "the log files are empty", "", false, true},
	} {
		for _, boot := range []struct {
			fsys     sysio.FS
			wantText string
		}{{sysio.OS{}, c.thisBoot}, {otherBoot{}, c.otherBoot}} {
			t.Run(name, func(t *testing.T) {
				root := t.TempDir()
				set := storetest.Settings(root)
				s := openTest(t, sysio.OS{}, set)
				for s.Wrote() < 4*storetest.SegmentBytes+storetest.SegmentBytes/2 {
					send(t, s, s.Queue("T", 0), strings.Repeat("x", 1000))
				}
				s.log.AwaitAllocator()
				mustDispatch(t, s, 0)
				want := served(t, s)
				s.abandon()
				for start := int64(5 * storetest.SegmentBytes); os.Remove(format.DataPath(set.LogDir,
					start)) == nil; start += storetest.SegmentBytes {
					continue // files made ahead
				}
				if err := c.corrupt(&set); err != nil {
					t.Fatal(err)
				}
				before := dirContents(t, root)
				s, err := open(boot.fsys, set, quietLogger(), nowMillis, nil)
				if boot.wantText != "" {
					if err == nil {
						s.Close(false)
						t.Fatal("it was opened")
					}
					if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), boot.wantText) {
						t.Errorf("%v: does not contain %q", err, boot.wantText)
					}
					if !maps.Equal(before, dirContents(t, root)) {
						t.Error("files changed")
					}
					return
				}
				if err != nil {
					t.Fatal(err)
				}
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				maps.DeleteFunc(want, func(_ messageKey, phy message.PhyOffset) bool {
					return c.lostAll || c.lost && phy >= emptied && phy < emptied+storetest.SegmentBytes
				})
				if got := served(t, s); !maps.Equal(got, want) {
					t.Errorf("%d records are served, want %d", len(got), len(want))
				}
				if r := s.Recovery(); c.lost != (r.CorruptCount == 1 && r.Corrupt[0].Phy <= emptied) {
					t.Errorf("corrupt ranges: %v", r.Corrupt)
				}
				closeTest(t, s, true)
			})
		}
	}
}
