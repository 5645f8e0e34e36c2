package protocols

import (
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestConnectionsEndWithTheirUser(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	master, slave := Start(t, WithOptions(cluster.Options), AsGRPCReplica(), With(ACLSettings...), WithRootAdmin()).Pair()
	cluster.Register("test", master.Addr)
	proxy := cluster.StartProxy(ACLSettings...)
	connections := func(user string) int64 {
		id := account.User(user)
		ofProxy := account.Usage{}
		proxy.Report(ofProxy)
		return master.Usage()["connections"][id] + slave.Usage()["connections"][id] + ofProxy["connections"][id]
	}
	for _, user := range []string{"deleted", "disabled", "stays"} {
		master.AddUser(user, "Allow * Pub,Get")
		testutil.Eventually(t, "the slave's user", func() bool { return slave.Access().IsEnabled(user) })
		slave.As(user).Call(wire.RequestGetBrokerRuntimeInfo, nil, nil) // which needs no link
		for _, addr := range []string{master.Addr, slave.Addr, proxy.GRPCTarget} {
			DialAs(t, addr, user, user+"-secret").MustSend(SendHeader("T", 0, ""), []byte("x"))
		}
		master.GRPCAs("a", user, user+"-secret").Send(NewMessage("T", "x"))
		slave.GRPCAs("b", user, user+"-secret").Send(NewMessage("T", "x"))
		proxy.GRPCAs("c", user, user+"-secret").Send(NewMessage("T", "x"))
	}
	master.Admin.MustCall(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "deleted"}, "")
	master.Admin.MustCall(wire.RequestAuthUpdateUser, wire.UserRequestHeader{Username: "disabled"}, `{"userStatus":"disable"}`)
	testutil.EventuallyWithin(t, 30*time.Second, "the closes", func() bool { return connections("deleted")+connections("disabled") == 0 })
	const clients, links = 7, 4
	if n := connections("stays"); n != clients+2*links {
		t.Errorf("the other user has %d connections", n)
	}
}

func TestASilentConnectionToAProxyEndsWithItsUserAfterAHandover(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	first, next := Start(t, WithOptions(cluster.Options), AsGRPCReplica(), With(ACLSettings...), WithRootAdmin()).Pair()
	cluster.Register("test", first.Addr)
	proxy := cluster.StartProxy(ACLSettings...)
	first.AddUser("u", "Allow * Pub")
	DialAs(t, proxy.GRPCTarget, "u", "u-secret").MustSend(SendHeader("T", 0, ""), []byte("x"))

	first.HandOver(1, next, 2)
	cluster.Register("test", next.Addr)
	next.Admin.MustCall(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "u"}, "")
	testutil.EventuallyWithin(t, 30*time.Second, "the close", func() bool {
		usage := account.Usage{}
		proxy.Report(usage)
		return usage["connections"][account.User("u")] == 0
	})
}
