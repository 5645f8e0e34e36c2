package broker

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

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// ids lists messages as id#attempt.
func ids(messages []*pb.Message) string {
	var list []string
	for _, m := range messages {
		list = append(list, fmt.Sprintf("%s#%d", m.SystemProperties.MessageId, m.SystemProperties.GetDeliveryAttempt()))
	}
	return strings.Join(list, " ")
}

func (c *grpcClient) expectIDs(r *pb.ReceiveMessageRequest, want string) []*pb.Message {
	c.t.Helper()
	got := c.receive(r, strings.Count(want, "#"))
	if ids(got) != want {
		c.t.Fatalf("received %s, want %s", ids(got), want)
	}
	return got
}

// hold starts a poll and waits until the broker holds it. The channel yields its messages.
func (b *testBroker) hold(c *grpcClient, r *pb.ReceiveMessageRequest) <-chan []*pb.Message {
	b.t.Helper()
	before, result := b.pops.Stats().Held, make(chan []*pb.Message, 1)
	go func() {
		_, messages, _ := c.poll(c.ctx, r)
		result <- messages
	}()
	testutil.Eventually(b.t, "the poll is held", func() bool { return b.pops.Stats().Held > before })
	return result
}

func TestGRPCReceivesRemotingMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	h := sendHeader("T", 0, "UNIQ_KEY\x01id\x02TAGS\x01A\x02KEYS\x01k1  k2\x02WAIT\x01true\x02__SHARDINGKEY\x01g\x02bad\xff\x01\xfe\x02")
	h.BornTimestamp = -1 << 62
	b.admin.mustSend(h, []byte("body"))
	got := c.receive(receiveOf("T", "G"), 1)[0]
	p := got.SystemProperties
	want := &pb.Message{Topic: named("T"), Body: []byte("body"),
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
		h := sendHeader("T", 0, "")
		h.SysFlag = message.SysFlagCompressed | row.codec
		b.admin.mustSend(h, row.stored)
		m := c.receive(receiveOf("T", "G"), 1)[0]
		if p := m.SystemProperties; !bytes.Equal(m.Body, row.want) || (p.BodyEncoding == pb.Encoding_GZIP) != (i >= 4) ||
			p.BodyDigest.Checksum != fmt.Sprintf("%X", md5.Sum(row.want)) {
			t.Errorf("row %d: %d bytes, %v", i, len(m.Body), p)
		}
	}
}

func TestGRPCRejectsInvalidReceives(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("autoCreateSubscriptionGroup=false"))
	b.addTopic("T", "", 1)
	b.updateGroup(`{"groupName":"G"}`)
	b.updateGroup(`{"groupName":"Disabled","consumeEnable":false}`)
	c := b.dialGRPC("c")
	type r = pb.ReceiveMessageRequest
	for _, row := range []struct {
		code    pb.Code
		mention string
		change  func(*r)
	}{
		{40002, "topic", func(r *r) { r.MessageQueue = nil }},
		{40402, "updateTopic", func(r *r) { r.MessageQueue.Topic = named("Missing") }},
		{40003, "group", func(r *r) { r.Group = named("CID_RMQ_SYS_x") }},
		{40403, "updateSubGroup", func(r *r) { r.Group = named("Missing") }},
		{40300, "Disabled", func(r *r) { r.Group = named("Disabled") }},
		{40011, "invisible_duration", func(r *r) { r.InvisibleDuration = durationpb.New(9 * time.Second) }},
		{40011, "invisible_duration", func(r *r) { r.InvisibleDuration = durationpb.New(13 * time.Hour) }},
		{40000, "batch_size", func(r *r) { r.BatchSize = -1 }},
		{40010, "filter_expression", func(r *r) { r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "||"} }},
		{40010, "filter_expression", func(r *r) { r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "a >"} }},
	} {
		request := receiveOf("T", "G")
		row.change(request)
		got, _, err := c.poll(c.ctx, request)
		checkStatus(t, fmt.Sprint(request, err), got, row.code, row.mention)
	}
	short, cancel := context.WithTimeout(c.ctx, 4*time.Second)
	defer cancel()
	got, _, err := c.poll(short, receiveOf("T", "G"))
	checkStatus(t, err, got, pb.Code_ILLEGAL_POLLING_TIME)
	for _, settings := range []*pb.Settings{{}, publishing("a b"), subscribing("G", "T", "||"), subscribing("Missing", "T", "*")} {
		if _, _, err := c.trySettings(settings); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%v: %v", settings, err)
		}
	}
}

func TestGRPCEmptyPollEndsBeforeItsDeadline(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	settings := subscribing("G", "T", "*")
	settings.RequestTimeout = durationpb.New(2 * time.Minute)
	c.settings(settings)
	r := receiveOf("T", "G")
	r.LongPollingTimeout = nil
	ctx, cancel := context.WithTimeout(c.ctx, time.Minute)
	defer cancel()
	began := time.Now()
	got, _, err := c.poll(ctx, r)
	if checkStatus(t, err, got, pb.Code_MESSAGE_NOT_FOUND); time.Since(began) < 5*time.Second || time.Since(began) >= 20*time.Second {
		t.Errorf("the poll took %v", time.Since(began))
	}
}

func TestGRPCRetriesAndDeadLetters(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 4)
	b.updateGroup(`{"groupName":"G","retryMaxTimes":1}`)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: "Aa"}
	tag := func(tag string) func(*pb.SystemProperties) { return func(p *pb.SystemProperties) { p.Tag = &tag } }
	c.send(newMessage("T", "same hash", tag("BB")), newMessage("T", "m", tag("Aa")))
	m := c.expectIDs(r, "m#1")[0]

	// A held poll gets the retry, and a suspended attempt is not counted.
	held, suspend := b.hold(c, r), changeOf("G", m, 50*time.Millisecond)
	suspend.Suspend = new(true)
	expect(c, pb.Code_OK, c.ChangeInvisibleDuration, suspend)
	retried := <-held
	if ids(retried) != "m#1" || retried[0].Topic.Name != "T" {
		t.Fatalf("retry %v", retried)
	}
	expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", retried[0], 0))
	expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", c.expectIDs(r, "m#2")[0], 0))

	held = b.hold(c, r) // moves the message when it is next popped
	testutil.Eventually(t, "the dead letter", func() bool { return b.pops.Stats().DeadLettered == 1 })
	c.send(newMessage("T", "forwarded", tag("Aa")))
	m = (<-held)[0]
	forward := &pb.ForwardMessageToDeadLetterQueueRequest{Group: named("G"), Topic: named("T"),
		ReceiptHandle: *m.SystemProperties.ReceiptHandle}
	for range 2 { // as after a lost response
		expect(c, pb.Code_OK, c.ForwardMessageToDeadLetterQueue, forward)
	}
	if n := b.pops.Stats().DeadLettered; n != 2 {
		t.Errorf("%d dead letters", n)
	}
	if dead := c.receive(receiveOf("%DLQ%G", "G"), 2); string(dead[0].Body) != "m" || string(dead[1].Body) != "forwarded" {
		t.Errorf("dead letters %v", dead)
	}
}

func TestGRPCForgedAndStaleHandlesChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	c.send(newMessage("T", "a"), newMessage("T", "b"))
	got := c.expectIDs(receiveOf("T", "G"), "a#1 b#1")
	with := func(handle string) *pb.Message {
		return &pb.Message{Topic: named("T"), SystemProperties: &pb.SystemProperties{ReceiptHandle: &handle}}
	}
	current := with(expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", got[0], 2*time.Hour)).ReceiptHandle)
	invalid := []*pb.Message{got[0], with(""), with("x"), with(strings.Repeat("1 ", 100))}
	for i, value := range map[int]string{1: "1", 2: "99999999", 4: "1", 5: "other", 6: "7", 7: "99"} {
		fields := strings.Fields(*current.SystemProperties.ReceiptHandle)
		fields[i] = value
		invalid = append(invalid, with(strings.Join(fields, " ")))
	}
	wrote := b.messageBytes()
	for _, m := range invalid {
		expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.AckMessage, ackOf("G", m), "receipt_handle")
		expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, changeOf("G", m, 0))

		// The SDKs would repeat a refused move for ever, so it fails only for a malformed handle.
		handle := *m.SystemProperties.ReceiptHandle
		want := pb.Code_INVALID_RECEIPT_HANDLE
		if strings.Contains(handle, " test ") {
			want = pb.Code_OK
		}
		expect(c, want, c.ForwardMessageToDeadLetterQueue,
			&pb.ForwardMessageToDeadLetterQueueRequest{Group: named("G"), Topic: named("T"), ReceiptHandle: handle})
	}
	expect(c, pb.Code_ILLEGAL_INVISIBLE_TIME, c.ChangeInvisibleDuration, changeOf("G", current, 13*time.Hour))
	if b.messageBytes() != wrote || b.pops.Stats().InFlight != 2 {
		t.Errorf("%d bytes were written; %+v", b.messageBytes()-wrote, b.pops.Stats())
	}
	var results []pb.Code
	for _, e := range expect(c, pb.Code_MULTIPLE_RESULTS, c.AckMessage, ackOf("G", with("x"), current, got[0], got[1])).Entries {
		results = append(results, e.Status.Code)
	}
	if fmt.Sprint(results) != "[INVALID_RECEIPT_HANDLE OK INVALID_RECEIPT_HANDLE OK]" || b.pops.Stats().InFlight != 0 {
		t.Errorf("results %v; %+v", results, b.pops.Stats())
	}
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", current))
	expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.ChangeInvisibleDuration, changeOf("G", current, 0))
}

func TestGRPCRepeatedAttemptGetsTheSameFIFOMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "FIFO", 8)
	b.updateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	r.AutoRenew, r.AttemptId = true, new("lost")
	c.send(newMessage("T", "1", inGroup("g")))
	c.expectIDs(r, "1#1")
	c.send(newMessage("T", "2", inGroup("g")))
	others := make(chan []*pb.Message, 8)
	for i := range cap(others) {
		other := receiveOf("T", "G")
		other.AttemptId = new(fmt.Sprint(i))
		held := b.hold(c, other)
		go func() { others <- <-held }()
	}
	var last []*pb.Message
	for range 20 {
		last = c.expectIDs(r, "1#1")
	}
	if len(others) > 0 {
		t.Fatalf("another poll got %v", <-others)
	}
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", last...))
	if next := <-others; ids(next) != "2#1" {
		t.Errorf("next: %v", next)
	}
}

func TestGRPCDepartedConsumersTakeNoMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	r := receiveOf("T", "G")
	r.AutoRenew = true
	closed, killed, other := b.dialGRPC("closed"), b.dialGRPC("killed"), b.dialGRPC("other")
	other.send(newMessage("T", "held"))
	closed.expectIDs(r, "held#1")
	polls := []<-chan []*pb.Message{b.hold(closed, r), b.hold(killed, r)}
	killed.conn.Close()
	testutil.Eventually(t, "the killed poll ends", func() bool { return b.pops.Stats().Held == 1 })
	expect(closed, pb.Code_OK, closed.NotifyClientTermination, &pb.NotifyClientTerminationRequest{Group: named("G")})
	if got := other.receive(r, 1); got[0].SystemProperties.MessageId != "held" || len(<-polls[0])+len(<-polls[1]) > 0 {
		t.Errorf("received %v", got)
	}
	other.send(newMessage("T", "new"))
	other.expectIDs(r, "new#1")
}

func TestGRPCConsumersContinueAfterARestart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk))
	b.addTopic("T", "", 1)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	stream, _ := c.settings(subscribing("G", "T", "*"))
	c.send(newMessage("T", "a"), newMessage("T", "b"))
	got := c.expectIDs(r, "a#1 b#1")
	b.hold(c, r)
	if !b.stop() {
		t.Error("open streams made the shutdown unclean")
	}
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("Telemetry ended with %v", err)
	}
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.dialGRPC("c") // sends no settings
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", got[0]))
	expect(c, pb.Code_OK, c.ChangeInvisibleDuration, changeOf("G", got[1], 0))
	c.expectIDs(r, "b#2")
	expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{Group: named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	if members := b.clients.ConsumerIDs("G"); fmt.Sprint(members) != "[c]" {
		t.Errorf("members %v", members)
	}
}

func TestGRPCConsumersShowInAdminTools(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	b.updateGroup(`{"groupName":"Own","retryMaxTimes":2,"consumeMessageOrderly":true,` +
		`"groupRetryPolicy":{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":100,"max":900,"multiplier":3}}}`)
	c := b.dialGRPC("c")
	_, own := c.settings(subscribing("Own", "T", "*"))
	if e := own.BackoffPolicy.GetExponentialBackoff(); own.BackoffPolicy.MaxAttempts != 3 || !own.GetSubscription().GetFifo() ||
		e.GetMultiplier() != 3 || e.Max.AsDuration() != 900*time.Millisecond {
		t.Errorf("settings %v", own)
	}
	stream, usual := c.settings(subscribing("G", "T", "A || B"))
	if next := usual.BackoffPolicy.GetCustomizedBackoff().GetNext(); usual.BackoffPolicy.MaxAttempts != 17 || len(next) != 18 ||
		next[17].AsDuration() != 2*time.Hour || usual.GetSubscription().GetReceiveBatchSize() != 32 || b.groups.Find("G") == nil {
		t.Errorf("settings %v", usual)
	}
	if left := b.clients.ConsumerIDs("Own"); left != nil {
		t.Errorf("the former group still has %v", left)
	}
	done := make(chan error, 1)
	go func() {
		for {
			command, err := stream.Recv()
			if err != nil {
				done <- err
				return
			}
			result := &pb.TelemetryCommand{Status: &pb.Status{Code: pb.Code_OK}, Command: &pb.TelemetryCommand_ThreadStackTrace{
				ThreadStackTrace: &pb.ThreadStackTrace{Nonce: command.GetPrintThreadStackTraceCommand().GetNonce(),
					ThreadStackTrace: new("stack")}}}
			if v := command.GetVerifyMessageCommand(); string(v.GetMessage().GetBody()) == "m" {
				result.Command = &pb.TelemetryCommand_VerifyMessageResult{VerifyMessageResult: &pb.VerifyMessageResult{Nonce: v.Nonce}}
			}
			_ = stream.Send(result)
			if result.GetVerifyMessageResult() != nil {
				_ = stream.CloseSend()
			}
		}
	}()
	c.send(newMessage("T", "m"))
	for _, row := range []struct {
		code   wire.RequestCode
		header any
		want   string
	}{
		{wire.RequestGetConsumerConnectionList, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, `"consumeType":"CONSUME_PASSIVELY"`},
		{wire.RequestGetConsumerRunningInfo, wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "G", ClientID: "c"},
			`"subString":"A || B"`},
		{wire.RequestGetConsumerRunningInfo, wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "G", ClientID: "c",
			JstackEnable: true},
			`"jstack":"stack"`},
		{wire.RequestConsumeMessageDirectly, wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "G", ClientID: "c",
			MsgID: string(message.AppendOffsetMsgID(nil, b.storeHost, message.PhyOffset(b.offsetOf("T", 0, 0))))}, "CR_SUCCESS"},
	} {
		if cmd := b.admin.call(row.code, row.header, nil); !strings.Contains(string(cmd.Body), row.want) {
			t.Fatalf("code %d: %s %s", row.code, cmd.Remark, cmd.Body)
		}
	}
	if err := <-done; err != io.EOF {
		t.Errorf("after the client closed its side: %v", err)
	}
}

func TestGRPCOrderedPushConsumerGetsOneQueuePerPoll(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "FIFO", 2)
	for queue, id := range []string{"a", "b"} {
		b.admin.mustSend(sendHeader("T", int32(queue), "UNIQ_KEY\x01"+id+"\x02"), []byte(id))
		b.admin.drain("T", int32(queue), 0, 1)
	}
	b.updateGroup(`{"groupName":"Push","consumeMessageOrderly":true}`)
	b.updateGroup(`{"groupName":"Simple","consumeMessageOrderly":true}`)
	c, r := b.dialGRPC("c"), receiveOf("T", "Simple")
	r.MessageQueue.Id = 1
	c.receive(r, 2)
	r.Group, r.AutoRenew = named("Push"), true
	c.expectIDs(r, "b#1")
	r.MessageQueue.Id = 0
	c.expectIDs(r, "a#1")
}

func TestGRPCWarnsOnceOfAnUnorderedGroupOnAFIFOTopic(t *testing.T) {
	t.Parallel()
	var log testutil.Log
	b := Start(t, WithGRPC(), WithOptions(Options{Logger: log.Logger()}))
	b.addTopic("T", "FIFO", 1)
	b.updateGroup(`{"groupName":"Orderly","consumeMessageOrderly":true}`)
	c := b.dialGRPC("c")
	for _, group := range []string{"Orderly", "G", "G"} {
		c.send(newMessage("T", "m", inGroup("g")))
		r := receiveOf("T", group)
		r.BatchSize = 1
		c.receive(r, 1)
	}
	if log.Count("consumed out of order") != 1 || log.Count("-g G -o true") != 1 {
		t.Error(log.String())
	}
}
