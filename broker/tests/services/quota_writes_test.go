package services

import (
	"fmt"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// manyKeys takes 16 kB in the log, and 160 kB in the index.
var manyKeys = "KEYS\x01" + strings.Repeat("k ", 8000) + "\x02"

func TestIndexEntriesAndLaterCopiesCountForTheQuota(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * Pub")
	for properties, copies := range map[string]int64{"": 1, "DELAY\x0118\x02": 2} {
		b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(1e9)})
		c.MustSend(SendHeader("T", 0, manyKeys+properties), []byte("x"))
		if used := b.Used("produce_bytes"); used < copies*176_000 || used > copies*190_000 {
			t.Errorf("%d copies count as %d bytes", copies, used)
		}
	}
}

func TestChecksOfATransactionCountForItsSender(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL(), With(QuickChecks...), With("transactionCheckMax=1000"))
	c := Transactional{Client: b.AddUser("u", "Allow * Pub")}
	b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(1e9)})
	c.Begin("T", 0, "x", "")
	sent := b.Used("produce_bytes")
	c.Join()
	testutil.Eventually(t, "the charge for a check", func() bool { return b.Used("produce_bytes") > sent })
}

func TestKeysCannotFillTheDisk(t *testing.T) {
	t.Parallel()
	for name, properties := range map[string]string{"plain": "", "delayed": "DELAY\x011\x02"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			disk.SetCapacity(96<<20, 0)
			b := Start(t, OnDisk(disk), WithACL(),
				With("mappedFileSizeCommitLog=1048576", "maxHashSlotNum=1000", "maxIndexNum=48100", "messageDelayLevel=2s"))
			b.AddUser("victim", "Allow Topic:Other Pub,Get")
			c := b.AddUser("u", "Allow Topic:T Pub")
			testutil.EventuallyWithin(t, time.Minute, "the first deliveries", func() bool {
				for c.Send(SendHeader("T", 0, manyKeys+properties), []byte("x")).Code == 0 {
				}
				return b.Store.Queue("T", 0).Max() > 0
			})
			testutil.Eventually(t, "the delayed copies", func() bool { return b.Stats().Delays.Levels[0].Pending() == 0 })

			victim := b.As("victim") // only now, since a silent connection is closed after 10 s
			at := OffsetOf(t, victim.MustSend(SendHeader("Other", 0, "KEYS\x01mine\x02"), make([]byte, 500_000)))
			testutil.Eventually(t, "the victim's key", func() bool { return int64(b.Store.Index().Stats().End) >= at })
			if use, _ := disk.DiskUsage("/data"); use.UsedPercent() < 60 {
				t.Errorf("the user is refused at %d %%", use.UsedPercent())
			}
		})
	}
}

// renew changes an invisible time, and updates the handle.
func renew(c *Client, ack *wire.AckMessageRequestHeader) *wire.Command {
	cmd := c.Call(wire.RequestChangeMessageInvisibleTime, ChangeHeader(*ack, 3600_000), nil)
	if popTime, ok := cmd.GetExt("popTime"); ok && cmd.Code == 0 {
		fields := strings.Fields(ack.ExtraInfo)
		fields[1] = string(popTime)
		ack.ExtraInfo = strings.Join(fields, " ")
	}
	return cmd
}

func TestStateRecordsCountTowardARate(t *testing.T) {
	t.Parallel()
	group := strings.Repeat("G", 100)
	for name, write := range map[string]func(c *Client, ack *wire.AckMessageRequestHeader, i int) *wire.Command{
		"renewal": func(c *Client, ack *wire.AckMessageRequestHeader, _ int) *wire.Command { return renew(c, ack) },
		"lock": func(c *Client, _ *wire.AckMessageRequestHeader, _ int) *wire.Command {
			var queues []string
			for id := range 64 {
				queues = append(queues, fmt.Sprintf(`{"topic":"Wide","brokerName":"test","queueId":%d}`, id))
			}
			body := fmt.Sprintf(`{"consumerGroup":%q,"clientId":"c","mqSet":[%s]}`, group, strings.Join(queues, ","))
			c.MustCall(wire.RequestUnlockBatchMQ, nil, body)
			return c.Call(wire.RequestLockBatchMQ, nil, []byte(body))
		},
		"group": func(c *Client, _ *wire.AckMessageRequestHeader, i int) *wire.Command {
			return c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, fmt.Appendf(nil, `{"groupName":"H","retryMaxTimes":%d}`, i+1))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, OnDisk(faultfs.New()), WithACL())
			b.Admin.CreateTopic("Wide", 64)
			c := b.AddUser("u", "Allow * Sub,Create,Update")
			pop := func() *wire.AckMessageRequestHeader {
				b.As("root").MustSend(SendHeader("T", 0, ""), []byte("x"))
				return &c.ExpectPop(PopHeader(group, "T", 60_000), "x")[0].Ack
			}
			first := pop()
			b.Admin.SetQuota(Rates{Subject: "User:u", ConsumeMessages: PerSecond(10), ConsumeBytes: PerSecond(10_000)})
			cmd := write(c, first, 0)
			for i := 1; cmd.Code == 0 && b.Store.Wrote() < 4<<20; i++ {
				cmd = write(c, first, i)
			}
			ExpectBusy(t, cmd, "User:u exceeds its quota state_bytes")

			// It can still receive, fail and acknowledge messages.
			second := pop()
			if cmd := renew(c, second); cmd.Code != 0 {
				t.Errorf("the first change of a delivery: %s", cmd.Remark)
			}
			c.ExpectReply(0, wire.RequestAckMessage, first, "")
			c.ExpectReply(0, wire.RequestAckMessage, second, "")
			if n := b.Stats().Pops.InFlight; n != 0 {
				t.Errorf("%d messages are not acknowledged", n)
			}
		})
	}
}

func TestAUserOverItsStateRateKeepsItsLocksAndGroups(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDisk(faultfs.New()), WithACL())
	c := b.AddUser("u", "Allow * Sub")
	lock := func(from, to int) *wire.Command {
		body := wire.LockBatchBody{ConsumerGroup: strings.Repeat("G", 200), ClientID: strings.Repeat("c", 200)}
		for id := from; id < to; id++ {
			body.MQSet = append(body.MQSet, wire.MessageQueue{Topic: "T", BrokerName: "test", QueueID: int32(id)})
		}
		return c.Call(wire.RequestLockBatchMQ, nil, wire.EncodeBody(body))
	}
	const heartbeat = `{"clientID":"c","consumerDataSet":[{"groupName":%q}]}`
	c.MustCall(wire.RequestHeartBeat, nil, fmt.Sprintf(heartbeat, "Old"))
	b.Admin.SetQuota(Rates{Subject: "User:u", ConsumeMessages: PerSecond(10)})
	lock(0, 3000)

	ExpectBusy(t, lock(3000, 3001), "state_bytes")
	if cmd := lock(2998, 3001); strings.Count(string(cmd.Body), "queueId") != 2 {
		t.Errorf("two renewals and a new lock: %s %s", cmd.Remark, cmd.Body)
	}
	c.MustCall(wire.RequestHeartBeat, nil, fmt.Sprintf(heartbeat, "Old"))
	ExpectBusy(t, c.Call(wire.RequestHeartBeat, nil, fmt.Appendf(nil, heartbeat, "New")), "state_bytes")
}
