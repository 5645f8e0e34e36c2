package broker_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/pop"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// change is an administrator's request.
type change struct {
	code   wire.RequestCode
	header any
	body   string
}

func topicChange(name string, queues, perm int32) change {
	return change{code: wire.RequestUpdateAndCreateTopic, header: &wire.CreateTopicRequestHeader{Topic: name, DefaultTopic: "TBW102",
		ReadQueueNums: queues, WriteQueueNums: queues, Perm: perm, TopicFilterType: "SINGLE_TAG"}}
}

func groupChange(body string) change {
	return change{code: wire.RequestUpdateAndCreateSubscriptionGroup, body: body}
}

func commitChange(group string, offset int64) change {
	return change{code: wire.RequestUpdateConsumerOffset,
		header: wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T", CommitOffset: offset}}
}

// everyChange needs a topic T with two messages. Each change has an effect.
var everyChange = []change{
	topicChange("Gone", 1, 6),
	groupChange(`{"groupName":"gone"}`),
	commitChange("gone", 1),
	topicChange("New", 3, 6),
	topicChange("T", 4, 4),
	groupChange(`{"groupName":"g","retryMaxTimes":7}`),
	groupChange(`{"groupName":"first"}`),
	{code: wire.RequestUpdateAndCreateTopicList, body: `{"topicConfigList":[{"topicName":"Listed","perm":6}]}`},
	{code: wire.RequestUpdateAndCreateSubscriptionGroupList, body: `{"groupConfigList":[{"groupName":"listed"}]}`},
	{code: wire.RequestSetMessageRequestMode, body: `{"consumerGroup":"g","topic":"T","mode":"POP"}`},
	{wire.RequestUpdateAndGetGroupForbidden, wire.GroupForbiddenRequestHeader{Group: "g", Topic: "New", Readable: new(false)}, ""},
	commitChange("g", 2),
	{wire.RequestInvokeBrokerToResetOffset, wire.ResetOffsetRequestHeader{Topic: "T", Group: "g", QueueID: new(int32(0)),
		Offset: new(int64(1))}, ""},
	{wire.RequestCloneGroupOffset, wire.CloneGroupOffsetRequestHeader{SrcGroup: "g", DestGroup: "listed", Offline: true}, ""},
	{wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Gone"}, ""},
	{wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "gone", CleanOffset: true}, ""},
	commitChange("first", 2),
	commitChange("first", 1),
}

func sendTwo(c *Client) {
	c.MustSend(SendHeader("T", 0, ""), []byte("a"))
	c.MustSend(SendHeader("T", 0, ""), []byte("b"))
	c.Drain("T", 0, 0, 2)
}

// The slave is cut off right after each response, so nothing but the log can bring it the change.
func TestAcknowledgedChangesSurviveAFailover(t *testing.T) {
	t.Parallel()
	for n := len(everyChange) - 1; n >= 0; n -= testutil.Rounds(4, 1) {
		old, next := Start(t, AsReplica()).Pair()
		sendTwo(old.Admin)
		for _, c := range everyChange[:n+1] {
			before := old.TableState()
			if old.Admin.ExpectReply(0, c.code, c.header, c.body); old.TableState() == before {
				t.Fatalf("request %d has no effect", c.code)
			}
		}
		next.Promote(2, 2)
		if got, want := next.TableState(), old.TableState(); got != want {
			t.Fatalf("after request %d, the successor has\n%s\nwant\n%s", everyChange[n].code, got, want)
		}
		next.Shutdown()
		old.ShutdownWithoutSlaves()
	}
}

func TestAcknowledgedChangesSurviveAPowerCutWithoutTheirFiles(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(AsyncFlush, SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	sendTwo(c)
	heal := disk.Inject(faultfs.Fault{Op: faultfs.OpOpen, Path: "*.json.tmp"})
	defer heal()
	for _, change := range everyChange[:len(everyChange)-2] { // a commit waits for no sync
		c.ExpectReply(0, change.code, change.header, change.body)
	}
	if got, want := Start(t, OnDisk(disk.Kill().PowerCut(nil)), With(SmallFiles)).TableState(), b.TableState(); got != want {
		t.Errorf("after the start:\n%s\nwant\n%s", got, want)
	}
}

func TestSlaveRefusesEveryChange(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("slaveReadEnable=true")).Pair()
	slave.Controller.MasterAt.Store("") // so that it cannot forward
	sendTwo(master.Admin)
	for _, c := range everyChange[:7] {
		master.Admin.ExpectReply(0, c.code, c.header, c.body)
	}
	awaitSync(slave)
	before := slave.TableState()
	lock := `{"clientId":"c","consumerGroup":"g","mqSet":[{"topic":"T"}]}`
	for _, c := range append([]change{
		{code: wire.RequestCleanExpiredConsumeQueue}, {code: wire.RequestCleanUnusedTopic},
		{code: wire.RequestLockBatchMQ, body: lock}, {code: wire.RequestUnlockBatchMQ, body: lock},
	}, everyChange...) {
		slave.Admin.ExpectReply(wire.ResponseSlaveNotAvailable, c.code, c.header, c.body)
	}

	// Consumers are served, and leave no trace.
	slave.Admin.Join("unknown", "c", "T", "*", 1)
	pull := PullHeader("T", 0, 0, "*")
	pull.ConsumerGroup = []byte("unknown")
	pull.SysFlag |= wire.PullSysFlagCommitOffset
	pull.CommitOffset = 1
	if cmd := slave.Admin.Pull(pull); cmd.Code != 0 || slave.TableState() != before {
		t.Errorf("code %d; the slave has\n%s\nwant\n%s", cmd.Code, slave.TableState(), before)
	}
}

func TestChangeThatNoSlaveHasFails(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("slaveTimeout=200")).Pair()
	testutil.Eventually(t, "a send", func() bool { return old.Admin.Send(SendHeader("T", 0, ""), []byte("m")).Code == 0 })
	awaitSync(next)
	next.StopSlave()
	for _, c := range []change{topicChange("New", 1, 6), topicChange("New", 1, 6), everyChange[14]} {
		if cmd := old.Admin.Call(c.code, c.header, nil); cmd.Code == 0 {
			t.Errorf("request %d has succeeded", c.code)
		}
	}

	// The successor keeps the topic, so its former master must keep the messages.
	if cmd := old.Admin.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "T"}, nil); cmd.Code == 0 {
		t.Error("the deletion has succeeded")
	}
	if q := old.Store.LookupQueue([]byte("T"), 0); q == nil || q.Gone() {
		t.Error("the queue was deleted before a slave had the record")
	}
}

func TestSuccessorFinishesADeletion(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With("flushConsumerOffsetInterval=3600000")).Pair()
	sendTwo(old.Admin)
	old.Parts().Offsets.Set("g", "T", 0, 2)
	awaitSync(next)
	if err := old.Parts().Topics.Delete("T"); err != nil {
		t.Fatal(err)
	}
	next.Promote(2, 2)
	testutil.Eventually(t, "the deletion", func() bool { return len(next.Parts().Topics.Deleting()) == 0 })
	next.Admin.CreateTopic("T", 1)
	next.Admin.MustSend(SendHeader("T", 0, ""), []byte("new"))
	if got := next.Admin.Drain("T", 0, 0, 1); got[0] != "new" || len(next.Parts().Offsets.Of("g", "T")) > 0 {
		t.Errorf("the new topic has %q, and the group %v", got, next.Parts().Offsets.Of("g", "T"))
	}
}

func TestLocksSurviveAFailover(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica()).Pair()
	lock := func(r *Broker, code wire.RequestCode, client string, queue int) (granted bool) {
		body := fmt.Sprintf(`{"clientId":%q,"consumerGroup":"g","mqSet":[{"topic":"T","queueId":%d}]}`, client, queue)
		return strings.Contains(string(r.Admin.ExpectReply(0, code, nil, body).Body), "queueId")
	}
	lock(old, wire.RequestLockBatchMQ, "a", 0)
	lock(old, wire.RequestLockBatchMQ, "a", 1)
	lock(old, wire.RequestUnlockBatchMQ, "a", 1)
	old.Shutdown() // which closes the connection of the lock's owner
	next.Promote(2, 2)
	got := []bool{lock(next, wire.RequestLockBatchMQ, "b", 0), lock(next, wire.RequestLockBatchMQ, "b", 1),
		lock(next, wire.RequestLockBatchMQ, "a", 0)}
	if fmt.Sprint(got) != "[false true true]" {
		t.Errorf("granted: %v", got)
	}
}

func TestLocksSurviveAResetAndARestart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk))
	owner := Dial(t, b.Addr, wire.EncodingJSON)
	owner.CreateTopic("T", 2)
	owner.Join("g", "owner", "T", "*", 1)
	locksQueue(owner, "owner", 0)
	afterPowerCut := disk.PowerCut(rand.New(rand.NewPCG(1, 1)))
	owner.Close()
	awaitMembers(b)
	check := func(event string, b *Broker) {
		c := Dial(t, b.Addr, wire.EncodingJSON)
		if locksQueue(c, "other", 0) || !locksQueue(c, "other", 1) || !locksQueue(c, "owner", 0) {
			t.Errorf("the locks have changed after a %s", event)
		}
	}
	check("reset", b)
	b.Shutdown()
	check("restart", Start(t, OnDisk(disk)))
	check("power cut", Start(t, OnDisk(afterPowerCut)))
}

// The slave's snapshot lets retention delete the POP log, but it keeps the popped messages.
func TestSlaveFollowsThePopLog(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), With(SmallFiles, "fileReservedTime=0")).Pair()
	sendTwo(old.Admin)
	old.Admin.ExpectPop(PopHeader("g", "T", 0), "a b")
	old.Admin.CreateTopic("Filler", 1)
	for range 3 {
		old.Admin.MustSend(SendHeader("Filler", 0, ""), make([]byte, old.Store.SegmentBytes()/2))
	}
	awaitSync(next)
	last, _ := next.Store.LookupQueue([]byte("rmq_sys_POP_LOG"), 0).LastUnit()
	testutil.Eventually(t, "the snapshot", func() bool {
		next.Persist()
		return next.Store.RetainedFrom() > last.Phy
	})
	starts, _ := next.Store.BacklogStarts()
	if from, isKept := starts[next.Store.Queue("T", 0)]; !isKept || from != 0 {
		t.Errorf("the slave keeps %v", starts)
	}
	next.Promote(2, 2)
	if got := next.Parts().Pops.Stats(); got != (pop.Stats{InFlight: 2}) {
		t.Errorf("the successor has %+v", got)
	}
}

func TestIdleBrokersAppendNothing(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With("messageDelayLevel=1s")).Pair()
	master.Admin.SendTimer("T", "A", "TIMER_DELIVER_MS", time.Now().UnixMilli()+100)
	master.Admin.MustSend(SendHeader("T", 0, "DELAY\x011\x02"), []byte("delayed"))
	master.Admin.Drain("T", 0, 0, 2)
	commit := func() { master.Parts().Offsets.Commit(account.None, []byte("g"), []byte("T"), 0, 2) }
	commit()
	testutil.Eventually(t, "the slave to drop the timer", func() bool { return slave.Parts().Timers.Stats().Pending == 0 })
	testutil.Eventually(t, "the slave to count the delivery",
		func() bool { return strings.Contains(string(slave.Parts().Delays.Body()), `1":1`) })
	awaitSync(slave)
	end := master.Store.Wrote()
	commit()
	awaitSync(slave)
	if n := master.Store.Wrote() - end; n != 0 {
		t.Errorf("%d bytes were appended", n)
	}
}

func TestFullDiskStillTakesChanges(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), With(SmallFiles, "cleanFileForciblyEnable=false"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	sendTwo(c)
	disk.SetCapacity(1<<30, 1000<<20)
	testutil.Eventually(t, "the disk limit", func() bool { return c.Send(SendHeader("T", 0, ""), make([]byte, 1000)).Code != 0 })
	for _, change := range everyChange {
		c.ExpectReply(0, change.code, change.header, change.body)
	}

	// That has a limit too.
	large := groupChange("")
	for n := 0; ; n++ {
		large.body = fmt.Sprintf(`{"groupName":"large","subscriptionDataSet":[{"topic":"T","expression":"%060000d"}]}`, n)
		if cmd := c.Call(large.code, nil, []byte(large.body)); cmd.Code != 0 {
			ExpectRemark(t, cmd, wire.ResponseSystemError, "cannot be saved")
			break
		}
		if b.Store.Wrote() > 200<<20 {
			t.Fatal("the changes fill the disk")
		}
	}
}

func TestStateRecordsAreNoMessages(t *testing.T) {
	t.Parallel()
	b := Start(t, With(SmallFiles, "validateSystemTopicWhenUpdateTopic=false"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	at := b.OffsetOf(message.StateLogTopic, 0, 0)
	for name, cmd := range map[string]func() *wire.Command{
		"send": func() *wire.Command { return c.Send(SendHeader(message.StateLogTopic, 0, ""), []byte("x")) },
		"pull": func() *wire.Command { return c.Pull(PullHeader(message.StateLogTopic, 0, 0, "*")) },
		"pop": func() *wire.Command {
			return c.Call(wire.RequestPopMessage, PopHeader("g", message.StateLogTopic, 0), nil)
		},
		"view": func() *wire.Command {
			return c.Call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: at}, nil)
		},
		"send back": func() *wire.Command {
			return c.Call(wire.RequestConsumerSendMsgBack, &wire.ConsumerSendMsgBackRequestHeader{Group: "g", Offset: at}, nil)
		},
		"create": func() *wire.Command {
			return c.Call(wire.RequestUpdateAndCreateTopic, topicChange(message.StateLogTopic, 1, 6).header, nil)
		},
		"delete": func() *wire.Command {
			return c.Call(wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: message.StateLogTopic}, nil)
		},
	} {
		if cmd().Code == 0 {
			t.Errorf("%s has succeeded", name)
		}
	}
}

// A power cut can take the record that created a retry topic, and leave the file of its queue.
func TestGroupDeletionRemovesARetryQueueWithoutATopic(t *testing.T) {
	t.Parallel()
	const retryTopic = wire.RetryPrefix + "g"
	b := Start(t)
	c := b.Connect()
	c.CreateTopic(retryTopic, 1)
	c.MustSend(SendHeader(retryTopic, 0, ""), []byte("a"))
	b.Settle()
	b.Parts().Topics.Forget(retryTopic)
	header := wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g", CleanOffset: true}
	c.ExpectReply(0, wire.RequestDeleteSubscriptionGroup, header, "")
	if b.Store.LookupQueue([]byte(retryTopic), 0) != nil {
		t.Error("the queue is still there")
	}
}
