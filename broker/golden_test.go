package broker

import (
	"fmt"
	"testing"

	"peregrine/broker/fetch"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// Sends and pulls captured between Apache RocketMQ 5.5.0 and the Java client, the Go client and
// mqadmin get responses of the same shape. SQL92 and held pulls are omitted; package processor
// covers the other codes.
func TestSendAndPullResponsesMatchApache(t *testing.T) {
	t.Parallel()
	exchanges, err := wiretest.Load("testdata/frames.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	if len(exchanges) < 50 {
		t.Fatalf("%d exchanges", len(exchanges))
	}
	for i, e := range exchanges {
		request, err := wiretest.Decode(e.Request)
		if err != nil {
			t.Fatal(err)
		}
		want, err := wiretest.Decode(e.Response)
		if err != nil {
			t.Fatal(err)
		}
		b := Start(t, OnDiskAt(faultfs.New(), fmt.Sprint("store", i)), With("mappedFileSizeCommitLog=65536", "maxMessageSize=16384"))
		c := dial(t, b.addr, request.Encoding)
		switch wire.RequestCode(e.Code) {
		case wire.RequestPullMessage:
			c.preparePull(b, request, want)
		case wire.RequestSendBatchMessage:
			var h wire.SendMessageHeader
			if err := h.DecodeV2(request); err != nil {
				t.Fatal(err)
			}
			c.createTopic(string(h.Topic), 8)
		case wire.RequestSendReplyMessageV2:
			takeReply(t, b, request)
		}
		c.write(e.Request)
		response := c.receive()
		for !response.IsResponse() {
			response = c.receive()
		}
		got, expected := wiretest.Shape(response, "table"), wiretest.Shape(want, "table")
		if wire.RequestCode(e.Code) == wire.RequestPullMessage && response.Code != int32(wire.ResponseSubscriptionNotLatest) {
			got, expected = got+" "+string(response.Remark), expected+" "+string(want.Remark)
		}
		if got != expected || response.Opaque != request.Opaque {
			t.Errorf("%s, code %d:\n got %s\nwant %s", e.Client, e.Code, got, expected)
		}
		c.Close()
		b.stop()
	}
}

// takeReply connects as the requester of a reply and acknowledges the push.
func takeReply(t *testing.T, b *testBroker, reply *wire.Command) {
	t.Helper()
	var h wire.SendMessageHeader
	if err := h.DecodeV2(reply); err != nil {
		t.Fatal(err)
	}
	var properties message.PropertyMap
	properties.Parse(h.Properties)
	requester := dial(t, b.addr, wire.EncodingJSON)
	requester.request(wire.RequestHeartBeat,
		fmt.Appendf(nil, `{"clientID":%q,"producerDataSet":[{"groupName":"p"}]}`, properties.Get(message.PropertyReplyToClient)))
	go func() {
		if pushed, err := requester.ReadCommand(waitMax); err == nil {
			_ = requester.WriteRaw(wire.AppendCommand(nil, &wire.Command{Encoding: wire.EncodingJSON, Opaque: pushed.Opaque, Flag: 1}), 0)
		}
	}()
}

// preparePull creates the topic, group and messages that a captured response implies.
func (c *testClient) preparePull(b *testBroker, request, response *wire.Command) {
	c.t.Helper()
	var h wire.PullMessageHeader
	if err := h.Decode(request); err != nil {
		c.t.Fatal(err)
	}
	topic := string(h.Topic)
	c.createTopic(topic, 8)
	b.groups.LookupOrCreate(account.None, string(h.ConsumerGroup))
	tag, version := "TagA", int(h.SubVersion)
	count := int64(1)
	switch status := string(response.Remark); {
	case wire.ResponseCode(response.Code) == wire.ResponseSubscriptionNotLatest:
		version--
	case status == fetch.StatusFound.String():
		count = h.QueueOffset + 1
	case status == "NO_MATCHED_MESSAGE":
		tag, count = "Other", h.QueueOffset+1
	case status == "OFFSET_OVERFLOW_ONE":
		count = h.QueueOffset
	case status == "NO_MESSAGE_IN_QUEUE":
		count = 0
	}
	if h.SysFlag&wire.PullSysFlagSubscription == 0 {
		c.join(string(h.ConsumerGroup), "member", topic, "TagA", version)
	}
	for range count {
		c.mustSend(sendHeader(topic, h.QueueID, "TAGS\x01"+tag+"\x02"), []byte("m"))
	}
	if count > 0 {
		testutil.Eventually(c.t, "the messages", func() bool {
			q := b.store.LookupQueue(h.Topic, message.QueueID(h.QueueID))
			return q != nil && int64(q.Max()) == count
		})
	}
}
