package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	brokerName = "broker-a"
	popBatch   = 32
	popPoll    = 100 * time.Millisecond
	// pendingAcksMax keeps a connection from popping faster than the broker can acknowledge. It is
	// the Java client's popThresholdForQueue.
	pendingAcksMax = 96
	// When the invisible time ends, Apache reads its records of pops and acknowledgements again.
	// With the usual minute, that work would disturb the later rows of both brokers.
	popInvisible = 2 * time.Hour
)

// laggingGroup is a new consumer group that has fallen behind in a topic of the full store.
type laggingGroup struct {
	name, topic string
	begins      [topicQueues]int64
	isReceived  [topicQueues][]atomic.Bool // by queue, and by offset from its begin
	backlog     int64
	received    atomic.Int64
}

// createLaggingGroup creates a group that has consumed the given part, from 0 to 1, of each queue.
func createLaggingGroup(ctx context.Context, s *side, b backlog, consumed float64) (*laggingGroup, error) {
	g := &laggingGroup{name: fmt.Sprint("lagging-", time.Now().UnixMicro()), topic: topicName(b.number)}
	if err := interop.CreateGroup(s.Addr(), g.name); err != nil {
		return nil, err
	}
	for queue := range int32(topicQueues) {
		end, err := s.maxOffset(g.topic, int(queue))
		if err != nil {
			return nil, err
		}
		begin := int64(consumed * float64(end))
		g.begins[queue] = begin
		g.isReceived[queue] = make([]atomic.Bool, end-begin)
		g.backlog += end - begin
		commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: g.name, Topic: g.topic, QueueID: queue, CommitOffset: begin}
		if err := call(ctx, s.Addr(), wire.RequestUpdateConsumerOffset, commit, nil); err != nil {
			return nil, err
		}
	}
	return g, nil
}

// receive checks and counts the records of a response, and calls each for every record.
func (g *laggingGroup) receive(body []byte, each func(*message.View) error) error {
	var v message.View
	for ; len(body) > 0; body = body[v.Size:] {
		if err := message.ParseView(body, &v); err != nil {
			return err
		}
		if err := g.count(&v); err != nil {
			return fmt.Errorf("offset %d in queue %d of %s: %w", v.QueueOffset, v.QueueID, v.Topic, err)
		}
		if err := each(&v); err != nil {
			return err
		}
	}
	return nil
}

func (g *laggingGroup) count(v *message.View) error {
	if string(v.Topic) != g.topic || uint(v.QueueID) >= topicQueues {
		return fmt.Errorf("expected a queue of %s", g.topic)
	}
	isReceived := g.isReceived[v.QueueID]
	index := int64(v.QueueOffset) - g.begins[v.QueueID]
	switch {
	case !v.CheckCRC():
		return errors.New("the body is corrupt")
	case index < 0 || index >= int64(len(isReceived)):
		return errors.New("the message is not in the group's backlog")
	case isReceived[index].Swap(true):
		return errors.New("the message was delivered twice")
	}
	g.received.Add(1)
	return nil
}

// pull reads one queue, with one pull in flight, until the queue ends or isOver is set.
func (g *laggingGroup) pull(conn *pipeline, queue int, isOver *atomic.Bool) error {
	header := interop.PullHeader(g.topic, int32(queue), g.begins[queue])
	header.ConsumerGroup = []byte(g.name)
	header.SysFlag |= wire.PullSysFlagCommitOffset
	advance := func(v *message.View) error {
		if int64(v.QueueOffset) != header.QueueOffset {
			return fmt.Errorf("queue %d of %s: pulled offset %d, expected %d", queue, g.topic, v.QueueOffset, header.QueueOffset)
		}
		if v.Size != recordBytes {
			return fmt.Errorf("a record has %d bytes, but recordBytes is %d; correct that constant", v.Size, recordBytes)
		}
		header.QueueOffset++
		return nil
	}
	end := g.begins[queue] + int64(len(g.isReceived[queue]))
	for header.QueueOffset < end && !isOver.Load() {
		header.CommitOffset = header.QueueOffset
		if _, err := conn.write(client.Pull(header)); err != nil {
			return err
		}
		err := conn.readResponses(func(response *wire.Command) error {
			return errors.Join(checkRead(wire.RequestPullMessage, response), g.receive(response.Body, advance))
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// checkRead accepts the responses after which a consumer asks again. If the broker is busy, it
// pauses first.
func checkRead(request wire.RequestCode, response *wire.Command) error {
	switch wire.ResponseCode(response.Code) {
	case wire.ResponsePollingTimeout, wire.ResponsePullRetryImmediately:
		return nil
	case wire.ResponseSystemBusy:
		time.Sleep(pollInterval)
		return nil
	}
	return client.Check(request, response)
}

// pop pops from all queues until the backlog ends or isOver is set. Like the Java client, it
// acknowledges each message with its own request, and does not wait for that before it pops again.
func (g *laggingGroup) pop(conn *pipeline, _ int, isOver *atomic.Bool) error {
	var popOpaque int32 // 0 while no pop is in flight
	popAgain := func() (err error) {
		mustWait := popOpaque != 0 || conn.pending > pendingAcksMax
		if mustWait || g.received.Load() == g.backlog || isOver.Load() {
			return nil
		}
		header := &wire.PopMessageRequestHeader{ConsumerGroup: g.name, Topic: g.topic, QueueID: -1, MaxMsgNums: popBatch,
			InvisibleTime: popInvisible.Milliseconds(), PollTime: popPoll.Milliseconds(), BornTime: time.Now().UnixMilli()}
		popOpaque, err = conn.write(client.Request{Code: wire.RequestPopMessage, Header: header})
		return err
	}
	if err := popAgain(); err != nil {
		return err
	}
	return conn.readResponses(func(response *wire.Command) error {
		if response.Opaque != popOpaque {
			return errors.Join(client.Check(wire.RequestAckMessage, response), popAgain())
		}
		popOpaque = 0
		if wire.ResponseCode(response.Code) != wire.ResponseSuccess {
			return errors.Join(checkRead(wire.RequestPopMessage, response), popAgain())
		}
		return errors.Join(g.acknowledge(conn, response), popAgain())
	})
}

// acknowledge receives the messages of a pop. Apache matches an acknowledgement with its pop by the
// first offset that the pop has taken from the queue, so the handle begins with that offset.
func (g *laggingGroup) acknowledge(conn *pipeline, response *wire.Command) error {
	var popped wire.PopMessageResponseHeader
	if err := wire.DecodeHeader(response, &popped); err != nil {
		return err
	}
	var prefixes [topicQueues]string
	return g.receive(response.Body, func(v *message.View) error {
		prefix := &prefixes[v.QueueID]
		if *prefix == "" {
			*prefix = fmt.Sprintf("%d %d %d %d 0 %s %d ",
				v.QueueOffset, popped.PopTime, popped.InvisibleTime, popped.ReviveQID, brokerName, v.QueueID)
		}
		offset := int64(v.QueueOffset)
		_, err := conn.write(client.Request{Code: wire.RequestAckMessage, Header: &wire.AckMessageRequestHeader{ConsumerGroup: g.name,
			Topic: g.topic, QueueID: int32(v.QueueID), Offset: offset, ExtraInfo: *prefix + strconv.FormatInt(offset, 10)}})
		return err
	})
}

// remotingCatchUp is the background load of groups that have as many connections as queues.
type remotingCatchUp struct {
	groups    []*laggingGroup
	consumers []func() error
	running   errgroup.Group
	isOver    atomic.Bool
}

// newRemotingCatchUp spreads the groups evenly over the topic. The end of ctx closes the
// connections.
func newRemotingCatchUp(ctx context.Context, s *side, load volumeLoad) (*remotingCatchUp, error) {
	c := &remotingCatchUp{}
	for i := range load.groups {
		g, err := createLaggingGroup(ctx, s, load.backlog, float64(i)/float64(load.groups))
		if err != nil {
			return nil, err
		}
		c.groups = append(c.groups, g)
		consume := g.pull
		if load.catchUp == "pop" || (load.catchUp == "mixed" && i%2 == 1) {
			consume = g.pop
		}
		for queue := range topicQueues {
			conn, err := dialPipeline(ctx, s.Addr())
			if err != nil {
				return nil, err
			}
			c.consumers = append(c.consumers, func() error { return consume(conn, queue, &c.isOver) })
		}
	}
	return c, nil
}

func (c *remotingCatchUp) start(context.Context) {
	for _, consume := range c.consumers {
		c.running.Go(consume)
	}
}

func (c *remotingCatchUp) progress(context.Context) (messages int64, isComplete bool, err error) {
	var backlog int64
	for _, g := range c.groups {
		messages += g.received.Load()
		backlog += g.backlog
	}
	return messages, messages == backlog, nil
}

func (c *remotingCatchUp) finish(context.Context, *sample) error {
	c.isOver.Store(true)
	return c.running.Wait()
}

// grpcCatchUp is the background load of CatchUp.java. The consumer takes seconds to start, so it
// is already receiving when the measurement begins.
type grpcCatchUp struct {
	consumer *application
	backlog  int64
}

func newGRPCCatchUp(ctx context.Context, s *side, b backlog, consumer *application) (*grpcCatchUp, error) {
	g, err := createLaggingGroup(ctx, s, b, 0)
	if err != nil {
		return nil, err
	}
	_, err = consumer.ask(ctx, fmt.Sprintf("open %s %s %s", s.grpc, g.name, g.topic), 0)
	return &grpcCatchUp{consumer, g.backlog}, err
}

func (c *grpcCatchUp) start(context.Context) {}

func (c *grpcCatchUp) progress(ctx context.Context) (messages int64, isComplete bool, err error) {
	result, err := c.consumer.ask(ctx, "count", 0)
	return int64(result.Received), int64(result.Received) == c.backlog, err
}

func (c *grpcCatchUp) finish(ctx context.Context, m *sample) error {
	result, err := c.consumer.ask(ctx, "close", 0)
	if result.Duplicates > 0 {
		m.problems = append(m.problems, fmt.Sprintf("the catch-up had %d duplicates", result.Duplicates))
	}
	return err
}
