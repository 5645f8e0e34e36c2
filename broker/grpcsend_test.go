package broker

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
)

// The calls of the EventHorizon .NET demo, which reaches the broker through a port mapping.
func TestGRPCDotNetDemo(t *testing.T) {
	t.Parallel()
	const topic, id = "eventhorizon-test-topic", "0123456789abcdef0123456789abcdef"
	b := Start(t, WithGRPC(), With("enableLmq=true", "enableMultiDispatch=true", "enablePropertyFilter=true", "recallMessageEnable=true"))
	c := b.dialGRPC("demo")
	used := &pb.Endpoints{Scheme: pb.AddressScheme_DOMAIN_NAME, Addresses: []*pb.Address{{Host: "mapped.example", Port: 18081}}}
	query := &pb.QueryRouteRequest{Topic: named(topic), Endpoints: used}
	expect(c, pb.Code_TOPIC_NOT_FOUND, c.QueryRoute, query, "updateTopic -c DefaultCluster -t "+topic)

	b.admin.createTopic(topic, 8)
	b.addTopic("parent", "LITE", 8)
	b.updateGroup(`{"groupName":"lite","attributes":{"+lite.bind.topic":"parent"}}`)
	queues := expect(c, pb.Code_OK, c.QueryRoute, query).MessageQueues
	want := &pb.MessageQueue{Topic: named(topic), Id: 7, Permission: pb.Permission_READ_WRITE,
		Broker: &pb.Broker{Name: "test", Endpoints: used}, AcceptMessageTypes: []pb.MessageType{pb.MessageType_NORMAL}}
	if len(queues) != 8 || !proto.Equal(queues[7], want) {
		t.Fatalf("route %v", queues)
	}
	stream, settings := c.settings(publishing(topic))
	if p := settings.GetPublishing(); p.MaxBodySize != 4<<20 || !p.ValidateMessageType || settings.Metric == nil || settings.Metric.On ||
		settings.BackoffPolicy.MaxAttempts != 3 ||
		settings.BackoffPolicy.GetExponentialBackoff().Initial.AsDuration() != 10*time.Millisecond {
		t.Errorf("settings %v", settings)
	}
	if err := stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: publishing(topic)}}); err != nil {
		t.Fatal(err)
	}
	if e := c.send(newMessage(topic, id)); len(e) != 1 || e[0].MessageId != id || e[0].TransactionId != id ||
		e[0].Status.Code != pb.Code_OK {
		t.Errorf("entries %v", e)
	}
	expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{ClientType: pb.ClientType_PRODUCER})
	listed := b.admin.call(wire.RequestGetProducerConnectionList, &wire.ProducerGroupRequestHeader{ProducerGroup: topic}, nil)
	if !strings.Contains(string(listed.Body), `"clientId":"demo","language":"DOTNET"`) {
		t.Errorf("producers: %s %s", listed.Remark, listed.Body)
	}
	if again, err := stream.Recv(); again.GetSettings() == nil {
		t.Errorf("second settings: %v, %v", again, err)
	}
	expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	if _, known := b.clients.Producers(topic); known {
		t.Error("the producer is still registered")
	}

	// Its simple consumer names a new group and no polling time.
	c = b.dialGRPC("consumer")
	assigned := expect(c, pb.Code_OK, c.QueryAssignment,
		&pb.QueryAssignmentRequest{Topic: named(topic), Group: named("G"), Endpoints: used})
	r := receiveOf(topic, "G")
	if r.MessageQueue, r.LongPollingTimeout = assigned.Assignments[0].MessageQueue, nil; len(assigned.Assignments) != 1 ||
		r.MessageQueue.Id != -1 || !proto.Equal(r.MessageQueue.Broker.Endpoints, used) {
		t.Errorf("assignments %v", assigned)
	}
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", c.receive(r, 1)...))
	expect(c, pb.Code_ILLEGAL_TOPIC, c.SyncLiteSubscription, &pb.SyncLiteSubscriptionRequest{})
	if _, err := c.QueryOffset(c.ctx, &pb.QueryOffsetRequest{}); status.Code(err) != codes.Unimplemented {
		t.Errorf("QueryOffset: %v", err)
	}
}

func TestGRPCPortServesTLSAndProxies(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(Options{TLS: tlstest.Server(t)}))
	b.addTopic("T", "", 1)
	secure := rpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}))
	proxied := rpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err == nil {
			_, err = io.WriteString(conn, "PROXY TCP4 192.0.2.9 192.0.2.1 7 8081\r\n")
		}
		return conn, err
	})
	for i, options := range [][]rpc.DialOption{{}, {secure}, {proxied}, {secure, proxied}} {
		c := b.dialGRPC("c", options...)
		c.send(newMessage("T", fmt.Sprint(i)))
		if host := c.receive(receiveOf("T", "G"), 1)[0].SystemProperties.BornHost; (host == "192.0.2.9:7") != (i >= 2) {
			t.Errorf("client %d: born host %s", i, host)
		}
	}
}

func TestGRPCRoutesFollowPermissionsAndTypes(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	c := b.dialGRPC("c")
	b.updateGroup(`{"groupName":"Ordered","consumeMessageOrderly":true}`)
	for _, row := range []struct {
		read, write, perm int32
		route, assigned   string
	}{
		{3, 1, 6, "[0 READ 1 READ 2 READ_WRITE]", "[0 READ_WRITE 1 READ_WRITE 2 READ_WRITE]"},
		{1, 2, 6, "[0 WRITE 1 READ_WRITE]", "[0 READ_WRITE]"},
		{1, 1, 4, "[0 READ]", "[0 READ]"},
		{1, 1, 2, "[0 WRITE]", ""},
		{2, 1, 0, "[0 NONE 1 NONE]", ""},
	} {
		b.updateTopic(wire.TopicConfig{TopicName: "T", ReadQueueNums: row.read, WriteQueueNums: row.write, Perm: row.perm}, "MIXED")
		var route, assigned []any
		for _, q := range expect(c, pb.Code_OK, c.QueryRoute, &pb.QueryRouteRequest{Topic: named("T")}).MessageQueues {
			a := q.Broker.Endpoints.Addresses[0]
			if route = append(route, q.Id, q.Permission); len(q.AcceptMessageTypes) != 4 || fmt.Sprint(a.Host, ":", a.Port) != b.grpcAddr {
				t.Errorf("queue %v", q)
			}
		}
		want := map[bool]pb.Code{true: pb.Code_OK, false: pb.Code_FORBIDDEN}
		query := &pb.QueryAssignmentRequest{Topic: named("T"), Group: named("Ordered")}
		for _, a := range expect(c, want[row.assigned != ""], c.QueryAssignment, query).Assignments {
			assigned = append(assigned, a.MessageQueue.Id, a.MessageQueue.Permission)
		}
		if fmt.Sprint(route) != row.route || row.assigned != "" && fmt.Sprint(assigned) != row.assigned {
			t.Errorf("%+v: route %v, assigned %v", row, route, assigned)
		}
		expect(c, want[row.perm&2 != 0], c.SendMessage, sendOf(newMessage("T", "x")))
	}
}

func TestGRPCRejectsInvalidSendsAndStoresNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c := b.dialGRPC("c")
	many := map[string]string{}
	for i := range 129 {
		many[fmt.Sprint(i)] = "v"
	}
	type m = pb.Message
	type p = pb.SystemProperties
	for _, row := range []struct {
		code    pb.Code
		mention string
		change  func(*m, *p)
	}{
		{40016, "topic", func(m *m, _ *p) { m.Topic = named("Other") }},
		{41302, "body", func(m *m, _ *p) { m.Body = nil }},
		{41301, "maxMessageSize", func(m *m, _ *p) { m.Body = make([]byte, 4<<20+1) }},
		{43101, "user_properties", func(m *m, _ *p) { m.UserProperties = many }},
		{40007, "REAL_TOPIC", func(m *m, _ *p) { m.UserProperties = map[string]string{"REAL_TOPIC": "x"} }},
		{40007, "control", func(m *m, _ *p) { m.UserProperties = map[string]string{"k": "a\nb"} }},
		{40004, "tag", func(_ *m, p *p) { p.Tag = new("a|b") }},
		{40004, "tag", func(_ *m, p *p) { p.Tag = new(" ") }},
		{40005, "keys", func(_ *m, p *p) { p.Keys = []string{"a", " "} }},
		{43101, "16384", func(_ *m, p *p) { p.Keys = []string{strings.Repeat("k", 16385)} }},
		{40009, "message_id", func(m *m, _ *p) { m.SystemProperties = nil }},
		{40009, "message_id", func(_ *m, p *p) { p.MessageId = "a\x02DELAY\x011" }},
		{40012, "timerMaxDelaySec", func(_ *m, p *p) { p.DeliveryTimestamp = timestamppb.New(time.Now().Add(73 * time.Hour)) }},
		{40012, "delivery_timestamp", func(_ *m, p *p) { p.DeliveryTimestamp = &timestamppb.Timestamp{Seconds: 1 << 62} }},
		{40006, "message_group", func(_ *m, p *p) { p.MessageGroup = new(strings.Repeat("g", 64)) }},
		{40020, "lite_topic", func(_ *m, p *p) { p.LiteTopic = new("a%b") }},
		{40014, "LITE", func(_ *m, p *p) { p.LiteTopic = new("a") }},
		{40000, "orphaned", func(_ *m, p *p) { p.OrphanedTransactionRecoveryDuration = durationpb.New(2 * time.Hour) }},
		{40000, "born_host", func(_ *m, p *p) { p.BornHost = "h\x02TRAN_MSG\x01true" }},
		{40000, "trace_context", func(_ *m, p *p) { p.TraceContext = new("\x02DELAY\x011") }},
		{40014, "FIFO", func(_ *m, p *p) { p.MessageGroup = new("g") }},
		{40014, "DELAY", func(_ *m, p *p) { p.DeliveryTimestamp = timestamppb.Now() }},
		{40014, "TRANSACTION", func(_ *m, p *p) { asHalf(p) }},
		{40000, "properties", func(_ *m, p *p) { p.TraceContext = new(strings.Repeat("x", 33<<10)) }},
	} {
		bad := newMessage("T", "x")
		row.change(bad, bad.SystemProperties)
		expect(c, row.code, c.SendMessage, sendOf(newMessage("T", "valid"), bad), row.mention)
	}
	expect(c, pb.Code_MESSAGE_CORRUPTED, c.SendMessage, sendOf())
	for _, topic := range []string{"", "a b", "TBW102", "SCHEDULE_TOPIC_XXXX", "rmq_sys_x"} {
		expect(c, pb.Code_ILLEGAL_TOPIC, c.SendMessage, sendOf(newMessage(topic, "x")))
	}
	expect(c, pb.Code_MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, c.SendMessage, sendOf(newMessage("Missing", "x")), "updateTopic")
	anonymous := b.dialGRPC("")
	expect(anonymous, pb.Code_CLIENT_ID_REQUIRED, anonymous.SendMessage, sendOf(newMessage("T", "x")))
	if b.messageBytes() != 0 || b.topics.Find("Missing") != nil {
		t.Errorf("rejected sends wrote %d bytes", b.messageBytes())
	}
	largest := newMessage("T", "x")
	largest.Body = make([]byte, 4<<20)
	c.send(largest)
	if got := c.receive(receiveOf("T", "G"), 1)[0]; len(got.Body) != 4<<20 {
		t.Errorf("received %d bytes", len(got.Body))
	}
}

func TestGRPCMessagesReachRemotingConsumers(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("flushDiskType=SYNC_FLUSH"))
	b.addTopic("T", "MIXED", 8)
	c := b.dialGRPC("c")
	m := newMessage("T", "first", inGroup("b"), func(p *pb.SystemProperties) {
		p.Tag, p.Keys, p.TraceContext, p.BornHost, p.QueueId = new("A"), []string{"k1", "k2"}, new("trace"), "host", 1
		p.BornTimestamp = timestamppb.New(time.UnixMilli(1234))
	})
	m.UserProperties = map[string]string{"colour": "grün", "empty": "", message.PropertyShardingKey: "overridden"}
	entries := c.send(m, newMessage("T", "second", inGroup("b")), newMessage("T", "third", inGroup("order-1")))
	if len(entries) != 3 || entries[1].Offset != 1 || entries[2].MessageId != "third" || b.store.Flushed() != b.store.Wrote() {
		t.Fatalf("entries %v; flushed %d of %d", entries, b.store.Flushed(), b.store.Wrote())
	}
	// These are the queues that Apache RocketMQ's proxy chooses.
	if got := append(b.admin.drain("T", 5, 0, 2), b.admin.drain("T", 3, 0, 1)...); !slices.Equal(got,
		[]string{"first", "second", "third"}) {
		t.Errorf("pulled %q", got)
	}
	v := records(t, b.admin.pull(pullHeader("T", 5, 0, "A")).Body)[0]
	got := strings.FieldsFunc(strings.ReplaceAll(string(v.Properties), "\x01", "="), func(r rune) bool { return r == 2 })
	slices.Sort(got)
	const want = "BORN_TIMESTAMP=1234;CLUSTER=DefaultCluster;KEYS=k1 k2;MSG_REGION=DefaultRegion;PGROUP=T;RECONSUME_TIME=0;TAGS=A;" +
		"TRACE_CONTEXT=trace;TRACE_ON=true;UNIQ_KEY=first;__BORNHOST=host;__SHARDINGKEY=b;colour=grün"
	if strings.Join(got, ";") != want || v.BornTimestamp != 1234 {
		t.Errorf("properties %q, born %d", got, v.BornTimestamp)
	}
	for i := range 64 {
		c.send(newMessage("T", fmt.Sprint(i)))
	}
	testutil.Eventually(t, "messages without a group use other queues", func() bool {
		used := 0
		for id := range message.QueueID(8) {
			used += int(min(b.topics.Find("T").Queue(id).Max(), 1))
		}
		return used > 4
	})
}

func TestGRPCDelayedMessagesAndRecall(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("maxDelayTimeMills=0", "recallMessageEnable=true"))
	b.addTopic("T", "DELAY", 1)
	b.addTopic("Normal", "", 1)
	c := b.dialGRPC("c")
	at := func(due time.Time) func(*pb.SystemProperties) {
		return func(p *pb.SystemProperties) { p.DeliveryTimestamp = timestamppb.New(due) }
	}
	due := time.Now().Add(3 * time.Second).Truncate(time.Millisecond)
	entries := c.send(newMessage("T", "recalled", at(due)), newMessage("T", "kept", at(due)), newMessage("T", "past", at(time.Unix(1, 0))),
		newMessage("T", "tomorrow", at(due.Add(25*time.Hour))))
	recall := &pb.RecallMessageRequest{Topic: named("T"), RecallHandle: entries[0].RecallHandle}
	if id := expect(c, pb.Code_OK, c.RecallMessage, recall).MessageId; id != "recalled" || entries[2].RecallHandle != "" {
		t.Errorf("recalled %q; entries %v", id, entries)
	}
	expect(c, pb.Code_BAD_REQUEST, c.RecallMessage, &pb.RecallMessageRequest{Topic: named("T"), RecallHandle: "forged"}, "handle")
	expect(c, 40014, c.RecallMessage, &pb.RecallMessageRequest{Topic: named("Normal"), RecallHandle: entries[1].RecallHandle})
	got := c.receive(receiveOf("T", "G"), 2)
	if p := got[1].SystemProperties; p.MessageId != "kept" || p.MessageType != pb.MessageType_DELAY ||
		!p.DeliveryTimestamp.AsTime().Equal(due) || p.StoreTimestamp.AsTime().Before(due) {
		t.Errorf("received %v", got)
	}
}

func TestGRPCTransactions(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk))
	b.addTopic("T", "TRANSACTION", 1)
	c := b.dialGRPC("c")
	end := func(id string, resolution pb.TransactionResolution) *pb.EndTransactionRequest {
		return &pb.EndTransactionRequest{Topic: named("T"), MessageId: id, TransactionId: id, Resolution: resolution}
	}
	const commit, rollback = pb.TransactionResolution_COMMIT, pb.TransactionResolution_ROLLBACK
	for _, id := range []string{"committed", "rolled back", "after the restart", "checked"} {
		c.send(newMessage("T", id, asHalf))
	}
	expect(c, pb.Code_OK, c.EndTransaction, end("committed", commit))
	expect(c, pb.Code_OK, c.EndTransaction, end("rolled back", rollback))
	expect(c, pb.Code_OK, c.EndTransaction, end("checked", pb.TransactionResolution_TRANSACTION_RESOLUTION_UNSPECIFIED))
	expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end(" ", commit))

	b.stop()
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.dialGRPC("c")
	expect(c, pb.Code_OK, c.EndTransaction, end("after the restart", commit))
	for _, id := range []string{"committed", "rolled back", "after the restart", "forged"} {
		expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end(id, commit), "no open transaction")
	}

	b.stop()
	b = Start(t, WithGRPC(), OnDisk(disk), With("transactionCheckMax=100000"), With(quickChecks...))
	c = b.dialGRPC("another producer")
	stream, _ := c.settings(publishing("T"))
	command, err := stream.Recv()
	check := command.GetRecoverOrphanedTransactionCommand()
	if err != nil || check.GetTransactionId() != "checked" || check.Message.Topic.Name != "T" || string(check.Message.Body) != "checked" {
		t.Fatalf("check %v, %v", command, err)
	}
	answer := end("checked", commit)
	answer.Source = pb.TransactionSource_SOURCE_SERVER_CHECK
	expect(c, pb.Code_OK, c.EndTransaction, answer)
	got := c.receive(receiveOf("T", "G"), 3)
	if ids(got) != "committed#1 after the restart#1 checked#1" || got[0].SystemProperties.MessageType != pb.MessageType_TRANSACTION {
		t.Errorf("received %v", got)
	}
}

// EndTransaction names a transaction only by its id, so a promoted slave must learn the open ones
// from the log. Otherwise the producer's commit fails, and the message waits for a check.
func TestGRPCTransactionEndsOnAPromotedSlave(t *testing.T) {
	t.Parallel()
	old := Start(t, AsReplica(), WithEndpoint(anyGRPCPort))
	old.promote(1, 1)
	old.addTopic("T", "TRANSACTION", 1)
	next := Start(t, AsReplica(), WithEndpoint(anyGRPCPort))
	next.catchUp(2, old, 1, 1) // which may reopen it on other ports
	testutil.Eventually(t, "the SyncStateSet", func() bool { return old.Replication().Master.InSync == 2 })
	next.awaitSync()
	old.dialGRPC("c").send(newMessage("T", "open", asHalf))

	next.promote(2, 2)
	c := next.dialGRPC("c")
	expect(c, pb.Code_OK, c.EndTransaction, &pb.EndTransactionRequest{
		Topic: named("T"), MessageId: "open", TransactionId: "open", Resolution: pb.TransactionResolution_COMMIT,
	})
	if got := next.admin.drain("T", 0, 0, 1); !slices.Equal(got, []string{"open"}) {
		t.Errorf("delivered %q", got)
	}
}

func TestGRPCDelayedHalfMessageIsABadRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.addTopic("T", "TRANSACTION", 1)
	c := b.dialGRPC("c")
	expect(c, pb.Code_BAD_REQUEST, c.SendMessage, sendOf(newMessage("T", "m", asHalf, delayedBy(time.Hour))))
}
