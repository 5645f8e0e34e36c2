package broker

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker/front/gateway"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// anyGRPCPort makes a broker serve gRPC on a free port.
var anyGRPCPort = gateway.Endpoint{Listen: "127.0.0.1:0", Host: "127.0.0.1"}

// addTopic creates a topic with a message.type, unless that is empty.
func (b *testBroker) addTopic(name, kind string, queues int32) {
	b.t.Helper()
	b.updateTopic(wire.TopicConfig{TopicName: name, ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6}, kind)
}

func (b *testBroker) updateTopic(config wire.TopicConfig, kind string) {
	b.t.Helper()
	if config.TopicFilterType = wire.TopicFilterSingleTag; kind != "" {
		config.Attributes = map[string]string{"+message.type": kind}
	}
	if err := b.CreateTopic(config); err != nil {
		b.t.Fatal(err)
	}
}

func (b *testBroker) updateGroup(body string) {
	b.t.Helper()
	if cmd := b.admin.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(body)); cmd.Code != 0 {
		b.t.Fatalf("%s: %s", body, cmd.Remark)
	}
}

// grpcClient is one client id on its own connection. A failed call fails the test.
type grpcClient struct {
	pb.MessagingServiceClient
	t    testing.TB
	conn *rpc.ClientConn
	ctx  context.Context
}

func (b *testBroker) dialGRPC(id string, options ...rpc.DialOption) *grpcClient {
	b.t.Helper()
	conn, err := rpc.NewClient("passthrough:///"+b.grpcAddr,
		append([]rpc.DialOption{rpc.WithTransportCredentials(insecure.NewCredentials()),
			rpc.WithDefaultCallOptions(rpc.MaxCallRecvMsgSize(64 << 20))}, options...)...)
	if err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { conn.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), testutil.Scale(90*time.Second, 8*time.Minute))
	b.t.Cleanup(cancel)
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", id, "x-mq-language", "DOTNET")
	return &grpcClient{pb.NewMessagingServiceClient(conn), b.t, conn, ctx}
}

type hasStatus interface{ GetStatus() *pb.Status }

// expect makes a call and checks the status code and that its message contains the given texts.
func expect[Request any, Response hasStatus](c *grpcClient, want pb.Code,
	method func(context.Context, Request, ...rpc.CallOption) (Response, error), request Request, texts ...string,
) Response {
	c.t.Helper()
	response, err := method(c.ctx, request)
	if err != nil {
		c.t.Fatalf("%.300v: %v", any(request), err)
	}
	checkStatus(c.t, request, response.GetStatus(), want, texts...)
	return response
}

func checkStatus(t testing.TB, request any, got *pb.Status, want pb.Code, texts ...string) {
	t.Helper()
	if got.GetCode() != want {
		t.Fatalf("%.300v: status %v, want %v", request, got, want)
	}
	for _, text := range texts {
		if !strings.Contains(got.Message, text) {
			t.Errorf("%.300v: status %v does not mention %q", request, got, text)
		}
	}
}

func named(name string) *pb.Resource { return &pb.Resource{Name: name} }

// newMessage returns a message whose id is its body.
func newMessage(topic, body string, changes ...func(*pb.SystemProperties)) *pb.Message {
	m := &pb.Message{Topic: named(topic), Body: []byte(body),
		SystemProperties: &pb.SystemProperties{MessageId: body, BornTimestamp: timestamppb.Now(), BodyEncoding: pb.Encoding_IDENTITY}}
	for _, change := range changes {
		change(m.SystemProperties)
	}
	return m
}

func inGroup(group string) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.MessageGroup = &group }
}

func asHalf(p *pb.SystemProperties) { p.MessageType = pb.MessageType_TRANSACTION }

func sendOf(messages ...*pb.Message) *pb.SendMessageRequest {
	return &pb.SendMessageRequest{Messages: messages}
}

func (c *grpcClient) send(messages ...*pb.Message) []*pb.SendResultEntry {
	c.t.Helper()
	return expect(c, pb.Code_OK, c.SendMessage, sendOf(messages...)).Entries
}

func receiveOf(topic, group string) *pb.ReceiveMessageRequest {
	return &pb.ReceiveMessageRequest{Group: named(group), MessageQueue: &pb.MessageQueue{Topic: named(topic), Id: -1}, BatchSize: 32,
		InvisibleDuration: durationpb.New(time.Hour), LongPollingTimeout: durationpb.New(20 * time.Second)}
}

// poll makes one ReceiveMessage call.
func (c *grpcClient) poll(ctx context.Context, r *pb.ReceiveMessageRequest) (status *pb.Status, messages []*pb.Message, err error) {
	stream, err := c.ReceiveMessage(ctx, r)
	for err == nil {
		var part *pb.ReceiveMessageResponse
		if part, err = stream.Recv(); part.GetStatus() != nil {
			status = part.GetStatus()
		} else if part.GetMessage() != nil {
			messages = append(messages, part.GetMessage())
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return status, messages, err
}

// receive polls until it has n messages, and fails if a poll ends without any.
func (c *grpcClient) receive(r *pb.ReceiveMessageRequest, n int) (all []*pb.Message) {
	c.t.Helper()
	for len(all) < n {
		status, messages, err := c.poll(c.ctx, r)
		if err != nil || status.GetCode() != pb.Code_OK {
			c.t.Fatalf("after %d of %d messages: %v, %v", len(all), n, status, err)
		}
		all = append(all, messages...)
	}
	if len(all) > n {
		c.t.Fatalf("received %d messages, want %d", len(all), n)
	}
	return all
}

func ackOf(group string, messages ...*pb.Message) *pb.AckMessageRequest {
	r := &pb.AckMessageRequest{Group: named(group), Topic: messages[0].Topic}
	for _, m := range messages {
		r.Entries = append(r.Entries,
			&pb.AckMessageEntry{MessageId: m.SystemProperties.MessageId, ReceiptHandle: m.SystemProperties.GetReceiptHandle()})
	}
	return r
}

func changeOf(group string, m *pb.Message, d time.Duration) *pb.ChangeInvisibleDurationRequest {
	return &pb.ChangeInvisibleDurationRequest{Group: named(group), Topic: m.Topic, ReceiptHandle: m.SystemProperties.GetReceiptHandle(),
		InvisibleDuration: durationpb.New(d)}
}

func publishing(topics ...string) *pb.Settings {
	p := &pb.Publishing{}
	for _, topic := range topics {
		p.Topics = append(p.Topics, named(topic))
	}
	return &pb.Settings{ClientType: pb.ClientType_PRODUCER.Enum(), PubSub: &pb.Settings_Publishing{Publishing: p}}
}

func subscribing(group, topic, expression string) *pb.Settings {
	return &pb.Settings{ClientType: pb.ClientType_PUSH_CONSUMER.Enum(), PubSub: &pb.Settings_Subscription{Subscription: &pb.Subscription{
		Group: named(group), Subscriptions: []*pb.SubscriptionEntry{{Topic: named(topic),
			Expression: &pb.FilterExpression{Expression: expression}}},
	}}}
}

// trySettings opens a Telemetry stream and exchanges settings.
func (c *grpcClient) trySettings(settings *pb.Settings) (pb.MessagingService_TelemetryClient, *pb.TelemetryCommand, error) {
	stream, err := c.Telemetry(c.ctx)
	if err != nil {
		return nil, nil, err
	}
	_ = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: settings}}) // Recv has the error
	reply, err := stream.Recv()
	return stream, reply, err
}

func (c *grpcClient) settings(settings *pb.Settings) (pb.MessagingService_TelemetryClient, *pb.Settings) {
	c.t.Helper()
	stream, reply, err := c.trySettings(settings)
	if err != nil || reply.Status.GetCode() != pb.Code_OK || reply.GetSettings() == nil {
		c.t.Fatalf("settings: %v, %v", reply, err)
	}
	return stream, reply.GetSettings()
}
