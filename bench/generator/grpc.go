package generator

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/requests"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
)

// This file has the calls of a producer and a push consumer of RocketMQ 5's SDKs. Topics, groups
// and offsets are still prepared through Remoting, because gRPC has no calls for that.

const (
	methodRoute     = "QueryRoute"
	methodTelemetry = "Telemetry"
	methodHeartbeat = "Heartbeat"
	methodSend      = "SendMessage"
	methodReceive   = "ReceiveMessage"
	methodAck       = "AckMessage"
	methodCommit    = "EndTransaction"

	grpcPort = "8081" // the default of both brokers
	// callTimeout is longer than the 3 s of the SDKs, because a slow call is a result, not an
	// error.
	callTimeout = time.Minute
)

// errNoRoute means that the server does not know a new topic yet. Apache's proxy caches the absence
// of a topic for some seconds.
var errNoRoute = errors.New("the gRPC server has no route to the topic")

// findGRPC sets t.load to the broker's gRPC port, and fails unless that accepts connections.
func (t *target) findGRPC(addr string) error {
	var unanswered error // with it, the default port is tried
	if addr == "" {
		var info map[string]string
		_, info, unanswered = runtimeInfo(t.control)
		if info[wire.RuntimeGRPCAddr] == wire.RuntimeGRPCOff {
			return fmt.Errorf("%s serves no gRPC; set its peregrine.grpcListen, or choose another --protocol", t.addr)
		}
		host, _, _ := net.SplitHostPort(t.addr)
		_, port, _ := net.SplitHostPort(info[wire.RuntimeGRPCAddr])
		addr = net.JoinHostPort(host, cmp.Or(port, grpcPort))
	}
	ap, err := resolve(addr)
	if err != nil {
		return err
	}
	t.load = endpoint{addr, ap}
	probe, err := net.DialTimeout("tcp", ap.String(), connectTimeout)
	if err != nil {
		const remedy = "name the port of the broker or its proxy with --grpc"
		return errors.Join(unanswered, fmt.Errorf("cannot connect to the gRPC port %s: %w; %s", addr, rootCause(err), remedy))
	}
	return probe.Close()
}

// metadataOf returns a function for h2Conn.metadata. Its result is valid until the next call.
func (c *conn) metadataOf(credentials wire.Credentials) func(*call) []hpack.HeaderField {
	scheme := "http"
	if c.tls != nil {
		scheme = "https"
	}
	var fields []hpack.HeaderField
	add := func(name, value string) {
		if value != "" {
			fields = append(fields, hpack.HeaderField{Name: name, Value: value})
		}
	}
	return func(next *call) []hpack.HeaderField {
		fields = fields[:0]
		add(":method", "POST")
		add(":scheme", scheme)
		add(":authority", c.server.addr)
		add(":path", "/apache.rocketmq.v2.MessagingService/"+next.method)
		add("content-type", "application/grpc")
		add("te", "trailers")
		add("x-mq-client-id", c.clientID)
		add("x-mq-language", "GO")
		add("x-mq-client-version", "5.1.4")
		add("x-mq-protocol", "v2")
		add("x-mq-request-id", strconv.FormatUint(rand.Uint64(), 16))
		now := time.Now().UTC().Format("20060102T150405Z")
		add("x-mq-date-time", now)
		add("authorization", authorization(credentials, now))
		if next.timeout > 0 {
			add("grpc-timeout", strconv.FormatInt(next.timeout.Milliseconds(), 10)+"m")
		}
		return fields
	}
}

// callSettings asks for the route and exchanges the client's settings. Without the settings,
// Apache's proxy serves no receives.
func (c *conn) callSettings(o *Options) {
	t := c.target
	c.greetings = 2
	address := &pb.Address{Host: c.server.ap.Addr().String(), Port: int32(c.server.ap.Port())}
	endpoints := &pb.Endpoints{Scheme: pb.AddressScheme_IPv4, Addresses: []*pb.Address{address}}
	c.h2.start(&call{method: methodRoute, opaque: opaqueGreeting, timeout: callTimeout},
		&pb.QueryRouteRequest{Topic: &pb.Resource{Name: t.topics[len(t.topics)-1]}, Endpoints: endpoints})

	published, subscribed := &pb.Publishing{}, &pb.Subscription{Group: c.groupResource()}
	for topic, name := range t.topics {
		resource := &pb.Resource{Name: name}
		published.Topics = append(published.Topics, resource)
		if c.consumer != nil && c.consumer.cursors[topic] != nil {
			subscribed.Subscriptions = append(subscribed.Subscriptions, &pb.SubscriptionEntry{Topic: resource, Expression: o.grpcFilter()})
		}
	}
	settings := &pb.Settings{ClientType: c.clientType(o).Enum(), AccessPoint: endpoints,
		PubSub: &pb.Settings_Publishing{Publishing: published}}
	if c.consumer != nil {
		settings.PubSub = &pb.Settings_Subscription{Subscription: subscribed}
	}
	c.h2.start(&call{method: methodTelemetry, opaque: opaqueGreeting},
		&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: settings}})
}

func (c *conn) callHeartbeat(o *Options) {
	c.h2.start(&call{method: methodHeartbeat, opaque: opaqueUntracked, timeout: callTimeout},
		&pb.HeartbeatRequest{Group: c.groupResource(), ClientType: c.clientType(o)})
}

func (c *conn) clientType(o *Options) pb.ClientType {
	switch {
	case c.consumer == nil:
		return pb.ClientType_PRODUCER
	case o.Invisible > 0: // a push consumer cannot choose that time
		return pb.ClientType_SIMPLE_CONSUMER
	}
	return pb.ClientType_PUSH_CONSUMER
}

// groupResource returns nil for a producer.
func (c *conn) groupResource() *pb.Resource {
	if c.consumer == nil {
		return nil
	}
	return &pb.Resource{Name: *c.consumer.name}
}

func (o *Options) grpcFilter() *pb.FilterExpression {
	if o.expression.ExpressionType == wire.ExpressionSQL92 {
		return &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: o.Filter}
	}
	return &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: o.expression.SubString}
}

// callSend sends the next message of f to the topic of c.queue.
func (c *conn) callSend(o *Options, f *requests.Frames, opaque int32, bornMs int64, s requests.Stamp) {
	system := &pb.SystemProperties{BornTimestamp: timestamppb.New(time.UnixMilli(bornMs)), BornHost: "bench",
		BodyEncoding: pb.Encoding_IDENTITY, MessageType: pb.MessageType_NORMAL}
	m := &pb.Message{Topic: &pb.Resource{Name: c.target.topicOf(c.queue)}, SystemProperties: system, UserProperties: map[string]string{}}
	var properties []byte
	properties, m.Body = f.NextMessage(c.queue, bornMs, s)
	for name, value := range message.Properties(properties).All {
		switch text := wire.Borrow(value); string(name) {
		case message.PropertyUniqKey:
			system.MessageId = text
		case message.PropertyKeys:
			system.Keys = []string{text}
		case message.PropertyTags:
			system.Tag = &text
		case message.PropertyShardingKey:
			system.MessageType = pb.MessageType_FIFO
			system.MessageGroup = &c.clientID
		case message.PropertyTimerDelayMs:
			system.MessageType = pb.MessageType_DELAY
			system.DeliveryTimestamp = timestamppb.New(time.UnixMilli(bornMs).Add(o.Delay))
		case message.PropertyTransactionPrepared:
			system.MessageType = pb.MessageType_TRANSACTION
		case message.PropertyWait, message.PropertyProducerGroup: // gRPC always waits, and has no such groups
		default:
			m.UserProperties[wire.Borrow(name)] = text
		}
	}
	c.h2.start(&call{method: methodSend, opaque: opaque, timeout: callTimeout}, &pb.SendMessageRequest{Messages: []*pb.Message{m}})
}

// callReceive asks for messages from any queue of a topic, like ProcessQueueImpl in the SDK for
// Java.
func (c *conn) callReceive(o *Options, p *poll, opaque int32) {
	queue := &pb.MessageQueue{Topic: &pb.Resource{Name: c.target.topicOf(p.queue)}, Id: -1, Broker: &pb.Broker{Name: c.target.ownName}}
	request := &pb.ReceiveMessageRequest{Group: c.groupResource(), MessageQueue: queue, FilterExpression: o.grpcFilter(),
		BatchSize: int32(o.PullBatch), AutoRenew: o.Invisible == 0, LongPollingTimeout: durationpb.New(o.pollTime()),
		AttemptId: new(strconv.FormatUint(rand.Uint64(), 16))}
	if !request.AutoRenew {
		request.InvisibleDuration = durationpb.New(o.Invisible)
	}
	c.h2.start(&call{method: methodReceive, opaque: opaque, timeout: o.pollTime() + callTimeout}, request)
}

// readResponse processes one message of the response to a call.
func (w *worker) readResponse(c *conn, own *call, encoded []byte, now int64) (err error) {
	switch own.method {
	case methodReceive:
		var part pb.ReceiveMessageResponse
		err = proto.Unmarshal(encoded, &part)
		own.status = cmp.Or(part.GetStatus(), own.status)
		if req := c.table.find(own.opaque); part.GetMessage() != nil && req.sequence == c.consumer.pass {
			req.hasMessages = true
			w.received(c, req.queue, part.GetMessage(), now)
		}
	case methodRoute:
		var route pb.QueryRouteResponse
		err = proto.Unmarshal(encoded, &route)
		own.status = route.Status
		err = cmp.Or(err, c.target.checkRoute(&route))
	case methodTelemetry:
		// The call stays open, and only its first message answers the settings.
		if own.status == nil {
			own.status = &pb.Status{}
			w.account(c, requests.Response{Opaque: own.opaque}, now)
		}
	default:
		// Every other response begins with its status, like that of a heartbeat.
		var result pb.HeartbeatResponse
		err = proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(encoded, &result)
		own.status = result.Status
		if own.method == methodSend && w.run.opts.Kind == workload.Transactional {
			err = cmp.Or(err, c.callCommit(own, encoded))
		}
	}
	return err
}

// checkRoute fails if the server would spread the sends over brokers that the run does not read.
func (t *target) checkRoute(route *pb.QueryRouteResponse) error {
	if topic := t.topics[len(t.topics)-1]; route.Status.GetCode() == pb.Code_TOPIC_NOT_FOUND {
		if t.missing {
			return fmt.Errorf("topic %s does not exist; create it, or choose a --topic that begins with %s", topic, DefaultTopic)
		}
		return fmt.Errorf("%w %s", errNoRoute, topic)
	}
	for _, own := range route.MessageQueues {
		t.ownName = cmp.Or(t.ownName, own.Broker.GetName())
		if own.Id != 0 || own.Broker.GetName() != t.ownName {
			continue
		}
		for _, q := range route.MessageQueues {
			if q.Broker.GetName() != t.ownName && proto.Equal(q.Broker.GetEndpoints(), own.Broker.GetEndpoints()) {
				return fmt.Errorf("topic %s is on several brokers behind one address; choose a --topic that is on one", q.Topic.GetName())
			}
		}
	}
	return nil
}

// received processes a message of poll i, and acknowledges the message with a call of its own.
func (w *worker) received(c *conn, i int32, m *pb.Message, now int64) {
	k, system := c.consumer, m.GetSystemProperties()
	first := k.polls[i].queue
	a := arrival{queue: first + int(system.GetQueueId())*len(c.target.topics), offset: system.GetQueueOffset(), body: m.Body,
		bytes: len(m.Body), isRetry: system.GetDeliveryAttempt() > 1}
	if system.GetBodyEncoding() == pb.Encoding_GZIP {
		a.body = nil // from another producer, so it has no stamp
	}
	w.arrive(c, &a, w.process(c, &k.polls[i], a.queue, now))
	acknowledge := func(opaque int32) {
		entry := &pb.AckMessageEntry{MessageId: system.GetMessageId(), ReceiptHandle: system.GetReceiptHandle()}
		c.h2.start(&call{method: methodAck, opaque: opaque, timeout: callTimeout},
			&pb.AckMessageRequest{Group: c.groupResource(), Topic: m.Topic, Entries: []*pb.AckMessageEntry{entry}})
	}
	if w.run.opts.Processing > 0 {
		c.ackLater(i, acknowledge)
	} else if opaque, ok := c.addAck(i); ok {
		acknowledge(opaque)
	}
}

// endCall counts the result of a call whose stream has ended.
func (w *worker) endCall(c *conn, own *call, now int64) error {
	h := c.h2
	delete(h.open, own.id)
	h.unsentBytes -= len(own.out) // a server can reject a large request before it has all of it
	own.out = nil
	a := requests.Response{Opaque: own.opaque}
	switch code := own.status.GetCode(); {
	case h.grpcStatus != "0" || code == pb.Code_CODE_UNSPECIFIED:
		a.Code = measure.CodeCallFailed
		a.Remark = fmt.Appendf(nil, "%s has ended with the gRPC status %q: %.*s", own.method, h.grpcStatus, measure.RemarkBytesMax,
			h.grpcMessage)
	case code != pb.Code_OK && (code != pb.Code_MESSAGE_NOT_FOUND || own.method != methodReceive):
		a.Code = int32(code)
		a.Remark = []byte(own.status.Message)
	}
	if own.method == methodTelemetry {
		return fmt.Errorf("the server has ended the call %s with the gRPC status %q: %.*s", own.method, h.grpcStatus,
			measure.RemarkBytesMax,
			h.grpcMessage)
	}
	w.account(c, a, now)
	return nil
}
