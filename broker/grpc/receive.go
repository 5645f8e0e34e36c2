package grpc

import (
	"context"
	"strconv"
	"strings"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker/filter"
	"peregrine/broker/pop"
	"peregrine/internal/message"
)

var statusNoMessage = &pb.Status{Code: pb.Code_MESSAGE_NOT_FOUND, Message: "no new message"}

// ReceiveMessage pops from all queues of a topic, whichever the request names. The stream holds a
// status, the messages and the delivery time (ReceiveMessageActivity).
func (s *Server) ReceiveMessage(r *pb.ReceiveMessageRequest, stream pb.MessagingService_ReceiveMessageServer) error {
	var result pop.Result
	defer result.Release()
	request, err := s.receive(stream.Context(), r, &result)
	if len(result.Messages) > 0 {
		defer func() { <-request.Turn }()
		if err != nil {
			s.giveUp(request, &result)
			err = nil
		}
	}
	status := statusOf(err)
	if err != nil {
		s.failed.Add(1)
	} else if len(result.Messages) == 0 {
		status = statusNoMessage
	}
	if err = s.deliver(stream, status, r.MessageQueue.GetTopic(), result.Messages); err != nil {
		s.giveUp(request, &result)
	}
	return err
}

// receive fills result. If it has messages, the request holds its turn, and an error means that the
// session has ended.
func (s *Server) receive(ctx context.Context, r *pb.ReceiveMessageRequest, result *pop.Result) (*pop.Request, error) {
	if err := checkClientID(ctx); err != nil {
		return nil, err
	}
	if !s.IsMaster() {
		return nil, errSlave
	}
	topic, group, err := s.checkConsumer(r.MessageQueue.GetTopic(), r.Group)
	if err != nil {
		return nil, err
	}
	request := &pop.Request{Group: group, Topic: topic, QueueID: pop.AnyQueue, Count: int(min(r.BatchSize, receiveBatchMax)),
		Invisible: r.InvisibleDuration.AsDuration(), AttemptID: r.GetAttemptId()}
	switch {
	case r.AutoRenew:
		request.Invisible = invisibleRenewed
	case request.Invisible < invisibleMin || request.Invisible > invisibleMax:
		return nil, errorf(pb.Code_ILLEGAL_INVISIBLE_TIME, "invisible_duration must be between %v and %v", invisibleMin, invisibleMax)
	}
	if request.Count <= 0 {
		return nil, errorf(pb.Code_BAD_REQUEST, "batch_size must be positive")
	}
	matcher, err := s.compile(ctx, r.FilterExpression)
	if err != nil {
		return nil, err
	}
	if s.Topics.Find(topic) == nil {
		return nil, s.noTopic(pb.Code_TOPIC_NOT_FOUND, topic)
	}
	config, err := s.groupConfig(group)
	if err != nil {
		return nil, err
	}
	request.Filter = matcher
	request.Ordered = config.ConsumeMessageOrderly
	request.AttemptsMax = attemptsMax(config)

	c := s.enter(ctx)
	defer c.leave()
	request.Wait, err = c.pollingTime(ctx, r)
	if err != nil {
		return nil, err
	}
	request.Client = c.client.Conn
	if r.AutoRenew {
		request.Owner = c.client.Conn
	}
	conn := connOf(ctx)
	request.Turn = conn.receiveSlots
	request.Recheck = accessOf(ctx).Recheck(group, topic)
	conn.charge(matcher.Bytes())
	defer conn.charge(-matcher.Bytes())
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	if rejection := s.Pop.Pop(ctx, request, result); rejection != nil {
		return nil, rejection
	}
	if len(result.Messages) > 0 {
		return request, c.ctx.Err() // the session's release may have missed these
	}
	return request, nil
}

func (s *Server) compile(ctx context.Context, e *pb.FilterExpression) (*filter.Matcher, error) {
	matcher, rejection := s.filters.Lookup([]byte(expressionType(e)), []byte(e.GetExpression()))
	if rejection == nil && !matcher.Parsed() {
		if err := connOf(ctx).costly(ctx, func() { _ = matcher.Parse() }); err != nil {
			return nil, err
		}
	}
	if rejection == nil {
		rejection = matcher.Parse()
	}
	if rejection != nil {
		return nil, errorf(pb.Code_ILLEGAL_FILTER_EXPRESSION, "filter_expression: %s", rejection.Remark)
	}
	return matcher, nil
}

// pollingTime returns how long a receive may wait.
func (c *session) pollingTime(ctx context.Context, r *pb.ReceiveMessageRequest) (time.Duration, error) {
	wait, left := r.LongPollingTimeout.AsDuration(), 2*pollingMax
	if deadline, ok := ctx.Deadline(); ok {
		left = time.Until(deadline)
	}
	if left+pollingMargin < pollingMin {
		if version := header(ctx, "x-mq-client-version"); version != "" && version < "5.0.3" { // it lacks the code below
			return 0, errorf(pb.Code_BAD_REQUEST, "the deadline must leave %v for polling", pollingMin)
		}
		return 0, errorf(pb.Code_ILLEGAL_POLLING_TIME, "long_polling_timeout: the deadline must leave %v for polling", pollingMin)
	}
	if r.LongPollingTimeout == nil {
		c.mu.Lock()
		wait = left - c.requestTimeout/2
		c.mu.Unlock()
	}
	return min(max(wait, pollingMin), pollingMax, left-pollingMargin), nil
}

// deliver writes the response. The records count for the connection from here on, so a slow client
// does not use up the budget of pops.
func (s *Server) deliver(stream pb.MessagingService_ReceiveMessageServer, status *pb.Status, topic *pb.Resource, list []pop.Message) error {
	size := 0
	for i := range list {
		size += int(list[i].View.Size)
	}
	conn := connOf(stream.Context())
	conn.charge(size)
	defer conn.charge(-size)
	if err := stream.Send(&pb.ReceiveMessageResponse{Content: &pb.ReceiveMessageResponse_Status{Status: status}}); err != nil {
		return err
	}
	for i := range list {
		var m *pb.Message
		if v := &list[i].View; !needsInflating(v) {
			m = s.messageOf(v, topic)
		} else if err := conn.costly(stream.Context(), func() { m = s.messageOf(v, topic) }); err != nil {
			return err
		}
		m.SystemProperties.DeliveryAttempt = new(list[i].ReconsumeTimes + 1)
		m.SystemProperties.ReceiptHandle = new(s.formatHandle(list[i].Handle, list[i].View.PhyOffset))
		if err := stream.Send(&pb.ReceiveMessageResponse{Content: &pb.ReceiveMessageResponse_Message{Message: m}}); err != nil {
			return err
		}
	}
	end := &pb.ReceiveMessageResponse_DeliveryTimestamp{DeliveryTimestamp: timestamppb.Now()}
	return stream.Send(&pb.ReceiveMessageResponse{Content: end})
}

// giveUp makes messages that did not reach their consumer visible again, without counting the
// attempt, and removes them from result.
func (s *Server) giveUp(r *pop.Request, result *pop.Result) {
	for i := range result.Messages {
		_, _ = s.Pop.ChangeInvisible(r.Group, r.Topic, result.Messages[i].Handle, 0, true) // otherwise they return at their time
	}
	result.Messages = nil
}

// orderedReviveQueue marks the handle of an ordered pop (KeyBuilder.POP_ORDER_REVIVE_QUEUE).
const orderedReviveQueue = 999

// formatHandle encodes a handle like ReceiptHandle in Apache RocketMQ: start offset, pop time,
// invisible time, revive queue, retry flag, broker name, queue id, queue offset and log offset.
func (s *Server) formatHandle(h pop.Handle, phy message.PhyOffset) string {
	reviveQueue := int64(0)
	if h.Ordered {
		reviveQueue = orderedReviveQueue
	}
	b := make([]byte, 0, 128)
	for _, n := range [...]int64{int64(h.Offset), int64(h.PopTime), int64(h.Invisible), reviveQueue, int64(h.Retry)} {
		b = append(strconv.AppendInt(b, n, 10), ' ')
	}
	b = append(b, s.brokerName...)
	for _, n := range [...]int64{int64(h.QueueID), int64(h.Offset), int64(phy)} {
		b = strconv.AppendInt(append(b, ' '), n, 10)
	}
	return string(b)
}

var errHandle = errorf(pb.Code_INVALID_RECEIPT_HANDLE, "receipt_handle is malformed or belongs to another broker")

// parseHandle decodes a handle. Its log offset is only passed on, because a client can forge it.
func (s *Server) parseHandle(text string) (h pop.Handle, phy message.PhyOffset, err error) {
	var n [8]int64
	for i := range n {
		if i == 5 {
			var ours bool
			if text, ours = strings.CutPrefix(text, s.brokerName+" "); !ours {
				return h, 0, errHandle
			}
		}
		var field string
		field, text, _ = strings.Cut(text, " ")
		n[i], err = strconv.ParseInt(field, 10, 64)
		if err != nil || n[i] < 0 {
			return h, 0, errHandle
		}
	}
	if text != "" || n[4] > 2 || n[5] >= 1<<31 {
		return h, 0, errHandle
	}
	return pop.Handle{PopTime: message.Millis(n[1]), Invisible: message.Millis(n[2]), Ordered: n[3] == orderedReviveQueue,
		Retry: uint8(n[4]), QueueID: message.QueueID(n[5]), Offset: message.QueueOffset(n[6])}, message.PhyOffset(n[7]), nil
}

// AckMessage acknowledges messages (AckMessageActivity).
func (s *Server) AckMessage(_ context.Context, r *pb.AckMessageRequest) (*pb.AckMessageResponse, error) {
	topic, group, err := s.checkConsumer(r.Topic, r.Group)
	if err != nil {
		return nil, err
	}
	if len(r.Entries) == 0 {
		return nil, errorf(pb.Code_BAD_REQUEST, "entries is empty")
	}
	response := &pb.AckMessageResponse{Entries: make([]*pb.AckMessageResultEntry, len(r.Entries))}
	handles := make([]pop.Handle, 0, len(r.Entries))
	for i, entry := range r.Entries {
		h, _, err := s.parseHandle(entry.ReceiptHandle)
		response.Entries[i] = &pb.AckMessageResultEntry{MessageId: entry.MessageId, ReceiptHandle: entry.ReceiptHandle,
			Status: statusOf(err)}
		if err == nil {
			handles = append(handles, h)
		}
	}
	errs := s.Pop.Ack(group, topic, handles)
	for _, entry := range response.Entries {
		if entry.Status == statusOK && errs != nil {
			entry.Status = statusOf(brokerError(errs[0]))
			errs = errs[1:]
		}
		response.Status = combine(response.Status, entry.Status)
	}
	return response, nil
}

// ChangeInvisibleDuration sets when a message returns, and is how a push consumer reports a failure
// (ChangeInvisibleDurationActivity).
func (s *Server) ChangeInvisibleDuration(
	_ context.Context, r *pb.ChangeInvisibleDurationRequest,
) (*pb.ChangeInvisibleDurationResponse, error) {
	topic, group, err := s.checkConsumer(r.Topic, r.Group)
	if err != nil {
		return nil, err
	}
	invisible := r.InvisibleDuration.AsDuration()
	if invisible < 0 || invisible > invisibleMax {
		return nil, errorf(pb.Code_ILLEGAL_INVISIBLE_TIME, "invisible_duration must be between 0 and %v", invisibleMax)
	}
	h, phy, err := s.parseHandle(r.ReceiptHandle)
	if err != nil {
		return nil, err
	}
	h, rejection := s.Pop.ChangeInvisible(group, topic, h, invisible, r.GetSuspend())
	if rejection != nil {
		// Some SDKs adopt the handle of the response before they look at its status.
		s.failed.Add(1)
		return &pb.ChangeInvisibleDurationResponse{Status: statusOf(rejection), ReceiptHandle: r.ReceiptHandle}, nil
	}
	return &pb.ChangeInvisibleDurationResponse{Status: statusOK, ReceiptHandle: s.formatHandle(h, phy)}, nil
}

// ForwardMessageToDeadLetterQueue moves a received message to its group's dead letter queue
// (ForwardMessageToDLQActivity).
func (s *Server) ForwardMessageToDeadLetterQueue(
	_ context.Context, r *pb.ForwardMessageToDeadLetterQueueRequest,
) (*pb.ForwardMessageToDeadLetterQueueResponse, error) {
	topic, group, err := s.checkConsumer(r.Topic, r.Group)
	if err != nil {
		return nil, err
	}
	h, _, err := s.parseHandle(r.ReceiptHandle)
	if err != nil {
		return nil, err
	}
	return &pb.ForwardMessageToDeadLetterQueueResponse{Status: statusOK}, brokerError(s.Pop.DeadLetter(group, topic, h))
}
