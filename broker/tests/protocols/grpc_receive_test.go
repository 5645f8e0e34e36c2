package protocols

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"context"
	"crypto/md5"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

func TestGRPCReceivesRemotingMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	h := SendHeader("T", 0, "UNIQ_KEY\x01id\x02TAGS\x01A\x02KEYS\x01k1  k2\x02WAIT\x01true\x02__SHARDINGKEY\x01g\x02bad\xff\x01\xfe\x02")
	h.BornTimestamp = -1 << 62
	b.Admin.MustSend(h, []byte("body"))
	got := c.Receive(ReceiveOf("T", "G"), 1)[0]
	p := got.SystemProperties
	want := &pb.Message{Topic: Named("T"), Body: []byte("body"),
		UserProperties: map[string]string{"__SHARDINGKEY": "g", "bad\uFFFD": "\uFFFD"},
		SystemProperties: &pb.SystemProperties{MessageId: "id", Tag: new("A"), Keys: []string{"k1", "k2"}, MessageGroup: new("g"),
			MessageType: pb.MessageType_FIFO, BodyEncoding: pb.Encoding_IDENTITY, BornHost: "127.0.0.1", StoreHost: "127.0.0.1:10911",
			BodyDigest:    &pb.Digest{Type: pb.DigestType_MD5, Checksum: "841A2D689AD86BD1611447453C22C6FC"},
			BornTimestamp: &timestamppb.Timestamp{}, StoreTimestamp: p.StoreTimestamp, ReceiptHandle: p.ReceiptHandle,
			QueueOffset: new(int64(0)), DeliveryAttempt: new(int32(1))}}
	if !proto.Equal(got, want) || time.Since(p.StoreTimestamp.AsTime()) > time.Hour {
		t.Errorf("got  %v\nwant %v", got, want)
	}

	plain := bytes.Repeat([]byte("5 KiB"), 1024)
	pack := func(text []byte, open func(io.Writer) io.WriteCloser) []byte {
		var packed bytes.Buffer
		w := open(&packed)
		w.Write(text)
		w.Close()
		return packed.Bytes()
	}
	asZlib := func(w io.Writer) io.WriteCloser { return zlib.NewWriter(w) }
	gzipped := pack(plain, func(w io.Writer) io.WriteCloser { return gzip.NewWriter(w) })
	bomb := pack(make([]byte, 17<<20), asZlib)
	for i, row := range []struct {
		codec        int32
		stored, want []byte
	}{
		{0, pack(plain, asZlib), plain},
		{0x300, pack(plain, asZlib), plain},
		{0x100, pack(plain, func(w io.Writer) io.WriteCloser { return lz4.NewWriter(w) }), plain},
		{0x200, pack(plain, func(w io.Writer) io.WriteCloser { z, _ := zstd.NewWriter(w); return z }), plain},
		{0, gzipped, gzipped},
		{0, bomb, bomb},
		{0x200, []byte("garbage"), []byte("garbage")},
	} {
		h := SendHeader("T", 0, "")
		h.SysFlag = message.SysFlagCompressed | row.codec
		b.Admin.MustSend(h, row.stored)
		m := c.Receive(ReceiveOf("T", "G"), 1)[0]
		if p := m.SystemProperties; !bytes.Equal(m.Body, row.want) || (p.BodyEncoding == pb.Encoding_GZIP) != (i >= 4) ||
			p.BodyDigest.Checksum != fmt.Sprintf("%X", md5.Sum(row.want)) {
			t.Errorf("row %d: %d bytes, %v", i, len(m.Body), p)
		}
	}
}

func TestGRPCRejectsInvalidReceives(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("autoCreateSubscriptionGroup=false"))
	b.AddTopic("T", "", 1)
	b.UpdateGroup(`{"groupName":"G"}`)
	b.UpdateGroup(`{"groupName":"Disabled","consumeEnable":false}`)
	c := b.DialGRPC("c")
	type r = pb.ReceiveMessageRequest
	for _, row := range []struct {
		code    pb.Code
		mention string
		change  func(*r)
	}{
		{40002, "topic", func(r *r) { r.MessageQueue = nil }},
		{40402, "updateTopic", func(r *r) { r.MessageQueue.Topic = Named("Missing") }},
		{40003, "group", func(r *r) { r.Group = Named("CID_RMQ_SYS_x") }},
		{40403, "updateSubGroup", func(r *r) { r.Group = Named("Missing") }},
		{40300, "Disabled", func(r *r) { r.Group = Named("Disabled") }},
		{40011, "invisible_duration", func(r *r) { r.InvisibleDuration = durationpb.New(9 * time.Second) }},
		{40011, "invisible_duration", func(r *r) { r.InvisibleDuration = durationpb.New(13 * time.Hour) }},
		{40000, "batch_size", func(r *r) { r.BatchSize = -1 }},
		{40010, "filter_expression", func(r *r) { r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "||"} }},
		{40010, "filter_expression", func(r *r) { r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "a >"} }},
	} {
		request := ReceiveOf("T", "G")
		row.change(request)
		got, _, err := c.Poll(c.Ctx, request)
		CheckStatus(t, fmt.Sprint(request, err), got, row.code, row.mention)
	}
	short, cancel := context.WithTimeout(c.Ctx, 4*time.Second)
	defer cancel()
	got, _, err := c.Poll(short, ReceiveOf("T", "G"))
	CheckStatus(t, err, got, pb.Code_ILLEGAL_POLLING_TIME)
	for _, settings := range []*pb.Settings{{}, Publishing("a b"), Subscribing("G", "T", "||"), Subscribing("Missing", "T", "*")} {
		if _, _, err := c.TrySettings(settings); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%v: %v", settings, err)
		}
	}
}

func TestGRPCEmptyPollEndsBeforeItsDeadline(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC())
		b.AddTopic("T", "", 1)
		c := b.DialGRPC("c")
		settings := Subscribing("G", "T", "*")
		settings.RequestTimeout = durationpb.New(2 * time.Minute)
		c.Settings(settings)
		r := ReceiveOf("T", "G")
		r.LongPollingTimeout = nil
		ctx, cancel := context.WithTimeout(c.Ctx, time.Minute)
		defer cancel()
		began := time.Now()
		got, _, err := c.Poll(ctx, r)
		if CheckStatus(t, err, got, pb.Code_MESSAGE_NOT_FOUND); time.Since(began) < 5*time.Second || time.Since(began) >= 20*time.Second {
			t.Errorf("the poll took %v", time.Since(began))
		}
	})
}

// A push consumer waits for its open receives when it stops.
func TestGRPCPushConsumerPollsBrieflyInDevelopmentMode(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		isDev, isPush bool
		want          string
	}{
		{true, true, "OK after 500ms"},
		{true, false, "MESSAGE_NOT_FOUND after 20s"},
		{false, true, "MESSAGE_NOT_FOUND after 20s"},
	} {
		InVirtualTime(t, func(t *testing.T) {
			b := Start(t, WithGRPC(), With(fmt.Sprint("peregrine.dev=", c.isDev)))
			b.AddTopic("T", "", 1)
			client, r := b.DialGRPC("c"), ReceiveOf("T", "G")
			client.Settings(Subscribing("G", "T", "*"))
			r.AutoRenew = c.isPush
			began := time.Now()
			status, _, err := client.Poll(context.WithoutCancel(client.Ctx), r)
			testutil.Equal(t, "the error of the receive", err, nil)
			testutil.Equal(t, fmt.Sprint(c), fmt.Sprint(status.GetCode(), " after ", time.Since(began).Truncate(time.Second/2)), c.want)
		})
	}
}

func TestGRPCRetriesAndDeadLetters(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 4)
	b.UpdateGroup(`{"groupName":"G","retryMaxTimes":1}`)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "Aa"}
	tag := func(tag string) func(*pb.SystemProperties) { return func(p *pb.SystemProperties) { p.Tag = &tag } }
	c.Send(NewMessage("T", "same hash", tag("BB")), NewMessage("T", "m", tag("Aa")))
	m := c.ExpectIDs(r, "m#1")[0]

	// A held poll gets the retry, and a suspended attempt is not counted.
	held, suspend := b.Hold(c, r), ChangeOf("G", m, 50*time.Millisecond)
	suspend.Suspend = new(true)
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, suspend)
	retried := <-held
	if IDs(retried) != "m#1" || retried[0].Topic.Name != "T" {
		t.Fatalf("retry %v", retried)
	}
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", retried[0], 0))
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", c.ExpectIDs(r, "m#2")[0], 0))

	held = b.Hold(c, r) // moves the message when it is next popped
	testutil.Eventually(t, "the dead letter", func() bool { return b.Stats().Pops.DeadLettered == 1 })
	c.Send(NewMessage("T", "forwarded", tag("Aa")))
	m = (<-held)[0]
	forward := &pb.ForwardMessageToDeadLetterQueueRequest{Group: Named("G"), Topic: Named("T"),
		ReceiptHandle: *m.SystemProperties.ReceiptHandle}
	for range 2 { // as after a lost response
		Expect(c, pb.Code_OK, c.ForwardMessageToDeadLetterQueue, forward)
	}
	if n := b.Stats().Pops.DeadLettered; n != 2 {
		t.Errorf("%d dead letters", n)
	}
	if dead := c.Receive(ReceiveOf("%DLQ%G", "G"), 2); string(dead[0].Body) != "m" || string(dead[1].Body) != "forwarded" {
		t.Errorf("dead letters %v", dead)
	}
}

func TestGRPCForgedAndStaleHandlesChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
	c.Send(NewMessage("T", "a"), NewMessage("T", "b"))
	got := c.ExpectIDs(ReceiveOf("T", "G"), "a#1 b#1")
	with := func(handle string) *pb.Message {
		return &pb.Message{Topic: Named("T"), SystemProperties: &pb.SystemProperties{ReceiptHandle: &handle}}
	}
	current := with(Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", got[0], 2*time.Hour)).ReceiptHandle)
	invalid := []*pb.Message{got[0], with(""), with("x"), with(strings.Repeat("x ", 100))}
	for i, value := range map[int]string{1: "1", 2: "99999999", 4: "1", 6: "7", 7: "99"} {
		fields := strings.Fields(*current.SystemProperties.ReceiptHandle)
		fields[i] = value
		invalid = append(invalid, with(strings.Join(fields, " ")))
	}
	wrote := b.MessageBytes()
	for _, m := range invalid {
		Expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.AckMessage, AckOf("G", m), "receipt_handle")
		Expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, ChangeOf("G", m, 0))

		// The SDKs would repeat a refused move for ever, so it fails only for a malformed handle.
		handle := *m.SystemProperties.ReceiptHandle
		want := pb.Code_INVALID_RECEIPT_HANDLE
		if strings.Contains(handle, " test ") {
			want = pb.Code_OK
		}
		Expect(c, want, c.ForwardMessageToDeadLetterQueue,
			&pb.ForwardMessageToDeadLetterQueueRequest{Group: Named("G"), Topic: Named("T"), ReceiptHandle: handle})
	}
	// The SDKs give up after INVALID_RECEIPT_HANDLE, but the other broker may only be restarting.
	foreign := with(strings.Replace(*current.SystemProperties.ReceiptHandle, " test ", " other ", 1))
	Expect(c, pb.Code_INTERNAL_SERVER_ERROR, c.AckMessage, AckOf("G", foreign))
	Expect(c, pb.Code_INTERNAL_SERVER_ERROR, c.ChangeInvisibleDuration, ChangeOf("G", foreign, 0))
	Expect(c, pb.Code_ILLEGAL_INVISIBLE_TIME, c.ChangeInvisibleDuration, ChangeOf("G", current, 13*time.Hour))
	if b.MessageBytes() != wrote || b.Stats().Pops.InFlight != 2 {
		t.Errorf("%d bytes were written; %+v", b.MessageBytes()-wrote, b.Stats().Pops)
	}
	var results []pb.Code
	for _, e := range Expect(c, pb.Code_MULTIPLE_RESULTS, c.AckMessage, AckOf("G", with("x"), current, got[0], got[1])).Entries {
		results = append(results, e.Status.Code)
	}
	if fmt.Sprint(results) != "[INVALID_RECEIPT_HANDLE OK INVALID_RECEIPT_HANDLE OK]" || b.Stats().Pops.InFlight != 0 {
		t.Errorf("results %v; %+v", results, b.Stats().Pops)
	}
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", current))
	Expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, ChangeOf("G", current, 0))
}

func TestGRPCRepeatedAttemptGetsTheSameFIFOMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "FIFO", 8)
	b.UpdateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	r.AutoRenew, r.AttemptId = true, new("lost")
	c.Send(NewMessage("T", "1", InGroup("g")))
	c.ExpectIDs(r, "1#1")
	c.Send(NewMessage("T", "2", InGroup("g")))
	others := make(chan []*pb.Message, 8)
	for i := range cap(others) {
		other := ReceiveOf("T", "G")
		other.AttemptId = new(fmt.Sprint(i))
		held := b.Hold(c, other)
		go func() { others <- <-held }()
	}
	var last []*pb.Message
	for range 20 {
		last = c.ExpectIDs(r, "1#1")
	}
	if len(others) > 0 {
		t.Fatalf("another poll got %v", <-others)
	}
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", last...))
	if next := <-others; IDs(next) != "2#1" {
		t.Errorf("next: %v", next)
	}
}

func TestGRPCDepartedConsumersTakeNoMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	r := ReceiveOf("T", "G")
	r.AutoRenew = true
	closed, killed, other := b.DialGRPC("closed"), b.DialGRPC("killed"), b.DialGRPC("other")
	other.Send(NewMessage("T", "held"))
	closed.ExpectIDs(r, "held#1")
	polls := []<-chan []*pb.Message{b.Hold(closed, r), b.Hold(killed, r)}
	killed.Conn.Close()
	testutil.Eventually(t, "the killed poll ends", func() bool { return b.Stats().Pops.Held == 1 })
	Expect(closed, pb.Code_OK, closed.NotifyClientTermination, &pb.NotifyClientTerminationRequest{Group: Named("G")})
	if got := other.Receive(r, 1); got[0].SystemProperties.MessageId != "held" || len(<-polls[0])+len(<-polls[1]) > 0 {
		t.Errorf("received %v", got)
	}
	other.Send(NewMessage("T", "new"))
	other.ExpectIDs(r, "new#1")
}

func TestGRPCOrderedPushConsumerGetsOneQueuePerPoll(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "FIFO", 2)
	for queue, id := range []string{"a", "b"} {
		b.Admin.MustSend(SendHeader("T", int32(queue), "UNIQ_KEY\x01"+id+"\x02"), []byte(id))
		b.Admin.Drain("T", int32(queue), 0, 1)
	}
	b.UpdateGroup(`{"groupName":"Push","consumeMessageOrderly":true}`)
	b.UpdateGroup(`{"groupName":"Simple","consumeMessageOrderly":true}`)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "Simple")
	r.MessageQueue.Id = 1
	c.Receive(r, 2)
	r.Group, r.AutoRenew = Named("Push"), true
	c.ExpectIDs(r, "b#1")
	r.MessageQueue.Id = 0
	c.ExpectIDs(r, "a#1")
}

func TestGRPCWarnsOnceOfAnUnorderedGroupOnAFIFOTopic(t *testing.T) {
	t.Parallel()
	var log testutil.Log
	b := Start(t, WithGRPC(), WithOptions(broker.Options{Logger: log.Logger()}))
	b.AddTopic("T", "FIFO", 1)
	b.UpdateGroup(`{"groupName":"Orderly","consumeMessageOrderly":true}`)
	b.UpdateGroup(`{"groupName":"G"}`)
	c := b.DialGRPC("c")
	for _, group := range []string{"Orderly", "G", "G"} {
		c.Send(NewMessage("T", "m", InGroup("g")))
		r := ReceiveOf("T", group)
		r.BatchSize = 1
		c.Receive(r, 1)
	}
	if log.Count("consumed out of order") != 1 || log.Count("-g G -o true") != 1 {
		t.Error(log.String())
	}
}
