package grpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/broker/clients"
	"peregrine/broker/filter"
	"peregrine/broker/names"
	"peregrine/wire"
)

// telemetry queues the commands for one Telemetry stream, so that no sender waits for the client.
type telemetry struct {
	conn *conn
	wake chan struct{} // capacity 1

	mu     sync.Mutex // guards the rest; leaf
	queue  []*pb.TelemetryCommand
	bytes  int // of queue, charged to conn
	closed bool
}

// push queues a command and reports whether it could.
func (t *telemetry) push(command *pb.TelemetryCommand) bool {
	size := proto.Size(command) + 8*fieldBytes
	t.conn.charge(size)
	t.mu.Lock()
	defer t.mu.Unlock()
	// A backlog of transaction checks must not get an attentive producer evicted.
	if t.closed || len(t.queue) >= commandsMax || int64(t.bytes) > t.conn.table.bytesMax/16 {
		t.conn.charge(-size)
		return false
	}
	t.queue = append(t.queue, command)
	t.bytes += size
	select {
	case t.wake <- struct{}{}:
	default:
	}
	return true
}

// flush sends the queued commands. With last, later ones are rejected.
func (t *telemetry) flush(send func(*pb.TelemetryCommand) error, last bool) error {
	t.mu.Lock()
	queue, bytes := t.queue, t.bytes
	t.queue = nil
	t.bytes = 0
	t.closed = last
	t.mu.Unlock()
	defer t.conn.charge(-bytes)
	for _, command := range queue {
		if err := send(command); err != nil {
			return err
		}
	}
	return nil
}

// Telemetry answers a client's settings and carries the server's commands (ClientActivity).
func (s *Server) Telemetry(stream pb.MessagingService_TelemetryServer) error {
	ctx := stream.Context()
	if err := checkClientID(ctx); err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	c := s.enter(ctx)
	defer c.leave()
	t := &telemetry{conn: connOf(ctx), wake: make(chan struct{}, 1)}
	defer t.flush(func(*pb.TelemetryCommand) error { return nil }, true)
	c.mu.Lock()
	c.telemetry = t
	c.mu.Unlock()

	ended := make(chan error, 1)
	go func() { // Recv fails once the handler has returned
		var err error
		defer func() { ended <- err }()
		defer s.endCall(s.beginCall(t.conn), &err)
		err = c.readCommands(stream, t)
	}()
	for {
		select {
		case <-t.wake:
			if err := t.flush(stream.Send, false); err != nil {
				return err
			}
		case err := <-ended:
			return cmp.Or(t.flush(stream.Send, true), err)
		case <-c.ctx.Done():
			if s.stopping.Err() != nil {
				return status.Error(codes.Unavailable, errStopping.Error())
			}
			return nil
		}
	}
}

// readCommands serves the client's side of a stream. It returns nil when the client closes it.
func (c *session) readCommands(stream pb.MessagingService_TelemetryServer, t *telemetry) error {
	for {
		command, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		settings := command.GetSettings()
		if settings == nil {
			c.completeCall(command)
			continue
		}
		if ended := t.conn.costly(stream.Context(), func() { err = c.applySettings(stream.Context(), settings) }); ended != nil {
			return status.FromContextError(ended).Err()
		} else if err != nil {
			c.server.failed.Add(1)
			return status.Error(codes.InvalidArgument, statusOf(err).Message)
		}
		if !t.push(&pb.TelemetryCommand{Status: statusOK, Command: &pb.TelemetryCommand_Settings{Settings: settings}}) {
			return status.Error(codes.ResourceExhausted, "the client does not read its Telemetry stream")
		}
	}
}

// applySettings registers the client and replaces the fields of settings that the server decides
// (GrpcClientSettingsManager).
func (c *session) applySettings(ctx context.Context, settings *pb.Settings) (err error) {
	s := c.server
	beat := clients.Heartbeat{Client: c.client}
	var consumer *wire.ConsumerData
	switch {
	case proto.Size(settings) > settingsBytesMax:
		err = fmt.Errorf("settings: more than %d bytes; use fewer topics or shorter filter expressions", settingsBytesMax)
	case settings.GetPublishing() != nil:
		beat.Producers, err = s.publishing(settings)
	case settings.GetSubscription() != nil:
		if consumer, err = s.subscription(settings); err == nil {
			beat.Consumers = []wire.ConsumerData{*consumer}
		}
	default:
		err = errors.New("settings: neither publishing nor subscription is set")
	}
	if err != nil {
		return err
	}
	if err := s.Clients.Check(&beat); err != nil {
		return err
	}
	if consumer != nil && s.Groups.LookupOrCreate(consumer.GroupName) == nil {
		return errors.New("group " + consumer.GroupName + " cannot be created; see the broker's log")
	}
	settings.Metric = &pb.Metric{}
	c.register(func() {
		c.producers = beat.Producers
		c.consumer = consumer
		c.subscribed = true
		c.access = accessOf(ctx)
		if settings.RequestTimeout != nil {
			c.requestTimeout = max(settings.RequestTimeout.AsDuration(), 0)
		}
	})
	return nil
}

// publishing completes a producer's settings and returns its topics.
func (s *Server) publishing(settings *pb.Settings) (topics []string, err error) {
	p, cfg := settings.GetPublishing(), s.Config.Get()
	for _, resource := range p.Topics {
		topic, err := s.checkTopic(resource)
		if err != nil {
			return nil, err
		}
		topics = append(topics, topic)
	}
	p.MaxBodySize = int32(cfg.MaxMessageSize)
	p.ValidateMessageType = cfg.EnableTopicMessageTypeCheck
	settings.BackoffPolicy = &pb.RetryPolicy{MaxAttempts: 3, Strategy: exponential(10, 1000, 2)}
	return names.LastOfEach(topics, func(topic string) string { return topic }), nil
}

// subscription completes a consumer's settings and returns its registration.
func (s *Server) subscription(settings *pb.Settings) (*wire.ConsumerData, error) {
	sub := settings.GetSubscription()
	consumer, group, err := s.consumerOf(sub.Group, settings.GetClientType())
	if err != nil {
		return nil, err
	}
	for _, entry := range sub.Subscriptions {
		topic, err := s.checkTopic(entry.Topic)
		if err != nil {
			return nil, err
		}
		data, err := wire.BuildSubscription(topic, entry.Expression.GetExpression(), expressionType(entry.Expression))
		if err != nil {
			return nil, errorf(pb.Code_ILLEGAL_FILTER_EXPRESSION, "the filter expression for topic %s: %v", topic, err)
		}
		consumer.SubscriptionDataSet = append(consumer.SubscriptionDataSet, data)
	}
	sub.Fifo = new(group.ConsumeMessageOrderly)
	sub.LongPollingTimeout = durationpb.New(pollingMax)
	sub.ReceiveBatchSize = new(int32(receiveBatchMax))
	sub.LiteSubscriptionQuota = new(int32(liteSubscriptionQuota))
	sub.MaxLiteTopicSize = new(int32(liteTopicBytesMax))
	settings.BackoffPolicy = retryPolicy(group)
	return consumer, nil
}

func expressionType(e *pb.FilterExpression) string {
	if e.GetType() == pb.FilterType_SQL && strings.TrimSpace(e.Expression) != "" {
		return "SQL92"
	}
	return filter.ExpressionTag
}

// attemptsMax returns how often a group's messages are delivered before they become dead letters.
func attemptsMax(group *wire.SubscriptionGroupConfig) int32 {
	return min(max(group.RetryMaxTimes, 0), 1<<31-2) + 1
}

// retryDelaysDefault are the delays of CustomizedRetryPolicy, in ms.
var retryDelaysDefault = []int64{1e3, 5e3, 10e3, 30e3, 60e3, 120e3, 180e3, 240e3, 300e3, 360e3, 420e3, 480e3, 540e3, 600e3,
	1200e3, 1800e3, 3600e3, 7200e3}

// retryPolicy converts a group's policy. What is absent or invalid gets Apache RocketMQ's default.
func retryPolicy(group *wire.SubscriptionGroupConfig) *pb.RetryPolicy {
	policy := &pb.RetryPolicy{MaxAttempts: attemptsMax(group)}
	var stored struct {
		Initial    int64   `json:"initial"`
		Max        int64   `json:"max"`
		Multiplier float64 `json:"multiplier"`
		Next       []int64 `json:"next"`
	}
	if group.GroupRetryPolicy.Type == "EXPONENTIAL" {
		_ = wire.DecodeBody(group.GroupRetryPolicy.ExponentialRetryPolicy, &stored)
		policy.Strategy = exponential(cmp.Or(stored.Initial, 5000), cmp.Or(stored.Max, 7200e3), cmp.Or(stored.Multiplier, 2))
		return policy
	}
	if err := wire.DecodeBody(group.GroupRetryPolicy.CustomizedRetryPolicy, &stored); err != nil || len(stored.Next) == 0 {
		stored.Next = retryDelaysDefault
	}
	backoff := &pb.CustomizedBackoff{}
	for _, delay := range stored.Next {
		backoff.Next = append(backoff.Next, millis(delay))
	}
	policy.Strategy = &pb.RetryPolicy_CustomizedBackoff{CustomizedBackoff: backoff}
	return policy
}

func exponential(initialMs, maxMs int64, multiplier float64) *pb.RetryPolicy_ExponentialBackoff {
	return &pb.RetryPolicy_ExponentialBackoff{
		ExponentialBackoff: &pb.ExponentialBackoff{Initial: millis(initialMs), Max: millis(maxMs), Multiplier: float32(multiplier)},
	}
}

// millis converts a retry delay. A longer one than invisibleMax could not be applied.
func millis(ms int64) *durationpb.Duration {
	return durationpb.New(time.Duration(min(max(ms, 0), invisibleMax.Milliseconds())) * time.Millisecond)
}
