package simulation

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
)

// liteStart is an offset option, and where it puts a new group in a lite topic of four messages.
type liteStart struct {
	Type   string `json:"type"`
	Value  int64  `json:"value"`
	offset int64
}

// liteSubscriptions follows an exclusive group through what docs/reference/lite-topics.md
// describes.
func (e *exercise) liteSubscriptions() {
	// After a step back of the clock, the broker may wait for a time that it has recorded.
	expires := e.step.number("pick")%5 == 0 && e.node.cfg.MinLiteTTL <= time.Minute.Milliseconds() && !e.stepped
	e.openTopic(1, "+message.type=LITE")
	config := wire.NewSubscriptionGroupConfig(e.id)
	config.Attributes = map[string]string{"+lite.bind.topic": e.id, "+lite.sub.model": "Exclusive",
		"+lite.sub.reset.offset.exclusive": "true", "+lite.sub.reset.offset.unsubscribe": "true"}
	e.openGroup(config)
	for id := range strings.FieldsSeq("u0 u1 v0 u2 u3 v1") {
		e.put(id, message.PropertyLiteTopic, id[:1])
	}
	e.await("the end of lite topic v", 2, func() any { return e.liteInfo("v").TopicOffset.MaxOffset })
	e.equal("the number of lite topics", e.liteCount(), 2)

	e.startAndSuspend()
	e.displace()
	e.resetLite()
	if expires {
		e.openTopic(1, "+lite.topic.expiration=1")
		e.await("the number of lite topics after their expiration", 0, func() any { return e.liteCount() })
		e.put("v2", message.PropertyLiteTopic, "v")
		e.consumeLiteTopic("a", "v2")
	}
	e.closeTopic()
}

func (e *exercise) startAndSuspend() {
	e.hasCode("an invalid name", e.subscribe("a", "PARTIAL_ADD", "u.", nil), wire.ResponseInvalidParameter)
	e.hasCode("a negative offset", e.subscribe("a", "PARTIAL_ADD", "u", &liteStart{"OFFSET", -1, 0}), wire.ResponseInvalidParameter)
	e.equal("the subscribers after invalid requests", e.liteInfo("u").Subscriber, "[]")

	start := variant(e.step, liteStart{"POLICY", 1, 0}, liteStart{"OFFSET", 2, 2}, liteStart{"TAIL_N", 1, 3}, liteStart{"TIMESTAMP", 1, 0})
	e.hasCode("a subscription", e.subscribe("a", "PARTIAL_ADD", "u", &start), wire.ResponseSuccess)
	owed := strings.Join(strings.Fields("u0 u1 u2 u3")[start.offset:], " ")
	handles := e.awaitLite("a")
	progress := e.liteProgress(new("u")).LiteTopicOffsetWrapper
	if progress == nil || progress.ConsumerOffset != start.offset || progress.PullOffset != start.offset+int64(len(handles)) {
		e.fail("wrong answer", "a group that has popped u from offset %d has the progress %+v", start.offset, progress)
	}

	// A suspension brings the whole batch again, and outdates its handle.
	suspension := changeOf(handles[0].ack, time.Second)
	suspension.LiteTopic = "u"
	suspension.Suspend = true
	e.must(wire.RequestChangeMessageInvisibleTime, suspension, nil)
	e.equal("the success of an ack with an old handle", e.call(wire.RequestAckMessage, &handles[0].ack, nil).ok(), false)
	e.consumeLiteTopic("a", owed)
	e.equal("the lag after the acks", e.liteProgress(nil).TotalLagCount, 0)
}

func (e *exercise) displace() {
	e.hasCode("a subscription", e.subscribe("b", "PARTIAL_ADD", "u", nil), wire.ResponseSuccess)
	e.equal("the messages of a displaced client", len(e.popLite("a")), 0)
	e.consumeLiteTopic("b", "u0 u1 u2 u3")

	// The periodic request of a client that has missed its displacement takes nothing back.
	e.hasCode("a complete subscription", e.subscribe("a", "COMPLETE_ADD", "u v", nil), wire.ResponseSuccess)
	e.equal("the subscribers of u", e.liteInfo("u").Subscriber, []wire.ClientGroup{{ClientID: "b", Group: e.id}})
	h := &wire.GetLiteClientInfoRequestHeader{ParentTopic: e.id, Group: &e.id, ClientID: new("a"), MaxCount: 10}
	e.equal("the lite topics of a", decoded[wire.LiteClientInfo](e.must(wire.RequestGetLiteClientInfo, h, nil)).LiteTopicSet, "&[v]")

	e.hasCode("an unsubscription", e.subscribe("b", "PARTIAL_REMOVE", "u", nil), wire.ResponseSuccess)
	e.equal("the lag after the unsubscription", e.liteProgress(nil).TotalLagCount, 6)
}

func (e *exercise) resetLite() {
	e.must(wire.RequestInvokeBrokerToResetOffset, &wire.ResetOffsetRequestHeader{Topic: e.id, Group: e.id, Timestamp: -1}, nil)
	e.equal("the lag after a reset to the end", e.liteProgress(nil).TotalLagCount, 0)
	e.equal("the messages after a reset to the end", len(e.popLite("a")), 0)
	e.must(wire.RequestInvokeBrokerToResetOffset, &wire.ResetOffsetRequestHeader{Topic: e.id, Group: e.id, Timestamp: 1}, nil)
	e.must(wire.RequestTriggerLiteDispatch, &wire.TriggerLiteDispatchRequestHeader{Group: e.id}, nil)
	e.consumeLiteTopic("a", "v0 v1")
	e.equal("the lag after a reset to the start", e.liteProgress(nil).TotalLagCount, 4)
}

func (e *exercise) subscribe(clientID, action, names string, start *liteStart) response {
	body, _ := json.Marshal(map[string]any{"subscriptionSet": []any{map[string]any{"action": action, "clientId": clientID,
		"group": e.id, "topic": e.id, "liteTopicSet": strings.Fields(names), "offsetOption": start}}})
	return e.call(wire.RequestLiteSubscriptionCtl, nil, body)
}

func (e *exercise) liteInfo(name string) wire.LiteTopicInfo {
	h := &wire.GetLiteTopicInfoRequestHeader{ParentTopic: e.id, LiteTopic: name}
	return decoded[wire.LiteTopicInfo](e.must(wire.RequestGetLiteTopicInfo, h, nil))
}

func (e *exercise) liteCount() int {
	r := e.hasCode("a query for the parent", e.askMaster(wire.RequestGetParentTopicInfo, &wire.TopicRequestHeader{Topic: e.id}), 0)
	return decoded[wire.ParentTopicInfo](r).LiteTopicCount
}

// askMaster is for what a slave would answer from its own copy.
func (e *exercise) askMaster(code wire.RequestCode, header any) response {
	if !e.isForwarded() {
		return e.call(code, header, nil)
	}
	conn := e.connectTo(e.cluster.elected.addr())
	defer conn.Close()
	if code > 1<<15 {
		conn.Encoding = wire.EncodingJSON
	}
	return callOn(conn, responseTime)(code, header, nil)
}

func (e *exercise) liteProgress(name *string) wire.LiteGroupInfo {
	h := &wire.GetLiteGroupInfoRequestHeader{Group: e.id, LiteTopic: name, TopK: 1}
	return decoded[wire.LiteGroupInfo](e.must(wire.RequestGetLiteGroupInfo, h, nil))
}

// popLite returns a handle for each message. The id of one begins with its lite topic.
func (e *exercise) popLite(clientID string) (handles []liteHandle) {
	r := e.call(wire.RequestPopLiteMessage, &wire.PopLiteMessageRequestHeader{ClientID: clientID, ConsumerGroup: e.id, Topic: e.id,
		MaxMsgNum: 32, InvisibleTime: time.Hour.Milliseconds()}, nil)
	if !r.ok() {
		e.hasCode("a lite pop", r, wire.ResponsePollingTimeout)
		return nil
	}
	h := header[wire.PopLiteMessageResponseHeader](e.simulation, r.Command)
	for _, got := range e.records(r.Body) {
		offset := got.light["$"+e.id+"$"+got.id[:1]]
		handles = append(handles, liteHandle{got.id, wire.AckMessageRequestHeader{ConsumerGroup: e.id, Topic: e.id, LiteTopic: got.id[:1],
			Offset: offset, ExtraInfo: fmt.Sprintf("0 %d %d %d 0 broker 0 %d", h.PopTime, h.InvisibleTime, h.ReviveQID, offset)}})
	}
	return handles
}

type liteHandle struct {
	id  string
	ack wire.AckMessageRequestHeader
}

// awaitLite returns the next batch of a client, which the broker may keep short.
func (e *exercise) awaitLite(clientID string) (batch []liteHandle) {
	e.await("whether client "+clientID+" gets a batch", true, func() any {
		batch = e.popLite(clientID)
		return batch != nil
	})
	return batch
}

// consumeLiteTopic expects the next messages of a client to have these ids, and acknowledges them.
func (e *exercise) consumeLiteTopic(clientID, want string) {
	var ids []string
	for len(ids) < len(strings.Fields(want)) {
		for _, h := range e.awaitLite(clientID) {
			ids = append(ids, h.id)
			e.must(wire.RequestAckMessage, &h.ack, nil)
		}
	}
	e.equal("the messages of client "+clientID, strings.Join(ids, " "), want)
}
