package simulation

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha1"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing/synctest"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	grpcPort = ":8081"
	// The shortest times that a receive may ask for.
	grpcPolling, grpcInvisibleMin = 5 * time.Second, 10 * time.Second
)

// messageGroups has a group for each queue. A gRPC producer cannot name a queue, but the consistent
// hash leads each of these to its index in a topic with up to three queues.
var messageGroups = []string{"g0", "g4", "g3"}

// grpcClient is the client's second connection. It goes to the same broker as the first, and ends
// with it.
type grpcClient struct {
	conn   *grpc.ClientConn // nil until it is needed
	groups []string         // the consumer groups that this broker was told about
}

func (c *grpcClient) close() {
	if c.conn != nil {
		_ = c.conn.Close()
	}
	*c = grpcClient{}
}

// overGRPC reports whether a step asks for gRPC, and the broker offers it.
func (s *simulation) overGRPC(st step) bool { return st.has("grpc") && s.node.isOn("grpc") }

// dropEndedGRPC forgets a connection that a fault has ended.
func (s *simulation) dropEndedGRPC() {
	if s.grpc.conn == nil || s.grpc.conn.GetState() == connectivity.Ready {
		return
	}
	if s.cluster != nil && !s.isTroubled() {
		s.fail("closed connection", "%s has closed the gRPC connection", s.node.name)
	}
	s.grpc.close()
}

// stub returns a client whose connection has not ended, or is yet to be made.
func (s *simulation) stub() pb.MessagingServiceClient {
	s.dropEndedGRPC()
	if s.grpc.conn == nil {
		s.grpc.conn = s.dialGRPC(s.node)
	}
	return pb.NewMessagingServiceClient(s.grpc.conn)
}

func (s *simulation) dialGRPC(n *node) *grpc.ClientConn {
	var dialed atomic.Bool
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		if dialed.Swap(true) {
			return nil, errors.New("a second connection might reach another broker than the model thinks")
		}
		return s.clients.Dial(ctx, addr)
	}
	conn, err := grpc.NewClient("passthrough:///"+n.ip+grpcPort, grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		panic(err)
	}
	return conn
}

// signed adds the metadata of the SDKs to ctx.
func (s *simulation) signed(ctx context.Context) context.Context {
	return signer{s.credentials()}.sign(ctx, "simulation", s.clock())
}

type signer struct{ wire.Credentials }

func (user signer) sign(ctx context.Context, clientID string, now wall) context.Context {
	date := time.UnixMilli(int64(now)).UTC().Format("20060102T150405Z")
	fields := metadata.Pairs("x-mq-client-id", clientID, "x-mq-date-time", date)
	if user.AccessKey != "" {
		mac := hmac.New(sha1.New, []byte(user.SecretKey))
		mac.Write([]byte(date))
		fields.Set("authorization", fmt.Sprintf("MQv2-HMAC-SHA1 Credential=%s, SignedHeaders=x-mq-date-time, Signature=%X",
			user.AccessKey, mac.Sum(nil)))
	}
	return metadata.NewOutgoingContext(ctx, fields)
}

type withStatus interface{ GetStatus() *pb.Status }

// invoke is call for gRPC. like is the Remoting request with the same purpose. The method runs on a
// goroutine, so that the first connection can answer the broker's checks while a receive is held.
func invoke[T withStatus](s *simulation, like wire.RequestCode, method func(context.Context, stub) (T, error)) (result T, r response) {
	if s.conn == nil {
		return result, response{code: noResponse}
	}
	timeout := s.timeout()
	watch := s.watchRequest(like)
	ctx, cancel := context.WithTimeout(s.signed(context.Background()), timeout)
	defer cancel()
	var err error
	var done atomic.Bool
	go func(stub stub) {
		result, err = method(ctx, stub)
		done.Store(true)
	}(s.stub())
	synctest.Wait()
	for pause := time.Millisecond; !done.Load(); pause = min(2*pause, 500*time.Millisecond) {
		s.checkWaiting(watch)
		end := time.Now().Add(pause)
		s.sleep(pause)
		time.Sleep(time.Until(end))
		synctest.Wait()
	}
	if status.Code(err) == codes.DeadlineExceeded && !s.isTroubled() {
		s.fail("stuck request", "the gRPC call like request %d got no response in %v", like, timeout)
	}
	if status.Code(err) == codes.Unavailable && s.isTroubled() && s.conn != nil && s.grpc.conn.GetState() == connectivity.Ready {
		// The node has no master. Its clients stay connected.
		return result, s.responseOf(like, &pb.Status{Code: pb.Code_INTERNAL_ERROR, Message: err.Error()})
	}
	if err != nil {
		s.connectionEnded(err)
		return result, response{code: noResponse}
	}
	s.countForwarded("gRPC responses")
	return result, s.responseOf(like, result.GetStatus())
}

type stub = pb.MessagingServiceClient

// remotingCodes has the statuses that the model tells apart. All others are rejections.
var remotingCodes = map[pb.Code]wire.ResponseCode{
	pb.Code_OK:                         wire.ResponseSuccess,
	pb.Code_MESSAGE_NOT_FOUND:          wire.ResponsePollingTimeout,
	pb.Code_MASTER_PERSISTENCE_TIMEOUT: wire.ResponseFlushDiskTimeout,
	pb.Code_TOPIC_NOT_FOUND:            wire.ResponseTopicNotExist,
}

func remotingCodeOf(status pb.Code) wire.ResponseCode {
	if code, known := remotingCodes[status]; known {
		return code
	}
	return wire.ResponseSystemError
}

func (s *simulation) responseOf(like wire.RequestCode, result *pb.Status) response {
	if result == nil {
		s.fail("bad response", "the gRPC call like request %d has no status", like)
	}
	code := remotingCodeOf(result.Code)
	remark := fmt.Append(nil, "gRPC ", result.Code, ": ", result.Message)
	return s.responseTo(client.Request{Code: like}, &wire.Command{Code: int32(code), Remark: remark})
}

func named(name string) *pb.Resource { return &pb.Resource{Name: name} }

// sendOverGRPC sends messages in one request. Each becomes a record of its own.
func (s *simulation) sendOverGRPC(batch []*sent) {
	request := new(pb.SendMessageRequest)
	for _, m := range batch {
		request.Messages = append(request.Messages, m.protobuf())
	}
	if m := batch[0]; m.pending != nil && m.pending.kind == transactions {
		s.produceAs(m.producerGroup())
	}
	result, r := invoke(s, wire.RequestSendMessageV2, func(ctx context.Context, c stub) (*pb.SendMessageResponse, error) {
		return c.SendMessage(ctx, request)
	})
	entries := result.GetEntries()
	if (r.ok() || len(entries) > 0) && len(entries) != len(batch) {
		s.fail("bad response", "%d messages have %d results", len(batch), len(entries))
	}
	for i, m := range batch {
		if len(entries) > 0 {
			r = s.responseOf(wire.RequestSendMessageV2, entries[i].Status)
		}
		if !r.ok() {
			s.rejected(m, r)
			continue
		}
		if entries[i].MessageId != m.id {
			s.fail("bad response", "%v has the result of %s", m, entries[i].MessageId)
		}
		s.stored(m, entries[i].Offset, m.position, entries[i].RecallHandle)
	}
}

func (m *sent) protobuf() *pb.Message {
	system := &pb.SystemProperties{MessageId: m.id, Keys: []string{m.key}, Tag: &m.tag, BornTimestamp: m.atWall.timestamp()}
	system.LiteTopic = &m.lite
	if m.topic.queues > 1 || m.topic.idempotent { // a resend must be the same after the topic has grown
		system.MessageGroup = &messageGroups[m.queue]
	}
	switch {
	case m.pending == nil:
	case m.pending.kind == timers:
		system.DeliveryTimestamp = m.pending.due.timestamp()
	default:
		system.MessageType = pb.MessageType_TRANSACTION
	}
	return &pb.Message{Topic: named(m.topic.name), SystemProperties: system, Body: m.body,
		UserProperties: map[string]string{message.PropertyInnerMultiDispatch: m.lightQueues()}}
}

func (w wall) timestamp() *timestamppb.Timestamp { return timestamppb.New(time.UnixMilli(int64(w))) }

func (s *simulation) recallOverGRPC(m *sent) response {
	request := &pb.RecallMessageRequest{Topic: named(m.topic.name), RecallHandle: m.pending.recallHandle}
	_, r := invoke(s, wire.RequestRecallMessage, func(ctx context.Context, c stub) (*pb.RecallMessageResponse, error) {
		return c.RecallMessage(ctx, request)
	})
	return r
}

// endOverGRPC ends a transaction by its id, which the broker must know after any restart.
func (s *simulation) endOverGRPC(m *sent, verdict int32) response {
	request := &pb.EndTransactionRequest{Topic: named(m.topic.name), MessageId: m.id, TransactionId: m.id,
		Resolution: pb.TransactionResolution_ROLLBACK}
	if verdict == message.SysFlagTransactionCommit {
		request.Resolution = pb.TransactionResolution_COMMIT
	}
	_, r := invoke(s, wire.RequestEndTransaction, func(ctx context.Context, c stub) (*pb.EndTransactionResponse, error) {
		return c.EndTransaction(ctx, request)
	})
	return r
}

// declareGroup tells the broker what a Remoting pop says in each request, and reports whether it
// knows. It also keeps messages out of the dead letter queue.
func (s *simulation) declareGroup(group string) bool {
	if slices.Contains(s.grpc.groups, group) {
		return true
	}
	config := wire.NewSubscriptionGroupConfig(group)
	config.ConsumeMessageOrderly = group == fifoGroup
	config.RetryMaxTimes = 1000
	if !s.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(&config)).ok() {
		return false
	}
	s.grpc.groups = append(s.grpc.groups, group)
	return true
}

// startAtFirst gives a group the offset 0 where it has none, and reports whether that has worked. A
// new group would start at the end, because gRPC cannot ask for the start as the Remoting pops do.
func (s *simulation) startAtFirst(t *topic, group string) bool {
	for queue := range int32(t.queues) {
		r := s.call(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: t.name,
			QueueID: queue, SetZeroIfNotFound: new(false)}, nil)
		if r.code == wire.ResponseQueryNotFound {
			r = s.call(wire.RequestUpdateConsumerOffset,
				&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: t.name, QueueID: queue}, nil)
		}
		if !r.ok() {
			return false
		}
	}
	return true
}

// received is the content of the stream of a receive.
type received struct {
	status   *pb.Status
	messages []*pb.Message
}

func (r received) GetStatus() *pb.Status { return r.status }

func readReceived(ctx context.Context, c stub, request *pb.ReceiveMessageRequest) (all received, err error) {
	stream, err := c.ReceiveMessage(ctx, request)
	for err == nil {
		var part *pb.ReceiveMessageResponse
		part, err = stream.Recv()
		all.status = cmp.Or(all.status, part.GetStatus())
		if m := part.GetMessage(); m != nil {
			all.messages = append(all.messages, m)
		}
	}
	if err == io.EOF {
		err = nil
	}
	return all, err
}

// receiveOverGRPC is popTopic for a simple consumer. It waits if there is no message.
func (s *simulation) receiveOverGRPC(t *topic, group string, count int, invisible time.Duration) (popped []*handle) {
	if !s.declareGroup(group) || !s.startAtFirst(t, group) {
		return nil
	}
	invisible = max(invisible, grpcInvisibleMin)
	request := &pb.ReceiveMessageRequest{Group: named(group), MessageQueue: &pb.MessageQueue{Topic: named(t.name)},
		FilterExpression: &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "*"}, BatchSize: int32(count),
		InvisibleDuration: durationpb.New(invisible), LongPollingTimeout: durationpb.New(grpcPolling)}
	result, r := invoke(s, wire.RequestPopMessage, func(ctx context.Context, c stub) (received, error) {
		return readReceived(ctx, c, request)
	})
	if !s.hasPopped(t, group, r) {
		return nil
	}
	for _, got := range result.messages {
		h := &handle{receipt: got.SystemProperties.GetReceiptHandle()}
		h.message, h.delivery = s.receive(t, group, s.recordOfMessage(got))
		h.message.features |= pops | grpcCalls
		h.expires = s.expiryOf(h.receipt, invisible)
		h.delivery.hidden = h.expires
		popped = append(popped, h)
	}
	s.handles = append(s.handles, popped...)
	return popped
}

// The fields of a receipt handle that the model uses, and their number.
const receiptPopTime, receiptRetry, receiptPosition, receiptFields = 1, 4, 8, 9

func (s *simulation) receiptField(receipt string, i int) int64 {
	fields := strings.Fields(receipt)
	if len(fields) != receiptFields {
		s.fail("bad response", "the receipt handle is %q", receipt)
	}
	n, _ := strconv.ParseInt(fields[i], 10, 64)
	return n
}

// expiryOf takes only the start of the invisible time from the broker.
func (s *simulation) expiryOf(receipt string, invisible time.Duration) wall {
	return wall(s.receiptField(receipt, receiptPopTime)).add(invisible)
}

func (s *simulation) recordOfMessage(m *pb.Message) record {
	system := m.SystemProperties
	receipt := system.GetReceiptHandle()
	r := record{body: m.Body, topic: m.Topic.GetName(), queue: int(system.QueueId), offset: system.GetQueueOffset(),
		position: s.receiptField(receipt, receiptPosition), stored: wall(system.StoreTimestamp.AsTime().UnixMilli()),
		key: strings.Join(system.Keys, " "), tag: system.GetTag()}
	r.id, _, _ = strings.Cut(string(m.Body), " ")
	if s.receiptField(receipt, receiptRetry) != 0 {
		r.handle = receipt
	}
	if system.MessageId != r.id {
		s.fail("changed message", "%s has the id %q", r.id, system.MessageId)
	}
	return r
}

func (s *simulation) ackOverGRPC(h *handle) response {
	request := &pb.AckMessageRequest{Group: named(h.delivery.group), Topic: named(h.message.topic.name),
		Entries: []*pb.AckMessageEntry{{MessageId: h.message.id, ReceiptHandle: h.receipt}}}
	_, r := invoke(s, wire.RequestAckMessage, func(ctx context.Context, c stub) (*pb.AckMessageResponse, error) {
		return c.AckMessage(ctx, request)
	})
	return r
}

// hideOverGRPC changes the invisible time, and with it h.
func (s *simulation) hideOverGRPC(h *handle, invisible time.Duration) response {
	request := &pb.ChangeInvisibleDurationRequest{Group: named(h.delivery.group), Topic: named(h.message.topic.name),
		MessageId: h.message.id, ReceiptHandle: h.receipt, InvisibleDuration: durationpb.New(invisible)}
	change := func(ctx context.Context, c stub) (*pb.ChangeInvisibleDurationResponse, error) {
		return c.ChangeInvisibleDuration(ctx, request)
	}
	result, r := invoke(s, wire.RequestChangeMessageInvisibleTime, change)
	if r.ok() {
		h.receipt = result.ReceiptHandle
		h.expires = s.expiryOf(h.receipt, invisible)
	}
	return r
}
