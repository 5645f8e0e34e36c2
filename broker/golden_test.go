package broker_test

import (
	"fmt"
	"testing"

	"peregrine/broker/fetch"
	. "peregrine/broker/internal/harness"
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
		c := Dial(t, b.Addr, request.Encoding)
		switch wire.RequestCode(e.Code) {
		case wire.RequestPullMessage:
			preparePull(c, b, request, want)
		case wire.RequestSendBatchMessage:
			var h wire.SendMessageHeader
			if err := h.DecodeV2(request); err != nil {
				t.Fatal(err)
			}
			c.CreateTopic(string(h.Topic), 8)
		case wire.RequestSendReplyMessageV2:
			takeReply(t, b, request)
		}
		c.Write(e.Request)
		response := c.Receive()
		for !response.IsResponse() {
			response = c.Receive()
		}
		got, expected := wiretest.Shape(response, "table"), wiretest.Shape(want, "table")
		if wire.RequestCode(e.Code) == wire.RequestPullMessage && response.Code != int32(wire.ResponseSubscriptionNotLatest) {
			got, expected = got+" "+string(response.Remark), expected+" "+string(want.Remark)
		}
		if got != expected || response.Opaque != request.Opaque {
			t.Errorf("%s, code %d:\n got %s\nwant %s", e.Client, e.Code, got, expected)
		}
		c.Close()
		b.Shutdown()
	}
}

// takeReply connects as the requester of a reply and acknowledges the push.
func takeReply(t *testing.T, b *Broker, reply *wire.Command) {
	t.Helper()
	var h wire.SendMessageHeader
	if err := h.DecodeV2(reply); err != nil {
		t.Fatal(err)
	}
	var properties message.PropertyMap
	properties.Parse(h.Properties)
	requester := Dial(t, b.Addr, wire.EncodingJSON)
	requester.Request(wire.RequestHeartBeat,
		fmt.Appendf(nil, `{"clientID":%q,"producerDataSet":[{"groupName":"p"}]}`, properties.Get(message.PropertyReplyToClient)))
	go func() {
		if pushed, err := requester.ReadCommand(WaitMax); err == nil {
			_ = requester.WriteRaw(wire.AppendCommand(nil, &wire.Command{Encoding: wire.EncodingJSON, Opaque: pushed.Opaque, Flag: 1}), 0)
		}
	}()
}

// preparePull creates the topic, group and messages that a captured response implies.
func preparePull(c *Client, b *Broker, request, response *wire.Command) {
	c.T.Helper()
	var h wire.PullMessageHeader
	if err := h.Decode(request); err != nil {
		c.T.Fatal(err)
	}
	topic := string(h.Topic)
	c.CreateTopic(topic, 8)
	b.Parts().Groups.LookupOrCreate(account.None, string(h.ConsumerGroup))
	tag := "TagA"
	count := int64(1)
	switch status := string(response.Remark); {
	case wire.ResponseCode(response.Code) == wire.ResponseSubscriptionNotLatest:
		// Unlike Apache, the broker gives this response only to a consumer of an SQL92 filter.
		const heartbeat = `{"clientID":"member","consumerDataSet":[{"groupName":%q,"subscriptionDataSet":[%s]}]}`
		older := SQLSubscription(topic, "n > 1", int(h.SubVersion)-1)
		c.Request(wire.RequestHeartBeat, fmt.Appendf(nil, heartbeat, h.ConsumerGroup, older))
		return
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
		c.Join(string(h.ConsumerGroup), "member", topic, "TagA", int(h.SubVersion))
	}
	for range count {
		c.MustSend(SendHeader(topic, h.QueueID, "TAGS\x01"+tag+"\x02"), []byte("m"))
	}
	if count > 0 {
		testutil.Eventually(c.T, "the messages", func() bool {
			q := b.Store.LookupQueue(h.Topic, message.QueueID(h.QueueID))
			return q != nil && int64(q.Max()) == count
		})
	}
	// The captured consumer had got to its offset by earlier pulls. This consumer seeks instead.
	c.MustCall(wire.RequestGetMinOffset, wire.TopicQueueRequestHeader{Topic: topic, QueueID: h.QueueID}, "")
	c.MustCall(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: topic, QueueID: h.QueueID}, "")
}
