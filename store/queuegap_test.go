package store

import (
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// queueGap is a stopped store whose queue A-0 has four and a half files.
type queueGap struct {
	t    *testing.T
	fsys *faultfs.FS
	set  base.Settings
	want map[messageKey]message.PhyOffset
}

func newQueueGap(t *testing.T, kind, stop string) *queueGap {
	g := &queueGap{t: t, fsys: faultfs.New(), set: takeoverSettings()}
	g.set.ExtWrite = kind == "ext"
	g.set.BatchFileBytes = 200 * format.BatchUnitBytes
	s := openTest(t, g.fsys, g.set)
	s.SetBatchTopic("A", kind == "batch")
	for range g.set.UnitsPerFile() * 9 / 2 {
		send(t, s, s.Queue("A", 0), strings.Repeat("a", 2*storetest.SegmentBytes/int(g.set.UnitsPerFile())))
	}
	mustDispatch(t, s, 0)
	g.want = served(t, s)
	g.stop(s, stop)
	g.set.StartsAsSlave = kind == "slave"
	return g
}

// stop ends the run after a checkpoint, so that a crash recovery reads none of the older records.
func (g *queueGap) stop(s *Store, way string) {
	last, _ := s.Queue("A", 0).LastUnit()
	noError(g.t, s.FlushQueues(0))
	noError(g.t, s.SaveCheckpoint(s.LastStoreTime(), last.Phy))
	s.saveState(true)
	if way == "Apache" {
		closeAsApache(g.t, g.fsys, s)
		return
	}
	g.fsys = stopBy(g.t, way, g.fsys, s)
}

func (g *queueGap) remove(path string) {
	noError(g.t, g.fsys.Remove(path))
	noError(g.t, g.fsys.SyncDir(filepath.Dir(path)))
}

// expireBefore deletes the log files before the one with the message at offset.
func (g *queueGap) expireBefore(offset message.QueueOffset) {
	begin := int64(g.want[messageKey{"A", 0, offset}]) / storetest.SegmentBytes * storetest.SegmentBytes
	for start := int64(0); start < begin; start += storetest.SegmentBytes {
		g.remove(format.DataPath(g.set.LogDir, start))
	}
	maps.DeleteFunc(g.want, func(_ messageKey, phy message.PhyOffset) bool { return int64(phy) < begin })
}

// checkStarts expects every start to serve all messages, and only the first to scan the log.
func (g *queueGap) checkStarts(scans bool) {
	for round, stop := range []string{"clean", "kill", "power cut", "clean"} {
		s := openPredicted(g.t, g.fsys, g.set)
		testutil.Equal(g.t, fmt.Sprint("full scan in round ", round), s.Recovery().FullScan, scans && round == 0)
		checkServed(g.t, round, delivered(g.t, s), g.want)
		testutil.Equal(g.t, "losses", strings.Join(s.Losses().List(), "\n"), "")
		g.stop(s, stop)
	}
}

func (g *queueGap) queueFile(dir string, index int64) string {
	return format.DataPath(filepath.Join(g.set.QueueDir, "A", dir), index*g.set.QueueFileBytes)
}

func TestGapInAQueueIsRebuiltFromTheLog(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"plain", "slave", "ext", "batch"} {
		for _, stop := range []string{"clean", "kill", "power cut", "lost state file"} {
			for _, missing := range testutil.Rounds([]int64{1}, []int64{1, 3}) {
				t.Run(fmt.Sprintf("%s, %s, file %d", kind, stop, missing), func(t *testing.T) {
					g, dir := newQueueGap(t, kind, stop), "0"
					if kind == "batch" && stop != "kill" && stop != "power cut" {
						dir += format.SuspendedSuffix
					}
					g.remove(g.queueFile(dir, missing))
					g.checkStarts(true)
				})
			}
		}
	}
}

// The third of the five files is missing, and the log begins before, in or after that file.
func TestGapAmongExpiredUnitsCausesAtMostOneScan(t *testing.T) {
	t.Parallel()
	for _, stop := range []string{"clean", "kill", "power cut"} {
		for _, logBeginsIn := range []message.QueueOffset{1, 2, 3} {
			t.Run(fmt.Sprintf("%s, the log begins in file %d", stop, logBeginsIn), func(t *testing.T) {
				g := newQueueGap(t, "plain", stop)
				g.expireBefore((logBeginsIn+1)*g.set.UnitsPerFile() - 1)
				g.remove(g.queueFile("0", 2))
				g.checkStarts(logBeginsIn < 3)
			})
		}
	}
}

func TestTakeoverRebuildsAGap(t *testing.T) {
	t.Parallel()
	g := newQueueGap(t, "plain", "Apache")
	g.remove(g.queueFile("0", 3))
	g.checkStarts(true)
}

func TestRebuildOfAGapSurvivesACrash(t *testing.T) {
	t.Parallel()
	for _, stop := range []string{"clean", "kill"} {
		for _, crash := range []string{"kill", "power cut"} {
			g := newQueueGap(t, "plain", stop)
			g.remove(g.queueFile("0", 3))
			var log testutil.Log
			s := openLogged(t, g.fsys, g.set, &log)
			testutil.Equal(t, "lines about missing files in "+log.String(), log.Count("missing"), 1)
			s = openTest(t, stopBy(t, crash, g.fsys, s), g.set)
			checkServed(t, 0, delivered(t, s), g.want)
			s.abandon()
		}
	}
}
