package simulation

import (
	"fmt"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// invalidSend is a send that must be rejected. An element has the properties within a batch.
type invalidSend struct {
	what       string
	code       wire.ResponseCode
	properties []string
	element    []string
	change     func(*wire.SendMessageHeader)
}

const illegal = wire.ResponseMessageIllegal

var invalidSends = []invalidSend{
	{what: "a level that is no number", code: wire.ResponseSystemError, properties: []string{"DELAY", "soon"}},
	{what: "a time that is no number", code: illegal, properties: []string{"TIMER_DELAY_SEC", "soon"}},
	{what: "a time in a century", code: illegal, properties: []string{"TIMER_DELAY_MS", "3000000000000"}},
	{what: "a recall in the past", code: illegal, properties: []string{"TIMER_DELIVER_MS", "1", "TIMER_DEL_UNIQKEY", "x"}},
	{what: "a delayed half message", code: illegal, properties: []string{"TRAN_MSG", "true", "DELAY", "1"}},
	{what: "a reserved property", code: illegal, properties: []string{"INNER_NUM", "2"}},
	{what: "too many properties", code: illegal, properties: []string{"long", strings.Repeat("x", 1<<15)}},
	{what: "a reserved property in an element", code: illegal, element: []string{"INNER_NUM", "2"}},
	{what: "a half batch", code: illegal, properties: []string{"TRAN_MSG", "true"}, element: []string{}},
	{what: "a batch with a timer", code: illegal, properties: []string{"TIMER_DELAY_SEC", "9"}, element: []string{}},
	{what: "the flag of a half message", code: illegal,
		change: func(h *wire.SendMessageHeader) { h.SysFlag = message.SysFlagTransactionPrepared }},
	{what: "the flag of a batch record", code: illegal, change: func(h *wire.SendMessageHeader) { h.SysFlag = message.SysFlagInnerBatch }},
	{what: "a queue that does not exist", code: wire.ResponseInvalidParameter, change: func(h *wire.SendMessageHeader) { h.QueueID = 9 }},
	{what: "a system topic", code: wire.ResponseNoPermission,
		change: func(h *wire.SendMessageHeader) { h.Topic = []byte("SCHEDULE_TOPIC_XXXX") }},
}

// unusualSends makes sends that must leave no trace, and valid ones that the broker has to amend.
func (e *exercise) unusualSends() {
	e.openTopic(1, "")
	for _, send := range invalidSends {
		h := e.sendHeader(send.properties...)
		body := []byte("invalid")
		if send.element != nil {
			h.Batch = true
			body = message.AppendBatchElement(message.AppendBatchElement(nil, 0, body, nil), 0, body, encodeProperties(send.element...))
		}
		if send.change != nil {
			send.change(h)
		}
		e.hasCode("a send with "+send.what, e.do(client.Send(h, body)), send.code)
	}
	e.hasCode("a send without a body", e.do(client.Send(e.sendHeader(), nil)), illegal)

	h := e.sendHeader("KEYS", "last")
	h.Properties = h.Properties[:len(h.Properties)-1]
	h.QueueID = -1
	e.putWith(h, []byte("anonymous"))
	e.put("republished", "CLUSTER", "other", "POP_CK", "0 1 2 3 0 other 0 0", "MSG_REGION", "other", "INNER_MULTI_QUEUE_OFFSET", "7")
	e.put("overdue", "TIMER_DELIVER_MS", "1")
	e.put("urgent", message.PropertyPriority, "5")
	list := e.holds(e.id, "anonymous republished overdue urgent")
	e.equal("a last property without its separator", list[0].key, "last")
	e.equal("the receipt handle of a republished message", list[1].handle, "")
	e.closeTopic()
}

// retrySends sends to a retry topic, as a consumer does whose send-back has failed.
func (e *exercise) retrySends() {
	config := wire.NewSubscriptionGroupConfig(e.id)
	config.RetryMaxTimes = 2
	e.openGroup(config)
	retry := func(id string, times int32) *wire.SendMessageHeader {
		h := e.sendHeader(message.PropertyUniqKey, id, message.PropertyRetryTopic, "origin")
		h.Topic = []byte("%RETRY%" + e.id)
		h.ReconsumeTimes = times
		return h
	}
	e.putWith(retry("again", 2), []byte("again"))
	e.putWith(retry("dead", 3), []byte("dead"))
	batch := retry("batch", 1)
	batch.Batch = true
	e.hasCode("a batch of retries", e.do(client.Send(batch, message.AppendBatchElement(nil, 0, []byte("batch"), nil))), illegal)
	e.holds("%DLQ%"+e.id, "dead")
	e.holds("%RETRY%"+e.id, "again")
}

// requestAndReply lets the broker push a reply to a producer, which has a connection of its own.
func (e *exercise) requestAndReply() {
	e.openTopic(1, "")
	requester := e.connectTo(e.node.addr())
	defer requester.Close()
	heartbeat := wire.HeartbeatData{ClientID: e.id, ProducerDataSet: []wire.ProducerData{{GroupName: e.id}}}
	e.hasCode("a heartbeat", e.doOn(requester, client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(&heartbeat)}), 0)

	pushed := make(chan string, 1)
	go func() {
		cmd, err := requester.ReadCommand(responseTime)
		if err != nil {
			pushed <- err.Error()
			return
		}
		pushed <- fmt.Sprint(cmd.Code, " ", string(cmd.Body))
		_ = requester.WriteRaw(wire.AppendReply(nil, cmd.Encoding, cmd.Opaque, &wire.Reply{}), 0) // or else the reply fails
	}()
	reply := func(id, to string, properties ...string) response {
		text := encodeProperties(append(properties, message.PropertyUniqKey, id, message.PropertyReplyToClient, to)...)
		return e.call(wire.RequestSendReplyMessage, &wire.ReplyMessageRequestHeader{ProducerGroup: e.id, Topic: e.id,
			DefaultTopic: "TBW102", DefaultTopicQueueNums: 1, BornTimestamp: int64(e.clock()), Properties: string(text)}, []byte(id))
	}
	e.hasCode("a delayed reply", reply("delayed", e.id, message.PropertyDelay, "1"), illegal)
	e.hasCode("a reply", reply("answer", e.id), wire.ResponseSuccess)
	e.equal("what the requester gets", <-pushed, fmt.Sprint(int(wire.RequestPushReplyMessageToClient), " answer"))
	e.hasCode("a reply to an unknown client", reply("astray", "unknown"), wire.ResponseSystemError)
	e.holds(e.id, "answer astray")
	e.closeTopic()
}

// listTimers expects the list of pending timers to follow sends, a recall and a deletion.
func (e *exercise) listTimers() {
	e.openTopic(1, "")
	e.put("third", message.PropertyTimerDelaySec, "9000")
	e.put("first", message.PropertyTimerDelayMs, "3000000")
	handle := *e.put("second", message.PropertyTimerDelaySec, "6000").RecallHandle
	pending := func(count int32) func() any {
		return func() any {
			var ids []string
			h := &wire.ListPendingRequestHeader{Topic: e.id, MaxNum: count}
			for _, m := range decoded[wire.PendingList](e.call(wire.RequestListTimers, h, nil)).Messages {
				ids = append(ids, m.ID)
			}
			return ids
		}
	}
	e.await("the pending timers", "[first second third]", pending(10))
	e.sleep(variant(e.step, 0, 12*time.Second)) // by then they are in a file

	recall := func(topic, handle string) response {
		return e.call(wire.RequestRecallMessage, &wire.RecallMessageRequestHeader{Topic: topic, RecallHandle: handle}, nil)
	}
	e.hasCode("a recall with an invalid handle", recall(e.id, "invalid"), wire.ResponseIllegalOperation)
	e.hasCode("a recall in an unknown topic", recall("unknown", handle), wire.ResponseTopicNotExist)
	e.await("the first two timers", "[first second]", pending(2))
	e.hasCode("a recall", recall(e.id, handle), wire.ResponseSuccess)
	e.await("the timers after a recall", "[first third]", pending(10))
	e.closeTopic()
	e.openTopic(1, "")
	e.await("the timers of a deleted topic", "[]", pending(10))
	e.closeTopic()
}
