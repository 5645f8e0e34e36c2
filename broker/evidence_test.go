package broker_test

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

func commitHalf(c Transactional, h *wire.EndTransactionRequestHeader) *wire.Command {
	h.CommitOrRollback = message.SysFlagTransactionCommit
	return c.Call(wire.RequestEndTransaction, h, nil)
}

// The broker is killed before the op message of a commit is due.
func TestCommitIsFinalWhereverItsMessageIs(t *testing.T) {
	t.Parallel()
	for name, s := range map[string]struct {
		attributes string
		after      func(b *Broker, c *Client)
	}{
		"compacted away": {compacted, func(b *Broker, c *Client) {
			c.Put("T", "k=new")
			awaitCompaction(b, 1)
		}},
		"in a batch topic": {batchCQ, func(_ *Broker, c *Client) { sendBatch(c, "T", batchID, "a b c") }},
		"left the log":     {"", func(b *Broker, c *Client) { offload(c, b) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			settings := tierSettings("/tier", "transactionOpBatchInterval=600000")
			objects := newLimitedTier()
			b := Start(t, OnDisk(disk), WithObjects(objects), With(settings...))
			c := b.Connect()
			c.CreateWith("T", s.attributes)
			half := Transactional{Client: c}.Begin("T", 0, "old", "KEYS\x01k\x02")
			if cmd := commitHalf((Transactional{Client: c}), half); cmd.Code != 0 {
				t.Fatal(cmd.Remark)
			}
			s.after(b, c)
			b.Settle()
			end := b.Store.Queue("T", 0).Next()

			disk = disk.Kill()
			objects.limit.Store(0) // the shutdown must not upload what the killed broker never wrote
			b.Shutdown()
			b = Start(t, OnDisk(disk), WithObjects(objects.Store), With(settings...))
			cmd := commitHalf(Transactional{Client: Dial(t, b.Addr, wire.EncodingJSON)}, half)
			if got := b.Store.Queue("T", 0).Next(); got != end {
				t.Errorf("the queue has grown from %d to %d; response %d %s", end, got, cmd.Code, cmd.Remark)
			}
		})
	}
}
