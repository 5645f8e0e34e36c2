//go:build measure

package services

import (
	"fmt"
	"slices"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Lateness is measured at a waiting consumer, for delays of 1 to 50 ms.
func TestMeasureTimersLateness(t *testing.T) {
	const count, p99Max = 500, 20 * time.Millisecond
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		b := Start(t, InDir(t.TempDir()), With(mode))
		c := Dial(t, b.Addr, wire.EncodingBinary)
		c.CreateTopic("T", 1)
		var late []time.Duration
		for i := range count {
			due := time.Now().UnixMilli() + int64(1+i%50)
			c.SendTimer("T", fmt.Sprint(i), message.PropertyTimerDeliverMs, due)
			c.At("T", 0, int64(i))
			late = append(late, time.Since(time.UnixMilli(due)))
		}
		b.Shutdown()
		slices.Sort(late)
		t.Logf("%s: min %v, p50 %v, p99 %v, max %v", mode, late[0], late[count/2], late[count*99/100], late[count-1])
		if late[0] < 0 || late[count*99/100] > p99Max {
			t.Errorf("want none early and p99 below %v", p99Max)
		}
	}
}
