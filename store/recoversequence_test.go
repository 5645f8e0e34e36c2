package store

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// The sequence check detects a corrupt header. The record is hidden, its offset stays reserved and
// no other record moves, with or without existing units. A slightly higher offset is not among the
// cases, because such a record is served as shifted; see TestRebuiltQueueHasApachesOffsets.
func TestCorruptHeaderLosesOnlyItsRecord(t *testing.T) {
	const queueID, queueOffset, topic = 12, 20, 88 + 4 + 1 // where the fields are in a record with a body of 4 bytes
	number := func(n int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }
	for name, c := range map[string]struct {
		record int // of 40 of the queue
		at     int64
		bytes  []byte
		alone  bool // found without units, too
	}{
		"an offset before":                 {10, queueOffset, number(3), true},
		"an offset just before":            {10, queueOffset, number(9), true},
		"an offset far beyond":             {10, queueOffset, number(1 << 40), true},
		"a negative offset":                {10, queueOffset, number(-2), true},
		"the first record's offset":        {0, queueOffset, number(-5), false},
		"the first record's offset beyond": {0, queueOffset, number(1 << 21), false},
		"the last record's offset":         {39, queueOffset, number(3), false},
		"the last record's offset beyond":  {39, queueOffset, number(1 << 21), false},
		"another queue":                    {10, queueID, []byte{0, 0, 0, 1}, false},
		"another queue, after its end":     {30, queueID, []byte{0, 0, 0, 1}, true},
		"a queue that is not there":        {10, queueID, []byte{0, 0, 9, 0}, false},
		"another topic":                    {10, topic, []byte("Q"), false},
	} {
		for _, form := range []string{"with units", "without units", "after a crash"} {
			if form == "without units" && !c.alone {
				continue
			}
			t.Run(name+" "+form, func(t *testing.T) {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				s := openTest(t, fsys, set)
				want := map[messageKey]message.PhyOffset{}
				var corrupted message.PhyOffset
				for n := range 40 {
					for id := range message.QueueID(2) {
						if id == 1 && n%2 == 1 {
							continue
						}
						m := send(t, s, s.Queue("T", id), "body")
						if id == 0 && n == c.record {
							corrupted = m.PhyOffset
							continue
						}
						want[messageKey{"T", id, m.QueueOffset}] = m.PhyOffset
					}
				}
				mustDispatch(t, s, 0)
				closeTest(t, s, true)
				f, err := fsys.OpenFile(format.DataPath(set.LogDir, 0), os.O_RDWR, 0)
				if err == nil {
					_, err = f.WriteAt(c.bytes, int64(corrupted)+c.at)
					err = errors.Join(err, f.Close(), fsys.Remove(filepath.Join(set.Root, datadir.StateName)))
				}
				for _, id := range []string{"0", "1"} {
					if form == "without units" {
						err = errors.Join(err, fsys.Remove(filepath.Join(set.QueueDir, "T", id, format.FileName(0))))
					}
				}
				if form == "after a crash" {
					err = errors.Join(err, base.WriteSynced(fsys, filepath.Join(set.Root, datadir.AbortName), "1"))
				}
				if err != nil {
					t.Fatal(err)
				}
				for round := range 4 {
					s := openTest(t, fsys, set)
					r := s.Recovery()
					if len(r.Corrupt) != 1 || r.Corrupt[0].Phy != corrupted || !r.Corrupt[0].Kind.InHeader() ||
						!strings.Contains(r.Corrupt[0].Reason, "corrupt header") {
						t.Errorf("round %d: corrupt ranges %v, the record is at %d", round, r.Corrupt, corrupted)
					}
					mustDispatch(t, s, r.RedispatchFrom)
					got := served(t, s)
					checkServed(t, round, got, want)
					switch round {
					case 1:
						s.abandon()
						continue
					case 2:
						if m := send(t, s, s.Queue("T", 0), "next"); m.QueueOffset != 40 {
							t.Errorf("the next message got offset %d", m.QueueOffset)
						} else {
							want[messageKey{"T", 0, 40}] = m.PhyOffset
						}
						mustDispatch(t, s, r.RedispatchFrom)
					}
					closeTest(t, s, true)
					if round == 2 { // force a full scan that relies on the saved ranges
						st, err := datadir.ReadState(fsys, set.Root)
						if err != nil {
							t.Fatal(err)
						}
						st.Running, st.Run = true, 0
						if err := base.WriteSynced(fsys, filepath.Join(set.Root, datadir.StateName), string(st.Encode())); err != nil {
							t.Fatal(err)
						}
					}
				}
			})
		}
	}
}
