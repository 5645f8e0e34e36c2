package protocols

import (
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

var asRoot = client.Security{Credentials: wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}}

var producerHeartbeat = []byte(`{"clientID":"c","producerDataSet":[{"groupName":"p"}]}`)

func pairWithUsers(t *testing.T, settings ...string) (master, slave *Broker) {
	options := broker.Options{Security: asRoot}
	return Start(t, WithOptions(options), AsGRPCReplica(), With(ACLSettings...), WithRootAdmin(), With(settings...)).Pair()
}

func total(usage account.Usage, metric string) (sum int64) {
	for _, held := range usage[metric] {
		sum += held
	}
	return sum
}

func TestSlaveOpensNoLinkWithoutCredentials(t *testing.T) {
	t.Parallel()
	_, slave := pairWithUsers(t)
	before := slave.Stats().Gateway.Links
	c := Dial(t, slave.Addr, wire.EncodingJSON)
	ExpectDenied(t, c.Call(wire.RequestHeartBeat, nil, producerHeartbeat), "username")
	ExpectDenied(t, c.Send(SendHeader("T", 0, ""), []byte("m")), "username")
	sdk := slave.DialGRPC("stranger")
	Expect(sdk, pb.Code_UNAUTHORIZED, sdk.SendMessage, SendOf(NewMessage("T", "m")))
	if _, _, err := sdk.TrySettings(Publishing("T")); status.Code(err) != codes.Unauthenticated {
		t.Errorf("Telemetry without credentials: %v", err)
	}
	if links := slave.Stats().Gateway.Links - before; links != 0 {
		t.Errorf("strangers have got %d links", links)
	}
}

func TestSlaveForwardsWhatNeedsNoCredentials(t *testing.T) {
	t.Parallel()
	const sends = "310,apache.rocketmq.v2.SendMessageRequest"
	_, slave := pairWithUsers(t, "authenticationWhitelist="+sends, "authorizationWhitelist="+sends)
	Dial(t, slave.Addr, wire.EncodingJSON).MustSend(SendHeader("T", 0, ""), []byte("m"))
	slave.DialGRPC("c").Send(NewMessage("T", "m"))
}

func TestRefusedHeartbeatIsNotKept(t *testing.T) {
	t.Parallel()
	_, slave := pairWithUsers(t)
	ExpectDenied(t, slave.As("unknown").Call(wire.RequestHeartBeat, nil, producerHeartbeat), "")
	if kept := total(slave.Usage(), "kept_heartbeat_bytes"); kept != 0 {
		t.Errorf("the slave keeps %d bytes", kept)
	}
}

func TestRequestsWithoutAResponseAreChargedAndBounded(t *testing.T) {
	t.Parallel()
	memory := budget.Divide(64 << 20)
	memory.Ceilings[budget.ForwardedCalls] = 64 << 10
	cluster := NewCluster(t, broker.Options{Security: asRoot, Limits: frontend.Limits{Memory: memory}})
	cluster.Register("test", Start(t, WithOptions(cluster.Options), WithACL()).Addr)
	proxy := cluster.StartProxy(ACLSettings...)
	c := DialAs(t, proxy.GRPCTarget, "root", "root-secret")
	stored := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("m")))
	h := &wire.EndTransactionRequestHeader{ProducerGroup: "p", CommitLogOffset: stored}
	undecided := client.Request{Code: wire.RequestEndTransaction, Header: h}
	write := func(n int) {
		for range n {
			_, _ = c.WriteRequest(undecided, WaitMax)
		}
	}
	charged := func() int64 {
		usage := account.Usage{}
		proxy.Report(usage)
		return total(usage, "forwarded_call_bytes")
	}
	write(200)
	testutil.Eventually(t, "the charge", func() bool { return charged() > 0 })
	testutil.Eventually(t, "the end of the link", func() bool {
		write(100) // the master would reject a burst, which is a response
		return proxy.Stats().Links > 1 || proxy.Stats().Broken > 0
	})
	if forwarded := proxy.Stats().Forwarded; forwarded > 100_000 {
		t.Errorf("the link has taken %d requests", forwarded)
	}
	c.Close()
	testutil.Eventually(t, "the refund", func() bool { return charged() == 0 })
}
