package admin

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/wire"
)

const (
	producerGroup = "PEREGRINE_CLI"
	// autoCreatedQueues is DefaultMQProducer.defaultTopicQueueNums.
	autoCreatedQueues = 4
	// counterMark is what --count replaces by the number of the message.
	counterMark = "{n}"
	// masterPollPause is the time between two lookups of a route during a failover.
	masterPollPause = 200 * time.Millisecond
)

type produceOptions struct {
	tag, shardingKey, file string
	liteTopic              string
	keys, properties       []string
	delay                  time.Duration
	level, queue           int32
	spread                 bool
	count                  int64
	priority               int32
	flags                  *pflag.FlagSet
}

func (a *app) produceCommand() *cobra.Command {
	var o produceOptions
	cmd := a.command("produce TOPIC [BODY...]", "Send messages to a topic", func(ctx context.Context, args []string) error {
		return a.produce(ctx, args[0], args[1:], &o)
	})
	cmd.Long = "Send each BODY as a message. Without one, send each non-empty line of the standard input.\n\n" +
		"The messages of one run go to one queue, and so keep their order. A missing topic is created if\n" +
		"the broker allows it. The command waits up to --timeout for a master, but does not repeat a failed send."
	cmd.Example = "  peregrine produce orders 'hello' --tag paid --key order-17 -p region=eu\n" +
		"  peregrine produce orders 'order {n}' --count 1000\n" +
		"  peregrine produce orders --spread < lines.txt"
	flags := cmd.Flags()
	o.addMessageFlags(flags)
	flags.Int64VarP(&o.count, "count", "c", 1, "send each message `N` times; "+counterMark+" in a BODY argument counts from 1 to N")
	flags.DurationVar(&o.delay, "delay", 0, "deliver after this long, such as 90s")
	flags.Int32Var(&o.level, "delay-level", 0, "deliver after this `LEVEL` of the broker's messageDelayLevel")
	flags.StringVar(&o.file, "file", "", "send the content of `PATH` as one message; - is the standard input")
	flags.Int32VarP(&o.queue, "queue", "q", allQueues, "send to the queue with this `ID`")
	flags.StringVar(&o.shardingKey, "sharding-key", "", "choose the queue by this `KEY`, which is also the FIFO message group")
	flags.StringVar(&o.liteTopic, "lite-topic", "", "send to the lite topic with this `NAME`, in a topic of type LITE")
	flags.BoolVar(&o.spread, "spread", false, "send to all queues in turn")
	flags.Int32Var(&o.priority, "priority", 0, "the priority, a `NUMBER` from 0, in a topic of type PRIORITY")
	// A priority chooses the queue, and brokers drop that of a delayed or ordered message.
	cmd.MarkFlagsMutuallyExclusive("delay", "delay-level", "priority")
	cmd.MarkFlagsMutuallyExclusive("queue", "sharding-key", "spread", "priority")
	cmd.MarkFlagsMutuallyExclusive("lite-topic", "priority")
	return cmd
}

// addMessageFlags adds the flags that a request has too.
func (o *produceOptions) addMessageFlags(flags *pflag.FlagSet) {
	o.flags = flags
	flags.StringVarP(&o.tag, "tag", "t", "", "the messages' `TAG`")
	flags.StringArrayVarP(&o.keys, "key", "k", nil, "a `KEY` to find the messages by; repeatable")
	flags.StringArrayVarP(&o.properties, "property", "p", nil, "a property, `NAME=VALUE`; repeatable")
}

// encodeProperties returns the properties that all messages of the run share.
func (o *produceOptions) encodeProperties() (text []byte, err error) {
	values, err := pairs("property", o.properties)
	switch {
	case err != nil:
		return nil, err
	case o.delay < 0 || o.level < 0:
		return nil, usagef("the delay must not be negative")
	case o.priority < 0:
		return nil, usagef("--priority must not be negative")
	case slices.ContainsFunc(o.keys, func(key string) bool { return key == "" || strings.Contains(key, " ") }):
		return nil, usagef("a key must not be empty or contain a space")
	case slices.Contains(slices.Collect(maps.Values(values)), ""):
		return nil, usagef("a property needs a value")
	case values[message.PropertyUniqKey] != "":
		return nil, usagef("the property %s is the message id, which is generated", message.PropertyUniqKey)
	case values[message.PropertyTransactionPrepared] != "":
		return nil, usagef("the property %s starts a transaction, which this command cannot commit", message.PropertyTransactionPrepared)
	}
	set := func(name, value string) {
		if value != "" {
			values[name] = value
		}
	}
	set(message.PropertyTags, o.tag)
	set(message.PropertyKeys, strings.Join(o.keys, " "))
	set(message.PropertyShardingKey, o.shardingKey)
	set(message.PropertyLiteTopic, o.liteTopic)
	if o.delay > 0 {
		set(message.PropertyTimerDelayMs, strconv.FormatInt(max(o.delay.Milliseconds(), 1), 10))
	}
	if o.flags.Changed("priority") {
		set(message.PropertyPriority, fmt.Sprint(o.priority))
	}
	if o.level > 0 {
		set(message.PropertyDelay, fmt.Sprint(o.level))
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if strings.ContainsAny(name+values[name], "\x01\x02") {
			return nil, usagef("the property %q contains byte 1 or 2, which separate properties", name)
		}
		text = message.AppendProperty(text, name, values[name])
	}
	return text, nil
}

// sent is the result of a send.
type sent struct {
	Topic    string `json:"topic"`
	Broker   string `json:"broker"`
	Queue    int32  `json:"queue"`
	Offset   *int64 `json:"offset,omitempty"` // unknown until a delayed message is due
	ID       string `json:"id"`
	OffsetID string `json:"offsetId"`
}

func (a *app) produce(ctx context.Context, topic string, bodies []string, o *produceOptions) error {
	properties, err := o.encodeProperties()
	switch {
	case err != nil:
		return err
	case o.count < 1:
		return usagef("--count must be at least 1")
	case slices.Contains(bodies, "") && len(o.keys) == 0:
		return usagef("a body must not be empty, except to delete a --key from a compaction topic")
	case o.file != "" && len(bodies) > 0:
		return usagef("--file and BODY exclude each other")
	case o.file != "":
		body, err := a.readFile(o.file)
		if err != nil {
			return err
		}
		bodies = []string{body}
	}
	p := &producer{app: a, o: o, topic: topic, properties: properties, nextID: messageIDs()}
	p.numbered = o.flags.Changed("count") && o.file == "" && len(bodies) > 0
	if err := a.awaitMaster(ctx, func() error { return p.open(ctx) }); err != nil {
		return err
	}
	a.out.Table("BROKER", "QUEUE", "OFFSET", "ID")
	err = a.eachBody(bodies, func(body []byte) error { return p.sendCopies(ctx, body) })
	if err != nil && p.sent > 0 {
		return fmt.Errorf("after %s: %w", plural.Count(p.sent, "message"), err)
	}
	return err
}

// producer is one run of produce.
type producer struct {
	*app
	o          *produceOptions
	topic      string
	properties []byte
	nextID     func() string
	numbered   bool // counterMark is replaced

	targets []queue
	missing bool // the first send creates the topic
	first   int  // the index of the first message's target
	sent    int
}

// open chooses the queues and connects to their brokers.
func (p *producer) open(ctx context.Context) error {
	queues, err := p.writeQueues(ctx, p.topic)
	p.missing = errors.Is(err, errNoTopic)
	if p.missing {
		queues, err = p.writeQueues(ctx, wire.AutoCreateTopic)
		if errors.Is(err, errNoTopic) {
			return fmt.Errorf(`topic %s does not exist; create it with "peregrine topic create %[1]s"`, p.topic)
		}
		queues = slices.DeleteFunc(queues, func(q queue) bool { return q.id >= autoCreatedQueues })
	}
	if err != nil {
		return err
	}
	p.targets = p.o.choose(queues)
	if len(p.targets) == 0 {
		return fmt.Errorf(`topic %s has no queue %d to write; see "peregrine topic describe %[1]s"`, p.topic, p.o.queue)
	}
	for i := range p.targets {
		p.targets[i].topic = p.topic
	}
	p.first = rand.IntN(len(p.targets))
	return p.connectMasters(ctx, p.targets)
}

func (p *producer) sendCopies(ctx context.Context, body []byte) error {
	for n := range p.o.count {
		text := body
		if p.numbered {
			text = bytes.ReplaceAll(body, []byte(counterMark), strconv.AppendInt(nil, n+1, 10))
		}
		if err := p.sendOne(ctx, text); err != nil {
			return err
		}
	}
	return nil
}

func (p *producer) sendOne(ctx context.Context, body []byte) error {
	q := p.targets[(p.first+p.sent)%len(p.targets)]
	id := p.nextID()
	h, err := p.send(ctx, q, newHeader(p.properties, id), body)
	if err != nil {
		return err
	}
	p.sent++
	if p.sent == 1 {
		p.noteTopic(ctx, q.broker)
	}
	result := sent{p.topic, q.broker.name, q.id, nil, id, h.MsgID}
	offset := "delayed"
	if p.o.delay == 0 && p.o.level == 0 {
		result.Queue = h.QueueID // a priority overrides the queue of the request
		result.Offset = &h.QueueOffset
		offset = fmt.Sprint(h.QueueOffset)
	}
	p.out.Row(result, result.Broker, result.Queue, offset, result.ID)
	return nil
}

// noteTopic runs after the first send, which may have created the topic or decided its type.
func (p *producer) noteTopic(ctx context.Context, b broker) {
	if p.missing && !p.json {
		p.note("created topic %s", p.topic)
	}
	if !p.o.flags.Changed("priority") {
		return
	}
	configs, err := p.topicConfigs(ctx, []broker{b}, p.topic) // fails for a user who may only send
	if err == nil && configs[b] != nil && configs[b].Attributes[typeAttribute] != "PRIORITY" {
		p.note(`warning: consumers ignore priorities until you run "peregrine topic update %s --type PRIORITY"`, p.topic)
	}
}

// newHeader describes a new message. It does not change properties.
func newHeader(properties []byte, id string) wire.SendMessageHeader {
	return wire.SendMessageHeader{BornTimestamp: time.Now().UnixMilli(),
		Properties: message.AppendProperty(slices.Clip(properties), message.PropertyUniqKey, id)}
}

// messageIDs returns a generator of message ids.
func messageIDs() func() string {
	ids := message.NewUniqIDGen(message.HostOf(netip.AddrPortFrom(randomAddr(), 0)), os.Getpid(), rand.Uint32())
	return func() string { return string(ids.Append(nil, message.Millis(time.Now().UnixMilli()))) }
}

var errNoMaster = errors.New("has no master")

// awaitMaster repeats open for up to --timeout while its error matches errNoMaster.
func (a *app) awaitMaster(ctx context.Context, open func() error) error {
	deadline := time.Now().Add(a.timeout)
	for attempt := 0; ; attempt++ {
		err := open()
		if !errors.Is(err, errNoMaster) {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf(`%w; raise --timeout to wait longer, or see "peregrine cluster replicas"`, err)
		}
		if attempt == 0 {
			a.note("%v; waiting up to %v", err, a.timeout)
		}
		if !loop.Sleep(ctx, masterPollPause) {
			return ctx.Err()
		}
		a.close() // so that the next attempt connects again
	}
}

// connectMasters connects to the brokers of the queues. A master stays in the route for a while
// after its death, so the error matches errNoMaster if another replica could take over.
func (c *cluster) connectMasters(ctx context.Context, queues []queue) error {
	var brokers []broker
	for _, q := range queues {
		brokers = append(brokers, q.broker)
	}
	_, err := each(mastersOf(brokers), func(b broker) (any, error) {
		_, err := c.connect(b)
		if err == nil {
			return nil, nil
		}
		replicas, _ := c.replicas(ctx) // without them, the first error stands
		if slices.ContainsFunc(replicas, func(r broker) bool { return r.name == b.name && r.addr != b.addr }) {
			return nil, fmt.Errorf("broker %s %w that responds: %w", b.name, errNoMaster, err)
		}
		return nil, err
	})
	return err
}

// expectMasters fails if a part of a topic is only on slaves.
func expectMasters(route []placement) error {
	for _, p := range route {
		if p.broker.id != 0 {
			return fmt.Errorf("broker %s %w", p.broker.name, errNoMaster)
		}
	}
	return nil
}

// randomAddr stands in for the host address in message ids, which only has to make them unique.
func randomAddr() netip.Addr {
	n := rand.Uint32()
	return netip.AddrFrom4([4]byte{127, byte(n), byte(n >> 8), byte(n >> 16)})
}

// clientID identifies this run to brokers.
func clientID() string { return fmt.Sprintf("peregrine-cli@%d#%x", os.Getpid(), rand.Uint64()) }

// choose returns the queues that the run sends to.
func (o *produceOptions) choose(queues []queue) []queue {
	if o.queue != allQueues {
		queues = slices.DeleteFunc(queues, func(q queue) bool { return q.id != o.queue })
	}
	if o.spread || len(queues) == 0 {
		return queues
	}
	return []queue{queueFor(queues, cmp.Or(o.liteTopic, o.shardingKey))}
}

// queueFor returns the queue of a sharding key, as SelectMessageQueueByHash does for a string, or a
// random one if the key is empty.
func queueFor(queues []queue, key string) queue {
	if key == "" {
		return queues[rand.IntN(len(queues))]
	}
	i := int(message.JavaHash([]byte(key))) % len(queues)
	return queues[max(i, -i)]
}

// writeQueues returns the queues that accept messages, without their offsets. There is at least
// one.
func (c *cluster) writeQueues(ctx context.Context, topic string) ([]queue, error) {
	route, err := c.route(ctx, topic)
	if err != nil {
		return nil, err
	}
	return writeQueuesOf(route, topic)
}

func writeQueuesOf(route []placement, topic string) (queues []queue, _ error) {
	for _, p := range route {
		if p.broker.id == 0 && p.Perm&wire.PermWrite != 0 {
			for id := range p.WriteQueueNums {
				queues = append(queues, queue{broker: p.broker, topic: topic, id: id})
			}
		}
	}
	if queues != nil {
		return queues, nil
	}
	if err := expectMasters(route); err != nil {
		return nil, err
	}
	return nil, fmt.Errorf(`no broker accepts messages for topic %s; check its permission with "peregrine topic describe %[1]s"`, topic)
}

// send stores one message. h needs only the fields that describe the message.
func (c *cluster) send(ctx context.Context, q queue, h wire.SendMessageHeader, body []byte) (r wire.SendMessageResponseHeader, err error) {
	h.ProducerGroup = []byte(producerGroup)
	h.Topic = []byte(q.topic)
	h.QueueID = q.id
	h.BrokerName = []byte(q.broker.name)
	h.DefaultTopic = []byte(wire.AutoCreateTopic)
	h.DefaultTopicQueueNums = autoCreatedQueues
	response, err := c.call(ctx, q.broker, wire.RequestSendMessageV2, &h, body)
	switch {
	case err == nil:
		err = malformed(q.broker, wire.DecodeHeader(response, &r))
	case errors.Is(err, errNoResponse):
		err = fmt.Errorf("the message may or may not have been stored: %w", err)
	case rejectedWith(err, wire.ResponseFlushDiskTimeout), rejectedWith(err, wire.ResponseFlushSlaveTimeout),
		rejectedWith(err, wire.ResponseSlaveNotAvailable):
		err = fmt.Errorf("the message was stored, but is not yet durable or replicated: %w", err)
	}
	return r, err
}

func (a *app) readFile(path string) (string, error) {
	source := a.stdin
	if path != standardStream {
		f, err := os.Open(path)
		if err != nil {
			return "", usageError{err}
		}
		defer f.Close()
		source = f
	}
	body, err := io.ReadAll(io.LimitReader(source, wire.MaxFrameSize+1)) // the send rejects a truncated one
	if err == nil && len(body) == 0 {
		err = usagef("the input %s is empty, and a body must not be", path)
	}
	return string(body), err
}

// eachBody calls send for each of bodies or, if there are none, for each line of the input.
func (a *app) eachBody(bodies []string, send func([]byte) error) error {
	for _, body := range bodies {
		if err := send([]byte(body)); err != nil {
			return err
		}
	}
	if len(bodies) > 0 {
		return nil
	}
	if isTerminal(a.stdin) {
		a.note("each line is sent as a message; end with Ctrl-D")
	}
	lines := bufio.NewScanner(a.stdin)
	for lines.Buffer(nil, wire.MaxFrameSize); lines.Scan(); {
		if len(lines.Bytes()) == 0 {
			continue
		}
		if err := send(lines.Bytes()); err != nil {
			return err
		}
		if err := a.out.Flush(); err != nil {
			return err
		}
	}
	if err := lines.Err(); err != nil {
		return fmt.Errorf("reading the standard input: %w; a line may have up to %d bytes", err, wire.MaxFrameSize)
	}
	return nil
}
