package harness

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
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

// AnyGRPCPort makes a broker serve gRPC on a free port.
var AnyGRPCPort = gateway.Endpoint{Listen: "127.0.0.1:0", Host: "127.0.0.1"}

// AddTopic creates a topic with a message.type, unless that is empty.
func (b *Broker) AddTopic(name, kind string, queues int32) {
	b.T.Helper()
	b.UpdateTopic(wire.TopicConfig{TopicName: name, ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6}, kind)
}

func (b *Broker) UpdateTopic(config wire.TopicConfig, kind string) {
	b.T.Helper()
	if config.TopicFilterType = wire.TopicFilterSingleTag; kind != "" {
		config.Attributes = map[string]string{"+message.type": kind}
	}
	if err := b.CreateTopic(config); err != nil {
		b.T.Fatal(err)
	}
}

func (b *Broker) UpdateGroup(body string) {
	b.T.Helper()
	if cmd := b.Admin.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(body)); cmd.Code != 0 {
		b.T.Fatalf("%s: %s", body, cmd.Remark)
	}
}

// GRPCClient is one client id on its own connection. A failed call fails the test.
type GRPCClient struct {
	pb.MessagingServiceClient
	T    testing.TB
	Conn *rpc.ClientConn
	Ctx  context.Context
}

// DialGRPC connects a client with an id to GRPCTarget.
func (b *Broker) DialGRPC(id string, options ...rpc.DialOption) *GRPCClient {
	b.T.Helper()
	defaults := []rpc.DialOption{rpc.WithTransportCredentials(insecure.NewCredentials()),
		rpc.WithDefaultCallOptions(rpc.MaxCallRecvMsgSize(64 << 20))}
	if network := testutil.NetworkOf(b.T); network != nil {
		defaults = append(defaults, rpc.WithContextDialer(network.Dial))
	}
	conn, err := rpc.NewClient("passthrough:///"+b.GRPCTarget, append(defaults, options...)...)
	if err != nil {
		b.T.Fatal(err)
	}
	b.T.Cleanup(func() { conn.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), testutil.Scale(90*time.Second, 8*time.Minute))
	b.T.Cleanup(cancel)
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", id, "x-mq-language", "DOTNET")
	return &GRPCClient{pb.NewMessagingServiceClient(conn), b.T, conn, ctx}
}

type HasStatus interface{ GetStatus() *pb.Status }

// Expect makes a call and checks the status code and that its message contains the given texts.
func Expect[Request any, Response HasStatus](c *GRPCClient, want pb.Code,
	method func(context.Context, Request, ...rpc.CallOption) (Response, error), request Request, texts ...string,
) Response {
	c.T.Helper()
	response, err := method(c.Ctx, request)
	if err != nil {
		c.T.Fatalf("%.300v: %v", any(request), err)
	}
	CheckStatus(c.T, request, response.GetStatus(), want, texts...)
	return response
}

func CheckStatus(t testing.TB, request any, got *pb.Status, want pb.Code, texts ...string) {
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

func Named(name string) *pb.Resource { return &pb.Resource{Name: name} }

// NewMessage returns a message whose id is its body.
func NewMessage(topic, body string, changes ...func(*pb.SystemProperties)) *pb.Message {
	m := &pb.Message{Topic: Named(topic), Body: []byte(body),
		SystemProperties: &pb.SystemProperties{MessageId: body, BornTimestamp: timestamppb.Now(), BodyEncoding: pb.Encoding_IDENTITY}}
	for _, change := range changes {
		change(m.SystemProperties)
	}
	return m
}

func InGroup(group string) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.MessageGroup = &group }
}

func AsHalf(p *pb.SystemProperties) { p.MessageType = pb.MessageType_TRANSACTION }

func SendOf(messages ...*pb.Message) *pb.SendMessageRequest {
	return &pb.SendMessageRequest{Messages: messages}
}

func (c *GRPCClient) Send(messages ...*pb.Message) []*pb.SendResultEntry {
	c.T.Helper()
	return Expect(c, pb.Code_OK, c.SendMessage, SendOf(messages...)).Entries
}

func ReceiveOf(topic, group string) *pb.ReceiveMessageRequest {
	return &pb.ReceiveMessageRequest{Group: Named(group), MessageQueue: &pb.MessageQueue{Topic: Named(topic), Id: -1}, BatchSize: 32,
		InvisibleDuration: durationpb.New(time.Hour), LongPollingTimeout: durationpb.New(20 * time.Second)}
}

// Poll makes one ReceiveMessage call.
func (c *GRPCClient) Poll(ctx context.Context, r *pb.ReceiveMessageRequest) (status *pb.Status, messages []*pb.Message, err error) {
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

// Receive polls until it has n messages, and fails if a poll ends without any.
func (c *GRPCClient) Receive(r *pb.ReceiveMessageRequest, n int) (all []*pb.Message) {
	c.T.Helper()
	for len(all) < n {
		status, messages, err := c.Poll(c.Ctx, r)
		if err != nil || status.GetCode() != pb.Code_OK {
			c.T.Fatalf("after %d of %d messages: %v, %v", len(all), n, status, err)
		}
		all = append(all, messages...)
	}
	if len(all) > n {
		c.T.Fatalf("received %d messages, want %d", len(all), n)
	}
	return all
}

func AckOf(group string, messages ...*pb.Message) *pb.AckMessageRequest {
	r := &pb.AckMessageRequest{Group: Named(group), Topic: messages[0].Topic}
	for _, m := range messages {
		r.Entries = append(r.Entries,
			&pb.AckMessageEntry{MessageId: m.SystemProperties.MessageId, ReceiptHandle: m.SystemProperties.GetReceiptHandle()})
	}
	return r
}

func ChangeOf(group string, m *pb.Message, d time.Duration) *pb.ChangeInvisibleDurationRequest {
	return &pb.ChangeInvisibleDurationRequest{Group: Named(group), Topic: m.Topic, ReceiptHandle: m.SystemProperties.GetReceiptHandle(),
		InvisibleDuration: durationpb.New(d)}
}

func Publishing(topics ...string) *pb.Settings {
	p := &pb.Publishing{}
	for _, topic := range topics {
		p.Topics = append(p.Topics, Named(topic))
	}
	return &pb.Settings{ClientType: pb.ClientType_PRODUCER.Enum(), PubSub: &pb.Settings_Publishing{Publishing: p}}
}

func Subscribing(group, topic, expression string) *pb.Settings {
	return &pb.Settings{ClientType: pb.ClientType_PUSH_CONSUMER.Enum(), PubSub: &pb.Settings_Subscription{Subscription: &pb.Subscription{
		Group: Named(group), Subscriptions: []*pb.SubscriptionEntry{{Topic: Named(topic),
			Expression: &pb.FilterExpression{Expression: expression}}},
	}}}
}

// TrySettings opens a Telemetry stream and exchanges settings.
func (c *GRPCClient) TrySettings(settings *pb.Settings) (pb.MessagingService_TelemetryClient, *pb.TelemetryCommand, error) {
	stream, err := c.Telemetry(c.Ctx)
	if err != nil {
		return nil, nil, err
	}
	_ = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: settings}}) // Recv has the error
	reply, err := stream.Recv()
	return stream, reply, err
}

func (c *GRPCClient) Settings(settings *pb.Settings) (pb.MessagingService_TelemetryClient, *pb.Settings) {
	c.T.Helper()
	stream, reply, err := c.TrySettings(settings)
	if err != nil || reply.Status.GetCode() != pb.Code_OK || reply.GetSettings() == nil {
		c.T.Fatalf("settings: %v, %v", reply, err)
	}
	return stream, reply.GetSettings()
}

func Gzipped(m *pb.Message) *pb.Message {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write(m.Body)
	w.Close()
	m.Body = packed.Bytes()
	m.SystemProperties.BodyEncoding = pb.Encoding_GZIP
	return m
}

// SendInflating stores small records that a worker delivers one at a time, and lets the next pop of
// group G take them on the loop.
func (b *Broker) SendInflating(c *GRPCClient, count int) {
	c.Send(NewMessage("T", "first"))
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", c.ExpectIDs(ReceiveOf("T", "G"), "first#1")...))
	for i := range count {
		m := NewMessage("T", fmt.Sprint(i))
		m.Body = make([]byte, 200<<10)
		c.Send(Gzipped(m))
	}
	b.Settle()
}

// IDs lists messages as id#attempt.
func IDs(messages []*pb.Message) string {
	var list []string
	for _, m := range messages {
		list = append(list, fmt.Sprintf("%s#%d", m.SystemProperties.MessageId, m.SystemProperties.GetDeliveryAttempt()))
	}
	return strings.Join(list, " ")
}

func (c *GRPCClient) ExpectIDs(r *pb.ReceiveMessageRequest, want string) []*pb.Message {
	c.T.Helper()
	got := c.Receive(r, strings.Count(want, "#"))
	if IDs(got) != want {
		c.T.Fatalf("received %s, want %s", IDs(got), want)
	}
	return got
}

// Hold starts a poll and waits until the broker holds it. The channel yields its messages.
func (b *Broker) Hold(c *GRPCClient, r *pb.ReceiveMessageRequest) <-chan []*pb.Message {
	b.T.Helper()
	before, result := b.Stats().Pops.Held, make(chan []*pb.Message, 1)
	go func() {
		_, messages, _ := c.Poll(c.Ctx, r)
		result <- messages
	}()
	testutil.Eventually(b.T, "the poll is held", func() bool { return b.Stats().Pops.Held > before })
	return result
}
