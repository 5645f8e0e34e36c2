package broker

import (
	"context"
	"strings"
	"sync"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

const inAnHour = "UNIQ_KEY\x01id\x02TIMER_DELAY_SEC\x013600\x02"

// used returns the total of one rate of the only subject that has a quota.
func (b *testBroker) used(rate string) int64 {
	for _, usage := range b.QuotaUsages() {
		if usage.Rate == rate {
			return usage.Used
		}
	}
	return 0
}

func TestEveryWayToProduceOrConsumeCountsThroughAProxy(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := newCluster(t, Options{Security: client.Security{Credentials: root}})
	b := Start(t, WithOptions(cluster.options), With("enableLmq=true", "enableMultiDispatch=true", "enableMixedMessageType=true"),
		WithACL())
	b.addTopic("T", "MIXED", 1)
	direct := b.addUser("u", "Allow * Pub,Sub,Get") // a proxy serves no lookups
	cluster.register("test", b.addr)
	proxy := cluster.startProxy(aclSettings...)
	c := dialAs(t, proxy.grpcAddr, "u", "u-secret")
	sdk := proxy.grpcAs("id", "u", "u-secret")
	b.admin.setQuota(rates{Subject: "User:*", ProduceMessages: perSecond(1e6)})
	var total int64
	rate := "produce_messages"
	counted := func(way string, want int64) {
		t.Helper()
		if got := b.used(rate) - total; got != want {
			t.Errorf("%s: %d messages are counted, want %d", way, got, want)
		}
		total = b.used(rate)
	}

	const half = "TRAN_MSG\x01true\x02PGROUP\x01p\x02"
	x := []byte("x")
	for _, properties := range []string{"KEYS\x01k\x02", toLight("%LMQ%a"), "DELAY\x0118\x02", inAnHour, half} {
		c.mustSend(sendHeader("T", 0, properties), x)
		counted(properties, 1)
	}
	c.mustSend(sendHeader("New", 0, ""), x)
	counted("a new topic", 1)
	batch := sendHeader("T", 0, "")
	batch.Batch = true
	c.mustSend(batch, message.AppendBatchElement(message.AppendBatchElement(nil, 0, x, nil), 0, x, nil))
	counted("a batch", 2)
	sdk.send(gzipped(newMessage("T", "a")), newMessage("T", "b"), newMessage("T", "c", asHalf))
	counted("gRPC", 3)

	const visible = 6
	b.admin.drain("T", 0, 0, visible)
	testutil.Eventually(t, "the light queue", func() bool { return c.pull(pullAs("G", "%LMQ%a")).Code == 0 })
	b.admin.setQuota(rates{Subject: "User:u", ConsumeMessages: perSecond(1e6)})
	rate = "consume_messages"
	total = 0
	c.pull(pullAs("G", "%LMQ%a"))
	counted("a pull of a light queue", 1)
	c.mustCall(wire.RequestPopMessage, popHeader("G", "%LMQ%a", 0), "")
	counted("a pop of a light queue", 1)
	direct.mustCall(wire.RequestPeekMessage, wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 32}, "")
	counted("a peek", visible)
	sdk.receive(receiveOf("T", "G"), visible)
	counted("a receive", visible)
	query := wire.QueryMessageRequestHeader{Topic: "T", Key: "k", MaxNum: 1, EndTimestamp: 1 << 60}
	testutil.Eventually(t, "the index", func() bool { return direct.call(wire.RequestQueryMessage, query, nil).Code == 0 })
	counted("a query", 1)
}

// An SQL92 filter sends each read to a worker, as a backlog on disk does. All of them arrive before
// the first is charged.
func TestReadsThatQueueForAWorkerKeepTheQuota(t *testing.T) {
	t.Parallel()
	const count, workersMax = 100, 8
	pop := popHeader("G", "T", 0)
	pop.ExpType = wire.ExpressionSQL92
	pop.Exp = strings.Repeat("a = 1 OR ", 300) + "a IS NULL"
	for name, request := range map[string][]byte{
		"pop":  wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestPopMessage, 1, 0, 0, 0, pop, nil),
		"pull": wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, 1, sqlPull(pullHeader("T", 0, 0, pop.Exp))),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithGRPC(), With("enablePropertyFilter=true", "maxTransferBytesOnMessageInMemory=4096",
				"maxTransferBytesOnMessageInDisk=4096"))
			c := b.admin
			var requests []byte
			for range count {
				c.mustSend(sendHeader("T", 0, ""), []byte("x"))
				requests = append(requests, request...)
			}
			c.drain("T", 0, 0, count)
			c.setQuota(rates{Subject: "Topic:T", ConsumeBytes: perSecond(1)})
			c.write(requests)
			served := 0
			for range count {
				if cmd := c.receive(); cmd.Code == 0 {
					served++
				} else {
					expectBusy(t, cmd, "consume_bytes")
				}
			}
			if served == 0 || served > workersMax {
				t.Errorf("%d reads are served, although the first uses the quota of minutes", served)
			}
		})
	}
}

// A receive has one of its connection's few turns when a worker finds that the quota is used up.
func TestReceivesThatAWorkerThrottlesReturnTheirTurn(t *testing.T) {
	t.Parallel()
	const rounds, atOnce = 3, 4
	b := Start(t, With("enablePropertyFilter=true", "peregrine.eventLoops=1"), WithACL())
	b.addUser("u", "Allow * Pub,Sub")
	sdk := b.grpcAs("c", "u", "u-secret")
	for range rounds*atOnce + 1 {
		sdk.send(newMessage("T", strings.Repeat("x", 1000)))
	}
	request := receiveOf("T", "G")
	request.BatchSize = 1
	request.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "a IS NULL"}
	sdk.receive(request, 1)
	for range rounds {
		b.admin.setQuota(rates{Subject: "Topic:T", ConsumeBytes: perSecond(1000)})
		release := tenants{testBroker: b, t: t}.blockWorkers(account.User("u"))
		before := b.Stats().Control
		var receives sync.WaitGroup
		for range atOnce {
			receives.Go(func() { sdk.receive(request, 1) })
		}
		testutil.Eventually(t, "two receives with a turn", func() bool { return b.Stats().Control >= before+2 })
		release()
		testutil.Eventually(t, "the workers", b.front.IsIdle)
		b.admin.setQuota(rates{Subject: "Topic:T", ConsumeBytes: perSecond(1e9)})
		receives.Wait()
	}
}

// A receive copies exhausted messages to the dead letter queue without delivering them, and does so
// again for each new group.
func TestDeadLettersOfAReceiveCountAsConsumed(t *testing.T) {
	t.Parallel()
	const count = 50
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow * Pub,Sub")
	exhausted := sendHeader("T", 0, "")
	exhausted.ReconsumeTimes = 100
	for range count {
		c.mustSend(exhausted, make([]byte, 1000))
	}
	c.drain("T", 0, 0, count)
	b.admin.setQuota(rates{Subject: "User:u", ProduceBytes: perSecond(1), ConsumeBytes: perSecond(1)})
	sdk := b.grpcAs("id", "u", "u-secret")
	ctx, cancel := context.WithCancel(sdk.ctx)
	defer cancel()
	go sdk.poll(ctx, receiveOf("T", "G"))
	testutil.Eventually(t, "the held receive", func() bool { return b.pops.Stats().Held == 1 })
	if n, used := b.pops.Stats().DeadLettered, b.used("consume_bytes"); n != 1 || used < 1000 {
		t.Errorf("%d dead letters count as %d bytes", n, used)
	}
}

func TestAReadThatWaitsForItsQuotaIsJudgedAgain(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.addUser("u", "Allow * Pub,Sub")
	c.mustSend(sendHeader("T", 0, ""), []byte("x"))
	b.admin.setQuota(rates{Subject: "User:u", ConsumeBytes: perSecond(1)})
	c.drain("T", 0, 0, 1)
	c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, heldPullHeader("T", 0, 0, "*")))
	c.write(wire.AppendRequest(nil, c.Encoding, wire.RequestPopMessage, 2, 0, 0, 0, popHeader("G", "T", 60_000), nil))
	testutil.Eventually(t, "the held pop", func() bool { return b.pops.Stats().Held == 1 })
	b.grant("u", "Deny Topic:T All")
	b.admin.setQuota(rates{Subject: "User:u", ConsumeBytes: perSecond(0)})
	expectDenied(t, c.receive(), "Topic:T")
	expectDenied(t, c.receive(), "Topic:T")
}
