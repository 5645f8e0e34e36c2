package broker_test

import (
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/stats"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/node/namesrv"
	"peregrine/node/namesrv/registrar"
	"peregrine/store"
	"peregrine/wire"
	"peregrine/wire/client"
)

// This file has the rows of sharedLimits for the entries of tables.

var (
	smallTables = ceiling(96<<10, budget.Topics, budget.Groups, budget.Offsets, budget.PullPositions, budget.Statistics)
	smallPops   = ceiling(96<<10, budget.Deliveries, budget.Modes)
)

var topicOfTenant = map[string]string{"greedy": "T", "modest": "Other"}

// filling adds entries to a durable table.
type filling struct {
	prepare func(b tenants, user string) // optional
	add     func(c *Client, user string, i int) *wire.Command
	code    wire.ResponseCode // of the rejection
}

// fill adds greedy's entries from first on until its share is used, and returns their number.
func (f filling) fill(b tenants, first int) int {
	b.t.Helper()
	c := b.greedy()
	for i := range 2000 {
		if cmd := f.add(c, "greedy", first+i); cmd.Code != 0 {
			ExpectRemark(b.t, cmd, f.code, "user greedy has used its share")
			return i
		}
	}
	b.t.Fatal("greedy has met no limit")
	return 0
}

func (f filling) exhaust(b tenants) {
	if f.prepare != nil {
		f.prepare(b, "greedy")
		f.prepare(b, "modest")
	}
	if f.fill(b, 10_000) == 0 {
		b.t.Fatal("greedy has got nothing")
	}
}

func (f filling) served(b tenants) { ExpectRemark(b.t, f.add(b.modest(), "modest", 1), 0, "") }

func (f filling) servedAcrossRestarts(b tenants) {
	f.served(b)
	b.Restart(b.Disk)
	if n := f.fill(b, 20_000); n > 0 {
		b.t.Errorf("the restart has given greedy %d more", n)
	}
	ExpectRemark(b.t, f.add(b.modest(), "modest", 2), 0, "")
}

func entryName(user string, i int) string { return fmt.Sprint(user, "-", i) }

func storeOne(b tenants, user string) {
	b.Admin.MustSend(SendHeader(topicOfTenant[user], 0, ""), []byte("x"))
	b.Admin.Drain(topicOfTenant[user], 0, 0, 1)
}

func (b tenants) createGroup(name string) {
	b.Admin.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q}`, name))
}

func allowAll(b tenants, user string) {
	b.AddUser(user, "Allow Topic:"+user+"-* All", "Allow Group:"+user+"-* All")
}

var fillsGroups = filling{storeOne, func(c *Client, user string, i int) *wire.Command {
	return c.Pull(PullAs(entryName(user, i), topicOfTenant[user]))
}, wire.ResponseSystemBusy}

var fillsTopics = filling{nil, func(c *Client, user string, i int) *wire.Command {
	return c.Send(SendHeader(entryName(user, i), 0, ""), []byte("x"))
}, wire.ResponseSystemBusy}

// fillsQueues enlarges a single topic.
var fillsQueues = filling{allowAll, func(c *Client, user string, i int) *wire.Command {
	queues := int32(20 + i%10_000 + i/20_000*80)
	return c.Call(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: user + "-t", DefaultTopic: "TBW102",
		ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag}, nil)
}, wire.ResponseSystemBusy}

// fillsOffsets uses a group that an administrator has made, and that both users share.
var fillsOffsets = filling{func(b tenants, user string) {
	b.createGroup("shared")
	b.AddUser(user, "Allow Topic:"+topicOfTenant[user]+" Sub", "Allow Group:shared Sub")
}, func(c *Client, user string, i int) *wire.Command {
	h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "shared", Topic: topicOfTenant[user], QueueID: int32(i)}
	return c.Call(wire.RequestUpdateConsumerOffset, h, nil)
}, wire.ResponseSystemBusy}

var fillsDeliveries = filling{storeOne, func(c *Client, user string, i int) *wire.Command {
	h := PopHeader(entryName(user, i), topicOfTenant[user], 0)
	h.InvisibleTime = 360 * 24 * 3600_000
	return c.Call(wire.RequestPopMessage, h, nil)
}, wire.ResponsePollingFull}

var fillsModes = filling{allowAll, func(c *Client, user string, i int) *wire.Command {
	body := fmt.Appendf(nil, `{"consumerGroup":%q,"topic":"T","mode":"POP","peregrineOwner":"modest"}`, entryName(user, i))
	return c.Call(wire.RequestSetMessageRequestMode, nil, body)
}, wire.ResponseSystemBusy}

var fewLightQueues = append([]string{"enableLmqQuota=true", "maxLmqConsumeQueueNum=20"}, LightSettings...)

func fillsLight(properties string) filling {
	return filling{func(b tenants, user string) {
		b.AddUser(user, "Allow Topic:"+topicOfTenant[user]+" Pub", "Allow Topic:%LMQ%"+user+"-* Pub")
	}, func(c *Client, user string, i int) *wire.Command {
		return c.Send(SendHeader(topicOfTenant[user], 0, properties+ToLight("%LMQ%"+entryName(user, i))), []byte("x"))
	}, wire.ResponseSystemBusy}
}

// startNear charges greedy with most of a share that would take long to fill.
func (b tenants) startNear(user string, limit owners.Limit, n int64) {
	if user == "greedy" {
		b.Parts().Usage.Take(limit, account.User(user), n, Now()+3600_000, 0, 2*n)
	}
}

var fillsTimers = filling{func(b tenants, user string) {
	disk, _ := b.Disk.DiskUsage("/data")
	b.startNear(user, owners.Timers, disk.Total/2/8*7-50_000)
}, func(c *Client, user string, _ int) *wire.Command {
	return c.Send(SendHeader(topicOfTenant[user], 0, "TIMER_DELAY_SEC\x013600\x02"), make([]byte, 1000))
}, wire.ResponseSystemBusy}

var fillsTombstones = filling{func(b tenants, user string) {
	allowAll(b, user)
	b.startNear(user, owners.Tombstones, store.TombstonesMax/8*7-5)
}, func(c *Client, user string, i int) *wire.Command {
	return c.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: entryName(user, i)}, nil)
}, wire.ResponseSystemBusy}

// The slave has no file with the owners, but only the records.
func TestSharesSurviveAFailover(t *testing.T) {
	o := SmallContainer
	smallTables(&o.Limits.Memory)
	smallPops(&o.Limits.Memory)
	for name, f := range map[string]filling{"groups": fillsGroups, "topics": fillsTopics, "offsets": fillsOffsets,
		"deliveries": fillsDeliveries, "tombstones": fillsTombstones} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			start := func() *Broker {
				ports, peers := tlstest.Node(t, tlstest.ClusterSecret)
				return Start(t, AsReplica(), WithOptions(broker.Options{Limits: o.Limits, TLS: ports,
					Security: client.Security{Peers: peers}}), With(ACLSettings...))
			}
			master, slave := start(), start()
			master.Promote(1, 1)
			slave.CatchUp(2, master, 1, 1)
			b := tenants{Broker: master, t: t}
			b.Admin = b.As("root")
			for user, topic := range topicOfTenant {
				b.Admin.CreateTopic(topic, 1)
				b.AddUser(user, "Allow Topic:"+topic+" Sub", "Allow Topic:"+user+"-* Pub", "Allow Group:"+user+"-* Sub")
			}
			f.exhaust(b)
			f.served(b)
			master.Parts().State.FlushAll()
			testutil.Eventually(t, "the slave", func() bool { return slave.Store.Wrote() == master.Store.Wrote() })
			master.Shutdown()
			slave.Promote(2, 2)
			b.Broker = slave
			if n := f.fill(b, 20_000); n > 0 {
				t.Errorf("the failover has given greedy %d more", n)
			}
		})
	}
}

// heartbeatWith names n consumer or producer groups of a user.
func heartbeatWith(kind, user string, n int) []byte {
	var list []string
	for i := range n {
		list = append(list, fmt.Sprintf(`{"groupName":%q}`, entryName(user, i)))
	}
	return fmt.Appendf(nil, `{"clientID":%q,"%sDataSet":[%s]}`, user, kind, strings.Join(list, ","))
}

func exhaustByHeartbeats(b tenants) {
	const remark = "user greedy has used its share of the subscription groups"
	ExpectRemark(b.t, heartbeatResponse(b.greedy(), heartbeatWith("consumer", "greedy", 1000)), wire.ResponseSuccess, remark)
	ExpectBusy(b.t, heartbeatResponse(b.greedy(), heartbeatWith("consumer", "greedy-new", 1)), remark)
	if !b.HasTopic("%RETRY%greedy-0") || b.HasTopic("%RETRY%greedy-999") {
		b.t.Fatal("greedy has no retry topics, or all")
	}
}

func getsARetryTopic(b tenants) {
	b.modest().Request(wire.RequestHeartBeat, heartbeatWith("consumer", "modest", 1))
	if !b.HasTopic("%RETRY%modest-0") {
		b.t.Fatal("modest has no retry topic")
	}
}

func (b tenants) tracks(group, topic string) (position, traffic bool) {
	_, position = b.Parts().Pulled.Query([]byte(group), []byte(topic), 0)
	return position, b.Parts().Stats.Find(stats.GroupGetNums, topic+"@"+group) != nil
}

func exhaustTracking(b tenants) {
	c := b.greedy()
	for topic := range 10 {
		c.MustSend(SendHeader(entryName("greedy", topic), 0, ""), []byte("x"))
		awaitPull(c, "greedy-0", entryName("greedy", topic))
		for group := range 20 {
			c.Pull(PullAs(entryName("greedy", group), entryName("greedy", topic)))
		}
	}
	if position, traffic := b.tracks("greedy-19", "greedy-9"); position || traffic {
		b.t.Fatal("greedy has met no limit")
	}
}

func awaitPull(c *Client, group, topic string) {
	testutil.Eventually(c.T, "a message", func() bool { return c.Pull(PullAs(group, topic)).Code == 0 })
}

func isTracked(b tenants) {
	storeOne(b, "modest")
	awaitPull(b.modest(), "modest-g", "Other")
	if position, traffic := b.tracks("modest-g", "Other"); !position || !traffic {
		b.t.Fatalf("position: %v, traffic: %v", position, traffic)
	}
}

func exhaustHeldPops(b tenants) {
	for i := range 7 {
		b.greedy().BeginPop(b.Broker, PopHeader(entryName("greedy", i), "T", 100_000), int64(i+1))
	}
	cmd := b.greedy().Call(wire.RequestPopMessage, PopHeader("greedy-last", "T", 100_000), nil)
	ExpectRemark(b.t, cmd, wire.ResponsePollingFull, "user greedy has used its share")
}

func holdsAPop(b tenants) {
	b.modest().BeginPop(b.Broker, PopHeader("modest-g", "Other", 100_000), 8)
}

// Each of greedy's connections is smaller than the one of modest.
func exhaustRegistrations(b tenants) {
	first, beat := b.greedy(), heartbeatWith("consumer", "greedy", 1)
	first.Request(wire.RequestHeartBeat, beat)
	filling{nil, func(_ *Client, user string, i int) *wire.Command {
		return b.As(user).Call(wire.RequestHeartBeat, nil, heartbeatWith("producer", entryName(user, i), 1))
	}, wire.ResponseSystemBusy}.exhaust(b)
	ExpectRemark(b.t, heartbeatResponse(first, beat), wire.ResponseSuccess, "")
}

// heartbeatResponse skips the notifications that a heartbeat causes.
func heartbeatResponse(c *Client, body []byte) *wire.Command {
	c.Write(RequestFrame(wire.RequestHeartBeat, nil, body))
	for {
		if cmd := c.Receive(); cmd.IsResponse() {
			return cmd
		}
	}
}

func staysRegistered(b tenants) {
	b.modest().Request(wire.RequestHeartBeat, heartbeatWith("producer", "modest", 20))
	if members, _ := b.Parts().Clients.Producers("modest-0"); len(members) != 1 {
		b.t.Fatal("modest was evicted")
	}
}

// lockQueues returns how many of n queues a new connection gets, and the response.
func (b tenants) lockQueues(user string, group, n int) (int, *wire.Command) {
	var list []string
	for i := range n {
		list = append(list, fmt.Sprintf(`{"brokerName":"test","topic":%q,"queueId":%d}`, topicOfTenant[user], i))
	}
	body := fmt.Sprintf(`{"clientId":"c","consumerGroup":%q,"mqSet":[%s]}`, entryName(user, group), strings.Join(list, ","))
	cmd := b.As(user).Call(wire.RequestLockBatchMQ, nil, []byte(body))
	return strings.Count(string(cmd.Body), "queueId"), cmd
}

func exhaustLocks(b tenants) {
	const remark = "user greedy has used its share of the queue locks"
	for i := range 200 {
		if n, cmd := b.lockQueues("greedy", i, 2); n == 0 {
			ExpectBusy(b.t, cmd, remark)
			n, cmd = b.lockQueues("greedy", 0, 4)
			ExpectRemark(b.t, cmd, wire.ResponseSuccess, remark)
			if n != 2 {
				b.t.Errorf("%d locks, want the 2 renewals", n)
			}
			return
		}
	}
	b.t.Fatal("greedy has met no limit")
}

func getsLocks(b tenants) {
	if n, _ := b.lockQueues("modest", 0, 8); n != 8 {
		b.t.Fatalf("modest has got %d locks of 8", n)
	}
}

func TestDeletingAnEntryGivesItsShareBack(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{shrink: smallTables, settings: fewLightQueues})))
	fillsGroups.exhaust(b)
	fillsTopics.exhaust(b)
	b.Admin.DeleteTopic("greedy-10000")
	b.Admin.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "greedy-10000"}, "")
	if groups, topics := fillsGroups.fill(b, 20_000), fillsTopics.fill(b, 20_000); groups != 1 || topics != 1 {
		t.Errorf("greedy has got %d groups and %d topics for one of each", groups, topics)
	}
	fillsLight("").exhaust(b)
	b.Admin.DeleteTopic("%LMQ%greedy-10000")
	if n := fillsLight("").fill(b, 20_000); n != 1 {
		t.Errorf("greedy has got %d light queues for one", n)
	}
}

// Apache RocketMQ's slaves and mqadmin ask for all offsets in one frame.
func TestOneTenantsOffsetsDoNotStopTheCopyOfOthers(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{shrink: func(m *budget.Memory) { m.State = 4 << 30 }})))
	const side = 260
	for i := range side * side {
		b.Parts().Offsets.Commit(account.User("greedy"), fmt.Appendf(nil, "%0120d", i/side), fmt.Appendf(nil, "%0120d", i%side), 0, 1)
	}
	b.Parts().Offsets.Commit(account.User("modest"), []byte("modest-g"), []byte("Other"), 0, 7)
	body := string(b.Admin.MustCall(wire.RequestGetAllConsumerOffset, nil, "").Body)
	if !strings.Contains(body, `"Other@modest-g"`) || !strings.Contains(body, "lightParts") {
		t.Errorf("the response of %d bytes lacks modest's offset, or does not say that it is incomplete", len(body))
	}
}

// serveNamesrv returns the address of a standalone name server.
func serveNamesrv(t *testing.T, bytesMax int64) string {
	routes, err := namesrv.New(namesrv.Options{KV: DiscardedFile{}, Settings: DiscardedFile{}, Ledgers: budget.Limited(bytesMax),
		Logger: slog.New(slog.DiscardHandler), Now: Now})
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	serve := func(c *client.Client, cmd *wire.Command) wire.Reply { return routes.Process(cmd, c, netip.AddrPort{}) }
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			defer client.New(client.NewConn(conn, wire.EncodingJSON), client.Options{Handler: serve}).Close()
		}
	}()
	return l.Addr().String()
}

// The name server has room for 1,700 routes. The last page has the retry topic of "early".
func TestOneTenantsTopicsTakeNoRouteFromAnother(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{shrink: func(m *budget.Memory) { *m = budget.Divide(2 << 30) }})))
	b.greedy().Request(wire.RequestHeartBeat, heartbeatWith("consumer", "greedy", 4000))
	b.AddUser("early", "Allow Group:early-* Sub").Request(wire.RequestHeartBeat, heartbeatWith("consumer", "early", 1))
	if b.Parts().Topics.Count() < 4000 {
		t.Fatalf("only %d topics", b.Parts().Topics.Count())
	}
	addr := serveNamesrv(t, 1<<20)
	r := registrar.New(registrar.Options{Cluster: "C", Broker: "test", Addr: b.Addr, Logger: b.Logger, Topics: b.Topics})
	defer r.Stop()
	r.Configure(registrar.Settings{Addrs: []string{addr}, Period: time.Hour, Timeout: time.Hour})
	testutil.Eventually(t, "the registration", func() bool { return r.Status()[addr] })
	c := Dial(t, addr, wire.EncodingJSON)
	for _, topic := range []string{"T", "Other", "%RETRY%early-0"} {
		c.MustCall(wire.RequestGetRouteInfoByTopic, wire.TopicRequestHeader{Topic: topic}, "")
	}
}

func TestWaitingTransactionsCostNoCopyPerRound(t *testing.T) {
	b := Start(t, With("transactionTimeOut=1", "transactionCheckInterval=100", "transactionCheckMax=100000"))
	c := Transactional{Client: Dial(t, b.Addr, wire.EncodingJSON)}
	c.CreateTopic("T", 1)
	c.Join()
	sender := Transactional{Client: Dial(t, b.Addr, wire.EncodingJSON)}
	sender.Begin("T", 0, "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS\x01999999\x02")
	sender.Begin("T", 0, "unknown", "")
	c.RespondToChecks(4, func(string) int32 { return 0 })
	if n := b.Store.Queue(topics.HalfTopic, 0).Max(); n != 3 {
		t.Errorf("%d half messages, want the two and one copy", n)
	}
}

func TestChecksArriveBehindHalfMessagesThatInflate(t *testing.T) {
	const bombs, size = 60, 3 << 20
	b := Start(t, WithGRPC(), With("transactionTimeOut=1", "transactionCheckInterval=3600000"))
	b.AddTopic("T", "TRANSACTION", 1)
	c := b.DialGRPC("c")
	bomb := NewMessage("T", "bomb", AsHalf)
	bomb.Body = make([]byte, size)
	Gzipped(bomb)
	for i := range bombs {
		bomb.SystemProperties.MessageId = fmt.Sprint("bomb", i)
		c.Send(bomb)
	}
	b.AddTopic("Other", "TRANSACTION", 1)
	other := b.DialGRPC("other")
	other.Send(NewMessage("Other", "plain", AsHalf))
	otherStream, _ := other.Settings(Publishing("Other"))
	stream, _ := c.Settings(Publishing("T"))
	sent := Now()
	testutil.Eventually(t, "the end of the immunity", func() bool { return Now() > sent+1 })
	b.Parts().Transactions.Round()
	for want, recv := range map[int]func() (*pb.TelemetryCommand, error){size: stream.Recv, len("plain"): otherStream.Recv} {
		command, err := recv()
		if got := len(command.GetRecoverOrphanedTransactionCommand().GetMessage().GetBody()); got != want {
			t.Errorf("a check of %d bytes, want %d: %v", got, want, err)
		}
	}
}

// These keys come from Apache's files, where they mean what they say.
func TestSoleUserGetsSevenEighthsOfAConfiguredLimit(t *testing.T) {
	const want = 88 // of 100
	start := func(t *testing.T, settings ...string) tenants {
		return addTenants(t, Start(t, With(settings...), WithACL()))
	}
	t.Run("maxLmqConsumeQueueNum", func(t *testing.T) {
		b := start(t, append([]string{"enableLmqQuota=true", "maxLmqConsumeQueueNum=100"}, LightSettings...)...)
		fillsLight("").prepare(b, "greedy")
		testutil.Equal(t, "the light queues", fillsLight("").fill(b, 0), want)
	})
	t.Run("maxPopPollingSize", func(t *testing.T) {
		b := start(t, "maxPopPollingSize=100")
		c := b.greedy()
		for i := range int64(want) {
			c.BeginPop(b.Broker, PopHeader("greedy-g", "T", 60_000), i+1)
		}
		c.ExpectReply(wire.ResponsePollingFull, wire.RequestPopMessage, PopHeader("greedy-g", "T", 60_000), "")
	})
	t.Run("maxLiteSubscriptionCount", func(t *testing.T) {
		b := start(t, "maxLiteSubscriptionCount=100")
		b.Admin.CreateParent()
		b.Admin.BindGroup("G")
		b.AddUser("app", "Allow Topic:P Sub", "Allow Group:G Sub")
		c := b.GRPCAs("c", "app", "app-secret")
		add := func(names ...string) *pb.SyncLiteSubscriptionRequest {
			return SyncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, names...)
		}
		Expect(c, pb.Code_OK, c.SyncLiteSubscription, add(strings.Fields(ManyNames("l", want))...))
		Expect(c, pb.Code_LITE_SUBSCRIPTION_QUOTA_EXCEEDED, c.SyncLiteSubscription, add("more"))
	})
}
