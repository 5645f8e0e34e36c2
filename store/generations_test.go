package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// forgetDeletions removes all evidence of topic deletions, as if Apache RocketMQ had performed
// them.
func forgetDeletions(t *testing.T, fsys sysio.FS, set base.Settings) {
	t.Helper()
	if err := errors.Join(fsys.Remove(filepath.Join(set.Root, datadir.TombstonesName)),
		fsys.Remove(filepath.Join(set.Root, datadir.TombstonesBackupName)),
		fsys.Remove(filepath.Join(set.Root, datadir.StateName))); err != nil {
		t.Fatal(err)
	}
}

// eachForgetting runs a test with the tombstones missing and with both copies corrupt.
func eachForgetting(t *testing.T, test func(*testing.T, func(*testing.T, sysio.FS, base.Settings))) {
	t.Run("no list", func(t *testing.T) { test(t, forgetDeletions) })
	t.Run("corrupt list", func(t *testing.T) {
		test(t, func(t *testing.T, fsys sysio.FS, set base.Settings) {
			corruptTombstones(t, fsys, set, datadir.TombstonesName)
			corruptTombstones(t, fsys, set, datadir.TombstonesBackupName)
		})
	})
}

// A topic that Apache deleted and recreated keeps only its new messages, even if old ones have
// higher offsets. A topic that was not recreated is reported and can be deleted for good.
func TestDeletedGenerationsStayHidden(t *testing.T) {
	eachForgetting(t, testDeletedGenerations)
}

func testDeletedGenerations(t *testing.T, forget func(*testing.T, sysio.FS, base.Settings)) {
	for _, fewer := range []int{1, 4, 9, 20} {
		for name, end := range map[string]func(*faultfs.FS, *Store) *faultfs.FS{
			"clean": func(fsys *faultfs.FS, s *Store) *faultfs.FS { closeTest(t, s, true); return fsys },
			"kill": func(fsys *faultfs.FS, s *Store) *faultfs.FS {
				next := fsys.Kill()
				s.abandon()
				return next
			},
		} {
			t.Run(fmt.Sprint(fewer, " of 9, ", name), func(t *testing.T) {
				fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
				s := openTest(t, fsys, set)
				sendAll(t, s, "Stays", "stays", 3, true)
				sendAll(t, s, "Again", "old", 9, true)
				sendAll(t, s, "Away", "old", 9, true)
				for _, topic := range []string{"Again", "Away"} {
					if err := s.DeleteTopic(topic); err != nil {
						t.Fatal(err)
					}
				}
				sendAll(t, s, "Again", "new", fewer, true)
				want := make([]string, fewer)
				for i := range want {
					want[i] = fmt.Sprint("new", i)
				}
				fsys = end(fsys, s)
				forget(t, fsys, set)
				for round := range 3 {
					s = openTest(t, fsys, set)
					if got := s.Recovery().TopicsWithoutDir; round == 0 && !slices.Equal(got, []string{"Away"}) ||
						round > 0 && len(got) > 0 {
						t.Errorf("round %d: topics without a directory: %v", round, got)
					}
					for _, topic := range s.Recovery().TopicsWithoutDir {
						if err := s.DeleteTopic(topic); err != nil {
							t.Fatal(err)
						}
					}
					mustDispatch(t, s, 0)
					expectBodies(t, s, "Stays", "stays0", "stays1", "stays2")
					expectBodies(t, s, "Again", want...)
					expectBodies(t, s, "Away")
					sendAll(t, s, "Again", fmt.Sprint("round", round, "-"), 1, true)
					want = append(want, fmt.Sprint("round", round, "-0"))
					expectBodies(t, s, "Again", want...)
					fsys = end(fsys, s)
				}
			})
		}
	}
}

// If a power loss shortens the log to before a tombstone, new messages in that range are visible.
func TestTombstonePastLogEnd(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			fsys, set := faultfs.New(), storetest.Settings(memoryRoot)
			s := openTest(t, fsys, set)
			sendAll(t, s, "Again", "old", 2, true)
			if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
				t.Fatal(err)
			}
			sendAll(t, s, "Again", "lost", 9, true)
			if err := s.DeleteTopic("Again"); err != nil {
				t.Fatal(err)
			}
			next := fsys.PowerCut(rand.New(rand.NewPCG(seed, seed)))
			s.abandon()
			var want []string
			for round := range 3 {
				s = openTest(t, next, set)
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				expectBodies(t, s, "Again", want...)
				sendAll(t, s, "Again", fmt.Sprint("new", round, "-"), 1, true)
				want = append(want, fmt.Sprint("new", round, "-0"))
				expectBodies(t, s, "Again", want...)
				closeTest(t, s, true)
			}
		})
	}
}
