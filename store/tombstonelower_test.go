package store

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// Another broker truncates the log before a tombstone and appends again. The new records of the
// topic are visible and the deleted ones are not.
func TestLogTruncatedBeforeTombstone(t *testing.T) {
	for name, c := range map[string]struct {
		cutBytes, appended, size int
		queuesGone               bool
	}{
		"not as far":                      {4000, 3, 10, false},
		"farther":                         {4000, 9, 3000, false},
		"from a file before, not as far":  {100_000, 5, 3000, false},
		"from a file before, and farther": {100_000, 50, 3000, false},
		"farther, and no queues":          {4000, 9, 3000, true},
		"nothing appended":                {4000, 0, 0, false},
	} {
		for _, again := range []bool{false, true} { // whether other records precede the new ones
			t.Run(fmt.Sprint(name, again), func(t *testing.T) {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				s := openTest(t, fsys, set)
				sendAll(t, s, "T", strings.Repeat("o", 500), 30, true)
				sendAll(t, s, "Other", strings.Repeat("x", 3000), 50, true)
				sendAll(t, s, "T", strings.Repeat("o", 500), 30, true)
				if err := s.DeleteTopic("T"); err != nil {
					t.Fatal(err)
				}
				mark := s.Wrote()
				closeTest(t, s, true)
				list, err := sysio.ReadFile(fsys, filepath.Join(set.Root, datadir.TombstonesName))
				if err != nil {
					t.Fatal(err)
				}

				// Simulate the other broker with tombstones that hide none of its appends.
				cut := cutBelow(t, fsys, set, mark-message.PhyOffset(c.cutBytes))
				rewrite := func(text string) {
					if err := sysio.AtomicWriteFile(fsys, filepath.Join(set.Root, datadir.TombstonesName),
						[]byte(datadir.TombstonesChecksum([]byte(text))+"\n"+text), false); err != nil {
						t.Fatal(err)
					}
					if err := fsys.Remove(filepath.Join(set.Root, datadir.StateName)); err != nil {
						t.Fatal(err)
					}
				}
				rewrite(fmt.Sprintf("%d T\n", cut))
				later := func() message.Millis { return nowMillis() + 60_000 }
				s, err = open(fsys, set, quietLogger(), later, nil)
				if err != nil {
					t.Fatal(err)
				}
				if s.Wrote() != cut {
					t.Fatalf("the log ends at %d, want %d", s.Wrote(), cut)
				}
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				if again {
					sendAll(t, s, "Other", "y", 1, true)
				}
				body := strings.Repeat("n", c.size)
				sendAll(t, s, "T", body, c.appended, true)
				var want []string
				for i := range c.appended {
					want = append(want, fmt.Sprint(body, i))
				}
				expectBodies(t, s, "T", want...)
				closeTest(t, s, true)
				rewrite(string(list))
				if c.queuesGone {
					if err := removeAll(fsys, set.QueueDir); err != nil {
						t.Fatal(err)
					}
				}

				for round := range 3 {
					s, err = open(fsys, set, quietLogger(), later, nil)
					if err != nil {
						t.Fatal(err)
					}
					mustDispatch(t, s, 0)
					expectBodies(t, s, "T", want...)
					sendAll(t, s, "T", fmt.Sprint("round", round, "-"), 1, true)
					want = append(want, fmt.Sprint("round", round, "-0"))
					expectBodies(t, s, "T", want...)
					if round == 1 {
						next := fsys.Kill()
						s.abandon()
						fsys = next
					} else {
						closeTest(t, s, true)
					}
				}
			})
		}
	}
}

// cutBelow makes the log end with the record before at, and returns its end.
func cutBelow(t *testing.T, fsys *faultfs.FS, set base.Settings, at message.PhyOffset) message.PhyOffset {
	t.Helper()
	for start := int64(0); ; start += storetest.SegmentBytes {
		path := format.DataPath(set.LogDir, start)
		log, err := sysio.ReadFile(fsys, path)
		if err != nil {
			t.Fatal(err)
		}
		for pos := 0; ; {
			var v message.View
			if err := message.ParseView(log[pos:], &v); err != nil {
				break
			}
			if message.PhyOffset(start+int64(pos)+int64(v.Size)) > at {
				writeRaw(t, fsys, path, int64(pos), make([]byte, storetest.SegmentBytes-pos))
				for next := start + storetest.SegmentBytes; ; next += storetest.SegmentBytes {
					if err := fsys.Remove(format.DataPath(set.LogDir, next)); err != nil {
						return message.PhyOffset(start) + message.PhyOffset(pos)
					}
				}
			}
			pos += int(v.Size)
		}
	}
}
