package broker_test

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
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

// expectMoved expects that the first log file goes, and that a few of its messages stay.
func expectMoved(b *Broker) {
	b.T.Helper()
	testutil.Eventually(b.T, "the deletion of the first log file", func() bool {
		runRetention(b)
		return b.Store.MinPhy() > 0
	})
	runRetention(b)
	if moved := b.Store.Retention().MovedBytes; moved == 0 || moved > 4000 {
		b.T.Errorf("%d bytes are moved, want a few messages", moved)
	}
	testutil.Equal(b.T, "losses", strings.Join(b.Store.Losses().List(), "\n"), "")
}

// expectLogFreed expects that the first log file goes with all its messages.
func expectLogFreed(b *Broker) {
	b.T.Helper()
	testutil.Eventually(b.T, "the deletion of the first log file and of all moved messages", func() bool {
		runRetention(b)
		return b.Store.MinPhy() > 0 && b.Store.Retention().MovedBytes == 0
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

// lagBehindEverything makes group g the owner of all messages in the first log file.
func lagBehindEverything(b *Broker) {
	b.T.Helper()
	b.Admin.FillLog(b)
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(b.Admin, "g", "Filler", 0)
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
		return func() {
			b.Admin.ExpectAll("T", "owed")
			commitOffset(b.Admin, "g", "T", 1)
		}
	},
	"one of two members with different filters": func(b *Broker) func() {
		b.Admin.MustSend(SendHeader("T", 0, "TAGS\x01old\x02"), []byte("owed"))
		for version, tag := range []string{"old", "new"} {
			b.Connect().Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"g",`+
				`"subscriptionDataSet":[{"topic":"T","subString":%[1]q,"tagsSet":[%[1]q],"subVersion":%d}]}]}`, tag, version+1))
		}
		commitOffset(b.Admin, "g", "T", 0)
		return func() {
			b.Admin.ExpectAll("T", "owed")
			commitOffset(b.Admin, "g", "T", 1)
		}
	},
	"invisible message": func(b *Broker) func() {
		b.Admin.Put("T", "k=owed")
		popped := b.Admin.ExpectPop(PopHeader("g", "T", 1000), "owed")
		return func() {
			b.Admin.MustCall(wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 0), "")
			b.Admin.MustCall(wire.RequestAckMessage, &b.Admin.ExpectPop(PopHeader("g", "T", 3000), "owed'")[0].Ack, "")
		}
	},
	"message that is sent back": func(b *Broker) func() {
		lagBehind(b)
		at := int64(b.Admin.First("T", 0).PhyOffset)
		return func() {
			b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", at, -1), "")
			commitOffset(b.Admin, "g", "T", 1)
			testutil.Equal(b.T, "the dead letter", b.Admin.Drain("%DLQ%g", 0, 0, 1)[0], "owed")
		}
	},
	"broadcasting member that is behind another": func(b *Broker) func() {
		b.Admin.Put("T", "k=first")
		b.Settle()
		var members []*Client
		for _, id := range []string{"slow", "fast"} {
			member := b.Connect()
			member.Request(wire.RequestHeartBeat, []byte(`{"clientID":"`+id+`","consumerDataSet":[{"groupName":"g",`+
				`"consumeType":"CONSUME_PASSIVELY","messageModel":"BROADCASTING",`+
				`"subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
			members = append(members, member)
		}
		members[0].Pull(PullAs("g", "T"))
		b.Admin.Put("T", "k=owed")
		b.Settle()
		members[1].Pull(PullAs("g", "T"))
		return func() {
			testutil.Equal(b.T, "the message", string(b.Admin.At("T", 0, 1).Body), "owed")
			next := PullAs("g", "T")
			next.QueueOffset = 1
			members[0].Pull(next)
		}
	},
	"retry that has no offset yet": func(b *Broker) func() {
		b.Admin.CreateTopic("T", 1)
		b.UpdateGroup(`{"groupName":"g"}`)
		commitOffset(b.Admin, "g", "T", 0)
		b.Admin.MustSend(SendHeader("%RETRY%g", 0, ""), []byte("owed"))
		return func() {
			b.Admin.ExpectAll("%RETRY%g", "owed")
			commitOffset(b.Admin, "g", "%RETRY%g", 1)
		}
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
		h.QueueOffset = 1
		return func() { testutil.Equal(b.T, "the message", string(Records(b.T, b.Admin.Pull(h).Body)[0].Body), "owed") }
	},
	"light queue": func(b *Broker) func() {
		b.Admin.SendLight("owed", "%LMQ%a")
		commitOffset(b.Admin, "%LMQ%g", "%LMQ%a", 0)
		return func() {
			b.ExpectLight(b.T.(*testing.T), b.Admin, "%LMQ%a", 0, "code 0 next 1 owed")
			commitOffset(b.Admin, "%LMQ%g", "%LMQ%a", 1)
		}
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

func TestOwedMessageIsMovedAndThenFreed(t *testing.T) {
	t.Parallel()
	for name, leave := range owedCases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk, WithGRPC(), WithLightQueues())
			consume := leave(b)
			b.Admin.FillLog(b)
			fillDisk(disk, 87)
			expectMoved(b)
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
		"unsubscribed group": func(b *Broker) {
			lagBehind(b)
			h := wire.TopicGroupRequestHeader{Topic: "T", Group: "g"}
			member := b.Connect()
			member.Join("g", "id", "T", "*", 1)
			testutil.Contains(b.T, "the rejection", string(b.Admin.Call(wire.RequestUnsubscribeGroup, h, nil).Remark), "still consumes")
			member.Close()
			testutil.Eventually(b.T, "the request", func() bool { return b.Admin.Call(wire.RequestUnsubscribeGroup, h, nil).Code == 0 })
			b.Restart(b.Disk.(*faultfs.FS).PowerCut(nil))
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
			fillDisk(b.Disk.(*faultfs.FS), 87)
			expectLogFreed(b)
			if name == "unsubscribed group" {
				runRetention(b)
				testutil.Equal(t, "the messages that count as lost", b.Stats().Lost, 0)
			}
		})
	}
}

// A pull consumer commits no offset for the messages that its filter skips.
func TestLogThatIsFullOfPoppedMessagesIsNotMoved(t *testing.T) {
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
				&wire.ResetOffsetRequestHeader{Topic: "Filler", Group: "g", Timestamp: -1, IsForce: true}, "")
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
			lagBehindEverything(b)
			fillDisk(disk, 97)
			testutil.Eventually(t, "the full disk", func() bool { return b.Store.AppendError() != nil })
			var response *wire.Command
			testutil.Eventually(t, "a rejection with the group", func() bool {
				response = b.Admin.Send(SendHeader("Filler", 0, ""), []byte("x"))
				return strings.Contains(string(response.Remark), "kept for group g")
			})
			ExpectRemark(t, response, wire.ResponseServiceNotAvailable, `"peregrine group seek"`)
			expectLogKept(b)

			info := runtimeInfo(t, b)
			want := regexp.MustCompile(`^group g holds [23]\d\d KiB of messages, beginning with a message of topic Filler; ` +
				`the disk is full`)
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
	commitOffset(c, "g", "Tx", 0)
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
	lagBehindEverything(b)
	fillDisk(disk, 99)
	testutil.Eventually(t, "a rejection", func() bool { return b.Store.AppendError() != nil })
	sendBack := SendBackOf("g", int64(b.Admin.First("Filler", 0).PhyOffset), 1)
	ExpectRemark(t, b.Admin.Call(wire.RequestConsumerSendMsgBack, sendBack, nil), wire.ResponseSystemError, "disk full")
	b.Admin.MustCall(wire.RequestDeleteSubscriptionGroup, wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g", CleanOffset: true}, "")
	expectLogFreed(b)
}

func TestExpiredMessagesGoOnlyWhenTheirSpaceIsNeeded(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, setting  string
		leave          func(*Broker)
		keptAt, lostAt int64
		lost           string
	}{
		{"moved", "fileReservedTime=48", lagBehind, 80, 87, "1"},
		{"in the log", "fileReservedTime=48", lagBehindEverything, 80, 87, "5"},
		{"moved, with a ratio", "diskMaxUsedSpaceRatio=75", lagBehind, 70, 80, "1"},
		{"in the log, with a ratio", "diskMaxUsedSpaceRatio=75", lagBehindEverything, 70, 80, "5"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk, With(c.setting))
			c.leave(b)
			b.Restart(SkewedMachine{FS: disk, Ahead: 4 * day})
			b.Admin = b.Connect()
			fillDisk(disk, c.keptAt)
			runRetention(b)
			testutil.Equal(t, "losses", runtimeInfo(t, b)["peregrineLosses"], "")
			testutil.Equal(t, "urgency", runtimeInfo(t, b)["peregrineHoldIsUrgent"], "false")

			fillDisk(disk, c.lostAt)
			runRetention(b)
			testutil.Contains(t, "the losses", runtimeInfo(t, b)["peregrineLosses"], "[groups=g messages="+c.lost+" ")
			testutil.Equal(t, "moved bytes", b.Store.Retention().MovedBytes, 0)
			testutil.Equal(t, "start of the log", b.Store.MinPhy(), message.PhyOffset(b.Store.SegmentBytes()))
		})
	}
}

func TestCleanFileForciblyEnableKeepsItsMeaning(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		value   string
		ahead   time.Duration
		percent int64
		isOwed  bool
		expect  func(*Broker)
	}{
		{"true", 0, 87, true, expectLogFreed},
		{"TRUE", 4 * day, 10, true, expectLogFreed},
		{"false", 0, 87, false, expectLogKept},
		{"false", 4 * day, 10, true, expectMoved},
		{"false", 4 * day, 10, false, expectLogFreed},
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
			c.expect(b)
		})
	}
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

func TestSlaveKeepsWhatAGroupIsOwed(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With(pendingSettings...)).Pair()
	lagBehind(master)
	fillDisk(slave.Disk.(*faultfs.FS), 87)
	testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })
	expectMoved(slave)

	master.HandOver(1, slave, 2)
	expectMoved(slave)
	slave.Admin.ExpectAll("T", "owed")
	commitOffset(slave.Admin, "g", "T", 1)
	expectLogFreed(slave)
}

// The commit cannot reach a slave that has no room for the log before it. The group's one old
// message in another topic must not hide its progress.
func TestFullSlaveLearnsFromItsMasterWhatIsNoLongerOwed(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsGRPCReplica(), With(pendingSettings...), With("allAckInSyncStateSet=false")).Pair()
	master.Admin.Put("Quiet", "k=old")
	lagBehindEverything(master)
	commitOffset(master.Admin, "g", "Quiet", 0)
	master.Admin.FillLog(master)
	testutil.Eventually(t, "the slave's offsets", func() bool {
		return slave.Parts().Offsets.Of("g", "Filler") != nil && slave.Parts().Offsets.Of("g", "Quiet") != nil
	})
	fillDisk(slave.Disk.(*faultfs.FS), 99)
	for master.Store.Wrote() <= slave.Store.CommitLog().AllocatedEnd() {
		master.Admin.FillLog(master)
	}
	testutil.Eventually(t, "the slave's full disk", func() bool {
		runRetention(slave)
		return errors.Is(slave.Store.Health(), store.ErrDiskFull)
	})
	expectLogKept(slave)

	commitOffset(master.Admin, "g", "Filler", int64(master.Store.Queue("Filler", 0).Max()))
	runRetention(master)
	testutil.EventuallyWithin(t, WaitMax, "the slave's deletion", func() bool {
		master.Store.DeleteExpiredLog()
		// Once the slave has room, it soon copies the commit. So its offset is read first.
		offset := slave.Parts().Offsets.Of("g", "Filler")[0]
		hasDeleted := slave.Store.MinPhy() > 0
		if !hasDeleted && offset != 0 {
			t.Fatalf("the full slave has got the offset %d from the log", offset)
		}
		return hasDeleted
	})
	testutil.Equal(t, "the old message", slave.Store.Queue("Quiet", 0).First(), 0)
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

	for _, ahead := range []time.Duration{4 * day, 29 * day} {
		expireAll(b, disk, ahead)
		const first = 2
		testutil.Equal(t, "pending letters", b.Monitor().PendingDeadLetters("g"), 2)
		testutil.Equal(t, "letters", strings.Join(b.Admin.Drain("%DLQ%g", 0, first, 2), " "), "first second")
		letter := b.Admin.At("%DLQ%g", 0, first)
		testutil.Equal(t, "time of the letter", letter.DeadSince(), died)
		origin, _ := message.GetProperty(letter.Properties, message.PropertyRetryTopic)
		testutil.Equal(t, "origin of the letter", string(origin), "T")
	}
	expireAll(b, disk, 33*day)
	// The first passes after a start free no moved message while a service is still recovering.
	testutil.Eventually(t, "the end of the letters", func() bool {
		runRetention(b)
		return b.Stats().Redelivery.LettersEnded > 0
	})
	testutil.Equal(t, "pending letters", b.Monitor().PendingDeadLetters("g"), 0)
	testutil.Equal(t, "deleted letters", b.Stats().Redelivery.LettersEnded, 2)
	testutil.Equal(t, "warnings", b.Log.Count("deleted unhandled dead letters"), 1)
	testutil.Equal(t, "losses", runtimeInfo(t, b)["peregrineLosses"], "")
}

// The store stays open for a moment after the services have stopped.
func TestNothingIsDeletedAfterStopDeletions(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	b.Store.StopDeletions()
	fillDisk(disk, 87)
	expectLogKept(b)
}

func TestManyDeadLettersAreKeptWhileThereIsRoom(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, 10_000))
	for range 10 {
		killMessages(b, 1)
	}
	expireAll(b, disk, 4*day)
	testutil.Equal(t, "pending letters", b.Monitor().PendingDeadLetters("g"), 10)

	fillDisk(disk, 87)
	runRetention(b)
	testutil.Equal(t, "deleted letters", b.Stats().Redelivery.LettersEnded, 10)
	testutil.Contains(t, "the losses", runtimeInfo(t, b)["peregrineLosses"], "expired dead letters were deleted", "messages=10")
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
