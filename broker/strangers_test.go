package broker

import (
	"bytes"
	"log/slog"
	"net"
	"net/netip"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/tables/acl"
	"peregrine/internal/account"
	"peregrine/internal/testutil"
	"peregrine/netio"
	"peregrine/wire"
	"peregrine/wire/client"
)

func withNamesrv(t *testing.T, settings ...string) Option {
	return withLimit(t, sharedLimit{settings: settings, options: func(o *Options) { o.Nameserver = newNamesrv(t) }})
}

func TestStrangersCannotTakeTheConnections(t *testing.T) {
	query := requestFrame(wire.RequestGetBrokerClusterInfo, nil, nil)
	for name, c := range map[string]struct {
		addresses int
		input     []byte
	}{"silent": {1, nil}, "asking": {1, query}, "silent, from many addresses": {200, nil}, "asking, from many addresses": {200, query}} {
		t.Run(name, func(t *testing.T) {
			b := addTenants(t, Start(t, withNamesrv(t, fewConnections...)))
			user, anonymous := b.login("modest", "Other"), dial(t, b.NamesrvAddr(), wire.EncodingJSON)
			anonymous.expectReply(0, wire.RequestGetBrokerClusterInfo, nil, "")
			accepted := b.Stats().Network.Accepted
			for i := range 600 {
				from := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(1+i%c.addresses))}}
				conn, err := from.Dial("tcp", b.NamesrvAddr())
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				conn.Write(c.input)
			}
			testutil.Eventually(t, "all connections", func() bool { return b.Stats().Network.Accepted >= accepted+600 })
			if open := b.Stats().Network.Connections; open > 64 {
				t.Errorf("%d connections", open)
			}
			user.mustSend(sendHeader("Other", 0, ""), []byte("x"))
			connectsOften(b)
			if c.input != nil { // nothing tells it from the strangers, so it has to connect again
				anonymous = dial(t, b.NamesrvAddr(), wire.EncodingJSON)
			}
			anonymous.expectReply(0, wire.RequestGetBrokerClusterInfo, nil, "")
		})
	}
}

// The consumer's connection holds more than any one of the stranger's.
func TestStrangersCannotEvictAConsumer(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{settings: smallMessages, shrink: smallNetwork})))
	c := b.sdk("modest", "m")
	for range 32 {
		go c.poll(c.ctx, receiveOf("Other", "modest-g"))
	}
	testutil.Eventually(t, "held receives", func() bool { return b.Stats().Pops.Held >= 16 })
	stream, _ := c.settings(publishing("Other"))
	for range 150 {
		raw := dialHTTP2(t, b.grpcAddr)
		for range 30 {
			raw.call(pb.MessagingService_SendMessage_FullMethodName, nil, 4<<20)
			raw.WriteData(raw.stream-1, false, []byte{0})
		}
	}
	testutil.Eventually(t, "evictions", func() bool { return b.evicted() > 10 })
	c.send(newMessage("Other", "x"))
	if stream.Context().Err() != nil {
		t.Error("the consumer was closed")
	}
}

func TestListingsOfStrangersDoNotDelayBrokers(t *testing.T) {
	b := addTenants(t, Start(t, withNamesrv(t)))
	var strangers []*testClient
	for range 50 {
		c := dial(t, b.NamesrvAddr(), wire.EncodingJSON)
		c.expectReply(0, wire.RequestGetAllTopicListFromNameServer, nil, "")
		strangers = append(strangers, c)
	}
	b.blockWorkers(account.Address(netip.MustParseAddr("127.0.0.1")))
	for _, c := range strangers {
		c.write(bytes.Repeat(requestFrame(wire.RequestGetAllTopicListFromNameServer, nil, make([]byte, 1000)), 60))
	}
	b.awaitRejection(wire.CauseControlQueue)
	broker := dialAs(t, b.NamesrvAddr(), "root", "root-secret")
	broker.write(frameWith(wire.RequestRegisterBroker, map[string]string{"brokerName": "b", "brokerAddr": "127.0.0.1:1",
		"clusterName": "c", "haServerAddr": "127.0.0.1:2", "brokerId": "0", "compressed": "false"}, ""))
	broker.expectCode(wire.ResponseSuccess)
	route := wire.GetRouteInfoRequestHeader{Topic: "missing"}
	dial(t, b.NamesrvAddr(), wire.EncodingJSON).expectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, route, "")
}

func TestListingsCanNeedAUser(t *testing.T) {
	b := addTenants(t, Start(t, withNamesrv(t, "peregrine.listingsNeedUser=true")))
	stranger, user := dial(t, b.NamesrvAddr(), wire.EncodingJSON), dialAs(t, b.NamesrvAddr(), "modest", "modest-secret")
	for _, code := range []wire.RequestCode{206, 224, 304, 311, 312, 313} {
		header := wire.GetTopicsByClusterRequestHeader{Cluster: "c"}
		stranger.expectReply(denied, code, header, "")
		user.expectReply(0, code, header, "")
	}
	stranger.expectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "missing"}, "")
}

var quiet = sharedLimit{options: func(o *Options) { o.Logger = slog.New(slog.DiscardHandler) }}

func TestAConnectionThatGuessesIsClosed(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, quiet)))
	c := dialAs(t, b.addr, "modest", "wrong")
	guess, _ := c.signer.AppendSigned(nil, maxOffsetOf("Other", 0))
	_ = c.WriteRaw(bytes.Repeat(guess, 20_000), 0)
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Closed[netio.ErrWrongCredentials.Label()] == 1 })
	if guesses := b.Access().Stats().Unauthenticated; guesses > 200 {
		t.Errorf("%d guesses", guesses)
	}
	b.login("modest", "Other")
}

func TestReconnectingGivesNoMoreGuesses(t *testing.T) {
	for name, guess := range map[string]func(b tenants, user string) string{
		"Remoting": func(b tenants, user string) string {
			c := dialAs(b.t, b.addr, user, "wrong")
			defer c.Close()
			c.write(maxOffsetOf("Other", 0))
			return string(c.expectCode(denied).Remark)
		},
		"gRPC": func(b tenants, user string) string {
			c := b.grpcAs("c", user, "wrong")
			r, _ := c.Heartbeat(c.ctx, &pb.HeartbeatRequest{})
			return r.GetStatus().GetMessage()
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := addTenants(t, Start(t, withLimit(t, quiet)))
			established, sdk := b.login("modest", "Other"), b.sdk("modest", "m")
			sdk.send(newMessage("Other", "x"))
			if known, unknown := guess(b, "modest"), guess(b, "unknown"); known != unknown {
				t.Errorf("%q tells a user from %q", known, unknown)
			}
			for i := 0; guess(b, "modest") != acl.ErrGuessing.Remark; i++ {
				if i == 2000 {
					t.Fatal("all guesses were checked")
				}
			}
			established.mustSend(sendHeader("Other", 0, ""), []byte("x"))
			sdk.send(newMessage("Other", "x"))
			b.login("greedy", "T")
		})
	}
}

func TestWeakPasswordsGetAWarning(t *testing.T) {
	b := Start(t, WithACL())
	for password, want := range map[string]int{"1": 1, "aaaaaaaaaaaaaaaa": 1, "1234567890123": 1, "u7Hq0xLm3RtZ9wKd": 0} {
		before := b.lines.Count("weak password")
		b.admin.expectReply(0, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "u" + password}, `{"password":"`+password+`"}`)
		if got := b.lines.Count("weak password") - before; got != want {
			t.Errorf("%s: %d warnings", password, got)
		}
	}
}

// A proxy knows no passwords, so only the master can tell it who its client is.
func TestALinkCountsForItsClient(t *testing.T) {
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := newCluster(t, Options{Security: client.Security{Credentials: root}})
	b := tenants{testBroker: Start(t, WithOptions(cluster.options), WithACL()), t: t}
	b.addUser("modest", "Allow Topic:T Pub").Close()
	cluster.register("test", b.addr)
	proxy := cluster.startProxy(aclSettings...)
	dialAs(t, proxy.grpcAddr, "modest", "modest-secret").mustSend(sendHeader("T", 0, ""), []byte("x"))
	proxy.grpcAs("c", "modest", "modest-secret").send(newMessage("T", "x"))
	usage := account.Usage{}
	proxy.Report(usage)
	if usage["connections"][account.User("modest")] != 4 || b.heldBy("modest", "connections") != 2 {
		t.Errorf("the proxy has %v, and the master %v", usage, b.Usage())
	}
}
