package store

import (
	"encoding/binary"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// shiftedHistories are what Apache RocketMQ 5.1.0 did with a queue: m stores a message, x rejects a
// message after using up its offset, r restarts the broker, and l makes it use an offset again.
var shiftedHistories = []string{
	"mmxmmm", "xxmrmmm", "mmxm", "mxxxmxmxmm", "mmxmrmm", "mmxxmmmrm", "mmxxmmmrmmmxmm",
	"mxmmmmmmmmmmmmmmmmmmmmmmmmm", // the last unit spans two sectors
}

// shiftedStore returns a store of Apache RocketMQ whose queue T-0 has the history, followed by that
// many log files. It also returns the log offsets of the messages, and the last claimed offset.
func shiftedStore(t *testing.T, history string, files int64) (fsys *faultfs.FS, sent []message.PhyOffset, claimed int) {
	const queueOffsetAt = 20
	fsys = faultfs.New()
	s := openTest(t, fsys, takeoverSettings())
	var claims []int
	shift := 0
	for _, event := range history {
		switch event {
		case 'x':
			shift++
		case 'r':
			shift = 0
		case 'l':
			shift--
		default:
			claims = append(claims, len(sent)+shift)
			sent = append(sent, send(t, s, s.Queue("T", 0), "m").PhyOffset)
		}
	}
	mustDispatch(t, s, 0)
	appendFiles(t, s, files)
	closeAsApache(t, fsys, s)
	noError(t, fsys.Remove(filepath.Join(memoryRoot, datadir.StateName)))
	path := format.DataPath(s.set.LogDir, 0)
	log, err := sysio.ReadFile(fsys, path)
	noError(t, err)
	for i, phy := range sent {
		binary.BigEndian.PutUint64(log[phy+queueOffsetAt:], uint64(claims[i]))
	}
	noError(t, base.WriteSynced(fsys, path, string(log)))
	return fsys, sent, claims[len(claims)-1]
}

// expectQueue checks that T-0 has exactly the records in want, where -1 stands for a hidden unit.
func expectQueue(t *testing.T, s *Store, want []message.PhyOffset) {
	t.Helper()
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	q := s.Queue("T", 0)
	var got []message.PhyOffset
	for offset, u := range unitsOf(t, q) {
		if u.Hidden() {
			got = append(got, -1)
			continue
		}
		var v message.View
		record, err := q.ReadRecord(nil, message.QueueOffset(offset), u, &v)
		noError(t, err)
		noError(t, message.ParseView(record, &v))
		testutil.Equal(t, "offset in the delivered record", int(v.QueueOffset), offset)
		_, err = s.ReadMessage(u.Phy, &v, func(message.PhyOffset, time.Time) error { return nil })
		noError(t, err)
		got = append(got, u.Phy)
	}
	testutil.Equal(t, "log offsets", fmt.Sprint(got), fmt.Sprint(want))
	testutil.Equal(t, "corrupt ranges", s.Recovery().CorruptCount, 0)
}

// stopBy ends a run in the given way, and returns the disk that the next start finds.
func stopBy(t *testing.T, way string, fsys *faultfs.FS, s *Store) *faultfs.FS {
	defer s.abandon()
	_, err := s.CommitLog().Sync(s.Wrote())
	noError(t, err)
	switch way {
	case "kill":
		return fsys.Kill()
	case "power cut":
		return fsys.PowerCut(nil)
	}
	closeTest(t, s, true)
	if way == "lost state file" {
		noError(t, fsys.Remove(filepath.Join(memoryRoot, datadir.StateName)))
	}
	return fsys
}

func TestShiftedQueueKeepsItsOffsets(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, history string, files int64, firstStart, stop string) {
		fsys, want, claimed := shiftedStore(t, history, files)
		set := takeoverSettings()
		switch firstStart {
		case "full scan":
			set = storetest.Settings(memoryRoot)
		case "after a crash":
			noError(t, base.WriteSynced(fsys, filepath.Join(memoryRoot, datadir.AbortName), "1"))
		}
		s := openTest(t, fsys, set)
		expectQueue(t, s, want)
		fsys = stopBy(t, stop, fsys, s)

		s = openTest(t, fsys, set)
		expectQueue(t, s, want)
		want = append(want, slices.Repeat([]message.PhyOffset{-1}, claimed+1-len(want))...)
		want = append(want, send(t, s, s.Queue("T", 0), "new").PhyOffset)
		expectQueue(t, s, want)

		s = openTest(t, stopBy(t, stop, fsys, s), set)
		defer s.abandon()
		expectQueue(t, s, want)
	}
	for _, history := range shiftedHistories {
		for _, files := range []int64{0, 3} {
			for _, firstStart := range []string{"takeover", "full scan", "after a crash"} {
				for _, stop := range []string{"clean", "kill", "power cut", "lost state file"} {
					name := fmt.Sprintf("%s/%d files/%s/%s", history, files, firstStart, stop)
					t.Run(name, func(t *testing.T) { check(t, history, files, firstStart, stop) })
				}
			}
		}
	}
}

// A corrupt unit can point to a record with a higher offset too.
func TestCorruptUnitIsNotTakenForShifted(t *testing.T) {
	s := openTest(t, faultfs.New(), takeoverSettings())
	defer s.abandon()
	own := s.Queue("T", 0)
	for _, q := range []*Queue{own, s.Queue("T", 1), s.Queue("U", 0)} {
		first := send(t, s, q, "m")
		send(t, s, q, "m")
		mustDispatch(t, s, first.PhyOffset)
		if _, err := own.ReadRecord(nil, 0, unitsOf(t, q)[1], new(message.View)); err == nil {
			t.Errorf("offset 1 of %s-%d was delivered as offset 0 of T-0", q.Topic(), q.ID())
		}
	}
}
