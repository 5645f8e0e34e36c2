package broker_test

import (
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/replica/replicas"
	"peregrine/broker/replica/upstream"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func locksQueue(c *Client, id string, queue int) bool {
	body := fmt.Sprintf(`{"clientId":%q,"consumerGroup":"g","mqSet":[{"brokerName":"test","topic":"T","queueId":%d}]}`, id, queue)
	return strings.Contains(string(c.MustCall(wire.RequestLockBatchMQ, nil, body).Body), "queueId")
}

func awaitMembers(b *Broker, want ...string) {
	b.T.Helper()
	testutil.Eventually(b.T, fmt.Sprint("the members ", want),
		func() bool { return slices.Equal(b.Parts().Clients.ConsumerIDs("g"), want) })
}

// The clients say nothing after the handover.
func TestHandoverKeepsRegistrationsAndLocksAndEndsPolls(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	var consumers []*Client
	var polls sync.WaitGroup
	for i, node := range []*Broker{a, b} {
		c := Dial(t, node.Addr, wire.EncodingJSON)
		c.Join("g", fmt.Sprint("remoting", i), "T", "*", 1)
		locksQueue(c, "owner", i)
		c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 777, HeldPullHeader("T", 0, 0, "*")))
		consumers = append(consumers, c)

		gone := Dial(t, node.Addr, wire.EncodingJSON)
		gone.Join("g", "gone", "T", "*", 1)
		gone.MustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "gone", ConsumerGroup: "g"}, "")

		sdk := node.DialGRPC(fmt.Sprint("grpc", i))
		sdk.Settings(Subscribing("g", "T", "*"))
		polls.Go(func() {
			if status, _, err := sdk.Poll(sdk.Ctx, ReceiveOf("T", "g")); status.GetCode() != pb.Code_MESSAGE_NOT_FOUND {
				t.Errorf("a receive through node %d: %v, %v", i, status, err)
			}
		})
	}
	testutil.Eventually(t, "the polls", func() bool { return a.Parts().Polls.Held() == 2 && a.Stats().Pops.Held == 2 })

	a.HandOver(1, b, 2)
	polls.Wait()
	awaitMembers(b, "grpc0", "grpc1", "remoting0", "remoting1")
	for i, c := range consumers {
		if cmd, err := c.ReadResponse(777, WaitMax); err != nil || wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Errorf("a pull through node %d: %+v, %v", i, cmd, err)
		}
		if locksQueue(b.Admin, "other", i) {
			t.Errorf("the lock that was taken through node %d is lost", i)
		}
	}

	// A client whose connection closes is no member, but may still work on its queue.
	locksQueue(consumers[0], "owner", 0)
	consumers[0].Close()
	awaitMembers(b, "grpc0", "grpc1", "remoting1")
	if locksQueue(b.Admin, "other", 0) {
		t.Error("the end of a link has freed a lock")
	}
}

func TestSlaveRelaysTheMastersRequests(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With("notifyConsumerIdsChangedEnable=false")).Pair()
	forwarded := Dial(t, slave.Addr, wire.EncodingJSON)
	forwarded.Join("g", "c", "T", "*", 1)
	ask := client.Request{Code: wire.RequestGetConsumerRunningInfo,
		Header: wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "g", ClientID: "c"}}
	if _, err := master.Admin.WriteRequest(ask, WaitMax); err != nil {
		t.Fatal(err)
	}
	question := forwarded.Receive()
	forwarded.Write(wire.AppendResponse(nil, question.Encoding, question.Opaque, 0, "", nil, []byte("running")))
	if cmd := master.Admin.Receive(); string(cmd.Body) != "running" {
		t.Errorf("code %d %s, body %q", cmd.Code, cmd.Remark, cmd.Body)
	}

	// Consumers send heartbeats to every replica.
	direct := Dial(t, master.Addr, wire.EncodingJSON)
	direct.Join("g", "c", "T", "*", 1)
	awaitMembers(master, "c")
	direct.MustCall(wire.RequestUnregisterClient, nil, "") // as NewLife.RocketMQ sends it
	direct.MustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "c", ConsumerGroup: "g"}, "")
	awaitMembers(master)
}

// A slave cannot copy a message for the member that selects it.
func TestSlaveRefersADividedGroupToTheMasterAndThenMakesItPause(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("slaveReadEnable=true")).Pair()
	master.Admin.MustSend(SendHeader("T", 0, "TAGS\x01refund\x02"), []byte("m"))
	groups := []string{"billing", "audit"}
	for _, group := range groups {
		master.Admin.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q}`, group))
	}
	awaitSync(slave)
	testutil.Eventually(t, "the slave has the groups", func() bool { return slave.Parts().Groups.Find("audit") != nil })
	paid, refund := slave.Connect(), slave.Connect()
	for _, group := range groups {
		paid.Join(group, "old", "T", "paid", 1)
		refund.Join(group, "new", "T", "refund", 1)
	}
	for _, want := range []wire.ResponseCode{wire.ResponsePullRetryImmediately, wire.ResponseSystemError} {
		for _, group := range groups {
			h := PullHeader("T", 0, 0, "paid")
			h.ConsumerGroup = []byte(group)
			testutil.Equal(t, "the code for "+group, wire.ResponseCode(paid.Pull(h).Code), want)
		}
	}
}

func TestSlaveReadsStayLocal(t *testing.T) {
	t.Parallel()
	for _, local := range []bool{true, false} {
		master, slave := Start(t, AsReplica(), With(fmt.Sprint("slaveReadEnable=", local))).Pair()
		slave.Admin.MustSend(SendHeader("T", 0, ""), []byte("m"))
		awaitSync(slave)
		got := Records(t, slave.Admin.Pull(PullHeader("T", 0, 0, "*")).Body)
		if len(got) != 1 || got[0].BornHost.String() != slave.Admin.NetConn().LocalAddr().String() {
			t.Errorf("the client is %v, the records are %+v", slave.Admin.NetConn().LocalAddr(), got)
		}
		if served := master.Stats().Pulls; (served == 0) != local {
			t.Errorf("slaveReadEnable=%v: the master has served %d pulls", local, served)
		}
	}
}

func TestHeldRequestsAreBoundedAndOutliveTheirClient(t *testing.T) {
	t.Parallel()
	const limit = 4 << 20
	memory := budget.Divide(64 << 20)
	memory.Ceilings[budget.AwaitingMaster] = limit
	r := Start(t, AsReplica(), WithOptions(broker.Options{Limits: frontend.Limits{Memory: memory}}), With("maxMessageSize=200000"))
	r.Promote(1, 1)
	r.Admin.CreateTopic("T", 1)
	r.Yield()

	greedy := Dial(t, r.Addr, wire.EncodingBinary)
	for range limit / 100_000 {
		_, _ = greedy.WriteRequest(client.Send(SendHeader("TBW102", 0, ""), make([]byte, 100_000)), WaitMax)
	}
	if cmd := greedy.Receive(); !strings.Contains(string(cmd.Remark), "wait for the master") {
		t.Errorf("code %d %s", cmd.Code, cmd.Remark)
	}
	before := r.Stats().Gateway
	if before.HeldBytes > limit/2 {
		t.Errorf("one client holds %d of %d bytes", before.HeldBytes, limit)
	}

	brief := Dial(t, r.Addr, wire.EncodingBinary)
	_, _ = brief.WriteRequest(client.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "T"}}, WaitMax)
	brief.Write(OnewaySend("T", "last words"))
	brief.Close()
	testutil.Eventually(t, "the close", func() bool { return r.Stats().Network.Closed["peer_closed"] > 0 })
	r.Controller.FixedMandate.Store(nil)
	r.CheckLease()
	if got := r.Admin.Drain("T", 0, 0, 1); got[0] != "last words" {
		t.Errorf("stored: %q", got)
	}
	testutil.Eventually(t, "the memory", func() bool { return r.Stats().Gateway.HeldBytes == 0 && r.Parts().Front.IsIdle() })
	if r.Parts().Topics.Find("T") == nil {
		t.Error("a deletion has taken effect after its client had given up")
	}
}

func TestSendsWaitForAFormerMasterThatIsTheSecondCopy(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		a, b := Start(t, AsGRPCReplica(), With("minInSyncReplicas=2", "slaveTimeout=2000", "haMaxTimeSlaveNotCatchup=2000")).Pair()
		a.Admin.MustSend(SendHeader("T", 0, ""), []byte("before"))
		a.Yield()
		elected := replicas.Assignment{ID: 2, MasterID: 2, MasterEpoch: 2, SyncStateSet: []int64{1, 2}, SyncStateSetEpoch: 20}
		b.Controller.Epoch.Store(2)
		b.Controller.FixedMandate.Store(&replicas.Mandate{Epoch: 2, Asked: time.Now().Add(time.Hour), Rejoining: 1})
		b.Publish(b, elected)
		a.Assign(1, b, 2, 2)
		<-a.Controller.Reopen
		a.Shutdown()
		testutil.Eventually(t, "the promotion", b.IsMaster)

		producer := Dial(t, b.Addr, wire.EncodingBinary)
		const sends = 7
		for i := range sends { // for longer than both timeouts
			_, _ = producer.WriteRequest(client.Send(SendHeader("T", 0, ""), []byte(strconv.Itoa(i))), WaitMax)
			time.Sleep(500 * time.Millisecond)
		}
		a.Controller.FixedMandate.Store(nil)
		a.Restart(a.Disk)
		a.Assign(1, b, 2, 2)
		for i := range sends {
			if cmd := producer.Receive(); cmd.Code != 0 {
				t.Errorf("send %d got code %d %s", i, cmd.Code, cmd.Remark)
			}
		}
	})
}

func TestProxyPortIsNameServerAndAllBrokers(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	a, b := Start(t, InCluster(cluster, "a", AnyGRPCPort)), Start(t, InCluster(cluster, "test", AnyGRPCPort))
	proxy := cluster.StartProxy()
	c := Dial(t, proxy.GRPCTarget, wire.EncodingJSON)
	route := string(c.MustCall(wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "T"}, "").Body)
	if strings.Count(route, `{"0":"proxy.example:80"}`) != 2 {
		t.Errorf("route: %s", route)
	}
	c.ExpectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "missing"}, "")
	for _, code := range []wire.RequestCode{wire.RequestDeleteTopicInBroker, wire.RequestGetBrokerConfig, wire.RequestForwardConnection} {
		c.ExpectReply(wire.ResponseRequestCodeNotSupported, code, nil, "")
	}
	c.SendBackAsGo("G", 0)
	if !c.IsResponseWithheld() {
		t.Error("the Go client, which names no broker, gets a rejection that it takes for a success")
	}
	for name, want := range map[string]wire.ResponseCode{
		"a": 0, "test": 0, "": wire.ResponseVersionNotSupported, "unknown": wire.ResponseServiceNotAvailable,
	} {
		h := SendHeader("T", 0, "")
		h.BrokerName = []byte(name)
		if cmd := c.Send(h, []byte("for-"+name)); wire.ResponseCode(cmd.Code) != want {
			t.Errorf("a send to %q: code %d %s", name, cmd.Code, cmd.Remark)
		}
	}
	testutil.Equal(t, "warnings for the send-back and the send that name no broker", proxy.Log.Count("names no broker"), 2)
	a.Admin.ExpectAll("T", "for-a")
	b.Admin.ExpectAll("T", "for-test")
	if !locksQueue(c, "c", 0) || b.Stats().QueueLocks != 1 {
		t.Error("the lock is not on the broker that its body names")
	}
	c.Join("g", "c", "T", "*", 1)
	awaitMembers(a, "c")
	awaitMembers(b, "c")
	c.Close()
	awaitMembers(a)
	awaitMembers(b)
	testutil.Eventually(t, "the end of the links", func() bool { return a.Stats().Gateway.Inbound+b.Stats().Gateway.Inbound == 0 })
}

// startCutOffSlave returns a slave that has the offset 1 of the group g, and cannot reach a master.
func startCutOffSlave(t *testing.T, settings ...string) *Broker {
	master, slave := Start(t, AsReplica(), With(settings...)).Pair()
	master.Admin.MustSend(SendHeader("T", 0, ""), []byte("m"))
	master.Admin.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g"}`)
	master.Admin.MustCall(wire.RequestUpdateConsumerOffset,
		wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T", CommitOffset: 1}, "")
	testutil.Eventually(t, "the slave has the offset", func() bool { return len(slave.Parts().Offsets.Of("g", "T")) == 1 })
	slave.Controller.MasterAt.Store("")
	return slave
}

var offsetQuery = wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T"}

func codeAndOffset(response *wire.Command) string {
	offset, _ := response.GetExt("offset")
	return fmt.Sprintf("code %d, offset %s", response.Code, offset)
}

// queryAs writes an offset query of a client before 5.0 for a group, and returns its opaque.
func queryAs(c *Client, language wire.Language, group string) (opaque int32) {
	const version494 = 401
	opaque = c.Next()
	header := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T"}
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestQueryConsumerOffset, opaque, 0, language, version494, header, nil))
	return opaque
}

func TestSlaveWithoutAMasterTellsItsOwnOffsets(t *testing.T) {
	t.Parallel()
	c := startCutOffSlave(t).Admin
	for _, language := range []wire.Language{wire.LanguageJava, wire.LanguageCPP, wire.LanguageGo} {
		queryAs(c, language, "g")
		testutil.Equal(t, fmt.Sprint("the response for ", language), codeAndOffset(c.Receive()), "code 0, offset 1")
	}
}

// startFalseMaster returns the address of a server that accepts links, and lets respond answer the
// offset queries.
func startFalseMaster(t *testing.T, respond func(net.Conn) wire.Reply) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var accepting sync.WaitGroup
	t.Cleanup(accepting.Wait)
	t.Cleanup(func() { listener.Close() })
	accepting.Go(func() {
		for {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			handle := func(_ *client.Client, request *wire.Command) wire.Reply {
				if wire.RequestCode(request.Code) == wire.RequestQueryConsumerOffset {
					return respond(socket)
				}
				return wire.Reply{}
			}
			defer client.New(client.NewConn(socket, wire.EncodingBinary), client.Options{Handler: handle}).Close()
		}
	})
	return listener.Addr().String()
}

func TestForwardedOffsetQueryThatFailsSkipsNothing(t *testing.T) {
	t.Parallel()
	die := func(link net.Conn) wire.Reply {
		link.Close()
		return wire.Reply{None: true}
	}
	reject := func(net.Conn) wire.Reply { return wire.Reply{Code: wire.ResponseSystemBusy} }
	for want, respond := range map[string]func(net.Conn) wire.Reply{"code 0, offset 1": die, "code 0, offset -2": reject} {
		slave := startCutOffSlave(t)
		slave.Controller.MasterAt.Store(startFalseMaster(t, respond))
		var got string
		testutil.Eventually(t, "a forwarded query", func() bool {
			before := slave.Stats().Gateway.Forwarded
			queryAs(slave.Admin, wire.LanguageCPP, "g")
			got = codeAndOffset(slave.Admin.Receive())
			return slave.Stats().Gateway.Forwarded > before
		})
		testutil.Equal(t, "the response", got, want)
	}
}

func TestOffsetQueryOfTheCppClientWaitsForNoOtherJob(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	c := b.Connect()
	b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 1)
	defer b.HangPop(c, PopHeader("G", "T", 60_000)).Open()
	queryAs(c, wire.LanguageCPP, "g")
	testutil.Equal(t, "the response", codeAndOffset(c.Receive()), "code 0, offset 1")
}

func TestCommitOfTheUnavailableOffsetErasesNothing(t *testing.T) {
	t.Parallel()
	_, c := Start(t).ConnectWithTopic()
	c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g"}`)
	for _, offset := range []int64{1, wire.OffsetUnavailable} {
		commit := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "T", CommitOffset: offset}
		c.MustCall(wire.RequestUpdateConsumerOffset, commit, "")
	}
	testutil.Equal(t, "the response", codeAndOffset(c.Call(wire.RequestQueryConsumerOffset, offsetQuery, nil)), "code 0, offset 1")
}

// The receiver of the commit is in fact a slave, since a slave rejects commits for as long as the
// test needs.
func TestCommitThatTheMasterRejectsForNowIsPassedOnAgain(t *testing.T) {
	t.Parallel()
	master := upstream.Master{Addr: startCutOffSlave(t).Addr}
	defer master.Close()
	slave := Start(t, WithClosedPorts(), With("brokerRole=SLAVE", "brokerId=1"))
	slave.Join(broker.Replication{FindMaster: func() (_, _ string) { return }})
	slave.OpenPorts()
	slave.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 5)
	err := master.PassOn(t.Context(), slave.Parts().Offsets)
	testutil.Contains(t, "the error of PassOn", fmt.Sprint(err), "request 15 failed with code 11")
}

func TestPullAtANegativeOffsetMovesToTheGroupsOffset(t *testing.T) {
	t.Parallel()
	_, c := Start(t).ConnectWithTopic()
	for range 3 {
		c.MustSend(SendHeader("T", 0, ""), []byte("m"))
	}
	pull := PullHeader("T", 0, 0, "*")
	c.Pull(pull) // creates the group
	c.MustCall(wire.RequestUpdateConsumerOffset,
		wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: string(pull.ConsumerGroup), Topic: "T", CommitOffset: 2}, "")

	response := c.Pull(PullHeader("T", 0, -1, "*"))
	testutil.Equal(t, "the response code", wire.ResponseCode(response.Code), wire.ResponsePullOffsetMoved)
	next, _ := response.GetExt("nextBeginOffset")
	testutil.Equal(t, "the next offset", string(next), "2")
}

func TestSlaveThatKnowsNoOffsetMakesEachClientAskAgain(t *testing.T) {
	// Without any memory, each queue counts as old, so a new group is not simply sent to offset 0.
	budget.Process() // keeps the real limits
	defer func(real func() int64) { budget.TotalMemory = real }(budget.TotalMemory)
	budget.TotalMemory = func() int64 { return 0 }
	c := startCutOffSlave(t).Admin
	query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: "unknown", Topic: "T"}
	c.ExpectReply(wire.ResponseServiceNotAvailable, wire.RequestQueryConsumerOffset, query, "")

	queryAs(c, wire.LanguageCPP, "unknown")
	testutil.Equal(t, "the response for C++", codeAndOffset(c.Receive()), "code 0, offset -2")

	// The Node client calls itself Java. But unlike Java, it skips its backlog after a timeout.
	const nodeVersion = 121
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestQueryConsumerOffset, c.Next(), 0, wire.LanguageJava, nodeVersion, query, nil))
	testutil.Equal(t, "the response for Node", codeAndOffset(c.Receive()), "code 0, offset -2")

	// These requests are served in order, so a response to the first would arrive first.
	queryAs(c, wire.LanguageJava, "unknown")
	second := queryAs(c, wire.LanguageJava, "g")
	testutil.Equal(t, "the request that the first response for Java 4 answers", c.Receive().Opaque, second)
}
