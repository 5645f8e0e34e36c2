package services

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestSecretsAreInNoResponse(t *testing.T) {
	b := Start(t, With(`innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"inner-secret"}`), WithACL())
	reader := b.AddUser("reader", "Allow Cluster:DefaultCluster Get")
	for _, cmd := range []string{
		string(b.Admin.ExpectReply(0, wire.RequestGetBrokerConfig, nil, "").Body),
		string(reader.ExpectReply(0, wire.RequestAuthListUser, nil, "").Body),
		string(reader.ExpectReply(0, wire.RequestAuthGetUser, wire.UserRequestHeader{Username: "root"}, "").Body),
	} {
		if strings.Contains(cmd, "-secret") || !strings.Contains(cmd, "root") && !strings.Contains(cmd, "initAuthenticationUser=(hidden)") {
			t.Errorf("response: %s", cmd)
		}
	}
	got := string(b.As("inner").ExpectReply(0, wire.RequestAuthListUser, wire.ListUsersRequestHeader{Filter: "ead"}, "").Body)
	if want := `[{"password":"reader-secret","userStatus":"enable","userType":"Normal","username":"reader"}]`; got != want {
		t.Errorf("a Super user got %s", got)
	}
}

// %RETRY%G_T is the retry topic of the group G_T, and the older name for POP's retries of G on T.
func TestGroupsWithOneRetryTopicNameAreSeparate(t *testing.T) {
	b := Start(t, WithACL())
	popper, puller := b.AddUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub"), b.AddUser("puller", "Allow Group:G_T Sub")
	puller.MustSend(SendHeader("%RETRY%G_T", 0, ""), []byte("private"))
	puller.MustSend(SendHeader("%RETRY%G_T", 0, "ORIGIN_GROUP\x01G\x02"), []byte("forged"))
	b.Grant("puller", "Allow Topic:Other Pub,Sub")
	batch := SendHeader("Other", 0, "")
	batch.Batch = true // its properties are stored unchanged
	at := OffsetOf(t, puller.MustSend(batch, message.AppendBatchElement(nil, 0, []byte("sent back"), []byte("ORIGIN_GROUP\x01G\x02"))))
	puller.ExpectReply(0, wire.RequestConsumerSendMsgBack,
		wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: "G_T", DelayLevel: 1}, "")
	b.Admin.Drain("%RETRY%G_T", 0, 0, 3)
	popper.ExpectReply(wire.ResponsePullNotFound, wire.RequestPeekMessage,
		wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 32}, "")
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("a"))
	h := PopHeader("G", "T", 10_000)
	popper.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(popper.ExpectPop(h, "a")[0].Ack, 0), "")
	popper.ExpectPop(h, "a'")
	if n := len(Records(t, puller.Pull(PullAs("G_T", "%RETRY%G_T")).Body)); n != 3 {
		t.Errorf("the group G_T got %d messages, want its own 3", n)
	}
	ExpectDenied(t, puller.Pull(PullAs("G_T", "%RETRY%G+T")), "Group:G ")
}

func TestPatternsDoNotOpenTheTopicsOfWaitingMessages(t *testing.T) {
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * All", "Allow Topic:* All", "Allow Topic:RMQ* All")
	for _, topic := range []string{topics.ScheduleTopic, topics.TimerTopic, topics.HalfTopic, topics.CheckMaxTimeTopic} {
		query := wire.QueryMessageRequestHeader{Topic: topic, Key: "k", MaxNum: 1}
		ExpectDenied(t, c.Pull(PullAs("G", topic)), topic)
		ExpectDenied(t, c.Call(wire.RequestPopMessage, PopHeader("G", topic, 0), nil), topic)
		ExpectDenied(t, c.Call(wire.RequestQueryMessage, query, nil), topic)
		c.ExpectReply(0, wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: topic}, "")
		b.Grant("u", "Allow Topic:"+topic+" Sub")
		c.ExpectReply(wire.ResponseQueryNotFound, wire.RequestQueryMessage, query, "")
	}
}

func TestLookupsAreJudgedByTheRecordsTopic(t *testing.T) {
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * All", "Deny Topic:Other All")
	own := "T"
	for topic, want := range map[string]wire.ResponseCode{"T": 0, "Other": Denied} {
		for _, properties := range []string{"", "REAL_TOPIC\x01T\x02", "DELAY\x0118\x02", "TIMER_DELAY_SEC\x01999\x02"} {
			at := OffsetOf(t, b.Admin.MustSend(SendHeader(topic, 0, properties), []byte("x")))
			c.ExpectReply(want, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at, Topic: &own}, "")
			c.ExpectReply(want, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, "")
			if want == Denied || properties == "" {
				c.ExpectReply(want, wire.RequestConsumerSendMsgBack,
					wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: "G", OriginTopic: own}, "")
			}
		}
		end := Transactional{Client: b.Admin}.Begin(topic, 0, "half of "+topic, "")
		end.Topic, end.CommitOrRollback = &own, message.SysFlagTransactionCommit
		c.ExpectReply(want, wire.RequestEndTransaction, end, "")
	}
}

func TestChecksGoOnlyToProducersOfTheTopic(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, With(QuickChecks...), WithACL())
		spy, owner := Transactional{Client: b.AddUser("spy", "Allow Topic:Other Pub")},
			Transactional{Client: b.AddUser("owner", "Allow Topic:T Pub")}
		spy.Join()
		owner.Begin("T", 0, "private", "")
		testutil.Eventually(t, "a check without a producer", func() bool { return b.Stats().Transactions.ChecksUnsent > 0 })
		spy.Join() // a check would precede the response
		owner.Join()
		owner.RespondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
		b.Admin.Drain("T", 0, 0, 1)
	})
}

func TestHeldPullsSurviveOtherChanges(t *testing.T) {
	b := Start(t, WithACL())
	c, h := b.AddUser("u", "Allow * Sub"), PullAs("G", "T")
	h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 60_000
	c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, h))
	testutil.Eventually(t, "the held pull", func() bool { return b.Stats().Held == 1 })
	b.Grant("u", "Deny Topic:Other All")
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("x"))
	if cmd := c.Receive(); len(Records(t, cmd.Body)) != 1 {
		t.Errorf("%d %s", cmd.Code, cmd.Remark)
	}
}

func TestProxyHeaderCountsOnlyFromTrustedPeers(t *testing.T) {
	const line = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 10911\r\n"
	for _, trusted := range []string{"127.0.0.1", "198.51.100.1"} {
		b := Start(t, With("peregrine.trustedProxies="+trusted), WithACL())
		ExpectDenied(t, b.AddUser("u", "Allow Topic:T Pub 192.0.2.0/24").Send(SendHeader("T", 0, ""), []byte("x")), "from 127.0.0.1")
		c := b.As("u")
		_ = c.WriteRaw([]byte(line), 0)
		cmd, err := c.TrySend(SendHeader("T", 0, ""), []byte("x"))
		sdk := b.GRPCAs("id", "u", "u-secret", rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
			conn, err := net.Dial("tcp", addr)
			if err == nil {
				_, err = io.WriteString(conn, line)
			}
			return conn, err
		}))
		response, grpcErr := sdk.SendMessage(sdk.Ctx, SendOf(NewMessage("T", "x")))
		if trusted == "127.0.0.1" && (err != nil || cmd.Code != 0 || response.GetStatus().GetCode() != pb.Code_OK) {
			t.Errorf("through a trusted proxy: %+v, %v; %v, %v", cmd, err, response, grpcErr)
		}
		if trusted != "127.0.0.1" && (err == nil || grpcErr == nil || b.Stats().Sent > 0) {
			t.Errorf("the connections of an untrusted proxy stay open: %v, %v", err, grpcErr)
		}
	}
}

// Every method of the service is called with a request that names the topic T and the group G
// wherever its type can.
func TestGRPCAccessMatrix(t *testing.T) {
	b := Start(t, WithACL())
	b.AddUser("none")
	b.AddUser("allowed", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
	b.AddUser("notT", "Allow * All", "Deny Topic:T All")
	b.AddUser("notG", "Allow * All", "Deny Group:G All")
	b.AddUser("admin", "Allow * Create,Delete,List")
	service, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(pb.MessagingService_ServiceDesc.ServiceName))
	methods := service.(protoreflect.ServiceDescriptor).Methods()
	for i := range methods.Len() {
		method := methods.Get(i)
		request := sampleMessage(method.Input())
		if method.Name() == "Telemetry" {
			request = &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Subscribing("G", "T", "*")}}
		}
		names := func(name string) bool { return strings.Contains(fmt.Sprint(request), `"`+name+`"`) }
		for _, user := range []struct {
			name, password string
			denied         bool
		}{
			{"", "", true}, {"allowed", "wrong", true}, {"unknown", "unknown-secret", true}, {"none", "none-secret", true},
			{"admin", "admin-secret", true}, {"notT", "notT-secret", names("T")}, {"notG", "notG-secret", names("G")},
			{"allowed", "allowed-secret", false}, {"root", "root-secret", false},
		} {
			c := b.GRPCAs("id", user.name, user.password)
			response := newMessageOf(method.Output())
			stream, err := c.Conn.NewStream(c.Ctx, &rpc.StreamDesc{ServerStreams: true, ClientStreams: true},
				fmt.Sprintf("/%s/%s", service.FullName(), method.Name()))
			if err == nil {
				_, _ = stream.SendMsg(request), stream.CloseSend()
				err = stream.RecvMsg(response)
			}
			got := status.Code(err) == codes.Unauthenticated || response.(HasStatus).GetStatus().GetCode() == pb.Code_UNAUTHORIZED
			if got != user.denied {
				t.Errorf("%s as %q with %q: %v, %v", method.Name(), user.name, user.password, response, err)
			}
			c.Conn.Close()
		}
	}
	for user, want := range map[string]codes.Code{"allowed": codes.OK, "notT": codes.Unauthenticated} {
		if _, _, err := b.GRPCAs("p", user, user+"-secret").TrySettings(Publishing("T")); status.Code(err) != want {
			t.Errorf("a producer's settings as %s: %v", user, err)
		}
	}
}

func newMessageOf(d protoreflect.MessageDescriptor) proto.Message {
	kind, _ := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	return kind.New().Interface()
}

func sampleMessage(d protoreflect.MessageDescriptor) proto.Message {
	m := newMessageOf(d).ProtoReflect()
	for name, value := range map[protoreflect.Name]proto.Message{"topic": Named("T"), "group": Named("G"),
		"message_queue": &pb.MessageQueue{Topic: Named("T")}, "messages": NewMessage("T", "x")} {
		if f := d.Fields().ByName(name); f != nil && f.IsList() {
			m.Mutable(f).List().Append(protoreflect.ValueOfMessage(value.ProtoReflect()))
		} else if f != nil {
			m.Set(f, protoreflect.ValueOfMessage(value.ProtoReflect()))
		}
	}
	return m.Interface()
}

func TestChangesAndDenialsAreAudited(t *testing.T) {
	var log testutil.Log
	b := Start(t, WithOptions(broker.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}), WithACL())
	c := b.AddUser("u", "Allow Topic:T Pub")
	b.Admin.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, "traceOn=false")
	b.Admin.ExpectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G"}`)
	b.Admin.Call(wire.RequestUpdateBrokerConfig, nil, []byte("initAuthenticationUser=root-secret"))
	c.Send(SendHeader("x\nlevel=FORGED "+strings.Repeat("y", 1<<16), 0, ""), []byte("x"))
	c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(`{"groupName":"H"}`))
	c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, nil)
	DialAs(t, b.Addr, "u\nlevel=FORGED", "u-secret").Call(wire.RequestGetBrokerConfig, nil, nil)
	for _, want := range []string{
		`request=UPDATE_AND_CREATE_TOPIC code=0 what=Topic:T header="defaultTopic=TBW102`,
		`request=AUTH_CREATE_USER code=0 what="userType= userStatus= newPassword=true" header="username=u"`,
		`request=AUTH_UPDATE_ACL code=0 what="User:u; Custom Allow Topic:T [Pub] []"`,
		`request=UPDATE_BROKER_CONFIG code=0 what="traceOn=false"`, `request=UPDATE_BROKER_CONFIG code=29`, "code=0 what=Group:G",
		`msg="audit: change" user=root remote=127.0.0.1:`, `msg="audit: permission denied" user=u `, `msg="audit: authentication failed"`,
	} {
		if log.Count(want) == 0 {
			t.Errorf("the log lacks %s", want)
		}
	}
	t.Logf("log:\n%s", log.String())
	for _, forbidden := range []string{"-secret", "\nlevel=FORGED", "Signature", `change" user=u `} {
		if log.Count(forbidden) > 0 {
			t.Errorf("the log contains %q", forbidden)
		}
	}
	if size := len(log.String()); size > 1<<14 {
		t.Errorf("the log has %d bytes, want at most 16 KiB", size)
	}
	testutil.Equal(t, "denied requests", b.Stats().Access.Denied, 2)
	testutil.Equal(t, "unauthenticated requests", b.Stats().Access.Unauthenticated, 1)
}

func TestSignedSendsAndPullsAllocateNothing(t *testing.T) {
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow Topic:T* Pub,Sub 127.0.0.0/8", "Allow Topic:Other Pub", "Allow Group:G* Sub")
	c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	b.Admin.Drain("T", 0, 0, 1)
	pull := PullAs("G", "T")
	pull.MaxMsgNums = 1
	for _, subject := range []string{"User:u", "Topic:*"} {
		b.Admin.SetQuota(Rates{Subject: subject, ProduceMessages: PerSecond(1e9), ConsumeBytes: PerSecond(1e12)})
	}
	const requests = 20_000
	for _, send := range []bool{false, true} { // sends would push the pulled message out of memory
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			frame := wire.AppendPullRequest(nil, enc, wire.RequestPullMessage, 1, pull)
			if send {
				frame = wire.AppendSendRequestV2(nil, enc, 1, 0, SendHeader("Other", 0, "TAGS\x01a\x02"), []byte("x"))
			}
			signed, _ := c.Signer.AppendSigned(nil, frame)
			if n := MeasureAllocations(t, b, requests, 64, func(int) []byte { return signed }); n > requests/2 {
				t.Errorf("%v, send %v: %d allocations in %d requests", enc, send, n, requests)
			}
		}
	}
	if stats := b.Stats(); stats.Access.Denied+stats.Access.Unauthenticated > 0 || stats.Sent < 2*requests {
		t.Errorf("%d sent, %+v", stats.Sent, stats.Access)
	}
}
