package broker

import (
	"strings"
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

// The client chooses the size of these strings, and they are validated only on the worker.
func TestPopsThatWaitForAWorkerAreCharged(t *testing.T) {
	const size = 1 << 20
	b, _, gate := startWithColdMessage(t)
	defer gate.Open()
	c := dial(t, b.addr, wire.EncodingJSON)
	c.write(c.frameOf(wire.RequestPopMessage, popHeader("G", "T", 0)))
	gate.Await(1)
	h := sqlPopHeader("G", "T", 0)
	h.AttemptID = strings.Repeat("x", size)
	frame := c.frameOf(wire.RequestPopMessage, h)
	fitting := max(b.front.Memory().Control/size, 5)
	sent := fitting + 8
	for range sent {
		c.write(frame)
	}
	c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, pullHeader("T", 0, 2, "*")))
	for wire.ResponseCode(c.receive().Code) == wire.ResponseSystemBusy { // the pull is answered last
	}
	if queued := int64(b.front.Stats().Network.InFlight) - 1; queued > fitting {
		t.Errorf("%d pops of 1 MiB are queued, and the budget has room for %d", queued, fitting)
	}
}
