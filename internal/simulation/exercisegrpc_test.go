package simulation

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/internal/message"
	"peregrine/wire"
)

// invalidMessages are changes to a valid message, with the status that each must get.
var invalidMessages = []struct {
	code   pb.Code
	change func(*pb.Message)
}{
	{pb.Code_MESSAGE_BODY_EMPTY, func(m *pb.Message) { m.Body = nil }},
	{pb.Code_ILLEGAL_MESSAGE_ID, func(m *pb.Message) { m.SystemProperties.MessageId = " " }},
	{pb.Code_ILLEGAL_MESSAGE_TAG, func(m *pb.Message) { m.SystemProperties.Tag = new("a|b") }},
	{pb.Code_ILLEGAL_MESSAGE_KEY, func(m *pb.Message) { m.SystemProperties.Keys = []string{"a\x01b"} }},
	{pb.Code_ILLEGAL_MESSAGE_GROUP, func(m *pb.Message) { m.SystemProperties.MessageGroup = new("a\x02") }},
	{pb.Code_ILLEGAL_LITE_TOPIC, func(m *pb.Message) { m.SystemProperties.LiteTopic = new("a.b") }},
	{pb.Code_ILLEGAL_DELIVERY_TIME, func(m *pb.Message) { m.SystemProperties.DeliveryTimestamp = wall(1 << 43).timestamp() }},
	{pb.Code_ILLEGAL_MESSAGE_PROPERTY_KEY, func(m *pb.Message) { m.UserProperties = map[string]string{"TAGS": "a"} }},
	{pb.Code_ILLEGAL_MESSAGE_PROPERTY_KEY, func(m *pb.Message) { m.UserProperties = map[string]string{"a": "\x02DELAY\x011"} }},
	{pb.Code_MESSAGE_PROPERTIES_TOO_LARGE, func(m *pb.Message) { m.SystemProperties.Tag = new(strings.Repeat("t", 20000)) }},
	{pb.Code_BAD_REQUEST, func(m *pb.Message) { m.SystemProperties.BornHost = "a\x01" }},
	{pb.Code_MESSAGE_CORRUPTED, func(m *pb.Message) { m.SystemProperties.BodyEncoding = pb.Encoding_GZIP }},
	{pb.Code_ILLEGAL_TOPIC, func(m *pb.Message) { m.Topic = named("a b") }},
	{pb.Code_MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, func(m *pb.Message) { m.Topic = named("unknown") }}, // as in Apache
}

// grpcClients does what the SDKs do apart from plain sends and receives.
func (e *exercise) grpcClients() {
	if !e.node.isOn("grpc") {
		return
	}
	e.openTopic(1, "")
	config := wire.NewSubscriptionGroupConfig(e.id)
	config.ConsumeMessageOrderly = variant(e.step, false, true)
	e.openGroup(config)
	e.queryRoutes(config.ConsumeMessageOrderly)
	for i, invalid := range invalidMessages {
		m := e.grpcMessage("invalid", []byte("invalid"))
		invalid.change(m)
		e.equal(fmt.Sprint("the status of invalid message ", i), e.sendMessage(m), invalid.code)
	}
	e.exchangeCompressed()
	e.askConsumer(e.put("direct").MsgID)
	e.closeTopic()
}

func (e *exercise) queryRoutes(ordered bool) {
	used := &pb.Endpoints{Scheme: pb.AddressScheme_IPv4, Addresses: []*pb.Address{{Host: e.node.ip, Port: 8081}}}
	query := func(topic string) (*pb.QueryRouteResponse, response) {
		return invoke(e.simulation, wire.RequestGetRouteInfoByTopic, func(ctx context.Context, c stub) (*pb.QueryRouteResponse, error) {
			return c.QueryRoute(ctx, &pb.QueryRouteRequest{Topic: named(topic), Endpoints: used})
		})
	}
	describe := func(q *pb.MessageQueue) string { return fmt.Sprint(q.Broker.Name, " ", q.Id, " ", q.Permission) }
	e.await("the route", []string{brokerName + " 0 READ_WRITE"}, func() any {
		var queues []string
		route, _ := query(e.id)
		for _, q := range route.GetMessageQueues() {
			queues = append(queues, describe(q))
		}
		return queues
	})
	_, r := query("unknown")
	e.hasCode("a query for an unknown route", r, wire.ResponseTopicNotExist)

	assign := func(ctx context.Context, c stub) (*pb.QueryAssignmentResponse, error) {
		return c.QueryAssignment(ctx, &pb.QueryAssignmentRequest{Topic: named(e.id), Group: named(e.id), Endpoints: used})
	}
	assigned, r := invoke(e.simulation, wire.RequestQueryAssignment, assign)
	e.hasCode("a query for an assignment", r, wire.ResponseSuccess)
	e.equal("the number of assignments", len(assigned.Assignments), 1)
	want := brokerName + " -1 READ_WRITE"
	if ordered {
		want = brokerName + " 0 READ_WRITE"
	}
	e.equal("the assignment", describe(assigned.Assignments[0].MessageQueue), want)
}

func (e *exercise) grpcMessage(id string, body []byte) *pb.Message {
	system := &pb.SystemProperties{MessageId: id, BornTimestamp: e.clock().timestamp(), TraceContext: new("trace")}
	return &pb.Message{Topic: named(e.id), Body: body, SystemProperties: system}
}

func (e *exercise) sendMessage(m *pb.Message) pb.Code {
	result, _ := invoke(e.simulation, wire.RequestSendMessageV2, func(ctx context.Context, c stub) (*pb.SendMessageResponse, error) {
		return c.SendMessage(ctx, &pb.SendMessageRequest{Messages: []*pb.Message{m}})
	})
	return result.GetStatus().GetCode()
}

func compressed[W io.WriteCloser](newWriter func(io.Writer) W, content string) []byte {
	var b bytes.Buffer
	w := newWriter(&b)
	_, _ = io.WriteString(w, content) // a buffer does not fail
	_ = w.Close()
	return b.Bytes()
}

// inflated returns the content of a compressed body, or the error.
func inflated[R io.Reader](newReader func(io.Reader) (R, error), body []byte) string {
	r, err := newReader(bytes.NewReader(body))
	if err == nil {
		body, err = io.ReadAll(r)
	}
	if err != nil {
		return err.Error()
	}
	return string(body)
}

// exchangeCompressed sends a compressed body in each protocol, and reads both in each. Remoting
// clients know only zlib, and the SDKs only gzip. The third body is what Apache's proxy stores.
func (e *exercise) exchangeCompressed() {
	content := strings.Repeat("content ", 50)
	m := e.grpcMessage("gzip", compressed(gzip.NewWriter, content))
	m.SystemProperties.BodyEncoding = pb.Encoding_GZIP
	e.equal("the status of a compressed message", e.sendMessage(m), pb.Code_OK)
	for i, body := range [][]byte{compressed(zlib.NewWriter, content), m.Body} {
		h := e.sendHeader(message.PropertyUniqKey, fmt.Sprint("remoting", i))
		h.SysFlag = message.SysFlagCompressed
		e.putWith(h, body)
	}

	var list []record
	e.await("the number of compressed messages", 3, func() any {
		list, _ = e.readQueue(e.id, 0, "*")
		return len(list)
	})
	for _, r := range list {
		e.equal(fmt.Sprint("the pulled content at offset ", r.offset), inflated(zlib.NewReader, r.body), content)
	}

	e.must(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: e.id, Topic: e.id}, nil)
	count := 0
	e.await("the number of received messages", 3, func() any {
		for _, got := range e.receiveAndAck() {
			text := string(got.Body)
			if got.SystemProperties.BodyEncoding == pb.Encoding_GZIP {
				text = inflated(gzip.NewReader, got.Body)
			}
			e.equal("the received content of "+got.SystemProperties.MessageId, text, content)
			count++
		}
		return count
	})
}

// receiveAndAck acknowledges all messages in one call.
func (e *exercise) receiveAndAck() []*pb.Message {
	request := &pb.ReceiveMessageRequest{Group: named(e.id), MessageQueue: &pb.MessageQueue{Topic: named(e.id)}, BatchSize: 8,
		FilterExpression:  &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "*"},
		InvisibleDuration: durationpb.New(time.Hour), LongPollingTimeout: durationpb.New(grpcPolling)}
	result, r := invoke(e.simulation, wire.RequestPopMessage, func(ctx context.Context, c stub) (received, error) {
		return readReceived(ctx, c, request)
	})
	if !r.ok() || len(result.messages) == 0 {
		return nil
	}
	ack := &pb.AckMessageRequest{Group: named(e.id), Topic: named(e.id)}
	for _, m := range result.messages {
		system := m.SystemProperties
		ack.Entries = append(ack.Entries, &pb.AckMessageEntry{MessageId: system.MessageId, ReceiptHandle: system.GetReceiptHandle()})
	}
	_, r = invoke(e.simulation, wire.RequestAckMessage, func(ctx context.Context, c stub) (*pb.AckMessageResponse, error) {
		return c.AckMessage(ctx, ack)
	})
	e.hasCode("an ack of several messages", r, wire.ResponseSuccess)
	return result.messages
}

// askConsumer lets an operator's requests reach a push consumer through its Telemetry stream.
func (e *exercise) askConsumer(offsetID string) {
	ctx, cancel := context.WithCancel(signer{e.credentials()}.sign(context.Background(), e.id, e.clock()))
	defer cancel()
	go serveTelemetry(ctx, e.stub(), &pb.Subscription{Group: named(e.id), Subscriptions: []*pb.SubscriptionEntry{
		{Topic: named(e.id), Expression: &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "*"}}}})

	type answer struct{ Jstack, ConsumeResult, Remark string }
	e.await("the stack trace of a consumer", "stack", func() any {
		h := &wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: e.id, ClientID: e.id, JstackEnable: true}
		return decoded[answer](e.call(wire.RequestGetConsumerRunningInfo, h, nil)).Jstack
	})
	e.await("the result of a direct consumption", true, func() any {
		h := &wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: e.id, ClientID: e.id, MsgID: offsetID, Topic: e.id}
		got := decoded[answer](e.call(wire.RequestConsumeMessageDirectly, h, nil))
		return got.ConsumeResult == "CR_SUCCESS" && strings.Contains(got.Remark, "direct")
	})
}

// serveTelemetry answers the broker's commands until ctx ends. Its remark is the message's body.
func serveTelemetry(ctx context.Context, c stub, subscription *pb.Subscription) {
	settings := &pb.Settings{ClientType: new(pb.ClientType_PUSH_CONSUMER), PubSub: &pb.Settings_Subscription{Subscription: subscription}}
	stream, err := c.Telemetry(ctx)
	if err == nil {
		err = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: settings}})
	}
	for err == nil {
		var command *pb.TelemetryCommand
		command, err = stream.Recv()
		result := &pb.TelemetryCommand{Status: &pb.Status{Code: pb.Code_OK}}
		if asked := command.GetPrintThreadStackTraceCommand(); asked != nil {
			trace := &pb.ThreadStackTrace{Nonce: asked.Nonce, ThreadStackTrace: new("stack")}
			result.Command = &pb.TelemetryCommand_ThreadStackTrace{ThreadStackTrace: trace}
		}
		if asked := command.GetVerifyMessageCommand(); asked != nil {
			result.Status.Message = string(asked.Message.GetBody())
			result.Command = &pb.TelemetryCommand_VerifyMessageResult{VerifyMessageResult: &pb.VerifyMessageResult{Nonce: asked.Nonce}}
		}
		if result.Command != nil {
			err = stream.Send(result)
		}
	}
}
