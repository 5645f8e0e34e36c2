package protocols

import (
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestTopicBelongsToTheFirstNamespace(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	useGRPC := func(namespace string, want pb.Code) {
		t.Helper()
		c := b.DialGRPC(namespace + "-client")
		m, r := NewMessage("T", "m"), ReceiveOf("T", "G"+namespace)
		m.Topic.ResourceNamespace = namespace
		r.MessageQueue.Topic = m.Topic
		Expect(c, want, c.SendMessage, SendOf(m))
		status, _, _ := c.Poll(c.Ctx, r)
		CheckStatus(t, r, status, want)
	}
	useRemoting := func(namespace string, want wire.ResponseCode) {
		t.Helper()
		c := b.Connect()
		c.Write(FrameWith(wire.RequestSendMessageV2, map[string]string{"ns": namespace, "a": "P", "b": "T", "c": "TBW102", "d": "4",
			"e": "0", "f": "0", "g": "1", "h": "0"}, "m"))
		c.ExpectCode(want)
		c.Write(FrameWith(wire.RequestPopMessage, map[string]string{"ns": namespace, "consumerGroup": "R" + namespace, "topic": "T",
			"queueId": "-1", "maxMsgNums": "1", "invisibleTime": "60000", "pollTime": "0", "bornTime": "0", "initMode": "0"}, ""))
		c.ExpectCode(want)
		c.Write(FrameWith(wire.RequestHeartBeat, map[string]string{"ns": namespace}, `{"clientID":"app","consumerDataSet":`+
			`[{"groupName":"H","messageModel":"BROADCASTING","subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
		c.ExpectCode(want)
	}
	expectOwner := func(owner, other string) {
		t.Helper()
		useGRPC(other, pb.Code_FORBIDDEN)
		useRemoting(other, wire.ResponseNoPermission)
		for _, namespace := range []string{owner, ""} {
			useGRPC(namespace, pb.Code_OK)
			useRemoting(namespace, wire.ResponseSuccess)
		}
	}

	useGRPC("prod", pb.Code_OK)
	expectOwner("prod", "test")
	testutil.Eventually(t, "the attribute", func() bool {
		config := b.Admin.MustCall(wire.RequestGetTopicConfig, wire.TopicRequestHeader{Topic: "T"}, "").Body
		return strings.Contains(string(config), `"namespace":"prod"`)
	})
	b.Restart(b.Disk)
	expectOwner("prod", "test")
	b.Admin.CreateWith("T", "+namespace=test")
	expectOwner("test", "prod")
}
