package benchtest

import (
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc"

	"peregrine/internal/message"
	"peregrine/wire"
)

// This file adds POP and gRPC to fakeBroker. The gRPC server is grpc-go's, which checks the
// generator's HTTP/2 and its flow control.

// popPosition identifies how far a group has popped a queue.
type popPosition struct {
	group string
	queue int32
}

// take returns the next messages of a group from any queue. Unlike a broker, it waits only briefly,
// because the fake serves the requests of a Remoting connection one at a time. f.mu must be held.
func (f *Broker) take(group string, count int32) (queue int32, from int, offsets []int) {
	for range 5 {
		for queue, bodies := range f.Queues {
			position := popPosition{group, queue}
			from := f.popped[position]
			if from < len(bodies) {
				f.popped[position] = min(len(bodies), from+int(count))
				return queue, from, f.selected(queue, from, f.popped[position])
			}
		}
		f.Mu.Unlock()
		time.Sleep(time.Millisecond)
		f.Mu.Lock()
	}
	return 0, 0, nil
}

// takeRetry reports whether the retry is to be delivered now. It comes before the first delivery of
// its message, as if that had been lost, so that only its mark shows it to be a retry. f.mu must be
// held.
func (f *Broker) takeRetry(group string) bool {
	isDue := f.Retries && len(f.Queues[1]) > f.popped[popPosition{group, 1}]
	if isDue {
		f.Retries = false
		f.popped[popPosition{group, 1}]++
	}
	return isDue
}

func (f *Broker) commit(dst []byte, cmd *wire.Command) []byte {
	var h wire.UpdateConsumerOffsetRequestHeader
	if err := wire.DecodeHeader(cmd, &h); err != nil {
		f.problem("%v", err)
	}
	f.Locked(func() { f.popped[popPosition{h.ConsumerGroup, h.QueueID}] = int(h.CommitOffset) })
	return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, nil)
}

func (f *Broker) pop(dst []byte, cmd *wire.Command) []byte {
	var h wire.PopMessageRequestHeader
	if wire.DecodeHeader(cmd, &h) != nil {
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSystemError, "no header", nil, nil)
	}
	f.Mu.Lock()
	defer f.Mu.Unlock()
	if f.takeRetry(h.ConsumerGroup) {
		retry := f.records(wire.PopRetryTopic(h.ConsumerGroup, h.Topic, 1), 1, []int{0})
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", wire.PopMessageResponseHeader{}, retry)
	}
	queue, from, offsets := f.take(h.ConsumerGroup, h.MaxMsgNums)
	if len(offsets) == 0 {
		return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponsePollingTimeout, "", nil, nil)
	}
	for _, offset := range offsets {
		f.Handles[fmt.Sprintf("%s: %d 77 60000 3 0 fake %d %d", h.ConsumerGroup, from, queue, offset)]++
	}
	popped := wire.PopMessageResponseHeader{PopTime: 77, InvisibleTime: h.InvisibleTime, ReviveQID: 3,
		StartOffsetInfo: fmt.Sprintf("0 1%d 5;0 %d %d", queue, queue, from)}
	return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", popped, f.records(h.Topic, queue, offsets))
}

func (f *Broker) ack(dst []byte, cmd *wire.Command) []byte {
	var h wire.AckMessageRequestHeader
	if err := wire.DecodeHeader(cmd, &h); err != nil {
		f.problem("%v", err)
	}
	if f.DropsAcks {
		return dst
	}
	f.useHandle(h.ConsumerGroup + ": " + h.ExtraInfo)
	return wire.AppendResponse(dst, cmd.Encoding, cmd.Opaque, wire.ResponseSuccess, "", nil, nil)
}

func (f *Broker) useHandle(handle string) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Handles[handle]--
	if f.Handles[handle] == 0 {
		delete(f.Handles, handle)
	}
}

type fakeProxy struct {
	pb.UnimplementedMessagingServiceServer
	*Broker
}

var statusOK = &pb.Status{Code: pb.Code_OK}

// StartProxy serves gRPC until the test ends, and returns its address.
func (f *Broker) StartProxy() string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		f.t.Fatal(err)
	}
	// With so few streams and such small windows, the generator has to wait for both.
	server := grpc.NewServer(grpc.MaxConcurrentStreams(10), grpc.StaticStreamWindowSize(1<<16), grpc.StaticConnWindowSize(1<<17),
		grpc.WaitForHandlers(true))
	pb.RegisterMessagingServiceServer(server, fakeProxy{Broker: f})
	go func() { _ = server.Serve(listener) }()
	f.t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func (fakeProxy) QueryRoute(context.Context, *pb.QueryRouteRequest) (*pb.QueryRouteResponse, error) {
	return &pb.QueryRouteResponse{Status: statusOK}, nil
}

func (fakeProxy) Heartbeat(context.Context, *pb.HeartbeatRequest) (*pb.HeartbeatResponse, error) {
	return &pb.HeartbeatResponse{Status: statusOK}, nil
}

func (fakeProxy) Telemetry(stream pb.MessagingService_TelemetryServer) error {
	for {
		settings, err := stream.Recv()
		if err != nil {
			return err
		}
		_ = stream.Send(settings) // the next Recv has the error
	}
}

func (p fakeProxy) SendMessage(_ context.Context, r *pb.SendMessageRequest) (*pb.SendMessageResponse, error) {
	n := p.Sends.Add(1)
	if p.Respond != nil {
		if code, remark := p.Respond(n); code != wire.ResponseSuccess {
			return &pb.SendMessageResponse{Status: &pb.Status{Code: pb.Code_TOO_MANY_REQUESTS, Message: remark}}, nil
		}
	}
	properties := message.AppendProperty(nil, message.PropertyUniqKey, r.Messages[0].SystemProperties.MessageId)
	properties = message.AppendProperty(properties, message.PropertyWait, "true")
	p.store(&wire.SendMessageHeader{QueueID: int32(n % 2), Properties: properties}, r.Messages[0].Body)
	return &pb.SendMessageResponse{Status: statusOK}, nil
}

func (p fakeProxy) ReceiveMessage(r *pb.ReceiveMessageRequest, stream pb.MessagingService_ReceiveMessageServer) error {
	var records []byte
	attempt := int32(1)
	p.Locked(func() {
		if p.takeRetry(r.Group.Name) {
			records, attempt = p.records("T", 1, []int{0}), 2
			return
		}
		queue, _, offsets := p.take(r.Group.Name, r.BatchSize)
		records = p.records(r.MessageQueue.Topic.Name, queue, offsets)
	})
	status := statusOK
	if len(records) == 0 {
		status = &pb.Status{Code: pb.Code_MESSAGE_NOT_FOUND}
	}
	err := stream.Send(&pb.ReceiveMessageResponse{Content: &pb.ReceiveMessageResponse_Status{Status: status}})
	for v := new(message.View); err == nil && message.ParseView(records, v) == nil; records = records[v.Size:] {
		handle := fmt.Sprint(r.Group.Name, " ", v.QueueID, " ", v.QueueOffset)
		p.Locked(func() { p.Handles[handle]++ })
		system := &pb.SystemProperties{QueueId: int32(v.QueueID), QueueOffset: new(int64(v.QueueOffset)), ReceiptHandle: &handle,
			DeliveryAttempt: &attempt}
		m := &pb.Message{Topic: r.MessageQueue.Topic, SystemProperties: system, Body: v.Body}
		err = stream.Send(&pb.ReceiveMessageResponse{Content: &pb.ReceiveMessageResponse_Message{Message: m}})
	}
	return err
}

func (p fakeProxy) AckMessage(_ context.Context, r *pb.AckMessageRequest) (*pb.AckMessageResponse, error) {
	handle := r.Entries[0].ReceiptHandle
	if !strings.HasPrefix(handle, r.Group.Name+" ") {
		p.problem("group %s has acknowledged %q", r.Group.Name, handle)
	}
	p.useHandle(handle)
	return &pb.AckMessageResponse{Status: statusOK}, nil
}
