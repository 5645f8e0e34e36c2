package broker_test

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// fingerprint changes with the log, the topics, the groups, the configuration and the users.
func fingerprint(b *Broker) string {
	b.Parts().State.FlushAll() // or the record of an earlier group or commit could come between two calls
	return fmt.Sprint(b.Store.Wrote(), b.Parts().Topics.Count(), b.Parts().Groups.Count(), b.Parts().Live.Changes(), b.Access().Export())
}

func TestSuperUsersCannotChangeSecurityOrPaths(t *testing.T) {
	b := Start(t, WithACL())
	before := fingerprint(b)
	for _, key := range strings.Fields(`authenticationEnabled authorizationEnabled aclEnable authenticationWhitelist authorizationWhitelist
		initAuthenticationUser innerClientAuthenticationCredentials migrateAuthFromV1Enabled peregrine.aclFile peregrine.trustedProxies
		tls.server.mode rocketmqHome brokerConfigPath configBlackList storePathRootDir filterServerNums peregrine.consoleMessages`) {
		change := key + "=false"
		if key == "aclEnable" || key == "migrateAuthFromV1Enabled" { // they are false already
			change = key + "=true"
		}
		if cmd := b.Admin.Call(wire.RequestUpdateBrokerConfig, nil, []byte("traceOn=false\n"+change)); cmd.Code == 0 {
			t.Errorf("%s was changed", key)
		}
	}
	if cmd := b.Admin.Send(SendHeader("../x", 0, ""), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseInvalidParameter {
		t.Errorf("send to ../x: %d %s", cmd.Code, cmd.Remark)
	}
	if fingerprint(b) != before {
		t.Error("a rejected request had an effect")
	}
}

func TestRetryTopicsBelongToTheirGroup(t *testing.T) {
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow Topic:* Pub,Sub", "Deny Topic:Other All", "Allow Group:G Sub")
	b.Admin.MustSend(SendHeader("%RETRY%G_X", 0, ""), []byte("of the group G_X"))
	none := b.AddUser("none")
	before := fingerprint(b)
	foreign := SendHeader("%RETRY%G_X", 0, "")
	foreign.ProducerGroup = []byte("G")
	batch := SendHeader("Other", 0, "")
	batch.Batch = true
	ExpectDenied(t, c.Send(foreign, []byte("x")), "User:u has no permission to access Group:G_X from 127.0.0.1, no matched policies.")
	ExpectDenied(t, c.Pull(PullAs("G", "%RETRY%G_X")), "Group:G_X")
	ExpectDenied(t, c.Call(wire.RequestPopMessage, PopHeader("G", "%RETRY%G_X", 0), nil), "Group:G_X")
	ExpectDenied(t, c.Send(batch, message.AppendBatchElement(nil, 0, []byte("x"), nil)),
		"Topic:Other from 127.0.0.1, the decision is deny.")
	ExpectDenied(t, c.Call(wire.RequestAckMessage, wire.AckMessageRequestHeader{ConsumerGroup: "G", Topic: "%RETRY%G_Other"}, nil), "Other")
	fast := DialAs(t, b.Gateway().Bound(frontend.PortFast).String(), "u", "u-secret")
	ExpectDenied(t, fast.Send(SendHeader("Other", 0, ""), []byte("x")), "Topic:Other")
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), wire.FlagOneway, SendHeader("Other", 0, ""), []byte("x")))
	ExpectDenied(t, none.Send(SendHeader("New", 0, ""), []byte("x")), "Topic:New")
	c.ExpectReply(0, wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, "") // after the one-way send
	if fingerprint(b) != before {
		t.Error("a denied request had an effect")
	}

	c.MustSend(SendHeader("%RETRY%G", 0, ""), []byte("own"))
	c.MustSend(SendHeader("T", 0, ""), []byte("a"))
	h := PopHeader("G", "T", 10_000)
	c.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(c.ExpectPop(h, "a")[0].Ack, 0), "")
	c.ExpectReply(0, wire.RequestAckMessage, c.ExpectPop(h, "a'")[0].Ack, "") // it names the topic %RETRY%G+T
}

func TestAClientIDOfTwoUsersGetsNoReplies(t *testing.T) {
	b := Start(t, WithACL())
	const beat = `{"clientID":"id","producerDataSet":[{"groupName":"P"},{"groupName":"Q"}]}`
	owner, spy := b.AddUser("owner"), b.AddUser("spy")
	found := func() bool { _, ok := b.Parts().Clients.FindProducer("id"); return ok }
	for i, c := range []*Client{owner, b.As("owner"), spy, owner, spy} {
		if c.ExpectReply(0, wire.RequestHeartBeat, nil, beat); found() != (i < 2) {
			t.Errorf("after heartbeat %d: found %v", i, found())
		}
	}
	spy.Close()
	testutil.Eventually(t, "the owner's id", func() bool { owner.ExpectReply(0, wire.RequestHeartBeat, nil, beat); return found() })
}

func TestGRPCProducersGetChecks(t *testing.T) {
	b := Start(t, With("enableTopicMessageTypeCheck=false"), WithACL())
	b.AddUser("u", "Allow Topic:* Pub")
	mayCheck := func(topic string) bool {
		producers, _ := b.Parts().Clients.Producers(topic)
		return len(producers) == 1 && producers[0].Access.MayPublish([]byte(topic))
	}
	c, m := b.GRPCAs("id", "u", "u-secret"), NewMessage("T", "x")
	c.Settings(Publishing("Other"))
	m.SystemProperties.MessageType = pb.MessageType_TRANSACTION
	if Expect(c, pb.Code_OK, c.SendMessage, SendOf(m)); !mayCheck("T") {
		t.Error("no checks for a topic that the settings do not list")
	}
	b.Admin.ExpectReply(0, wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "u"}, `{"password":"new"}`)
	if mayCheck("T") {
		t.Error("checks go to a client with the old password")
	}
	if b.GRPCAs("id", "u", "new").Settings(Publishing("T")); !mayCheck("T") {
		t.Error("no checks after a change of the password")
	}
}

func TestRevocationAppliesToOpenConnectionsAndHeldRequests(t *testing.T) {
	h := wire.UserRequestHeader{Username: "u"}
	for name, revoke := range map[string]func(*Broker){
		"topic":    func(b *Broker) { b.Grant("u", "Deny Topic:T Sub") },
		"group":    func(b *Broker) { b.Grant("u", "Deny Group:G* Sub") },
		"deleted":  func(b *Broker) { b.Admin.ExpectReply(0, wire.RequestAuthDeleteUser, h, "") },
		"disabled": func(b *Broker) { b.Admin.ExpectReply(0, wire.RequestAuthUpdateUser, h, `{"userStatus":"disable"}`) },
		"password": func(b *Broker) { b.Admin.ExpectReply(0, wire.RequestAuthUpdateUser, h, `{"password":"new"}`) },
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithACL())
			puller, popper, sdk := b.AddUser("u", "Allow * Sub"), b.As("u"), b.GRPCAs("id", "u", "u-secret")
			pull := PullAs("G", "T")
			pull.SysFlag, pull.SuspendTimeoutMillis = pull.SysFlag|wire.PullSysFlagSuspend, 60_000
			puller.Write(wire.AppendPullRequest(nil, puller.Encoding, wire.RequestPullMessage, 1, pull))
			popper.Write(wire.AppendRequest(nil, popper.Encoding, wire.RequestPopMessage, 1, 0, 0, 0, PopHeader("G1", "T", 60_000), nil))
			stream, _ := sdk.Settings(Subscribing("G2", "T", "*"))
			received := make(chan *pb.Status)
			go func() {
				status, _, _ := sdk.Poll(sdk.Ctx, ReceiveOf("T", "G2"))
				received <- status
			}()
			testutil.Eventually(t, "three held requests", func() bool {
				return b.Parts().Polls.Held() == 1 && b.Parts().Pops.Held("G1", "T", -1) == 1 && b.Parts().Pops.Held("G2", "T", -1) == 1
			})
			revoke(b)
			b.Admin.MustSend(SendHeader("T", 0, ""), []byte("late"))
			ExpectDenied(t, puller.Receive(), "")
			ExpectDenied(t, popper.Receive(), "")
			CheckStatus(t, "the held receive", <-received, pb.Code_FORBIDDEN)
			ExpectDenied(t, puller.Pull(pull), "")
			_ = stream.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: Subscribing("G2", "T", "*")}})
			if _, err := stream.Recv(); status.Code(err) != codes.Unauthenticated {
				t.Errorf("settings on the open stream: %v", err)
			}
			b.Admin.ExpectPop(PopHeader("G1", "T", 10_000), "late") // the denied pop has not taken it
		})
	}
}

func TestAUserCannotEndAnothersSession(t *testing.T) {
	b := Start(t, WithACL())
	b.AddUser("none")
	b.GRPCAs("id", "root", "root-secret").Settings(Subscribing("G", "T", "*"))
	c := b.GRPCAs("id", "none", "none-secret")
	Expect(c, pb.Code_OK, c.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	if len(b.Parts().Clients.ConsumerIDs("G")) != 1 {
		t.Error("the session has ended")
	}
}

func TestSilentMembersLeaveWithTheirRights(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.As("root").Join("G", "stays", "T", "*", 1)
	for _, revoke := range []func(){
		func() { b.Admin.ExpectReply(0, wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "u"}, "") },
		func() { b.Grant("u", "Deny Group:G Sub") },
	} {
		b.AddUser("u", "Allow * Sub").Join("G", "remoting", "T", "*", 1)
		stream, _ := b.GRPCAs("sdk", "u", "u-secret").Settings(Subscribing("G", "T", "*"))
		if ids := b.Parts().Clients.ConsumerIDs("G"); len(ids) != 3 {
			t.Fatalf("members: %v", ids)
		}
		revoke()
		if _, err := stream.Recv(); status.Code(err) != codes.Unauthenticated {
			t.Errorf("the stream ends with %v", err)
		}
		testutil.Eventually(t, "the members to leave", func() bool { return fmt.Sprint(b.Parts().Clients.ConsumerIDs("G")) == "[stays]" })
	}
}

func TestWaitingMessagesOfADeletedTopicCannotBeViewed(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow Topic:T Pub,Get")
	for _, properties := range []string{"DELAY\x0118\x02", InAnHour, "TRAN_MSG\x01true\x02PGROUP\x01p\x02"} {
		view := wire.ViewMessageRequestHeader{Offset: OffsetOf(t, b.Admin.MustSend(SendHeader("T", 0, properties), []byte("x")))}
		c.ExpectReply(0, wire.RequestViewMessageByID, view, "")
		b.Admin.DeleteTopic("T")
		b.Admin.CreateTopic("T", 1)
		c.ExpectReply(wire.ResponseSystemError, wire.RequestViewMessageByID, view, "")
	}
}
