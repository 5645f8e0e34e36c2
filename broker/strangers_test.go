package broker_test

import (
	"bytes"
	"log/slog"
	"net"
	"net/netip"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/acl"
	"peregrine/internal/account"
	"peregrine/internal/testutil"
	"peregrine/netio"
	"peregrine/wire"
	"peregrine/wire/client"
)

func withNamesrv(t *testing.T, settings ...string) Option {
	return withLimit(t, sharedLimit{settings: settings, options: func(o *broker.Options) { o.Nameserver = NewNamesrv(t) }})
}

func TestStrangersCannotTakeTheConnections(t *testing.T) {
	query := RequestFrame(wire.RequestGetBrokerClusterInfo, nil, nil)
	for name, c := range map[string]struct {
		addresses int
		input     []byte
	}{"silent": {1, nil}, "asking": {1, query}, "silent, from many addresses": {200, nil}, "asking, from many addresses": {200, query}} {
		t.Run(name, func(t *testing.T) {
			b := addTenants(t, Start(t, withNamesrv(t, fewConnections...)))
			user, anonymous := b.login("modest", "Other"), Dial(t, b.NamesrvAddr(), wire.EncodingJSON)
			anonymous.ExpectReply(0, wire.RequestGetBrokerClusterInfo, nil, "")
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
			user.MustSend(SendHeader("Other", 0, ""), []byte("x"))
			connectsOften(b)
			if c.input != nil { // nothing tells it from the strangers, so it has to connect again
				anonymous = Dial(t, b.NamesrvAddr(), wire.EncodingJSON)
			}
			anonymous.ExpectReply(0, wire.RequestGetBrokerClusterInfo, nil, "")
		})
	}
}

// The consumer's connection holds more than any one of the stranger's.
func TestStrangersCannotEvictAConsumer(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, sharedLimit{settings: smallMessages, shrink: smallNetwork})))
	c := b.sdk("modest", "m")
	for range 32 {
		go c.Poll(c.Ctx, ReceiveOf("Other", "modest-g"))
	}
	testutil.Eventually(t, "held receives", func() bool { return b.Stats().Pops.Held >= 16 })
	stream, _ := c.Settings(Publishing("Other"))
	for range 150 {
		raw := DialHTTP2(t, b.GRPCTarget)
		for range 30 {
			raw.Call(pb.MessagingService_SendMessage_FullMethodName, nil, 4<<20)
			raw.WriteData(raw.Stream-1, false, []byte{0})
		}
	}
	testutil.Eventually(t, "evictions", func() bool { return b.Evicted() > 10 })
	c.Send(NewMessage("Other", "x"))
	if stream.Context().Err() != nil {
		t.Error("the consumer was closed")
	}
}

func TestListingsOfStrangersDoNotDelayBrokers(t *testing.T) {
	b := addTenants(t, Start(t, withNamesrv(t, "peregrine.listingsNeedUser=false")))
	var strangers []*Client
	for range 50 {
		c := Dial(t, b.NamesrvAddr(), wire.EncodingJSON)
		c.ExpectReply(0, wire.RequestGetAllTopicListFromNameServer, nil, "")
		strangers = append(strangers, c)
	}
	b.blockWorkers(account.Address(netip.MustParseAddr("127.0.0.1")))
	for _, c := range strangers {
		c.Write(bytes.Repeat(RequestFrame(wire.RequestGetAllTopicListFromNameServer, nil, make([]byte, 1000)), 60))
	}
	b.awaitRejection(wire.CauseControlQueue)
	broker := DialAs(t, b.NamesrvAddr(), "root", "root-secret")
	broker.Write(FrameWith(wire.RequestRegisterBroker, map[string]string{"brokerName": "b", "brokerAddr": "127.0.0.1:1",
		"clusterName": "c", "haServerAddr": "127.0.0.1:2", "brokerId": "0", "compressed": "false"}, ""))
	broker.ExpectCode(wire.ResponseSuccess)
	route := wire.GetRouteInfoRequestHeader{Topic: "missing"}
	Dial(t, b.NamesrvAddr(), wire.EncodingJSON).ExpectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, route, "")
}

func TestListingsCanNeedAUser(t *testing.T) {
	b := addTenants(t, Start(t, withNamesrv(t, "peregrine.listingsNeedUser=true")))
	stranger, user := Dial(t, b.NamesrvAddr(), wire.EncodingJSON), DialAs(t, b.NamesrvAddr(), "modest", "modest-secret")
	for _, code := range []wire.RequestCode{206, 224, 304, 311, 312, 313} {
		header := wire.GetTopicsByClusterRequestHeader{Cluster: "c"}
		stranger.ExpectReply(Denied, code, header, "")
		user.ExpectReply(0, code, header, "")
	}
	stranger.ExpectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, wire.GetRouteInfoRequestHeader{Topic: "missing"}, "")
}

var quiet = sharedLimit{options: func(o *broker.Options) { o.Logger = slog.New(slog.DiscardHandler) }}

func TestAConnectionThatGuessesIsClosed(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, quiet)))
	c := DialAs(t, b.Addr, "modest", "wrong")
	guess, _ := c.Signer.AppendSigned(nil, maxOffsetOf("Other", 0))
	_ = c.WriteRaw(bytes.Repeat(guess, 20_000), 0)
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Closed[netio.ErrWrongCredentials.Label()] == 1 })
	if guesses := b.Access().Stats().Unauthenticated; guesses > 200 {
		t.Errorf("%d guesses", guesses)
	}
	b.login("modest", "Other")
}

func TestGuessesInRouteQueriesAreCountedAndLimited(t *testing.T) {
	b := addTenants(t, Start(t, withNamesrv(t)))
	c := DialAs(t, b.NamesrvAddr(), "modest", "wrong")
	header := wire.GetRouteInfoRequestHeader{Topic: "missing"}
	c.ExpectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, header, "")
	if b.Access().Stats().Unauthenticated == 0 {
		t.Error("the guess is not counted")
	}

	// The user may have that password on another broker, so its routes are still served.
	testutil.Eventually(t, "the limit", func() bool {
		for range 300 {
			c.ExpectReply(wire.ResponseTopicNotExist, wire.RequestGetRouteInfoByTopic, header, "")
		}
		return string(b.As("modest").Call(wire.RequestGetBrokerRuntimeInfo, nil, nil).Remark) == acl.ErrGuessing.Remark
	})
}

func TestReconnectingGivesNoMoreGuesses(t *testing.T) {
	for name, guess := range map[string]func(b tenants, user string) string{
		"Remoting": func(b tenants, user string) string {
			c := DialAs(b.t, b.Addr, user, "wrong")
			defer c.Close()
			c.Write(maxOffsetOf("Other", 0))
			return string(c.ExpectCode(Denied).Remark)
		},
		"gRPC": func(b tenants, user string) string {
			c := b.GRPCAs("c", user, "wrong")
			r, _ := c.Heartbeat(c.Ctx, &pb.HeartbeatRequest{})
			return r.GetStatus().GetMessage()
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := addTenants(t, Start(t, withLimit(t, quiet)))
			established, sdk := b.login("modest", "Other"), b.sdk("modest", "m")
			sdk.Send(NewMessage("Other", "x"))
			if known, unknown := guess(b, "modest"), guess(b, "unknown"); known != unknown {
				t.Errorf("%q tells a user from %q", known, unknown)
			}
			for i := 0; guess(b, "modest") != acl.ErrGuessing.Remark; i++ {
				if i == 2000 {
					t.Fatal("all guesses were checked")
				}
			}
			established.MustSend(SendHeader("Other", 0, ""), []byte("x"))
			sdk.Send(NewMessage("Other", "x"))
			b.login("greedy", "T")
		})
	}
}

func TestWeakPasswordsGetAWarning(t *testing.T) {
	b := Start(t, WithACL())
	for password, want := range map[string]int{"1": 1, "aaaaaaaaaaaaaaaa": 1, "1234567890123": 1, "u7Hq0xLm3RtZ9wKd": 0} {
		before := b.Log.Count("weak password")
		b.Admin.ExpectReply(0, wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "u" + password}, `{"password":"`+password+`"}`)
		if got := b.Log.Count("weak password") - before; got != want {
			t.Errorf("%s: %d warnings", password, got)
		}
	}
}

// A proxy knows no passwords, so only the master can tell it who its client is.
func TestALinkCountsForItsClient(t *testing.T) {
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	b := tenants{Broker: Start(t, WithOptions(cluster.Options), WithACL()), t: t}
	b.AddUser("modest", "Allow Topic:T Pub").Close()
	cluster.Register("test", b.Addr)
	proxy := cluster.StartProxy(ACLSettings...)
	DialAs(t, proxy.GRPCTarget, "modest", "modest-secret").MustSend(SendHeader("T", 0, ""), []byte("x"))
	proxy.GRPCAs("c", "modest", "modest-secret").Send(NewMessage("T", "x"))
	usage := account.Usage{}
	proxy.Report(usage)
	if usage["connections"][account.User("modest")] != 4 || b.heldBy("modest", "connections") != 2 {
		t.Errorf("the proxy has %v, and the master %v", usage, b.Usage())
	}
}

func TestAConnectionWithoutCredentialsIsClosed(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, quiet)))
	_ = Dial(t, b.Addr, wire.EncodingBinary).WriteRaw(bytes.Repeat(maxOffsetOf("Other", 0), 2200), 0)
	testutil.Eventually(t, "the close", func() bool { return b.Stats().Network.Closed[netio.ErrWrongCredentials.Label()] == 1 })
}

// During a rolling deployment, old and new instances can share an address behind a NAT.
func TestFormerPasswordLocksNoNewInstanceOut(t *testing.T) {
	b := addTenants(t, Start(t, withLimit(t, quiet)))
	b.Admin.MustCall(wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "modest"}, `{"password":"the-new-secret"}`)
	b.Grant("modest", "Allow Topic:more Pub") // another change must not end the memory of the password
	for range 600 {
		old := b.modest()
		ExpectRemark(t, old.Send(SendHeader("Other", 0, ""), []byte("x")), Denied, "check signature failed")
		old.Close()
	}
	DialAs(t, b.Addr, "modest", "the-new-secret").MustSend(SendHeader("Other", 0, ""), []byte("x"))
}
