package protocols

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	rpb "google.golang.org/grpc/reflection/grpc_reflection_v1"

	. "peregrine/broker/internal/harness"
)

// outcomeOf returns the data of a stream and its grpc-status.
func outcomeOf(c *FrameClient, id uint32) (data []byte, status string) {
	c.T.Helper()
	c.Await(func(frame http2.Frame) bool {
		if f, ok := frame.(*http2.DataFrame); ok && f.StreamID == id {
			data = append(data, f.Data()...)
		}
		if f, ok := frame.(*http2.MetaHeadersFrame); ok && f.StreamID == id && f.StreamEnded() {
			status = f.Fields[slices.IndexFunc(f.Fields, func(h hpack.HeaderField) bool { return h.Name == "grpc-status" })].Value
		}
		return status != ""
	})
	return data, status
}

// A send stays in the loop's batch after its reset. The next call must not get its response.
func TestGRPCCancelledSendDoesNotAnswerTheNextCall(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	c := b.DialFrames(t, math.MaxUint16)
	c.Open(1, pb.MessagingService_SendMessage_FullMethodName)
	c.Request(1, true, SendOf(NewMessage("T", "cancelled")))
	c.WriteRSTStream(1, http2.ErrCodeCancel)
	c.Open(3, pb.MessagingService_SendMessage_FullMethodName)
	c.Request(3, true, SendOf(NewMessage("T", "wanted")))
	if data, status := outcomeOf(c, 3); status != "0" || !bytes.Contains(data, []byte("wanted")) {
		t.Errorf("status %s after %q", status, data)
	}
}

func TestGRPCReceiveTakesOneRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	c := b.DialFrames(t, math.MaxUint16)
	c.Open(1, pb.MessagingService_ReceiveMessage_FullMethodName)
	c.Request(1, false, ReceiveOf("T", "G"))
	c.Request(1, true, ReceiveOf("T", "G"))
	if _, status := outcomeOf(c, 1); status != "13" {
		t.Errorf("status %s", status)
	}
}

// The SDKs cancel a late call themselves, so only raw frames show what the broker does.
func TestGRPCEnforcesDeadlines(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).DialFrames(t, math.MaxUint16)
	c.Open(1, pb.MessagingService_Heartbeat_FullMethodName, "grpc-timeout", "1n")
	c.Request(1, true, &pb.HeartbeatRequest{})
	if _, status := outcomeOf(c, 1); status != "4" {
		t.Errorf("a late heartbeat has status %s", status)
	}
	c.Open(3, pb.MessagingService_Telemetry_FullMethodName, "grpc-timeout", "1m")
	if _, status := outcomeOf(c, 3); status != "4" {
		t.Errorf("a silent Telemetry stream has status %s", status)
	}
}

// A request that has left the loop must not point into the read buffer, which the next read reuses.
func TestGRPCWorkerGetsACopyOfItsRequest(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).DialFrames(t, math.MaxUint16)
	const calls = 50
	for i := range uint32(calls) {
		c.Open(2*i+1, rpb.ServerReflection_ServerReflectionInfo_FullMethodName)
		list := &rpb.ServerReflectionRequest_ListServices{ListServices: fmt.Sprintf("<%03d>", i)} // the response repeats it
		c.Request(2*i+1, true, &rpb.ServerReflectionRequest{MessageRequest: list})
		c.Output.Flush()
	}
	answered := 0
	c.Await(func(frame http2.Frame) bool {
		if f, ok := frame.(*http2.DataFrame); ok {
			answered++
			if !bytes.Contains(f.Data(), fmt.Appendf(nil, "<%03d>", f.StreamID/2)) {
				t.Errorf("stream %d got %q", f.StreamID, f.Data())
			}
		}
		return answered == calls
	})
}

// Without GOAWAY, a client cannot know which of its calls it may repeat on another broker.
func TestGRPCShutdownSendsGoAway(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	c := b.DialFrames(t, math.MaxUint16)
	c.Await(func(f http2.Frame) bool { return f.Header().Flags.Has(http2.FlagSettingsAck) })
	var stopping sync.WaitGroup
	defer stopping.Wait()
	stopping.Go(func() { b.Shutdown() })
	c.Await(func(f http2.Frame) bool { return f.Header().Type == http2.FrameGoAway })
}
