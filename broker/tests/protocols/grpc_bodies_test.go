package protocols

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	rpc "google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// This file tests the delivery of bodies that are large once they are decompressed, or that a gRPC
// client cannot take at all.

// defaultLimit gives a client the limit that gRPC's libraries have by default.
var defaultLimit = rpc.WithDefaultCallOptions(rpc.MaxCallRecvMsgSize(4 << 20))

// storedBody is a body as a Remoting producer sends it.
type storedBody struct {
	bytes   []byte
	sysFlag int32
}

func compressed(codec string, content []byte) storedBody {
	var packed bytes.Buffer
	var w io.WriteCloser = zlib.NewWriter(&packed)
	sysFlag := int32(message.SysFlagCompressed)
	switch codec {
	case "lz4":
		w = lz4.NewWriter(&packed)
		sysFlag |= message.SysFlagCompressionLZ4
	case "zstd":
		w, _ = zstd.NewWriter(&packed)
		sysFlag |= message.SysFlagCompressionZSTD
	}
	w.Write(content)
	w.Close()
	return storedBody{packed.Bytes(), sysFlag}
}

func (s storedBody) send(b *Broker, id string) {
	h := SendHeader("T", 0, "UNIQ_KEY\x01"+id+"\x02")
	h.SysFlag = s.sysFlag
	b.Admin.MustSend(h, s.bytes)
}

// sendBetweenOthers sends the messages a, X, c and d to the only queue of T. X has the body s.
func (s storedBody) sendBetweenOthers(b *Broker) {
	b.AddTopic("T", "", 1)
	small := storedBody{bytes: []byte("small")}
	small.send(b, "a")
	s.send(b, "X")
	small.send(b, "c")
	small.send(b, "d")
	b.Settle()
}

// contentOf decodes a body, and names the format in which it has arrived.
func contentOf(t *testing.T, m *pb.Message) (content []byte, format string) {
	t.Helper()
	var r io.Reader
	var err error
	switch {
	case m.SystemProperties.BodyEncoding == pb.Encoding_IDENTITY:
		return m.Body, "plain"
	case message.IsGzip(m.Body):
		format = "gzip"
		r, err = gzip.NewReader(bytes.NewReader(m.Body))
	default:
		format = "zlib"
		r, err = zlib.NewReader(bytes.NewReader(m.Body))
	}
	if err == nil {
		content, err = io.ReadAll(r)
	}
	testutil.Equal(t, "the error of decompressing "+m.SystemProperties.MessageId, err, nil)
	return content, format
}

func reportOf(b *Broker, group string) (r diagnosis.Report) {
	b.T.Helper()
	response := b.Admin.MustCall(wire.RequestDiagnoseGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, "")
	testutil.Equal(b.T, "the error of decoding the diagnosis", json.Unmarshal(response.Body, &r), nil)
	return r
}

// findingOf returns the text of a group's finding with that cause, or "".
func findingOf(b *Broker, group string, cause diagnosis.Cause) string {
	b.T.Helper()
	for _, f := range reportOf(b, group).Findings {
		if f.Cause == cause {
			return f.Text
		}
	}
	return ""
}

func expectParts(t *testing.T, what, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s is %q, which lacks %q", what, text, part)
		}
	}
}

func TestLargeCompressedBodyArrivesInAFormatThatTheSDKReads(t *testing.T) {
	t.Parallel()
	content := bytes.Repeat(bodyOf(1, 1000), 5000)
	for _, codec := range []string{"zlib", "lz4", "zstd"} {
		t.Run(codec, func(t *testing.T) {
			b := Start(t, WithGRPC(), With(roomyFiles))
			compressed(codec, content).sendBetweenOthers(b)
			zlibOrPlain := map[bool]string{true: "zlib", false: "plain"}[codec == "zlib"]
			for i, sdk := range []struct{ language, version, want string }{
				{"GO", "5.0.1-rc1", "gzip"}, {"HTTP", "1.0.8", "gzip"}, {"GO", "5.1.4", zlibOrPlain}, {"JAVA", "5.0.0", zlibOrPlain},
			} {
				var options []rpc.DialOption
				if sdk.want == "gzip" {
					options = append(options, defaultLimit)
				}
				c := dialSDK(b, sdk.language, sdk.version, options...)
				got, format := contentOf(t, c.ExpectIDs(ReceiveOf("T", fmt.Sprint("G", i)), "a#1 X#1 c#1 d#1")[1])
				testutil.Equal(t, "the format for "+sdk.language+sdk.version, format, sdk.want)
				testutil.Equal(t, "the content for "+sdk.language+sdk.version, summarize([][]byte{got}), summarize([][]byte{content}))
			}
		})
	}
}

func TestReceiveIsCountedByTheSizeThatIsSent(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(roomyFiles))
	b.AddTopic("T", "", 1)
	b.UpdateGroup(`{"groupName":"ordered","consumeMessageOrderly":true}`)
	body := compressed("zlib", make([]byte, 2<<20))
	for n := range 10 {
		body.send(b, fmt.Sprint(n))
	}
	b.Settle()

	var formats []string
	for _, m := range dialSDK(b, "JAVA", "5.2.2").Receive(ReceiveOf("T", "java"), 8) {
		_, format := contentOf(t, m)
		formats = append(formats, format)
	}
	testutil.Equal(t, "the formats for Java", strings.Join(formats, " "), "plain"+strings.Repeat(" zlib", 7))

	// The Rust SDK cannot decompress. Its receive ends after 16 MiB of content too.
	rust := dialSDK(b, "RUST", "5.0.0")
	for _, group := range []string{"unordered", "ordered"} {
		first := rust.ExpectIDs(ReceiveOf("T", group), "0#1 1#1 2#1 3#1 4#1 5#1 6#1 7#1")
		testutil.Equal(t, "the size of the last body for Rust", len(first[7].Body), 2<<20)
		Expect(rust, pb.Code_OK, rust.AckMessage, AckOf(group, first...))
		rust.ExpectIDs(ReceiveOf("T", group), "8#1 9#1")
	}
}

// Together, the consumers' bodies are several times the memory for responses.
func TestConsumersOfLargeContentsWaitForMemoryAndAreNotClosed(t *testing.T) {
	t.Parallel()
	const consumers, contentBytes = 12, 5 << 20
	b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(16<<20)))
	b.AddTopic("T", "", 1)
	compressed("zstd", make([]byte, contentBytes)).send(b, "X")
	b.Settle()
	var receiving sync.WaitGroup
	for i := range consumers {
		c := dialSDK(b, []string{"RUST", "JAVA"}[i%2], "5.0.0")
		receiving.Go(func() {
			status, messages, err := c.Poll(c.Ctx, ReceiveOf("T", fmt.Sprint("G", i)))
			if err != nil || IDs(messages) != "X#1" {
				t.Errorf("consumer %d got %q with %v, %v", i, IDs(messages), status, err)
			} else if content, _ := contentOf(t, messages[0]); len(content) != contentBytes {
				t.Errorf("consumer %d got %d bytes of content", i, len(content))
			}
		})
	}
	receiving.Wait()
	testutil.Equal(t, "the connections that were closed for their memory", b.Evicted(), 0)
}

func TestMessageThatFindsNoMemoryReturnsWithoutAnAttempt(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(8<<20)))
		b.AddTopic("T", "", 1)
		compressed("zlib", make([]byte, 5<<20)).send(b, "X")
		b.Settle()
		stalled := DialHTTP2(t, b.GRPCTarget)
		stalled.Metadata = map[string][]string{"x-mq-language": {"RUST"}}
		stalled.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "stalled")), 0)
		time.Sleep(100 * time.Millisecond)

		c := dialSDK(b, "RUST", "5.0.0")
		ctx, cancel := context.WithTimeout(c.Ctx, 5*time.Second) // half of it ends before the stalled client is closed
		defer cancel()
		status, _, err := c.Poll(ctx, ReceiveOf("T", "G"))
		testutil.Equal(t, "the error of the receive", err, nil)
		testutil.Equal(t, "its status", status.GetCode(), pb.Code_MESSAGE_NOT_FOUND)
		stalled.Conn.Close()
		c.ExpectIDs(ReceiveOf("T", "G"), "X#1")
	})
}

// consumeAllThatFits acknowledges messages until it has had want. Like the SDKs, it drops a receive
// that fails. It also drops a receive with the message X, whose body no SDK can decode.
func consumeAllThatFits(c *GRPCClient, r *pb.ReceiveMessageRequest, want int) (consumed []*pb.Message) {
	c.T.Helper()
	for attempts := 0; len(consumed) < want && attempts < 20; attempts++ {
		_, messages, err := c.Poll(context.WithoutCancel(c.Ctx), r)
		if err == nil && len(messages) > 0 && !strings.Contains(IDs(messages), "X") {
			Expect(c, pb.Code_OK, c.AckMessage, AckOf(r.Group.Name, messages...))
			consumed = append(consumed, messages...)
		}
	}
	return consumed
}

// shortReceive is a receive whose messages return after 10 s.
func shortReceive(group string) *pb.ReceiveMessageRequest {
	r := ReceiveOf("T", group)
	r.InvisibleDuration = durationpb.New(10 * time.Second)
	return r
}

func TestMessageThatAClientCannotTakeHoldsUpNoOther(t *testing.T) {
	t.Parallel()
	// The client is the Rust SDK, for which a body cannot stay compressed.
	tooLarge := compressed("zlib", make([]byte, 4<<20))
	for name, row := range map[string]struct {
		body     storedBody
		reason   string
		isPushed bool
	}{
		"too large":            {body: tooLarge, reason: "takes at most 4194304"},
		"too large and pushed": {body: tooLarge, reason: "takes at most 4194304", isPushed: true},
		"corrupt":              {body: storedBody{[]byte("no zlib"), message.SysFlagCompressed}, reason: "body of 7 bytes"},
		"without end":          {body: compressed("zstd", make([]byte, 17<<20)), reason: "more than the limit of 16777216 bytes"},
	} {
		for _, isOrdered := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ordered=", isOrdered), func(t *testing.T) {
				InVirtualTime(t, func(t *testing.T) {
					b := Start(t, WithGRPC(), With(roomyFiles))
					b.UpdateGroup(fmt.Sprintf(`{"groupName":"G","retryMaxTimes":1,"consumeMessageOrderly":%t}`, isOrdered))
					row.body.sendBetweenOthers(b)
					c, r := dialSDK(b, "RUST", "5.0.0", defaultLimit), shortReceive("G")
					r.AutoRenew = row.isPushed
					began := time.Now()
					testutil.Equal(t, "the consumed messages", IDs(consumeAllThatFits(c, r, 3)), "a#1 c#1 d#1")
					if !isOrdered {
						testutil.Equal(t, "the time until then", time.Since(began).Truncate(time.Second), 0)
					}
					for attempts := 0; reportOf(b, "G").DeadLetters == 0 && attempts < 5; attempts++ {
						c.Poll(context.WithoutCancel(c.Ctx), r)
					}
					testutil.Equal(t, "the dead letters", reportOf(b, "G").DeadLetters, 1)
					expectParts(t, "the finding", findingOf(b, "G", diagnosis.Undeliverable), "RUST5.0.0", "message X", row.reason)
					time.Sleep(2 * time.Minute)
					expectParts(t, "the finding two windows later", findingOf(b, "G", diagnosis.Undeliverable), "message X")
				})
			})
		}
	}
}

// The SDKs that read zlib get a large body as it is stored. They too drop a whole receive if they
// cannot decompress one of its bodies, or have no memory for it.
func TestLargeZlibBodyThatIsCorruptOrEndlessGetsAReceiveOfItsOwn(t *testing.T) {
	t.Parallel()
	truncated := compressed("zlib", make([]byte, 5<<20))
	truncated.bytes = truncated.bytes[:len(truncated.bytes)-10]
	for name, body := range map[string]storedBody{"truncated": truncated, "without end": compressed("zlib", make([]byte, 17<<20))} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				b := Start(t, WithGRPC(), With(roomyFiles))
				body.sendBetweenOthers(b)
				c := dialSDK(b, "JAVA", "5.2.2")
				testutil.Equal(t, "the consumed messages", IDs(consumeAllThatFits(c, shortReceive("G"), 3)), "a#1 c#1 d#1")
				c.ExpectIDs(shortReceive("G"), "X#2")
				expectParts(t, "the finding", findingOf(b, "G", diagnosis.Undeliverable), "message X", "cannot decompress")
			})
		})
	}
}

func TestLargeMessageThatAMemberAcknowledgesIsNoFinding(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC(), With(roomyFiles))
		b.AddTopic("T", "", 1)
		storedBody{bytes: slices.Repeat([]byte("x"), 4<<20)}.send(b, "X")
		limited, raised := dialSDK(b, "GO", "5.0.1-rc1", defaultLimit), dialSDK(b, "DOTNET", "5.2.1")
		if _, messages, err := limited.Poll(limited.Ctx, shortReceive("G")); err == nil {
			t.Fatalf("the client with the default limit has taken %s", IDs(messages))
		}
		testutil.Equal(t, "the finding during the first attempt", findingOf(b, "G", diagnosis.Undeliverable), "")

		began := time.Now()
		got := raised.ExpectIDs(shortReceive("G"), "X#2")
		testutil.Equal(t, "the time until the second attempt", time.Since(began).Round(time.Second), 10*time.Second)
		expectParts(t, "the finding during the second attempt", findingOf(b, "G", diagnosis.Undeliverable), "message X")
		Expect(raised, pb.Code_OK, raised.AckMessage, AckOf("G", got...))
		time.Sleep(time.Minute)
		testutil.Equal(t, "the finding a window after the ack", findingOf(b, "G", diagnosis.Undeliverable), "")
	})
}

// The Node SDK drops a response that it cannot decode, although the call has succeeded. The broker
// then keeps the message invisible for a push consumer, so that no second attempt follows.
func TestUndeliverableMessageThatStaysUnacknowledgedIsAFinding(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		storedBody{[]byte("no zlib"), message.SysFlagCompressed}.send(b, "X")
		dialSDK(b, "HTTP", "1.0.8").ExpectIDs(ReceiveOf("T", "G"), "X#1")
		time.Sleep(2 * time.Minute)
		expectParts(t, "the finding", findingOf(b, "G", diagnosis.Undeliverable), "message X", "body of 7 bytes")
	})
}

// The Node SDK repeats its attempt id after any error.
func TestUndeliverableMessageLeavesItsFIFOQueueAlthoughTheAttemptIDRepeats(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.UpdateGroup(`{"groupName":"G","retryMaxTimes":1,"consumeMessageOrderly":true}`)
		storedBody{[]byte("no zlib"), message.SysFlagCompressed}.sendBetweenOthers(b)
		c, r := dialSDK(b, "HTTP", "1.0.8"), ReceiveOf("T", "G")
		r.AutoRenew = true
		r.AttemptId = new("first")
		Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", c.ExpectIDs(r, "a#1")...))
		r.AttemptId = new("second")
		c.ExpectIDs(r, "X#1")
		c.ExpectIDs(r, "X#2")
		c.ExpectIDs(r, "c#1 d#1")
	})
}
