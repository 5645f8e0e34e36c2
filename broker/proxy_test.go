package broker

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/remoting"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/node/namesrv"
	"peregrine/wire"
	"peregrine/wire/client"
)

// testCluster is a name server, with which the test registers brokers.
type testCluster struct {
	t       *testing.T
	namesrv *testClient
	options Options // for its brokers and proxies
}

// newNamesrv returns a name server for Options.Nameserver, which saves nothing.
func newNamesrv(t testing.TB) remoting.Nameserver {
	routes, err := namesrv.New(namesrv.Options{KV: discardedFile{}, Settings: discardedFile{}, Ledgers: budget.Limited(1 << 20),
		Logger: slog.New(slog.DiscardHandler), Now: now})
	if err != nil {
		t.Fatal(err)
	}
	return routes
}

// newCluster returns a cluster without members. They will get o, and the name server has o.TLS.
func newCluster(t *testing.T, o Options) *testCluster {
	addr := Start(t, WithOptions(Options{Nameserver: newNamesrv(t), TLS: o.TLS})).NamesrvAddr()
	o.NameServers = func() []string { return []string{addr} }
	return &testCluster{t, dial(t, addr, wire.EncodingJSON), o}
}

// register lists a master that has the topic T.
func (c *testCluster) register(name, addr string) {
	h := wire.RegisterBrokerRequestHeader{BrokerName: name, BrokerAddr: addr, ClusterName: "DefaultCluster", HAServerAddr: addr}
	c.namesrv.mustCall(wire.RequestRegisterBroker, h, `{"topicConfigSerializeWrapper":{"dataVersion":{"counter":1},`+
		`"topicConfigTable":{"T":{"topicName":"T","perm":6,"readQueueNums":1,"writeQueueNums":1},"U":{"topicName":"U"}}}}`)
}

// InCluster registers the broker under a name, with the topic T for messages of any type.
func InCluster(c *testCluster, name string, e gateway.Endpoint) Option {
	settings := With("brokerName="+name, "enableMixedMessageType=true", "recallMessageEnable=true")
	return Combine(WithOptions(c.options), WithEndpoint(e), settings, AfterStart(func(b *testBroker) {
		b.addTopic("T", "MIXED", 1)
		c.register(name, b.addr)
	}))
}

// testProxy has one address for both protocols.
type testProxy struct {
	*gateway.Gateway
	*testBroker // only to connect to it
}

func (c *testCluster) startProxy(settings ...string) testProxy {
	port := testutil.FreePort(c.t)
	args := append([]string{"namesrvAddr=unused:1", "bindAddress=127.0.0.1", "remotingAccessAddr=proxy.example:80",
		"remotingListenPort=" + port}, settings...)
	cfg, _, err := config.LoadProxy(args, func(string) string { return "" }, os.ReadFile)
	if err != nil {
		c.t.Fatal(err)
	}
	g := gateway.New(gateway.Options{Config: cfg, Cluster: cluster.New(c.options.NameServers, c.options.Security),
		Security: c.options.Security, Logger: slog.New(slog.NewTextHandler(testLog{c.t}, nil))})
	if err := errors.Join(g.Prepare(gateway.Ports{}), g.Start(c.t.Context())); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = g.Stop(time.Second) })
	return testProxy{g, &testBroker{t: c.t, grpcAddr: net.JoinHostPort("127.0.0.1", port)}}
}

func routeOf(topic string) *pb.QueryRouteRequest {
	return &pb.QueryRouteRequest{Topic: named(topic), Endpoints: &pb.Endpoints{Addresses: []*pb.Address{{Host: "one.example", Port: 1}}}}
}

func receiveFrom(broker string) *pb.ReceiveMessageRequest {
	r := receiveOf("T", "g")
	r.MessageQueue.Broker = &pb.Broker{Name: broker}
	return r
}

// oneAddress runs a test for each way to put the brokers a and b behind one gRPC address. A client
// may reach either of the entries.
func oneAddress(t *testing.T, run func(t *testing.T, brokers, entries [2]*testBroker), settings ...string) {
	shared := gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}
	for name, endpoints := range map[string][2]gateway.Endpoint{
		"a load balancer": {shared, shared}, "b without gRPC": {shared, {}}, "a proxy": {anyGRPCPort, {}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, Options{})
			brokers := [2]*testBroker{Start(t, With(settings...), InCluster(c, "a", endpoints[0])),
				Start(t, With(settings...), InCluster(c, "b", endpoints[1]))}
			entries := brokers
			switch name {
			case "b without gRPC":
				entries[1] = brokers[0]
			case "a proxy":
				entries = [2]*testBroker{c.startProxy().testBroker, c.startProxy().testBroker}
			}
			run(t, brokers, entries)
		})
	}
}

func TestOneAddressDeliversFromAllBrokersAndKeepsGroupsTogether(t *testing.T) {
	t.Parallel()
	oneAddress(t, func(t *testing.T, brokers, entries [2]*testBroker) {
		c, other := entries[0].dialGRPC("c"), entries[1].dialGRPC("c")
		var route []string
		for _, q := range expect(c, pb.Code_OK, c.QueryRoute, routeOf("T")).MessageQueues {
			route = append(route, q.Broker.Name+"@"+q.Broker.Endpoints.Addresses[0].Host)
		}
		if fmt.Sprint(route) != "[a@one.example b@one.example]" {
			t.Errorf("route: %v", route)
		}
		for _, group := range strings.Split("abcdefghijkl", "") {
			c.send(newMessage("T", group+"1", inGroup(group)))
			other.send(newMessage("T", group+"2", inGroup(group)))
		}
		var got []string
		for _, b := range brokers {
			messages := c.receive(receiveFrom(b.Config.BrokerName), int(b.Stats().Sent))
			for _, m := range messages {
				got = append(got, string(m.Body))
			}
			got = append(got, "|")
			changed := expect(other, pb.Code_OK, other.ChangeInvisibleDuration, changeOf("g", messages[0], time.Hour))
			messages[0].SystemProperties.ReceiptHandle = &changed.ReceiptHandle
			expect(other, pb.Code_OK, other.AckMessage, ackOf("g", messages...))
		}
		// Nodes of different builds must agree on this distribution.
		if want := "a1a2e1e2h1h2k1k2|b1b2c1c2d1d2f1f2g1g2i1i2j1j2l1l2|"; strings.Join(got, "") != want {
			t.Errorf("received %s, want %s", strings.Join(got, ""), want)
		}
		if _, _, err := c.poll(c.ctx, receiveFrom("c")); !strings.Contains(fmt.Sprint(err), "no name server lists the broker") {
			t.Errorf("a receive from an unknown broker: %v", err)
		}
	})
}

// A client that a load balancer has moved sends at once, to a node that may have had no client yet.
// Its own broker may lack the topic, or the first copy of a message that is repeated.
func TestFirstSendThroughANodeReachesTheSameBrokerAsLaterOnes(t *testing.T) {
	t.Parallel()
	c := newCluster(t, Options{})
	nameServers := c.options.NameServers
	c.options.NameServers = func() []string {
		time.Sleep(20 * time.Millisecond) // the send arrives before the list of brokers
		return nameServers()
	}
	shared := gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}
	a, b := Start(t, InCluster(c, "a", shared)), Start(t, InCluster(c, "b", shared))
	m := newMessage("T", "m")
	a.dialGRPC("c").send(m)
	b.dialGRPC("c").send(m)
	if a.Stats().Sent == 1 {
		t.Error("each node has kept the message for its own broker")
	}
}

// A name server that has restarted lacks each broker until that registers again.
func TestMessageGroupStaysWithABrokerThatANameServerMisses(t *testing.T) {
	t.Parallel()
	brokers := newCluster(t, Options{})
	a, b := Start(t, InCluster(brokers, "a", anyGRPCPort)), Start(t, InCluster(brokers, "b", anyGRPCPort))
	c := brokers.startProxy().dialGRPC("c")
	c.send(newMessage("T", "m", inGroup("b")))
	gone := wire.UnregisterBrokerRequestHeader{BrokerName: "b", BrokerAddr: b.addr, ClusterName: "DefaultCluster"}
	brokers.namesrv.mustCall(wire.RequestUnregisterBroker, gone, "")
	for began := time.Now(); time.Since(began) < cluster.ViewAgeMax*5/4; time.Sleep(50 * time.Millisecond) {
		c.send(newMessage("T", "m", inGroup("b")))
	}
	if moved := a.Stats().Sent; moved > 0 {
		t.Errorf("%d messages of the group went to the other broker", moved)
	}
}

func TestMessageGroupFailsWhileItsBrokerIsUnknown(t *testing.T) {
	t.Parallel()
	const nowhere = "127.0.0.1:1"
	for _, down := range []string{"the name server", "the other broker"} {
		brokers := newCluster(t, Options{})
		brokers.register("b", nowhere)
		if down == "the name server" {
			brokers.options.NameServers = func() []string { return []string{nowhere} }
		}
		a := Start(t, InCluster(brokers, "a", gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}))
		c := a.dialGRPC("c")
		c.send(newMessage("T", "needs no order"))
		ctx, cancel := context.WithTimeout(c.ctx, 300*time.Millisecond)
		_, err := c.SendMessage(ctx, sendOf(newMessage("T", "m", inGroup("b"))))
		cancel()
		if err == nil || a.Stats().Sent != 1 {
			t.Errorf("%s is down: %v, and a has %d messages", down, err, a.Stats().Sent)
		}
	}
}

func TestOneAddressChecksTransactionsAndRecallsTimers(t *testing.T) {
	t.Parallel()
	oneAddress(t, func(t *testing.T, brokers, entries [2]*testBroker) {
		sender := entries[0].dialGRPC("sender")
		sender.send(newMessage("T", "waits for the list of brokers", inGroup("g")))
		successor := entries[1].dialGRPC("successor")
		open := map[string]bool{}
		for i := range 12 {
			open[sender.send(newMessage("T", fmt.Sprint("half", i), asHalf))[0].TransactionId] = true
			later := func(p *pb.SystemProperties) { p.DeliveryTimestamp = timestamppb.New(time.Now().Add(time.Hour)) }
			handle := sender.send(newMessage("T", fmt.Sprint("timer", i), later))[0].RecallHandle
			expect(successor, pb.Code_OK, successor.RecallMessage, &pb.RecallMessageRequest{Topic: named("T"), RecallHandle: handle})
		}
		stream, _, err := successor.trySettings(publishing("T"))
		for err == nil && len(open) > 0 {
			var command *pb.TelemetryCommand
			command, err = stream.Recv()
			if id := command.GetRecoverOrphanedTransactionCommand().GetTransactionId(); open[id] {
				delete(open, id)
				expect(successor, pb.Code_OK, successor.EndTransaction, &pb.EndTransactionRequest{Topic: named("T"), TransactionId: id,
					Resolution: pb.TransactionResolution_COMMIT, Source: pb.TransactionSource_SOURCE_SERVER_CHECK})
			}
		}
		stored := func(b *testBroker) int { return int(b.store.Queue("T", 0).Max()) }
		testutil.Eventually(t, "the commits", func() bool { return stored(brokers[0])+stored(brokers[1]) == 13 })
		if err != nil || min(stored(brokers[0]), stored(brokers[1])) < 2 {
			t.Errorf("%v; a has %d messages", err, stored(brokers[0]))
		}
	}, "transactionCheckInterval=100", "transactionTimeOut=100", "transactionCheckMax=100000")
}

func TestForwardedMessagesReturnIfTheyDoNotReachTheConsumer(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{})
	b := Start(t, InCluster(cluster, "a", anyGRPCPort))
	proxy := cluster.startProxy()
	b.admin.mustSend(sendHeader("T", 0, ""), make([]byte, 1<<20))
	stalled := proxy.dialGRPC("stalled", rpc.WithInitialWindowSize(1<<16))
	if _, err := stalled.ReceiveMessage(stalled.ctx, receiveFrom("a")); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the response", func() bool { return proxy.Net().Stats().BytesIn > 1<<20 })
	stalled.conn.Close()
	proxy.dialGRPC("next").receive(receiveFrom("a"), 1)
}

func TestProxyPortIsNameServerAndAllBrokers(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{})
	a, b := Start(t, InCluster(cluster, "a", anyGRPCPort)), Start(t, InCluster(cluster, "test", anyGRPCPort))
	c := dial(t, cluster.startProxy().grpcAddr, wire.EncodingJSON)
	route := string(c.mustCall(wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "T"}, "").Body)
	if strings.Count(route, `{"0":"proxy.example:80"}`) != 2 {
		t.Errorf("route: %s", route)
	}
	c.expectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "missing"}, "")
	for _, code := range []wire.RequestCode{wire.RequestDeleteTopicInBroker, wire.RequestGetBrokerConfig, wire.RequestForwardConnection} {
		c.expectReply(wire.ResponseRequestCodeNotSupported, code, nil, "")
	}
	if c.sendBackAsGo("G", 0) {
		t.Error("the Go client, which names no broker, gets a rejection that it takes for a success")
	}
	for name, want := range map[string]wire.ResponseCode{
		"a": 0, "test": 0, "": wire.ResponseVersionNotSupported, "unknown": wire.ResponseServiceNotAvailable,
	} {
		h := sendHeader("T", 0, "")
		h.BrokerName = []byte(name)
		if cmd := c.send(h, []byte("for-"+name)); wire.ResponseCode(cmd.Code) != want {
			t.Errorf("a send to %q: code %d %s", name, cmd.Code, cmd.Remark)
		}
	}
	a.admin.expectAll("T", "for-a")
	b.admin.expectAll("T", "for-test")
	if !c.locksQueue("c", 0) || b.Stats().QueueLocks != 1 {
		t.Error("the lock is not on the broker that its body names")
	}
	c.join("g", "c", "T", "*", 1)
	a.awaitMembers("c")
	b.awaitMembers("c")
	c.Close()
	a.awaitMembers()
	b.awaitMembers()
	testutil.Eventually(t, "the end of the links", func() bool { return a.Stats().Gateway.Inbound+b.Stats().Gateway.Inbound == 0 })
}

// fakeBroker answers requests with reply, and closes the connection if that is nil.
func fakeBroker(t *testing.T, reply func(wire.RequestCode) *wire.Reply) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	serve := func(c *client.Conn) {
		defer c.Close()
		for cmd, err := c.ReadCommand(0); err == nil; cmd, err = c.ReadCommand(0) {
			r := reply(wire.RequestCode(cmd.Code))
			if r == nil {
				return
			}
			_ = c.WriteRaw(wire.AppendReply(nil, cmd.Encoding, cmd.Opaque, r), 0)
		}
	}
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			go serve(client.NewConn(socket, wire.EncodingJSON))
		}
	}()
	return listener.Addr().String()
}

func TestProxyExplainsThatItCannotReachApache(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{})
	Start(t, InCluster(cluster, "a", anyGRPCPort))
	cluster.register("b", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestGetBrokerRuntimeInfo {
			return &wire.Reply{Body: []byte(`{"table":{}}`)}
		}
		return new(wire.NotSupported(code))
	}))
	c := cluster.startProxy().dialGRPC("c")
	if _, err := c.QueryRoute(c.ctx, routeOf("T")); !strings.Contains(fmt.Sprint(err), "use Apache's proxy") {
		t.Errorf("the route of a topic with queues on Apache RocketMQ: %v", err)
	}
}

func TestBrokenLinkFailsItsRequestsAndRepeatsNone(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{})
	var sends atomic.Int32
	cluster.register("a", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestSendMessageV2 {
			sends.Add(1)
			return nil
		}
		return &wire.Reply{Body: []byte(`{}`)}
	}))
	proxy := cluster.startProxy()
	c := dial(t, proxy.grpcAddr, wire.EncodingJSON)
	for i := range int32(2) {
		cmd := c.send(sendHeader("T", 0, ""), []byte("m"))
		if wire.ResponseCode(cmd.Code) != wire.ResponseSystemError || sends.Load() != i+1 {
			t.Errorf("code %d %s, after %d sends", cmd.Code, cmd.Remark, sends.Load())
		}
	}
	sdk := proxy.dialGRPC("c")
	if _, err := sdk.SendMessage(sdk.ctx, sendOf(newMessage("T", "m"))); status.Code(err) != codes.Unavailable {
		t.Errorf("over gRPC: %v", err)
	}
}

func TestRequestsWaitForAMasterThatDoesNotRead(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{})
	cluster.register("a", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestSendMessageV2 {
			<-t.Context().Done()
			return nil
		}
		return &wire.Reply{Body: []byte(`{}`)}
	}))
	proxy := cluster.startProxy()
	c := dial(t, proxy.grpcAddr, wire.EncodingJSON)
	c.mustCall(wire.RequestGetMaxOffset, nil, "") // opens the link
	before := proxy.Stats().Held
	send := onewaySend("T", strings.Repeat("x", 1<<20))
	for sent := 0; proxy.Stats().Held == before; sent++ {
		if sent == 100 {
			t.Fatal("the link has taken 100 MiB")
		}
		c.write(send)
	}
}

func TestForwardedCallsReturnTheirMemory(t *testing.T) {
	t.Parallel()
	memory := budget.Divide(64 << 20)
	memory.Ceilings[budget.ForwardedCalls] = 9 << 20
	cluster := newCluster(t, Options{Limits: frontend.Limits{Memory: memory}})
	Start(t, With("maxMessageSize=200000"), InCluster(cluster, "a", anyGRPCPort))
	c := cluster.startProxy().dialGRPC("c")
	for range 1000 {
		c.send(newMessage("T", "m"))
	}
}

// Until then, a connection has at most 100 calls and is soon closed.
func TestForwarderTrustsAClientThatTheMasterHasAuthenticated(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := newCluster(t, Options{Security: client.Security{Credentials: root}})
	cluster.register("test", Start(t, WithOptions(cluster.options), WithACL()).addr)
	var dials atomic.Int32
	counting := rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
		dials.Add(1)
		return net.Dial("tcp", addr)
	})
	c := cluster.startProxy(aclSettings...).grpcAs("c", root.AccessKey, root.SecretKey, counting)
	for range 101 {
		c.settings(publishing("T"))
	}
	if dials.Load() != 1 {
		t.Errorf("the client has needed %d connections", dials.Load())
	}
}

func TestARecallForAnotherBrokerIsJudgedThere(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := newCluster(t, Options{Security: client.Security{Credentials: root}})
	start := func(name string) *testBroker {
		b := Start(t, WithOptions(cluster.options),
			With("brokerName="+name, "recallMessageEnable=true", "enableTopicMessageTypeCheck=false"), WithACL())
		cluster.register(name, b.addr)
		return b
	}
	far, near := start("far"), start("near")
	handle, _ := far.admin.mustSend(sendHeader("T", 0, "TIMER_DELAY_SEC\x013600\x02"), []byte("x")).GetExt("recallHandle")
	recall := &pb.RecallMessageRequest{Topic: named("T"), RecallHandle: string(handle)}
	near.addUser("u", "Allow Topic:T Pub")
	c := near.grpcAs("id", "u", "u-secret")
	expect(c, pb.Code_UNAUTHORIZED, c.RecallMessage, recall)
	far.addUser("u", "Allow Topic:T Pub")
	expect(c, pb.Code_OK, c.RecallMessage, recall)
}

// dialFrom connects with a PROXY header, and signs as user.
func dialFrom(t *testing.T, addr, source, user string) *testClient {
	c := dialAs(t, addr, user, user+"-secret")
	if err := c.WriteRaw([]byte("PROXY TCP4 "+source+" 127.0.0.1 4000 80\r\n"), 0); err != nil {
		t.Fatal(err)
	}
	return c
}

// The proxy is a Super user, and its links use TLS.
func TestMasterJudgesTheClientAndNotTheForwarder(t *testing.T) {
	t.Parallel()
	cluster := newCluster(t, Options{TLS: tlstest.Server(t), Security: client.Security{
		Credentials: wire.Credentials{AccessKey: "root", SecretKey: "root-secret"},
		TLS:         func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} },
	}})
	b := Start(t, WithOptions(cluster.options), WithACL())
	cluster.register("test", b.addr)
	b.addUser("near", "Allow Topic:T Pub 127.0.0.1")
	b.addUser("far", "Allow Topic:T Pub 10.1.1.1")
	trusting, wary := cluster.startProxy("peregrine.trustedProxies=127.0.0.1"), cluster.startProxy()
	h, body := sendHeader("T", 0, ""), []byte("m")
	dialFrom(t, trusting.grpcAddr, "10.1.1.1", "far").mustSend(h, body)
	expectDenied(t, dialFrom(t, trusting.grpcAddr, "10.1.1.1", "near").send(h, body), "")
	expectDenied(t, dialFrom(t, wary.grpcAddr, "10.1.1.1", "far").send(h, body), "")
	expectDenied(t, dial(t, wary.grpcAddr, wire.EncodingJSON).send(h, body), "username")

	claiming := rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
		return dialFrom(t, addr, "10.1.1.1", "").NetConn(), nil
	})
	for proxy, want := range map[testProxy]pb.Code{trusting: pb.Code_OK, wary: pb.Code_UNAUTHORIZED} {
		c := proxy.grpcAs("c", "far", "far-secret", claiming)
		expect(c, want, c.SendMessage, sendOf(newMessage("T", "m")))
	}
	if _, _, err := wary.dialGRPC("stranger").trySettings(publishing("T")); status.Code(err) != codes.Unauthenticated {
		t.Errorf("Telemetry without credentials: %v", err)
	}
}

func TestForgedForwardingIsRejected(t *testing.T) {
	t.Parallel()
	far := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "broker", Source: far, Remote: far}
	forward := func(c *testClient, want wire.ResponseCode) {
		t.Helper()
		c.expectReply(want, wire.RequestForwardConnection, nil, string(greeting.Encode()))
	}
	b := Start(t, WithACL())
	user := b.addUser("far", "Allow * All 10.1.1.1", "Allow Cluster:DefaultCluster All")
	forward(user, denied)
	expectDenied(t, user.send(sendHeader("T", 0, ""), []byte("m")), "")
	forward(b.admin, wire.ResponseSystemError) // which has made other requests
	link := b.as("root")
	forward(link, 0)
	link.write(requestFrame(wire.RequestForwardConnection, nil, greeting.Encode()))
	if _, err := link.ReadCommand(20 * time.Second); !errors.Is(err, wire.ErrMalformed) {
		t.Fatalf("want the link's own frame that names the user: %v", err)
	}
	link.expectCode(denied)

	forward(Start(t, WithGRPC(), With("peregrine.forwardAllow=10.0.0.0/8")).admin, denied)
	_, slave := Start(t, AsReplica()).Pair()
	forward(slave.admin, wire.ResponseServiceNotAvailable) // or a request could go in a circle
	greeting.Authenticate = true
	forward(Start(t, WithGRPC()).admin, denied)
}

func TestLinkLimitsItsCallsAndRejectsAnIdThatWasUsed(t *testing.T) {
	t.Parallel()
	const open, finish, closeCall, callsMax = 0x86, 0x8a, 0x8b, 8192
	addr := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "grpc", Source: addr, Remote: addr}
	c := Start(t, WithGRPC()).admin
	c.mustCall(wire.RequestForwardConnection, nil, string(greeting.Encode()))
	var frames []byte
	add := func(kind byte, id uint32) {
		const head = "\x00\x30/apache.rocketmq.v2.MessagingService/SendMessage"
		frames = append(frames, 0, 0, 0, byte(5+len(head)), kind)
		frames = append(binary.BigEndian.AppendUint32(frames, id), head...)
	}
	for i := range uint32(callsMax + 1) {
		add(open, i+1)
	}
	add(closeCall, 1)
	add(open, 1)
	_ = c.WriteRaw(frames, waitMax) // the read has the error
	_ = c.NetConn().SetReadDeadline(time.Now().Add(waitMax))
	output, err := io.ReadAll(c.NetConn())
	if err != nil {
		t.Errorf("the link was not closed: %v", err)
	}
	rejection := append(binary.BigEndian.AppendUint32([]byte{finish}, callsMax+1), byte(codes.ResourceExhausted))
	if !strings.Contains(string(output), string(rejection)) {
		t.Errorf("the call beyond the limit was not rejected: %.100q", output)
	}
}

// Without access control, anyone can open a link.
func FuzzLinkFrames(f *testing.F) {
	open := "\x86\x00\x00\x00\x02\x00\x2e/apache.rocketmq.v2.MessagingService/Telemetry\x01c"
	f.Add(open + "|\x88\x00\x00\x00\x02\x12\x02\x2a\x00|\x89\x00\x00\x00\x02|\x84\x00\x00\x00\x00\x01|\x8b\x00\x00\x00\x02\x01")
	f.Add(open + "|" + open)
	f.Add("\x86\x00\x00\x00\x01\xff\xff|\x82\x00\x00\x00\x00")
	b := Start(f, WithOptions(Options{Logger: slog.New(slog.DiscardHandler)}))
	addr := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "grpc", Source: addr, Remote: addr}
	f.Fuzz(func(t *testing.T, frames string) {
		c := dial(t, b.addr, wire.EncodingBinary)
		c.mustCall(wire.RequestForwardConnection, nil, string(greeting.Encode()))
		for frame := range strings.SplitSeq(frames+"|", "|") { // the empty one closes the link
			_ = c.WriteRaw(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...), 0)
		}
		_, _ = io.Copy(io.Discard, c.NetConn())
		if st := b.Stats(); st.Network.Panics+st.GRPC.Panics > 0 {
			t.Fatal("a panic")
		}
	})
}
