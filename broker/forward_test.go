package broker

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/node/controller/replicas"
	"peregrine/wire"
	"peregrine/wire/client"
)

// yield does the master's part of a planned handover.
func (b *testBroker) yield() {
	epoch := b.Controller.epoch.Load()
	b.Controller.mandate.Store(&replicas.Mandate{Epoch: epoch, Asked: time.Now(), HandOver: true})
	testutil.Eventually(b.t, "the handover", func() bool {
		c := b.Controller.condition.Load()
		return c != nil && c.HandedOverEpoch == epoch
	})
}

// handOver makes next the master, and replaces the broker of b as the process does.
func (b *testBroker) handOver(id int64, next *testBroker, nextID int64) {
	t := b.t
	epoch := b.Controller.epoch.Load() + 1
	b.yield()
	next.promote(nextID, epoch)
	b.assign(id, next, nextID, epoch)
	<-b.Controller.reopen
	b.ended = true
	if err := b.store.Close(b.StopForReplacement(5 * time.Second)); err != nil {
		t.Fatal(err)
	}
	b.Controller.mandate.Store(nil)
	b.Options.Gateway = b.Gateway()
	b.restart(b.Disk)
	b.assign(id, next, nextID, epoch)
	testutil.Eventually(t, "the SyncStateSet", func() bool { return b.RoleErr() == nil && next.Replication().Master.InSync == 2 })
}

func onewaySend(topic, body string) []byte {
	return wire.AppendSendRequestV2(nil, wire.EncodingJSON, 0, wire.FlagOneway, sendHeader(topic, 0, ""), []byte(body))
}

// sendNumbers sends numbered messages until ctx ends, 16 at a time, of which every other one is
// one-way. It returns their number.
func sendNumbers(ctx context.Context, t *testing.T, c *client.Conn, topic string) (sent int) {
	for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
		for range 8 { // the reads have the errors
			_ = c.WriteRaw(onewaySend(topic, strconv.Itoa(sent)), waitMax)
			_, _ = c.WriteRequest(client.Send(sendHeader(topic, 0, ""), []byte(strconv.Itoa(sent+1))), waitMax)
			sent += 2
		}
		for range 8 {
			if cmd, err := c.ReadCommand(waitMax); err != nil || cmd.Code != 0 {
				t.Errorf("a send before %d to %s: %v, %+v", sent, topic, err, cmd)
				return 0
			}
		}
	}
	return sent
}

func TestHandoverFailsRepeatsAndReordersNoSend(t *testing.T) {
	a, b := Start(t, AsGRPCReplica()).Pair()
	ctx, stop := context.WithCancel(t.Context())
	var producers sync.WaitGroup
	defer producers.Wait()
	defer stop()
	var sent [4]int
	for i, node := range []*testBroker{a, b, a, b} {
		topic := fmt.Sprint("T", i)
		a.admin.createTopic(topic, 1)
		if i < 2 {
			c := dial(t, node.addr, wire.EncodingJSON)
			producers.Go(func() { sent[i] = sendNumbers(ctx, t, c.Conn, topic) })
			continue
		}
		c := node.dialGRPC(topic)
		producers.Go(func() {
			for ; ctx.Err() == nil; sent[i]++ {
				c.send(newMessage(topic, strconv.Itoa(sent[i])))
			}
		})
	}
	for range 2 {
		a.handOver(1, b, 2)
		b.handOver(2, a, 1)
	}
	stop()
	producers.Wait()
	for i, n := range sent {
		topic := fmt.Sprint("T", i)
		for at, body := range a.admin.drain(topic, 0, 0, n) {
			if body != strconv.Itoa(at) {
				t.Fatalf("%s has message %s at offset %d", topic, body, at)
			}
		}
		if stored := int(a.store.Queue(topic, 0).Max()); stored != n || n == 0 {
			t.Errorf("%s has %d of %d messages", topic, stored, n)
		}
	}
}

// mustCall skips the broker's own requests.
func (c *testClient) mustCall(code wire.RequestCode, header any, body string) *wire.Command {
	c.t.Helper()
	cmd, err := c.Do(client.Request{Code: code, Header: header, Body: []byte(body)}, waitMax)
	if err != nil || cmd.Code != 0 {
		c.t.Fatalf("request %d: %v, %+v", code, err, cmd)
	}
	return cmd
}

func (c *testClient) locksQueue(id string, queue int) bool {
	body := fmt.Sprintf(`{"clientId":%q,"consumerGroup":"g","mqSet":[{"brokerName":"test","topic":"T","queueId":%d}]}`, id, queue)
	return strings.Contains(string(c.mustCall(wire.RequestLockBatchMQ, nil, body).Body), "queueId")
}

func (b *testBroker) awaitMembers(want ...string) {
	b.t.Helper()
	testutil.Eventually(b.t, fmt.Sprint("the members ", want), func() bool { return slices.Equal(b.clients.ConsumerIDs("g"), want) })
}

// The clients say nothing after the handover.
func TestHandoverKeepsRegistrationsAndLocksAndEndsPolls(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	var consumers []*testClient
	var polls sync.WaitGroup
	for i, node := range []*testBroker{a, b} {
		c := dial(t, node.addr, wire.EncodingJSON)
		c.join("g", fmt.Sprint("remoting", i), "T", "*", 1)
		c.locksQueue("owner", i)
		c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 777, heldPullHeader("T", 0, 0, "*")))
		consumers = append(consumers, c)

		gone := dial(t, node.addr, wire.EncodingJSON)
		gone.join("g", "gone", "T", "*", 1)
		gone.mustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "gone", ConsumerGroup: "g"}, "")

		sdk := node.dialGRPC(fmt.Sprint("grpc", i))
		sdk.settings(subscribing("g", "T", "*"))
		polls.Go(func() {
			if status, _, err := sdk.poll(sdk.ctx, receiveOf("T", "g")); status.GetCode() != pb.Code_MESSAGE_NOT_FOUND {
				t.Errorf("a receive through node %d: %v, %v", i, status, err)
			}
		})
	}
	testutil.Eventually(t, "the polls", func() bool { return a.polls.Held() == 2 && a.Stats().Pops.Held == 2 })

	a.handOver(1, b, 2)
	polls.Wait()
	b.awaitMembers("grpc0", "grpc1", "remoting0", "remoting1")
	for i, c := range consumers {
		if cmd, err := c.ReadResponse(777, waitMax); err != nil || wire.ResponseCode(cmd.Code) != wire.ResponsePullNotFound {
			t.Errorf("a pull through node %d: %+v, %v", i, cmd, err)
		}
		if b.admin.locksQueue("other", i) {
			t.Errorf("the lock that was taken through node %d is lost", i)
		}
	}

	// A client whose connection closes is no member, but may still work on its queue.
	consumers[0].locksQueue("owner", 0)
	consumers[0].Close()
	b.awaitMembers("grpc0", "grpc1", "remoting1")
	if b.admin.locksQueue("other", 0) {
		t.Error("the end of a link has freed a lock")
	}
}

func TestClientThatDoesNotReadDoesNotDelayAChangeOfRole(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.admin.createTopic("T", 1)
	b.admin.mustSend(sendHeader("T", 0, ""), make([]byte, 400_000))
	b.admin.drain("T", 0, 0, 1)
	stored := records(t, b.admin.pull(pullHeader("T", 0, 0, "*")).Body)[0]
	view := client.Request{Code: wire.RequestViewMessageByID, Header: wire.ViewMessageRequestHeader{Offset: int64(stored.PhyOffset)}}
	for range 100 {
		_, _ = b.admin.WriteRequest(view, waitMax)
	}
	testutil.Eventually(t, "a pause", func() bool {
		before := b.Stats().Network.InFlight
		time.Sleep(100 * time.Millisecond)
		return before > 0 && b.Stats().Network.InFlight == before
	})
	began := time.Now()
	if err := b.Gateway().Detach(waitMax); err != nil || time.Since(began) >= waitMax {
		t.Errorf("the broker was detached after %v: %v", time.Since(began), err)
	}
}

func TestSlaveThatStopsForwardsTheCallsThatCrossItsGoAway(t *testing.T) {
	master, slave := Start(t, AsGRPCReplica()).Pair()
	endpoints := manual.NewBuilderWithScheme("passthrough")
	endpoints.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: slave.grpcAddr}, {Addr: master.grpcAddr}}})
	c := slave.dialGRPC("producer", rpc.WithResolvers(endpoints))
	c.send(newMessage("T", "first"))
	ctx, stop := context.WithCancel(t.Context())
	var producers sync.WaitGroup
	defer producers.Wait()
	defer stop()
	for range 32 {
		producers.Go(func() {
			for ctx.Err() == nil {
				c.send(newMessage("T", "m"))
			}
		})
	}
	c.send(newMessage("T", "second"))
	if err := slave.Gateway().Stop(waitMax); err != nil {
		t.Error(err)
	}
}

func TestSlaveRelaysTheMastersRequests(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With("notifyConsumerIdsChangedEnable=false")).Pair()
	forwarded := dial(t, slave.addr, wire.EncodingJSON)
	forwarded.join("g", "c", "T", "*", 1)
	ask := client.Request{Code: wire.RequestGetConsumerRunningInfo,
		Header: wire.GetConsumerRunningInfoRequestHeader{ConsumerGroup: "g", ClientID: "c"}}
	if _, err := master.admin.WriteRequest(ask, waitMax); err != nil {
		t.Fatal(err)
	}
	question := forwarded.receive()
	forwarded.write(wire.AppendResponse(nil, question.Encoding, question.Opaque, 0, "", nil, []byte("running")))
	if cmd := master.admin.receive(); string(cmd.Body) != "running" {
		t.Errorf("code %d %s, body %q", cmd.Code, cmd.Remark, cmd.Body)
	}

	// Consumers send heartbeats to every replica.
	direct := dial(t, master.addr, wire.EncodingJSON)
	direct.join("g", "c", "T", "*", 1)
	master.awaitMembers("c")
	direct.mustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "c", ConsumerGroup: "g"}, "")
	master.awaitMembers()
}

// A new code that needs a master must say so in its row.
func TestSlaveForwardsAllThatItWouldRefuse(t *testing.T) {
	t.Parallel()
	_, slave := Start(t, AsReplica()).Pair()
	for _, row := range wire.SupportedCodes() {
		if !row.ServedBy.IsBroker() || row.Code == wire.RequestGetSnapshot {
			continue
		}
		if cmd := slave.admin.call(row.Code, nil, nil); wire.ResponseCode(cmd.Code) == wire.ResponseSlaveNotAvailable {
			t.Errorf("%s: %s", row.Name, cmd.Remark)
		}
	}
}

func TestSlaveReadsStayLocal(t *testing.T) {
	t.Parallel()
	for _, local := range []bool{true, false} {
		master, slave := Start(t, AsReplica(), With(fmt.Sprint("slaveReadEnable=", local))).Pair()
		slave.admin.mustSend(sendHeader("T", 0, ""), []byte("m"))
		slave.awaitSync()
		got := records(t, slave.admin.pull(pullHeader("T", 0, 0, "*")).Body)
		if len(got) != 1 || got[0].BornHost.String() != slave.admin.NetConn().LocalAddr().String() {
			t.Errorf("the client is %v, the records are %+v", slave.admin.NetConn().LocalAddr(), got)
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
	r := Start(t, AsReplica(), WithOptions(Options{Limits: frontend.Limits{Memory: memory}}), With("maxMessageSize=200000"))
	r.promote(1, 1)
	r.admin.createTopic("T", 1)
	r.yield()

	greedy := dial(t, r.addr, wire.EncodingBinary)
	for range limit / 100_000 {
		_, _ = greedy.WriteRequest(client.Send(sendHeader("TBW102", 0, ""), make([]byte, 100_000)), waitMax)
	}
	if cmd := greedy.receive(); !strings.Contains(string(cmd.Remark), "wait for the master") {
		t.Errorf("code %d %s", cmd.Code, cmd.Remark)
	}
	before := r.Stats().Gateway
	if before.HeldBytes > limit/2 {
		t.Errorf("one client holds %d of %d bytes", before.HeldBytes, limit)
	}

	brief := dial(t, r.addr, wire.EncodingBinary)
	_, _ = brief.WriteRequest(client.Request{Code: wire.RequestDeleteTopicInBroker, Header: wire.TopicRequestHeader{Topic: "T"}}, waitMax)
	brief.write(onewaySend("T", "last words"))
	brief.Close()
	testutil.Eventually(t, "the close", func() bool { return r.Stats().Network.Closed["peer_closed"] > 0 })
	r.Controller.mandate.Store(nil)
	r.role.lease.wake.Notify()
	if got := r.admin.drain("T", 0, 0, 1); got[0] != "last words" {
		t.Errorf("stored: %q", got)
	}
	testutil.Eventually(t, "the memory", func() bool { return r.Stats().Gateway.HeldBytes == 0 && r.front.IsIdle() })
	if r.topics.Find("T") == nil {
		t.Error("a deletion has taken effect after its client had given up")
	}
}

// The responses are several times what a connection may have pending.
func TestSlowConsumerSlowsTheMasterAndIsNotDropped(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	master.admin.mustSend(sendHeader("T", 0, ""), make([]byte, 400_000))
	master.admin.drain("T", 0, 0, 1)
	const pulls = 200
	for i := range int32(pulls) {
		slave.admin.write(wire.AppendPullRequest(nil, slave.admin.Encoding, wire.RequestPullMessage, i, pullHeader("T", 0, 0, "*")))
	}
	testutil.Eventually(t, "a pause", func() bool {
		before := master.Stats().Pulled
		time.Sleep(100 * time.Millisecond)
		return master.Stats().Pulls > pulls && master.Stats().Pulled == before
	})
	if served := master.Stats().Pulled; served > pulls*3/4 {
		t.Errorf("the master has answered %d pulls of a client that does not read", served)
	}
	for i := range pulls {
		if cmd := slave.admin.receive(); len(cmd.Body) < 400_000 {
			t.Fatalf("pull %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}

func TestSendsWaitForAFormerMasterThatIsTheSecondCopy(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica(), With("minInSyncReplicas=2", "slaveTimeout=2000", "haMaxTimeSlaveNotCatchup=2000")).Pair()
	a.admin.mustSend(sendHeader("T", 0, ""), []byte("before"))
	a.yield()
	elected := replicas.Assignment{ID: 2, MasterID: 2, MasterEpoch: 2, SyncStateSet: []int64{1, 2}, SyncStateSetEpoch: 20}
	b.Controller.epoch.Store(2)
	b.Controller.mandate.Store(&replicas.Mandate{Epoch: 2, Asked: time.Now().Add(time.Hour), Rejoining: 1})
	b.publish(b, elected)
	a.assign(1, b, 2, 2)
	<-a.Controller.reopen
	a.stop()
	testutil.Eventually(t, "the promotion", b.role.IsMaster)

	producer := dial(t, b.addr, wire.EncodingBinary)
	const sends = 7
	for i := range sends { // for longer than both timeouts
		_, _ = producer.WriteRequest(client.Send(sendHeader("T", 0, ""), []byte(strconv.Itoa(i))), waitMax)
		time.Sleep(500 * time.Millisecond)
	}
	a.Controller.mandate.Store(nil)
	a.restart(a.Disk)
	a.assign(1, b, 2, 2)
	for i := range sends {
		if cmd := producer.receive(); cmd.Code != 0 {
			t.Errorf("send %d got code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}

// If the master has lost power, nothing tells the slave that its links are dead.
func TestSlaveReplacesItsLinksToAMasterThatIsElectedAgain(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica()).Pair()
	c := dial(t, slave.addr, wire.EncodingJSON)
	c.mustSend(sendHeader("T", 0, ""), []byte("before"))
	master.promote(1, 2)
	slave.assign(2, master, 1, 2)
	testutil.Eventually(t, "the end of the link", func() bool { return slave.Stats().Gateway.Links == 0 })
	testutil.Eventually(t, "the slave", func() bool { return slave.RoleErr() == nil })
	c.mustSend(sendHeader("T", 0, ""), []byte("after"))
}
