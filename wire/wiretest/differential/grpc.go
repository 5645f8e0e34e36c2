package differential

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// grpcRequests have the fields that the SDK for Java sends.
var grpcRequests = []request{
	{name: "QueryRoute", prepare: prepareQueryRoute},
	{name: "QueryAssignment", prepare: prepareQueryAssignment},
	{name: "Telemetry of a producer", prepare: prepareProducerSettings},
	{name: "Telemetry of a consumer", only: "settings", prepare: prepareConsumerSettings},
	{name: "Heartbeat", prepare: prepareGRPCHeartbeat},
	{name: "NotifyClientTermination", prepare: prepareTermination},

	{name: "SendMessage", prepare: prepareSendMessage},
	{name: "SendMessage in order", only: systemProperties + "message_", prepare: prepareFIFOMessage},
	{name: "SendMessage with a delay", only: systemProperties + "delivery_timestamp", prepare: prepareDelayMessage},
	{name: "EndTransaction", prepare: prepareGRPCCommit},

	{name: "ReceiveMessage", prepare: prepareReceive},
	{name: "AckMessage", prepare: prepareAckMessage},
	{name: "ChangeInvisibleDuration", prepare: prepareChangeInvisibleDuration},
	{name: "ForwardMessageToDeadLetterQueue", prepare: prepareForward},
}

const systemProperties = "messages.system_properties."

func named(name string) *pb.Resource { return &pb.Resource{Name: name} }

func endpoints() *pb.Endpoints {
	return &pb.Endpoints{Scheme: pb.AddressScheme_IPv4, Addresses: []*pb.Address{{Host: "127.0.0.1", Port: 8081}}}
}

func describeQueue(q *pb.MessageQueue) string {
	return fmt.Sprint("{", q.GetBroker().GetName(), " ", q.Id, " ", q.Permission, "}")
}

func prepareQueryRoute(tr *trial) sendable {
	r := &pb.QueryRouteRequest{Topic: named(RouteTopic), Endpoints: endpoints()}
	return unary(tr, tr.sdk().QueryRoute, r, func(response *pb.QueryRouteResponse) (text string) {
		for _, q := range response.MessageQueues {
			text += fmt.Sprint(describeQueue(q), q.AcceptMessageTypes)
		}
		return text
	})
}

func prepareQueryAssignment(tr *trial) sendable {
	r := &pb.QueryAssignmentRequest{Topic: named(RouteTopic), Group: named(observers), Endpoints: endpoints()}
	return unary(tr, tr.sdk().QueryAssignment, r, func(response *pb.QueryAssignmentResponse) (text string) {
		for _, a := range response.Assignments {
			text += describeQueue(a.MessageQueue)
		}
		return text
	})
}

// telemetry returns the call that reports a client's settings. Its stream stays open.
func (tr *trial) telemetry(kind pb.ClientType, settings *pb.Settings) *grpcRequest {
	settings.ClientType = &kind
	settings.AccessPoint = endpoints()
	settings.RequestTimeout = durationpb.New(3 * time.Second)
	settings.UserAgent = &pb.UA{Language: pb.Language_JAVA, Version: "5.0.8", Platform: "Linux", Hostname: "host"}
	command := &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: settings}}
	return tr.newCall(command, func(ctx context.Context) (*pb.Status, string, error) {
		stream, err := tr.sdk().Telemetry(ctx)
		if err != nil {
			return nil, "", err
		}
		_ = stream.Send(command) // Recv reports the error
		for {
			// The broker may also ask about the open transactions of earlier trials.
			response, err := stream.Recv()
			if err != nil || response.GetRecoverOrphanedTransactionCommand() == nil {
				decided := response.GetSettings()
				return response.GetStatus(), fmt.Sprint("attempts ", decided.GetBackoffPolicy().GetMaxAttempts(),
					" body ", decided.GetPublishing().GetMaxBodySize(), " batch ", decided.GetSubscription().GetReceiveBatchSize()), err
			}
		}
	})
}

func (tr *trial) producerSettings(topic string) *grpcRequest {
	publishing := &pb.Publishing{Topics: []*pb.Resource{named(topic)}}
	return tr.telemetry(pb.ClientType_PRODUCER, &pb.Settings{PubSub: &pb.Settings_Publishing{Publishing: publishing}})
}

func tagFilter(expression string) *pb.FilterExpression {
	return &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: expression}
}

func (tr *trial) consumerSettings(topic string) *grpcRequest {
	tr.createGroup(tr.group())
	subscription := &pb.Subscription{Group: named(tr.group()), LongPollingTimeout: durationpb.New(5 * time.Second),
		Subscriptions: []*pb.SubscriptionEntry{{Topic: named(topic), Expression: tagFilter("*")}}}
	return tr.telemetry(pb.ClientType_SIMPLE_CONSUMER, &pb.Settings{PubSub: &pb.Settings_Subscription{Subscription: subscription}})
}

// registered describes the registrations of a gRPC client, whose group of producers is its topic.
func (tr *trial) registered() string { return tr.members(normalTopic) }

func prepareProducerSettings(tr *trial) sendable {
	tr.now = tr.registered
	return tr.producerSettings(normalTopic)
}

func prepareConsumerSettings(tr *trial) sendable {
	tr.now = tr.registered
	return tr.consumerSettings(RouteTopic)
}

func prepareGRPCHeartbeat(tr *trial) sendable {
	tr.consumerSettings(RouteTopic).must(tr)
	return unary(tr, tr.sdk().Heartbeat, &pb.HeartbeatRequest{Group: named(tr.group()), ClientType: pb.ClientType_SIMPLE_CONSUMER}, nil)
}

func prepareTermination(tr *trial) sendable {
	tr.consumerSettings(RouteTopic).must(tr)
	tr.now = tr.registered
	return unary(tr, tr.sdk().NotifyClientTermination, &pb.NotifyClientTerminationRequest{Group: named(tr.group())}, nil)
}

// sendMessage returns a send whose effect is what the topic gets. It completes the properties.
func (tr *trial) sendMessage(topic string, p *pb.SystemProperties, describe func(*pb.SendMessageResponse) string) *grpcRequest {
	tr.now = tr.watch(topic, 0)
	p.MessageId = tr.messageID()
	p.BornTimestamp = timestamppb.New(time.UnixMilli(bornAt))
	p.BornHost = "host"
	p.BodyEncoding = pb.Encoding_IDENTITY
	m := &pb.Message{Topic: named(topic), SystemProperties: p, UserProperties: map[string]string{"color": "red"}, Body: []byte(tr.token)}
	return unary(tr, tr.sdk().SendMessage, &pb.SendMessageRequest{Messages: []*pb.Message{m}}, describe)
}

func prepareSendMessage(tr *trial) sendable {
	return tr.sendMessage(normalTopic, &pb.SystemProperties{MessageType: pb.MessageType_NORMAL, Tag: new("TagA"), Keys: []string{"key"},
		BodyDigest: &pb.Digest{Type: pb.DigestType_CRC32, Checksum: "ABCD"}}, nil)
}

func prepareFIFOMessage(tr *trial) sendable {
	return tr.sendMessage(fifoTopic, &pb.SystemProperties{MessageType: pb.MessageType_FIFO, MessageGroup: new("order")}, nil)
}

func prepareDelayMessage(tr *trial) sendable {
	due := timestamppb.New(time.Now().Add(invisibleTime).Truncate(time.Second))
	r := tr.sendMessage(delayTopic, &pb.SystemProperties{MessageType: pb.MessageType_DELAY, DeliveryTimestamp: due}, nil)
	tr.later = tr.now
	return r
}

func prepareGRPCCommit(tr *trial) sendable {
	r := &pb.EndTransactionRequest{Topic: named(transactionTopic), MessageId: tr.messageID(), Resolution: pb.TransactionResolution_COMMIT,
		Source: pb.TransactionSource_SOURCE_CLIENT}
	keepID := func(response *pb.SendMessageResponse) string {
		for _, entry := range response.Entries {
			r.TransactionId = entry.TransactionId
		}
		return ""
	}
	tr.sendMessage(transactionTopic, &pb.SystemProperties{MessageType: pb.MessageType_TRANSACTION}, keepID).must(tr)
	return unary(tr, tr.sdk().EndTransaction, r, nil)
}

// receive returns a ReceiveMessage call, which passes each message to got.
func (tr *trial) receive(topic, expression string, invisible time.Duration, got func(*pb.Message)) *grpcRequest {
	tr.consumerSettings(topic).must(tr)
	queue := &pb.MessageQueue{Topic: named(topic), Id: -1, Permission: pb.Permission_READ_WRITE, Broker: &pb.Broker{Name: brokerName}}
	r := &pb.ReceiveMessageRequest{Group: named(tr.group()), MessageQueue: queue, FilterExpression: tagFilter(expression), BatchSize: 16,
		InvisibleDuration: durationpb.New(invisible), LongPollingTimeout: durationpb.New(5 * time.Second)}
	return tr.newCall(r, func(ctx context.Context) (result *pb.Status, delivered string, err error) {
		stream, err := tr.sdk().ReceiveMessage(ctx, r)
		for err == nil {
			var response *pb.ReceiveMessageResponse
			response, err = stream.Recv()
			if m := response.GetMessage(); m != nil {
				delivered += string(m.Body) + " "
				got(m)
			} else if response.GetStatus() != nil {
				result = response.GetStatus()
			}
		}
		if errors.Is(err, io.EOF) {
			err = nil
		}
		return result, "[" + delivered + "]", err
	})
}

func prepareReceive(tr *trial) sendable {
	return tr.receive(RouteTopic, "TagA", time.Hour, func(*pb.Message) {})
}

// receiveOne is popOne over gRPC.
func (tr *trial) receiveOne() (p *pb.SystemProperties) {
	tr.receive(oneTopic, "*", invisibleTime, func(m *pb.Message) { p = m.SystemProperties }).must(tr)
	tr.later = tr.returned
	return p
}

func prepareAckMessage(tr *trial) sendable {
	p := tr.receiveOne()
	return unary(tr, tr.sdk().AckMessage, &pb.AckMessageRequest{Group: named(tr.group()), Topic: named(oneTopic),
		Entries: []*pb.AckMessageEntry{{MessageId: p.MessageId, ReceiptHandle: p.GetReceiptHandle()}}}, nil)
}

func prepareChangeInvisibleDuration(tr *trial) sendable {
	p := tr.receiveOne()
	return unary(tr, tr.sdk().ChangeInvisibleDuration, &pb.ChangeInvisibleDurationRequest{Group: named(tr.group()), Topic: named(oneTopic),
		MessageId: p.MessageId, ReceiptHandle: p.GetReceiptHandle(), InvisibleDuration: durationpb.New(time.Hour)}, nil)
}

func prepareForward(tr *trial) sendable {
	p := tr.receiveOne()
	tr.later = func() string { return tr.returned() + " " + tr.deadLetters() }
	return unary(tr, tr.sdk().ForwardMessageToDeadLetterQueue, &pb.ForwardMessageToDeadLetterQueueRequest{Group: named(tr.group()),
		Topic: named(oneTopic), MessageId: p.MessageId, ReceiptHandle: p.GetReceiptHandle(),
		DeliveryAttempt: 17, MaxDeliveryAttempts: 17}, nil)
}
