package broker

import (
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

func (c transactional) commit(h *wire.EndTransactionRequestHeader) *wire.Command {
	h.CommitOrRollback = message.SysFlagTransactionCommit
	return c.call(wire.RequestEndTransaction, h, nil)
}

// The broker is killed before the op message of a commit is due.
func TestCommitIsFinalWhereverItsMessageIs(t *testing.T) {
	t.Parallel()
	for name, s := range map[string]struct {
		attributes string
		after      func(b *testBroker, c *testClient)
	}{
		"compacted away": {compacted, func(b *testBroker, c *testClient) {
			c.put("T", "k=new")
			b.awaitCompaction(1)
		}},
		"in a batch topic": {batchCQ, func(_ *testBroker, c *testClient) { c.sendBatch("T", batchID, "a b c") }},
		"left the log":     {"", func(b *testBroker, c *testClient) { c.offload(b) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			settings := tierSettings("/tier", "transactionOpBatchInterval=600000")
			objects := newLimitedTier()
			b := Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
			c := b.Connect()
			c.createWith("T", s.attributes)
			half := transactional{c}.begin("T", 0, "old", "KEYS\x01k\x02")
			if cmd := (transactional{c}).commit(half); cmd.Code != 0 {
				t.Fatal(cmd.Remark)
			}
			s.after(b, c)
			b.settle()
			end := b.store.Queue("T", 0).Next()

			disk = disk.Kill()
			objects.limit.Store(0) // the shutdown must not upload what the killed broker never wrote
			b.stop()
			b = Start(t, OnDisk(disk), WithObjects(objects.Store), With(settings...))
			cmd := transactional{dial(t, b.addr, wire.EncodingJSON)}.commit(half)
			if got := b.store.Queue("T", 0).Next(); got != end {
				t.Errorf("the queue has grown from %d to %d; response %d %s", end, got, cmd.Code, cmd.Remark)
			}
		})
	}
}
