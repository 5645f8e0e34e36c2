package protocols

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestBatchDeletionEndsHeldPulls(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("Gone", "", 1)
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.Write(longPollFrame("Gone"))
	testutil.Eventually(t, "the hold", func() bool { return b.Stats().Held == 1 })
	b.Admin.ExpectReply(0, wire.RequestDeleteTopicInBrokerList, nil, `{"topicList":["Gone"]}`)
	c.ExpectCode(wire.ResponseTopicNotExist)
}
