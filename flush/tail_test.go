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

func TestPromptBytesFollowTheDisk(t *testing.T) {
	for name, c := range map[string]struct {
		latency        time.Duration // of a small sync; a large one takes three times as long
		bytesPerSecond float64
		waitMax        time.Duration
	}{
		"cloud volume": {600 * time.Microsecond, 125e6, 6 * time.Millisecond},
		"NVMe":         {30 * time.Microsecond, 2e9, 6 * time.Millisecond},
		"hard disk":    {8 * time.Millisecond, 150e6, 70 * time.Millisecond},
	} {
		committer := New(&fakeLog{}, Options{Sync: true})
		committer.learnPromptBytes(100, c.latency)
		// A heavy sender keeps PromptBytes unsynced, half of them in the running sync.
		var bytes int64
		var took time.Duration
		for range 1000 {
			bytes = committer.PromptBytes() / 2
			took = max(3*c.latency, time.Duration(float64(bytes)/c.bytesPerSecond*1e9))
			committer.learnPromptBytes(bytes, took)
		}
		if rate := float64(bytes) / took.Seconds(); rate < 0.8*c.bytesPerSecond || 2*took > c.waitMax {
			t.Errorf("%s: the heavy sender gets %.0f MB/s, and a small send waits for %v", name, rate/1e6, 2*took)
		}
	}
}
