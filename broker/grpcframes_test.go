package broker

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	rpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/proto"

	"peregrine/internal/testutil"
)

// frameClient does what the SDKs do not. Its frames leave in one write when it awaits an answer.
type frameClient struct {
	*http2.Framer
	t      *testing.T
	conn   net.Conn
	output *bufio.Writer
}

func (b *testBroker) dialFrames(t *testing.T, window uint32, settings ...http2.Setting) *frameClient {
	conn, err := net.Dial("tcp", b.grpcAddr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(30 * time.Second))
	c := &frameClient{t: t, conn: conn, output: bufio.NewWriter(conn)}
	c.Framer = http2.NewFramer(c.output, conn)
	c.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	c.output.WriteString(http2.ClientPreface)
	c.WriteSettings(append(settings, http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})...)
	return c
}

// open starts a call. metadata has names and values in turn.
func (c *frameClient) open(id uint32, method string, metadata ...string) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	fields := []string{":method", "POST", ":scheme", "http", ":path", method, "content-type", "application/grpc",
		"x-mq-client-id", "frames"}
	for field := range slices.Chunk(append(fields, metadata...), 2) {
		encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true})
	}
	c.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})
}

func (c *frameClient) request(id uint32, end bool, m proto.Message) {
	encoded := encode(m)
	c.WriteData(id, end, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(encoded))), encoded...))
}

// await reads up to the first frame that matches.
func (c *frameClient) await(matches func(http2.Frame) bool) {
	c.t.Helper()
	c.output.Flush()
	for {
		frame, err := c.ReadFrame()
		if err != nil {
			c.t.Fatal(err)
		}
		if matches(frame) {
			return
		}
	}
}

// outcome returns the data of a stream and its grpc-status.
func (c *frameClient) outcome(id uint32) (data []byte, status string) {
	c.t.Helper()
	c.await(func(frame http2.Frame) bool {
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
	b.addTopic("T", "", 1)
	c := b.dialFrames(t, math.MaxUint16)
	c.open(1, pb.MessagingService_SendMessage_FullMethodName)
	c.request(1, true, sendOf(newMessage("T", "cancelled")))
	c.WriteRSTStream(1, http2.ErrCodeCancel)
	c.open(3, pb.MessagingService_SendMessage_FullMethodName)
	c.request(3, true, sendOf(newMessage("T", "wanted")))
	if data, status := c.outcome(3); status != "0" || !bytes.Contains(data, []byte("wanted")) {
		t.Errorf("status %s after %q", status, data)
	}
}

func TestGRPCReceiveTakesOneRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c := b.dialFrames(t, math.MaxUint16)
	c.open(1, pb.MessagingService_ReceiveMessage_FullMethodName)
	c.request(1, false, receiveOf("T", "G"))
	c.request(1, true, receiveOf("T", "G"))
	if _, status := c.outcome(1); status != "13" {
		t.Errorf("status %s", status)
	}
}

// The SDKs cancel a late call themselves, so only raw frames show what the broker does.
func TestGRPCEnforcesDeadlines(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).dialFrames(t, math.MaxUint16)
	c.open(1, pb.MessagingService_Heartbeat_FullMethodName, "grpc-timeout", "1n")
	c.request(1, true, &pb.HeartbeatRequest{})
	if _, status := c.outcome(1); status != "4" {
		t.Errorf("a late heartbeat has status %s", status)
	}
	c.open(3, pb.MessagingService_Telemetry_FullMethodName, "grpc-timeout", "1m")
	if _, status := c.outcome(3); status != "4" {
		t.Errorf("a silent Telemetry stream has status %s", status)
	}
}

// A request that has left the loop must not point into the read buffer, which the next read reuses.
func TestGRPCWorkerGetsACopyOfItsRequest(t *testing.T) {
	t.Parallel()
	c := Start(t, WithGRPC()).dialFrames(t, math.MaxUint16)
	const calls = 50
	for i := range uint32(calls) {
		c.open(2*i+1, rpb.ServerReflection_ServerReflectionInfo_FullMethodName)
		list := &rpb.ServerReflectionRequest_ListServices{ListServices: fmt.Sprintf("<%03d>", i)} // the response repeats it
		c.request(2*i+1, true, &rpb.ServerReflectionRequest{MessageRequest: list})
		c.output.Flush()
	}
	answered := 0
	c.await(func(frame http2.Frame) bool {
		if f, ok := frame.(*http2.DataFrame); ok {
			answered++
			if !bytes.Contains(f.Data(), fmt.Appendf(nil, "<%03d>", f.StreamID/2)) {
				t.Errorf("stream %d got %q", f.StreamID, f.Data())
			}
		}
		return answered == calls
	})
}

func TestGRPCConversationWaitsForItsClientToRead(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.controlWorkers=1"))
	c := b.dialFrames(t, 0)
	c.open(1, pb.MessagingService_Telemetry_FullMethodName)
	for _, group := range []string{"First", "Second"} {
		c.request(1, false, &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: subscribing(group, "T", "*")}})
	}
	// The heartbeat queues behind the second settings, if those follow the first response.
	c.await(func(f http2.Frame) bool { return f.Header().StreamID == 1 })
	c.open(3, pb.MessagingService_Heartbeat_FullMethodName)
	c.request(3, true, &pb.HeartbeatRequest{})
	c.await(func(f http2.Frame) bool { return f.Header().StreamID == 3 })
	if b.groups.Lookup([]byte("Second")) != nil {
		t.Error("the second request was served before the first response was read")
	}
	c.WriteWindowUpdate(1, math.MaxUint16)
	c.output.Flush()
	testutil.Eventually(t, "the second request", func() bool { return b.groups.Lookup([]byte("Second")) != nil })
}

// Without GOAWAY, a client cannot know which of its calls it may repeat on another broker.
func TestGRPCShutdownSendsGoAway(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	c := b.dialFrames(t, math.MaxUint16)
	c.await(func(f http2.Frame) bool { return f.Header().Flags.Has(http2.FlagSettingsAck) })
	var stopping sync.WaitGroup
	defer stopping.Wait()
	stopping.Go(func() { b.stop() })
	c.await(func(f http2.Frame) bool { return f.Header().Type == http2.FrameGoAway })
}
