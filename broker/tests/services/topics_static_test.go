package services

import (
	"fmt"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

func TestStaticTopicsTranslateQueueIDs(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(2), StaticMapping(1, StaticQueues))
	c.ExpectReply(0, wire.RequestUpdateAndCreateTopic, StaticHeader(8), "") // as RocketMQ Streams does
	expectField := func(cmd *wire.Command, name, want string) {
		t.Helper()
		if got, _ := cmd.GetExt(name); string(got) != want {
			t.Errorf("%s is %q, want %s: code %d %s", name, got, want, cmd.Code, cmd.Remark)
		}
	}
	expectField(c.Send(SendHeader("S", 3, ""), []byte("x")), "queueId", "3")
	c.Drain("S", 3, 0, 1)
	expectField(c.Call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "S", QueueID: 3}, nil), "offset", "1")
	c.Write(FrameWith(wire.RequestGetMaxOffset, map[string]string{"topic": "S", "queueId": "1", "lo": "false"}, ""))
	expectField(c.Receive(), "offset", "1")

	pull := PullAs("G", "S")
	pull.QueueID = 3
	pull.SysFlag |= wire.PullSysFlagCommitOffset
	pull.CommitOffset = 1
	c.Pull(pull)
	query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "S", QueueID: 3}
	expectField(c.Call(wire.RequestQueryConsumerOffset, query, nil), "offset", "1")

	elsewhere := map[string]string{"topic": "S", "queueId": "0", "consumerGroup": "G", "commitOffset": "0", "timestamp": "0"}
	for _, code := range []wire.RequestCode{wire.RequestQueryConsumerOffset, wire.RequestUpdateConsumerOffset, wire.RequestGetMaxOffset,
		wire.RequestGetMinOffset, wire.RequestSearchOffsetByTimestamp, wire.RequestGetEarliestMsgStoreTime} {
		c.Write(FrameWith(code, elsewhere, ""))
		c.ExpectCode(wire.ResponseNotLeaderForQueue)
	}
	for _, code := range []int32{c.Send(SendHeader("S", 0, ""), []byte("x")).Code, c.Pull(PullAs("G", "S")).Code} {
		if wire.ResponseCode(code) != wire.ResponseNotLeaderForQueue {
			t.Errorf("a queue of another broker: code %d", code)
		}
	}

	assignment := c.Call(wire.RequestQueryAssignment, nil, []byte(`{"topic":"S","messageModel":"BROADCASTING"}`)).Body
	if strings.Count(string(assignment), `"__syslo__global__"`) != 4 {
		t.Errorf("the assignment is %s", assignment)
	}

	for range 30 {
		c.MustSend(SendHeader("S", -1, ""), []byte("x"))
	}
	if n := b.Store.Queue("S", 0).Next() + b.Store.Queue("S", 1).Next(); n != 31 {
		t.Errorf("only %d messages are in logical queues", n)
	}
}

func TestAMappingCannotHideTheQueuesOfAnOrdinaryTopic(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).Admin
	c.CreateTopic("S", 3)
	c.MustSend(SendHeader("S", 2, ""), []byte("x"))
	c.ExpectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(3), StaticMapping(1, StaticQueues))
	c.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(3),
		StaticMapping(1, StaticQueues+`,0:[{"bname":"test","queueId":2}]`))
	c.Drain("S", 0, 0, 1)
}

func TestABrokerWithoutLogicalQueuesOffersNoneToProducers(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.Admin.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(0), StaticMapping(1, ""))
	b.Admin.ExpectReply(0, wire.RequestUpdateAndCreateTopic, StaticHeader(8), "")
	if n := b.Monitor().Topic("S").Config().WriteQueueNums; n != 0 {
		t.Errorf("%d write queues", n)
	}
}

func TestStaticTopicsAreResetOnTheBroker(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("useServerSideResetOffset=false"))
	c := b.Admin
	c.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(2), StaticMapping(1, StaticQueues))
	b.UpdateGroup(`{"groupName":"G"}`)
	c.MustSend(SendHeader("S", 3, ""), []byte("x"))
	c.Drain("S", 3, 0, 1)
	c.ExpectReply(0, wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "S", Group: "G", Timestamp: 1}, "")
	pull := PullAs("G", "S")
	pull.QueueID = 3
	pull.QueueOffset = 1
	if next, _ := c.Pull(pull).GetExt("nextBeginOffset"); string(next) != "0" {
		t.Errorf("the consumer continues at %s", next)
	}
}

func TestStaticTopicsServeGRPCAndOnlyTheirTenant(t *testing.T) {
	t.Parallel()
	b := Start(t, With("enableTopicMessageTypeCheck=false"), WithACL())
	b.UpdateGroup(`{"groupName":"G"}`)
	other, own := b.AddUser("other", "Allow Topic:Other Create"), StaticHeader(2)
	own.Topic = "Other"
	mapping := StaticMapping(1, StaticQueues)
	other.ExpectReply(Denied, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(2), mapping)
	other.ExpectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateStaticTopic, own, mapping)

	b.Admin.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(8), mapping)
	c := b.GRPCAs("c", "root", "root-secret")
	for id := range int32(8) {
		m := NewMessage("S", fmt.Sprint(id))
		m.SystemProperties.QueueId = id
		c.Send(m)
	}
	c.Receive(ReceiveOf("S", "G"), 8)
	if n := b.Store.Queue("S", 0).Next() + b.Store.Queue("S", 1).Next(); n != 8 {
		t.Errorf("only %d messages are in logical queues", n)
	}
}
