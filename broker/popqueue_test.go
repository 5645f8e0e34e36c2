package broker

import (
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

// sqlPopHeader returns a pop that always needs a worker, and matches every message.
func sqlPopHeader(group, topic string, pollTime int64) *wire.PopMessageRequestHeader {
	h := popHeader(group, topic, pollTime)
	h.ExpType = "SQL92"
	h.Exp = "a IS NULL"
	return h
}

// A client that does not read keeps its pops in the queue of the workers for as long as it likes.
func TestRevocationAppliesToPopsThatWaitForAWorker(t *testing.T) {
	const large, pops = 40, 60
	b := startACL(t, Options{}, "mappedFileSizeCommitLog=134217728")
	popper := b.addUser("u", "Allow * Sub")
	for range large {
		b.admin.mustSend(sendHeader("T", 0, ""), make([]byte, 600<<10))
	}
	b.admin.drain("T", 0, large-1, 1)
	h := sqlPopHeader("G1", "T", 1000)
	h.MaxMsgNums = 1
	for range pops {
		popper.write(popper.frameOf(wire.RequestPopMessage, h))
	}
	testutil.Eventually(t, "pops that wait for their client", func() bool { return b.front.Stats().Network.OutboundPending > 0 })
	b.grant("u", "Deny Topic:T Sub")
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("late"))
	for range pops {
		if cmd := popper.receive(); len(cmd.Body) > 0 && string(records(t, cmd.Body)[0].Body) == "late" {
			t.Error("got a message that was sent after the revocation")
		}
	}
}
