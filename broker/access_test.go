package broker

import (
	"context"
	"crypto/hmac"
	"crypto/sha1"
	"encoding/hex"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"peregrine/broker/front/frontend"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// In these tests, a user's password is its name followed by "-secret".
var aclSettings = []string{"authenticationEnabled=true", "authorizationEnabled=true",
	`initAuthenticationUser={"username":"root","password":"root-secret"}`}

const denied = wire.ResponseNoPermission

func (b *testBroker) as(user string) *testClient { return dialAs(b.t, b.addr, user, user+"-secret") }

func dialAs(t testing.TB, addr, user, password string) *testClient {
	t.Helper()
	credentials := wire.Credentials{AccessKey: user, SecretKey: password}
	conn, err := client.Security{Credentials: credentials}.Dial(context.Background(), addr, wire.EncodingJSON)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &testClient{Conn: conn, t: t, signer: wire.NewSigner(credentials)}
}

// addUser creates or replaces a user, with entries like "Allow Topic:T Pub,Sub 10.0.0.0/8".
func (b *testBroker) addUser(name string, entries ...string) *testClient {
	b.t.Helper()
	h := wire.UserRequestHeader{Username: name}
	b.admin.expectReply(0, wire.RequestAuthDeleteUser, h, "")
	b.admin.expectReply(0, wire.RequestAuthCreateUser, h, `{"password":"`+name+`-secret"}`)
	if len(entries) > 0 {
		b.grant(name, entries...)
	}
	return b.as(name)
}

func (b *testBroker) grant(name string, entries ...string) {
	b.t.Helper()
	var policy wire.PolicyInfo
	for _, text := range entries {
		f := strings.Fields(text)
		policy.Entries = append(policy.Entries,
			wire.PolicyEntryInfo{Decision: f[0], Resource: f[1], Actions: strings.Split(f[2], ","), SourceIPs: f[3:]})
	}
	b.admin.expectReply(0, wire.RequestAuthUpdateACL, wire.ACLRequestHeader{Subject: "User:" + name},
		string(wire.EncodeBody(wire.ACLInfo{Policies: []wire.PolicyInfo{policy}})))
}

// fingerprint changes with the log, the topics, the groups, the configuration and the users.
func (b *testBroker) fingerprint() string {
	b.state.FlushAll() // or the record of an earlier group or commit could come between two calls
	return fmt.Sprint(b.store.Wrote(), b.topics.Count(), b.groups.Count(), b.live.Changes(), b.Access().Export())
}

func (b *testBroker) grpcAs(id, user, password string, options ...rpc.DialOption) *grpcClient {
	return b.grpcAt(time.Now().UTC().Format("20060102T150405Z"), id, user, password, options...)
}

func (b *testBroker) grpcAt(dateTime, id, user, password string, options ...rpc.DialOption) *grpcClient {
	c, mac := b.dialGRPC(id, options...), hmac.New(sha1.New, []byte(password))
	mac.Write([]byte(dateTime))
	if user != "" {
		c.ctx = metadata.AppendToOutgoingContext(c.ctx, "x-mq-date-time", dateTime, "authorization", "MQv2-HMAC-SHA1 Credential="+user+
			"//, SignedHeaders=x-mq-date-time, Signature="+strings.ToUpper(hex.EncodeToString(mac.Sum(nil))))
	}
	return c
}

func expectDenied(t *testing.T, cmd *wire.Command, remark string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != denied || !strings.Contains(string(cmd.Remark), remark) || len(cmd.Body) > 0 {
		t.Errorf("code %d %q with %d bytes, want a denial with %q", cmd.Code, cmd.Remark, len(cmd.Body), remark)
	}
}

func pullAs(group, topic string) *wire.PullMessageHeader {
	h := pullHeader(topic, 0, 0, "*")
	h.ConsumerGroup = []byte(group)
	return h
}

// offsetOf returns the log offset in the response to a send.
func offsetOf(t testing.TB, cmd *wire.Command) int64 {
	id, _ := cmd.GetExt("msgId")
	_, at, err := message.ParseOffsetMsgID(id)
	if err != nil {
		t.Fatal(err)
	}
	return int64(at)
}

func TestSecretsAreInNoResponse(t *testing.T) {
	b := Start(t, With(`innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"inner-secret"}`), WithACL())
	reader := b.addUser("reader", "Allow Cluster:DefaultCluster Get")
	for _, cmd := range []string{
		string(b.admin.expectReply(0, wire.RequestGetBrokerConfig, nil, "").Body),
		string(reader.expectReply(0, wire.RequestAuthListUser, nil, "").Body),
		string(reader.expectReply(0, wire.RequestAuthGetUser, wire.UserRequestHeader{Username: "root"}, "").Body),
	} {
		if strings.Contains(cmd, "-secret") || !strings.Contains(cmd, "root") && !strings.Contains(cmd, "initAuthenticationUser=(hidden)") {
			t.Errorf("response: %s", cmd)
		}
	}
	got := string(b.as("inner").expectReply(0, wire.RequestAuthListUser, wire.ListUsersRequestHeader{Filter: "ead"}, "").Body)
	if want := `[{"password":"reader-secret","userStatus":"enable","userType":"Normal","username":"reader"}]`; got != want {
		t.Errorf("a Super user got %s", got)
	}
}

func TestSuperUsersCannotChangeSecurityOrPaths(t *testing.T) {
	b := Start(t, WithACL())
	before := b.fingerprint()
	for _, key := range strings.Fields(`authenticationEnabled authorizationEnabled aclEnable authenticationWhitelist authorizationWhitelist
		initAuthenticationUser innerClientAuthenticationCredentials migrateAuthFromV1Enabled peregrine.aclFile peregrine.trustedProxies
		tls.server.mode rocketmqHome brokerConfigPath configBlackList storePathRootDir filterServerNums peregrine.consoleMessages`) {
		if cmd := b.admin.call(wire.RequestUpdateBrokerConfig, nil, []byte("traceOn=false\n"+key+"=false")); cmd.Code == 0 {
			t.Errorf("%s was changed", key)
		}
	}
	if cmd := b.admin.send(sendHeader("../x", 0, ""), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseInvalidParameter {
		t.Errorf("send to ../x: %d %s", cmd.Code, cmd.Remark)
	}
	if b.fingerprint() != before {
		t.Error("a rejected request had an effect")
	}
}

func TestRetryTopicsBelongToTheirGroup(t *testing.T) {
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow Topic:* Pub,Sub", "Deny Topic:Other All", "Allow Group:G Sub")
	b.admin.mustSend(sendHeader("%RETRY%G_X", 0, ""), []byte("of the group G_X"))
	none := b.addUser("none")
	before := b.fingerprint()
	foreign := sendHeader("%RETRY%G_X", 0, "")
	foreign.ProducerGroup = []byte("G")
	batch := sendHeader("Other", 0, "")
	batch.Batch = true
	expectDenied(t, c.send(foreign, []byte("x")), "User:u has no permission to access Group:G_X from 127.0.0.1, no matched policies.")
	expectDenied(t, c.pull(pullAs("G", "%RETRY%G_X")), "Group:G_X")
	expectDenied(t, c.call(wire.RequestPopMessage, popHeader("G", "%RETRY%G_X", 0), nil), "Group:G_X")
	expectDenied(t, c.send(batch, message.AppendBatchElement(nil, 0, []byte("x"), nil)),
		"Topic:Other from 127.0.0.1, the decision is deny.")
	expectDenied(t, c.call(wire.RequestAckMessage, wire.AckMessageRequestHeader{ConsumerGroup: "G", Topic: "%RETRY%G_Other"}, nil), "Other")
	fast := dialAs(t, b.Gateway().Bound(frontend.PortFast).String(), "u", "u-secret")
	expectDenied(t, fast.send(sendHeader("Other", 0, ""), []byte("x")), "Topic:Other")
	c.write(wire.AppendSendRequestV2(nil, c.Encoding, c.next(), wire.FlagOneway, sendHeader("Other", 0, ""), []byte("x")))
	expectDenied(t, none.send(sendHeader("New", 0, ""), []byte("x")), "Topic:New")
	c.expectReply(0, wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "") // after the one-way send
	if b.fingerprint() != before {
		t.Error("a denied request had an effect")
	}

	c.mustSend(sendHeader("%RETRY%G", 0, ""), []byte("own"))
	c.mustSend(sendHeader("T", 0, ""), []byte("a"))
	h := popHeader("G", "T", 10_000)
	c.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(c.expectPop(h, "a")[0].ack, 0), "")
	c.expectReply(0, wire.RequestAckMessage, c.expectPop(h, "a'")[0].ack, "") // it names the topic %RETRY%G+T
}

// %RETRY%G_T is the retry topic of the group G_T, and the older name for POP's retries of G on T.
func TestGroupsWithOneRetryTopicNameAreSeparate(t *testing.T) {
	b := Start(t, WithACL())
	popper, puller := b.addUser("popper", "Allow Topic:T Sub", "Allow Group:G Sub"), b.addUser("puller", "Allow Group:G_T Sub")
	puller.mustSend(sendHeader("%RETRY%G_T", 0, ""), []byte("private"))
	puller.mustSend(sendHeader("%RETRY%G_T", 0, "ORIGIN_GROUP\x01G\x02"), []byte("forged"))
	b.grant("puller", "Allow Topic:Other Pub,Sub")
	batch := sendHeader("Other", 0, "")
	batch.Batch = true // its properties are stored unchanged
	at := offsetOf(t, puller.mustSend(batch, message.AppendBatchElement(nil, 0, []byte("sent back"), []byte("ORIGIN_GROUP\x01G\x02"))))
	puller.expectReply(0, wire.RequestConsumerSendMsgBack,
		wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: "G_T", DelayLevel: 1}, "")
	b.admin.drain("%RETRY%G_T", 0, 0, 3)
	popper.expectReply(wire.ResponsePullNotFound, wire.RequestPeekMessage,
		wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 32}, "")
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("a"))
	h := popHeader("G", "T", 10_000)
	popper.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(popper.expectPop(h, "a")[0].ack, 0), "")
	popper.expectPop(h, "a'")
	if n := len(records(t, puller.pull(pullAs("G_T", "%RETRY%G_T")).Body)); n != 3 {
		t.Errorf("the group G_T got %d messages, want its own 3", n)
	}
	expectDenied(t, puller.pull(pullAs("G_T", "%RETRY%G+T")), "Group:G ")
}

func TestPatternsDoNotOpenTheTopicsOfWaitingMessages(t *testing.T) {
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow * All", "Allow Topic:* All", "Allow Topic:RMQ* All")
	for _, topic := range []string{topics.ScheduleTopic, topics.TimerTopic, topics.HalfTopic, topics.CheckMaxTimeTopic} {
		query := wire.QueryMessageRequestHeader{Topic: topic, Key: "k", MaxNum: 1}
		expectDenied(t, c.pull(pullAs("G", topic)), topic)
		expectDenied(t, c.call(wire.RequestPopMessage, popHeader("G", topic, 0), nil), topic)
		expectDenied(t, c.call(wire.RequestQueryMessage, query, nil), topic)
		c.expectReply(0, wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: topic}, "")
		b.grant("u", "Allow Topic:"+topic+" Sub")
		c.expectReply(wire.ResponseQueryNotFound, wire.RequestQueryMessage, query, "")
	}
}

func TestAClientIDOfTwoUsersGetsNoReplies(t *testing.T) {
	b := Start(t, WithACL())
	const beat = `{"clientID":"id","producerDataSet":[{"groupName":"P"},{"groupName":"Q"}]}`
	owner, spy := b.addUser("owner"), b.addUser("spy")
	found := func() bool { _, ok := b.clients.FindProducer("id"); return ok }
	for i, c := range []*testClient{owner, b.as("owner"), spy, owner, spy} {
		if c.expectReply(0, wire.RequestHeartBeat, nil, beat); found() != (i < 2) {
			t.Errorf("after heartbeat %d: found %v", i, found())
		}
	}
	spy.Close()
	testutil.Eventually(t, "the owner's id", func() bool { owner.expectReply(0, wire.RequestHeartBeat, nil, beat); return found() })
}

func TestGRPCProducersGetChecks(t *testing.T) {
	b := Start(t, With("enableTopicMessageTypeCheck=false"), WithACL())
	b.addUser("u", "Allow Topic:* Pub")
	mayCheck := func(topic string) bool {
		producers, _ := b.clients.Producers(topic)
		return len(producers) == 1 && producers[0].Access.MayPublish([]byte(topic))
	}
	c, m := b.grpcAs("id", "u", "u-secret"), newMessage("T", "x")
	c.settings(publishing("Other"))
	m.SystemProperties.MessageType = pb.MessageType_TRANSACTION
	if expect(c, pb.Code_OK, c.SendMessage, sendOf(m)); !mayCheck("T") {
		t.Error("no checks for a topic that the settings do not list")
	}
	b.admin.expectReply(0, wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "u"}, `{"password":"new"}`)
	if mayCheck("T") {
		t.Error("checks go to a client with the old password")
	}
	if b.grpcAs("id", "u", "new").settings(publishing("T")); !mayCheck("T") {
		t.Error("no checks after a change of the password")
	}
}

func TestLookupsAreJudgedByTheRecordsTopic(t *testing.T) {
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow * All", "Deny Topic:Other All")
	own := "T"
	for topic, want := range map[string]wire.ResponseCode{"T": 0, "Other": denied} {
		for _, properties := range []string{"", "REAL_TOPIC\x01T\x02", "DELAY\x0118\x02", "TIMER_DELAY_SEC\x01999\x02"} {
			at := offsetOf(t, b.admin.mustSend(sendHeader(topic, 0, properties), []byte("x")))
			c.expectReply(want, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at, Topic: &own}, "")
			c.expectReply(want, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, "")
			if want == denied || properties == "" {
				c.expectReply(want, wire.RequestConsumerSendMsgBack,
					wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: "G", OriginTopic: own}, "")
			}
		}
		end := transactional{b.admin}.begin(topic, 0, "half of "+topic, "")
		end.Topic, end.CommitOrRollback = &own, message.SysFlagTransactionCommit
		c.expectReply(want, wire.RequestEndTransaction, end, "")
	}
}

func TestChecksGoOnlyToProducersOfTheTopic(t *testing.T) {
	b := Start(t, With(quickChecks...), WithACL())
	spy, owner := transactional{b.addUser("spy", "Allow Topic:Other Pub")}, transactional{b.addUser("owner", "Allow Topic:T Pub")}
	spy.join()
	owner.begin("T", 0, "private", "")
	testutil.Eventually(t, "a check without a producer", func() bool { return b.transactions.Stats().ChecksUnsent > 0 })
	spy.join() // a check would precede the response
	owner.join()
	owner.respondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
	b.admin.drain("T", 0, 0, 1)
}

func TestRevocationAppliesToOpenConnectionsAndHeldRequests(t *testing.T) {
	h := wire.UserRequestHeader{Username: "u"}
	for name, revoke := range map[string]func(*testBroker){
		"topic":    func(b *testBroker) { b.grant("u", "Deny Topic:T Sub") },
		"group":    func(b *testBroker) { b.grant("u", "Deny Group:G* Sub") },
		"deleted":  func(b *testBroker) { b.admin.expectReply(0, wire.RequestAuthDeleteUser, h, "") },
		"disabled": func(b *testBroker) { b.admin.expectReply(0, wire.RequestAuthUpdateUser, h, `{"userStatus":"disable"}`) },
		"password": func(b *testBroker) { b.admin.expectReply(0, wire.RequestAuthUpdateUser, h, `{"password":"new"}`) },
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithACL())
			puller, popper, sdk := b.addUser("u", "Allow * Sub"), b.as("u"), b.grpcAs("id", "u", "u-secret")
			pull := pullAs("G", "T")
			pull.SysFlag, pull.SuspendTimeoutMillis = pull.SysFlag|wire.PullSysFlagSuspend, 60_000
			puller.write(wire.AppendPullRequest(nil, puller.Encoding, wire.RequestPullMessage, 1, pull))
			popper.write(wire.AppendRequest(nil, popper.Encoding, wire.RequestPopMessage, 1, 0, 0, 0, popHeader("G1", "T", 60_000), nil))
			stream, _ := sdk.settings(subscribing("G2", "T", "*"))
			received := make(chan *pb.Status)
			go func() {
				status, _, _ := sdk.poll(sdk.ctx, receiveOf("T", "G2"))
				received <- status
			}()
			testutil.Eventually(t, "three held requests", func() bool {
				return b.polls.Held() == 1 && b.pops.Held("G1", "T", -1) == 1 && b.pops.Held("G2", "T", -1) == 1
			})
			revoke(b)
			b.admin.mustSend(sendHeader("T", 0, ""), []byte("late"))
			expectDenied(t, puller.receive(), "")
			expectDenied(t, popper.receive(), "")
			checkStatus(t, "the held receive", <-received, pb.Code_FORBIDDEN)
			expectDenied(t, puller.pull(pull), "")
			_ = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: subscribing("G2", "T", "*")}})
			if _, err := stream.Recv(); status.Code(err) != codes.Unauthenticated {
				t.Errorf("settings on the open stream: %v", err)
			}
			b.admin.expectPop(popHeader("G1", "T", 10_000), "late") // the denied pop has not taken it
		})
	}
}

func TestHeldPullsSurviveOtherChanges(t *testing.T) {
	b := Start(t, WithACL())
	c, h := b.addUser("u", "Allow * Sub"), pullAs("G", "T")
	h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 60_000
	c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, h))
	testutil.Eventually(t, "the held pull", func() bool { return b.polls.Held() == 1 })
	b.grant("u", "Deny Topic:Other All")
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("x"))
	if cmd := c.receive(); len(records(t, cmd.Body)) != 1 {
		t.Errorf("%d %s", cmd.Code, cmd.Remark)
	}
}

func TestProxyHeaderCountsOnlyFromTrustedPeers(t *testing.T) {
	const line = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 10911\r\n"
	for _, trusted := range []string{"127.0.0.1", "198.51.100.1"} {
		b := Start(t, With("peregrine.trustedProxies="+trusted), WithACL())
		expectDenied(t, b.addUser("u", "Allow Topic:T Pub 192.0.2.0/24").send(sendHeader("T", 0, ""), []byte("x")), "from 127.0.0.1")
		c := b.as("u")
		_ = c.WriteRaw([]byte(line), 0)
		cmd, err := c.trySend(sendHeader("T", 0, ""), []byte("x"))
		sdk := b.grpcAs("id", "u", "u-secret", rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
			conn, err := net.Dial("tcp", addr)
			if err == nil {
				_, err = io.WriteString(conn, line)
			}
			return conn, err
		}))
		response, grpcErr := sdk.SendMessage(sdk.ctx, sendOf(newMessage("T", "x")))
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
	b.addUser("none")
	b.addUser("allowed", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
	b.addUser("notT", "Allow * All", "Deny Topic:T All")
	b.addUser("notG", "Allow * All", "Deny Group:G All")
	b.addUser("admin", "Allow * Create,Delete,List")
	service, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(pb.MessagingService_ServiceDesc.ServiceName))
	methods := service.(protoreflect.ServiceDescriptor).Methods()
	for i := range methods.Len() {
		method := methods.Get(i)
		request := sampleMessage(method.Input())
		if method.Name() == "Telemetry" {
			request = &pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: subscribing("G", "T", "*")}}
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
			c := b.grpcAs("id", user.name, user.password)
			response := newMessageOf(method.Output())
			stream, err := c.conn.NewStream(c.ctx, &rpc.StreamDesc{ServerStreams: true, ClientStreams: true},
				fmt.Sprintf("/%s/%s", service.FullName(), method.Name()))
			if err == nil {
				_, _ = stream.SendMsg(request), stream.CloseSend()
				err = stream.RecvMsg(response)
			}
			got := status.Code(err) == codes.Unauthenticated || response.(hasStatus).GetStatus().GetCode() == pb.Code_UNAUTHORIZED
			if got != user.denied {
				t.Errorf("%s as %q with %q: %v, %v", method.Name(), user.name, user.password, response, err)
			}
			c.conn.Close()
		}
	}
	for user, want := range map[string]codes.Code{"allowed": codes.OK, "notT": codes.Unauthenticated} {
		if _, _, err := b.grpcAs("p", user, user+"-secret").trySettings(publishing("T")); status.Code(err) != want {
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
	for name, value := range map[protoreflect.Name]proto.Message{"topic": named("T"), "group": named("G"),
		"message_queue": &pb.MessageQueue{Topic: named("T")}, "messages": newMessage("T", "x")} {
		if f := d.Fields().ByName(name); f != nil && f.IsList() {
			m.Mutable(f).List().Append(protoreflect.ValueOfMessage(value.ProtoReflect()))
		} else if f != nil {
			m.Set(f, protoreflect.ValueOfMessage(value.ProtoReflect()))
		}
	}
	return m.Interface()
}

func TestAUserCannotEndAnothersSession(t *testing.T) {
	b := Start(t, WithACL())
	b.addUser("none")
	b.grpcAs("id", "root", "root-secret").settings(subscribing("G", "T", "*"))
	c := b.grpcAs("id", "none", "none-secret")
	expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	if len(b.clients.ConsumerIDs("G")) != 1 {
		t.Error("the session has ended")
	}
}

func TestChangesAndDenialsAreAudited(t *testing.T) {
	var log testutil.Log
	b := Start(t, WithOptions(Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}), WithACL())
	c := b.addUser("u", "Allow Topic:T Pub")
	b.admin.expectReply(0, wire.RequestUpdateBrokerConfig, nil, "traceOn=false")
	b.admin.expectReply(0, wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G"}`)
	b.admin.call(wire.RequestUpdateBrokerConfig, nil, []byte("initAuthenticationUser=root-secret"))
	c.send(sendHeader("x\nlevel=FORGED "+strings.Repeat("y", 1<<16), 0, ""), []byte("x"))
	c.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, []byte(`{"groupName":"H"}`))
	c.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, nil)
	dialAs(t, b.addr, "u\nlevel=FORGED", "u-secret").call(wire.RequestGetBrokerConfig, nil, nil)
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
	if stats := b.Stats().Access; log.Count("-secret")+log.Count("\nlevel=FORGED")+log.Count("Signature") > 0 ||
		log.Count(`change" user=u `) > 0 || len(log.String()) > 1<<14 || stats.Denied != 2 || stats.Unauthenticated != 1 || t.Failed() {
		t.Errorf("%+v, log:\n%s", stats, log.String())
	}
}

func TestSignedSendsAndPullsAllocateNothing(t *testing.T) {
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow Topic:T* Pub,Sub 127.0.0.0/8", "Allow Topic:Other Pub", "Allow Group:G* Sub")
	c.mustSend(sendHeader("T", 0, ""), []byte("x"))
	b.admin.drain("T", 0, 0, 1)
	pull := pullAs("G", "T")
	pull.MaxMsgNums = 1
	for _, subject := range []string{"User:u", "Topic:*"} {
		b.admin.setQuota(rates{Subject: subject, ProduceMessages: perSecond(1e9), ConsumeBytes: perSecond(1e12)})
	}
	const requests = 20_000
	for _, send := range []bool{false, true} { // sends would push the pulled message out of memory
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			frame := wire.AppendPullRequest(nil, enc, wire.RequestPullMessage, 1, pull)
			if send {
				frame = wire.AppendSendRequestV2(nil, enc, 1, 0, sendHeader("Other", 0, "TAGS\x01a\x02"), []byte("x"))
			}
			signed, _ := c.signer.AppendSigned(nil, frame)
			if n := measure(t, b, requests, 64, func(int) []byte { return signed }); n > requests/2 {
				t.Errorf("%v, send %v: %d allocations in %d requests", enc, send, n, requests)
			}
		}
	}
	if stats := b.Stats(); stats.Access.Denied+stats.Access.Unauthenticated > 0 || stats.Sent < 2*requests {
		t.Errorf("%d sent, %+v", stats.Sent, stats.Access)
	}
}
