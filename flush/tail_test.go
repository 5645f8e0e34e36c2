package flush

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A writer that stops at TailBytes keeps any disk busy, and has about one interval at risk.
func TestTailFollowsTheSpeedOfTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var speed atomic.Int64
		log := &fakeLog{}
		log.plan = func(int64) syncResult {
			bytes := log.wrote.Load() - log.durable.Load()
			return syncResult{takes: 5*time.Millisecond + time.Duration(bytes*int64(time.Second)/speed.Load())}
		}
		options := apacheDefaults()
		options.TailBytesMax = 1 << 30
		c := started(t, log, options)
		write := func(d time.Duration) (bytes, longestTail int64) {
			for began := time.Now(); time.Since(began) < d; time.Sleep(time.Millisecond) {
				tail := int64(log.Wrote() - c.Flushed())
				longestTail = max(longestTail, tail)
				if tail < c.TailBytes() {
					bytes += speed.Load() / 400
					c.Request(log.append(speed.Load() / 400))
				}
			}
			return bytes, longestTail
		}
		for _, perSecond := range []int64{60e6, 1000e6, 200e6, 20e6} {
			speed.Store(perSecond)
			write(10 * time.Second)
			if bytes, tail := write(10 * time.Second); bytes < 9*perSecond || tail > perSecond*55/100 {
				t.Errorf("at %d bytes a second, %d were written in 10 s, and up to %d were unsynced", perSecond, bytes, tail)
			}
		}
	})
}

// A modest application never writes enough to raise the tail again, and would be slowed by each
// later stall.
func TestStallsDoNotWearTheTailDown(t *testing.T) {
	options := apacheDefaults()
	options.TailBytesMax = 1 << 30
	c := New(&fakeLog{}, options)
	for range 10 {
		c.learnSpeed(1<<20, 2*time.Second)
	}
	if tail := c.TailBytes(); tail != tailBytesFirst {
		t.Errorf("after slow syncs of little data: %d", tail)
	}
	c.learnSpeed(tailBytesFirst/2, time.Minute)
	if tail := c.TailBytes(); tail != tailBytesFirst/2 {
		t.Errorf("after one stall of a large sync: %d", tail)
	}
}

func TestASlowSyncDoesNotPostponeTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeLog{}
		log.plan = func(int64) syncResult { return syncResult{takes: 400 * time.Millisecond} }
		c := started(t, log, apacheDefaults())
		c.Request(log.append(100_000))
		time.Sleep(510 * time.Millisecond)
		c.Request(log.append(100_000)) // during the first sync
		time.Sleep(900 * time.Millisecond)
		if c.Flushed() != log.Wrote() {
			t.Error("an append is still at risk after one interval and one sync")
		}
	})
}
