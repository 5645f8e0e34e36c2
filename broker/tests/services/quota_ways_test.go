package services

import (
	"context"
	"testing"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestEveryWayToProduceOrConsumeCountsThroughAProxy(t *testing.T) {
	t.Parallel()
	root := wire.Credentials{AccessKey: "root", SecretKey: "root-secret"}
	cluster := NewCluster(t, broker.Options{Security: client.Security{Credentials: root}})
	b := Start(t, WithOptions(cluster.Options), With("enableLmq=true", "enableMultiDispatch=true", "enableMixedMessageType=true"),
		WithACL())
	b.AddTopic("T", "MIXED", 1)
	direct := b.AddUser("u", "Allow * Pub,Sub,Get") // a proxy serves no lookups
	cluster.Register("test", b.Addr)
	proxy := cluster.StartProxy(ACLSettings...)
	c := DialAs(t, proxy.GRPCTarget, "u", "u-secret")
	sdk := proxy.GRPCAs("id", "u", "u-secret")
	b.Admin.SetQuota(Rates{Subject: "User:*", ProduceMessages: PerSecond(1e6)})
	var total int64
	rate := "produce_messages"
	counted := func(way string, want int64) {
		t.Helper()
		if got := b.Used(rate) - total; got != want {
			t.Errorf("%s: %d messages are counted, want %d", way, got, want)
		}
		total = b.Used(rate)
	}

	const half = "TRAN_MSG\x01true\x02PGROUP\x01p\x02"
	x := []byte("x")
	for _, properties := range []string{"KEYS\x01k\x02", ToLight("%LMQ%a"), "DELAY\x0118\x02", InAnHour, half} {
		c.MustSend(SendHeader("T", 0, properties), x)
		counted(properties, 1)
	}
	c.MustSend(SendHeader("New", 0, ""), x)
	counted("a new topic", 1)
	batch := SendHeader("T", 0, "")
	batch.Batch = true
	c.MustSend(batch, message.AppendBatchElement(message.AppendBatchElement(nil, 0, x, nil), 0, x, nil))
	counted("a batch", 2)
	sdk.Send(Gzipped(NewMessage("T", "a")), NewMessage("T", "b"), NewMessage("T", "c", AsHalf))
	counted("gRPC", 3)

	const visible = 6
	b.Admin.Drain("T", 0, 0, visible)
	testutil.Eventually(t, "the light queue", func() bool { return c.Pull(PullAs("G", "%LMQ%a")).Code == 0 })
	b.Admin.SetQuota(Rates{Subject: "User:u", ConsumeMessages: PerSecond(1e6)})
	rate = "consume_messages"
	total = 0
	c.Pull(PullAs("G", "%LMQ%a"))
	counted("a pull of a light queue", 1)
	c.MustCall(wire.RequestPopMessage, PopHeader("G", "%LMQ%a", 0), "")
	counted("a pop of a light queue", 1)
	direct.MustCall(wire.RequestPeekMessage, wire.PeekMessageRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: -1, MaxMsgNums: 32}, "")
	counted("a peek", visible)
	sdk.Receive(ReceiveOf("T", "G"), visible)
	counted("a receive", visible)
	query := wire.QueryMessageRequestHeader{Topic: "T", Key: "k", MaxNum: 1, EndTimestamp: 1 << 60}
	testutil.Eventually(t, "the index", func() bool { return direct.Call(wire.RequestQueryMessage, query, nil).Code == 0 })
	counted("a query", 1)
}

// A costly filter sends each read to a worker, as a backlog on disk does. All of them arrive before
// the first is charged.
func TestReadsThatQueueForAWorkerKeepTheQuota(t *testing.T) {
	t.Parallel()
	const count, workersMax = 100, 8
	pop := PopHeader("G", "T", 0)
	pop.ExpType = wire.ExpressionSQL92
	pop.Exp = CostlyFilter
	for name, request := range map[string][]byte{
		"pop":  wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestPopMessage, 1, 0, 0, 0, pop, nil),
		"pull": wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, 1, SQLPull(PullHeader("T", 0, 0, pop.Exp))),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithGRPC(), With("enablePropertyFilter=true", "maxTransferBytesOnMessageInMemory=4096",
				"maxTransferBytesOnMessageInDisk=4096"))
			c := b.Admin
			var requests []byte
			for range count {
				c.MustSend(SendHeader("T", 0, LongTextProperty), []byte("x"))
				requests = append(requests, request...)
			}
			c.Drain("T", 0, 0, count)
			c.SetQuota(Rates{Subject: "Topic:T", ConsumeBytes: PerSecond(1)})
			c.Write(requests)
			served := 0
			for range count {
				if cmd := c.Receive(); cmd.Code == 0 {
					served++
				} else {
					ExpectBusy(t, cmd, "consume_bytes")
				}
			}
			if served == 0 || served > workersMax {
				t.Errorf("%d reads are served, although the first uses the quota of minutes", served)
			}
		})
	}
}

// A receive copies exhausted messages to the dead letter queue without delivering them, and does so
// again for each new group.
func TestDeadLettersOfAReceiveCountAsConsumed(t *testing.T) {
	t.Parallel()
	const count = 50
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * Pub,Sub")
	exhausted := SendHeader("T", 0, "")
	exhausted.ReconsumeTimes = 100
	for range count {
		c.MustSend(exhausted, make([]byte, 1000))
	}
	c.Drain("T", 0, 0, count)
	b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(1), ConsumeBytes: PerSecond(1)})
	sdk := b.GRPCAs("id", "u", "u-secret")
	ctx, cancel := context.WithCancel(sdk.Ctx)
	defer cancel()
	go sdk.Poll(ctx, ReceiveOf("T", "G"))
	testutil.Eventually(t, "the held receive", func() bool { return b.Stats().Pops.Held == 1 })
	if n, used := b.Stats().Pops.DeadLettered, b.Used("consume_bytes"); n != 1 || used < 1000 {
		t.Errorf("%d dead letters count as %d bytes", n, used)
	}
}

func TestAReadThatWaitsForItsQuotaIsJudgedAgain(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * Pub,Sub")
	c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	b.Admin.SetQuota(Rates{Subject: "User:u", ConsumeBytes: PerSecond(1)})
	c.Drain("T", 0, 0, 1)
	c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, HeldPullHeader("T", 0, 0, "*")))
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestPopMessage, 2, 0, 0, 0, PopHeader("G", "T", 60_000), nil))
	testutil.Eventually(t, "the held pop", func() bool { return b.Stats().Pops.Held == 1 })
	b.Grant("u", "Deny Topic:T All")
	b.Admin.SetQuota(Rates{Subject: "User:u", ConsumeBytes: PerSecond(0)})
	ExpectDenied(t, c.Receive(), "Topic:T")
	ExpectDenied(t, c.Receive(), "Topic:T")
}
