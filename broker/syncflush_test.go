package broker_test

import (
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestFlushModeChangesAtRunTime(t *testing.T) {
	t.Parallel()
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(AsyncFlush, SmallFiles),
		With("flushIntervalCommitLog=60000", "flushCommitLogThoroughInterval=60000"))
	c, admin := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("T", 0, ""), []byte("first"))
	admin.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, SyncFlush)
	c.MustSend(SendHeader("T", 0, ""), []byte("synced"))
	flushed := b.Store.Flushed()
	admin.Drain("T", 0, 0, 2)
	if int64(flushed) <= b.OffsetOf("T", 0, 1) {
		t.Fatal("acknowledged before the sync")
	}

	gate := NewGate(t)
	remove := fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: gate})
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("T", 0, ""), []byte("waits")))
	gate.Await(t, 1)
	testutil.Eventually(t, "a record that is not visible", func() bool { return b.Store.Wrote() > b.Store.Confirmed() })
	if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
		t.Fatalf("acknowledged before the sync: code %d", cmd.Code)
	}
	admin.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, AsyncFlush)
	if cmd, err := c.ReadCommand(100 * time.Millisecond); err == nil {
		t.Fatalf("a send from before the change is acknowledged without its sync: code %d", cmd.Code)
	}
	remove()
	gate.Open()
	c.ExpectCode(wire.ResponseSuccess)
	testutil.Eventually(t, "ASYNC_FLUSH", b.Parts().Engine.Gate().Immediate)
	fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
	c.MustSend(SendHeader("T", 0, ""), []byte("not synced"))
	admin.Drain("T", 0, 2, 2)

	// What consumers have seen stays visible, although it is still not synced.
	confirmed := b.Store.Confirmed()
	admin.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, SyncFlush)
	if b.Store.Confirmed() < confirmed {
		t.Errorf("the confirmed offset went back from %d to %d", confirmed, b.Store.Confirmed())
	}
}
