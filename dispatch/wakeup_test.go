package dispatch

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// Each round confirms one record and waits for it, so the reader parks constantly and no later Wake
// can hide a lost one.
func TestNoWakeUpIsLost(t *testing.T) {
	rounds := testutil.Scale[int64](10_000, 200_000)
	for _, shards := range []int{1, 4} {
		t.Run(fmt.Sprint(shards), func(t *testing.T) {
			b := begin(t, shards, nil)
			for i := range rounds + 1 {
				s := sample{topic: "T", queue: message.QueueID(i % 7)}
				if i%4 != 0 {
					// These records bypass the shards, so the next one is confirmed just as the
					// reader parks.
					s.flag = message.SysFlagTransactionPrepared
				}
				b.log.put(s)
			}
			b.Start(0)
			stuck := time.AfterFunc(2*time.Minute, func() {
				buf := make([]byte, 1<<20)
				panic(fmt.Sprintf("a wake-up was lost: %+v\n%s", b.Stats(), buf[:runtime.Stack(buf, true)]))
			})
			defer stuck.Stop()
			for _, end := range b.log.starts[1:] {
				b.log.confirm(end)
				b.Wake()
				for b.LowWater() < end {
					runtime.Gosched()
				}
			}
			if s := b.Stats(); s.Parks < rounds/10 {
				t.Fatalf("the reader slept only %d times: this proves nothing", s.Parks)
			}
		})
	}
}

func TestWakeAllocatesNothing(t *testing.T) {
	b := begin(t, 1, nil)
	if n := testing.AllocsPerRun(1000, b.Wake); n != 0 {
		t.Errorf("%v allocations a Wake", n)
	}
}
