package harness

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/lite"
	"peregrine/internal/message"
	"peregrine/wire"
)

var LightSettings = []string{"enableLmq=true", "enableMultiDispatch=true", "messageDelayLevel=1s"}

// ToLight returns the property that sends a message to light message queues.
func ToLight(names string) string { return "INNER_MULTI_DISPATCH\x01" + names + "\x02" }

func (c *Client) SendLight(body, names string) {
	c.T.Helper()
	c.MustSend(SendHeader("T", 0, ToLight(names)), []byte(body))
}

// ExpectLight pulls a light queue once everything is dispatched.
func (b *Broker) ExpectLight(t *testing.T, c *Client, name string, from int64, want string) {
	t.Helper()
	b.Settle()
	ExpectPull(t, c.Pull(PullHeader(name, 0, from, "*")), want)
}

// CreateParent creates the topic P.
func (c *Client) CreateParent() {
	c.T.Helper()
	c.ExpectReply(0, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: "P", DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 2, WriteQueueNums: 2, TopicFilterType: "SINGLE_TAG",
		Attributes: new("+message.type=LITE,+lite.topic.expiration=30")}, "")
}

// BindGroup makes a lite group of P. An attribute is the rest of "lite.sub.KEY=VALUE".
func (c *Client) BindGroup(name string, attributes ...string) {
	c.T.Helper()
	config := wire.NewSubscriptionGroupConfig(name)
	config.RetryMaxTimes = 1
	config.Attributes = map[string]string{"+lite.bind.topic": "P"}
	for _, a := range attributes {
		key, value, _ := strings.Cut(a, "=")
		config.Attributes["+lite.sub."+key] = value
	}
	c.ExpectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, string(wire.EncodeBody(&config)))
}

// ToLite returns the property that sends a message to a lite topic.
func ToLite(name string) string { return "__LITE_TOPIC\x01" + name + "\x02" }

// SendLite sends each body to the lite topic that its first letter names.
func (c *Client) SendLite(bodies string) {
	c.T.Helper()
	for body := range strings.FieldsSeq(bodies) {
		c.MustSend(SendHeader("P", 0, ToLite(body[:1])), []byte(body))
	}
}

// LiteConsumer is a client behind a proxy of Apache RocketMQ.
type LiteConsumer struct {
	*Client
	Broker    *Broker
	Group, ID string
}

// NewLiteConsumer creates the parent topic P and its group G over a new connection.
func NewLiteConsumer(b *Broker) LiteConsumer { return LiteConsumerOf(b, b.Connect()) }

func (c LiteConsumer) As(group, id string) LiteConsumer {
	return LiteConsumer{Dial(c.T, c.Broker.Addr, wire.EncodingJSON), c.Broker, group, id}
}

func (c LiteConsumer) Change(want wire.ResponseCode, action lite.Action, names string, start *lite.Start) {
	c.T.Helper()
	body, _ := json.Marshal(map[string]any{"subscriptionSet": []any{map[string]any{
		"action": action, "clientId": c.ID, "group": c.Group, "topic": "P", "liteTopicSet": strings.Fields(names), "offsetOption": start}}})
	c.ExpectReply(want, wire.RequestLiteSubscriptionCtl, nil, string(body))
}

func (c LiteConsumer) Subscribe(names string) {
	c.T.Helper()
	c.Change(0, lite.Add, names, nil)
}

func (c LiteConsumer) Header() *wire.PopLiteMessageRequestHeader {
	return &wire.PopLiteMessageRequestHeader{ClientID: c.ID, ConsumerGroup: c.Group, Topic: "P", MaxMsgNum: 32, InvisibleTime: 3600_000}
}

// Take returns the bodies, with a + for each earlier delivery, and the acks for them.
func (c LiteConsumer) Take(request *wire.PopLiteMessageRequestHeader) (bodies []string, acks []*wire.AckMessageRequestHeader) {
	c.T.Helper()
	c.Broker.awaitLightQueues()
	cmd := c.Call(wire.RequestPopLiteMessage, request, nil)
	var h wire.PopLiteMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &h); err != nil || h.OrderCountInfo == nil {
		c.T.Fatalf("code %d, %s: %v", cmd.Code, cmd.Remark, err)
	}
	counts := strings.Split(*h.OrderCountInfo, ";")
	for i, v := range Records(c.T, cmd.Body) {
		bodies = append(bodies, string(v.Body)+strings.Repeat("+", int(counts[i][0]-'0')))
		for queue, offset := range v.LightOffsets() {
			_, name := message.SplitLiteQueue(string(queue))
			acks = append(acks, &wire.AckMessageRequestHeader{ConsumerGroup: c.Group, Topic: "P", LiteTopic: name, Offset: int64(offset),
				ExtraInfo: fmt.Sprintf("0 %d %d 999 0 b 0 %d", h.PopTime, h.InvisibleTime, offset)})
		}
	}
	return bodies, acks
}

// ExpectFor compares what a pop returns. Lite topics have no order among each other.
func (c LiteConsumer) ExpectFor(request *wire.PopLiteMessageRequestHeader, want string) []*wire.AckMessageRequestHeader {
	c.T.Helper()
	bodies, acks := c.Take(request)
	slices.SortStableFunc(bodies, func(a, b string) int { return strings.Compare(a[:1], b[:1]) })
	if got := strings.Join(bodies, " "); got != want {
		c.T.Fatalf("client %s of %s got %q, want %q", c.ID, c.Group, got, want)
	}
	return acks
}

func (c LiteConsumer) Gets(want string) []*wire.AckMessageRequestHeader {
	c.T.Helper()
	return c.ExpectFor(c.Header(), want)
}

func (c LiteConsumer) Acks(list ...*wire.AckMessageRequestHeader) {
	c.T.Helper()
	for _, h := range list {
		c.ExpectReply(0, wire.RequestAckMessage, h, "")
	}
}

// Consumes is Gets followed by Acks.
func (c LiteConsumer) Consumes(want string) {
	c.T.Helper()
	c.Acks(c.Gets(want)...)
}

func ManyNames(prefix string, n int) string {
	var list strings.Builder
	for i := range n {
		fmt.Fprint(&list, prefix, i, " ")
	}
	return list.String()
}

func InLite(name string) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.LiteTopic = &name }
}

func SyncOf(action pb.LiteSubscriptionAction, names ...string) *pb.SyncLiteSubscriptionRequest {
	return &pb.SyncLiteSubscriptionRequest{Action: action, Topic: Named("P"), Group: Named("G"), LiteTopicSet: names}
}

func LiteConsumerOf(b *Broker, c *Client) LiteConsumer {
	c.CreateParent()
	c.BindGroup("G")
	return LiteConsumer{c, b, "G", "c"}
}
