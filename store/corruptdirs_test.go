package store

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func TestDerivedFilesOfWrongLengthAreRebuilt(t *testing.T) {
	for _, dir := range []string{"consumequeue/T/0", "consumequeue_ext/T/0", "index"} {
		for _, size := range []int64{0, 33, 100, 100_000} {
			for _, messages := range []int{10, 250} { // one file and several
				t.Run(fmt.Sprint(dir, " ", size, messages), func(t *testing.T) {
					fsys, set := faultfs.New(), storetest.Settings("/s", withIndex(7, 100))
					set.ExtWrite = true
					s := openIndexed(t, fsys, set)
					sendAll(t, s, "T", "m", messages, true)
					follow(t, s, 0)
					want := unitsOf(t, s.Queue("T", 0))
					closeIndexed(t, s)
					files, err := fsys.ReadDir("/s/" + dir)
					noError(t, err)
					noError(t, base.SetLength(fsys, filepath.Join("/s", dir, files[0].Name), size))

					s = openIndexed(t, fsys, set)
					defer s.abandon()
					if q := s.Queue("T", 0); !slices.Equal(unitsOf(t, q), want) || int(q.Next()) != messages {
						t.Errorf("the units differ; next offset %d", q.Next())
					}
					if _, found := query(t, s, IndexQuery{Topic: "T", Key: "TagA", Kind: IndexTag, Max: 1000}); len(found) != messages {
						t.Errorf("the index has %d messages", len(found))
					}
					if kept, err := fsys.ReadDir("/s/peregrine.damaged/" + dir); len(kept) != 1 || len(s.Recovery().Warnings) == 0 {
						t.Errorf("set aside: %v, %v; warnings: %q", kept, err, s.Recovery().Warnings)
					}
				})
			}
		}
	}
}

// The log cannot tell where a queue ended once all its records have expired.
func TestTruncatedExpiredQueueReusesNoOffset(t *testing.T) {
	for hasState, want := range map[bool]message.QueueOffset{true: 10, false: 200} {
		a := newAged(t)
		sendAll(t, a.s, "Old", "m", 10, true)
		a.fill(3)
		a.pass(88 * time.Hour)
		closeTest(t, a.s, true)
		noError(t, base.SetLength(a.fsys, "/s/consumequeue/Old/0/"+format.FileName(0), 53))
		if !hasState {
			noError(t, a.fsys.Remove("/s/"+datadir.StateName))
		}
		for range 2 {
			a.open()
			if q := a.s.Queue("Old", 0); q.Min() != want || q.Max() != want || q.Next() != want {
				t.Errorf("the queue is [%d, %d), next %d; want %d", q.Min(), q.Max(), q.Next(), want)
			}
			a.fsys = a.fsys.PowerCut(nil)
			a.s.abandon()
		}
	}
}
