package protocols

import (
	"net/netip"
	"strings"
	"testing"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/wire"
)

// After a power cut or a failover, other messages have the offsets that clients still hold.
func TestAnOffsetMustHoldTheNamedMessage(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("ns%T", 1)
	at := OffsetOf(t, c.MustSend(SendHeader("ns%T", 0, "UNIQ_KEY\x01KEY\x02"), []byte("x")))
	ownID := string(message.AppendOffsetMsgID(nil, brokertest.Host, message.PhyOffset(at)))
	otherMaster := message.HostOf(netip.MustParseAddrPort("127.0.0.2:10911"))
	foreignID := string(message.AppendOffsetMsgID(nil, otherMaster, message.PhyOffset(at)))

	const refused = wire.ResponseSystemError
	for _, row := range []struct {
		id, topic string
		want      wire.ResponseCode
	}{
		{"KEY", "ns%T", 0},
		{"KEY", "", 0},
		{strings.ToLower(ownID), "T", 0},
		{"", "ns%T", 0},
		{"", "", 0},
		{"LOST", "ns%T", refused},
		{foreignID, "ns%T", refused},
		{ownID, "Other", refused},
		{"", "Other", refused},
	} {
		c.ExpectReply(row.want, wire.RequestConsumerSendMsgBack,
			&wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: "G", OriginMsgID: row.id, OriginTopic: row.topic}, "")
	}
	for topic, want := range map[string]wire.ResponseCode{"ns%T": 0, "T": 0, "": 0, "Other": refused} {
		c.ExpectReply(want, wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: at, Topic: &topic}, "")
	}
	for id, remark := range map[string]string{ownID: "not online", foreignID: "another message"} {
		ExpectRemark(t, c.Call(wire.RequestConsumeMessageDirectly,
			&wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", MsgID: id}, nil), refused, remark)
	}

	end := Transactional{Client: c}.Begin("ns%T", 0, "half", "")
	stale := *end
	stale.MsgID = "LOST"
	stale.CommitOrRollback = message.SysFlagTransactionRollback
	ExpectRemark(t, c.Call(wire.RequestEndTransaction, &stale, nil), refused, "another message")
	end.CommitOrRollback = message.SysFlagTransactionCommit
	c.ExpectReply(0, wire.RequestEndTransaction, end, "")
	if got := c.Drain("ns%T", 0, 1, 1); got[0] != "half" {
		t.Errorf("committed %q", got)
	}
}
