package protocols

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
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker"
	"peregrine/broker/cluster"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/wire"
	"peregrine/wire/client"
)

func routeOf(topic string) *pb.QueryRouteRequest {
	return &pb.QueryRouteRequest{Topic: Named(topic), Endpoints: &pb.Endpoints{Addresses: []*pb.Address{{Host: "one.example", Port: 1}}}}
}

func receiveFrom(broker string) *pb.ReceiveMessageRequest {
	r := ReceiveOf("T", "g")
	r.MessageQueue.Broker = &pb.Broker{Name: broker}
	return r
}

// oneAddress runs a test for each way to put the brokers a and b behind one gRPC address. A client
// may reach either of the entries.
func oneAddress(t *testing.T, run func(t *testing.T, brokers, entries [2]*Broker), settings ...string) {
	shared := gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}
	for name, endpoints := range map[string][2]gateway.Endpoint{
		"a load balancer": {shared, shared}, "b without gRPC": {shared, {}}, "a proxy": {AnyGRPCPort, {}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := NewCluster(t, broker.Options{})
			brokers := [2]*Broker{Start(t, With(settings...), InCluster(c, "a", endpoints[0])),
				Start(t, With(settings...), InCluster(c, "b", endpoints[1]))}
			entries := brokers
			switch name {
			case "b without gRPC":
				entries[1] = brokers[0]
			case "a proxy":
				entries = [2]*Broker{c.StartProxy().Broker, c.StartProxy().Broker}
			}
			run(t, brokers, entries)
		})
	}
}

func TestOneAddressDeliversFromAllBrokersAndKeepsGroupsTogether(t *testing.T) {
	t.Parallel()
	oneAddress(t, func(t *testing.T, brokers, entries [2]*Broker) {
		c, other := entries[0].DialGRPC("c"), entries[1].DialGRPC("c")
		var route []string
		for _, q := range Expect(c, pb.Code_OK, c.QueryRoute, routeOf("T")).MessageQueues {
			route = append(route, q.Broker.Name+"@"+q.Broker.Endpoints.Addresses[0].Host)
		}
		if fmt.Sprint(route) != "[a@one.example b@one.example]" {
			t.Errorf("route: %v", route)
		}
		for _, group := range strings.Split("abcdefghijkl", "") {
			c.Send(NewMessage("T", group+"1", InGroup(group)))
			other.Send(NewMessage("T", group+"2", InGroup(group)))
		}
		var got []string
		for _, b := range brokers {
			messages := c.Receive(receiveFrom(b.Config.BrokerName), int(b.Stats().Sent))
			for _, m := range messages {
				got = append(got, string(m.Body))
			}
			got = append(got, "|")
			changed := Expect(other, pb.Code_OK, other.ChangeInvisibleDuration, ChangeOf("g", messages[0], time.Hour))
			messages[0].SystemProperties.ReceiptHandle = &changed.ReceiptHandle
			Expect(other, pb.Code_OK, other.AckMessage, AckOf("g", messages...))
		}
		// Nodes of different builds must agree on this distribution.
		if want := "a1a2e1e2h1h2k1k2|b1b2c1c2d1d2f1f2g1g2i1i2j1j2l1l2|"; strings.Join(got, "") != want {
			t.Errorf("received %s, want %s", strings.Join(got, ""), want)
		}
		if _, _, err := c.Poll(c.Ctx, receiveFrom("c")); !strings.Contains(fmt.Sprint(err), "no name server lists the broker") {
			t.Errorf("a receive from an unknown broker: %v", err)
		}
	})
}

func TestAProxyLowersLimitsAndChoosesTheBackoff(t *testing.T) {
	t.Parallel()
	c := NewCluster(t, broker.Options{})
	b := Start(t, With("maxMessageGroupSize=4"), InCluster(c, "a", AnyGRPCPort))
	proxy := c.StartProxy("peregrine.grpcMaxMessageSize=3", "maxMessageGroupSize=60", "grpcClientProducerBackoffMultiplier=5")
	proxied := proxy.DialGRPC("c")
	_, settings := proxied.Settings(Publishing("T"))
	backoff := settings.BackoffPolicy.GetExponentialBackoff()
	if settings.GetPublishing().MaxBodySize != 3 || backoff.Multiplier != 5 || backoff.Max.AsDuration() != time.Second {
		t.Errorf("settings: %v", settings)
	}
	proxied.Send(NewMessage("T", "123"))
	Expect(proxied, pb.Code_MESSAGE_BODY_TOO_LARGE, proxied.SendMessage, SendOf(NewMessage("T", "1234")))
	Expect(proxied, pb.Code_ILLEGAL_MESSAGE_GROUP, proxied.SendMessage, SendOf(NewMessage("T", "1", InGroup("12345"))))
	b.DialGRPC("direct").Send(NewMessage("T", "1234"))
}

func TestAProxyDecidesTheSizeOfAMessageGroupThatTheBrokerLeavesOpen(t *testing.T) {
	t.Parallel()
	c := NewCluster(t, broker.Options{})
	b := Start(t, InCluster(c, "a", AnyGRPCPort))
	b.AddTopic("F", "FIFO", 1)
	long := NewMessage("F", "m", InGroup(strings.Repeat("g", 200)))
	for _, setting := range []string{"maxMessageGroupSize=0", "maxMessageGroupSize=256"} {
		c.StartProxy(setting).DialGRPC("c").Send(long)
	}
	direct := b.DialGRPC("direct")
	Expect(direct, pb.Code_ILLEGAL_MESSAGE_GROUP, direct.SendMessage, SendOf(long))
}

// A client that a load balancer has moved sends at once, to a node that may have had no client yet.
// Its own broker may lack the topic, or the first copy of a message that is repeated.
func TestFirstSendThroughANodeReachesTheSameBrokerAsLaterOnes(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		c := NewCluster(t, broker.Options{})
		nameServers := c.Options.NameServers
		c.Options.NameServers = func() []string {
			time.Sleep(20 * time.Millisecond) // the send arrives before the list of brokers
			return nameServers()
		}
		shared := gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}
		a, b := Start(t, InCluster(c, "a", shared)), Start(t, InCluster(c, "b", shared))
		m := NewMessage("T", "m")
		a.DialGRPC("c").Send(m)
		b.DialGRPC("c").Send(m)
		if a.Stats().Sent == 1 {
			t.Error("each node has kept the message for its own broker")
		}
	})
}

// A name server that has restarted lacks each broker until that registers again.
func TestMessageGroupStaysWithABrokerThatANameServerMisses(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		brokers := NewCluster(t, broker.Options{})
		a, b := Start(t, InCluster(brokers, "a", AnyGRPCPort)), Start(t, InCluster(brokers, "b", AnyGRPCPort))
		c := brokers.StartProxy().DialGRPC("c")
		c.Send(NewMessage("T", "m", InGroup("b")))
		gone := wire.UnregisterBrokerRequestHeader{BrokerName: "b", BrokerAddr: b.Addr, ClusterName: "DefaultCluster"}
		brokers.Namesrv.MustCall(wire.RequestUnregisterBroker, gone, "")
		for began := time.Now(); time.Since(began) < cluster.ViewAgeMax*5/4; time.Sleep(50 * time.Millisecond) {
			c.Send(NewMessage("T", "m", InGroup("b")))
		}
		if moved := a.Stats().Sent; moved > 0 {
			t.Errorf("%d messages of the group went to the other broker", moved)
		}
	})
}

func TestMessageGroupFailsWhileItsBrokerIsUnknown(t *testing.T) {
	t.Parallel()
	const nowhere = "127.0.0.1:1"
	for _, down := range []string{"the name server", "the other broker"} {
		brokers := NewCluster(t, broker.Options{})
		brokers.Register("b", nowhere)
		if down == "the name server" {
			brokers.Options.NameServers = func() []string { return []string{nowhere} }
		}
		a := Start(t, InCluster(brokers, "a", gateway.Endpoint{Listen: "127.0.0.1:0", Advertise: "one.example:1"}))
		c := a.DialGRPC("c")
		c.Send(NewMessage("T", "needs no order"))
		ctx, cancel := context.WithTimeout(c.Ctx, 300*time.Millisecond)
		_, err := c.SendMessage(ctx, SendOf(NewMessage("T", "m", InGroup("b"))))
		cancel()
		if err == nil || a.Stats().Sent != 1 {
			t.Errorf("%s is down: %v, and a has %d messages", down, err, a.Stats().Sent)
		}
	}
}

func TestOneAddressChecksTransactionsAndRecallsTimers(t *testing.T) {
	t.Parallel()
	oneAddress(t, func(t *testing.T, brokers, entries [2]*Broker) {
		sender := entries[0].DialGRPC("sender")
		sender.Send(NewMessage("T", "waits for the list of brokers", InGroup("g")))
		successor := entries[1].DialGRPC("successor")
		open := map[string]bool{}
		for i := range 12 {
			open[sender.Send(NewMessage("T", fmt.Sprint("half", i), AsHalf))[0].TransactionId] = true
			later := func(p *pb.SystemProperties) { p.DeliveryTimestamp = timestamppb.New(time.Now().Add(time.Hour)) }
			handle := sender.Send(NewMessage("T", fmt.Sprint("timer", i), later))[0].RecallHandle
			Expect(successor, pb.Code_OK, successor.RecallMessage, &pb.RecallMessageRequest{Topic: Named("T"), RecallHandle: handle})
		}
		stream, _, err := successor.TrySettings(Publishing("T"))
		for err == nil && len(open) > 0 {
			var command *pb.TelemetryCommand
			command, err = stream.Recv()
			if id := command.GetRecoverOrphanedTransactionCommand().GetTransactionId(); open[id] {
				delete(open, id)
				Expect(successor, pb.Code_OK, successor.EndTransaction, &pb.EndTransactionRequest{Topic: Named("T"), TransactionId: id,
					Resolution: pb.TransactionResolution_COMMIT, Source: pb.TransactionSource_SOURCE_SERVER_CHECK})
			}
		}
		stored := func(b *Broker) int { return int(b.Store.Queue("T", 0).Max()) }
		testutil.Eventually(t, "the commits", func() bool { return stored(brokers[0])+stored(brokers[1]) == 13 })
		if err != nil || min(stored(brokers[0]), stored(brokers[1])) < 2 {
			t.Errorf("%v; a has %d messages", err, stored(brokers[0]))
		}
	}, "transactionCheckInterval=100", "transactionTimeOut=100", "transactionCheckMax=100000")
}

func TestForwardedMessagesReturnIfTheyDoNotReachTheConsumer(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	b := Start(t, InCluster(cluster, "a", AnyGRPCPort), With(LargeFiles))
	proxy := cluster.StartProxy()
	b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 1<<20))
	stalled := proxy.DialGRPC("stalled", rpc.WithInitialWindowSize(1<<16))
	if _, err := stalled.ReceiveMessage(stalled.Ctx, receiveFrom("a")); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the response", func() bool { return proxy.Net().Stats().BytesIn > 1<<20 })
	stalled.Conn.Close()
	proxy.DialGRPC("next").Receive(receiveFrom("a"), 1)
}

// fakeBroker answers requests with reply, and closes the connection if that is nil.
func fakeBroker(t *testing.T, reply func(wire.RequestCode) *wire.Reply) string {
	listener, err := sysio.Listen(testutil.NetworkOf(t), "127.0.0.1:0")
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
	cluster := NewCluster(t, broker.Options{})
	Start(t, InCluster(cluster, "a", AnyGRPCPort))
	cluster.Register("b", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestGetBrokerRuntimeInfo {
			return &wire.Reply{Body: []byte(`{"table":{}}`)}
		}
		return new(wire.NotSupported(code))
	}))
	c := cluster.StartProxy().DialGRPC("c")
	if _, err := c.QueryRoute(c.Ctx, routeOf("T")); !strings.Contains(fmt.Sprint(err), "use Apache's proxy") {
		t.Errorf("the route of a topic with queues on Apache RocketMQ: %v", err)
	}
}

func TestBrokenLinkFailsItsRequestsAndRepeatsNone(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	var sends atomic.Int32
	cluster.Register("a", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestSendMessageV2 {
			sends.Add(1)
			return nil
		}
		return &wire.Reply{Body: []byte(`{}`)}
	}))
	proxy := cluster.StartProxy()
	c := Dial(t, proxy.GRPCTarget, wire.EncodingJSON)
	for i := range int32(2) {
		cmd := c.Send(SendHeader("T", 0, ""), []byte("m"))
		if wire.ResponseCode(cmd.Code) != wire.ResponseSystemError || sends.Load() != i+1 {
			t.Errorf("code %d %s, after %d sends", cmd.Code, cmd.Remark, sends.Load())
		}
	}
	sdk := proxy.DialGRPC("c")
	if _, err := sdk.SendMessage(sdk.Ctx, SendOf(NewMessage("T", "m"))); status.Code(err) != codes.Unavailable {
		t.Errorf("over gRPC: %v", err)
	}
}

func TestRequestsWaitForAMasterThatDoesNotRead(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{})
	cluster.Register("a", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
		if code == wire.RequestSendMessageV2 {
			<-t.Context().Done()
			return nil
		}
		return &wire.Reply{Body: []byte(`{}`)}
	}))
	proxy := cluster.StartProxy()
	c := Dial(t, proxy.GRPCTarget, wire.EncodingJSON)
	c.MustCall(wire.RequestGetMaxOffset, nil, "") // opens the link
	before := proxy.Stats().Held
	send := OnewaySend("T", strings.Repeat("x", 1<<20))
	for sent := 0; proxy.Stats().Held == before; sent++ {
		if sent == 100 {
			t.Fatal("the link has taken 100 MiB")
		}
		c.Write(send)
	}
}

func TestForwardedCallsReturnTheirMemory(t *testing.T) {
	t.Parallel()
	memory := budget.Divide(64 << 20)
	memory.Ceilings[budget.ForwardedCalls] = 9 << 20
	cluster := NewCluster(t, broker.Options{Limits: frontend.Limits{Memory: memory}})
	Start(t, With("maxMessageSize=200000"), InCluster(cluster, "a", AnyGRPCPort))
	c := cluster.StartProxy().DialGRPC("c")
	for range 1000 {
		c.Send(NewMessage("T", "m"))
	}
}

// Until then, a connection has at most 100 calls and is soon closed.
func TestForwarderTrustsAClientThatTheMasterHasAuthenticated(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	cluster.Register("test", Start(t, WithOptions(cluster.Options), WithACL()).Addr)
	var dials atomic.Int32
	counting := rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
		dials.Add(1)
		return net.Dial("tcp", addr)
	})
	c := cluster.StartProxy(ACLSettings...).GRPCAs("c", root.AccessKey, root.SecretKey, counting)
	for range 101 {
		c.Settings(Publishing("T"))
	}
	if dials.Load() != 1 {
		t.Errorf("the client has needed %d connections", dials.Load())
	}
}

func TestARecallForAnotherBrokerIsJudgedThere(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	start := func(name string) *Broker {
		b := Start(t, WithOptions(cluster.Options),
			With("brokerName="+name, "recallMessageEnable=true", "enableTopicMessageTypeCheck=false"), WithACL())
		cluster.Register(name, b.Addr)
		return b
	}
	far, near := start("far"), start("near")
	handle, _ := far.Admin.MustSend(SendHeader("T", 0, "TIMER_DELAY_SEC\x013600\x02"), []byte("x")).GetExt("recallHandle")
	recall := &pb.RecallMessageRequest{Topic: Named("T"), RecallHandle: string(handle)}
	near.AddUser("u", "Allow Topic:T Pub")
	c := near.GRPCAs("id", "u", "u-secret")
	Expect(c, pb.Code_UNAUTHORIZED, c.RecallMessage, recall)
	far.AddUser("u", "Allow Topic:T Pub")
	Expect(c, pb.Code_OK, c.RecallMessage, recall)
}

// dialFrom connects with a PROXY header, and signs as user.
func dialFrom(t *testing.T, addr, source, user string) *Client {
	c := DialAs(t, addr, user, user+"-secret")
	if err := c.WriteRaw([]byte("PROXY TCP4 "+source+" 127.0.0.1 4000 80\r\n"), 0); err != nil {
		t.Fatal(err)
	}
	return c
}

// The proxy is a Super user, and its links use TLS.
func TestMasterJudgesTheClientAndNotTheForwarder(t *testing.T) {
	t.Parallel()
	cluster := NewCluster(t, broker.Options{TLS: tlstest.Server(t), Security: client.Security{
		Credentials: wire.Credentials{AccessKey: "root", SecretKey: "root-secret"},
		TLS:         func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} },
	}})
	b := Start(t, WithOptions(cluster.Options), WithACL())
	cluster.Register("test", b.Addr)
	b.AddUser("near", "Allow Topic:T Pub 127.0.0.1")
	b.AddUser("far", "Allow Topic:T Pub 10.1.1.1")
	trusting, wary := cluster.StartProxy("peregrine.trustedProxies=127.0.0.1"), cluster.StartProxy()
	h, body := SendHeader("T", 0, ""), []byte("m")
	dialFrom(t, trusting.GRPCTarget, "10.1.1.1", "far").MustSend(h, body)
	ExpectDenied(t, dialFrom(t, trusting.GRPCTarget, "10.1.1.1", "near").Send(h, body), "")
	ExpectDenied(t, dialFrom(t, wary.GRPCTarget, "10.1.1.1", "far").Send(h, body), "")
	ExpectDenied(t, Dial(t, wary.GRPCTarget, wire.EncodingJSON).Send(h, body), "username")

	claiming := rpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
		return dialFrom(t, addr, "10.1.1.1", "").NetConn(), nil
	})
	for proxy, want := range map[Proxy]pb.Code{trusting: pb.Code_OK, wary: pb.Code_UNAUTHORIZED} {
		c := proxy.GRPCAs("c", "far", "far-secret", claiming)
		Expect(c, want, c.SendMessage, SendOf(NewMessage("T", "m")))
	}
	if _, _, err := wary.DialGRPC("stranger").TrySettings(Publishing("T")); status.Code(err) != codes.Unauthenticated {
		t.Errorf("Telemetry without credentials: %v", err)
	}
}

func TestForgedForwardingIsRejected(t *testing.T) {
	t.Parallel()
	far := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "broker", Source: far, Remote: far}
	forward := func(c *Client, want wire.ResponseCode) {
		t.Helper()
		c.ExpectReply(want, wire.RequestForwardConnection, nil, string(greeting.Encode()))
	}
	b := Start(t, WithACL())
	user := b.AddUser("far", "Allow * All 10.1.1.1", "Allow Cluster:DefaultCluster All")
	forward(user, Denied)
	ExpectDenied(t, user.Send(SendHeader("T", 0, ""), []byte("m")), "")
	forward(b.Admin, wire.ResponseSystemError) // which has made other requests
	link := b.As("root")
	forward(link, 0)
	link.Write(RequestFrame(wire.RequestForwardConnection, nil, greeting.Encode()))
	if _, err := link.ReadCommand(20 * time.Second); !errors.Is(err, wire.ErrMalformed) {
		t.Fatalf("want the link's own frame that names the user: %v", err)
	}
	link.ExpectCode(Denied)

	forward(Start(t, WithGRPC(), With("peregrine.forwardAllow=10.0.0.0/8")).Admin, Denied)
	_, slave := Start(t, AsReplica()).Pair()
	forward(slave.Admin, wire.ResponseServiceNotAvailable) // or a request could go in a circle
	greeting.Authenticate = true
	forward(Start(t, WithGRPC()).Admin, Denied)
}

func TestLinkLimitsItsCallsAndRejectsAnIdThatWasUsed(t *testing.T) {
	t.Parallel()
	const open, finish, closeCall, callsMax = 0x86, 0x8a, 0x8b, 8192
	addr := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "grpc", Source: addr, Remote: addr}
	c := Start(t, WithGRPC()).Admin
	c.MustCall(wire.RequestForwardConnection, nil, string(greeting.Encode()))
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
	_ = c.WriteRaw(frames, WaitMax) // the read has the error
	_ = c.NetConn().SetReadDeadline(time.Now().Add(WaitMax))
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
	b := Start(f, WithOptions(broker.Options{Logger: slog.New(slog.DiscardHandler)}))
	addr := netip.MustParseAddrPort("10.1.1.1:4000")
	greeting := wire.ForwardConnectionBody{BrokerName: "test", Port: "grpc", Source: addr, Remote: addr}
	f.Fuzz(func(t *testing.T, frames string) {
		c := Dial(t, b.Addr, wire.EncodingBinary)
		c.MustCall(wire.RequestForwardConnection, nil, string(greeting.Encode()))
		for frame := range strings.SplitSeq(frames+"|", "|") { // the empty one closes the link
			_ = c.WriteRaw(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...), 0)
		}
		_, _ = io.Copy(io.Discard, c.NetConn())
		if st := b.Stats(); st.Network.Panics+st.GRPC.Panics > 0 {
			t.Fatal("a panic")
		}
	})
}
