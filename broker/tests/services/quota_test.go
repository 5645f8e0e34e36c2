package services

import (
	"bytes"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/quota"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// quotaUsage returns the state of the broker's only rate.
func quotaUsage(b *Broker) quota.Usage { return b.QuotaUsages()[0] }

// A slow machine only adds to the times, so these are checked from below.
func TestQuotasSlowEveryKindOfClient(t *testing.T) {
	t.Parallel()
	const limit, count = 100, 130
	produced := Rates{Subject: "User:u", ProduceMessages: PerSecond(limit)}
	consumed := Rates{Subject: "Topic:*", ConsumeMessages: PerSecond(limit)}
	for name, kind := range map[string]struct {
		quota Rates
		one   func(c *Client, sdk *GRPCClient, i int64)
	}{
		"send":      {produced, func(c *Client, _ *GRPCClient, _ int64) { c.MustSend(SendHeader("T", 0, ""), []byte("x")) }},
		"gRPC send": {produced, func(_ *Client, sdk *GRPCClient, _ int64) { sdk.Send(NewMessage("T", "x")) }},
		"pull": {consumed, func(c *Client, _ *GRPCClient, i int64) {
			h := PullHeader("T", 0, i, "*")
			h.MaxMsgNums = 1
			c.Pull(h)
		}},
		"pop": {consumed, func(c *Client, _ *GRPCClient, _ int64) {
			h := PopHeader("G", "T", 0)
			h.MaxMsgNums = 1
			c.ExpectPop(h, "x")
		}},
		"receive": {consumed, func(_ *Client, sdk *GRPCClient, _ int64) {
			r := ReceiveOf("T", "G")
			r.BatchSize = 1
			sdk.Receive(r, 1)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithACL())
			c := b.AddUser("u", "Allow * Pub,Sub")
			sdk := b.GRPCAs("id", "u", "u-secret")
			for range count {
				b.Admin.MustSend(SendHeader("T", 0, ""), []byte("x"))
			}
			b.Admin.Drain("T", 0, 0, count)
			began := time.Now()
			b.Admin.SetQuota(kind.quota)
			for i := range int64(count) {
				kind.one(c, sdk, i)
			}
			least := (count - limit - 2) * time.Second / limit
			if took, usage := time.Since(began), quotaUsage(b); took < least || usage.Used != count || usage.Rejected > 0 {
				t.Errorf("%d messages in %v: %+v", count, took, usage)
			}
		})
	}
}

func TestAClientFarOverItsQuotaIsRejected(t *testing.T) {
	t.Parallel()
	b := Start(t, With("flushDiskType=SYNC_FLUSH"), WithACL())
	c := b.AddUser("u", "Allow * Pub,Sub,Get")
	other := b.AddUser("other", "Allow * Pub,Sub")
	sdk := b.GRPCAs("id", "u", "u-secret")
	b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(1), ConsumeBytes: PerSecond(1)})

	// The first request passes as a whole, and uses the quota of several minutes.
	sdk.Send(NewMessage("T", "x"), NewMessage("T", "x"))
	at := OffsetOf(t, other.MustSend(SendHeader("T", 0, ""), []byte("x")))
	const sent, read = "User:u exceeds its quota produce_bytes of 1 per second", "consume_bytes"
	ExpectBusy(t, c.Send(SendHeader("Other", 0, ""), []byte("x")), sent)
	Expect(sdk, pb.Code_TOO_MANY_REQUESTS, sdk.SendMessage, SendOf(NewMessage("T", "x")), sent)

	other.Drain("T", 0, 0, 3)
	if n := len(Records(t, c.Pull(PullAs("G", "T")).Body)); n != 1 {
		t.Errorf("a pull has taken %d messages, although the first exceeds the quota", n)
	}
	popper := b.As("u")
	popper.Write(wire.AppendRequest(nil, popper.Encoding, wire.RequestPopMessage, 1, 0, 0, 0, PopHeader("G", "T", 0), nil))
	ExpectBusy(t, c.Pull(PullAs("G", "T")), read)
	ExpectBusy(t, popper.Receive(), read)
	ExpectBusy(t, c.Call(wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Offset: at}, nil), read)

	b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(0)})
	c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	if usages := b.QuotaUsages(); len(usages) != 1 || usages[0].Rate != read {
		t.Errorf("after one rate was removed: %+v", usages)
	}
}

func TestInvalidQuotasChangeNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	for _, subject := range []string{"", "T", "Group:G", "Topic:", "Topic:a*", "Topic:%LMQ%a", "User:without-access-control"} {
		b.Admin.ExpectReply(wire.ResponseInvalidParameter, wire.RequestUpdateQuota, Rates{Subject: subject, ProduceBytes: PerSecond(1)}, "")
	}
	b.Admin.ExpectReply(wire.ResponseInvalidParameter, wire.RequestUpdateQuota, Rates{Subject: "Topic:T", ProduceBytes: PerSecond(-2)}, "")
	if list := b.Admin.MustCall(wire.RequestListQuotas, nil, ""); string(list.Body) != `{"quotas":[]}` {
		t.Errorf("quotas: %s", list.Body)
	}
}

func TestQuotasAndDelayedResponsesSurviveAHandoverAndAStop(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	a.Admin.CreateTopic("U", 1)
	b.Admin.SetQuota(Rates{Subject: "Topic:*", ProduceBytes: PerSecond(1)})
	begin := func(through, master *Broker, topic string) *Client {
		c := Dial(t, through.Addr, wire.EncodingJSON)
		before := master.Stats().Sent
		c.Write(wire.AppendSendRequestV2(nil, c.Encoding, 1, 0, SendHeader(topic, 0, ""), []byte("x")))
		testutil.Eventually(t, "the append", func() bool { return master.Stats().Sent > before })
		return c
	}
	waiting := []*Client{begin(a, a, "T"), begin(b, a, "U")}
	a.HandOver(1, b, 2)
	waiting = append(waiting, begin(b, b, "T"))
	ExpectBusy(t, a.Admin.Send(SendHeader("T", 0, ""), []byte("x")), "Topic:T exceeds")
	b.Shutdown()
	for i, c := range waiting {
		if cmd := c.Receive(); cmd.Code != 0 {
			t.Errorf("client %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}

func TestNoUserCanFillTheDisk(t *testing.T) {
	t.Parallel()
	large := bytes.Repeat([]byte("x"), 256<<10)
	sendWith := func(properties string) func(*Broker, *Client, int64) string {
		return func(_ *Broker, c *Client, _ int64) string {
			return string(c.Send(SendHeader("T", 0, properties), large).Remark)
		}
	}
	// Each of these makes the broker write about one large message, and returns any complaint.
	for name, write := range map[string]func(b *Broker, c *Client, at int64) string{
		"send":  sendWith(""),
		"delay": sendWith("DELAY\x011\x02"),
		"lite topic": func(b *Broker, c *Client, at int64) string {
			if !b.Monitor().Topic("T").IsLiteParent() {
				b.Admin.CreateWith("T", "+message.type=LITE")
			}
			return sendWith(ToLite("a"))(b, c, at)
		},
		"send back": func(_ *Broker, c *Client, at int64) string {
			return string(c.Call(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 1), nil).Remark)
		},
		"pop": func(b *Broker, c *Client, _ int64) string {
			h := PopHeader("G", "T", 100)
			h.InvisibleTime = 1
			c.Call(wire.RequestPopMessage, h, nil)
			return b.Log.String()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			disk.SetCapacity(48<<20, 0)
			b := Start(t, OnDisk(disk),
				With("mappedFileSizeCommitLog=1048576", "cleanResourceInterval=100"), WithACL())
			victim := b.AddUser("victim", "Allow Topic:Other Pub,Sub", "Allow Group:* Sub")
			victim.MustSend(SendHeader("Other", 0, ""), []byte("unread"))
			at := OffsetOf(t, b.Admin.MustSend(SendHeader("T", 0, ""), large))
			c := b.AddUser("u", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
			for i := 0; !strings.Contains(write(b, c, at), "user u has used its share"); i++ {
				if i == 1000 {
					t.Fatal("the user is never refused")
				}
			}
			testutil.Eventually(t, "the delayed copies", func() bool { return b.Stats().Delays.Levels[0].Pending() == 0 })
			passes := b.Store.Retention().Passes
			testutil.Eventually(t, "retention", func() bool { return b.Store.Retention().Passes > passes+1 })

			victim.MustSend(SendHeader("Other", 0, ""), large)
			if got := victim.Drain("Other", 0, 0, 2); got[0] != "unread" || b.Store.MinPhy() > 0 || b.Store.Wrote() < 16<<20 {
				t.Errorf("the log is from %d to %d", b.Store.MinPhy(), b.Store.Wrote())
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
			c := b.AddUser("u", "Allow Topic:T Pub")
			for range waiting {
				c.MustSend(SendHeader("T", 0, properties), large)
			}
			b.Shutdown()

			b = Start(t, OnDisk(disk), With("mappedFileSizeCommitLog=1048576"), WithACL())
			c = b.As("u")
			for c.Send(SendHeader("T", 0, ""), large).Code == 0 {
			}
			if room, _ := b.Store.Room(); room < waiting*int64(len(large)) || room > 2*waiting*int64(len(large)) {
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
	b.Admin.MustCall(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: "Keyed", DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 1, WriteQueueNums: 1, TopicFilterType: "SINGLE_TAG", Attributes: new("+cleanup.policy=COMPACTION")}, "")
	c := b.AddUser("u", "Allow Topic:Keyed Pub")
	rejected := 0
	for range 100 {
		if c.Send(SendHeader("Keyed", 0, "TIMER_DELAY_SEC\x0186400\x02"), make([]byte, 200<<10)).Code != 0 {
			rejected++
		}
	}
	if shares := b.DiskShares(); rejected < 100 || len(shares) > 0 {
		t.Errorf("after %d rejections of timers without a key, the reserve is in use: %v", rejected, shares)
	}
}
