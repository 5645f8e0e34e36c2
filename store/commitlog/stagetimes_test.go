package commitlog

import (
	"testing"
	"time"

	"peregrine/internal/stagetime"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
)

func counted(times *stagetime.Times) (n uint64) {
	for _, bucket := range times.Buckets {
		n += bucket
	}
	return n
}

// An append that found the lock free is no wait; one that had to wait counts once, with its time. Pages ahead of the log count from the start on.
func TestStageTimesOfAppends(t *testing.T) {
	l := openLog(t, faultfs.New(), storetest.Settings("/s"))
	q := new(Sequence)
	for range 100 {
		appendBody(t, l, q, "free")
	}
	var waits, populate stagetime.Times
	l.AddStageTimes(&waits, &populate)
	if counted(&waits) != 0 || counted(&populate) == 0 {
		t.Errorf("%d waits for a free lock, %d steps of pages", counted(&waits), counted(&populate))
	}
	testutil.Eventually(t, "the background work", func() bool {
		l.mu.Lock()
		done := make(chan struct{})
		go func() {
			defer close(done)
			batch := []Message{{Queue: q, Record: storetest.NewRecord("T", 0, "waits")}}
			l.Append(batch)
		}()
		time.Sleep(2 * time.Millisecond) // the goroutine may not have come by then: once more
		l.mu.Unlock()
		<-done
		waits = stagetime.Times{}
		l.AddStageTimes(&waits, &populate)
		return counted(&waits) > 0
	})
	if counted(&waits) != 1 || waits.SumNs == 0 {
		t.Errorf("%d waits of %d ns", counted(&waits), waits.SumNs)
	}
}
