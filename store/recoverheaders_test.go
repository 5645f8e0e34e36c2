package store

import (
	"errors"
	"fmt"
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

// Corrupts each header byte from QUEUEID to BORNTIMESTAMP, in the first, a middle and the last
// record of a queue. In every recovery mode the other messages keep their offsets and no offset is
// reused. The record is either served at its true offset or hidden, logged once and counted.
func TestCorruptionOfEachHeaderByte(t *testing.T) {
	t.Parallel()
	for form, leave := range map[string]func(*testing.T, *faultfs.FS, base.Settings, *Store) *faultfs.FS{
		"clean without state": func(t *testing.T, fsys *faultfs.FS, set base.Settings, s *Store) *faultfs.FS {
			closeTest(t, s, true)
			forgetState(t, fsys, set)
			return fsys
		},
		"killed": func(t *testing.T, fsys *faultfs.FS, set base.Settings, s *Store) *faultfs.FS {
			return killed(fsys, s)
		},
		"killed without state": func(t *testing.T, fsys *faultfs.FS, set base.Settings, s *Store) *faultfs.FS {
			fsys = killed(fsys, s)
			forgetState(t, fsys, set)
			return fsys
		},
		"another boot": func(t *testing.T, fsys *faultfs.FS, set base.Settings, s *Store) *faultfs.FS {
			fsys = killed(fsys, s)
			anotherBoot(t, fsys, set)
			return fsys
		},
	} {
		for _, hit := range []messageKey{{"T", 0, 0}, {"T", 0, 10}, {"T", 0, 39}, {"U", 0, 5}} {
			for at := int64(12); at < 48; at++ {
				for _, mask := range []byte{0x10, 0x04, 0x01} {
					isSampled := (at+int64(mask))%testutil.Scale[int64](11, 1) == 0
					raisesOffsetBy16 := at == queueOffsetLastByte && mask == 0x10
					if !isSampled && !raisesOffsetBy16 {
						continue
					}
					if hit.topic == "U" && (at >= 28 && at < format.PhyFieldEnd || at == 39 && mask == 0x10) {
						continue // an unparsable last record is a torn tail
					}
					t.Run(fmt.Sprintf("%s/%v/byte %d^%#x", form, hit, at, mask), func(t *testing.T) {
						flipHeaderByte(t, leave, hit, at, mask)
					})
				}
			}
		}
	}
}

// queueOffsetLastByte is the position of the lowest byte of QUEUEOFFSET in a record.
const queueOffsetLastByte = 27

// flippedOffset returns the queue offset that a record claims once its byte at is flipped by mask.
func flippedOffset(offset message.QueueOffset, at int64, mask byte) message.QueueOffset {
	if at > queueOffsetLastByte || at <= queueOffsetLastByte-8 {
		return offset
	}
	return offset ^ message.QueueOffset(mask)<<(8*(queueOffsetLastByte-at))
}

func flipHeaderByte(
	t *testing.T, leave func(*testing.T, *faultfs.FS, base.Settings, *Store) *faultfs.FS, hit messageKey, at int64, mask byte,
) {
	fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
	s := openTest(t, fsys, set)
	want, next := map[messageKey]message.PhyOffset{}, map[messageKey]message.QueueOffset{}
	add := func(topic string, id message.QueueID) {
		m := send(t, s, s.Queue(topic, id), "body")
		want[messageKey{topic, id, m.QueueOffset}] = m.PhyOffset
		next[messageKey{topic, id, 0}] = m.QueueOffset + 1
	}
	for n := range 40 {
		add("T", 0)
		if n%2 == 0 {
			add("T", 1)
		}
		if n%8 == 0 {
			add("U", 0)
		}
	}
	add("U", 0) // the last record of the log
	mustDispatch(t, s, 0)
	fsys = leave(t, fsys, set, s)
	corrupted := want[hit]
	flip(t, fsys, format.DataPath(set.LogDir, 0), int64(corrupted)+at, mask)
	delete(want, hit)
	// A store without a state file may be from Apache RocketMQ. If the last record of a queue looks
	// shifted there, the queue continues after the claimed offset, which may have been committed.
	state, err := datadir.ReadState(fsys, set.Root)
	if err != nil {
		t.Fatal(err)
	}
	queue := messageKey{hit.topic, hit.id, 0}
	claimed := flippedOffset(hit.offset, at, mask)
	endsShifted := hit.offset+1 == next[queue] && format.IsShifted(hit.offset, claimed)
	if state == nil && endsShifted {
		next[queue] = claimed + 1
	}
	var before bool
	for round := range 3 {
		var lines testutil.Log
		s := openLogged(t, fsys, set, &lines)
		r := s.Recovery()
		mustDispatch(t, s, r.RedispatchFrom)
		got := served(t, s)
		phy, shown := got[hit]
		delete(got, hit)
		checkServed(t, round, got, want)
		logged := strings.Count(lines.String(), "skipping corrupt log range")
		switch {
		case shown && phy != corrupted:
			t.Errorf("round %d: the place serves %d", round, phy)
		case shown && (logged > 0 || r.CorruptCount > 0):
			t.Errorf("round %d: it is served, and called corrupt:\n%s", round, lines.String())
		case !shown && (r.CorruptCount != 1 || round == 0 && logged != 1):
			t.Errorf("round %d: %d corrupt ranges, %d lines:\n%s", round, r.CorruptCount, logged, lines.String())
		case round > 0 && shown != before:
			t.Errorf("round %d: served %v, before %v", round, shown, before)
		}
		before = shown
		switch round {
		case 0:
			fsys = killed(fsys, s)
			continue
		case 2:
			for q, offset := range next {
				if m := send(t, s, s.Queue(q.topic, q.id), "next"); m.QueueOffset != offset {
					t.Errorf("%s-%d: the next message got offset %d, want %d", q.topic, q.id, m.QueueOffset, offset)
				}
			}
		}
		closeTest(t, s, true)
	}
}

func killed(fsys *faultfs.FS, s *Store) *faultfs.FS {
	next := fsys.Kill()
	s.abandon()
	return next
}

func forgetState(t *testing.T, fsys *faultfs.FS, set base.Settings) {
	t.Helper()
	if err := fsys.Remove(filepath.Join(set.Root, datadir.StateName)); err != nil {
		t.Fatal(err)
	}
}

// anotherBoot simulates a reboot that lost no data.
func anotherBoot(t *testing.T, fsys *faultfs.FS, set base.Settings) {
	t.Helper()
	st, err := datadir.ReadState(fsys, set.Root)
	if err != nil || st == nil {
		t.Fatal(err)
	}
	st.Boot = "another boot"
	if err := base.WriteSynced(fsys, filepath.Join(set.Root, datadir.StateName), string(st.Encode())); err != nil {
		t.Fatal(err)
	}
}

func flip(t *testing.T, fsys *faultfs.FS, path string, at int64, mask byte) {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 1)
	if _, err = f.ReadAt(b, at); err == nil {
		b[0] ^= mask
		_, err = f.WriteAt(b, at)
	}
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
}

// A renamed queue directory has wrong units but valid records. It is rebuilt and no record is
// reported as corrupt.
func TestRenamedQueueIsRebuilt(t *testing.T) {
	for _, to := range []string{"T/7", "W/0", "T/1"} {
		for form, leave := range map[string]func(s *Store, root string) error{
			"clean": func(s *Store, root string) error { return s.Close(true) },
			"without state": func(s *Store, root string) error {
				return errors.Join(s.Close(true), os.Remove(filepath.Join(root, datadir.StateName)))
			},
			"killed": func(s *Store, root string) error { s.abandon(); return nil },
		} {
			t.Run(to+"/"+form, func(t *testing.T) {
				root := t.TempDir()
				set := storetest.Settings(root)
				s := openTest(t, sysio.OS{}, set)
				for n := range 60 {
					send(t, s, s.Queue("T", 0), "body")
					if n%2 == 0 {
						send(t, s, s.Queue("T", 1), "body")
					}
				}
				mustDispatch(t, s, 0)
				want := served(t, s)
				if err := leave(s, root); err != nil {
					t.Fatal(err)
				}
				path := filepath.Join(set.QueueDir, filepath.FromSlash(to))
				if err := errors.Join(os.RemoveAll(path), os.MkdirAll(filepath.Dir(path), 0o755),
					os.Rename(filepath.Join(set.QueueDir, "T", "0"), path)); err != nil {
					t.Fatal(err)
				}
				s = openTest(t, sysio.OS{}, set)
				defer s.Close(false)
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				got := served(t, s)
				if form == "killed" { // readers detect the unclaimed units
					maps.DeleteFunc(got, func(at messageKey, _ message.PhyOffset) bool {
						return fmt.Sprintf("%s/%d", at.topic, at.id) == to && to != "T/1"
					})
				}
				if !maps.Equal(got, want) {
					t.Errorf("%d messages are served of %d", len(got), len(want))
				}
				if n := s.Recovery().CorruptCount; n != 0 {
					t.Errorf("%d corrupt ranges", n)
				}
				if m := send(t, s, s.Queue("T", 0), "next"); m.QueueOffset != 60 {
					t.Errorf("the next message got offset %d", m.QueueOffset)
				}
			})
		}
	}
}

// Once its unit has been durable, the offset of a record with a corrupt header survives repeated
// power losses, even during recovery.
func TestCorruptHeaderOffsetSurvivesPowerLoss(t *testing.T) {
	for _, hit := range []message.QueueOffset{5, 39} {
		for _, at := range []int64{15, 20, 39, 93} {
			for ops := range 12 {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				s := openTest(t, fsys, set)
				var corrupted message.PhyOffset
				for n := range message.QueueOffset(40) {
					if m := send(t, s, s.Queue("T", 0), "body"); n == hit {
						corrupted = m.PhyOffset
					}
					send(t, s, s.Queue("T", 1), "body")
				}
				mustDispatch(t, s, 0)
				closeTest(t, s, false) // all is durable, and it counts as a crash
				flip(t, fsys, format.DataPath(set.LogDir, 0), int64(corrupted)+at, 0x04)
				syncFile(t, fsys, format.DataPath(set.LogDir, 0))
				fsys = fsys.PowerCut(nil)
				fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove | faultfs.OpTruncate | faultfs.OpRename | faultfs.OpAllocate |
					faultfs.OpContentSync, After: ops})
				if s, err := open(fsys, set, quietLogger(), nowMillis, nil); err == nil {
					s.abandon()
				}
				for round := range 3 {
					fsys = fsys.PowerCut(nil)
					s := openTest(t, fsys, set)
					mustDispatch(t, s, s.Recovery().RedispatchFrom)
					if next := s.Queue("T", 0).Next(); next != 40 || s.Recovery().CorruptCount != 1 {
						t.Errorf("offset %d, byte %d, crash at %d, round %d: the queue resumes at %d, %d corrupt ranges",
							hit, at, ops, round, next, s.Recovery().CorruptCount)
					}
					s.abandon()
				}
			}
		}
	}
}

func syncFile(t *testing.T, fsys sysio.FS, path string) {
	t.Helper()
	f, err := fsys.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		t.Fatal(err)
	}
}

func TestCorruptSizeOrMagicCodeNamesItsMessageAfterAKill(t *testing.T) {
	t.Parallel()
	const sizeByte, magicByte = 2, 5
	for _, at := range []int64{sizeByte, magicByte} {
		fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
		s := openTest(t, fsys, set)
		var places []message.PhyOffset
		for range 20 {
			places = append(places, send(t, s, s.Queue("T", 0), "body").PhyOffset)
		}
		mustDispatch(t, s, 0)
		closeTest(t, s, true)
		fsys = killed(fsys, openTest(t, fsys, set))
		forgetState(t, fsys, set) // so that recovery reads this old part of the log
		flip(t, fsys, format.DataPath(set.LogDir, 0), int64(places[10])+at, 0x10)

		var lines testutil.Log
		s = openLogged(t, fsys, set, &lines)
		if lines.Count("topic=T queue=0 offset=10") != 1 {
			t.Errorf("byte %d: no line names the lost message:\n%s", at, lines.String())
		}
		closeTest(t, s, true)
	}
}
