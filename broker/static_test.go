package broker_test

import (
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

func TestBadMappingsChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestUpdateAndCreateStaticTopic, StaticHeader(2), StaticMapping(1, StaticQueues))
	before := b.Parts().Topics.DataVersion()
	for body, want := range map[string]string{
		StaticMapping(2, MovedQueue):                          "moving a queue",
		StaticMapping(2, `1:[{"bname":"test","queueId":2}]`):  "moving a queue",
		StaticMapping(2, `0:[{"bname":"test","queueId":1}]`):  "two logical queues",
		StaticMapping(2, `0:[{"bname":"test","queueId":-1}]`): "negative",
		StaticMapping(2, `0:[{"bname":"test","queueId":3}]`):  "more read and write queues",
		StaticMapping(2, `4:[{"bname":"test","queueId":2}]`):  "below totalQueues",
		StaticMapping(2, `1:[]`):                              "have a physical queue",
		StaticMapping(0, StaticQueues):                        "epoch",
		`{"topic":"Other","bname":"test"}`:                    "another topic",
	} {
		cmd := c.Call(wire.RequestUpdateAndCreateStaticTopic, StaticHeader(3), []byte(body))
		if wire.ResponseCode(cmd.Code) != wire.ResponseSystemError || !strings.Contains(string(cmd.Remark), want) {
			t.Errorf("%s: code %d %s", body, cmd.Code, cmd.Remark)
		}
	}
	c.ExpectReply(wire.ResponseSystemError, wire.RequestUpdateAndCreateTopic, StaticHeader(1), "")
	if b.Parts().Topics.DataVersion() != before {
		t.Error("the topic has changed")
	}
}
