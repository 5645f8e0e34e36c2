package broker_test

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

const day = 24 * time.Hour

// fillDisk lets another program use percent of a disk that is far larger than the store.
func fillDisk(disk *faultfs.FS, percent int64) { disk.SetCapacity(10<<30, percent*(10<<30)/100) }

// startSmall starts a broker with small log files, and connects its Admin.
func startSmall(t *testing.T, disk *faultfs.FS, options ...Option) *Broker {
	connect := AfterStart(func(b *Broker) { b.Admin = b.Connect() })
	return Start(t, OnDisk(disk), With(pendingSettings...), Combine(options...), connect)
}

// runRetention returns after a whole pass of retention that has begun after the call.
func runRetention(b *Broker) {
	b.T.Helper()
	b.Settle()
	testutil.Eventually(b.T, "the sync of the log", func() bool { return b.Store.Flushed() >= b.Store.Wrote() })
	b.Persist()
	b.AwaitRetention(0)
	b.AwaitRetention(0)
}

func expectLogKept(b *Broker) {
	b.T.Helper()
	runRetention(b)
	testutil.Equal(b.T, "start of the log", b.Store.MinPhy(), 0)
	testutil.Equal(b.T, "losses", len(b.Store.Losses().List()), 0)
}

func expectLogFreed(b *Broker) {
	b.T.Helper()
	testutil.Eventually(b.T, "the deletion of the first log file", func() bool {
		runRetention(b)
		return b.Store.MinPhy() > 0
	})
	testutil.Equal(b.T, "losses", strings.Join(b.Store.Losses().List(), "\n"), "")
}

func commitOffset(c *Client, group, topic string, offset int64) {
	c.T.Helper()
	c.MustCall(wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, CommitOffset: offset}, "")
}

// lagBehind stores one message of topic T in the first log file, which group g has yet to consume.
func lagBehind(b *Broker) {
	b.T.Helper()
	b.Admin.Put("T", "k=owed")
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(b.Admin, "g", "T", 0)
	b.Admin.FillLog(b)
}

// owedCases each leave a message that a group is owed, and return the function that consumes it.
var owedCases = map[string]func(b *Broker) (consume func()){
	"pull": func(b *Broker) func() {
		lagBehind(b)
		return func() {
			b.Admin.ExpectAll("T", "owed")
			commitOffset(b.Admin, "g", "T", 1)
		}
	},
	"member that has not committed yet": func(b *Broker) func() {
		b.Admin.Put("T", "k=owed")
		b.Connect().Join("g", "id", "T", "*", 1)
		return func() { commitOffset(b.Admin, "g", "T", 1) }
	},
	"pop": func(b *Broker) func() {
		b.Admin.Put("T", "k=first")
		b.Admin.MustCall(wire.RequestAckMessage, &b.Admin.ExpectPop(PopHeader("g", "T", 1000), "first")[0].Ack, "")
		b.Admin.Put("T", "k=owed")
		return func() {
			b.Admin.MustCall(wire.RequestAckMessage, &b.Admin.ExpectPop(PopHeader("g", "T", 1000), "owed")[0].Ack, "")
		}
	},
	"ordered pop that has expired": func(b *Broker) func() {
		b.Admin.Put("T", "k=owed")
		h := PopHeader("g", "T", 1000)
		h.Order = true
		h.InvisibleTime = 1
		b.Admin.ExpectPop(h, "owed")
		return func() {
			h.InvisibleTime = 60_000
			b.Admin.MustCall(wire.RequestAckMessage, &b.Admin.ExpectPop(h, "owed'")[0].Ack, "")
		}
	},
	"retry of a pop": func(b *Broker) func() {
		b.Admin.Put("T", "k=owed")
		h := PopHeader("g", "T", 1000)
		h.InvisibleTime = 1
		b.Admin.ExpectPop(h, "owed")
		testutil.Eventually(b.T, "the retry", func() bool { return b.Parts().Offsets.Of("g", "T")[0] == 1 })
		return func() {
			b.Admin.MustCall(wire.RequestAckMessage, &b.Admin.ExpectPop(PopHeader("g", "T", 1000), "owed'")[0].Ack, "")
		}
	},
	"gRPC": func(b *Broker) func() {
		b.AddTopic("T", "NORMAL", 1)
		c := b.DialGRPC("c")
		c.Settings(Subscribing("g", "T", "*"))
		c.Send(NewMessage("T", "owed"))
		return func() {
			popped := b.Admin.ExpectPop(PopHeader("g", "T", 1000), "owed")
			b.Admin.MustCall(wire.RequestAckMessage, &popped[0].Ack, "")
		}
	},
	"broadcasting member": func(b *Broker) func() {
		b.Admin.Put("T", "k=first")
		b.Connect().Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
			`"consumeType":"CONSUME_PASSIVELY","messageModel":"BROADCASTING","subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
		h := PullAs("g", "T")
		b.Settle()
		b.Admin.Pull(h)
		b.Admin.Put("T", "k=owed")
		return func() { b.Admin.Pull(h) }
	},
	"light queue": func(b *Broker) func() {
		b.Admin.SendLight("owed", "%LMQ%a")
		commitOffset(b.Admin, "%LMQ%g", "%LMQ%a", 0)
		return func() { commitOffset(b.Admin, "%LMQ%g", "%LMQ%a", 1) }
	},
	"delayed message": func(b *Broker) func() {
		b.Admin.MustSend(SendHeader("T", 0, "DELAY\x011\x02"), []byte("owed"))
		return func() {
			b.Restart(SkewedMachine{FS: b.Disk, Ahead: 2 * time.Hour})
			b.Connect().ExpectAll("T", "owed")
		}
	},
	"open transaction": func(b *Broker) func() {
		half := Transactional{Client: b.Admin}.Begin("T", 0, "owed", "")
		return func() {
			commitHalf(Transactional{Client: b.Admin}, half)
			b.Admin.ExpectAll("T", "owed")
		}
	},
	"lite topic with an offset": func(b *Broker) func() {
		c := NewLiteConsumer(b)
		c.Subscribe("a")
		c.SendLite("a1")
		c.Consumes("a1")
		c.SendLite("a2")
		return func() { c.Consumes("a2") }
	},
	"lite topic of a wildcard group": func(b *Broker) func() {
		c := NewLiteConsumer(b).As("W", "w")
		c.BindGroup("W", "wildcard=true")
		c.SendLite("a1")
		return func() { c.Consumes("a1") }
	},
}

func TestFullDiskKeepsWhatAGroupIsOwed(t *testing.T) {
	t.Parallel()
	for name, leave := range owedCases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk, WithGRPC(), WithLightQueues())
			consume := leave(b)
			b.Admin.FillLog(b)
			fillDisk(disk, 87)
			expectLogKept(b)
			consume()
			expectLogFreed(b)
		})
	}
}

// Each of these leaves an unread message, and none may stop the sends.
func TestLogIsNotHeldForThoseWhoAreOwedNothing(t *testing.T) {
	t.Parallel()
	for name, look := range map[string]func(b *Broker){
		"topic without a reader": func(*Broker) {},
		"tool":                   func(b *Broker) { commitOffset(b.Admin, "TOOLS_CONSUMER", "T", 0) },
		"pull without a commit":  func(b *Broker) { b.Admin.Pull(PullAs("g", "T")) },
		"finished bench": func(b *Broker) {
			b.UpdateGroup(`{"groupName":"peregrine_bench_1"}`)
			commitOffset(b.Admin, "peregrine_bench_1", "T", 0)
		},
		"deleted group that keeps its offsets": func(b *Broker) {
			lagBehind(b)
			b.Admin.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g"}, "")
		},
		"invisible message, which is copied": func(b *Broker) {
			h := PopHeader("g", "T", 1000)
			h.InvisibleTime = 3_600_000
			b.Admin.ExpectPop(h, "unread")
		},
		"invisible message of a gRPC simple consumer": func(b *Broker) {
			settings := Subscribing("g", "T", "*")
			settings.ClientType = pb.ClientType_SIMPLE_CONSUMER.Enum()
			b.DialGRPC("c").Settings(settings)
			h := PopHeader("g", "T", 1000)
			h.InvisibleTime = 3_600_000
			b.Admin.ExpectPop(h, "unread")
		},
		"member that keeps its offsets elsewhere": func(b *Broker) {
			b.Connect().Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
				`"consumeType":"CONSUME_ACTIVELY","messageModel":"CLUSTERING","subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
			b.Admin.Pull(PullAs("g", "T"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk, WithGRPC())
			b.Admin.Put("T", "k=unread")
			b.Settle()
			look(b)
			b.Admin.FillLog(b)
			fillDisk(disk, 87)
			expectLogFreed(b)
		})
	}
}

// A pull consumer commits no offset for the messages that its filter skips.
func TestPullConsumerOfARareTagHoldsOnlyWhatItSelects(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("peregrine.diagnosisWindowMs=100"))
	pullFrom := func(offset int64) {
		b.Settle()
		b.Admin.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
			`"consumeType":"CONSUME_ACTIVELY","messageModel":"CLUSTERING",`+
			`"subscriptionDataSet":[{"topic":"T","subString":"rare","tagsSet":["rare"]}]}]}`))
		h := PullHeader("T", 0, offset, "rare")
		h.ConsumerGroup = []byte("g")
		b.Connect().Pull(h)
		b.Admin = b.Connect() // the member's connection gets notifications
	}
	b.Admin.Put("T", "k=rare k=common k=common")
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(b.Admin, "g", "T", 0)
	pullFrom(0)
	b.Admin.FillLog(b)
	fillDisk(disk, 87)
	expectLogKept(b)

	fillDisk(disk, 0)
	commitOffset(b.Admin, "g", "T", 1)
	b.Restart(disk)
	b.Admin = b.Connect()
	b.Admin.Put("T", "k=common")
	pullFrom(3)
	fillDisk(disk, 87)
	expectLogFreed(b)
}

func TestFileThatIsFullOfPoppedMessagesIsNotCopied(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.FillLog(b)
	h := PopHeader("g", "Filler", 1000)
	h.InvisibleTime = 3_600_000
	h.MaxMsgNums = 1
	for range 6 {
		b.Admin.MustCall(wire.RequestPopMessage, h, "")
	}
	fillDisk(disk, 87)
	expectLogKept(b)
}

func TestFullDiskRejectsSendsAndNamesTheGroup(t *testing.T) {
	t.Parallel()
	for remedy, apply := range map[string]func(b *Broker){
		"seek": func(b *Broker) {
			b.Admin.MustCall(wire.RequestInvokeBrokerToResetOffset,
				&wire.ResetOffsetRequestHeader{Topic: "T", Group: "g", Timestamp: -1, IsForce: true}, "")
		},
		"delete": func(b *Broker) {
			b.Admin.MustCall(wire.RequestDeleteSubscriptionGroup,
				wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g", CleanOffset: true}, "")
		},
	} {
		t.Run(remedy, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk)
			lagBehind(b)
			fillDisk(disk, 97)
			var response *wire.Command
			testutil.Eventually(t, "a rejection with the group", func() bool {
				response = b.Admin.Send(SendHeader("Filler", 0, ""), []byte("x"))
				return strings.Contains(string(response.Remark), "kept for group g")
			})
			ExpectRemark(t, response, wire.ResponseServiceNotAvailable, `"peregrine group seek"`)
			expectLogKept(b)

			info := runtimeInfo(t, b)
			want := regexp.MustCompile(`^group g holds [23]\d\d KiB of the log, beginning with a message of topic T; the disk is full`)
			if !want.MatchString(info["peregrineHold"]) {
				t.Errorf("health gets %q, want it to begin with %q", info["peregrineHold"], want)
			}
			testutil.Equal(t, "urgency", info["peregrineHoldIsUrgent"], "true")
			report, _ := b.Monitor().Diagnose("g", nil)
			if !slices.ContainsFunc(report.Findings, func(f diagnosis.Finding) bool { return f.Cause == diagnosis.HoldsLog }) {
				t.Errorf("group why finds %+v, want %s", report.Findings, diagnosis.HoldsLog)
			}

			// Nothing asks for a pass here, and the interval is longer than this wait.
			apply(b)
			testutil.EventuallyWithin(t, 8*time.Second, "the deletion", func() bool { return b.Store.MinPhy() > 0 })
			testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
		})
	}
}

func TestFullDiskDrainsByItself(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("messageDelayLevel=1s 1s 1s"))
	c, body := b.Admin, make([]byte, 100_000)
	c.MustSend(SendHeader("T", 0, ""), body)
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(c, "g", "T", 0)
	half := Transactional{Client: c}.Begin("Tx", 0, "half", "")
	fillDisk(disk, 93)
	testutil.Eventually(t, "a rejection", func() bool { return b.Store.AppendError() != nil })

	// These write far more than was allocated before the disk became full.
	failed := int64(c.First("T", 0).PhyOffset)
	const count = 20
	for range count {
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", failed, 1), "")
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", failed, -1), "")
	}
	c.MustSend(SendHeader("%RETRY%g", 0, ""), []byte("as an orderly consumer sends it"))
	testutil.Equal(t, "code of the commit", commitHalf(Transactional{Client: c}, half).Code, 0)
	testutil.Equal(t, "retries", len(c.Drain("%RETRY%g", 0, 0, count+1)), count+1)
	testutil.Equal(t, "dead letters", b.Monitor().PendingDeadLetters("g"), count)
	c.ExpectAll("Tx", "half")
	ExpectRemark(t, c.Send(SendHeader("T", 0, ""), []byte("x")), wire.ResponseServiceNotAvailable, "disk full")
}

// Retries that have used up their space must leave room for the command that ends the hold.
func TestGroupCanBeDeletedWhenEvenRetriesAreRejected(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	fillDisk(disk, 99)
	testutil.Eventually(t, "a rejection", func() bool { return b.Store.AppendError() != nil })
	sendBack := SendBackOf("g", int64(b.Admin.First("T", 0).PhyOffset), 1)
	ExpectRemark(t, b.Admin.Call(wire.RequestConsumerSendMsgBack, sendBack, nil), wire.ResponseSystemError, "disk full")
	b.Admin.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g", CleanOffset: true}, "")
	expectLogFreed(b)
}

func TestExpiredMessagesStayWhileThereIsRoom(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("fileReservedTime=48"))
	lagBehind(b)
	b.Restart(SkewedMachine{FS: disk, Ahead: 58 * time.Hour})
	b.Admin = b.Connect()
	fillDisk(disk, 70)
	expectLogKept(b)
	b.Admin.ExpectAll("T", "owed")
	testutil.Equal(t, "urgency", runtimeInfo(t, b)["peregrineHoldIsUrgent"], "false")

	fillDisk(disk, 80)
	b.AwaitRetention(1)
	if got, want := runtimeInfo(t, b)["peregrineLosses"], "[groups=g messages=1 "; !strings.Contains(got, want) {
		t.Errorf("health gets %q, want it to contain %q", got, want)
	}
}

func TestCleanFileForciblyEnableKeepsItsMeaning(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		value   string
		ahead   time.Duration
		percent int64
		isOwed  bool
		isFreed bool
	}{
		{"true", 0, 87, true, true},
		{"TRUE", 4 * day, 10, true, true},
		{"false", 0, 87, false, false},
		{"false", 4 * day, 10, true, false},
		{"false", 4 * day, 10, false, true},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk, With("cleanFileForciblyEnable="+c.value))
			lagBehind(b)
			if !c.isOwed {
				commitOffset(b.Admin, "g", "T", 1)
			}
			b.Restart(SkewedMachine{FS: disk, Ahead: c.ahead})
			fillDisk(disk, c.percent)
			if c.isFreed {
				expectLogFreed(b)
			} else {
				expectLogKept(b)
			}
		})
	}
}

func TestRestartsDoNotChangeTheSevenDaysOfAGroup(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"pull", "pop", "lite topic with an offset", "lite topic of a wildcard group"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk)
			owedCases[name](b)
			b.Admin.FillLog(b)
			for _, ahead := range []time.Duration{4 * day, 7*day - time.Hour} {
				b.Restart(SkewedMachine{FS: disk, Ahead: ahead})
				expectLogKept(b)
				disk = disk.Kill()
			}
			b.Restart(SkewedMachine{FS: disk, Ahead: 7*day + time.Hour})
			expectLogFreed(b)
		})
	}
}

// A member renews the time of its group even if it commits nothing, as a stuck consumer does.
func TestMemberRenewsTheSevenDaysOfItsGroup(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	b.Restart(SkewedMachine{FS: disk, Ahead: 6 * day})
	b.Parts().Offsets.ReviewActivity(func(group, _ string) bool { return group == "g" })
	b.Restart(SkewedMachine{FS: disk, Ahead: 12 * day})
	expectLogKept(b)
}

// The tier expires no message at or after these offsets.
func TestTierIsToldWhatAGroupIsOwed(t *testing.T) {
	t.Parallel()
	b := startSmall(t, faultfs.New())
	b.Admin.Put("T", "k=consumed")
	lagBehind(b)
	commitOffset(b.Admin, "g", "T", 1)
	b.Settle()
	starts, err := b.Store.BacklogStarts()
	if err != nil {
		t.Fatal(err)
	}
	testutil.Equal(t, "the first offset that is kept", starts[b.Store.Queue("T", 0)], 1)
}

func TestGroupIsActiveForFileReservedTimeIfThatIsLonger(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("fileReservedTime=720"))
	lagBehind(b)
	b.Restart(SkewedMachine{FS: disk, Ahead: 29 * day})
	fillDisk(disk, 87)
	expectLogKept(b)
}

func TestGroupOfATakeoverIsActiveFromThatStart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	b.Shutdown()
	const apacheOffsets = `{"offsetTable":{"T@g":{0:0}}}`
	if err := sysio.ReplaceWith(disk, "/data/config/consumerOffset.json", sysio.FileMode, []byte(apacheOffsets)); err != nil {
		t.Fatal(err)
	}
	for _, ahead := range []time.Duration{30 * day, 36 * day} {
		b.Restart(SkewedMachine{FS: disk, Ahead: ahead})
		expectLogKept(b)
	}
	b.Restart(SkewedMachine{FS: disk, Ahead: 38 * day})
	expectLogFreed(b)
}

func TestSlaveKeepsWhatAGroupIsOwed(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With(pendingSettings...)).Pair()
	lagBehind(master)
	fillDisk(slave.Disk.(*faultfs.FS), 87)
	testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })
	expectLogKept(slave)

	master.HandOver(1, slave, 2)
	expectLogKept(slave)
	slave.Admin.ExpectAll("T", "owed")
	commitOffset(slave.Admin, "g", "T", 1)
	expectLogFreed(slave)
}

// The commit cannot reach a slave that has no room for the log before it.
func TestFullSlaveLearnsFromItsMasterThatNothingIsOwed(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With(pendingSettings...), With("allAckInSyncStateSet=false")).Pair()
	lagBehind(master)
	testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })
	fillDisk(slave.Disk.(*faultfs.FS), 99)
	for master.Store.Wrote() <= slave.Store.CommitLog().AllocatedEnd() {
		master.Admin.FillLog(master)
	}
	testutil.Eventually(t, "the slave's full disk", func() bool {
		runRetention(slave)
		return errors.Is(slave.Store.Health(), store.ErrDiskFull)
	})
	expectLogKept(slave)

	commitOffset(master.Admin, "g", "T", 1)
	runRetention(master)
	testutil.EventuallyWithin(t, WaitMax, "the slave's deletion", func() bool {
		master.Store.DeleteExpiredLog()
		return slave.Store.MinPhy() > 0
	})
	testutil.Equal(t, "the slave's copy of the offset", slave.Parts().Offsets.Of("g", "T")[0], 0)
	testutil.Equal(t, "losses", len(slave.Store.Losses().List()), 0)
	runRetention(slave)
	testutil.Equal(t, "the messages that count as lost", slave.Stats().Lost, 0)
}

// killMessages makes a dead letter of group g from each of the first messages of topic T.
func killMessages(b *Broker, count int64) {
	b.T.Helper()
	for offset := range count {
		b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", int64(b.Admin.At("T", 0, offset).PhyOffset), -1), "")
	}
}

// expireAll restarts the broker with a later clock, and lets retention delete the present log.
func expireAll(b *Broker, disk *faultfs.FS, ahead time.Duration) {
	b.T.Helper()
	end := b.Store.Wrote()
	b.Admin.FillLog(b)
	b.Restart(SkewedMachine{FS: disk, Ahead: ahead})
	disk.SetClock(func() time.Time { return time.Now().Add(ahead) })
	b.Admin = b.Connect()
	b.AwaitRetention(end)
	b.Settle()
}

func TestUnhandledDeadLettersAreKeptForThirtyDays(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.Put("T", "k=skipped k=consumed k=first k=second")
	b.UpdateGroup(`{"groupName":"g"}`)
	killMessages(b, 4)
	died := b.Admin.At("%DLQ%g", 0, 2).StoreTimestamp
	commitOffset(b.Admin, "TOOLS_CONSUMER", "T", 0)
	b.Parts().Offsets.Set(wire.RedriveGroup, "%DLQ%g", 0, 1)
	b.Parts().Offsets.Set("reader", "%DLQ%g", 0, 2)

	for round, ahead := range []time.Duration{4 * day, 29 * day} {
		expireAll(b, disk, ahead)
		first := int64(4 + 2*round)
		testutil.Equal(t, "pending letters", b.Monitor().PendingDeadLetters("g"), 2)
		testutil.Equal(t, "letters", strings.Join(b.Admin.Drain("%DLQ%g", 0, first, 2), " "), "first second")
		letter := b.Admin.At("%DLQ%g", 0, first)
		testutil.Equal(t, "time of the letter", letter.DeadSince(), died)
		origin, _ := message.GetProperty(letter.Properties, message.PropertyRetryTopic)
		testutil.Equal(t, "origin of the letter", string(origin), "T")
	}
	expireAll(b, disk, 33*day)
	testutil.Equal(t, "pending letters", b.Monitor().PendingDeadLetters("g"), 0)
	testutil.Equal(t, "deleted letters", b.Stats().Redelivery.LettersEnded, 2)
	testutil.Equal(t, "warnings", b.Log.Count("deleted unhandled dead letters"), 1)
	testutil.Equal(t, "losses", runtimeInfo(t, b)["peregrineLosses"], "")
}

// The store stays open for a moment after the broker has stopped, when nothing is dispatched.
func TestNoDeadLetterIsCopiedAfterStopDeletions(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.Put("T", "k=a")
	b.UpdateGroup(`{"groupName":"g"}`)
	b.Settle()
	killMessages(b, 1)
	commitOffset(b.Admin, "g", "T", 1)
	b.Admin.FillLog(b)
	expectLogKept(b)

	b.Store.StopDeletions()
	fillDisk(disk, 87)
	expectLogKept(b)
	testutil.Equal(t, "the letters", b.Store.Queue("%DLQ%g", 0).Next(), 1)
}

func TestFloodOfDeadLettersHoldsNoFileAndSparesOtherGroups(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 10_000))
	for range 10 {
		killMessages(b, 1)
	}
	b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("other", int64(b.Admin.First("T", 0).PhyOffset), -1), "")
	expireAll(b, disk, 4*day)

	// An eighth of a file has room for three letters.
	testutil.Equal(t, "letters of the other group", b.Monitor().PendingDeadLetters("other"), 1)
	testutil.Equal(t, "letters of the flood", b.Monitor().PendingDeadLetters("g"), 2)
	testutil.Equal(t, "deleted letters", b.Stats().Redelivery.LettersEnded, 8)
}

// The producer writes ten times the disk within the delay that retention has after a start.
func TestGroupThatKeepsUpNeverFillsASmallDisk(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(16<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false"))
		b.UpdateGroup(`{"groupName":"g"}`)
		for offset := range int64(3200) {
			b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 50_000))
			commitOffset(b.Admin, "g", "T", offset+1)
			if offset%100 == 0 {
				b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", int64(b.Admin.At("T", 0, offset).PhyOffset), -1), "")
			}
			time.Sleep(2 * time.Millisecond)
		}
		testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
	})
}
