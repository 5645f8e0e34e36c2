package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func withExt(s *base.Settings) { s.ExtWrite = true }

// asTheFixture has the sizes that ext-5.5.0 was made with.
func asTheFixture(s *base.Settings) { s.SegmentBytes, s.ExtFileBytes = 1<<20, 1024 }

// dispatchedUnits are the units of a part of the log, which belongs to one queue.
func dispatchedUnits(t *testing.T, s *Store, from message.PhyOffset) (units []Unit) {
	t.Helper()
	buf := make([]byte, s.SegmentBytes())
	for from < s.Confirmed() {
		n, err := s.ReadAt(buf, from)
		var v message.View
		if err == nil {
			err = message.ParseView(buf[:n], &v)
		}
		if err != nil {
			t.Fatal(err)
		}
		units = append(units, Unit{Phy: from, Size: v.Size, Tags: v.TagsCode()})
		from += message.PhyOffset(v.Size)
	}
	return units
}

// checkTags checks that every unit resolves to its record's tags code.
func checkTags(t *testing.T, s *Store, q *Queue) {
	t.Helper()
	var v message.View
	for i, u := range unitsOf(t, q) {
		if u.IsPreBlank() {
			continue
		}
		if _, err := s.ReadRecord(nil, u.Phy, &v); err != nil || v.TagsCode() != u.Tags {
			t.Errorf("%s-%d: unit %d is %+v, the record has tags code %d (%v)", q.Topic(), q.ID(), i, u, v.TagsCode(), err)
		}
	}
}

// rawUnits are the units as the files have them.
func rawUnits(t *testing.T, q *Queue) []Unit {
	t.Helper()
	units := make([]Unit, q.Max()-q.Min())
	for done := 0; done < len(units); {
		n, err := q.ReadRaw(units[done:], q.Min()+message.QueueOffset(done), q.Max())
		if err != nil {
			t.Fatal(err)
		}
		done += n
	}
	return units
}

// Rebuilt ext and queue files equal Apache RocketMQ's byte for byte, for any batch size and restart
// point.
func TestExtFilesMatchApache(t *testing.T) {
	for _, batch := range []int{1, 7, 1000} {
		t.Run(fmt.Sprint(batch), func(t *testing.T) {
			root := unpack(t, "ext-5.5.0", t.TempDir())
			want := map[string][]byte{}
			for _, dir := range []string{"consumequeue/ExtTopic/0", "consumequeue_ext/ExtTopic/0"} {
				entries, err := os.ReadDir(filepath.Join(root, dir))
				if err != nil {
					t.Fatal(err)
				}
				for _, e := range entries {
					name := filepath.Join(dir, e.Name())
					if want[name], err = os.ReadFile(filepath.Join(root, name)); err != nil {
						t.Fatal(err)
					}
				}
				if err := os.RemoveAll(filepath.Join(root, filepath.Dir(filepath.Dir(dir)))); err != nil {
					t.Fatal(err)
				}
			}
			set := storetest.Settings(root, asTheFixture, withExt)
			s := openTest(t, sysio.OS{}, set)
			units := dispatchedUnits(t, s, 0)
			for first := 0; first < len(units); first += batch {
				if first == 70 {
					s.abandon()
					s = openTest(t, sysio.OS{}, set)
				}
				if err := writeUnits(s.Queue("ExtTopic", 0), message.QueueOffset(first),
					units[first:min(first+batch, len(units))]...); err != nil {
					t.Fatal(err)
				}
			}
			closeTest(t, s, true)
			for name, content := range want {
				got, err := os.ReadFile(filepath.Join(root, name))
				if err != nil || !bytes.Equal(got, content) {
					t.Errorf("%s: %v, equal: %v", name, err, bytes.Equal(got, content))
				}
			}
			if len(want) != 4 {
				t.Errorf("the fixture has %d files", len(want))
			}
		})
	}
}

// Apache RocketMQ's ext files can be read and extended after any kind of shutdown.
func TestApacheExtFilesAreExtended(t *testing.T) {
	t.Parallel()
	for _, on := range []bool{false, true} {
		for _, crash := range []bool{false, true} {
			t.Run(fmt.Sprintf("on=%v/crash=%v", on, crash), func(t *testing.T) {
				root := unpack(t, "ext-5.5.0", t.TempDir())
				set := storetest.Settings(root, asTheFixture, func(s *base.Settings) { s.ExtWrite = on })
				if crash {
					if err := os.WriteFile(filepath.Join(root, datadir.AbortName), []byte("1"), 0o644); err != nil {
						t.Fatal(err)
					}
				}
				var q *Queue
				for round := range 4 {
					s := openTest(t, sysio.OS{}, set)
					if r := s.Recovery(); r.TruncatedUnits > 0 && !crash {
						t.Errorf("round %d: %+v", round, r)
					}
					mustDispatch(t, s, s.Recovery().RedispatchFrom)
					q = s.LookupQueue([]byte("ExtTopic"), 0)
					sendAll(t, s, "ExtTopic", "more", 30, true)
					if int(q.Max()) != 130+30*(round+1) {
						t.Fatalf("round %d: the queue ends at %d", round, q.Max())
					}
					checkTags(t, s, q)
					last := format.ExtPosition(rawUnits(t, q)[129].Tags)
					for i, u := range rawUnits(t, q) {
						recreated := crash && !on && i < 130 // what may not be durable is dispatched again
						if !recreated && u.Tags.IsExtAddress() != (on || i < 130) {
							t.Errorf("round %d: unit %d is %+v", round, i, u)
						}
						if i >= 130 && on {
							if pos := format.ExtPosition(u.Tags); pos != last+20 && pos != last+24 {
								t.Errorf("round %d: unit %d lies at %d, the one before it at %d", round, i, pos, last)
							}
							last = format.ExtPosition(u.Tags)
						}
					}
					if round%2 == 0 {
						closeTest(t, s, true)
					} else {
						s.abandon()
					}
				}
			})
		}
	}
}

// An ext unit with a bit map (112 bits for 32 consumers) is read correctly, and the next one is
// written after it.
func TestExtUnitsWithBitMaps(t *testing.T) {
	root := t.TempDir()
	set := storetest.Settings(root, withExt)
	s := openTest(t, sysio.OS{}, set)
	sendAll(t, s, "T", "x", 1, true)
	closeTest(t, s, true)
	path := filepath.Join(root, format.ExtDirName, "T", "0", format.FileName(0))
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	binary.BigEndian.PutUint16(content, 34)
	binary.BigEndian.PutUint16(content[18:], 14)
	copy(content[20:], "fourteen bytes")
	if err := os.WriteFile(path, content, 0o644); err != nil {
		t.Fatal(err)
	}
	s = openTest(t, sysio.OS{}, set)
	defer s.Close(true)
	sendAll(t, s, "T", "y", 60, true)
	checkTags(t, s, s.Queue("T", 0))
	if pos := format.ExtPosition(rawUnits(t, s.Queue("T", 0))[1].Tags); pos != 34 {
		t.Errorf("the second unit lies at %d", pos)
	}
}

// Corrupt ext files lose no message: tags codes are either correct or unknown. A full scan rebuilds
// them.
func TestCorruptExtFiles(t *testing.T) {
	t.Parallel()
	corruptions := map[string]func(t *testing.T, dir string){
		"all gone": func(t *testing.T, dir string) {
			if err := os.RemoveAll(dir); err != nil {
				t.Fatal(err)
			}
		},
		"one gone": func(t *testing.T, dir string) {
			if err := os.Remove(filepath.Join(dir, format.FileName(storetest.ExtFileBytes))); err != nil {
				t.Fatal(err)
			}
		},
		"last gone": func(t *testing.T, dir string) {
			if err := os.Remove(filepath.Join(dir, format.FileName(2*storetest.ExtFileBytes))); err != nil {
				t.Fatal(err)
			}
		},
		"zeros": func(t *testing.T, dir string) {
			overwrite(t, filepath.Join(dir, format.FileName(storetest.ExtFileBytes)), 100, make([]byte, 300))
		},
		"noise": func(t *testing.T, dir string) {
			overwrite(t, filepath.Join(dir, format.FileName(2*storetest.ExtFileBytes)), 7, bytes.Repeat([]byte{0xa5, 3}, 200))
		},
		"short": func(t *testing.T, dir string) {
			if err := os.Truncate(filepath.Join(dir, format.FileName(2*storetest.ExtFileBytes)), 330); err != nil {
				t.Fatal(err)
			}
		},
	}
	const count = 120
	for name, corruption := range corruptions {
		for _, scan := range []bool{false, true} {
			for _, on := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/scan=%v/on=%v", name, scan, on), func(t *testing.T) {
					root := t.TempDir()
					s := openTest(t, sysio.OS{}, storetest.Settings(root, withExt))
					sendAll(t, s, "T", "m", count, true)
					closeTest(t, s, true)
					corruption(t, filepath.Join(root, format.ExtDirName, "T", "0"))
					if scan {
						if err := os.Remove(filepath.Join(root, datadir.StateName)); err != nil {
							t.Fatal(err)
						}
					}
					set := storetest.Settings(root, func(s *base.Settings) { s.ExtWrite = on })
					for range 2 {
						s = openTest(t, sysio.OS{}, set)
						mustDispatch(t, s, s.Recovery().RedispatchFrom)
						if s.Recovery().End != s.Wrote() || s.Queue("T", 0).Max() < count {
							t.Fatalf("%+v, the queue ends at %d", s.Recovery(), s.Queue("T", 0).Max())
						}
						sendAll(t, s, "T", "more", 70, true)
						unknown := 0
						for i, u := range unitsOf(t, s.Queue("T", 0)) {
							var v message.View
							if _, err := s.ReadRecord(nil, u.Phy, &v); err != nil {
								t.Fatalf("unit %d: %v", i, err)
							}
							switch {
							case u.Tags == v.TagsCode():
							case u.Tags.IsExtAddress() && i < count:
								unknown++
							default:
								t.Errorf("unit %d is %+v, the record has tags code %d", i, u, v.TagsCode())
							}
						}
						if rebuilt := scan || on && name == "short"; rebuilt != (unknown == 0) {
							t.Errorf("%d tags codes are not known", unknown)
						}
						closeTest(t, s, true)
					}
				})
			}
		}
	}
}

// A file whose length could not be set gets it later, although a sync has opened it meanwhile.
func TestExtFileGetsItsLength(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", withExt)
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	sendAll(t, s, "T", "m", 49, true)
	second := filepath.Join(dirOf(s.set.ExtDir, q), format.FileName(storetest.ExtFileBytes))
	fsys.Inject(faultfs.Fault{Op: faultfs.OpTruncate, Path: second, Times: 1})
	sendAll(t, s, "T", "m", 2, true)
	if err := s.FlushQueues(0); err != nil {
		t.Fatal(err)
	}
	sendAll(t, s, "T", "m", 120, true)
	for _, n := range []int64{0, storetest.ExtFileBytes, 2 * storetest.ExtFileBytes} {
		if info, err := fsys.Stat(filepath.Join(dirOf(s.set.ExtDir, q), format.FileName(n))); err != nil ||
			info.Size != storetest.ExtFileBytes {
			t.Errorf("file %d: %+v, %v", n, info, err)
		}
	}
	after := fsys.Kill()
	s.abandon()
	for _, on := range []bool{false, true} { // one needs all files to be whole, the other refuses those that are not
		s = openTest(t, after, storetest.Settings("/s", func(s *base.Settings) { s.ExtWrite = on }))
		mustDispatch(t, s, s.Recovery().RedispatchFrom)
		checkTags(t, s, s.Queue("T", 0))
		if w := s.Recovery().Warnings; len(w) > 0 {
			t.Error(w)
		}
		closeTest(t, s, true)
	}
}

func overwrite(t *testing.T, path string, at int64, with []byte) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(with, at); err != nil {
		t.Fatal(err)
	}
}

// Ext files of the wrong size are refused if ext writing is enabled. Otherwise their tags codes are
// unknown.
func TestExtFilesOfAnotherSize(t *testing.T) {
	root := t.TempDir()
	s := openTest(t, sysio.OS{}, storetest.Settings(root, withExt))
	sendAll(t, s, "T", "m", 120, true)
	closeTest(t, s, true)
	other := func(s *base.Settings) { s.ExtFileBytes = 2048 }
	if _, err := open(sysio.OS{}, storetest.Settings(root, other, withExt), quietLogger(), nowMillis, nil); !errors.Is(err, ErrRefused) ||
		!strings.Contains(fmt.Sprint(err), "mappedFileSizeConsumeQueueExt") {
		t.Fatalf("open: %v", err)
	}
	s = openTest(t, sysio.OS{}, storetest.Settings(root, other))
	for i, u := range unitsOf(t, s.Queue("T", 0)) {
		if !u.Tags.IsExtAddress() {
			t.Errorf("unit %d: tags code %d", i, u.Tags)
		}
	}
	closeTest(t, s, true)
	s = openTest(t, sysio.OS{}, storetest.Settings(root))
	defer s.Close(true)
	checkTags(t, s, s.Queue("T", 0))
}

// After a failed ext write the unit keeps its tags code, except on a full disk, where the append is
// retried and overwrites the remains.
func TestFailedExtWrites(t *testing.T) {
	fsys := faultfs.New()
	s := openTest(t, fsys, storetest.Settings("/s", withExt))
	defer s.Close(false)
	q := s.Queue("T", 0)
	next := message.PhyOffset(0)
	appendOne := func() error {
		send(t, s, q, "x")
		u := dispatchedUnits(t, s, next)[0]
		next += message.PhyOffset(u.Size)
		return writeUnits(q, q.Max(), u)
	}
	must := func() {
		t.Helper()
		if err := appendOne(); err != nil {
			t.Fatal(err)
		}
	}
	must()
	fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue_ext/*/*/*", Times: 1, Err: syscall.EIO})
	must()
	must()
	fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue_ext/*/*/*", Times: 1, Err: syscall.ENOSPC})
	if err := appendOne(); !errors.Is(err, ErrDiskFull) {
		t.Fatalf("a full disk: %v", err)
	}
	fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/s/consumequeue/*/*/*", Times: 1, Err: syscall.EIO})
	if err := q.WritePending(); !errors.Is(err, ErrWriteFailed) {
		t.Fatalf("a failed write of the queue: %v", err)
	}
	must()
	var at []int64
	for _, u := range rawUnits(t, q) {
		if u.Tags.IsExtAddress() {
			at = append(at, format.ExtPosition(u.Tags))
		} else {
			at = append(at, -1)
		}
	}
	if fmt.Sprint(at) != "[0 -1 20 40 60]" {
		t.Errorf("the units name %v", at)
	}
	checkTags(t, s, q)
}

// Ext units are synced before the units that point to them, and their directories before the next
// checkpoint.
func TestExtUnitsAreSyncedFirst(t *testing.T) {
	fsys := faultfs.New()
	s := openTest(t, fsys, storetest.Settings("/s", withExt))
	sendAll(t, s, "T", strings.Repeat("m", 1500), 60, true)
	var synced []string
	fsys.Observe(func(e faultfs.Event) {
		if e.Op&(faultfs.OpDatasync|faultfs.OpSync) != 0 && e.Done {
			synced = append(synced, strings.TrimPrefix(filepath.Dir(filepath.Dir(filepath.Dir(e.Path))), "/s/"))
		}
	})
	if err := s.FlushQueues(0); err != nil {
		t.Fatal(err)
	}
	fsys.Observe(nil)
	if got := strings.Join(synced, " "); got != "consumequeue_ext consumequeue_ext consumequeue" {
		t.Errorf("synced: %s", got)
	}
	if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
		t.Fatal(err)
	}
	last := newestRecord(s)
	if err := s.SaveCheckpoint(last.StoreTimestamp, last.PhyOffset); err != nil {
		t.Fatal(err)
	}
	next := fsys.PowerCut(nil)
	s.abandon()
	s = openTest(t, next, storetest.Settings("/s", withExt))
	defer s.Close(false)
	if s.Queue("T", 0).Max() < 30 { // those of the first file of the log
		t.Errorf("the queue ends at %d", s.Queue("T", 0).Max())
	}
	checkTags(t, s, s.Queue("T", 0))
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	checkTags(t, s, s.Queue("T", 0))

	// A failed ext sync freezes the checkpoint.
	sendAll(t, s, "T", "m", 5, true)
	next.Inject(faultfs.Fault{Op: faultfs.OpDatasync, Path: "/s/consumequeue_ext/*/*/*", Times: 1})
	if err := s.FlushQueues(0); err == nil {
		t.Error("the flush succeeds")
	}
	if err := s.SaveCheckpoint(1, 1); !errors.Is(err, ErrSyncFailed) {
		t.Errorf("the checkpoint after that: %v", err)
	}
}

// Retention deletes only unreferenced ext files.
func TestRetentionDeletesExtFiles(t *testing.T) {
	a := newAged(t, withPwrite, withExt, func(s *base.Settings) { s.ExtFileBytes = 10*format.ExtUnitBytes + 4 })
	a.fill(4)
	before, err := extStarts(a.s, a.s.Queue("T", 0))
	if err != nil {
		t.Fatal(err)
	}
	a.now.Add((100 * time.Hour).Milliseconds())
	a.s.cleaner.manual.Store(1)
	a.pass(0)
	q := a.s.Queue("T", 0)
	after, err := extStarts(a.s, q)
	if err != nil {
		t.Fatal(err)
	}
	first := format.ExtPosition(rawUnits(t, q)[0].Tags)
	if q.Min() == 0 || len(after) >= len(before) || after[0] != first-first%a.set.ExtFileBytes {
		t.Errorf("the queue begins at %d, its ext files at %d of which %d are left, of %d", q.Min(), after[0], len(after), len(before))
	}
	checkTags(t, a.s, q)
	if files, _ := a.fsys.Open(); files > 200 {
		t.Errorf("%d files are open", files)
	}
	// That also holds for a fully expired queue.
	a.s.Close(true)
	a.open()
	sendAll(t, a.s, "T", "more", 1, true)
	checkTags(t, a.s, a.s.Queue("T", 0))
}

// Deleting a topic deletes its ext files, even if a power loss restores only those.
func TestDeletedTopicsTakeTheirExtFiles(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", withExt)
	s := openTest(t, fsys, set)
	sendAll(t, s, "T", "m", 70, true)
	sendAll(t, s, "Kept", "m", 70, true)
	old, err := sysio.ReadFile(fsys, "/s/consumequeue_ext/T/0/"+format.FileName(0))
	if err != nil {
		t.Fatal(err)
	}
	if err := s.DeleteTopic("T"); err != nil {
		t.Fatal(err)
	}
	expectNoDir(t, fsys, "/s/consumequeue_ext/T")
	expectNoDir(t, fsys, "/s/consumequeue/T")
	closeTest(t, s, false)
	if err := fsys.MkdirAll("/s/consumequeue_ext/T/0", 0o755); err != nil {
		t.Fatal(err)
	}
	if err := sysio.AtomicWriteFile(fsys, "/s/consumequeue_ext/T/0/"+format.FileName(0), old, false); err != nil {
		t.Fatal(err)
	}
	s = openTest(t, fsys, set)
	defer s.Close(false)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	expectNoDir(t, fsys, "/s/consumequeue_ext/T/0")
	sendAll(t, s, "T", "new", 3, true)
	expectBodies(t, s, "T", "new0", "new1", "new2")
	if pos := format.ExtPosition(rawUnits(t, s.Queue("T", 0))[0].Tags); pos != 0 {
		t.Errorf("the new topic's first ext unit lies at %d", pos)
	}
	for _, topic := range []string{"T", "Kept"} {
		checkTags(t, s, s.Queue(topic, 0))
	}
}

// The limit is not zero because sync.Pool drops items under the race detector.
func TestExtUnitsAllocateNothing(t *testing.T) {
	eachWriteMode(t, func(t *testing.T, form func(*base.Settings)) {
		s := openTest(t, sysio.OS{}, storetest.Settings(t.TempDir(), form, withExt, func(s *base.Settings) {
			s.ExtFileBytes, s.QueueFileBytes = 1<<20, format.UnitBytes<<16
		}))
		defer s.Close(true)
		sendAll(t, s, "T", "m", 64, false)
		units := dispatchedUnits(t, s, 0)
		q, next := s.Queue("T", 0), message.QueueOffset(0)
		step := func() {
			if err := q.AppendUnits(next, units); err != nil {
				t.Fatal(err)
			}
			next += 64
		}
		for range 70 { // until the ring has its size
			step()
		}
		if n := testing.AllocsPerRun(100, step); n >= 8 {
			t.Errorf("AppendUnits allocates %.1f times", n)
		}
		if n := testing.AllocsPerRun(100, func() {
			if _, err := q.ReadUnits(units, 64); err != nil {
				t.Fatal(err)
			}
		}); n >= 8 {
			t.Errorf("ReadUnits allocates %.1f times", n)
		}
		if units[5].Tags != message.TagsCodeOf([]byte("TagA")) {
			t.Errorf("%+v", units[5])
		}
	})
}

// extStarts lists the start offsets of the ext files of q.
func extStarts(s *Store, q *Queue) (starts []int64, err error) {
	entries, err := s.fsys.ReadDir(dirOf(s.set.ExtDir, q))
	for _, e := range entries {
		if start, ok := format.ParseFileName(e.Name); ok {
			starts = append(starts, start)
		}
	}
	return starts, err
}
