package store

import (
	"fmt"
	"maps"
	"path/filepath"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// The page of the first log file that these tests erase.
const (
	lostPageFrom = message.PhyOffset(8192)
	lostPageEnd  = message.PhyOffset(12288)
)

// namedCorruption removes some of the references to the records after the lost page.
var namedCorruption = map[string]func(t *testing.T, fsys *faultfs.FS){
	"units before a hole and after it": func(t *testing.T, fsys *faultfs.FS) {},
	"units after a hole, no index": func(t *testing.T, fsys *faultfs.FS) {
		zeroUnits(t, fsys, 31, 16) // only the page's own, so that the next records stay referenced
		removeDir(t, fsys, format.IndexDirName)
	},
	"units after a hole": func(t *testing.T, fsys *faultfs.FS) { zeroUnits(t, fsys, 31, 18) },
	"index items only":   func(t *testing.T, fsys *faultfs.FS) { removeDir(t, fsys, format.QueueDirName) },
}

func zeroUnits(t *testing.T, fsys *faultfs.FS, from, n int64) {
	writeRaw(t, fsys, filepath.Join(memoryRoot, format.QueueDirName, "FixA", "0", format.FileName(0)), from*format.UnitBytes,
		make([]byte, n*format.UnitBytes))
}

func removeDir(t *testing.T, fsys *faultfs.FS, dir string) {
	t.Helper()
	if err := removeAll(fsys, filepath.Join(memoryRoot, dir)); err != nil {
		t.Fatal(err)
	}
}

// loseAPage returns the corrupted fixture and the messages that remain readable.
func loseAPage(t *testing.T, whole *faultfs.FS, name string, crashed bool) (*faultfs.FS, map[messageKey]message.PhyOffset) {
	t.Helper()
	fsys := whole.Kill()
	writeRaw(t, fsys, filepath.Join(memoryRoot, "commitlog", format.FileName(0)), int64(lostPageFrom),
		make([]byte, lostPageEnd-lostPageFrom))
	namedCorruption[name](t, fsys)
	if crashed {
		if err := base.WriteSynced(fsys, filepath.Join(memoryRoot, datadir.AbortName), "1"); err != nil {
			t.Fatal(err)
		}
	}
	want := readExpectation(t, "clean-5.5.0").messages()
	last := message.PhyOffset(0) // record before the page, which reaches into it
	for _, phy := range want {
		if phy < lostPageFrom {
			last = max(last, phy)
		}
	}
	maps.DeleteFunc(want, func(_ messageKey, phy message.PhyOffset) bool { return phy >= last && phy < lostPageEnd })
	return fsys, want
}

// A lost page loses only its own records, whichever references survive. No offset shifts and later
// starts agree.
func TestRecordsAfterLostPageAreServed(t *testing.T) {
	whole := inMemory(t, unpack(t, "clean-5.5.0", t.TempDir()))
	for name := range namedCorruption {
		for _, crashed := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/crashed=%v", name, crashed), func(t *testing.T) {
				fsys, want := loseAPage(t, whole, name, crashed)
				set := storetest.Settings(memoryRoot, withIndex(200, 1000))
				for round := range 3 {
					s := openTest(t, fsys, set)
					r := s.Recovery()
					mustDispatch(t, s, r.RedispatchFrom)
					if got := served(t, s); !maps.Equal(got, want) {
						for at, phy := range want {
							if got[at] != phy {
								t.Errorf("round %d: %v at %d is not served", round, at, phy)
							}
						}
						t.Fatalf("round %d: %d messages are served, want %d; %+v", round, len(got), len(want), r)
					}
					if s.Wrote() != 491911 || r.TruncatedBytes != 0 || r.CorruptCount == 0 || r.CorruptCount != int64(len(r.Corrupt)) {
						t.Errorf("round %d: end %d, report %+v", round, s.Wrote(), r)
					}
					if round == 1 {
						s.abandon()
					} else {
						closeTest(t, s, true)
					}
				}
			})
		}
	}
}

// An interrupted recovery does not lose the records after the page.
func TestResyncSurvivesInterruption(t *testing.T) {
	t.Parallel()
	whole := inMemory(t, unpack(t, "clean-5.5.0", t.TempDir()))
	set := storetest.Settings(memoryRoot, withIndex(200, 1000))
	for name := range namedCorruption {
		for _, crashed := range []bool{false, true} {
			corrupt, want := loseAPage(t, whole, name, crashed)
			interrupted := 0
			step := testutil.Scale(19, 1)
			for after := 0; ; after += step {
				fsys := corrupt.Kill()
				fsys.Inject(faultfs.Fault{Op: faultfs.OpPunch | faultfs.OpRemove | faultfs.OpDatasync | faultfs.OpWrite |
					faultfs.OpRename, After: after})
				s, err := open(fsys, set, quietLogger(), nowMillis, nil)
				if err == nil {
					s.abandon()
					break
				}
				interrupted++
				again := fsys.Kill()
				s = openTest(t, again, set)
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				if got := served(t, s); !maps.Equal(got, want) || s.Wrote() != 491911 {
					t.Errorf("%s, crashed %v: after a start that ended at its change %d %d messages are served, want %d",
						name, crashed, after, len(got), len(want))
				}
				s.abandon()
			}
			if interrupted == 0 {
				t.Errorf("%s, crashed %v: no start was interrupted", name, crashed)
			}
		}
	}
}

// A reference is rejected unless it points to the start of a valid record with the right key and
// offset.
func TestUnorderedRefsAreValidated(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s", withIndex(20, 100))
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	send(t, s, q, "kept")
	forged := make([]byte, 400)
	at := s.Wrote() + 1000
	rec := newMessage(q, "forged").Record
	rec.PhyOffset, rec.QueueOffset, rec.StoreTimestamp = at, 1, 1
	size := rec.EncodeTo(forged)
	lost := send(t, s, q, "its header is lost")
	end := s.Wrote()
	image := fsys.Kill()
	s.abandon()
	log := filepath.Join("/s/commitlog", format.FileName(0))
	writeRaw(t, image, log, int64(lost.PhyOffset), make([]byte, lost.Size()))
	writeRaw(t, image, log, int64(at), forged[:size])

	name := func(change func(it *format.IndexItem, record []byte)) (message.PhyOffset, RecoveryReport) {
		fsys := image.Kill()
		var x index.KeyHasher
		it := format.IndexItem{Hash: x.Hashes(&IndexRecord{Topic: rec.Topic, Properties: rec.Properties})[0], Phy: at}
		record := append([]byte(nil), forged[:size]...)
		change(&it, record)
		writeRaw(t, fsys, log, int64(at), record)
		file := make([]byte, set.Index.FileBytes())
		header := format.IndexHeader{BeginTime: 1, EndTime: 1, BeginPhy: 0, EndPhy: it.Phy, Count: 2}
		header.Encode(file)
		it.Encode(file[set.Index.ItemAt(1):])
		if err := fsys.MkdirAll(set.IndexDir, 0o755); err != nil {
			t.Fatal(err)
		}
		if err := base.WriteSynced(fsys, filepath.Join(set.IndexDir, "20260101000000000"), string(file)); err != nil {
			t.Fatal(err)
		}
		s := openTest(t, fsys, set)
		defer s.abandon()
		return s.Wrote(), s.Recovery()
	}
	if got, r := name(func(*format.IndexItem, []byte) {}); got != at+message.PhyOffset(size) || r.CorruptCount != 1 {
		t.Errorf("the log ends at %d: what an index item names was not found; %+v", got, r)
	}
	for what, change := range map[string]func(it *format.IndexItem, record []byte){
		"another key":      func(it *format.IndexItem, _ []byte) { it.Hash++ },
		"another place":    func(_ *format.IndexItem, record []byte) { record[35] ^= 1 },
		"a corrupt body":   func(_ *format.IndexItem, record []byte) { record[88] ^= 1 },
		"not its start":    func(it *format.IndexItem, _ []byte) { it.Phy++ },
		"after the log":    func(it *format.IndexItem, _ []byte) { it.Phy += storetest.SegmentBytes },
		"before the log":   func(it *format.IndexItem, _ []byte) { it.Phy = -5 },
		"before the place": func(it *format.IndexItem, _ []byte) { it.Phy = 0 },
	} {
		if got, r := name(change); got != lost.PhyOffset || r.TruncatedBytes == 0 || r.CorruptCount != 0 {
			t.Errorf("%s: the log ends at %d, want %d (of %d); %+v", what, got, lost.PhyOffset, end, r)
		}
	}
}
