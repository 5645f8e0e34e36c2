package broker_test

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// With cleanFileForciblyEnable=true, a full disk deletes unconsumed messages. The group gets
// PULL_OFFSET_MOVED once and continues at the new minimum, and the loss is logged and counted.
func TestGroupLosesMessagesToForcedCleaning(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles, "cleanResourceInterval=100", "deleteCommitLogFilesInterval=0",
		"cleanFileForciblyEnable=true"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	const count = 60
	for i := range count {
		c.MustSend(SendHeader("Lossy", 0, ""), fmt.Appendf(make([]byte, 0, 100<<10), "%0*d", 100<<10, i))
	}
	c.Drain("Lossy", 0, 0, count)
	b.Parts().Groups.LookupOrCreate(account.None, "late")
	b.Parts().Groups.LookupOrCreate(account.None, "early")
	b.Parts().Offsets.Commit(account.None, []byte("late"), []byte("Lossy"), 0, 1)
	b.Parts().Offsets.Commit(account.None, []byte("early"), []byte("Lossy"), 0, count-2)
	if got, want := b.Progress(), fmt.Sprintf("early Lossy 2+0, late Lossy %d+0", count-1); got != want {
		t.Errorf("before: %s", got)
	}

	if rejection := b.Parts().State.FlushAll(); rejection != nil {
		t.Fatal(rejection)
	}
	b.Persist() // the disk is about to have no free block
	use, err := fsys.DiskUsage("store")
	if err != nil {
		t.Fatal(err)
	}
	// Two files above the ratio of forced cleaning.
	total := (use.Used - 2<<20 + 1) * 100 / 85
	fsys.SetCapacity(total, 0)
	q := b.Store.Queue("Lossy", 0)
	testutil.Eventually(t, "retention", func() bool { return q.Min() > 0 })
	r := c.Pull(PullHeader("Lossy", 0, 1, "*"))
	if r.Code != int32(wire.ResponsePullOffsetMoved) {
		t.Fatalf("pull below the minimum: %d %s", r.Code, r.Remark)
	}
	next, _ := r.GetExt("nextBeginOffset")
	lowest := q.Min()
	if string(next) != fmt.Sprint(lowest) || lowest > 30 {
		t.Errorf("next offset %s, want the minimum %d", next, lowest)
	}
	c.Drain("Lossy", 0, int64(lowest), count-int(lowest))
	stats := b.GroupStats()
	if len(stats.Lost) != 1 || stats.Lost[0] != (broker.GroupSeries{Group: "late", Value: float64(lowest - 1)}) ||
		b.Stats().Lost != uint64(lowest-1) {
		t.Errorf("lost: %+v, the minimum is %d", stats.Lost, lowest)
	}
	if b.Stats().OldestStored < 0 || b.Stats().Retention.Forced == 0 {
		t.Errorf("%+v", b.Stats().Retention)
	}
	b.Parts().Groups.Delete("late")
	b.Parts().Offsets.RemoveGroup("late")
	if stats := b.GroupStats(); len(stats.Lost) != 0 || strings.Contains(b.Progress(), "late") {
		t.Errorf("the deleted group is still reported: %+v", stats)
	}
	fsys.SetCapacity(0, 0)
}

// A cold pull skips records whose segment was deleted.
func TestColdPullOfDeletedFiles(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	for range 40 {
		c.MustSend(SendHeader("Cold", 0, ""), make([]byte, 100<<10))
	}
	c.Drain("Cold", 0, 0, 40)
	b.Shutdown()

	// Delete the oldest segment by hand, so that the queue points before the start of the log.
	if err := fsys.Remove(fmt.Sprintf("store/commitlog/%020d", 0)); err != nil {
		t.Fatal(err)
	}
	b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	c = Dial(t, b.Addr, wire.EncodingBinary)
	q := b.Store.Queue("Cold", 0)
	if q.Min() == 0 {
		t.Fatal("the minimum did not move")
	}
	if r := c.Pull(PullHeader("Cold", 0, 0, "*")); r.Code != int32(wire.ResponsePullOffsetMoved) {
		t.Errorf("below the minimum: %d %s", r.Code, r.Remark)
	}
	c.Drain("Cold", 0, int64(q.Min()), 40-int(q.Min()))
	if n := b.Stats().ColdErrors; n != 0 {
		t.Errorf("%d cold pulls failed", n)
	}
}

// Above the limit, Pairs returns only the total.
func TestPairsAreBounded(t *testing.T) {
	b := Start(t, With(SmallFiles))
	for i := range 5 {
		b.Parts().Offsets.Commit(account.None, fmt.Appendf(nil, "g%d", i), []byte("T"), message.QueueID(i), 1)
	}
	if pairs, total := b.Parts().Offsets.Pairs(5); len(pairs) != 5 || total != 5 || pairs[4].Group != "g4" {
		t.Errorf("%v of %d", pairs, total)
	}
	if pairs, total := b.Parts().Offsets.Pairs(4); len(pairs) != 0 || total != 5 {
		t.Errorf("%v of %d", pairs, total)
	}
}

// A recreated topic has no old messages or consumer offsets and starts at 0, with or without a
// restart in between.
func TestRecreatedTopicIsEmpty(t *testing.T) {
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			fsys := faultfs.New()
			b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			for i := range 100 {
				c.MustSend(SendHeader("Again", 0, ""), fmt.Append(nil, "old", i))
			}
			c.Drain("Again", 0, 0, 100)
			b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Again"), 0, 100)
			pulled := func() bool {
				_, ok := b.Parts().Pulled.Query([]byte("TOOLS_CONSUMER"), []byte("Again"), 0)
				return ok
			}
			if !pulled() {
				t.Fatal("no pull offset was recorded")
			}
			if r := c.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Again"}, nil); r.Code != 0 {
				t.Fatalf("delete: %d %s", r.Code, r.Remark)
			}
			if restart {
				b.Shutdown()
				b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
				c = Dial(t, b.Addr, wire.EncodingBinary)
			}
			if _, err := fsys.Stat("store/consumequeue/Again"); err == nil {
				t.Error("the directory of the deleted topic remains")
			}
			if _, ok := b.Parts().Offsets.Query([]byte("g"), []byte("Again"), 0); ok {
				t.Error("the old consumer offset remains")
			}
			if pulled() {
				t.Error("the old pull offset remains")
			}
			for i := range 5 {
				response := c.MustSend(SendHeader("Again", 0, ""), fmt.Append(nil, "new", i))
				if offset, _ := response.GetExt("queueOffset"); string(offset) != fmt.Sprint(i) {
					t.Errorf("message %d got offset %s", i, offset)
				}
			}
			if got := strings.Join(c.Drain("Again", 0, 0, 5), " "); got != "new0 new1 new2 new3 new4" {
				t.Errorf("pulled: %s", got)
			}
			b.Parts().Groups.LookupOrCreate(account.None, "g")
			b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Again"), 0, 0)
			if got := b.Progress(); got != "g Again 5+0" {
				t.Errorf("lag: %+v", got)
			}
			b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Again"), 0, 5)
			if got := b.Progress(); got != "g Again 0+0" {
				t.Errorf("lag after all is consumed: %+v", got)
			}
			// Another start finds nothing of the deleted topic either.
			b.Shutdown()
			b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
			if q := b.Store.LookupQueue([]byte("Again"), 0); q == nil || q.Min() != 0 || q.Max() != 5 {
				t.Errorf("after another start: %+v", q)
			}
		})
	}
}
