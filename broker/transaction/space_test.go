package transaction

import (
	"strings"
	"testing"

	"peregrine/internal/message"
)

func TestSpaceIsSetAsideForOpenTransactionsOnly(t *testing.T) {
	b := newFixture(t, defaults())
	var halves []location
	for i := range 1100 {
		halves = append(halves, b.half("p", strings.Repeat("x", 1+i%90)))
	}
	stored := b.read(string(halfTopic), 0)
	var want int64
	for _, v := range stored {
		want += b.store.Footprint(int(v.Size))
	}
	meter := b.store.NewCopyMeter()
	for _, ended := range []int{1, 63, 64, 1023, 1024, 1099, 0} {
		b.mustEnd(halves[ended], message.SysFlagTransactionRollback)
		want -= b.store.Footprint(int(stored[ended].Size))
		if got := meter.Measure(); got != want {
			t.Fatalf("after the rollback of %d: %d bytes, want %d", ended, got, want)
		}
	}
}

func TestAFirstCheckMakesNoCopyOnANearlyFullDisk(t *testing.T) {
	b := newFixture(t, defaults())
	b.o.HasRoom = func(int64) bool { return false }
	b.half("p", "x")
	b.clock += 2 * defaults().TimeOut
	b.Round()
	if checks, halves := len(b.takeChecks()), len(b.read(string(halfTopic), 0)); checks != 1 || halves != 1 {
		t.Errorf("%d checks and %d half messages", checks, halves)
	}
}
