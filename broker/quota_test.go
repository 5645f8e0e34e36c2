package broker

import (
	"bytes"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/tables/quota"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

type rates = wire.UpdateQuotaRequestHeader

func perSecond(n int64) *int64 { return &n }

func (c *testClient) setQuota(h rates) { c.mustCall(wire.RequestUpdateQuota, h, "") }

// quotaUsage returns the state of the broker's only rate.
func (b *testBroker) quotaUsage() quota.Usage { return b.QuotaUsages()[0] }

func expectBusy(t *testing.T, cmd *wire.Command, remark string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != wire.ResponseSystemBusy || !strings.Contains(string(cmd.Remark), remark) {
		t.Errorf("code %d %q, want SYSTEM_BUSY with %q", cmd.Code, cmd.Remark, remark)
	}
}

// A slow machine only adds to the times, so these are checked from below.
func TestQuotasSlowEveryKindOfClient(t *testing.T) {
	t.Parallel()
	const limit, count = 100, 130
	produced := rates{Subject: "User:u", ProduceMessages: perSecond(limit)}
	consumed := rates{Subject: "Topic:*", ConsumeMessages: perSecond(limit)}
	for name, kind := range map[string]struct {
		quota rates
		one   func(c *testClient, sdk *grpcClient, i int64)
	}{
		"send":      {produced, func(c *testClient, _ *grpcClient, _ int64) { c.mustSend(sendHeader("T", 0, ""), []byte("x")) }},
		"gRPC send": {produced, func(_ *testClient, sdk *grpcClient, _ int64) { sdk.send(newMessage("T", "x")) }},
		"pull": {consumed, func(c *testClient, _ *grpcClient, i int64) {
			h := pullHeader("T", 0, i, "*")
			h.MaxMsgNums = 1
			c.pull(h)
		}},
		"pop": {consumed, func(c *testClient, _ *grpcClient, _ int64) {
			h := popHeader("G", "T", 0)
			h.MaxMsgNums = 1
			c.expectPop(h, "x")
		}},
		"receive": {consumed, func(_ *testClient, sdk *grpcClient, _ int64) {
			r := receiveOf("T", "G")
			r.BatchSize = 1
			sdk.receive(r, 1)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithACL())
			c := b.addUser("u", "Allow * Pub,Sub")
			sdk := b.grpcAs("id", "u", "u-secret")
			for range count {
				b.admin.mustSend(sendHeader("T", 0, ""), []byte("x"))
			}
			b.admin.drain("T", 0, 0, count)
			began := time.Now()
			b.admin.setQuota(kind.quota)
			for i := range int64(count) {
				kind.one(c, sdk, i)
			}
			least := (count - limit - 2) * time.Second / limit
			if took, usage := time.Since(began), b.quotaUsage(); took < least || usage.Used != count || usage.Rejected > 0 {
				t.Errorf("%d messages in %v: %+v", count, took, usage)
			}
		})
	}
}

func TestAClientFarOverItsQuotaIsRejected(t *testing.T) {
	t.Parallel()
	b := Start(t, With("flushDiskType=SYNC_FLUSH"), WithACL())
	c := b.addUser("u", "Allow * Pub,Sub,Get")
	other := b.addUser("other", "Allow * Pub,Sub")
	sdk := b.grpcAs("id", "u", "u-secret")
	b.admin.setQuota(rates{Subject: "User:u", ProduceBytes: perSecond(1), ConsumeBytes: perSecond(1)})

	// The first request passes as a whole, and uses the quota of several minutes.
	sdk.send(newMessage("T", "x"), newMessage("T", "x"))
	at := offsetOf(t, other.mustSend(sendHeader("T", 0, ""), []byte("x")))
	const sent, read = "User:u exceeds its quota produce_bytes of 1 per second", "consume_bytes"
	expectBusy(t, c.send(sendHeader("Other", 0, ""), []byte("x")), sent)
	expect(sdk, pb.Code_TOO_MANY_REQUESTS, sdk.SendMessage, sendOf(newMessage("T", "x")), sent)

	other.drain("T", 0, 0, 3)
	if n := len(records(t, c.pull(pullAs("G", "T")).Body)); n != 1 {
		t.Errorf("a pull has taken %d messages, although the first exceeds the quota", n)
	}
	popper := b.as("u")
	popper.write(wire.AppendRequest(nil, popper.Encoding, wire.RequestPopMessage, 1, 0, 0, 0, popHeader("G", "T", 0), nil))
	expectBusy(t, c.pull(pullAs("G", "T")), read)
	expectBusy(t, popper.receive(), read)
	expectBusy(t, c.call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), read)

	b.admin.setQuota(rates{Subject: "User:u", ProduceBytes: perSecond(0)})
	c.mustSend(sendHeader("T", 0, ""), []byte("x"))
	if usages := b.QuotaUsages(); len(usages) != 1 || usages[0].Rate != read {
		t.Errorf("after one rate was removed: %+v", usages)
	}
}

func TestInvalidQuotasChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	for _, subject := range []string{"", "T", "Group:G", "Topic:", "Topic:a*", "Topic:%LMQ%a", "User:without-access-control"} {
		b.admin.expectReply(wire.ResponseInvalidParameter, wire.RequestUpdateQuota, rates{Subject: subject, ProduceBytes: perSecond(1)}, "")
	}
	b.admin.expectReply(wire.ResponseInvalidParameter, wire.RequestUpdateQuota, rates{Subject: "Topic:T", ProduceBytes: perSecond(-2)}, "")
	if list := b.admin.mustCall(wire.RequestListQuotas, nil, ""); string(list.Body) != `{"quotas":[]}` {
		t.Errorf("quotas: %s", list.Body)
	}
}

func TestQuotasAndDelayedResponsesSurviveAHandoverAndAStop(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	a.admin.createTopic("U", 1)
	b.admin.setQuota(rates{Subject: "Topic:*", ProduceBytes: perSecond(1)})
	begin := func(through, master *testBroker, topic string) *testClient {
		c := dial(t, through.addr, wire.EncodingJSON)
		before := master.Stats().Sent
		c.write(wire.AppendSendRequestV2(nil, c.Encoding, 1, 0, sendHeader(topic, 0, ""), []byte("x")))
		testutil.Eventually(t, "the append", func() bool { return master.Stats().Sent > before })
		return c
	}
	waiting := []*testClient{begin(a, a, "T"), begin(b, a, "U")}
	a.handOver(1, b, 2)
	waiting = append(waiting, begin(b, b, "T"))
	expectBusy(t, a.admin.send(sendHeader("T", 0, ""), []byte("x")), "Topic:T exceeds")
	b.stop()
	for i, c := range waiting {
		if cmd := c.receive(); cmd.Code != 0 {
			t.Errorf("client %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}

func TestAStoreFromBeforeQuotasKeepsItsHistory(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk))
	history := b.state.History()
	b.stop()
	_ = disk.Remove("/data/config/quotas.json")
	_ = disk.Remove("/data/config/quotas.json.bak")
	text, _ := sysio.ReadFile(disk, "/data/config/stateLog.json")
	overwrite(t, disk, "/data/config/stateLog.json", bytes.Replace(text, []byte(`"quotas",`), nil, 1))
	if got := Start(t, OnDisk(disk)).state.History(); got != history {
		t.Errorf("the history %s has become %s, so a slave would need a snapshot", history, got)
	}
}

func TestNoUserCanFillTheDisk(t *testing.T) {
	t.Parallel()
	large := bytes.Repeat([]byte("x"), 256<<10)
	sendWith := func(properties string) func(*testBroker, *testClient, int64) string {
		return func(_ *testBroker, c *testClient, _ int64) string {
			return string(c.send(sendHeader("T", 0, properties), large).Remark)
		}
	}
	// Each of these makes the broker write about one large message, and returns any complaint.
	for name, write := range map[string]func(b *testBroker, c *testClient, at int64) string{
		"send":  sendWith(""),
		"delay": sendWith("DELAY\x011\x02"),
		"lite topic": func(b *testBroker, c *testClient, at int64) string {
			if !b.topics.Find("T").IsLiteParent() {
				b.admin.createWith("T", "+message.type=LITE")
			}
			return sendWith(toLite("a"))(b, c, at)
		},
		"send back": func(_ *testBroker, c *testClient, at int64) string {
			return string(c.call(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 1), nil).Remark)
		},
		"pop": func(b *testBroker, c *testClient, _ int64) string {
			h := popHeader("G", "T", 100)
			h.InvisibleTime = 1
			c.call(wire.RequestPopMessage, h, nil)
			return b.lines.String()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			disk.SetCapacity(48<<20, 0)
			b := Start(t, OnDisk(disk),
				With("mappedFileSizeCommitLog=1048576", "cleanFileForciblyEnable=true", "cleanResourceInterval=100"), WithACL())
			victim := b.addUser("victim", "Allow Topic:Other Pub,Sub", "Allow Group:* Sub")
			victim.mustSend(sendHeader("Other", 0, ""), []byte("unread"))
			at := offsetOf(t, b.admin.mustSend(sendHeader("T", 0, ""), large))
			c := b.addUser("u", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
			for i := 0; !strings.Contains(write(b, c, at), "user u has used its share"); i++ {
				if i == 1000 {
					t.Fatal("the user is never refused")
				}
			}
			testutil.Eventually(t, "the delayed copies", func() bool { return b.delays.Stats().Levels[0].Pending() == 0 })
			passes := b.store.Retention().Passes
			testutil.Eventually(t, "retention", func() bool { return b.store.Retention().Passes > passes+1 })

			victim.mustSend(sendHeader("Other", 0, ""), large)
			if got := victim.drain("Other", 0, 0, 2); got[0] != "unread" || b.store.MinPhy() > 0 || b.store.Wrote() < 16<<20 {
				t.Errorf("the log is from %d to %d", b.store.MinPhy(), b.store.Wrote())
			}
		})
	}
}

// Their delivery cannot be refused, however late it comes.
func TestWaitingMessagesCannotFillTheDiskAfterARestart(t *testing.T) {
	t.Parallel()
	large := make([]byte, 100<<10)
	for name, properties := range map[string]string{
		"delay": "DELAY\x0118\x02",
		"timer": "TIMER_DELAY_SEC\x013600\x02",
		"half":  "TRAN_MSG\x01true\x02PGROUP\x01P\x02",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const waiting = 50
			disk := faultfs.New()
			disk.SetCapacity(32<<20, 0)
			b := Start(t, OnDisk(disk), With("mappedFileSizeCommitLog=1048576"), WithACL())
			c := b.addUser("u", "Allow Topic:T Pub")
			for range waiting {
				c.mustSend(sendHeader("T", 0, properties), large)
			}
			b.stop()

			b = Start(t, OnDisk(disk), With("mappedFileSizeCommitLog=1048576"), WithACL())
			c = b.as("u")
			for c.send(sendHeader("T", 0, ""), large).Code == 0 {
			}
			if room, _ := b.store.Room(); room < waiting*int64(len(large)) || room > 2*waiting*int64(len(large)) {
				t.Errorf("%d bytes remain for the delivery of %d", room, waiting*len(large))
			}
		})
	}
}

func TestRejectedSendsTakeNoDiskSpace(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	disk.SetCapacity(24<<20, 0)
	b := Start(t, OnDisk(disk), With("mappedFileSizeCommitLog=1048576"), WithACL())
	b.admin.mustCall(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: "Keyed", DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 1, WriteQueueNums: 1, TopicFilterType: "SINGLE_TAG", Attributes: new("+cleanup.policy=COMPACTION")}, "")
	c := b.addUser("u", "Allow Topic:Keyed Pub")
	rejected := 0
	for range 100 {
		if c.send(sendHeader("Keyed", 0, "TIMER_DELAY_SEC\x0186400\x02"), make([]byte, 200<<10)).Code != 0 {
			rejected++
		}
	}
	if shares := b.DiskShares(); rejected < 100 || len(shares) > 0 {
		t.Errorf("after %d rejections of timers without a key, the reserve is in use: %v", rejected, shares)
	}
}
