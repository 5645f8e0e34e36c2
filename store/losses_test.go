package store

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

func expectLoss(t *testing.T, s *Store, parts ...string) {
	t.Helper()
	losses := s.Losses().List()
	if len(losses) != 1 {
		t.Fatalf("the losses are %q, want one", losses)
	}
	for _, part := range parts {
		if !strings.Contains(losses[0], part) {
			t.Errorf("the loss is %q, want it to contain %q", losses[0], part)
		}
	}
}

func TestLossOutlastsRestartsUntilItsFileIsDeleted(t *testing.T) {
	for _, stop := range []string{"clean", "kill", "power cut"} {
		t.Run(stop, func(t *testing.T) {
			fsys, set, _ := closedStore(t)
			writeRaw(t, fsys, format.DataPath(set.LogDir, 0), 88, []byte("x"))
			s := openTest(t, fsys, set)
			delivered(t, s)
			if stop != "clean" {
				s.tick()
			}
			fsys = stopBy(t, stop, fsys, s)

			s = openTest(t, fsys, set)
			expectLoss(t, s, "topic=C queue=2 offset=0", "peregrine dump --verify")
			testutil.Equal(t, "corrupt records", s.CorruptionCount(), 1)
			delivered(t, s)
			expectLoss(t, s)

			noError(t, fsys.Remove(s.Losses().Path))
			s.tick()
			testutil.Equal(t, "corrupt records after the deletion", s.CorruptionCount(), 0)
			s = openTest(t, stopBy(t, "clean", fsys, s), set)
			defer s.abandon()
			testutil.Equal(t, "losses after the next start", len(s.Losses().List()), 0)
		})
	}
}

func TestRecoveryListsACorruptRangeOnce(t *testing.T) {
	fsys, set, _ := closedStore(t)
	writeRaw(t, fsys, format.DataPath(set.LogDir, 0), 88, []byte("x"))
	noError(t, fsys.Remove(filepath.Join(set.Root, datadir.StateName)))
	s := openTest(t, fsys, set)
	fsys = stopBy(t, "power cut", fsys, s)
	s = openTest(t, fsys, set)
	expectLoss(t, s, "topic=C queue=2 offset=0", "peregrine dump --verify")
	closeTest(t, s, true)

	noError(t, fsys.Remove(s.Losses().Path))
	noError(t, fsys.Remove(filepath.Join(set.Root, format.CheckpointName)))
	s = openTest(t, fsys, set)
	defer s.abandon()
	testutil.Equal(t, "full scan", s.Recovery().FullScan, true)
	testutil.Equal(t, "losses after the second scan", len(s.Losses().List()), 0)
}

func TestDeletedQueueFileOfUnexpiredMessagesIsALoss(t *testing.T) {
	g := newQueueGap(t, "plain", "clean")
	g.remove(g.queueFile("0", 0))
	s := openTest(t, g.fsys, g.set)
	s = openTest(t, stopBy(t, "power cut", g.fsys, s), g.set)
	defer s.abandon()
	expectLoss(t, s, "queue A-0 before offset 200", "peregrine dump --repair")
}

func TestLossesWaitForSpaceAndAreBounded(t *testing.T) {
	fsys, set, _ := closedStore(t)
	s := openTest(t, fsys, set)
	for i := range 2000 {
		s.Losses().Report(true, s.logger.Warn, "lost", "topic", fmt.Sprint("two\nlines ", i))
	}
	fsys.Inject(faultfs.Fault{Op: faultfs.OpRename, Path: s.Losses().Path, Err: syscall.ENOSPC, Times: 1})
	s.tick()
	s.tick()
	s = openTest(t, stopBy(t, "power cut", fsys, s), set)
	defer s.abandon()
	testutil.Equal(t, "losses", len(s.Losses().List()), 1000)
}

func TestRepeatedLossIsLoggedOnce(t *testing.T) {
	fsys, set, _ := closedStore(t)
	s := openTest(t, fsys, set)
	defer s.abandon()
	const losses = 2000 // more than the file takes
	logged := 0
	for range 3 {
		for i := range losses {
			s.Losses().Report(true, func(string, ...any) { logged++ }, "lost", "offset", i)
		}
		s.tick()
		noError(t, sysio.IgnoreMissing(fsys.Remove(s.Losses().Path)))
		s.tick()
	}
	testutil.Equal(t, "lines in the log", logged, losses)
	testutil.Equal(t, "losses after the file was deleted", len(s.Losses().List()), 0)
}
