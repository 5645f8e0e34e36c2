package processor

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/netio"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// Requests captured between Apache RocketMQ 5.5.0 and the Java client, the Go client and mqadmin
// get responses of the same shape, wherever the captured state can be reproduced.
func TestResponseShapesMatchApache(t *testing.T) {
	exchanges, err := wiretest.Load("testdata/frames.jsonl")
	testutil.Must(t, err)
	tables := []string{"table", "topicConfigTable", "subscriptionGroupTable", "forbiddenTable", "subscriptionTable",
		"offsetTable", "data", "attributes",
		"topicQueueMappingDetailMap", "topicQueueMappingInfoMap"}
	fixtures := map[string]*fixture{}
	compared := 0
	for _, e := range exchanges {
		request, err := wiretest.Decode(e.Request)
		testutil.Must(t, err)
		b := fixtures[e.Client]
		if setup := setups[wire.RequestCode(e.Code)]; setup != nil {
			b = indexed(t)
			setup(b, fieldOf(request), e)
		} else if b == nil {
			b = newFixture(t)
			fixtures[e.Client] = b
			prepare(t, b, exchanges, e.Client)
		}
		reply := b.run(b.processors[wire.RequestCode(e.Code)], b.request(request, 1, "127.0.0.1:40000"))
		response, err := wiretest.Decode(wire.AppendReply(nil, request.Encoding, request.Opaque, &reply))
		testutil.Must(t, err)
		if e.Response == nil || differs(wire.RequestCode(e.Code)) {
			continue
		}
		want, err := wiretest.Decode(e.Response)
		testutil.Must(t, err)
		compared++
		if wire.RequestCode(e.Code) == wire.RequestQueryConsumerOffset && wire.ResponseCode(want.Code) == wire.ResponseQueryNotFound {
			if reply.Code != 0 || reply.Header != (wire.OffsetResponseHeader{}) { // differs on purpose
				t.Errorf("%s: an unused queue: %+v, want offset 0", e.Client, reply)
			}
			continue
		}
		// This capture names another topic than that of its record, which only Apache accepts.
		if wire.RequestCode(e.Code) == wire.RequestViewMessageByID && e.Client == "mqadmin-5.5.0" {
			b.expect(e.Client, reply, wire.ResponseSystemError, "the offset holds a message of another topic than WireAdm", "")
			continue
		}
		if got, want := trim(e, wiretest.Shape(response, tables...)), trim(e, wiretest.Shape(want, tables...)); got != want {
			t.Errorf("%s, code %d:\n got %s\nwant %s", e.Client, e.Code, got, want)
		}
	}
	if compared < 150 {
		t.Errorf("only %d exchanges", compared)
	}
}

// differs reports the codes that differ on purpose: the captured broker had SQL92 enabled and
// accepted setting changes.
func differs(code wire.RequestCode) bool {
	return code == wire.RequestCheckClientConfig || code == wire.RequestUpdateBrokerConfig
}

// trim removes known differences from a shape.
func trim(e wiretest.Exchange, shape string) string {
	if wire.RequestCode(e.Code) == wire.RequestGetTopicStatsInfo {
		shape = strings.Replace(shape, " topicPutTps number", "", 1)
	}
	return shape
}

// fieldOf returns a getter for a request's ext fields, which yields "" for a missing one.
func fieldOf(request *wire.Command) func(name string) string {
	return func(name string) string {
		value, _ := request.GetExt(name)
		return string(value)
	}
}

// setups prepare a separate fixture for the codes that depend on log offsets or list all topics or
// groups.
var setups = map[wire.RequestCode]func(b *fixture, field func(string) string, e wiretest.Exchange){
	wire.RequestQueryMessage: func(b *fixture, field func(string) string, e wiretest.Exchange) {
		if capturedCode(b, e) != wire.ResponseSuccess {
			return
		}
		begin, _ := strconv.ParseInt(field("beginTimestamp"), 10, 64)
		b.clock.Store(max(begin, b.clock.Load()))
		if field("_UNIQUE_KEY_QUERY") == "true" {
			b.keyed(field("topic"), field("key"), "", "")
		} else {
			b.keyed(field("topic"), "U", field("key"), "")
		}
	},
	wire.RequestViewMessageByID: func(b *fixture, field func(string) string, e wiretest.Exchange) {
		b.recordAt(field("offset"), capturedTopic(b, e), "U")
	},
	wire.RequestConsumerSendMsgBack: func(b *fixture, field func(string) string, _ wiretest.Exchange) {
		b.recordAt(field("offset"), field("originTopic"), field("originMsgId"))
	},
	wire.RequestGetConsumeStats: func(b *fixture, field func(string) string, _ wiretest.Exchange) {
		b.consumed(cmp.Or(field("topic"), "T"), field("consumerGroup"))
	},
	wire.RequestGetBrokerConsumeStats: func(b *fixture, _ func(string) string, e wiretest.Exchange) {
		// The response is keyed by group, so keep one group with the first captured name.
		all, _, _ := b.deps.Groups.Snapshot()
		for _, group := range all {
			b.deps.Groups.Delete(group.Name())
		}
		_, rest, _ := strings.Cut(string(e.Response), `"consumeStatsList":[{"`)
		name, _, _ := strings.Cut(rest, `"`)
		b.consumed("T", name)
	},
	wire.RequestInvokeBrokerToResetOffset: func(b *fixture, field func(string) string, _ wiretest.Exchange) {
		b.consumed(field("topic"), field("group"))
	},
	wire.RequestQueryConsumeQueue: func(b *fixture, field func(string) string, _ wiretest.Exchange) {
		b.consumed(field("topic"), field("consumerGroup"))
		b.callFrom(7, wire.RequestHeartBeat, heartbeat(field("consumerGroup"), field("topic"), ""))
	},
	wire.RequestViewBrokerStatsData: func(b *fixture, field func(string) string, e wiretest.Exchange) {
		if capturedCode(b, e) == wire.ResponseSuccess {
			b.deps.Stats.Item(stats.TopicPutNums, []byte(field("statsKey"))).Add(1)
		}
	},
	wire.RequestGetConsumerRunningInfo: func(b *fixture, field func(string) string, e wiretest.Exchange) {
		b.callFrom(7, wire.RequestHeartBeat, strings.Replace(heartbeat(field("consumerGroup"), "T", ""),
			`"c1"`, strconv.Quote(field("clientId")), 1))
		want, err := wiretest.Decode(e.Response)
		testutil.Must(b.t, err)
		b.client = func(_ netio.ConnRef, request *wire.Command) *wire.Command {
			if wire.RequestCode(request.Code) != wire.RequestGetConsumerRunningInfo {
				return nil
			}
			return &wire.Command{Flag: 1, Body: want.Body}
		}
	},
	wire.RequestCleanUnusedTopic: func(*fixture, func(string) string, wiretest.Exchange) {},
}

func capturedCode(b *fixture, e wiretest.Exchange) wire.ResponseCode {
	response, err := wiretest.Decode(e.Response)
	testutil.Must(b.t, err)
	return wire.ResponseCode(response.Code)
}

// capturedTopic returns the topic of the record in a captured response.
func capturedTopic(b *fixture, e wiretest.Exchange) string {
	response, err := wiretest.Decode(e.Response)
	testutil.Must(b.t, err)
	var v message.View
	testutil.Must(b.t, message.ParseView(response.Body, &v))
	return string(v.Topic)
}

// recordAt stores a record at the given offset of an empty log.
func (b *fixture) recordAt(position, topic, uniqKey string) {
	b.t.Helper()
	at, err := strconv.Atoi(position)
	testutil.Must(b.t, err)
	if at > 0 {
		b.send("T", 0, "")
		b.send("T", 0, strings.Repeat("x", at-2*int(b.deps.Store.Wrote())))
	}
	if int(b.deps.Store.Wrote()) != at {
		b.t.Fatalf("the log ends at %d instead of %d", b.deps.Store.Wrote(), at)
	}
	b.keyed(topic, uniqKey, "", "")
}

// consumed creates a topic with one message that the group has consumed.
func (b *fixture) consumed(topic, group string) {
	b.t.Helper()
	b.deps.Topics.CreateOnSend(topics.SendCreation{Topic: topic, DefaultTopic: wire.AutoCreateTopic, QueueNums: 4})
	b.deps.Groups.LookupOrCreate(account.None, group)
	for id := range message.QueueID(4) {
		b.send(topic, id, "x")
		b.deps.Offsets.Commit(account.None, []byte(group), []byte(topic), id, 1)
	}
}

// prepare creates the topics, groups, members, offsets and messages that the captured responses
// refer to.
func prepare(t *testing.T, b *fixture, exchanges []wiretest.Exchange, client string) {
	for _, e := range exchanges {
		if e.Client != client {
			continue
		}
		request, err := wiretest.Decode(e.Request)
		testutil.Must(t, err)
		field := fieldOf(request)
		completed := int32(-1)
		found := true
		if e.Response != nil {
			want, err := wiretest.Decode(e.Response)
			testutil.Must(t, err)
			completed = want.Code
			offset, ok := want.GetExt("offset")
			found = ok && string(offset) != "0"
		}
		code := wire.RequestCode(e.Code)
		if topic := field("topic"); topic != "" && code != wire.RequestUpdateAndCreateTopic {
			b.deps.Topics.CreateOnSend(topics.SendCreation{Topic: topic, DefaultTopic: wire.AutoCreateTopic, QueueNums: 4})
		}
		group := field("consumerGroup")
		if group != "" {
			b.deps.Groups.LookupOrCreate(account.None, group)
		}
		switch {
		case code == wire.RequestQueryConsumerOffset && completed == 0 && found:
			b.deps.Offsets.Commit(account.None, []byte(group), []byte(field("topic")), queueID(field("queueId")), 3)
		case code == wire.RequestQueryConsumerOffset && completed == 0, code == wire.RequestGetTopicStatsInfo:
			b.send(field("topic"), max(queueID(field("queueId")), 0), "x")
		case code == wire.RequestGetConsumerListByGroup && completed == 0, code == wire.RequestGetConsumerConnectionList && completed == 0:
			b.callFrom(7, wire.RequestHeartBeat, heartbeat(group, "T", ""))
		case code == wire.RequestGetProducerConnectionList && completed == 0:
			b.callFrom(7, wire.RequestHeartBeat, strings.Replace(heartbeat("g", "T", ""), `"P"`, `"`+field("producerGroup")+`"`, 1))
		case code == wire.RequestQueryTopicConsumeByWho:
			b.deps.Offsets.Commit(account.None, []byte("g"), []byte(field("topic")), 0, 1)
		case code == wire.RequestGetAllProducerInfo:
			b.callFrom(7, wire.RequestHeartBeat, heartbeat("g", "T", ""))
		}
	}
}

func queueID(text string) message.QueueID {
	id := slices.Index([]string{"0", "1", "2", "3", "4", "5", "6", "7"}, text)
	return message.QueueID(id)
}
