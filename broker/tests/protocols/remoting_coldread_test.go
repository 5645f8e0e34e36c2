package protocols

import (
	"slices"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
	"peregrine/wire"
)

// A consumer that lags beyond the queue's ring (4,096 units) stays on its loop while the page cache
// has the units. Cold readers compete for CPU under load, so with them it would never catch up.
func TestBacklogInThePageCacheNeedsNoColdReader(t *testing.T) {
	const count = 12_000
	dir := t.TempDir()
	b := Start(t, InDir(dir))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("Behind", 1)
	p := NewPipeline(t, b, 64, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, SendHeader("Behind", 0, "UNIQ_KEY\x01k\x02"),
		make([]byte, 128)))
	if err := p.Run(count); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "dispatch", func() bool { return b.DispatchLag() == 0 })
	for offset := int64(0); offset < count; {
		for _, v := range Records(t, c.Pull(PullHeader("Behind", 0, offset, "*")).Body) {
			if int64(v.QueueOffset) != offset {
				t.Fatalf("offset %d, want %d", v.QueueOffset, offset)
			}
			offset++
		}
	}
	if cold := b.Stats().ColdPulls; (cold == 0) != storetest.SupportsCachedReads(t, dir) {
		t.Errorf("%d cold pulls", cold)
	}
}

func TestEvictedRecordsUseAColdReader(t *testing.T) {
	fsys := &EvictingFS{FS: sysio.OS{}}
	b := Start(t, OnDiskAt(fsys, t.TempDir()))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 2)
	bodies, at := []string{"first", "middle", "third", "new"}, []int64{}
	for i, mibAfter := range []int{1, 1, 129, 0} {
		at = append(at, int64(b.Store.Wrote()))
		c.MustSend(SendHeader("T", 0, ""), []byte(bodies[i]))
		for range mibAfter {
			c.MustSend(SendHeader("T", 1, ""), make([]byte, 1<<20))
		}
	}
	for _, step := range []struct {
		what    string
		evicted int64
		cold    uint64
	}{{"another queue's", at[1] - 1, 0}, {"the first", at[0], 1}, {"one in the middle", at[1], 2}} {
		fsys.Evicted.Store(step.evicted)
		testutil.Eventually(t, "a cold pull without "+step.what, func() bool { // the loop remembers what it has seen
			got := c.Drain("T", 0, 0, len(bodies))
			cold := b.Stats().ColdPulls
			if !slices.Equal(got, bodies) || cold > step.cold {
				t.Fatalf("without %s: %q after %d cold pulls", step.what, got, cold)
			}
			return cold == step.cold
		})
	}
}

// On a quiet broker the newest records are old enough to be evicted. Faulting them in on the loop
// would stall the live traffic for as long as a consumer catches up.
func TestEvictedEndOfTheLogUsesAColdReader(t *testing.T) {
	t.Parallel()
	fsys := &EvictingFS{FS: sysio.OS{}}
	b := Start(t, OnDiskAt(fsys, t.TempDir()))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 1)
	c.MustSend(SendHeader("T", 0, ""), []byte("old"))
	fsys.Evicted.Store(b.OffsetOf("T", 0, 0))
	testutil.Eventually(t, "a cold pull", func() bool {
		return slices.Equal(c.Drain("T", 0, 0, 1), []string{"old"}) && b.Stats().ColdPulls > 0
	})
}
