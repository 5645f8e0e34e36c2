//go:build measure

package clients

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
)

// TestMeasureIdleGRPC opens 10,000 connections to a broker with its default limits, and holds a
// receive on each. They are in 20 groups, because popPollingSize allows a group 1,024 per topic.
func TestMeasureIdleGRPC(t *testing.T) {
	const connections, groups, anonBytesMax = 10_000, 20, 300 << 20
	binary := interop.PeregrineBinary(t)
	for _, form := range []string{"plaintext", "TLS"} {
		t.Run(form, func(t *testing.T) {
			p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: t.TempDir()})
			if err != nil {
				t.Fatal(err)
			}
			defer p.Stop(syscall.SIGKILL)
			raw, err := interop.DialRaw(p.Addr())
			if err != nil {
				t.Fatal(err)
			}
			defer raw.Close()
			if _, err := raw.Send(interop.SendHeader("Idle", 0, ""), []byte("creates the topic")); err != nil {
				t.Fatal(err)
			}
			before, _ := sysio.RssAnonOf(p.Process.Pid())

			conns := make([]net.Conn, connections)
			for i := range conns {
				conns[i] = openHTTP2(t, p.GRPCAddr(), form == "TLS")
			}
			for i, conn := range conns {
				if _, err := conn.Write(receiveFrames(fmt.Sprint("host@4711@", i, "@0123456789"), fmt.Sprint("G", i%groups))); err != nil {
					t.Fatal(err)
				}
			}
			testutil.Eventually(t, "all receives are held", func() bool {
				metrics, _ := p.Fetch("/metrics")
				return strings.Contains(metrics, fmt.Sprintf("\nperegrine_pop_held %d\n", connections))
			})
			after, err := sysio.RssAnonOf(p.Process.Pid())
			t.Logf("RssAnon: %d MiB before, %d MiB with the connections", before>>20, after>>20)
			if err != nil || after > anonBytesMax {
				t.Errorf("want at most %d MiB: %v", anonBytesMax>>20, err)
			}
		})
	}
}

// openHTTP2 returns a connection that has sent its preface and never reads.
func openHTTP2(t *testing.T, addr string, secure bool) net.Conn {
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	if secure {
		conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	}
	t.Cleanup(func() { conn.Close() })
	preface := bytes.NewBufferString(http2.ClientPreface)
	http2.NewFramer(preface, nil).WriteSettings()
	if _, err := conn.Write(preface.Bytes()); err != nil {
		t.Fatal(err)
	}
	return conn
}

// receiveFrames returns a call with the metadata of an SDK, whose filter matches no message.
func receiveFrames(clientID, group string) []byte {
	var block, frames bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":authority", "broker.example.com:8081"},
		{":path", pb.MessagingService_ReceiveMessage_FullMethodName}, {"content-type", "application/grpc"}, {"te", "trailers"},
		{"user-agent", "grpc-java-netty/1.50.0"}, {"grpc-timeout", "23000000u"}, {"x-mq-client-id", clientID}, {"x-mq-language", "JAVA"},
		{"x-mq-protocol", "v2"}, {"x-mq-client-version", "5.2.2"}, {"x-mq-date-time", "20260102T030405Z"},
		{"x-mq-request-id", "00000000-0000-0000-0000-000000000000"}} {
		encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]})
	}
	request, _ := proto.Marshal(&pb.ReceiveMessageRequest{Group: &pb.Resource{Name: group}, BatchSize: 32, AutoRenew: true,
		MessageQueue: &pb.MessageQueue{Topic: &pb.Resource{Name: "Idle"}}, LongPollingTimeout: durationpb.New(20 * time.Second),
		FilterExpression: &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "absent"}})
	framer := http2.NewFramer(&frames, nil)
	framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true})
	framer.WriteData(1, true, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...))
	return frames.Bytes()
}
