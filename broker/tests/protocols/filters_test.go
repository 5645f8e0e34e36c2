package protocols

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// joinWithTags adds a new connection to the group G.
func joinWithTags(b *Broker, id string, version int, tags ...string) *Client {
	c := b.Connect()
	subscribeToTags(c, id, version, tags...)
	return c
}

func subscribeToTags(c *Client, id string, version int, tags ...string) {
	c.Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"G","messageModel":"CLUSTERING",`+
		`"subscriptionDataSet":[{"topic":"T","subString":%q,"tagsSet":["%s"],"subVersion":%d}]}]}`,
		id, strings.Join(tags, "||"), strings.Join(tags, `","`), version))
}

// pushPull is a pull of a push consumer in the group G, which relies on its heartbeats.
func pushPull(offset, version int64) *wire.PullMessageHeader {
	return &wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), QueueOffset: offset, MaxMsgNums: 32, SubVersion: version}
}

// sendTagged sends messages whose tag is the first letter of their id.
func sendTagged(b *Broker, ids ...string) {
	c := b.Connect()
	for _, id := range ids {
		c.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01"+id+"\x02TAGS\x01"+id[:1]+"\x02"), []byte(id))
	}
	b.Settle()
}

func TestPullHasItsMembersFilterAndANarrowNewcomerWaits(t *testing.T) {
	t.Parallel()
	b := Start(t)
	sendTagged(b, "p1", "r1", "x1")
	list := wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}
	listed := func(c *Client) string { return string(c.MustCall(wire.RequestGetConsumerListByGroup, list, "").Body) }
	old := joinWithTags(b, "old", 1, "p")
	wide := joinWithTags(b, "wide", 2, "p", "r")
	narrow := joinWithTags(b, "narrow", 3, "r")
	joinWithTags(b, "old", 1, "p").Close() // a second connection of a listed client is no newcomer
	ExpectPull(t, old.Pull(pushPull(0, 1)), "code 0 next 3 p1")
	ExpectPull(t, wide.Pull(pushPull(0, 2)), "code 0 next 3 p1 r1")
	ExpectPull(t, b.Connect().Pull(pushPull(0, 1)), "code 0 next 3 p1 r1 x1") // the client of an unknown connection filters

	ExpectRemark(t, narrow.Pull(pushPull(0, 3)), wire.ResponseSystemError, "its filter [r] for topic T would skip messages")
	narrow.Write(narrow.FrameOf(wire.RequestGetConsumerListByGroup, list))
	rejection := narrow.Receive()
	for !rejection.IsResponse() {
		rejection = narrow.Receive()
	}
	ExpectRemark(t, rejection, wire.ResponseSystemError, "this consumer gets no queues")
	testutil.Equal(t, "the members", listed(narrow), `{"consumerIdList":["old","wide"]}`)

	subscribeToTags(old, "old", 4, "x")
	testutil.Equal(t, "the members after a change of a filter", listed(wide), `{"consumerIdList":["wide"]}`)
	wide.Close()
	testutil.Eventually(t, "the newcomer's turn", func() bool { return listed(narrow) == `{"consumerIdList":["narrow"]}` })
	ExpectPull(t, narrow.Pull(pushPull(0, 3)), "code 0 next 3 r1")
}

func receiveOfTags(expression string) *pb.ReceiveMessageRequest {
	r := ReceiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: expression}
	if strings.Contains(expression, "=") {
		r.FilterExpression.Type = pb.FilterType_SQL
	}
	return r
}

func TestReceivePassesOverOnlyWhatNoMemberSelects(t *testing.T) {
	t.Parallel()
	for name, filters := range map[string][2]string{"tags": {"p", "p||r"}, "SQL92": {"TAGS = 'p'", "TAGS = 'r'"}} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithGRPC())
			b.AddTopic("T", "", 1)
			old, next := b.DialGRPC("old"), b.DialGRPC("next")
			settings := Subscribing("G", "T", "")
			settings.GetSubscription().Subscriptions[0].Expression = receiveOfTags(filters[1]).FilterExpression
			next.Settings(settings)
			sendTagged(b, "p1", "r1", "x1", "r2", "p2")
			old.ExpectIDs(receiveOfTags(filters[0]), "p1#1 p2#1")

			// The old member now stops in the retry topic, and must still get new messages.
			held := b.Hold(old, receiveOfTags(filters[0]))
			sendTagged(b, "p3")
			testutil.Equal(t, "the held receive", IDs(<-held), "p3#1")
			b.Restart(b.Disk)
			b.DialGRPC("next").ExpectIDs(receiveOfTags("*"), "r1#1 r2#1")
		})
	}
}

// The members declare no filters here, as after a restart of the broker.
func TestOrderedReceiveWaitsForTheMemberThatSelectsAMessage(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	b.UpdateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
	paid, refund := b.DialGRPC("paid"), b.DialGRPC("refund")
	Expect(refund, pb.Code_OK, refund.Heartbeat, &pb.HeartbeatRequest{Group: Named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	consumeRefund := func(want string) {
		Expect(refund, pb.Code_OK, refund.AckMessage, AckOf("G", refund.ExpectIDs(receiveOfTags("r"), want)...))
	}
	sendTagged(b, "r0")
	consumeRefund("r0#1")

	sendTagged(b, "r1", "x1")
	held := b.Hold(paid, receiveOfTags("p"))
	consumeRefund("r1#1")
	sendTagged(b, "r2", "p1")
	Expect(refund, pb.Code_OK, refund.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	testutil.Equal(t, "the receive after the other member has left", IDs(<-held), "p1#1")
}
