package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// restartedHistories are like shiftedHistories, but end after Apache RocketMQ has restarted and
// stored a message. So the log shows the true offset of every message.
var restartedHistories = []string{
	"mmxmmrmm", "mmxmrm", "xxmrmmm", "mmxxmrm", "mxmmxmrmm", "mxmmrmxmmrm", "mxxmmrxmmrm", "mxmxmxmxmrmmmmm", "mmxxxxxxmmrm",
	"mxxx" + strings.Repeat("m", 397) + "rm", // the queue gives up its last file
	strings.Repeat("mmmmmmmmmx", 50) + "mrmm",
}

// withoutQueue returns the store of shiftedStore without the files of its queue T-0.
func withoutQueue(t *testing.T, history string) (*faultfs.FS, []message.PhyOffset) {
	fsys, sent, _ := shiftedStore(t, history, 0)
	noError(t, base.RemoveAll(fsys, filepath.Join(takeoverSettings().QueueDir, "T")))
	return fsys, sent
}

func TestRebuiltQueueHasApachesOffsets(t *testing.T) {
	t.Parallel()
	for _, history := range restartedHistories {
		for _, stop := range []string{"clean", "kill", "power cut", "lost state file"} {
			for _, hasExt := range []bool{false, true} {
				t.Run(fmt.Sprintf("%.20s/%s/ext %v", history, stop, hasExt), func(t *testing.T) {
					fsys, want := withoutQueue(t, history)
					set := takeoverSettings()
					set.ExtWrite = hasExt
					s := openTest(t, fsys, set)
					expectQueue(t, s, want)
					testutil.Equal(t, "skipped records", s.CorruptionCount(), 0)

					s = openTest(t, stopBy(t, stop, fsys, s), set)
					defer s.abandon()
					expectQueue(t, s, want)
				})
			}
		}
	}
}

// Offsets are never lower than Apache's, also while the log does not show all of the shift yet.
func TestRebuiltQueueOfAnyHistory(t *testing.T) {
	t.Parallel()
	for seed := range uint64(testutil.Rounds(200, 2000)) {
		random := rand.New(rand.NewPCG(seed, 0))
		history := "m"
		for range 20 {
			history += string("mmmxxr"[random.IntN(6)])
		}
		fsys, sent := withoutQueue(t, history)
		s := openTest(t, fsys, takeoverSettings())
		mustDispatch(t, s, s.Recovery().RedispatchFrom)
		units := unitsOf(t, s.Queue("T", 0))
		for apacheOffset, phy := range sent {
			offset := slices.IndexFunc(units, func(u Unit) bool { return u.Phy == phy && !u.Hidden() })
			if offset < apacheOffset {
				t.Errorf("%s: message %d has offset %d; corrupt ranges: %v", history, apacheOffset, offset, s.Recovery().Corrupt)
			}
		}
		s.abandon()
	}
}

// The run ends before each change of the disk that the rebuild makes. The same again happens to the
// start that follows a crash in the middle of the renumbering.
func TestRenumberingSurvivesACrash(t *testing.T) {
	t.Parallel()
	const changes = faultfs.OpWrite | faultfs.OpTruncate | faultfs.OpContentSync | faultfs.OpSyncDir | faultfs.OpRemove | faultfs.OpRename
	set := takeoverSettings()
	random := rand.New(rand.NewPCG(1, 2))
	crashesOf := func(fsys *faultfs.FS, want []message.PhyOffset) (disks []*faultfs.FS) {
		var mu sync.Mutex
		fsys.Observe(func(e faultfs.Event) {
			if e.Op&changes == 0 || e.Done {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			// Of the many appends, a few are enough.
			if _, err := fsys.Kill().Stat(filepath.Join(memoryRoot, "peregrine.renumbering")); err == nil || e.Op != faultfs.OpWrite ||
				random.IntN(len(want)) < 8 {
				disks = append(disks, fsys.Kill(), fsys.PowerCut(random))
			}
		})
		s := openTest(t, fsys, set)
		defer s.abandon()
		expectQueue(t, s, want)
		fsys.Observe(nil)
		mu.Lock() // a goroutine of the store may still be in the observer
		defer mu.Unlock()
		return append(disks, fsys.Kill(), fsys.PowerCut(random))
	}
	long := "mxxx" + strings.Repeat("m", testutil.Rounds(30, 397)) + "rm"
	for _, history := range []string{"mmxmmrmm", "mmxxmrm", "mxmmrmxmmrm", long} {
		fsys, want := withoutQueue(t, history)
		noError(t, fsys.SyncDir(set.QueueDir))
		hasCrashedTwice := false
		for disks := crashesOf(fsys, want); len(disks) > 0 && !t.Failed(); disks = disks[1:] {
			if _, err := disks[0].Stat(filepath.Join(memoryRoot, "peregrine.renumbering")); err == nil && !hasCrashedTwice {
				hasCrashedTwice = true
				disks = append(disks, crashesOf(disks[0], want)...)
				continue
			}
			s := openTest(t, disks[0], set)
			expectQueue(t, s, want)
			s.abandon()
		}
		testutil.Equal(t, "a crash during the renumbering", hasCrashedTwice, true)
	}
}

// The units are durable and the checkpoint has passed them when the repeated offset arrives, as on
// a slave that has followed Apache RocketMQ for some time.
func TestRenumberingBehindTheCheckpoint(t *testing.T) {
	for _, history := range []string{"mmxxmmmrm", "mx" + strings.Repeat("m", 300) + "rm"} {
		for _, isRenumbered := range []bool{false, true} {
			fsys, want := withoutQueue(t, history)
			set := takeoverSettings()
			s := openTest(t, fsys, set)
			var v message.View
			for _, phy := range want {
				if phy == want[len(want)-1] {
					noError(t, s.FlushQueues(0))
					noError(t, s.SaveCheckpoint(v.StoreTimestamp, v.PhyOffset))
					if !isRenumbered {
						break
					}
				}
				record := make([]byte, 2048)
				n, _ := s.ReadAt(record, phy)
				noError(t, message.ParseView(record[:n], &v))
				noError(t, s.Queue("T", 0).AppendUnits(v.QueueOffset, []Unit{{Phy: phy, Size: v.Size, Tags: v.TagsCode()}}))
			}
			s.abandon()
			disks := []*faultfs.FS{fsys.Kill()}
			for seed := range uint64(20) {
				disks = append(disks, fsys.PowerCut(rand.New(rand.NewPCG(seed, 0))))
			}
			for _, disk := range disks {
				s = openTest(t, disk, set)
				expectQueue(t, s, want)
				s.abandon()
			}
		}
	}
}

func TestFailedRenumberingStopsDispatchUntilTheNextStart(t *testing.T) {
	fsys, want := withoutQueue(t, "mxxx"+strings.Repeat("m", 397)+"rm")
	s := openTest(t, fsys, takeoverSettings())
	fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove, Path: format.FileName(2 * storetest.QueueFileBytes), Err: syscall.ENOSPC, Times: 1})
	for range 2 {
		err := dispatchFrom(s, 0)
		if err == nil || errors.Is(err, syscall.ENOSPC) || !strings.Contains(err.Error(), "restart the broker") {
			t.Errorf("dispatch: got %v, want an error that asks for a restart, and not for space", err)
		}
	}
	s = openTest(t, stopBy(t, "kill", fsys, s), takeoverSettings())
	defer s.abandon()
	expectQueue(t, s, want)
}

// Apache RocketMQ has lost two units and used their offsets again, so there is no gap to close.
func TestRecordsWithoutAPlaceAreReported(t *testing.T) {
	fsys, sent := withoutQueue(t, "mmmmllmmm")
	var logged strings.Builder
	s := openLogged(t, fsys, takeoverSettings(), &logged)
	defer s.abandon()
	expectQueue(t, s, slices.Delete(sent, 4, 6))
	testutil.Equal(t, "skipped records", s.CorruptionCount(), 2)
	for _, want := range []string{"topic=T queue=0 offset=2", "topic=T queue=0 offset=3", "replace-a-broker.md"} {
		testutil.Equal(t, want+" in the log\n"+logged.String(), strings.Contains(logged.String(), want), true)
	}
}
