package grpc

import (
	"cmp"
	"errors"
	"fmt"
	"sync"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/broker/filter"
	"peregrine/broker/lite"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/names"
	"peregrine/internal/config"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/wire"
)

// telemetry passes the server's commands to the loop of one Telemetry stream, so that no sender
// waits for the client.
type telemetry struct {
	call     callRef
	bytesMax int
	element  linked.Element[*telemetry] // guarded by session.mu

	mu     sync.Mutex // guards the rest; leaf
	queue  [][]byte   // commands that the loop has yet to take
	closed bool
	// unwritten and unwrittenBytes count the commands in queue, and also the commands that the
	// stream still holds because the client has not read them.
	unwritten, unwrittenBytes int
}

// push queues an encoded command and reports whether it could. Any goroutine may call it.
func (t *telemetry) push(command []byte) bool {
	t.mu.Lock()
	// Refuse the command instead of queueing without a limit. A backlog of transaction checks could
	// otherwise use so much memory that a producer is evicted although it reads its stream.
	if t.isFull() {
		t.mu.Unlock()
		return false
	}
	t.queue = append(t.queue, command)
	t.unwritten++
	t.unwrittenBytes += len(command)
	isFirst := len(t.queue) == 1
	t.mu.Unlock()
	// One flush takes the whole queue, so the later commands need no mail of their own.
	if isFirst {
		t.call.post((*call).flushCommands)
	}
	return true
}

// isFull requires mu.
func (t *telemetry) isFull() bool {
	return t.closed || t.unwritten >= commandsMax || t.unwrittenBytes > t.bytesMax
}

// flushCommands passes the queued commands to the stream. It is also called when that has drained.
func (c *call) flushCommands() {
	if c.isDone() {
		return
	}
	t, stream := c.telemetry, c.stream
	t.mu.Lock()
	queue := t.queue
	t.queue = nil
	t.mu.Unlock()
	for _, command := range queue {
		stream.Send(command)
	}
	// Stream.Send queues without a limit. So while the stream is backed up, the commands stay
	// counted as unwritten, which makes push refuse further commands.
	if stream.IsBackedUp() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unwritten = len(t.queue)
	t.unwrittenBytes = 0
	for _, command := range t.queue {
		t.unwrittenBytes += len(command)
	}
}

// close makes further pushes fail. The session must not keep the connection's memory alive.
func (t *telemetry) close(owner *session) {
	owner.mu.Lock()
	t.element.Remove()
	owner.mu.Unlock()

	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	t.queue = nil
}

// openTelemetry makes a stream the one that carries the commands for its session (ClientActivity).
func (c *call) openTelemetry() {
	if err := c.checkClientID(); err != nil {
		c.fail(err)
		return
	}
	c.stream.Pause()
	if c.rejoinSession() {
		c.attachTelemetry()
	} else {
		c.enterSession(0, c.attachTelemetry)
	}
}

func (c *call) attachTelemetry() {
	// The session may have ended before c.session was set, when interrupt could do nothing.
	if c.session.isOver() {
		c.interrupt()
		return
	}
	c.telemetry = &telemetry{call: c.ref(), bytesMax: c.conn.server.limits.commandBytes}
	c.session.mu.Lock()
	c.telemetry.element.Value = c.telemetry
	c.session.telemetry.PushBack(&c.telemetry.element)
	isSecond := c.session.telemetry.Len() > 1
	c.session.mu.Unlock()

	// A second stream may mean that the client has lost its first connection, which the proxy still
	// takes for alive. Recent deliveries may have gone to that dead connection, so give them back.
	// The period covers the longest silence that a session survives.
	if isSecond && c.session.proxied.Load() {
		c.session.doubt(c.conn.server.silenceMax() + frozenDelay + scanInterval + proxyDelayMax)
	}
	c.stream.Resume()
}

// serveCommand answers a client's settings, or takes its result for a command of the server.
func (s *Server) serveCommand(c *call, command *pb.TelemetryCommand) (proto.Message, error) {
	settings := command.GetSettings()
	if settings == nil {
		c.session.completeCall(command)
		return nil, nil
	}
	defer c.conn.beginCostly()()
	if err := c.session.applySettings(c, settings); err != nil {
		return nil, err
	}
	return &pb.TelemetryCommand{Status: statusOK, Command: &pb.TelemetryCommand_Settings{Settings: settings}}, nil
}

// applySettings registers the client and replaces the fields of settings that the server decides
// (GrpcClientSettingsManager).
func (c *session) applySettings(from *call, settings *pb.Settings) (err error) {
	s := c.server
	beat := clients.Heartbeat{Client: c.client}
	var consumer *wire.ConsumerData
	switch {
	case proto.Size(settings) > settingsBytesMax:
		err = fmt.Errorf("settings: more than %d bytes; use fewer topics or shorter filter expressions", settingsBytesMax)
	case settings.GetPublishing() != nil:
		beat.Producers, err = s.publishing(settings, from.conn.front.Producers)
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
	if err := s.admitClient(from, &beat); err != nil {
		return err
	}
	if consumer != nil {
		s.subscribe(from, consumer, settings.GetSubscription())
	}
	if consumer != nil && settings.GetClientType() == pb.ClientType_SIMPLE_CONSUMER {
		var topics []*sessionTopic
		for _, data := range consumer.SubscriptionDataSet {
			topics = append(topics, &sessionTopic{name: data.Topic})
		}
		c.setTopics(consumer.GroupName, topics)
	}
	settings.Metric = &pb.Metric{}
	if collector := s.Config.Get().MetricCollector(); collector != "" {
		settings.Metric = &pb.Metric{On: true, Endpoints: endpointsOf(collector)}
	}
	c.register(func() {
		c.producers = beat.Producers
		c.consumer = consumer
		c.subscribed = true
		c.access = from.copyAccess()
		if settings.RequestTimeout != nil {
			c.requestTimeout = max(settings.RequestTimeout.AsDuration(), 0)
		}
	})
	return nil
}

// subscribe completes the settings of a consumer once its group exists, and decides where the group
// starts in the topics that are new to it.
func (s *Server) subscribe(from *call, consumer *wire.ConsumerData, sub *pb.Subscription) {
	if group := s.Groups.Find(consumer.GroupName); group != nil {
		sub.Fifo = new(group.Config().ConsumeMessageOrderly)
		// After a failure, the first receive decides.
		_ = s.Pop.Begin(from.access.Account(), group, consumer.SubscriptionDataSet...)
	}
}

// publishing completes a producer's settings and returns its topics.
func (s *Server) publishing(settings *pb.Settings, ofProxy *wire.ProducerRules) (topics []string, err error) {
	p, cfg := settings.GetPublishing(), s.Config.Get()
	for _, named := range p.Topics {
		topic, _, err := s.checkTopic(resourceOf(named))
		if err != nil {
			return nil, err
		}
		topics = append(topics, topic)
	}
	rules := producerRules(cfg, ofProxy)
	p.MaxBodySize = int32(rules.BodyBytes)
	p.ValidateMessageType = cfg.EnableTopicMessageTypeCheck
	settings.BackoffPolicy = &pb.RetryPolicy{MaxAttempts: int32(rules.Attempts),
		Strategy: exponential(cfg, rules.BackoffInitialMillis, rules.BackoffMaxMillis, float64(rules.BackoffMultiplier))}
	return names.LastOfEach(topics, func(topic string) string { return topic }), nil
}

// subscription completes a consumer's settings and returns its registration.
func (s *Server) subscription(settings *pb.Settings) (*wire.ConsumerData, error) {
	if err := s.bindOnFirstUse(settings); err != nil {
		return nil, err
	}
	sub := settings.GetSubscription()
	consumer, group, err := s.consumerOf(sub.Group, settings.GetClientType())
	if err != nil {
		return nil, err
	}
	for _, entry := range sub.Subscriptions {
		topic, _, err := s.checkTopic(resourceOf(entry.Topic))
		if err != nil {
			// Skip an invalid topic instead of failing all settings. The calls for that topic get
			// the error, and the client's other topics still work.
			continue
		}
		expression := entry.Expression.GetExpression()
		data, err := wire.BuildSubscription(topic, expression, string(expressionType(entry.Expression.GetType(), []byte(expression))))
		if err != nil {
			return nil, errorf(pb.Code_ILLEGAL_FILTER_EXPRESSION, "the filter expression for topic %s: %v", topic, err)
		}
		consumer.SubscriptionDataSet = append(consumer.SubscriptionDataSet, data)
	}
	if err := checkLiteSettings(settings, group); err != nil {
		return nil, err
	}
	cfg := s.Config.Get()
	sub.LongPollingTimeout = durationpb.New(message.Millis(cfg.GrpcClientConsumerMaxLongPollingTimeoutMillis).Duration())
	sub.ReceiveBatchSize = new(int32(cfg.GrpcClientConsumerLongPollingBatchSize))
	sub.LiteSubscriptionQuota = new(lite.Quota(group))
	sub.MaxLiteTopicSize = new(int32(message.LiteTopicBytesMax))
	settings.BackoffPolicy = retryPolicy(cfg, group)
	return consumer, nil
}

var typeSQL, typeTag = []byte("SQL92"), []byte(filter.ExpressionTag)

// expressionType returns a read-only name of the filter's type, as in Remoting.
func expressionType(kind pb.FilterType, expression []byte) []byte {
	if kind == pb.FilterType_SQL && !isBlank(expression) {
		return typeSQL
	}
	return typeTag
}

// attemptsMax returns how often a group's messages are delivered before they become dead letters.
func attemptsMax(group *wire.SubscriptionGroupConfig) int32 {
	return min(max(group.RetryMaxTimes, 0), 1<<31-2) + 1
}

// retryDelaysDefault are the delays of CustomizedRetryPolicy, in ms.
var retryDelaysDefault = []int64{1e3, 5e3, 10e3, 30e3, 60e3, 120e3, 180e3, 240e3, 300e3, 360e3, 420e3, 480e3, 540e3, 600e3,
	1200e3, 1800e3, 3600e3, 7200e3}

// retryPolicy converts a group's policy. What is absent or invalid gets Apache RocketMQ's default.
func retryPolicy(cfg *config.Config, group *wire.SubscriptionGroupConfig) *pb.RetryPolicy {
	policy := &pb.RetryPolicy{MaxAttempts: attemptsMax(group)}
	var stored struct {
		Initial    int64   `json:"initial"`
		Max        int64   `json:"max"`
		Multiplier float64 `json:"multiplier"`
		Next       []int64 `json:"next"`
	}
	if group.GroupRetryPolicy.Type == "EXPONENTIAL" {
		_ = wire.DecodeBody(group.GroupRetryPolicy.ExponentialRetryPolicy, &stored)
		policy.Strategy = exponential(cfg, cmp.Or(stored.Initial, 5000), cmp.Or(stored.Max, 7200e3), cmp.Or(stored.Multiplier, 2))
		return policy
	}
	if err := wire.DecodeBody(group.GroupRetryPolicy.CustomizedRetryPolicy, &stored); err != nil || len(stored.Next) == 0 {
		stored.Next = retryDelaysDefault
		// In development mode, use messageDelayLevel, so that this one key shortens the retries of
		// a test for both Remoting and gRPC.
		if cfg.Dev {
			// config.Load has validated the value.
			stored.Next, _ = config.ParseDelayLevels(cfg.MessageDelayLevel)
		}
	}
	backoff := &pb.CustomizedBackoff{}
	for _, delay := range stored.Next {
		backoff.Next = append(backoff.Next, millis(cfg, delay))
	}
	policy.Strategy = &pb.RetryPolicy_CustomizedBackoff{CustomizedBackoff: backoff}
	return policy
}

func exponential(cfg *config.Config, initialMs, maxMs int64, multiplier float64) *pb.RetryPolicy_ExponentialBackoff {
	return &pb.RetryPolicy_ExponentialBackoff{
		ExponentialBackoff: &pb.ExponentialBackoff{Initial: millis(cfg, initialMs), Max: millis(cfg, maxMs),
			Multiplier: float32(multiplier)},
	}
}

// millis converts a retry delay. A longer one than invisibleMax could not be applied.
func millis(cfg *config.Config, ms int64) *durationpb.Duration {
	return durationpb.New(message.Millis(min(max(ms, 0), invisibleMax(cfg).Milliseconds())).Duration())
}
