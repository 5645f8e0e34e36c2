//go:build measure

package broker

import (
	"fmt"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/produce"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Lateness is measured at a waiting consumer, for delays of 1 to 50 ms.
func TestMeasureTimersLateness(t *testing.T) {
	const count, p99Max = 500, 20 * time.Millisecond
	for _, mode := range []string{"flushDiskType=ASYNC_FLUSH", syncFlush} {
		b := Start(t, InDir(t.TempDir()), With(mode))
		c := dial(t, b.addr, wire.EncodingBinary)
		c.createTopic("T", 1)
		var late []time.Duration
		for i := range count {
			due := time.Now().UnixMilli() + int64(1+i%50)
			c.sendTimer("T", fmt.Sprint(i), message.PropertyTimerDeliverMs, due)
			c.at("T", 0, int64(i))
			late = append(late, time.Since(time.UnixMilli(due)))
		}
		b.stop()
		slices.Sort(late)
		t.Logf("%s: min %v, p50 %v, p99 %v, max %v", mode, late[0], late[count/2], late[count*99/100], late[count-1])
		if late[0] < 0 || late[count*99/100] > p99Max {
			t.Errorf("want none early and p99 below %v", p99Max)
		}
	}
}

// Memory is that of the whole test process, which also produces the messages.
func TestMeasureTimersPending(t *testing.T) {
	const count, rssMax, restartMax = 5_000_000, 100 << 20, time.Second
	for _, spread := range []time.Duration{48 * time.Hour, time.Second} {
		t.Run(spread.String(), func(t *testing.T) {
			debug.FreeOSMemory()
			dir, peak := t.TempDir(), int64(0)
			sample := func() {
				rss, _ := sysio.RssAnon()
				peak = max(peak, rss)
			}
			settings := []string{"messageIndexEnable=false", "mappedFileSizeCommitLog=268435456"}
			b := Start(t, InDir(dir), With(settings...))
			dial(t, b.addr, wire.EncodingBinary).createTopic("T", 1)
			began, r, batch, body := time.Now(), newRand(1), b.produce.NewBatch(), make([]byte, 128)
			first := began.Add(time.Hour)
			if spread == time.Second {
				first = began.Add(2 * time.Minute) // these are delivered too
			}
			for sent := 0; sent < count; {
				h := sendHeader("T", 0, fmt.Sprintf("TIMER_DELIVER_MS\x01%d\x02", first.UnixMilli()+r.Int64N(spread.Milliseconds())))
				if err := batch.Add(&produce.Request{Header: h, Body: body, BornHost: &brokertest.Host}); err != nil {
					time.Sleep(10 * time.Millisecond) // flow control
				} else if sent++; batch.Len() == 1000 {
					batch.Commit()
					batch.Reset()
					b.engine.WakeDispatcher()
					sample()
				}
			}
			await := func(pending int64) {
				testutil.EventuallyWithin(t, 10*time.Minute, "the timers", func() bool {
					sample()
					return b.timers.Stats().Pending == pending
				})
			}
			await(count)
			stopping := time.Now()
			b.stop()
			starting := time.Now()
			b = Start(t, InDir(dir), With(settings...))
			restart := time.Since(starting)
			files, _ := sysio.OS{}.ReadDir(dir + "/peregrine.timers")
			t.Logf("stored in %v, %d files; stop %v, start %v", stopping.Sub(began), len(files), starting.Sub(stopping), restart)
			if spread == time.Second {
				await(0)
				t.Logf("delivered %d in %v", b.timers.Stats().Delivered, time.Since(first))
			}
			if t.Logf("peak RssAnon %d MiB", peak>>20); peak > rssMax || restart > restartMax {
				t.Errorf("want at most %d MiB and a start within %v", rssMax>>20, restartMax)
			}
		})
	}
}
