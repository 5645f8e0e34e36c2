package differential

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
)

// remotingRequests have the fields that the Java client 5.5.0 sends.
var remotingRequests = []request{
	{name: "route", prepare: prepareRoute},
	{name: "heartbeat", prepare: prepareHeartbeat},
	{name: "unregister", prepare: prepareUnregister},
	{name: "check config", prepare: prepareCheckConfig},
	{name: "consumer list", prepare: prepareConsumerList},
	{name: "assignment", prepare: prepareAssignment},
	{name: "lock", prepare: prepareLock},
	{name: "unlock", prepare: prepareUnlock},

	{name: "send", prepare: func(tr *trial) sendable { return withLongNames(prepareSend(tr), wire.RequestSendMessage) }},
	{name: "send v2", prepare: func(tr *trial) sendable { return prepareSend(tr) }},
	{name: "send to a new topic", only: "defaultTopic", prepare: prepareFirstSend},
	{name: "send batch", prepare: prepareBatch},
	{name: "send delayed", only: "properties.DELAY", prepare: prepareDelayed},
	{name: "send timer", only: "properties.TIMER", prepare: prepareTimer},
	{name: "send half", only: "properties.TRAN_MSG", prepare: prepareHalf},
	{name: "end transaction", prepare: prepareEndTransaction},
	{name: "reply", prepare: prepareReply},
	{name: "send back", prepare: prepareSendBack},

	{name: "pull", prepare: preparePull},
	{name: "pull after heartbeat", prepare: preparePullAfterHeartbeat},
	{name: "pop", prepare: preparePop},
	{name: "ack", prepare: prepareAck},
	{name: "batch ack", prepare: prepareBatchAck},
	{name: "change invisible time", prepare: prepareChangeInvisibleTime},

	{name: "query offset", prepare: prepareQueryOffset},
	{name: "update offset", prepare: prepareUpdateOffset},
	{name: "search offset", prepare: offsetQuery(wire.RequestSearchOffsetByTimestamp,
		object{"timestamp": "4000000000000", "boundaryType": "LOWER"})},
	{name: "max offset", prepare: offsetQuery(wire.RequestGetMaxOffset, object{"committed": "true"})},
	{name: "min offset", prepare: offsetQuery(wire.RequestGetMinOffset, nil)},
	{name: "view message", prepare: prepareViewMessage},
}

func (r *remotingRequest) describedBy(describe func(*wire.Command) string) *remotingRequest {
	r.describe = describe
	return r
}

func withBody(code wire.RequestCode, body object) *remotingRequest {
	r := newRequest(code, object{})
	r.json = body
	return r
}

// toQueue returns a request about the queue of a topic, with further fields.
func toQueue(code wire.RequestCode, topic string, more object) *remotingRequest {
	r := newRequest(code, object{"topic": topic, "queueId": "0", "bname": brokerName})
	maps.Copy(r.fields, more)
	return r
}

func prepareRoute(tr *trial) sendable {
	tr.remoting = tr.dial(tr.broker.NameServer)
	r := newRequest(wire.RequestGetRouteInfoByTopic, object{"topic": RouteTopic, "acceptStandardJsonOnly": "true"})
	return r.describedBy(func(response *wire.Command) string {
		return fmt.Sprint(decodeBody[wire.TopicRouteData](response).QueueDatas)
	})
}

func subscription() object {
	return object{"classFilterMode": false, "topic": RouteTopic, "subString": "TagA", "tagsSet": []any{"TagA"},
		"codeSet": []any{int64(message.JavaHash([]byte("TagA")))}, "subVersion": int64(bornAt), "expressionType": "TAG"}
}

func (tr *trial) heartbeat() *remotingRequest {
	consumer := object{"groupName": tr.group(), "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
		"consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET", "unitMode": false, "subscriptionDataSet": []any{subscription()}}
	return withBody(wire.RequestHeartBeat, object{"clientID": tr.clientID(), "heartbeatFingerprint": int64(0), "withoutSub": false,
		"consumerDataSet": []any{consumer}, "producerDataSet": []any{object{"groupName": tr.producers()}}})
}

func (tr *trial) consumerList() *remotingRequest {
	return newRequest(wire.RequestGetConsumerListByGroup, object{"consumerGroup": tr.group()}).describedBy(consumerIDs)
}

func consumerIDs(response *wire.Command) string {
	return fmt.Sprintf("consumers %q", decodeBody[wire.ConsumerListBody](response).ConsumerIDList)
}

// members describes whether the client is registered as a consumer, and in a group of producers.
func (tr *trial) members(producers string) string {
	type connections struct{ ConnectionSet []struct{ ClientID string } }
	response := tr.control.call(newRequest(wire.RequestGetProducerConnectionList, object{"producerGroup": producers}))
	isProducer := slices.ContainsFunc(decodeBody[connections](response).ConnectionSet,
		func(c struct{ ClientID string }) bool { return strings.Contains(strings.ToUpper(c.ClientID), tr.token) })
	return fmt.Sprint(consumerIDs(tr.control.call(tr.consumerList())), " producer ", isProducer)
}

func prepareHeartbeat(tr *trial) sendable {
	tr.now = func() string {
		return tr.members(tr.producers()) + " pulls [" + bodies(tr.control.call(tr.pullBySubscription())) + "]"
	}
	return tr.heartbeat()
}

func prepareUnregister(tr *trial) sendable {
	tr.client().must(tr.heartbeat())
	tr.now = func() string { return tr.members(tr.producers()) }
	return newRequest(wire.RequestUnregisterClient,
		object{"clientID": tr.clientID(), "producerGroup": tr.producers(), "consumerGroup": tr.group()})
}

func prepareCheckConfig(tr *trial) sendable {
	return withBody(wire.RequestCheckClientConfig,
		object{"clientId": tr.clientID(), "group": tr.group(), "subscriptionData": subscription()})
}

func prepareConsumerList(tr *trial) sendable {
	tr.client().must(tr.heartbeat())
	return tr.consumerList()
}

func prepareAssignment(tr *trial) sendable {
	tr.client().must(tr.heartbeat())
	r := withBody(wire.RequestQueryAssignment, object{"topic": RouteTopic, "consumerGroup": tr.group(), "clientId": tr.clientID(),
		"strategyName": "AVG", "messageModel": "CLUSTERING"})
	type assignment struct {
		MessageQueue wire.MessageQueue
		Mode         string
	}
	return r.describedBy(func(response *wire.Command) string {
		return strings.Trim(fmt.Sprint(decodeBody[struct{ MessageQueueAssignments []assignment }](response).MessageQueueAssignments), "[]")
	})
}

func (tr *trial) lock(code wire.RequestCode, clientID string) *remotingRequest {
	return withBody(code, object{"consumerGroup": tr.group(), "clientId": clientID, "onlyThisBroker": false,
		"mqSet": []any{object{"topic": RouteTopic, "brokerName": brokerName, "queueId": int64(0)}}})
}

// isLocked tries to take the queue as another client.
func (tr *trial) isLocked() string {
	granted := decodeBody[wire.LockBatchResponseBody](tr.control.must(tr.lock(wire.RequestLockBatchMQ, "rival"))).LockOKMQSet
	return fmt.Sprint("locked ", len(granted) == 0)
}

func prepareLock(tr *trial) sendable {
	tr.now = tr.isLocked
	return tr.lock(wire.RequestLockBatchMQ, tr.clientID())
}

func prepareUnlock(tr *trial) sendable {
	tr.client().must(tr.lock(wire.RequestLockBatchMQ, tr.clientID()))
	tr.now = tr.isLocked
	return tr.lock(wire.RequestUnlockBatchMQ, tr.clientID())
}

func newSend(topic, body string, properties object) *remotingRequest {
	r := newRequest(wire.RequestSendMessageV2, object{"a": "producers", "b": topic, "c": "TBW102", "d": "4", "e": "0", "f": "0",
		"g": fmt.Sprint(bornAt), "h": "7", "j": "0", "k": "false", "l": "16", "m": "false", "n": brokerName})
	r.body = body
	r.properties = properties
	r.propertiesField = "i"
	return r
}

// withLongNames converts a send to the first version of its header.
func withLongNames(r *remotingRequest, code wire.RequestCode) *remotingRequest {
	r.header["code"] = int64(code)
	r.propertiesField = "properties"
	for letter, name := range map[string]string{"a": "producerGroup", "b": "topic", "c": "defaultTopic", "d": "defaultTopicQueueNums",
		"e": "queueId", "f": "sysFlag", "g": "bornTimestamp", "h": "flag", "j": "reconsumeTimes", "k": "unitMode",
		"l": "maxReconsumeTimes", "m": "batch", "n": "bname"} {
		rename(r.fields, letter, name)
	}
	return r
}

// sendTo returns a send whose effect is what the topic gets.
func (tr *trial) sendTo(topic string, more object) *remotingRequest {
	tr.now = tr.watch(topic, 0)
	properties := object{"UNIQ_KEY": tr.messageID(), "WAIT": "true"}
	maps.Copy(properties, more)
	return newSend(topic, tr.token, properties)
}

func prepareSend(tr *trial) *remotingRequest {
	return tr.sendTo(normalTopic, object{"TAGS": "TagA", "KEYS": "key"})
}

func prepareFirstSend(tr *trial) sendable {
	return withLongNames(tr.sendTo("New"+tr.token, nil), wire.RequestSendMessage)
}

func prepareBatch(tr *trial) sendable {
	r := tr.sendTo(normalTopic, nil)
	r.header["code"] = int64(wire.RequestSendBatchMessage)
	r.fields["m"] = "true"
	r.body = ""
	for _, n := range []string{"1", "2"} {
		r.batch = append(r.batch, element{body: tr.token + n, properties: object{"UNIQ_KEY": tr.messageID() + n, "TAGS": "TagA"}})
	}
	return r
}

func prepareDelayed(tr *trial) sendable {
	r := tr.sendTo(delayTopic, object{"DELAY": "2"})
	tr.later = tr.now
	return r
}

func prepareTimer(tr *trial) sendable {
	r := tr.sendTo(delayTopic, object{"TIMER_DELIVER_MS": fmt.Sprint(time.Now().Add(invisibleTime).UnixMilli())})
	tr.later = tr.now
	return r
}

func (tr *trial) half() *remotingRequest {
	r := tr.sendTo(transactionTopic, object{"TRAN_MSG": "true", "PGROUP": tr.producers()})
	r.fields["f"] = fmt.Sprint(message.SysFlagTransactionPrepared)
	return r
}

// commitOf returns the request that commits a half message, given the response to its send.
func (tr *trial) commitOf(sent *wire.Command) *remotingRequest {
	_, offset, _ := message.ParseOffsetMsgID([]byte(field(sent, "msgId")))
	r := newRequest(wire.RequestEndTransaction, object{"topic": transactionTopic, "producerGroup": tr.producers(),
		"tranStateTableOffset": field(sent, "queueOffset"), "commitLogOffset": fmt.Sprint(int64(offset)),
		"commitOrRollback": fmt.Sprint(message.SysFlagTransactionCommit), "fromTransactionCheck": "false",
		"msgId": tr.messageID(), "transactionId": tr.messageID(), "bname": brokerName})
	r.otherForms = map[string]map[string]string{"msgId": tr.offsetIDs(field(sent, "msgId"), tr.client())}
	return r
}

// offsetIDs returns the forms that clients give to the offset message id of a record which producer
// has sent. Some of them build that id themselves, from the wrong address.
func (tr *trial) offsetIDs(id string, producer *connection) map[string]string {
	_, offset, _ := message.ParseOffsetMsgID([]byte(id))
	with := func(addr string) string {
		return string(message.AppendOffsetMsgID(nil, message.HostOf(netip.MustParseAddrPort(addr)), offset))
	}
	return map[string]string{"offset id": id, "offset id in lower case": strings.ToLower(id),
		"offset id with the producer's address": with(producer.LocalAddr().String()),
		"offset id with another address":        with("192.0.2.1:10911")}
}

func prepareHalf(tr *trial) sendable {
	r := tr.half()
	return r.describedBy(func(sent *wire.Command) string {
		before := tr.now()
		tr.client().call(tr.commitOf(sent))
		return before + " and after a commit"
	})
}

func prepareEndTransaction(tr *trial) sendable { return tr.commitOf(tr.client().must(tr.half())) }

func prepareReply(tr *trial) sendable {
	tr.client().must(withBody(wire.RequestHeartBeat,
		object{"clientID": tr.clientID(), "producerDataSet": []any{object{"groupName": tr.producers()}}}))
	tr.now = func() string { return fmt.Sprint(tr.client().replies) }
	r := newSend("DefaultCluster_REPLY_TOPIC", tr.token,
		object{"MSG_TYPE": "reply", "CORRELATION_ID": "request", "REPLY_TO_CLIENT": tr.clientID(), "TTL": "3000"})
	r.header["code"] = int64(wire.RequestSendReplyMessageV2)
	return r
}

func prepareSendBack(tr *trial) sendable {
	tr.createGroup(tr.group())
	// A first retry waits in the queue of delay level 3. Reading it there spares the wait.
	retries := tr.watch(scheduleName, 2)
	tr.now = func() string { return fmt.Sprint("retries ", retries(), " ", tr.deadLetters()) }
	r := newRequest(wire.RequestConsumerSendMsgBack, object{"offset": fmt.Sprint(int64(tr.one.PhyOffset)), "group": tr.group(),
		"delayLevel": "0", "originMsgId": "AC11000200010001", "originTopic": oneTopic, "unitMode": "false", "maxReconsumeTimes": "16",
		"bname": brokerName})
	id := message.AppendOffsetMsgID(nil, tr.one.StoreHost, tr.one.PhyOffset)
	r.otherForms = map[string]map[string]string{"originMsgId": tr.offsetIDs(string(id), tr.control)}
	return r
}

func (tr *trial) deadLetters() string {
	return fmt.Sprint("dead letters ", tr.maxOffset(wire.DLQPrefix+tr.group(), 0))
}

func newPull(group, topic, expression string) *remotingRequest {
	return toQueue(wire.RequestPullMessage, topic, object{"consumerGroup": group, "queueOffset": "0", "maxMsgNums": "32",
		"sysFlag": fmt.Sprint(wire.PullSysFlagSubscription), "commitOffset": "0", "suspendTimeoutMillis": "100", "subscription": expression,
		"subVersion": "0", "expressionType": "TAG", "maxMsgBytes": "2147483647", "requestSource": "-1"}).describedBy(bodies)
}

func preparePull(tr *trial) sendable { return newPull(observers, RouteTopic, "TagA") }

// pullBySubscription returns the pull of a push consumer, which commits an offset and relies on the
// subscription in its heartbeat.
func (tr *trial) pullBySubscription() *remotingRequest {
	r := newPull(tr.group(), RouteTopic, "")
	delete(r.fields, "subscription")
	r.fields["sysFlag"] = fmt.Sprint(wire.PullSysFlagCommitOffset)
	r.fields["commitOffset"] = "1"
	r.fields["subVersion"] = fmt.Sprint(bornAt)
	return r
}

func preparePullAfterHeartbeat(tr *trial) sendable {
	tr.client().must(tr.heartbeat())
	tr.now = tr.committed
	return tr.pullBySubscription()
}

func newPop(group, topic string) *remotingRequest {
	// Apache RocketMQ refuses a pop whose bornTime is 500 ms old, which a busy machine could cause.
	return toQueue(wire.RequestPopMessage, topic, object{"consumerGroup": group, "queueId": "-1", "maxMsgNums": "32",
		"invisibleTime": "3600000", "pollTime": "0", "bornTime": fmt.Sprint(time.Now().Add(5 * time.Second).UnixMilli()), "initMode": "0",
		"expType": "TAG", "exp": "*", "order": "false"}).describedBy(bodies)
}

func preparePop(tr *trial) sendable {
	r := newPop(tr.group(), RouteTopic)
	r.fields["exp"] = "TagA"
	return r
}

// returned describes whether the group gets the message of oneTopic again.
func (tr *trial) returned() string {
	return "returns [" + bodies(tr.control.call(newPop(tr.group(), oneTopic))) + "]"
}

// popOne pops the message of oneTopic, which returns unless the trial's request prevents that.
func (tr *trial) popOne() (response *wire.Command, handle string) {
	pop := newPop(tr.group(), oneTopic)
	pop.fields["invisibleTime"] = fmt.Sprint(invisibleTime.Milliseconds())
	response = tr.client().must(pop)
	tr.later = tr.returned
	return response, fmt.Sprintf("0 %s %s %s 0 %s 0 0", field(response, "popTime"), field(response, "invisibleTime"),
		field(response, "reviveQid"), brokerName)
}

func prepareAck(tr *trial) sendable {
	_, handle := tr.popOne()
	return toQueue(wire.RequestAckMessage, oneTopic, object{"consumerGroup": tr.group(), "extraInfo": handle, "offset": "0"})
}

func prepareBatchAck(tr *trial) sendable {
	popped, _ := tr.popOne()
	ack := object{"c": tr.group(), "t": oneTopic, "r": "0", "so": int64(0), "q": int64(0), "rq": number(popped, "reviveQid"),
		"pt": number(popped, "popTime"), "it": number(popped, "invisibleTime"), "b": "AQ=="}
	return withBody(wire.RequestBatchAckMessage, object{"brokerName": brokerName, "acks": []any{ack}})
}

func prepareChangeInvisibleTime(tr *trial) sendable {
	_, handle := tr.popOne()
	return toQueue(wire.RequestChangeMessageInvisibleTime, oneTopic,
		object{"consumerGroup": tr.group(), "extraInfo": handle, "offset": "0", "invisibleTime": "3600000", "suspend": "false"})
}

func describeOffset(response *wire.Command) string { return "offset " + field(response, "offset") }

func (tr *trial) queryOffset() *remotingRequest {
	return toQueue(wire.RequestQueryConsumerOffset, RouteTopic, object{"consumerGroup": tr.group(), "setZeroIfNotFound": "false"})
}

func (tr *trial) committed() string {
	return "committed [" + field(tr.control.call(tr.queryOffset()), "offset") + "]"
}

func (tr *trial) updateOffset() *remotingRequest {
	tr.createGroup(tr.group())
	return toQueue(wire.RequestUpdateConsumerOffset, RouteTopic, object{"consumerGroup": tr.group(), "commitOffset": "2"})
}

func prepareQueryOffset(tr *trial) sendable {
	tr.client().must(tr.updateOffset())
	return tr.queryOffset().describedBy(describeOffset)
}

func prepareUpdateOffset(tr *trial) sendable {
	tr.now = tr.committed
	return tr.updateOffset()
}

func offsetQuery(code wire.RequestCode, more object) func(*trial) sendable {
	return func(*trial) sendable { return toQueue(code, RouteTopic, more).describedBy(describeOffset) }
}

func prepareViewMessage(tr *trial) sendable {
	r := newRequest(wire.RequestViewMessageByID, object{"topic": oneTopic, "offset": fmt.Sprint(int64(tr.one.PhyOffset))})
	return r.describedBy(bodies)
}
