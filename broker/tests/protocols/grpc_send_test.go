package protocols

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
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
)

func TestGRPCPortServesTLSAndProxies(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), WithOptions(broker.Options{TLS: tlstest.Server(t)}))
	b.AddTopic("T", "", 1)
	secure := rpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}))
	proxied := rpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err == nil {
			_, err = io.WriteString(conn, "PROXY TCP4 192.0.2.9 192.0.2.1 7 8081\r\n")
		}
		return conn, err
	})
	for i, options := range [][]rpc.DialOption{{}, {secure}, {proxied}, {secure, proxied}} {
		c := b.DialGRPC("c", options...)
		c.Send(NewMessage("T", fmt.Sprint(i)))
		if host := c.Receive(ReceiveOf("T", "G"), 1)[0].SystemProperties.BornHost; (host == "192.0.2.9:7") != (i >= 2) {
			t.Errorf("client %d: born host %s", i, host)
		}
	}
}

func TestGRPCRoutesFollowPermissionsAndTypes(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	c := b.DialGRPC("c")
	b.UpdateGroup(`{"groupName":"Ordered","consumeMessageOrderly":true}`)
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
		b.UpdateTopic(wire.TopicConfig{TopicName: "T", ReadQueueNums: row.read, WriteQueueNums: row.write, Perm: row.perm}, "MIXED")
		var route, assigned []any
		for _, q := range Expect(c, pb.Code_OK, c.QueryRoute, &pb.QueryRouteRequest{Topic: Named("T")}).MessageQueues {
			a := q.Broker.Endpoints.Addresses[0]
			if route = append(route, q.Id, q.Permission); len(q.AcceptMessageTypes) != 4 ||
				fmt.Sprint(a.Host, ":", a.Port) != b.GRPCTarget {
				t.Errorf("queue %v", q)
			}
		}
		want := map[bool]pb.Code{true: pb.Code_OK, false: pb.Code_FORBIDDEN}
		query := &pb.QueryAssignmentRequest{Topic: Named("T"), Group: Named("Ordered")}
		for _, a := range Expect(c, want[row.assigned != ""], c.QueryAssignment, query).Assignments {
			assigned = append(assigned, a.MessageQueue.Id, a.MessageQueue.Permission)
		}
		if fmt.Sprint(route) != row.route || row.assigned != "" && fmt.Sprint(assigned) != row.assigned {
			t.Errorf("%+v: route %v, assigned %v", row, route, assigned)
		}
		Expect(c, want[row.perm&2 != 0], c.SendMessage, SendOf(NewMessage("T", "x")))
	}
}

func TestGRPCRoutesFollowTheNameServersWritePermission(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	c := Start(t, InCluster(cluster, "a", AnyGRPCPort)).DialGRPC("c")
	for _, step := range []struct {
		code wire.RequestCode
		want pb.Permission
	}{{wire.RequestWipeWritePermOfBroker, pb.Permission_READ}, {wire.RequestAddWritePermOfBroker, pb.Permission_READ_WRITE}} {
		cluster.Namesrv.MustCall(step.code, wire.BrokerNameRequestHeader{BrokerName: "a"}, "")
		route := Expect(c, pb.Code_OK, c.QueryRoute, &pb.QueryRouteRequest{Topic: Named("T")})
		if got := route.MessageQueues[0].Permission; got != step.want {
			t.Errorf("after request %d the queue has %v", step.code, got)
		}
	}
}

func TestGRPCRejectsInvalidSendsAndStoresNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(LargeFiles))
	b.AddTopic("T", "", 1)
	c := b.DialGRPC("c")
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
		{40016, "topic", func(m *m, _ *p) { m.Topic = Named("Other") }},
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
		{40014, "TRANSACTION", func(_ *m, p *p) { AsHalf(p) }},
		{40000, "properties", func(_ *m, p *p) { p.TraceContext = new(strings.Repeat("x", 33<<10)) }},
	} {
		bad := NewMessage("T", "x")
		row.change(bad, bad.SystemProperties)
		Expect(c, row.code, c.SendMessage, SendOf(NewMessage("T", "valid"), bad), row.mention)
	}
	Expect(c, pb.Code_MESSAGE_CORRUPTED, c.SendMessage, SendOf())
	for _, topic := range []string{"", "a b", "TBW102", "SCHEDULE_TOPIC_XXXX", "rmq_sys_x"} {
		Expect(c, pb.Code_ILLEGAL_TOPIC, c.SendMessage, SendOf(NewMessage(topic, "x")))
	}
	Expect(c, pb.Code_MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, c.SendMessage, SendOf(NewMessage("Missing", "x")), "updateTopic")
	anonymous := b.DialGRPC("")
	Expect(anonymous, pb.Code_CLIENT_ID_REQUIRED, anonymous.SendMessage, SendOf(NewMessage("T", "x")))
	if b.MessageBytes() != 0 || b.Monitor().Topic("Missing") != nil {
		t.Errorf("rejected sends wrote %d bytes", b.MessageBytes())
	}
	largest := NewMessage("T", "x")
	largest.Body = make([]byte, 4<<20)
	c.Send(largest)
	if got := c.Receive(ReceiveOf("T", "G"), 1)[0]; len(got.Body) != 4<<20 {
		t.Errorf("received %d bytes", len(got.Body))
	}
}

func TestGRPCMessagesReachRemotingConsumers(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("flushDiskType=SYNC_FLUSH"))
	b.AddTopic("T", "MIXED", 8)
	c := b.DialGRPC("c")
	m := NewMessage("T", "first", InGroup("b"), func(p *pb.SystemProperties) {
		p.Tag, p.Keys, p.TraceContext, p.BornHost, p.QueueId = new("A"), []string{"k1", "k2"}, new("trace"), "host", 1
		p.BornTimestamp = timestamppb.New(time.UnixMilli(1234))
	})
	m.UserProperties = map[string]string{"colour": "grün", "empty": "", message.PropertyShardingKey: "overridden"}
	entries := c.Send(m, NewMessage("T", "second", InGroup("b")), NewMessage("T", "third", InGroup("order-1")))
	if len(entries) != 3 || entries[1].Offset != 1 || entries[2].MessageId != "third" || b.Store.Flushed() != b.Store.Wrote() {
		t.Fatalf("entries %v; flushed %d of %d", entries, b.Store.Flushed(), b.Store.Wrote())
	}
	// These are the queues that Apache RocketMQ's proxy chooses.
	if got := append(b.Admin.Drain("T", 5, 0, 2), b.Admin.Drain("T", 3, 0, 1)...); !slices.Equal(got,
		[]string{"first", "second", "third"}) {
		t.Errorf("pulled %q", got)
	}
	v := Records(t, b.Admin.Pull(PullHeader("T", 5, 0, "A")).Body)[0]
	got := strings.FieldsFunc(strings.ReplaceAll(string(v.Properties), "\x01", "="), func(r rune) bool { return r == 2 })
	slices.Sort(got)
	const want = "BORN_TIMESTAMP=1234;CLUSTER=DefaultCluster;KEYS=k1 k2;MSG_REGION=DefaultRegion;PGROUP=T;RECONSUME_TIME=0;TAGS=A;" +
		"TRACE_CONTEXT=trace;TRACE_ON=true;UNIQ_KEY=first;__BORNHOST=host;__SHARDINGKEY=b;colour=grün"
	if strings.Join(got, ";") != want || v.BornTimestamp != 1234 {
		t.Errorf("properties %q, born %d", got, v.BornTimestamp)
	}
	for i := range 64 {
		c.Send(NewMessage("T", fmt.Sprint(i)))
	}
	testutil.Eventually(t, "messages without a group use other queues", func() bool {
		used := 0
		for id := range message.QueueID(8) {
			used += int(min(b.Monitor().Topic("T").Queue(id).Max(), 1))
		}
		return used > 4
	})
}

func TestGRPCDelayedMessagesAndRecall(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("maxDelayTimeMills=0", "recallMessageEnable=true"))
	b.AddTopic("T", "DELAY", 1)
	b.AddTopic("Normal", "", 1)
	c := b.DialGRPC("c")
	at := func(due time.Time) func(*pb.SystemProperties) {
		return func(p *pb.SystemProperties) { p.DeliveryTimestamp = timestamppb.New(due) }
	}
	due := time.Now().Add(3 * time.Second).Truncate(time.Millisecond)
	entries := c.Send(NewMessage("T", "recalled", at(due)), NewMessage("T", "kept", at(due)), NewMessage("T", "past", at(time.Unix(1, 0))),
		NewMessage("T", "tomorrow", at(due.Add(25*time.Hour))))
	recall := &pb.RecallMessageRequest{Topic: Named("T"), RecallHandle: entries[0].RecallHandle}
	if id := Expect(c, pb.Code_OK, c.RecallMessage, recall).MessageId; id != "recalled" || entries[2].RecallHandle != "" {
		t.Errorf("recalled %q; entries %v", id, entries)
	}
	Expect(c, pb.Code_BAD_REQUEST, c.RecallMessage, &pb.RecallMessageRequest{Topic: Named("T"), RecallHandle: "forged"}, "handle")
	Expect(c, 40014, c.RecallMessage, &pb.RecallMessageRequest{Topic: Named("Normal"), RecallHandle: entries[1].RecallHandle})
	got := c.Receive(ReceiveOf("T", "G"), 2)
	if p := got[1].SystemProperties; p.MessageId != "kept" || p.MessageType != pb.MessageType_DELAY ||
		!p.DeliveryTimestamp.AsTime().Equal(due) || p.StoreTimestamp.AsTime().Before(due) {
		t.Errorf("received %v", got)
	}
}

func TestGRPCTransactions(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, WithGRPC(), OnDisk(disk))
	b.AddTopic("T", "TRANSACTION", 1)
	c := b.DialGRPC("c")
	end := func(id string, resolution pb.TransactionResolution) *pb.EndTransactionRequest {
		return &pb.EndTransactionRequest{Topic: Named("T"), MessageId: id, TransactionId: id, Resolution: resolution}
	}
	const commit, rollback = pb.TransactionResolution_COMMIT, pb.TransactionResolution_ROLLBACK
	for _, id := range []string{"committed", "rolled back", "after the restart", "checked"} {
		c.Send(NewMessage("T", id, AsHalf))
	}
	Expect(c, pb.Code_OK, c.EndTransaction, end("committed", commit))
	Expect(c, pb.Code_OK, c.EndTransaction, end("rolled back", rollback))
	Expect(c, pb.Code_OK, c.EndTransaction, end("checked", pb.TransactionResolution_TRANSACTION_RESOLUTION_UNSPECIFIED))
	Expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end(" ", commit))

	b.Shutdown()
	b = Start(t, WithGRPC(), OnDisk(disk))
	c = b.DialGRPC("c")
	Expect(c, pb.Code_OK, c.EndTransaction, end("after the restart", commit))
	Expect(c, pb.Code_OK, c.EndTransaction, end("committed", commit))
	Expect(c, pb.Code_OK, c.EndTransaction, end("after the restart", commit))
	Expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end("after the restart", rollback), "ended with a commit")
	Expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end("rolled back", commit))
	Expect(c, pb.Code_INVALID_TRANSACTION_ID, c.EndTransaction, end("forged", commit), "no transaction")

	b.Shutdown()
	b = Start(t, WithGRPC(), OnDisk(disk), With("transactionCheckMax=100000"), With(QuickChecks...))
	c = b.DialGRPC("another producer")
	stream, _ := c.Settings(Publishing("T"))
	command, err := stream.Recv()
	check := command.GetRecoverOrphanedTransactionCommand()
	if err != nil || check.GetTransactionId() != "checked" || check.Message.Topic.Name != "T" || string(check.Message.Body) != "checked" {
		t.Fatalf("check %v, %v", command, err)
	}
	answer := end("checked", commit)
	answer.Source = pb.TransactionSource_SOURCE_SERVER_CHECK
	Expect(c, pb.Code_OK, c.EndTransaction, answer)
	Expect(c, pb.Code_OK, c.EndTransaction, end("checked", commit)) // the slow producer's own
	got := c.Receive(ReceiveOf("T", "G"), 3)
	if IDs(got) != "committed#1 after the restart#1 checked#1" || got[0].SystemProperties.MessageType != pb.MessageType_TRANSACTION {
		t.Errorf("received %v", got)
	}
}

func TestGRPCDelayedHalfMessageIsABadRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "TRANSACTION", 1)
	c := b.DialGRPC("c")
	Expect(c, pb.Code_BAD_REQUEST, c.SendMessage, SendOf(NewMessage("T", "m", AsHalf, delayedBy(time.Hour))))
}
