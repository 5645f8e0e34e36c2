package broker

import (
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/wire"
)

// mqadmin finds a group's brokers by the route of its retry topic.
func TestGRPCConsumersGetARetryTopic(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("rejectPullConsumerEnable=true"))
	b.updateTopic(wire.TopicConfig{TopicName: "T", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, Order: true}, "")
	push, simple := b.dialGRPC("push"), b.dialGRPC("simple")
	push.settings(subscribing("P", "T", "*"))
	expect(simple, pb.Code_OK, simple.Heartbeat, &pb.HeartbeatRequest{Group: named("S"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	for _, group := range []string{"P", "S"} {
		if b.topics.Find("%RETRY%"+group) == nil || b.groups.Find(group) == nil || len(b.clients.Consumers(group)) != 1 {
			t.Errorf("group %s lacks its retry topic, its settings or its member", group)
		}
	}
	expect(push, pb.Code_OK, push.Heartbeat, &pb.HeartbeatRequest{Group: named("P"), ClientType: pb.ClientType_PUSH_CONSUMER})
	if !b.topics.IsOrder("%RETRY%P") {
		t.Error("a heartbeat without subscriptions has changed the retry topic")
	}
}
