package harness

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// ReplyHeader is the header of a reply (code 324) to the reply topic.
func ReplyHeader(properties string) any {
	return struct {
		ProducerGroup string `wire:"producerGroup"`
		Topic         string `wire:"topic"`
		DefaultTopic  string `wire:"defaultTopic"`
		QueueNums     int32  `wire:"defaultTopicQueueNums"`
		QueueID       int32  `wire:"queueId"`
		SysFlag       int32  `wire:"sysFlag"`
		Born          int64  `wire:"bornTimestamp"`
		Flag          int32  `wire:"flag"`
		Properties    string `wire:"properties"`
	}{"p", "DefaultCluster_REPLY_TOPIC", "TBW102", 4, 0, 0, 5, 7, properties}
}

// CreateWith creates a topic with one queue. attributes is a list of changes.
func (c *Client) CreateWith(topic, attributes string) {
	c.T.Helper()
	c.ExpectReply(0, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102",
		ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6, TopicFilterType: "SINGLE_TAG", Attributes: &attributes}, "")
}

func RequestFrame(code wire.RequestCode, header any, body []byte) []byte {
	return wire.AppendRequest(nil, wire.EncodingJSON, code, 1, 0, wire.LanguageGo, wire.Version, header, body)
}

// Put sends pairs like key=value. The value is also the id and the tag.
func (c *Client) Put(topic, pairs string) {
	c.T.Helper()
	for pair := range strings.FieldsSeq(pairs) {
		key, value, _ := strings.Cut(pair, "=")
		c.MustSend(SendHeader(topic, 0, string(EncodeProperties(Object{"KEYS": key, "TAGS": value, "UNIQ_KEY": value}))), []byte(value))
	}
}

// Plain makes encoded properties readable, as name=value|.
func Plain(text []byte) string {
	return strings.NewReplacer("\x01", "=", "\x02", "|").Replace(string(text))
}

// First waits for the first record of a queue.
func (c *Client) First(topic string, queueID int32) message.View {
	c.T.Helper()
	return c.At(topic, queueID, 0)
}

// At waits for the record at an offset of a queue.
func (c *Client) At(topic string, queueID int32, offset int64) message.View {
	c.T.Helper()
	for deadline := time.Now().Add(WaitMax); time.Now().Before(deadline); {
		h := PullHeader(topic, queueID, offset, "*")
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = 1000
		if cmd := c.Pull(h); wire.ResponseCode(cmd.Code) == wire.ResponseSuccess {
			return Records(c.T, append([]byte(nil), cmd.Body...))[0]
		}
	}
	c.T.Fatalf("no message in %s queue %d at %d", topic, queueID, offset)
	return message.View{}
}

func OnewaySend(topic, body string) []byte {
	return wire.AppendSendRequestV2(nil, wire.EncodingJSON, 0, wire.FlagOneway, SendHeader(topic, 0, ""), []byte(body))
}

// HeldPullHeader is a pull that waits up to a minute for a message.
func HeldPullHeader(topic string, queueID int32, offset int64, expression string) *wire.PullMessageHeader {
	h := PullHeader(topic, queueID, offset, expression)
	h.SysFlag |= wire.PullSysFlagSuspend
	h.SuspendTimeoutMillis = 60_000
	return h
}

// SetWindow sets the idempotence window of a topic, which it creates if needed.
func (c *Client) SetWindow(topic, seconds string) (accepted bool) {
	return c.Call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 1, WriteQueueNums: 1, TopicFilterType: "SINGLE_TAG",
		Attributes: new("+idempotence.window=" + seconds)}, nil).Code == 0
}

type Object = map[string]any

// EncodeProperties keeps the order of the fixtures, on which the hash of a batch depends.
func EncodeProperties(properties map[string]any) (text []byte) {
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(properties))) {
		text = message.AppendProperty(text, name, properties[name].(string))
	}
	return text
}

var DeletionOfT = client.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "T"}}

// SendBackAsGo sends a message back as rocketmq-client-go does, and does not read the response.
func (c *Client) SendBackAsGo(group string, at int64) {
	const version = 317
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestConsumerSendMsgBack, c.Next(), 0, wire.LanguageGo, version,
		SendBackOf(group, at, 1), nil))
}

// IsResponseWithheld makes a request that the broker serves after all earlier requests, and reports
// whether its response is the next to arrive.
func (c *Client) IsResponseWithheld() bool {
	opaque := c.Next()
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestGetConsumerListByGroup, opaque, 0, wire.LanguageGo, wire.Version, nil, nil))
	return c.Receive().Opaque == opaque
}

// In the topic S, this broker stores the logical queues 1 and 3 in its queues 0 and 1.
const (
	StaticQueues = `1:[{"bname":"test","queueId":0}],3:[{"bname":"test","queueId":1}]`
	MovedQueue   = `0:[{"bname":"other","queueId":0},{"gen":1,"bname":"test","queueId":2,"logicOffset":-1}]`
)

func StaticMapping(epoch int, queues string) string {
	return fmt.Sprintf(`{"topic":"S","bname":"test","epoch":%d,"totalQueues":4,"hostedQueues":{%s}}`, epoch, queues)
}

func StaticHeader(queues int32) wire.CreateTopicRequestHeader {
	return wire.CreateTopicRequestHeader{Topic: "S", DefaultTopic: "TBW102", ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6,
		TopicFilterType: wire.TopicFilterSingleTag, Force: new(true)}
}

// Join adds the connection to a consumer group that subscribes to one topic.
func (c *Client) Join(group, id, topic, expression string, version int) {
	c.T.Helper()
	body := fmt.Sprintf(`{"clientID":%q,"consumerDataSet":[{"groupName":%q,"consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING",`+
		`"consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{"topic":%q,"subString":%q,"tagsSet":[%q],`+
		`"codeSet":[],"subVersion":%d}]}]}`,
		id, group, topic, expression, expression, version)
	c.Request(wire.RequestHeartBeat, []byte(body))
}

// Request sends a request without a header and waits for its response, skipping notifications.
func (c *Client) Request(code wire.RequestCode, body []byte) {
	c.T.Helper()
	c.Write(wire.AppendRequest(nil, c.Encoding, code, c.Next(), 0, wire.LanguageJava, wire.Version, nil, body))
	for {
		cmd := c.Receive()
		if !cmd.IsResponse() {
			continue
		}
		if cmd.Code != 0 || cmd.Opaque != c.Opaque {
			c.T.Fatalf("code %d: response %d %s", code, cmd.Code, cmd.Remark)
		}
		return
	}
}

func (c *Client) DeleteTopic(topic string) {
	c.T.Helper()
	c.ExpectReply(0, wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: topic}, "")
}

func FrameWith(code wire.RequestCode, fields map[string]string, body string) []byte {
	header, _ := json.Marshal(map[string]any{"code": code, "opaque": 1, "version": wire.Version, "extFields": fields})
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(len(header)))
	return append(append(frame, header...), body...)
}

// ExpectAll pulls a queue from its start.
func (c *Client) ExpectAll(topic, bodies string) {
	c.T.Helper()
	n := len(strings.Fields(bodies))
	if got := strings.Join(c.Drain(topic, 0, 0, n)[:n], " "); got != bodies {
		c.T.Errorf("%s has %q, want %q", topic, got, bodies)
	}
}

// SendTimer sends a message whose body is its id and returns the recall handle.
func (c *Client) SendTimer(topic, id, property string, value int64) string {
	c.T.Helper()
	cmd := c.MustSend(SendHeader(topic, 0, fmt.Sprintf("UNIQ_KEY\x01%s\x02%s\x01%d\x02", id, property, value)), []byte(id))
	var response wire.SendMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &response); err != nil {
		c.T.Fatal(err)
	}
	if response.RecallHandle == nil {
		return ""
	}
	return *response.RecallHandle
}
