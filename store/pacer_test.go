package store

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/testutil"
	"peregrine/store/internal/base"
)

// pacedVolume serves 3,000 operations a second in the order of their arrival, and each request then
// takes 0.6 ms more. Like a cloud volume, it keeps some unused budget for a burst.
type pacedVolume struct {
	pacer  *base.Pacer
	mu     sync.Mutex
	freeAt time.Time
	served atomic.Int64 // operations
}

func (v *pacedVolume) serve(operations int64) {
	v.mu.Lock()
	wait := max(time.Until(v.freeAt), -50*time.Millisecond) + time.Duration(operations)*time.Second/3000
	v.freeAt = time.Now().Add(wait)
	v.mu.Unlock()
	time.Sleep(max(wait, 0) + 600*time.Microsecond)
	v.served.Add(operations)
}

// syncFor returns the mean time of syncs with pauses between them. Every third sync also commits
// the file system's journal, so the times differ widely even on an idle volume.
func (v *pacedVolume) syncFor(d time.Duration) time.Duration {
	var total time.Duration
	syncs := 0
	for end := time.Now().Add(d); time.Now().Before(end); syncs++ {
		began := time.Now()
		v.serve(1)
		if syncs%3 == 0 {
			v.serve(1)
			v.serve(1)
		}
		v.pacer.NoteSync(began)
		total += time.Since(began)
		time.Sleep(time.Duration(syncs%7) * 300 * time.Microsecond)
	}
	return total / time.Duration(syncs)
}

func (v *pacedVolume) readUntilTheEnd(t *testing.T, operations int64) {
	for {
		end := v.pacer.BeginRead(t.Context(), 1, operations*base.OperationBytes)
		if end == nil {
			return
		}
		v.serve(operations)
		end()
	}
}

func TestPacerUsesTheVolumeButLeavesRoomForSyncs(t *testing.T) {
	for _, operations := range []int64{1, 4} {
		synctest.Test(t, func(t *testing.T) {
			volume := &pacedVolume{pacer: base.NewPacer()}
			alone := volume.syncFor(time.Second)
			t.Cleanup(func() { time.Sleep(time.Second) }) // for the last reads
			for range 64 {
				go volume.readUntilTheEnd(t, operations)
			}
			volume.syncFor(5 * time.Second)
			volume.served.Store(0)
			if beside := volume.syncFor(time.Second); beside > alone*7/4 {
				t.Errorf("reads of %d operations: a sync takes %v, want at most 1.75 times the %v alone", operations, beside, alone)
			}
			if served := volume.served.Load(); served < 2700 {
				t.Errorf("reads of %d operations: the volume has served %d operations, want at least 2,700", operations, served)
			}
		})
	}
}

func TestRareSyncsDoNotSlowACatchUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		volume := &pacedVolume{pacer: base.NewPacer()}
		t.Cleanup(func() { time.Sleep(time.Second) }) // for the last reads
		for range 64 {
			go volume.readUntilTheEnd(t, 1)
		}
		for range 3 {
			volume.syncFor(time.Nanosecond)
			time.Sleep(time.Second)
		}
		if served := volume.served.Load(); served < 3*2700 {
			t.Errorf("the volume has served %d operations in 3 s, want at least 8,100", served)
		}
	})
}

// largeReadsInFlight returns how many reads of 128 KiB are admitted after a read that took so long.
func largeReadsInFlight(t *testing.T, took time.Duration, hasProducers bool) (admitted int64) {
	synctest.Test(t, func(t *testing.T) {
		pacer := base.NewPacer()
		end := pacer.BeginRead(t.Context(), 1, 4096)
		time.Sleep(took)
		end()
		if hasProducers {
			pacer.NoteAsyncSync()
		}
		var begun atomic.Int64
		for range 20 {
			go func() {
				if pacer.BeginRead(t.Context(), 1, 128<<10) != nil {
					begun.Add(1)
				}
			}()
		}
		synctest.Wait()
		admitted = begun.Load()
	})
	return admitted
}

func TestSlowReadsLeaveRoomForProducersWithAsyncFlush(t *testing.T) {
	testutil.Equal(t, "after a slow read", largeReadsInFlight(t, 3*time.Millisecond, true), 4)
	testutil.Equal(t, "after a quick read", largeReadsInFlight(t, time.Millisecond, true), 8)
	testutil.Equal(t, "after a slow read, without producers", largeReadsInFlight(t, 3*time.Millisecond, false), 8)
}

// With SYNC_FLUSH, a consumer's commits cause a sync now and then, even without any producer.
func TestARareSyncLimitsReadsOnlyBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pacer := base.NewPacer()
		pacer.NoteSync(time.Now())
		testutil.Equal(t, "reads are limited after a sync", pacer.LimitsReads(), true)
		time.Sleep(200 * time.Millisecond)
		testutil.Equal(t, "reads are limited a little later", pacer.LimitsReads(), false)
	})
}
