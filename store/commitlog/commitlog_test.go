package commitlog

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// Files that leave the hot window are unmapped once no reader pins them, and then read with pread.
// Unsynced files stay mapped.
func TestHotWindowMovesOn(t *testing.T) {
	fsys := faultfs.New()
	l := openLog(t, fsys, storetest.Settings("/s"))
	q := new(Sequence)
	var sent []message.PhyOffset
	for l.Wrote() < 20*storetest.SegmentBytes {
		sent = append(sent, appendBody(t, l, q, strings.Repeat("x", 1000)))
	}
	const hot = 3 * storetest.SegmentBytes
	var pins Pins
	defer pins.Release()
	l.Tick(hot)
	if l.Slice(&pins, 0, 10) == nil || l.files.Load().files[0].view.Load() == nil {
		t.Fatal("a file that is not synced was unmapped")
	}
	if _, err := l.Sync(l.Wrote()); err != nil {
		t.Fatal(err)
	}
	old := l.Slice(&pins, 100, 50)
	copied := string(old)
	for range 100 {
		l.Tick(hot)
	}
	if l.IsHot(0) || l.Slice(new(Pins), 0, 10) != nil {
		t.Fatal("an old offset is reported as hot")
	}
	if n := len(l.retired); n != 1 || string(old) != copied { // would be SIGSEGV on a real file
		t.Fatalf("%d old files are mapped, want only the pinned file, with its bytes", n)
	}
	pins.Release()
	l.Tick(hot)
	if n := len(l.retired); n != 0 {
		t.Errorf("%d files still wait to be unmapped", n)
	}
	if !l.IsHot(l.Wrote()-hot/2) || l.Slice(&pins, l.Wrote()-hot/2, 10) == nil {
		t.Error("a new position is not hot")
	}
	for _, phy := range sent {
		if _, err := l.ReadRecord(nil, phy, new(message.View)); err != nil {
			t.Fatalf("record at %d: %v", phy, err)
		}
	}
	if got := l.Slice(&pins, l.Wrote()-10, 10); got == nil {
		t.Error("the newest bytes are not mapped")
	}
}

// A file left by a failed create is recreated. If shutdown cannot delete it, the preceding files
// stay too, so that the log has no gap.
func TestLeftoverOfFailedCreate(t *testing.T) {
	for _, removable := range []bool{true, false} {
		t.Run(fmt.Sprint(removable), func(t *testing.T) {
			fsys := faultfs.New()
			set := storetest.Settings("/s")
			l := openLog(t, fsys, set)
			l.alloc.loops.Stop()
			orphan := l.files.Load().last().end()
			path := "/s/commitlog/" + format.FileName(int64(orphan))
			unmap := fsys.Inject(faultfs.Fault{Op: faultfs.OpMap | faultfs.OpRemove, Path: path})
			if _, err := l.alloc.create(orphan); err == nil {
				t.Fatal("no error")
			}
			unmap()
			if removable {
				if f, err := l.alloc.create(orphan); err != nil || f.start != orphan {
					t.Fatalf("second create: %v", err)
				}
			} else {
				defer fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove, Path: path})()
				if err := l.DropUnused(); err == nil {
					t.Fatal("no error")
				}
			}
			_, err := datadir.Inspect(fsys.Kill(), set)
			l.alloc = newAllocator(l) // the cleanup stops it again
			l.alloc.loops.Go(l.alloc.run)
			if err != nil {
				t.Errorf("the next start refuses the directory: %v", err)
			}
		})
	}
}
