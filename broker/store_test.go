package broker_test

import (
	"syscall"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// An index that lacks disk space does not make the shutdown unclean, and the next start completes
// it.
func TestCleanStopWithoutSpaceForTheIndex(t *testing.T) {
	fsys := faultfs.New()
	heal := fsys.Inject(faultfs.Fault{Op: faultfs.OpAllocate, Path: "2*", Err: syscall.ENOSPC})
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	Dial(t, b.Addr, wire.EncodingBinary).MustSend(SendHeader("T", 0, "KEYS\x01k\x02"), []byte("m"))
	if !b.Shutdown() || b.Log.Count("no disk space to complete the index") != 1 {
		t.Error("want a clean stop with a warning")
	}
	heal()
	b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	testutil.Eventually(t, "the key to be indexed", func() bool { return b.Store.Index().Stats().Items > 0 })
}

func TestBrokerRunsOnFullDisk(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustSend(SendHeader("T", 0, ""), []byte("m"))
	c.Drain("T", 0, 0, 1)
	b.Shutdown()
	fsys.SetCapacity(1<<30, 1<<30)
	b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles))
	c = Dial(t, b.Addr, wire.EncodingBinary)
	c.Drain("T", 0, 0, 1)
	if r := c.Send(SendHeader("T", 0, ""), []byte("m")); wire.ResponseCode(r.Code) != wire.ResponseServiceNotAvailable {
		t.Errorf("send: code %d %s", r.Code, r.Remark)
	}
	if !b.Shutdown() {
		t.Error("unclean stop")
	}
}

func TestPullOfUnusedQueueLeavesNothing(t *testing.T) {
	b := Start(t, With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 8)
	r := c.Pull(PullHeader("T", 7, 0, "*"))
	if q := b.Store.LookupQueue([]byte("T"), 7); wire.ResponseCode(r.Code) != wire.ResponsePullNotFound || q != nil {
		t.Errorf("code %d, queue created: %v", r.Code, q != nil)
	}
}
