package protocols

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// sendNumbers sends numbered messages until ctx ends, 16 at a time, of which every other one is
// one-way. It returns their number.
func sendNumbers(ctx context.Context, t *testing.T, c *client.Conn, topic string) (sent int) {
	for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
		for range 8 { // the reads have the errors
			_ = c.WriteRaw(OnewaySend(topic, strconv.Itoa(sent)), WaitMax)
			_, _ = c.WriteRequest(client.Send(SendHeader(topic, 0, ""), []byte(strconv.Itoa(sent+1))), WaitMax)
			sent += 2
		}
		for range 8 {
			if cmd, err := c.ReadCommand(WaitMax); err != nil || cmd.Code != 0 {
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
	for i, node := range []*Broker{a, b, a, b} {
		topic := fmt.Sprint("T", i)
		a.Admin.CreateTopic(topic, 1)
		if i < 2 {
			c := Dial(t, node.Addr, wire.EncodingJSON)
			producers.Go(func() { sent[i] = sendNumbers(ctx, t, c.Conn, topic) })
			continue
		}
		c := node.DialGRPC(topic)
		producers.Go(func() {
			for ; ctx.Err() == nil; sent[i]++ {
				c.Send(NewMessage(topic, strconv.Itoa(sent[i])))
			}
		})
	}
	for range 2 {
		a.HandOver(1, b, 2)
		b.HandOver(2, a, 1)
	}
	stop()
	producers.Wait()
	for i, n := range sent {
		topic := fmt.Sprint("T", i)
		for at, body := range a.Admin.Drain(topic, 0, 0, n) {
			if body != strconv.Itoa(at) {
				t.Fatalf("%s has message %s at offset %d", topic, body, at)
			}
		}
		if stored := int(a.Store.Queue(topic, 0).Max()); stored != n || n == 0 {
			t.Errorf("%s has %d of %d messages", topic, stored, n)
		}
	}
}

func TestClientThatDoesNotReadDoesNotDelayAChangeOfRole(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.Admin.CreateTopic("T", 1)
	b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 400_000))
	b.Admin.Drain("T", 0, 0, 1)
	stored := Records(t, b.Admin.Pull(PullHeader("T", 0, 0, "*")).Body)[0]
	view := client.Request{Code: wire.RequestViewMessageByID, Header: wire.ViewMessageRequestHeader{Offset: int64(stored.PhyOffset)}}
	for range 100 {
		_, _ = b.Admin.WriteRequest(view, WaitMax)
	}
	testutil.Eventually(t, "a pause", func() bool {
		before := b.Stats().Network.InFlight
		time.Sleep(100 * time.Millisecond)
		return before > 0 && b.Stats().Network.InFlight == before
	})
	began := time.Now()
	if err := b.Gateway().Detach(WaitMax); err != nil || time.Since(began) >= WaitMax {
		t.Errorf("the broker was detached after %v: %v", time.Since(began), err)
	}
}

func TestSlaveThatStopsForwardsTheCallsThatCrossItsGoAway(t *testing.T) {
	master, slave := Start(t, AsGRPCReplica()).Pair()
	endpoints := manual.NewBuilderWithScheme("passthrough")
	endpoints.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: slave.GRPCTarget}, {Addr: master.GRPCTarget}}})
	c := slave.DialGRPC("producer", rpc.WithResolvers(endpoints))
	c.Send(NewMessage("T", "first"))
	ctx, stop := context.WithCancel(t.Context())
	var producers sync.WaitGroup
	defer producers.Wait()
	defer stop()
	for range 32 {
		producers.Go(func() {
			for ctx.Err() == nil {
				c.Send(NewMessage("T", "m"))
			}
		})
	}
	c.Send(NewMessage("T", "second"))
	if err := slave.Gateway().Stop(WaitMax); err != nil {
		t.Error(err)
	}
}

func TestGRPCClientOfTheRemotingPortsUsesOnlyTheMaster(t *testing.T) {
	master, slave := Start(t, AsGRPCReplica()).Pair()
	testutil.Eventually(t, "a slave that follows", func() bool { return slave.RoleErr() == nil })
	endpoints := manual.NewBuilderWithScheme("passthrough")
	endpoints.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: slave.Addr}, {Addr: master.Addr}}})
	before := slave.Gateway().Stats().Forwarded
	slave.DialGRPC("producer", rpc.WithResolvers(endpoints)).Send(NewMessage("T", "direct"))
	if n := slave.Gateway().Stats().Forwarded - before; n != 0 {
		t.Errorf("the slave has forwarded %d calls, want none", n)
	}
}

func TestGRPCClientLeavesANodeThatIsCutOff(t *testing.T) {
	t.Parallel()
	master := Start(t, WithGRPC())
	master.AddTopic("T", "NORMAL", 1)
	for _, port := range []string{"gRPC", "Remoting"} {
		lone := Start(t, AsGRPCReplica())
		first := map[string]string{"gRPC": lone.GRPCTarget, "Remoting": lone.Addr}[port]
		endpoints := manual.NewBuilderWithScheme("passthrough")
		endpoints.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: first}}})
		c := lone.DialGRPC("producer", rpc.WithResolvers(endpoints))
		Expect(c, pb.Code_HA_NOT_AVAILABLE, c.SendMessage, SendOf(NewMessage("T", "rejected")))
		endpoints.UpdateState(resolver.State{Addresses: []resolver.Address{{Addr: first}, {Addr: master.GRPCTarget}}})

		testutil.Eventually(t, "the end of the idle connection for "+port, func() bool { return c.Conn.GetState() != connectivity.Ready })
		c.Send(NewMessage("T", "moved"))
	}
}

func TestSDKsFindTheirQueuesAtTheirName(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	a, b := Start(t, InCluster(cluster, "a", AnyGRPCPort)), Start(t, InCluster(cluster, "b", AnyGRPCPort))
	ownName, _ := os.Hostname()
	for _, row := range []struct {
		bHasSlave                                    bool
		language, host, topicType, route, assignment string
	}{
		{false, "HTTP", "mq", "NORMAL", "a", "a b"}, // Node
		{false, "HTTP", "mq", "FIFO", "", "a b"},
		{false, "HTTP", ownName, "NORMAL", "", ""},
		{false, "JAVA", "mq", "NORMAL", "a", "a b"},
		{true, "HTTP", "mq", "FIFO", "a b", "a b"},
		{true, "HTTP", "mq", "TRANSACTION", "a", "a b"},
		{true, "HTTP", ownName, "NORMAL", "a", "a b"},
		{true, "JAVA", "mq", "FIFO", "", "a b"},
	} {
		if row.bHasSlave {
			slave := wire.RegisterBrokerRequestHeader{BrokerName: "b", BrokerID: 1, BrokerAddr: "127.0.0.1:1",
				ClusterName: "DefaultCluster"}
			cluster.Namesrv.MustCall(wire.RequestRegisterBroker, slave, `{"topicConfigSerializeWrapper":{"dataVersion":{"counter":1},`+
				`"topicConfigTable":{"T":{"topicName":"T"},"U":{"topicName":"U"}}}}`)
		}
		name := &pb.Endpoints{Scheme: pb.AddressScheme_DOMAIN_NAME, Addresses: []*pb.Address{{Host: row.host, Port: 8081}}}
		a.AddTopic("T", row.topicType, 1)
		b.AddTopic("T", row.topicType, 1)
		c := a.DialGRPC("c")
		c.Ctx = metadata.NewOutgoingContext(c.Ctx, metadata.Pairs("x-mq-client-id", "c", "x-mq-language", row.language))
		brokersAtName := func(queues []*pb.MessageQueue) string {
			var brokers []string
			for _, q := range queues {
				if q.Broker.Endpoints.Addresses[0].Host == row.host {
					brokers = append(brokers, q.Broker.Name)
				}
			}
			return strings.Join(slices.Compact(brokers), " ")
		}
		var queues []*pb.MessageQueue
		testutil.Eventually(t, "a route with both brokers", func() bool {
			queues = Expect(c, pb.Code_OK, c.QueryRoute, &pb.QueryRouteRequest{Topic: Named("T"), Endpoints: name}).MessageQueues
			return queues[len(queues)-1].Broker.Name == "b"
		})
		testutil.Equal(t, fmt.Sprint("the route for ", row), brokersAtName(queues), row.route)

		queues = nil
		request := &pb.QueryAssignmentRequest{Topic: Named("T"), Group: Named("g"), Endpoints: name}
		for _, assigned := range Expect(c, pb.Code_OK, c.QueryAssignment, request).Assignments {
			queues = append(queues, assigned.MessageQueue)
		}
		testutil.Equal(t, fmt.Sprint("the assignment for ", row), brokersAtName(queues), row.assignment)
	}
}

// asNodeSDK connects like the SDK for Node, with the given host and port as its endpoint.
func asNodeSDK(b *Broker, endpoint string) *GRPCClient {
	c := b.DialGRPC("c", rpc.WithAuthority(endpoint))
	c.Ctx = metadata.NewOutgoingContext(c.Ctx, metadata.Pairs("x-mq-client-id", "c", "x-mq-language", "HTTP"))
	return c
}

// A producer of the SDK for Node never updates its route. The name in that route may later lead to
// any broker name.
func TestNodeProducerReachesAllBrokersThroughItsName(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	var brokers []*Broker
	for _, name := range []string{"a", "b", "c"} {
		brokers = append(brokers, Start(t, InCluster(cluster, name, AnyGRPCPort)))
	}
	storedBy := func(c *GRPCClient, m *pb.Message) string {
		var before []uint64
		for _, b := range brokers {
			before = append(before, b.Stats().Sent)
		}
		c.Send(m)
		i := slices.IndexFunc(brokers, func(b *Broker) bool { return b.Stats().Sent > before[slices.Index(brokers, b)] })
		return brokers[i].Config.BrokerName
	}
	placeGroups := func(c *GRPCClient) (names string) {
		for i := range 12 {
			names += storedBy(c, NewMessage("T", "m", InGroup(fmt.Sprint("group", i))))
		}
		return names
	}
	const chosenBySDK = "baacbcccacba" // by its release 1.0.8, from a route with these three brokers
	for _, b := range brokers {
		c := asNodeSDK(b, "mq:8081")
		testutil.Equal(t, "the brokers of the message groups", placeGroups(c), chosenBySDK)
		testutil.Equal(t, "the broker of a plain message", storedBy(c, NewMessage("T", "m")), b.Config.BrokerName)
	}
	testutil.Equal(t, "the brokers after a choice by the client", placeGroups(asNodeSDK(brokers[0], "127.0.0.1:8081")), "aaaaaaaaaaaa")
}

// After a failover, the producer's first call is a send to a node that may have had no client yet.
func TestNodeProducerReachesATopicThatItsNodeLacks(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		c := NewCluster(t, broker.Options{})
		nameServers := c.Options.NameServers
		c.Options.NameServers = func() []string {
			time.Sleep(20 * time.Millisecond) // the send arrives before the list of brokers
			return nameServers()
		}
		a, b := Start(t, InCluster(c, "a", AnyGRPCPort)), Start(t, InCluster(c, "b", AnyGRPCPort))
		b.AddTopic("V", "NORMAL", 1)
		h := wire.RegisterBrokerRequestHeader{BrokerName: "b", BrokerAddr: b.Addr, ClusterName: "DefaultCluster", HAServerAddr: b.Addr}
		c.Namesrv.MustCall(wire.RequestRegisterBroker, h, `{"topicConfigSerializeWrapper":{"dataVersion":{"counter":2},`+
			`"topicConfigTable":{"V":{"topicName":"V","perm":6,"readQueueNums":1,"writeQueueNums":1}}}}`)
		asNodeSDK(a, "mq:8081").Send(NewMessage("V", "m"))
		testutil.Equal(t, "messages that b has stored", b.Stats().Sent, 1)
	})
}

// Masters with access control may have different users, or may refuse to forward to each other.
func TestMastersWithAccessControlListTheirOwnAddresses(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	cluster.Options.Security.Credentials = wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	a := Start(t, InCluster(cluster, "a", AnyGRPCPort), WithACL())
	Start(t, InCluster(cluster, "b", AnyGRPCPort), WithACL())
	c := a.GRPCAs("c", "root", "root-secret")
	name := &pb.Endpoints{Scheme: pb.AddressScheme_DOMAIN_NAME, Addresses: []*pb.Address{{Host: "mq", Port: 8081}}}
	request := &pb.QueryAssignmentRequest{Topic: Named("T"), Group: Named("g"), Endpoints: name}
	var assigned []*pb.Assignment
	testutil.Eventually(t, "an assignment with both brokers", func() bool {
		assigned = Expect(c, pb.Code_OK, c.QueryAssignment, request).Assignments
		return len(assigned) == 2
	})
	testutil.Equal(t, "the host of b", assigned[1].MessageQueue.Broker.Endpoints.Addresses[0].Host, "127.0.0.1")
}

// A new code that needs a master must say so in its row.
func TestSlaveForwardsAllThatItWouldRefuse(t *testing.T) {
	t.Parallel()
	_, slave := Start(t, AsReplica()).Pair()
	for _, row := range wire.SupportedCodes() {
		if !row.ServedBy.IsBroker() || row.Code == wire.RequestGetSnapshot {
			continue
		}
		if cmd := slave.Admin.Call(row.Code, nil, nil); wire.ResponseCode(cmd.Code) == wire.ResponseSlaveNotAvailable {
			t.Errorf("%s: %s", row.Name, cmd.Remark)
		}
	}
}

// The responses are several times what a connection may have pending.
func TestSlowConsumerSlowsTheMasterAndIsNotDropped(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica()).Pair()
	master.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 400_000))
	master.Admin.Drain("T", 0, 0, 1)
	const pulls = 200
	for i := range int32(pulls) {
		slave.Admin.Write(wire.AppendPullRequest(nil, slave.Admin.Encoding, wire.RequestPullMessage, i, PullHeader("T", 0, 0, "*")))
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
		if cmd := slave.Admin.Receive(); len(cmd.Body) < 400_000 {
			t.Fatalf("pull %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}

// If the master has lost power, nothing tells the slave that its links are dead.
func TestSlaveReplacesItsLinksToAMasterThatIsElectedAgain(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica()).Pair()
	c := Dial(t, slave.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("T", 0, ""), []byte("before"))
	master.Promote(1, 2)
	slave.Assign(2, master, 1, 2)
	testutil.Eventually(t, "the end of the link", func() bool { return slave.Stats().Gateway.Links == 0 })
	testutil.Eventually(t, "the slave", func() bool { return slave.RoleErr() == nil })
	c.MustSend(SendHeader("T", 0, ""), []byte("after"))
}
