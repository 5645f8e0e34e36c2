//go:build measure

package broker_test

import (
	"fmt"
	"os"
	"runtime/debug"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/produce"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Memory is that of the whole test process, which also produces the messages.
func TestMeasureTimersPending(t *testing.T) {
	const count, rssMax, restartMax = 5_000_000, 100 << 20, time.Second
	for _, spread := range []time.Duration{48 * time.Hour, time.Second} {
		t.Run(spread.String(), func(t *testing.T) {
			debug.FreeOSMemory()
			dir, peak := t.TempDir(), int64(0)
			sample := func() {
				rss, _ := sysio.RssAnonOf(os.Getpid())
				peak = max(peak, rss)
			}
			settings := []string{"messageIndexEnable=false", "mappedFileSizeCommitLog=268435456"}
			b := Start(t, InDir(dir), With(settings...))
			Dial(t, b.Addr, wire.EncodingBinary).CreateTopic("T", 1)
			began, r, batch, body := time.Now(), NewRand(1), b.Parts().Produce.NewBatch(), make([]byte, 128)
			first := began.Add(time.Hour)
			if spread == time.Second {
				first = began.Add(2 * time.Minute) // these are delivered too
			}
			for sent := 0; sent < count; {
				h := SendHeader("T", 0, fmt.Sprintf("TIMER_DELIVER_MS\x01%d\x02", first.UnixMilli()+r.Int64N(spread.Milliseconds())))
				if err := batch.Add(&produce.Request{Header: h, Body: body, BornHost: &brokertest.Host}); err != nil {
					time.Sleep(10 * time.Millisecond) // flow control
				} else if sent++; batch.Len() == 1000 {
					batch.Commit()
					batch.Reset()
					b.Parts().Engine.WakeDispatcher()
					sample()
				}
			}
			await := func(pending int64) {
				testutil.EventuallyWithin(t, 10*time.Minute, "the timers", func() bool {
					sample()
					return b.Parts().Timers.Stats().Pending == pending
				})
			}
			await(count)
			stopping := time.Now()
			b.Shutdown()
			starting := time.Now()
			b = Start(t, InDir(dir), With(settings...))
			restart := time.Since(starting)
			files, _ := sysio.OS{}.ReadDir(dir + "/peregrine.timers")
			t.Logf("stored in %v, %d files; stop %v, start %v", stopping.Sub(began), len(files), starting.Sub(stopping), restart)
			if spread == time.Second {
				await(0)
				t.Logf("delivered %d in %v", b.Parts().Timers.Stats().Delivered, time.Since(first))
			}
			if t.Logf("peak RssAnon %d MiB", peak>>20); peak > rssMax || restart > restartMax {
				t.Errorf("want at most %d MiB and a start within %v", rssMax>>20, restartMax)
			}
		})
	}
}
