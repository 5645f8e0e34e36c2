package broker

import (
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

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
	add     func(c *testClient, user string, i int) *wire.Command
	code    wire.ResponseCode // of the rejection
}

// fill adds greedy's entries from first on until its share is used, and returns their number.
func (f filling) fill(b tenants, first int) int {
	b.t.Helper()
	c := b.greedy()
	for i := range 2000 {
		if cmd := f.add(c, "greedy", first+i); cmd.Code != 0 {
			expectRemark(b.t, cmd, f.code, "user greedy has used its share")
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

func (f filling) served(b tenants) { expectRemark(b.t, f.add(b.modest(), "modest", 1), 0, "") }

func (f filling) servedAcrossRestarts(b tenants) {
	f.served(b)
	b.restart(b.Disk)
	if n := f.fill(b, 20_000); n > 0 {
		b.t.Errorf("the restart has given greedy %d more", n)
	}
	expectRemark(b.t, f.add(b.modest(), "modest", 2), 0, "")
}

func entryName(user string, i int) string { return fmt.Sprint(user, "-", i) }

func storeOne(b tenants, user string) {
	b.admin.mustSend(sendHeader(topicOfTenant[user], 0, ""), []byte("x"))
	b.admin.drain(topicOfTenant[user], 0, 0, 1)
}

func (b tenants) createGroup(name string) {
	b.admin.mustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Sprintf(`{"groupName":%q}`, name))
}

func allowAll(b tenants, user string) {
	b.addUser(user, "Allow Topic:"+user+"-* All", "Allow Group:"+user+"-* All")
}

var fillsGroups = filling{storeOne, func(c *testClient, user string, i int) *wire.Command {
	return c.pull(pullAs(entryName(user, i), topicOfTenant[user]))
}, wire.ResponseSystemBusy}

var fillsTopics = filling{nil, func(c *testClient, user string, i int) *wire.Command {
	return c.send(sendHeader(entryName(user, i), 0, ""), []byte("x"))
}, wire.ResponseSystemBusy}

// fillsQueues enlarges a single topic.
var fillsQueues = filling{allowAll, func(c *testClient, user string, i int) *wire.Command {
	queues := int32(20 + i%10_000 + i/20_000*40)
	return c.call(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: user + "-t", DefaultTopic: "TBW102",
		ReadQueueNums: queues, WriteQueueNums: queues, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag}, nil)
}, wire.ResponseSystemBusy}

// fillsOffsets uses a group that an administrator has made, and that both users share.
var fillsOffsets = filling{func(b tenants, user string) {
	b.createGroup("shared")
	b.addUser(user, "Allow Topic:"+topicOfTenant[user]+" Sub", "Allow Group:shared Sub")
}, func(c *testClient, user string, i int) *wire.Command {
	h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "shared", Topic: topicOfTenant[user], QueueID: int32(i)}
	return c.call(wire.RequestUpdateConsumerOffset, h, nil)
}, wire.ResponseSystemBusy}

var fillsDeliveries = filling{storeOne, func(c *testClient, user string, i int) *wire.Command {
	h := popHeader(entryName(user, i), topicOfTenant[user], 0)
	h.InvisibleTime = 360 * 24 * 3600_000
	return c.call(wire.RequestPopMessage, h, nil)
}, wire.ResponsePollingFull}

var fillsModes = filling{allowAll, func(c *testClient, user string, i int) *wire.Command {
	body := fmt.Appendf(nil, `{"consumerGroup":%q,"topic":"T","mode":"POP","peregrineOwner":"modest"}`, entryName(user, i))
	return c.call(wire.RequestSetMessageRequestMode, nil, body)
}, wire.ResponseSystemBusy}

var fewLightQueues = append([]string{"enableLmqQuota=true", "maxLmqConsumeQueueNum=20"}, lightSettings...)

func fillsLight(properties string) filling {
	return filling{func(b tenants, user string) {
		b.addUser(user, "Allow Topic:"+topicOfTenant[user]+" Pub", "Allow Topic:%LMQ%"+user+"-* Pub")
	}, func(c *testClient, user string, i int) *wire.Command {
		return c.send(sendHeader(topicOfTenant[user], 0, properties+toLight("%LMQ%"+entryName(user, i))), []byte("x"))
	}, wire.ResponseSystemBusy}
}

// startNear charges greedy with most of a share that would take long to fill.
func (b tenants) startNear(user string, limit owners.Limit, n int64) {
	if user == "greedy" {
		b.usage.Take(limit, account.User(user), n, now()+3600_000, 0, 2*n)
	}
}

var fillsTimers = filling{func(b tenants, user string) {
	disk, _ := b.Disk.DiskUsage("/data")
	b.startNear(user, owners.Timers, disk.Total/4-50_000)
}, func(c *testClient, user string, _ int) *wire.Command {
	return c.send(sendHeader(topicOfTenant[user], 0, "TIMER_DELAY_SEC\x013600\x02"), make([]byte, 1000))
}, wire.ResponseSystemBusy}

var fillsTombstones = filling{func(b tenants, user string) {
	allowAll(b, user)
	b.startNear(user, owners.Tombstones, store.TombstonesMax/2-5)
}, func(c *testClient, user string, i int) *wire.Command {
	return c.call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: entryName(user, i)}, nil)
}, wire.ResponseSystemBusy}

// The slave has no file with the owners, but only the records.
func TestSharesSurviveAFailover(t *testing.T) {
	o := smallContainer
	smallTables(&o.Limits.Memory)
	smallPops(&o.Limits.Memory)
	for name, f := range map[string]filling{"groups": fillsGroups, "topics": fillsTopics, "offsets": fillsOffsets,
		"deliveries": fillsDeliveries, "tombstones": fillsTombstones} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			start := func() *testBroker {
				ports, peers := tlstest.Node(t, tlstest.ClusterSecret)
				return Start(t, AsReplica(), WithOptions(Options{Limits: o.Limits, TLS: ports,
					Security: client.Security{Peers: peers}}), With(aclSettings...))
			}
			master, slave := start(), start()
			master.promote(1, 1)
			slave.catchUp(2, master, 1, 1)
			b := tenants{testBroker: master, t: t}
			b.admin = b.as("root")
			for user, topic := range topicOfTenant {
				b.admin.createTopic(topic, 1)
				b.addUser(user, "Allow Topic:"+topic+" Sub", "Allow Topic:"+user+"-* Pub", "Allow Group:"+user+"-* Sub")
			}
			f.exhaust(b)
			f.served(b)
			master.state.FlushAll()
			testutil.Eventually(t, "the slave", func() bool { return slave.store.Wrote() == master.store.Wrote() })
			master.stop()
			slave.promote(2, 2)
			b.testBroker = slave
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
	expectRemark(b.t, b.greedy().heartbeatResponse(heartbeatWith("consumer", "greedy", 1000)), wire.ResponseSuccess, remark)
	expectBusy(b.t, b.greedy().heartbeatResponse(heartbeatWith("consumer", "greedy-new", 1)), remark)
	if !b.hasTopic("%RETRY%greedy-0") || b.hasTopic("%RETRY%greedy-999") {
		b.t.Fatal("greedy has no retry topics, or all")
	}
}

func getsARetryTopic(b tenants) {
	b.modest().request(wire.RequestHeartBeat, heartbeatWith("consumer", "modest", 1))
	if !b.hasTopic("%RETRY%modest-0") {
		b.t.Fatal("modest has no retry topic")
	}
}

func (b tenants) tracks(group, topic string) (position, traffic bool) {
	_, position = b.pulled.Query([]byte(group), []byte(topic), 0)
	return position, b.stats.Find(stats.GroupGetNums, topic+"@"+group) != nil
}

func exhaustTracking(b tenants) {
	c := b.greedy()
	for topic := range 10 {
		c.mustSend(sendHeader(entryName("greedy", topic), 0, ""), []byte("x"))
		c.awaitPull("greedy-0", entryName("greedy", topic))
		for group := range 20 {
			c.pull(pullAs(entryName("greedy", group), entryName("greedy", topic)))
		}
	}
	if position, traffic := b.tracks("greedy-19", "greedy-9"); position || traffic {
		b.t.Fatal("greedy has met no limit")
	}
}

func (c *testClient) awaitPull(group, topic string) {
	testutil.Eventually(c.t, "a message", func() bool { return c.pull(pullAs(group, topic)).Code == 0 })
}

func isTracked(b tenants) {
	storeOne(b, "modest")
	b.modest().awaitPull("modest-g", "Other")
	if position, traffic := b.tracks("modest-g", "Other"); !position || !traffic {
		b.t.Fatalf("position: %v, traffic: %v", position, traffic)
	}
}

func exhaustHeldPops(b tenants) {
	for i := range 4 {
		b.greedy().beginPop(b.testBroker, popHeader(entryName("greedy", i), "T", 100_000), int64(i+1))
	}
	cmd := b.greedy().call(wire.RequestPopMessage, popHeader("greedy-last", "T", 100_000), nil)
	expectRemark(b.t, cmd, wire.ResponsePollingFull, "user greedy has used its share")
}

func holdsAPop(b tenants) {
	b.modest().beginPop(b.testBroker, popHeader("modest-g", "Other", 100_000), 5)
}

// Each of greedy's connections is smaller than the one of modest.
func exhaustRegistrations(b tenants) {
	first, beat := b.greedy(), heartbeatWith("consumer", "greedy", 1)
	first.request(wire.RequestHeartBeat, beat)
	filling{nil, func(_ *testClient, user string, i int) *wire.Command {
		return b.as(user).call(wire.RequestHeartBeat, nil, heartbeatWith("producer", entryName(user, i), 1))
	}, wire.ResponseSystemBusy}.exhaust(b)
	expectRemark(b.t, first.heartbeatResponse(beat), wire.ResponseSuccess, "")
}

// heartbeatResponse skips the notifications that a heartbeat causes.
func (c *testClient) heartbeatResponse(body []byte) *wire.Command {
	c.write(requestFrame(wire.RequestHeartBeat, nil, body))
	for {
		if cmd := c.receive(); cmd.IsResponse() {
			return cmd
		}
	}
}

func staysRegistered(b tenants) {
	b.modest().request(wire.RequestHeartBeat, heartbeatWith("producer", "modest", 20))
	if members, _ := b.clients.Producers("modest-0"); len(members) != 1 {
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
	cmd := b.as(user).call(wire.RequestLockBatchMQ, nil, []byte(body))
	return strings.Count(string(cmd.Body), "queueId"), cmd
}

func exhaustLocks(b tenants) {
	const remark = "user greedy has used its share of the queue locks"
	for i := range 30 {
		if n, cmd := b.lockQueues("greedy", i, 2); n == 0 {
			expectBusy(b.t, cmd, remark)
			n, cmd = b.lockQueues("greedy", 0, 4)
			expectRemark(b.t, cmd, wire.ResponseSuccess, remark)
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
	b.admin.deleteTopic("greedy-10000")
	b.admin.mustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "greedy-10000"}, "")
	if groups, topics := fillsGroups.fill(b, 20_000), fillsTopics.fill(b, 20_000); groups != 1 || topics != 1 {
		t.Errorf("greedy has got %d groups and %d topics for one of each", groups, topics)
	}
	fillsLight("").exhaust(b)
	b.admin.deleteTopic("%LMQ%greedy-10000")
	if n := fillsLight("").fill(b, 20_000); n != 1 {
		t.Errorf("greedy has got %d light queues for one", n)
	}
}

// Apache RocketMQ's slaves and mqadmin ask for all offsets in one frame.
func TestOneTenantsOffsetsDoNotStopTheCopyOfOthers(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{shrink: func(m *budget.Memory) { m.State = 4 << 30 }})))
	const side = 260
	for i := range side * side {
		b.offsets.Commit(account.User("greedy"), fmt.Appendf(nil, "%0120d", i/side), fmt.Appendf(nil, "%0120d", i%side), 0, 1)
	}
	b.offsets.Commit(account.User("modest"), []byte("modest-g"), []byte("Other"), 0, 7)
	body := string(b.admin.mustCall(wire.RequestGetAllConsumerOffset, nil, "").Body)
	if !strings.Contains(body, `"Other@modest-g"`) || !strings.Contains(body, "lightParts") {
		t.Errorf("the response of %d bytes lacks modest's offset, or does not say that it is incomplete", len(body))
	}
}

// serveNamesrv returns the address of a standalone name server.
func serveNamesrv(t *testing.T, bytesMax int64) string {
	routes, err := namesrv.New(namesrv.Options{KV: discardedFile{}, Settings: discardedFile{}, Ledgers: budget.Limited(bytesMax),
		Logger: slog.New(slog.DiscardHandler), Now: now})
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
	b.greedy().request(wire.RequestHeartBeat, heartbeatWith("consumer", "greedy", 4000))
	b.addUser("early", "Allow Group:early-* Sub").request(wire.RequestHeartBeat, heartbeatWith("consumer", "early", 1))
	if b.topics.Count() < 4000 {
		t.Fatalf("only %d topics", b.topics.Count())
	}
	addr := serveNamesrv(t, 1<<20)
	r := registrar.New(registrar.Options{Cluster: "C", Broker: "test", Addr: b.addr, Logger: b.Logger, Topics: b.Topics})
	defer r.Stop()
	r.Configure(registrar.Settings{Addrs: []string{addr}, Period: time.Hour, Timeout: time.Hour})
	testutil.Eventually(t, "the registration", func() bool { return r.Status()[addr] })
	c := dial(t, addr, wire.EncodingJSON)
	for _, topic := range []string{"T", "Other", "%RETRY%early-0"} {
		c.mustCall(wire.RequestGetRouteInfoByTopic, wire.TopicRequestHeader{Topic: topic}, "")
	}
}

func TestWaitingTransactionsCostNoCopyPerRound(t *testing.T) {
	b := Start(t, With("transactionTimeOut=1", "transactionCheckInterval=100", "transactionCheckMax=100000"))
	c := transactional{dial(t, b.addr, wire.EncodingJSON)}
	c.createTopic("T", 1)
	c.join()
	sender := transactional{dial(t, b.addr, wire.EncodingJSON)}
	sender.begin("T", 0, "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS\x01999999\x02")
	sender.begin("T", 0, "unknown", "")
	c.respondToChecks(4, func(string) int32 { return 0 })
	if n := b.store.Queue(topics.HalfTopic, 0).Max(); n != 3 {
		t.Errorf("%d half messages, want the two and one copy", n)
	}
}

func TestChecksArriveBehindHalfMessagesThatInflate(t *testing.T) {
	const bombs, size = 60, 3 << 20
	b := Start(t, WithGRPC(), With("transactionTimeOut=1", "transactionCheckInterval=3600000"))
	b.addTopic("T", "TRANSACTION", 1)
	c := b.dialGRPC("c")
	bomb := newMessage("T", "bomb", asHalf)
	bomb.Body = make([]byte, size)
	gzipped(bomb)
	for i := range bombs {
		bomb.SystemProperties.MessageId = fmt.Sprint("bomb", i)
		c.send(bomb)
	}
	b.addTopic("Other", "TRANSACTION", 1)
	other := b.dialGRPC("other")
	other.send(newMessage("Other", "plain", asHalf))
	otherStream, _ := other.settings(publishing("Other"))
	stream, _ := c.settings(publishing("T"))
	sent := now()
	testutil.Eventually(t, "the end of the immunity", func() bool { return now() > sent+1 })
	b.transactions.Round()
	for want, recv := range map[int]func() (*pb.TelemetryCommand, error){size: stream.Recv, len("plain"): otherStream.Recv} {
		command, err := recv()
		if got := len(command.GetRecoverOrphanedTransactionCommand().GetMessage().GetBody()); got != want {
			t.Errorf("a check of %d bytes, want %d: %v", got, want, err)
		}
	}
}
