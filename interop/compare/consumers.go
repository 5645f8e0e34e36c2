package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// longPoll is the shortest time that Apache's proxy allows.
	longPoll = 5 * time.Second
	// pendingAcksMax keeps a connection from popping faster than the broker can acknowledge. It is
	// the Java client's popThresholdForQueue.
	pendingAcksMax = 96
	// When the invisible time ends, Apache reads its records of pops and acknowledgements again.
	// With the usual minute, that work would disturb the later runs of all brokers.
	popInvisible = 2 * time.Hour
)

// popBatch is the usual 32, unless the response could be too large for a frame.
func (w workload) popBatch() int32 { return int32(min(32, requestBytesMax/w.size)) }

func (w workload) expression() (kind, text string) {
	switch w.filter {
	case "sql":
		return "SQL92", sqlExpression
	case "tag":
		return "TAG", rareTag
	}
	return "TAG", "*"
}

// connect adds the consumer with the number member to the group that has these subscriptions.
func (l *drawnLoad) connect(ctx context.Context, subs []*subscription, member int) error {
	if l.protocol == "grpc" {
		return l.connectGRPC(ctx, subs, member)
	}
	conn, err := dialPipeline(ctx, l.side.Addr())
	if err != nil {
		return err
	}
	if l.protocol == "pop" {
		l.consumers = append(l.consumers, func() error { return l.pop(conn, subs) })
		return nil
	}
	l.consumers = append(l.consumers, func() error { return l.pull(conn, subs, member) })
	if l.filter == "sql" && member == 0 {
		return registerSQL(conn, subs)
	}
	return nil
}

// registerSQL sends a push consumer's heartbeat. If each pull had the expression instead, Apache
// would compile the expression each time.
func registerSQL(conn *pipeline, subs []*subscription) error {
	consumer := wire.ConsumerData{GroupName: subs[0].group, ConsumeType: "CONSUME_PASSIVELY", MessageModel: "CLUSTERING",
		ConsumeFromWhere: "CONSUME_FROM_FIRST_OFFSET"}
	for _, sub := range subs {
		consumer.SubscriptionDataSet = append(consumer.SubscriptionDataSet, wire.SubscriptionData{Topic: topicName(sub.topic),
			ExpressionType: "SQL92", SubString: sqlExpression, SubVersion: 1, CodeSet: []int32{}, TagsSet: []string{}})
	}
	body, err := json.Marshal(wire.HeartbeatData{ClientID: consumer.GroupName, ConsumerDataSet: []wire.ConsumerData{consumer},
		ProducerDataSet: []wire.ProducerData{}})
	if err != nil {
		return err
	}
	if _, err := conn.write(client.Request{Code: wire.RequestHeartBeat, Body: body}); err != nil {
		return err
	}
	return conn.readResponses(func(response *wire.Command) error { return client.Check(wire.RequestHeartBeat, response) })
}

// eachRecord checks the records of a response, and calls each for every record.
func (l *drawnLoad) eachRecord(sub *subscription, body []byte, each func(*message.View) error) error {
	topic := topicName(sub.topic)
	var v message.View
	for ; len(body) > 0; body = body[v.Size:] {
		if err := message.ParseView(body, &v); err != nil {
			return err
		}
		if string(v.Topic) != topic || len(v.Body) != l.size || !v.CheckCRC() {
			return fmt.Errorf("offset %d in queue %d of %s is corrupt", v.QueueOffset, v.QueueID, topic)
		}
		if err := each(&v); err != nil {
			return err
		}
	}
	return nil
}

// checkRead accepts the responses after which a consumer asks again.
func checkRead(request wire.RequestCode, response *wire.Command) error {
	switch wire.ResponseCode(response.Code) {
	case wire.ResponsePollingTimeout, wire.ResponsePullRetryImmediately, wire.ResponsePullNotFound, wire.ResponseSystemBusy:
		return nil
	}
	return client.Check(request, response)
}

func (l *drawnLoad) pullHeader(sub *subscription, queue int) *wire.PullMessageHeader {
	header := interop.PullHeader(topicName(sub.topic), int32(queue), sub.cursors[queue].begin)
	header.ConsumerGroup = []byte(sub.group)
	header.SysFlag |= wire.PullSysFlagCommitOffset | wire.PullSysFlagSuspend
	header.SuspendTimeoutMillis = longPoll.Milliseconds()
	kind, text := l.expression()
	header.ExpressionType = []byte(kind)
	header.Subscription = []byte(text)
	if l.filter == "sql" { // see registerSQL
		header.SysFlag &^= wire.PullSysFlagSubscription
	}
	return header
}

// pull keeps one pull in flight for each queue in the member's share.
func (l *drawnLoad) pull(conn *pipeline, subs []*subscription, member int) error {
	type queuePull struct {
		*wire.PullMessageHeader
		sub *subscription
	}
	pending := map[int32]queuePull{}
	write := func(p queuePull) error {
		if l.lag != "live" && int(p.QueueOffset) >= len(l.amounts(p.sub, int(p.QueueID))) {
			return nil
		}
		p.CommitOffset = p.QueueOffset
		opaque, err := conn.write(client.Pull(p.PullMessageHeader))
		pending[opaque] = p
		return err
	}
	for i := member; i < len(subs)*l.queues; i += l.connections {
		sub := subs[i/l.queues]
		if err := write(queuePull{l.pullHeader(sub, i%l.queues), sub}); err != nil {
			return err
		}
	}
	return conn.readResponses(func(response *wire.Command) error {
		p := pending[response.Opaque]
		delete(pending, response.Opaque)
		if wire.ResponseCode(response.Code) == wire.ResponseSystemBusy {
			return write(p)
		}
		var pulled wire.PullMessageResponse
		if err := errors.Join(checkRead(wire.RequestPullMessage, response), pulled.Decode(response)); err != nil {
			return err
		}
		err := l.eachRecord(p.sub, response.Body, func(v *message.View) error {
			return l.count(p.sub, int(v.QueueID), int64(v.QueueOffset))
		})
		p.QueueOffset = pulled.NextBeginOffset
		p.sub.advance(int(p.QueueID), p.QueueOffset)
		return errors.Join(err, write(p))
	})
}

type pendingAck struct {
	sub    *subscription
	header *wire.AckMessageRequestHeader
}

// pop keeps one pop in flight for each topic. Like the Java client, it acknowledges each message
// with its own request, and does not wait for that before it pops again. A message counts once
// its acknowledgement has succeeded.
func (l *drawnLoad) pop(conn *pipeline, subs []*subscription) error {
	pops := map[int32]*subscription{}
	acks := map[int32]pendingAck{}
	writeAck := func(ack pendingAck) error {
		opaque, err := conn.write(client.Request{Code: wire.RequestAckMessage, Header: ack.header})
		acks[opaque] = ack
		return err
	}
	waiting := append([]*subscription{}, subs...)
	popAgain := func() error {
		for ; len(waiting) > 0 && len(acks) <= pendingAcksMax*len(subs); waiting = waiting[1:] {
			sub := waiting[0]
			if l.isDone(sub) {
				continue
			}
			header := &wire.PopMessageRequestHeader{ConsumerGroup: sub.group, Topic: topicName(sub.topic), QueueID: -1,
				MaxMsgNums: l.popBatch(), InvisibleTime: popInvisible.Milliseconds(), PollTime: longPoll.Milliseconds(),
				BornTime: time.Now().UnixMilli()}
			header.ExpType, header.Exp = l.expression()
			opaque, err := conn.write(client.Request{Code: wire.RequestPopMessage, Header: header})
			if err != nil {
				return err
			}
			pops[opaque] = sub
		}
		return nil
	}
	if err := popAgain(); err != nil {
		return err
	}
	return conn.readResponses(func(response *wire.Command) error {
		if ack, ok := acks[response.Opaque]; ok {
			delete(acks, response.Opaque)
			if wire.ResponseCode(response.Code) == wire.ResponseSystemBusy {
				return writeAck(ack)
			}
			err := l.count(ack.sub, int(ack.header.QueueID), ack.header.Offset)
			return errors.Join(err, client.Check(wire.RequestAckMessage, response), popAgain())
		}
		sub := pops[response.Opaque]
		delete(pops, response.Opaque)
		waiting = append(waiting, sub)
		if wire.ResponseCode(response.Code) != wire.ResponseSuccess {
			return errors.Join(checkRead(wire.RequestPopMessage, response), popAgain())
		}
		return errors.Join(l.acknowledge(sub, response, writeAck), popAgain())
	})
}

// acknowledge receives the messages of a pop. Apache matches an acknowledgement with its pop by the
// offset at which the pop has begun in the queue, so the handle begins with that offset.
func (l *drawnLoad) acknowledge(sub *subscription, response *wire.Command, write func(pendingAck) error) error {
	var popped wire.PopMessageResponseHeader
	if err := wire.DecodeHeader(response, &popped); err != nil {
		return err
	}
	prefixes := map[message.QueueID]string{}
	for entry := range strings.SplitSeq(popped.StartOffsetInfo, ";") {
		var queue message.QueueID
		var start int64
		if _, err := fmt.Sscanf(entry, "0 %d %d", &queue, &start); err != nil {
			return fmt.Errorf("startOffsetInfo %q: %w", entry, err)
		}
		prefixes[queue] = fmt.Sprintf("%d %d %d %d 0 %s %d ",
			start, popped.PopTime, popped.InvisibleTime, popped.ReviveQID, brokerName, queue)
	}
	return l.eachRecord(sub, response.Body, func(v *message.View) error {
		offset := int64(v.QueueOffset)
		header := &wire.AckMessageRequestHeader{ConsumerGroup: sub.group, Topic: string(v.Topic), QueueID: int32(v.QueueID),
			Offset: offset, ExtraInfo: prefixes[v.QueueID] + strconv.FormatInt(offset, 10)}
		return write(pendingAck{sub, header})
	})
}

// connectGRPC exchanges the settings of a simple consumer, without which Apache's proxy serves no
// receives.
func (l *drawnLoad) connectGRPC(ctx context.Context, subs []*subscription, member int) error {
	conn, err := grpc.NewClient("passthrough:///"+l.side.grpc, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	service := pb.NewMessagingServiceClient(conn)
	ctx = metadata.AppendToOutgoingContext(ctx, "x-mq-client-id", fmt.Sprint(subs[0].group, "@", member), "x-mq-language", "GO",
		"x-mq-client-version", "5.1.4")
	_, text := l.expression()
	filter := &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: text}
	if l.filter == "sql" {
		filter.Type = pb.FilterType_SQL
	}
	settings := &pb.Subscription{Group: &pb.Resource{Name: subs[0].group}}
	for _, sub := range subs {
		topic := &pb.Resource{Name: topicName(sub.topic)}
		settings.Subscriptions = append(settings.Subscriptions, &pb.SubscriptionEntry{Topic: topic, Expression: filter})
		request := &pb.ReceiveMessageRequest{Group: settings.Group, FilterExpression: filter, BatchSize: l.popBatch(),
			MessageQueue:      &pb.MessageQueue{Topic: topic, Id: -1, Broker: &pb.Broker{Name: brokerName}},
			InvisibleDuration: durationpb.New(popInvisible), LongPollingTimeout: durationpb.New(longPoll)}
		l.consumers = append(l.consumers, func() (err error) {
			for err == nil && !l.isDone(sub) {
				err = l.receive(ctx, service, sub, request)
			}
			return err
		})
	}
	stream, err := service.Telemetry(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: &pb.Settings{ // Recv has the error
		ClientType: pb.ClientType_SIMPLE_CONSUMER.Enum(), PubSub: &pb.Settings_Subscription{Subscription: settings},
	}}})
	timeout := time.AfterFunc(drainMax, func() { conn.Close() })
	defer timeout.Stop()
	reply, err := stream.Recv()
	return errors.Join(err, checkStatus("Telemetry", reply.GetStatus()))
}

// checkStatus accepts a part of a response that has no status.
func checkStatus(call string, status *pb.Status) error {
	if status == nil || status.Code == pb.Code_OK || status.Code == pb.Code_MESSAGE_NOT_FOUND {
		return nil
	}
	return fmt.Errorf("%s: %v: %s", call, status.Code, status.Message)
}

// receive polls once, and acknowledges the messages with concurrent calls.
func (l *drawnLoad) receive(ctx context.Context, service pb.MessagingServiceClient, sub *subscription, r *pb.ReceiveMessageRequest) error {
	ctx, cancel := context.WithTimeout(ctx, interop.RawTimeout)
	defer cancel()
	stream, err := service.ReceiveMessage(ctx, r)
	if err != nil {
		return err
	}
	var acks errgroup.Group
	for {
		part, err := stream.Recv()
		if err == io.EOF {
			return acks.Wait()
		}
		if err := errors.Join(err, checkStatus("ReceiveMessage", part.GetStatus())); err != nil {
			return err
		}
		m := part.GetMessage()
		if m == nil {
			continue
		}
		system := m.GetSystemProperties()
		if m.Topic.GetName() != r.MessageQueue.Topic.Name || bytes.Count(m.Body, []byte("x")) != l.size {
			return fmt.Errorf("message %s of %s is corrupt", system.GetMessageId(), topicName(sub.topic))
		}
		acks.Go(func() error {
			response, err := service.AckMessage(ctx, &pb.AckMessageRequest{Group: r.Group, Topic: r.MessageQueue.Topic,
				Entries: []*pb.AckMessageEntry{{MessageId: system.GetMessageId(), ReceiptHandle: system.GetReceiptHandle()}}})
			if err := errors.Join(err, checkStatus("AckMessage", response.GetStatus())); err != nil {
				return err
			}
			return l.count(sub, int(system.GetQueueId()), system.GetQueueOffset())
		})
	}
}
