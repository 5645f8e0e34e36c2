package broker

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/wire"
)

// In the topic S, this broker stores the logical queues 1 and 3 in its queues 0 and 1.
const (
	staticQueues = `1:[{"bname":"test","queueId":0}],3:[{"bname":"test","queueId":1}]`
	movedQueue   = `0:[{"bname":"other","queueId":0},{"gen":1,"bname":"test","queueId":2,"logicOffset":-1}]`
)

func staticMapping(epoch int, queues string) string {
	return fmt.Sprintf(`{"topic":"S","bname":"test","epoch":%d,"totalQueues":4,"hostedQueues":{%s}}`, epoch, queues)
}

func staticHeader(queues int32) wire.CreateTopicRequestHeader {
	return wire.CreateTopicRequestHeader{Topic: "S", DefaultTopic: "TBW102", ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6,
		TopicFilterType: wire.TopicFilterSingleTag, Force: new(true)}
}

func TestStaticTopicsTranslateQueueIDs(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := dial(t, b.addr, wire.EncodingJSON)
	c.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(2), staticMapping(1, staticQueues))
	c.expectReply(0, wire.RequestUpdateAndCreateTopic, staticHeader(8), "") // as RocketMQ Streams does
	expectField := func(cmd *wire.Command, name, want string) {
		t.Helper()
		if got, _ := cmd.GetExt(name); string(got) != want {
			t.Errorf("%s is %q, want %s: code %d %s", name, got, want, cmd.Code, cmd.Remark)
		}
	}
	expectField(c.send(sendHeader("S", 3, ""), []byte("x")), "queueId", "3")
	c.drain("S", 3, 0, 1)
	expectField(c.call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "S", QueueID: 3}, nil), "offset", "1")
	c.write(frameWith(wire.RequestGetMaxOffset, map[string]string{"topic": "S", "queueId": "1", "lo": "false"}, ""))
	expectField(c.receive(), "offset", "1")

	pull := pullAs("G", "S")
	pull.QueueID = 3
	pull.SysFlag |= wire.PullSysFlagCommitOffset
	pull.CommitOffset = 1
	c.pull(pull)
	query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "S", QueueID: 3}
	expectField(c.call(wire.RequestQueryConsumerOffset, query, nil), "offset", "1")

	elsewhere := map[string]string{"topic": "S", "queueId": "0", "consumerGroup": "G", "commitOffset": "0", "timestamp": "0"}
	for _, code := range []wire.RequestCode{wire.RequestQueryConsumerOffset, wire.RequestUpdateConsumerOffset, wire.RequestGetMaxOffset,
		wire.RequestGetMinOffset, wire.RequestSearchOffsetByTimestamp, wire.RequestGetEarliestMsgStoreTime} {
		c.write(frameWith(code, elsewhere, ""))
		c.expectCode(wire.ResponseNotLeaderForQueue)
	}
	for _, code := range []int32{c.send(sendHeader("S", 0, ""), []byte("x")).Code, c.pull(pullAs("G", "S")).Code} {
		if wire.ResponseCode(code) != wire.ResponseNotLeaderForQueue {
			t.Errorf("a queue of another broker: code %d", code)
		}
	}

	assignment := c.call(wire.RequestQueryAssignment, nil, []byte(`{"topic":"S","messageModel":"BROADCASTING"}`)).Body
	if strings.Count(string(assignment), `"__syslo__global__"`) != 4 {
		t.Errorf("the assignment is %s", assignment)
	}

	for range 30 {
		c.mustSend(sendHeader("S", -1, ""), []byte("x"))
	}
	if n := b.store.Queue("S", 0).Next() + b.store.Queue("S", 1).Next(); n != 31 {
		t.Errorf("only %d messages are in logical queues", n)
	}
}

func TestBadMappingsChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := dial(t, b.addr, wire.EncodingJSON)
	c.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(2), staticMapping(1, staticQueues))
	before := b.topics.DataVersion()
	for body, want := range map[string]string{
		staticMapping(2, movedQueue):                          "moving a queue",
		staticMapping(2, `1:[{"bname":"test","queueId":2}]`):  "moving a queue",
		staticMapping(2, `0:[{"bname":"test","queueId":1}]`):  "two logical queues",
		staticMapping(2, `0:[{"bname":"test","queueId":-1}]`): "negative",
		staticMapping(2, `0:[{"bname":"test","queueId":3}]`):  "more read and write queues",
		staticMapping(2, `4:[{"bname":"test","queueId":2}]`):  "below totalQueues",
		staticMapping(2, `1:[]`):                              "have a physical queue",
		staticMapping(0, staticQueues):                        "epoch",
		`{"topic":"Other","bname":"test"}`:                    "another topic",
	} {
		cmd := c.call(wire.RequestUpdateAndCreateStaticTopic, staticHeader(3), []byte(body))
		if wire.ResponseCode(cmd.Code) != wire.ResponseSystemError || !strings.Contains(string(cmd.Remark), want) {
			t.Errorf("%s: code %d %s", body, cmd.Code, cmd.Remark)
		}
	}
	c.expectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateTopic, staticHeader(1), "")
	if b.topics.DataVersion() != before {
		t.Error("the topic has changed")
	}
}

func TestAMappingCannotHideTheQueuesOfAnOrdinaryTopic(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).admin
	c.createTopic("S", 3)
	c.mustSend(sendHeader("S", 2, ""), []byte("x"))
	c.expectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateStaticTopic, staticHeader(3), staticMapping(1, staticQueues))
	c.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(3),
		staticMapping(1, staticQueues+`,0:[{"bname":"test","queueId":2}]`))
	c.drain("S", 0, 0, 1)
}

func TestABrokerWithoutLogicalQueuesOffersNoneToProducers(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.admin.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(0), staticMapping(1, ""))
	b.admin.expectReply(0, wire.RequestUpdateAndCreateTopic, staticHeader(8), "")
	if n := b.topics.Find("S").Config().WriteQueueNums; n != 0 {
		t.Errorf("%d write queues", n)
	}
}

func TestStaticTopicsAreResetOnTheBroker(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("useServerSideResetOffset=false"))
	c := b.admin
	c.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(2), staticMapping(1, staticQueues))
	b.updateGroup(`{"groupName":"G"}`)
	c.mustSend(sendHeader("S", 3, ""), []byte("x"))
	c.drain("S", 3, 0, 1)
	c.expectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "S", Group: "G", Timestamp: 1}, "")
	pull := pullAs("G", "S")
	pull.QueueID = 3
	pull.QueueOffset = 1
	if next, _ := c.pull(pull).GetExt("nextBeginOffset"); string(next) != "0" {
		t.Errorf("the consumer continues at %s", next)
	}
}

func TestStaticTopicsServeGRPCAndOnlyTheirTenant(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableTopicMessageTypeCheck=false"), WithACL())
	b.updateGroup(`{"groupName":"G"}`)
	other, own := b.addUser("other", "Allow Topic:Other Create"), staticHeader(2)
	own.Topic = "Other"
	mapping := staticMapping(1, staticQueues)
	other.expectReply(denied, wire.RequestUpdateAndCreateStaticTopic, staticHeader(2), mapping)
	other.expectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateStaticTopic, own, mapping)

	b.admin.expectReply(0, wire.RequestUpdateAndCreateStaticTopic, staticHeader(8), mapping)
	c := b.grpcAs("c", "root", "root-secret")
	for id := range int32(8) {
		m := newMessage("S", fmt.Sprint(id))
		m.SystemProperties.QueueId = id
		c.send(m)
	}
	c.receive(receiveOf("S", "G"), 8)
	if n := b.store.Queue("S", 0).Next() + b.store.Queue("S", 1).Next(); n != 8 {
		t.Errorf("only %d messages are in logical queues", n)
	}
}
