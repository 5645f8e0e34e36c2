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

// Only contended appends count as lock waits. Prefault steps count from the start.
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
	testutil.Eventually(t, "a contended append", func() bool {
		l.mu.Lock()
		done := make(chan struct{})
		go func() {
			defer close(done)
			batch := []Message{{Queue: q, Record: storetest.NewRecord("T", 0, "waits")}}
			l.Append(batch)
		}()
		time.Sleep(2 * time.Millisecond) // retried if the goroutine has not blocked by then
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
