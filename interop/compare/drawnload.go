package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// liveWindows is how many windows of sends the live groups may lag before the producer waits.
const liveWindows = 4

// drawnLoad is the background load of a workload: new groups and, if they are live, a producer.
type drawnLoad struct {
	workload
	side          *side
	sent          *sentMessages
	subscriptions []*subscription
	consumers     []func() error
	producer      *producer // nil unless the groups are live

	received, repeated atomic.Int64
	isOver             atomic.Bool // the producer must stop
	isProducing        atomic.Bool
	fail               context.CancelCauseFunc
}

// subscription is one group's progress in one topic.
type subscription struct {
	group   string
	topic   int
	missing atomic.Int64 // messages that match the filter, and have not arrived

	mu      sync.Mutex
	cursors []cursor // by queue
}

type cursor struct {
	begin int64
	// isReceived is indexed by the offset from begin. It ends at the highest offset that the broker
	// has delivered or has told the consumer to skip.
	isReceived []bool
}

func (w workload) matches(amount byte) bool {
	return amount > 0 && amount <= largestMatchingAmount[w.filter]
}

func (w workload) countMatches(amounts []byte) (n int64) {
	for _, amount := range amounts {
		if w.matches(amount) {
			n++
		}
	}
	return n
}

func (l *drawnLoad) amounts(sub *subscription, queue int) []byte {
	return l.sent.Amounts[sub.topic*l.queues+queue]
}

// isDone reports whether a subscription has received its whole backlog.
func (l *drawnLoad) isDone(sub *subscription) bool { return l.lag != "live" && sub.missing.Load() <= 0 }

// prepare creates the groups and connects their consumers. The end of ctx closes the connections.
func (l *drawnLoad) prepare(ctx context.Context) error {
	conn, err := dialPipeline(ctx, l.side.Addr())
	if err != nil {
		return err
	}
	if l.lag == "live" {
		l.producer = newProducer(conn, l.storeShape)
		l.sent = &l.producer.sent
		l.isProducing.Store(true)
	}
	var names, configs []string
	for i := range l.groups {
		names = append(names, fmt.Sprintf("drawn-%d-%d", time.Now().UnixMilli(), i))
		configs = append(configs, fmt.Sprintf(`{"groupName":%q}`, names[i]))
	}
	list := fmt.Appendf(nil, `{"groupConfigList":[%s]}`, strings.Join(configs, ","))
	if err := call(ctx, l.side.Addr(), wire.RequestUpdateAndCreateSubscriptionGroupList, nil, list); err != nil {
		return err
	}
	for group, name := range names {
		var own []*subscription
		for i := group; i < max(l.groups, l.read); i += l.groups {
			sub := &subscription{group: name, topic: l.first + i%l.read, cursors: make([]cursor, l.queues)}
			if err := l.commitBegins(conn, sub, group); err != nil {
				return err
			}
			own = append(own, sub)
		}
		l.subscriptions = append(l.subscriptions, own...)
		for member := range l.connections {
			if err := l.connect(ctx, own, member); err != nil {
				return err
			}
		}
	}
	return nil
}

// commitBegins sets the offsets at which the group with that number begins to read a topic.
func (l *drawnLoad) commitBegins(conn *pipeline, sub *subscription, group int) (err error) {
	for queue := range sub.cursors {
		c := &sub.cursors[queue]
		if l.lag == "live" {
			if c.begin, err = queueEnd(conn, sub.topic, queue); err != nil {
				return err
			}
			continue
		}
		amounts := l.amounts(sub, queue)
		if l.places == "spread" {
			c.begin = int64(len(amounts) * group / l.groups / 2)
		}
		sub.missing.Add(l.countMatches(amounts[c.begin:]))
	}
	for queue, c := range sub.cursors {
		commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: sub.group, Topic: topicName(sub.topic), QueueID: int32(queue),
			CommitOffset: c.begin}
		if _, err := conn.write(client.Request{Code: wire.RequestUpdateConsumerOffset, Header: commit}); err != nil {
			return err
		}
	}
	return conn.readResponses(func(response *wire.Command) error { return client.Check(wire.RequestUpdateConsumerOffset, response) })
}

func queueEnd(conn *pipeline, topic, queue int) (int64, error) {
	header := &wire.GetMaxOffsetRequestHeader{Topic: topicName(topic), QueueID: int32(queue)}
	if _, err := conn.write(client.Request{Code: wire.RequestGetMaxOffset, Header: header}); err != nil {
		return 0, err
	}
	var end struct {
		Offset int64 `wire:"offset,required"`
	}
	err := conn.readResponses(func(response *wire.Command) error { return wire.DecodeHeader(response, &end) })
	return end.Offset, err
}

// count records the delivery of a message. A repeated message is allowed, but counts only once.
func (l *drawnLoad) count(sub *subscription, queue int, offset int64) error {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if queue >= l.queues {
		return fmt.Errorf("offset %d in queue %d of %s is not in the group's backlog", offset, queue, topicName(sub.topic))
	}
	c := &sub.cursors[queue]
	c.isReceived = extended(c.isReceived, offset+1-c.begin)
	if offset < c.begin || c.isReceived[offset-c.begin] {
		l.repeated.Add(1)
		return nil
	}
	c.isReceived[offset-c.begin] = true
	l.received.Add(1)
	sub.missing.Add(-1)
	return nil
}

// advance records that every matching message of a queue before the offset next is now due.
func (sub *subscription) advance(queue int, next int64) (length int) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	c := &sub.cursors[queue]
	c.isReceived = extended(c.isReceived, next-c.begin)
	return len(c.isReceived)
}

func (l *drawnLoad) missing() (sum int64) {
	for _, sub := range l.subscriptions {
		sum += sub.missing.Load()
	}
	return sum
}

func (l *drawnLoad) run(task func() error) {
	if err := task(); err != nil {
		l.fail(err)
	}
}

func (l *drawnLoad) start(ctx context.Context) {
	for _, consume := range l.consumers {
		go l.run(consume)
	}
	if l.producer != nil {
		go l.run(func() error { return l.produce(ctx) })
	}
}

// produce sends as fast as the groups can follow. To bound the disk space, it sends at most as many
// bytes as the filled log has.
func (l *drawnLoad) produce(ctx context.Context) error {
	defer l.isProducing.Store(false)
	byTopic := map[int][]*subscription{}
	for _, sub := range l.subscriptions {
		byTopic[sub.topic] = append(byTopic[sub.topic], sub)
	}
	missingMax := int64(liveWindows * l.producer.window() * l.batch * len(l.subscriptions) / l.read)
	for sentBytes := 0; sentBytes < l.logMB*1e6 && !l.isOver.Load() && ctx.Err() == nil; {
		if l.missing() > missingMax {
			time.Sleep(time.Millisecond)
			continue
		}
		stored, err := l.producer.sendWindow(func() int { return l.first + l.producer.random.IntN(l.read) })
		if err != nil {
			return err
		}
		for _, send := range stored {
			sentBytes += l.size * l.batch
			for _, sub := range byTopic[send.topic] {
				sub.missing.Add(l.countMatches(send.amounts))
			}
		}
	}
	return nil
}

func (l *drawnLoad) isComplete() bool { return !l.isProducing.Load() && l.missing() <= 0 }

func (l *drawnLoad) progress(context.Context) (messages int64, isComplete bool, err error) {
	isComplete = l.isComplete()
	return l.received.Load(), isComplete, nil
}

// finish checks that the broker has skipped no message. Pops on several connections overtake each
// other, so the consumers continue until the gaps that exist now have closed.
func (l *drawnLoad) finish(ctx context.Context, m *sample) error {
	l.isOver.Store(true)
	if err := await(ctx, "the last send", drainMax, func() (bool, error) { return !l.isProducing.Load(), nil }); err != nil {
		return err
	}
	due := l.due()
	var problem error
	for before := l.received.Load(); ; before = l.received.Load() {
		// The loss of a queue's last messages leaves no gap, but the deliveries then stop early.
		err := await(ctx, "the wait for the next delivery", drainMax, func() (bool, error) {
			return l.isComplete() || l.received.Load() > before, nil
		})
		isFinal := err != nil || l.isComplete()
		problem = errors.Join(l.checkDue(due), err)
		if problem == nil || isFinal {
			break
		}
	}
	m.repeated = float64(l.repeated.Load())
	return problem
}

// due returns, by subscription and queue, the length of isReceived that must have no gaps. Live
// groups must receive all that was sent.
func (l *drawnLoad) due() map[*subscription][]int {
	due := map[*subscription][]int{}
	for _, sub := range l.subscriptions {
		for queue := range l.queues {
			var next int64
			if l.lag == "live" {
				next = int64(len(l.amounts(sub, queue)))
			}
			due[sub] = append(due[sub], sub.advance(queue, next))
		}
	}
	return due
}

func (l *drawnLoad) checkDue(due map[*subscription][]int) error {
	for sub, lengths := range due {
		for queue, length := range lengths {
			if err := l.checkQueue(sub, queue, length); err != nil {
				return fmt.Errorf("queue %d of %s: %w", queue, topicName(sub.topic), err)
			}
		}
	}
	return nil
}

func (l *drawnLoad) checkQueue(sub *subscription, queue, length int) error {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	c, amounts := sub.cursors[queue], l.amounts(sub, queue)
	for i, isReceived := range c.isReceived[:length] {
		offset := int(c.begin) + i
		isExpected := offset < len(amounts) && l.matches(amounts[offset])
		if isExpected && !isReceived {
			return fmt.Errorf("offset %d was not delivered", offset)
		}
		if isReceived && !isExpected {
			return fmt.Errorf("offset %d was delivered, but was not sent or does not match the filter", offset)
		}
	}
	return nil
}
