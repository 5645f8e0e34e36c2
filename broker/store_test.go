package broker

import (
	"syscall"
	"testing"

	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// An index that lacks disk space does not make the shutdown unclean, and the next start completes
// it.
func TestCleanStopWithoutSpaceForTheIndex(t *testing.T) {
	fsys := faultfs.New()
	heal := fsys.Inject(faultfs.Fault{Op: faultfs.OpAllocate, Path: "2*", Err: syscall.ENOSPC})
	b := Start(t, OnDiskAt(fsys, "store"), With(smallFiles))
	dial(t, b.addr, wire.EncodingBinary).mustSend(sendHeader("T", 0, "KEYS\x01k\x02"), []byte("m"))
	if !b.stop() || b.lines.Count("no disk space to complete the index") != 1 {
		t.Error("want a clean stop with a warning")
	}
	heal()
	b = Start(t, OnDiskAt(fsys, "store"), With(smallFiles))
	testutil.Eventually(t, "the key to be indexed", func() bool { return b.store.Index().Stats().Items > 0 })
}

func TestBrokerRunsOnFullDisk(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.mustSend(sendHeader("T", 0, ""), []byte("m"))
	c.drain("T", 0, 0, 1)
	b.stop()
	fsys.SetCapacity(1<<30, 1<<30)
	b = Start(t, OnDiskAt(fsys, "store"), With(smallFiles))
	c = dial(t, b.addr, wire.EncodingBinary)
	c.drain("T", 0, 0, 1)
	if r := c.send(sendHeader("T", 0, ""), []byte("m")); wire.ResponseCode(r.Code) != wire.ResponseServiceNotAvailable {
		t.Errorf("send: code %d %s", r.Code, r.Remark)
	}
	if !b.stop() {
		t.Error("unclean stop")
	}
}

func TestPullOfUnusedQueueLeavesNothing(t *testing.T) {
	b := Start(t, With(smallFiles))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 8)
	r := c.pull(pullHeader("T", 7, 0, "*"))
	if q := b.store.LookupQueue([]byte("T"), 7); wire.ResponseCode(r.Code) != wire.ResponsePullNotFound || q != nil {
		t.Errorf("code %d, queue created: %v", r.Code, q != nil)
	}
}
