package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/shell"
	"peregrine/wire"
)

const (
	ProducerGroup = "PEREGRINE_CLI"
	// AutoCreatedQueues is DefaultMQProducer.defaultTopicQueueNums.
	AutoCreatedQueues = 4
	// masterPollPause is the time between two lookups of a route during a failover.
	masterPollPause = 200 * time.Millisecond
)

// ProduceOptions describe all messages of a Producer.
type ProduceOptions struct {
	Tag, ShardingKey, LiteTopic string
	Keys                        []string
	Properties                  []string // NAME=VALUE
	Delay                       time.Duration
	Level                       int32 // of messageDelayLevel, from 1
	Priority                    *int32

	Queue  int32 // an id, or AllQueues to have one chosen
	Spread bool  // use all queues in turn
}

// encodeProperties returns the properties that all messages of the run share.
func (o *ProduceOptions) encodeProperties() (text []byte, err error) {
	values, err := Pairs("property", o.Properties)
	switch {
	case err != nil:
		return nil, err
	case o.Delay < 0 || o.Level < 0:
		return nil, Usagef("the delay must not be negative")
	case o.Priority != nil && *o.Priority < 0:
		return nil, Usagef("--priority must not be negative")
	case slices.ContainsFunc(o.Keys, func(key string) bool { return key == "" || strings.Contains(key, " ") }):
		return nil, Usagef("a key must not be empty or contain a space")
	case slices.Contains(slices.Collect(maps.Values(values)), ""):
		return nil, Usagef("a message property needs a value")
	case values[message.PropertyUniqKey] != "":
		return nil, Usagef("the property %s is the message id, which is generated", message.PropertyUniqKey)
	case values[message.PropertyTransactionPrepared] != "":
		return nil, Usagef("the property %s starts a transaction, which this command cannot commit", message.PropertyTransactionPrepared)
	}
	set := func(name, value string) {
		if value != "" {
			values[name] = value
		}
	}
	set(message.PropertyTags, o.Tag)
	set(message.PropertyKeys, strings.Join(o.Keys, " "))
	set(message.PropertyShardingKey, o.ShardingKey)
	set(message.PropertyLiteTopic, o.LiteTopic)
	if o.Delay > 0 {
		set(message.PropertyTimerDelayMs, strconv.FormatInt(max(o.Delay.Milliseconds(), 1), 10))
	}
	if o.Priority != nil {
		set(message.PropertyPriority, fmt.Sprint(*o.Priority))
	}
	if o.Level > 0 {
		set(message.PropertyDelay, fmt.Sprint(o.Level))
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if strings.ContainsAny(name+values[name], "\x01\x02") {
			return nil, Usagef("the property %q contains the byte 0x01 or 0x02, with which RocketMQ separates properties", name)
		}
		text = message.AppendProperty(text, name, values[name])
	}
	return text, nil
}

// Sent is the result of a send.
type Sent struct {
	Topic    string `json:"topic"`
	Broker   string `json:"broker"`
	Queue    int32  `json:"queue"`
	Offset   *int64 `json:"offset,omitempty"` // unknown until a delayed message is due
	ID       string `json:"id"`
	OffsetID string `json:"offsetId"`

	CreatedTopic bool `json:"-"`
}

// Producer sends messages to one topic, one at a time. It is not safe for concurrent use.
type Producer struct {
	client     *Client
	o          ProduceOptions
	topic      string
	properties []byte
	nextID     func() string

	targets []Queue
	missing bool // the first send creates the topic
	first   int  // the index of the first message's target
	sent    int
}

// NewProducer checks the options, and sends no request. Connect must follow.
func (c *Client) NewProducer(topic string, o ProduceOptions) (*Producer, error) {
	properties, err := o.encodeProperties()
	if err != nil {
		return nil, err
	}
	return &Producer{client: c, o: o, topic: topic, properties: properties, nextID: MessageIDs()}, nil
}

// Connect chooses the queues, and waits up to the timeout for their masters.
func (p *Producer) Connect(ctx context.Context) error {
	return p.client.AwaitMaster(ctx, func() error { return p.open(ctx) })
}

// Next returns the queue to which the next message goes.
func (p *Producer) Next() Queue { return p.targets[(p.first+p.sent)%len(p.targets)] }

// CreatesTopic reports whether the topic was missing at Connect.
func (p *Producer) CreatesTopic() bool { return p.missing }

// Count returns the number of messages that have been stored.
func (p *Producer) Count() int { return p.sent }

// open chooses the queues and connects to their brokers.
func (p *Producer) open(ctx context.Context) error {
	queues, err := p.client.WriteQueues(ctx, p.topic)
	p.missing = errors.Is(err, ErrNoTopic)
	if p.missing {
		queues, err = p.client.WriteQueues(ctx, wire.AutoCreateTopic)
		if errors.Is(err, ErrNoTopic) {
			// Without any broker, the name server cannot know whether the topic exists.
			if _, err := p.client.Replicas(ctx); err != nil {
				return err
			}
			return fmt.Errorf(`topic %s does not exist; create it with "peregrine topic create %[1]s"`, shell.Word(p.topic))
		}
		queues = slices.DeleteFunc(queues, func(q Queue) bool { return q.ID >= AutoCreatedQueues })
	}
	if err != nil {
		return err
	}
	p.targets = p.o.choose(queues)
	if len(p.targets) == 0 {
		return fmt.Errorf(`topic %s has no queue %d to write; see "peregrine topic describe %[1]s"`, shell.Word(p.topic), p.o.Queue)
	}
	for i := range p.targets {
		p.targets[i].Topic = p.topic
	}
	p.first = rand.IntN(len(p.targets))
	return p.client.ConnectMasters(p.targets)
}

// Send stores one message, and does not repeat a failed send. A missing topic is created if the
// broker allows it.
func (p *Producer) Send(ctx context.Context, body []byte) (Sent, error) {
	q := p.Next()
	id := p.nextID()
	h, err := p.client.Send(ctx, q, newHeader(p.properties, id), body)
	if err != nil {
		return Sent{}, err
	}
	p.sent++

	result := Sent{Topic: p.topic, Broker: q.Broker.Name, Queue: q.ID, ID: id, OffsetID: h.MsgID}
	if p.sent == 1 {
		result.CreatedTopic = p.missing
		p.checkPriority(ctx, q.Broker)
	}
	if p.o.Delay == 0 && p.o.Level == 0 {
		result.Queue = h.QueueID // a priority overrides the queue of the request
		result.Offset = &h.QueueOffset
	}
	return result, nil
}

// checkPriority warns if messages have a priority but the topic's type is not PRIORITY. It runs
// after the first send, because that send may have decided the type.
func (p *Producer) checkPriority(ctx context.Context, b Server) {
	if p.o.Priority == nil {
		return
	}
	// This fails for a user who may only send, who then gets no warning.
	configs, err := p.client.TopicConfigs(ctx, []Server{b}, p.topic)
	if err == nil && configs[b] != nil && configs[b].Attributes[TypeAttribute] != "PRIORITY" {
		p.client.note(`warning: consumers ignore priorities until you run "peregrine topic update %s --type PRIORITY"`, shell.Word(p.topic))
	}
}

// newHeader describes a new message. It does not change properties.
func newHeader(properties []byte, id string) wire.SendMessageHeader {
	return wire.SendMessageHeader{BornTimestamp: time.Now().UnixMilli(),
		Properties: message.AppendProperty(slices.Clip(properties), message.PropertyUniqKey, id)}
}

// MessageIDs returns a generator of message ids.
func MessageIDs() func() string {
	ids := message.NewUniqIDGen(message.HostOf(netip.AddrPortFrom(randomAddr(), 0)), os.Getpid(), rand.Uint32())
	return func() string { return string(ids.Append(nil, message.Millis(time.Now().UnixMilli()))) }
}

// ErrNoMaster marks a failure that may end with a failover; see AwaitMaster.
var ErrNoMaster = errors.New("has no master")

// AwaitMaster repeats open for up to --timeout while its error matches ErrNoMaster.
func (c *Client) AwaitMaster(ctx context.Context, open func() error) error {
	deadline := time.Now().Add(c.options.Timeout)
	for attempt := 0; ; attempt++ {
		err := open()
		if !errors.Is(err, ErrNoMaster) {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf(`%w; raise --timeout to wait longer, or see "peregrine cluster replicas"`, err)
		}
		if attempt == 0 {
			c.note("%v; waiting up to %v", err, c.options.Timeout)
		}
		if !loop.Sleep(ctx, masterPollPause) {
			return ctx.Err()
		}
		c.Close() // so that the next attempt connects again
	}
}

// ConnectMasters connects to the brokers of the queues. A master stays in the route for a while
// after its death. So if a master cannot be reached and has other replicas that could take over,
// the error matches ErrNoMaster.
func (c *Client) ConnectMasters(queues []Queue) error {
	return c.ConnectAll(MastersOfQueues(queues))
}

// ExpectMasters fails if a part of a topic is only on slaves.
func ExpectMasters(route []Placement) error {
	for _, p := range route {
		if p.Broker.ID != 0 {
			return fmt.Errorf("broker %s %w", p.Broker.Name, ErrNoMaster)
		}
	}
	return nil
}

// randomAddr stands in for the host address in message ids, which only has to make them unique.
func randomAddr() netip.Addr {
	n := rand.Uint32()
	return netip.AddrFrom4([4]byte{127, byte(n), byte(n >> 8), byte(n >> 16)})
}

// ClientID identifies this run to brokers.
func ClientID() string { return fmt.Sprintf("peregrine-cli@%d#%x", os.Getpid(), rand.Uint64()) }

// choose returns the queues that the run sends to.
func (o *ProduceOptions) choose(queues []Queue) []Queue {
	if o.Queue != AllQueues {
		queues = slices.DeleteFunc(queues, func(q Queue) bool { return q.ID != o.Queue })
	}
	if o.Spread || len(queues) == 0 {
		return queues
	}
	return []Queue{queueFor(queues, cmp.Or(o.LiteTopic, o.ShardingKey))}
}

// queueFor returns the queue of a sharding key, as SelectMessageQueueByHash does for a string, or a
// random one if the key is empty.
func queueFor(queues []Queue, key string) Queue {
	if key == "" {
		return queues[rand.IntN(len(queues))]
	}
	i := int(message.JavaHash([]byte(key))) % len(queues)
	return queues[max(i, -i)]
}

// WriteQueues returns the queues that accept messages, without their offsets. There is at least
// one.
func (c *Client) WriteQueues(ctx context.Context, topic string) ([]Queue, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, err
	}
	return WriteQueuesOf(route, topic)
}

// WriteQueuesOf is WriteQueues for a route that is known already.
func WriteQueuesOf(route []Placement, topic string) (queues []Queue, _ error) {
	for _, p := range route {
		if p.Broker.ID == 0 && p.Perm&wire.PermWrite != 0 {
			for id := range p.WriteQueueNums {
				queues = append(queues, Queue{Broker: p.Broker, Topic: topic, ID: id})
			}
		}
	}
	if queues != nil {
		return queues, nil
	}
	if err := ExpectMasters(route); err != nil {
		return nil, err
	}
	return nil, fmt.Errorf(`no broker accepts messages for topic %s; check its permission with "peregrine topic describe %[1]s"`,
		shell.Word(topic))
}

// Send stores one message. h needs only the fields that describe the message.
func (c *Client) Send(ctx context.Context, q Queue, h wire.SendMessageHeader, body []byte) (r wire.SendMessageResponseHeader, err error) {
	h.ProducerGroup = []byte(ProducerGroup)
	h.Topic = []byte(q.Topic)
	h.QueueID = q.ID
	h.BrokerName = []byte(q.Broker.Name)
	h.DefaultTopic = []byte(wire.AutoCreateTopic)
	h.DefaultTopicQueueNums = AutoCreatedQueues
	response, err := c.Call(ctx, q.Broker, wire.RequestSendMessageV2, &h, body)
	switch {
	case err == nil && isFromRocketMQ4(response) && strings.Contains(string(h.Properties), message.PropertyTimerDelayMs):
		err = fmt.Errorf("%s has delivered the message at once, because RocketMQ 4 is too old for timers; use a delay level", q.Broker)
	case err == nil:
		err = Malformed(q.Broker, wire.DecodeHeader(response, &r))
	case errors.Is(err, ErrNoResponse):
		err = fmt.Errorf("the message may or may not have been stored: %w", err)
	case RejectedWith(err, wire.ResponseFlushDiskTimeout), RejectedWith(err, wire.ResponseFlushSlaveTimeout),
		RejectedWith(err, wire.ResponseSlaveNotAvailable):
		err = fmt.Errorf("the message was stored, but is not yet durable or replicated: %w", err)
	}
	return r, err
}
