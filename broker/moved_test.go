package broker_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

const movedDir = "/data/peregrine.moved"

// leaveAllKinds stores an owed message of each kind in the first log file, and fills that file. The
// result checks on any broker that they are all there.
func leaveAllKinds(b *Broker) (expect func(b *Broker)) {
	b.Admin.Put("T", "k=consumed k=owed k=dead")
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(b.Admin, "g", "T", 1)
	original := b.Admin.At("T", 0, 1)
	b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("g", int64(b.Admin.At("T", 0, 2).PhyOffset), -1), "")
	b.Admin.SendLight("light", "%LMQ%a")
	commitOffset(b.Admin, "%LMQ%g", "%LMQ%a", 0)
	half := Transactional{Client: b.Admin}.Begin("Tx", 0, "half", "")
	b.Admin.FillLog(b)
	b.Persist()
	return func(b *Broker) {
		t := b.T.(*testing.T)
		t.Helper()
		c := b.Connect()
		testutil.Equal(t, "the owed message", fmt.Sprint(c.At("T", 0, 1)), fmt.Sprint(original))
		testutil.Equal(t, "the dead letter", c.Drain("%DLQ%g", 0, 0, 1)[0], "dead")
		_, byKey := queryKey(c, "T", "k", false)
		testutil.Contains(t, "the messages with the key", strings.Join(byKey, " "), "owed dead")
		_, byID := queryKey(c, "%DLQ%g", "dead", true)
		testutil.Equal(t, "the dead letter with the id", byID, []string{"dead"})
		b.ExpectLight(t, c, "%LMQ%a", 0, "code 0 next 1 light")
		testutil.Equal(t, "the code of the commit", commitHalf(Transactional{Client: c}, half).Code, 0)
		testutil.Equal(t, "the committed message", c.Drain("Tx", 0, 0, 1)[0], "half")
		testutil.Equal(t, "losses", strings.Join(b.Store.Losses().List(), "\n"), "")
	}
}

func formatVersionOf(b *Broker) int {
	version, err := dataformat.Read(b.Disk, "/data")
	testutil.Must(b.T, err)
	return max(version, dataformat.First)
}

func TestFirstMoveRaisesTheFormatVersion(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	b.Admin.FillLog(b)
	fillDisk(disk, 87)
	expectLogFreed(b)
	testutil.Equal(t, "the version while nothing is owed", formatVersionOf(b), dataformat.First)

	fillDisk(disk, 0)
	lagBehind(b)
	disk.Inject(faultfs.Fault{Op: faultfs.OpRename, Path: dataformat.FileName, Times: 1})
	fillDisk(disk, 87)
	testutil.Eventually(t, "the move", func() bool {
		runRetention(b)
		return b.Store.Retention().MovedBytes > 0
	})
	testutil.Equal(t, "failed attempts", b.Log.Count("moving the owed messages"), 1)
	testutil.Equal(t, "the version after a move", formatVersionOf(b), dataformat.MovedRecords)
}

func TestCrashAtAnyStepOfAMoveLosesNothing(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, WithLightQueues())
	expect := leaveAllKinds(b)
	testutil.Eventually(t, "the sync of the log", func() bool { return b.Store.Flushed() >= b.Store.Wrote() })

	var mu sync.Mutex
	var crashes []*faultfs.FS
	crash := func() {
		mu.Lock()
		defer mu.Unlock()
		crashes = append(crashes, disk.Kill(), disk.PowerCut(rand.New(rand.NewPCG(uint64(len(crashes)), 0))))
	}
	const steps = faultfs.OpSync | faultfs.OpSyncDir | faultfs.OpRename | faultfs.OpRemove
	for _, path := range []string{movedDir, movedDir + "/*", "/data/commitlog/" + FirstFile} {
		disk.Inject(faultfs.Fault{Op: steps, Path: path, Wait: crash})
	}
	fillDisk(disk, 87)
	expectMoved(b)
	crash()
	b.Shutdown()

	if len(crashes) < 8 {
		t.Fatalf("only %d crashes were tried", len(crashes))
	}
	for _, after := range crashes {
		fillDisk(after, 87)
		b.Restart(after)
		expectMoved(b)
		expect(b)
	}
}

func TestMovedMessagesOutliveTheFilesOfTheirQueues(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, WithLightQueues())
	expect := leaveAllKinds(b)
	fillDisk(disk, 87)
	expectMoved(b)
	b.Shutdown()
	removeMatching(t, disk, "/data", "consumequeue")
	b.Restart(disk)
	expect(b)
}

func TestNewReplicaAndBackupHaveTheMovedMessages(t *testing.T) {
	t.Parallel()
	settings := Combine(With(pendingSettings...), WithLightQueues())
	master := Start(t, AsReplica(), settings)
	master.Promote(1, 1)
	for _, topic := range []string{"T", "Tx", "Filler"} {
		master.Admin.CreateTopic(topic, 1)
	}
	expect := leaveAllKinds(master)
	fillDisk(master.Disk.(*faultfs.FS), 87)
	expectMoved(master)

	target := faultfs.New()
	save(t, target, sourceOf(t, "master", master))
	fromBackup := restored(t, target, master, settings)
	testutil.Equal(t, "the version of the restored store", formatVersionOf(fromBackup), dataformat.MovedRecords)
	expect(fromBackup)

	slave := Start(t, AsReplica(), settings)
	slave.CatchUp(2, master, 1, 1)
	master.AwaitMember()
	master.Shutdown()
	slave.Restart(slave.Disk.(*faultfs.FS).PowerCut(nil))
	slave.Promote(2, 2)
	testutil.Equal(t, "the version of the replica", formatVersionOf(slave), dataformat.MovedRecords)
	expect(slave)
}

func TestSlaveTakesNoSecondCopyOfWhatItsMasterHasMoved(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(pendingSettings...), WithLightQueues()).Pair()
	for _, topic := range []string{"T", "Tx", "Filler"} {
		master.Admin.CreateTopic(topic, 1)
	}
	expect := leaveAllKinds(master)
	testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })
	fillDisk(master.Disk.(*faultfs.FS), 87)
	expectMoved(master)

	slave.Parts().State.LoseHistory("a test")
	testutil.Eventually(t, "the snapshot", func() bool { return len(slave.Controller.Reopen) > 0 })
	slave.Restart(slave.Disk)
	testutil.Equal(t, "the slave's moved bytes", slave.Store.Retention().MovedBytes, 0)
	master.Shutdown()
	slave.Promote(2, 2)
	expect(slave)
}

// The master still has the messages in its log, so its snapshot lacks them.
func TestSlaveWithAFullerDiskKeepsItsMovedMessagesThroughASnapshot(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(pendingSettings...), WithLightQueues()).Pair()
	for _, topic := range []string{"T", "Tx", "Filler"} {
		master.Admin.CreateTopic(topic, 1)
	}
	expect := leaveAllKinds(master)
	testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })
	fillDisk(slave.Disk.(*faultfs.FS), 87)
	expectMoved(slave)

	slave.Parts().State.LoseHistory("a test")
	testutil.Eventually(t, "the snapshot", func() bool { return len(slave.Controller.Reopen) > 0 })
	slave.Restart(slave.Disk)
	master.Shutdown()
	slave.Promote(2, 2)
	expect(slave)
}

func TestRecreatedQueueDoesNotGetTheMovedMessages(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, WithLightQueues())
	// These letters keep the file from being rewritten.
	b.Admin.MustSend(SendHeader("Other", 0, ""), make([]byte, 20_000))
	for range 3 {
		b.Admin.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("other", int64(b.Admin.First("Other", 0).PhyOffset), -1), "")
	}
	leaveAllKinds(b)
	fillDisk(disk, 87)
	b.AwaitRetention(1)
	fillDisk(disk, 0)
	b.Admin.DeleteTopic("T")
	b.Admin.DeleteTopic("%LMQ%a")
	b.Admin.Put("T", "k=new k=new k=new k=new")
	b.Admin.SendLight("new", "%LMQ%a")
	b.Admin.SendLight("new", "%LMQ%a")
	end := b.Store.Wrote()
	b.Admin.FillLog(b)
	b.Persist()
	fillDisk(disk, 87)
	b.AwaitRetention(end)

	for range 2 {
		testutil.Equal(t, "the first offset of the topic", b.Store.Queue("T", 0).First(), 6)
		testutil.Eventually(t, "the first offset of the light queue", func() bool {
			return b.Store.LookupQueue([]byte("%LMQ%a"), 0).First() == 2
		})
		testutil.Equal(t, "the letters", b.Monitor().PendingDeadLetters("other"), 3)
		b.Restart(disk.Kill())
	}
}

func TestCorruptRecordIsListedAndItsNeighboursAreMoved(t *testing.T) {
	t.Parallel()
	for _, where := range []string{"in the log", "in the moved file"} {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk)
			b.Admin.Put("T", "k=before k=corrupt")
			lagBehind(b)
			damage := func(path string) {
				content, err := sysio.ReadFile(disk, path)
				testutil.Must(t, err)
				flipByte(t, disk, path, int64(strings.Index(string(content), "corrupt")))
			}
			if where == "in the log" {
				damage("/data/commitlog/" + FirstFile)
			}
			fillDisk(disk, 87)
			b.Persist()
			b.AwaitRetention(1)
			if where != "in the log" {
				damage(movedDir + "/" + FirstFile)
			}
			testutil.Equal(t, "the message before it", string(b.Admin.At("T", 0, 0).Body), "before")
			testutil.Equal(t, "the message after it", string(b.Admin.At("T", 0, 1).Body), "owed")
			testutil.Contains(t, "the losses", strings.Join(b.Store.Losses().List(), "\n"), "corrupt")
		})
	}
}

func TestMovedFileWithACorruptListOfQueuesKeepsItsMessages(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, WithLightQueues())
	expect := leaveAllKinds(b)
	fillDisk(disk, 87)
	b.AwaitRetention(1)
	fillDisk(disk, 50)
	info, err := disk.Stat(movedDir + "/" + FirstFile)
	testutil.Must(t, err)
	flipByte(t, disk, movedDir+"/"+FirstFile, info.Size-70)
	b.Restart(disk)
	expect(b)
}

// The copy needs more space than lies between the two disk limits.
func TestLargeMoveRejectsNoSend(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(64<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false", "mappedFileSizeCommitLog=8388608"))
		b.Admin.CreateTopic("Away", 1)
		b.UpdateGroup(`{"groupName":"g"}`)
		commitOffset(b.Admin, "g", "Away", 0)
		for range 120 {
			b.Admin.MustSend(SendHeader("Away", 0, ""), make([]byte, 50_000))
		}
		disk.Inject(faultfs.Fault{Op: faultfs.OpSync, Path: movedDir + "/*", Wait: func() { time.Sleep(3 * time.Second) }})
		for range 2000 {
			b.Admin.MustSend(SendHeader("Busy", 0, ""), make([]byte, 50_000))
			time.Sleep(500 * time.Millisecond)
		}
		testutil.Equal(t, "the owed messages", len(b.Admin.Drain("Away", 0, 0, 120)), 120)
	})
}

func TestProducerCommitsAfterItsHalfMessageWasCopiedAndFreed(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(16<<20, 0)
		b := startSmall(t, disk)
		half := Transactional{Client: b.Admin}.Begin("Tx", 0, "half", "")
		for b.Store.Queue(message.HalfTopic, 0).First() == 0 {
			b.Admin.MustSend(SendHeader("Busy", 0, ""), make([]byte, 50_000))
			time.Sleep(time.Second)
		}
		b.Settle()
		testutil.Equal(t, "the code of the commit", commitHalf(Transactional{Client: b.Admin}, half).Code, 0)
		b.Settle()
		ExpectPull(t, b.Admin.Pull(PullHeader("Tx", 0, 0, "*")), "code 0 next 1 half")
	})
}

// Each log file has a few owed messages, which together take a twentieth of the disk.
func TestFewOwedMessagesNeverFillASmallDisk(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const diskBytes, rounds = 16 << 20, 3200
		disk := faultfs.New()
		disk.SetCapacity(diskBytes, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false"))
		b.Admin.CreateTopic("Quiet", 1)
		b.UpdateGroup(`{"groupName":"g"}`)
		commitOffset(b.Admin, "g", "Quiet", 0)
		half := Transactional{Client: b.Admin}.Begin("Tx", 0, "half", "")
		var want []string
		for i := range rounds {
			b.Admin.MustSend(SendHeader("Busy", 0, ""), make([]byte, 50_000))
			want = append(want, fmt.Sprint(i))
			b.Admin.MustSend(SendHeader("Quiet", 0, ""), []byte(want[i]))
			time.Sleep(2 * time.Millisecond)
		}
		if begin := b.Store.MinPhy(); begin < 8*diskBytes {
			t.Errorf("the log begins at %d", begin)
		}
		testutil.Equal(t, "the owed messages", b.Admin.Drain("Quiet", 0, 0, rounds), want)
		testutil.Equal(t, "the code of the commit", commitHalf(Transactional{Client: b.Admin}, half).Code, 0)
		files, err := disk.ReadDir(movedDir)
		if testutil.Must(t, err); len(files) > 60 {
			t.Errorf("%d bytes are in %d files", b.Store.Retention().MovedBytes, len(files))
		}

		commitOffset(b.Admin, "g", "Quiet", rounds)
		time.Sleep(2 * time.Minute)
		testutil.Equal(t, "moved bytes at the end", b.Store.Retention().MovedBytes, 0)
		testutil.Equal(t, "the first offset", b.Store.Queue("Quiet", 0).First() > message.QueueOffset(rounds/2), true)
		testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
	})
}

// A start reads all half messages from the oldest open transaction on, so retention keeps them.
func TestOpenTransactionDoesNotKeepTheTransactionsBehindIt(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(16<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false"))
		producer := Transactional{Client: b.Admin}
		producer.Begin("Tx", 0, "open", "")
		rollBack := func() (isAccepted bool) {
			h := SendHeader("Tx", 0, "TRAN_MSG\x01true\x02PGROUP\x01other\x02")
			h.SysFlag = message.SysFlagTransactionPrepared
			if b.Admin.Send(h, make([]byte, 30_000)).Code != 0 {
				return false
			}
			b.Settle()
			half := b.Admin.At(message.HalfTopic, 0, int64(b.Store.Queue(message.HalfTopic, 0).Max()-1))
			producer.End(&wire.EndTransactionRequestHeader{ProducerGroup: "other", TranStateTableOffset: int64(half.QueueOffset),
				CommitLogOffset: int64(half.PhyOffset)}, message.SysFlagTransactionRollback)
			return true
		}
		rollBackSteadily := func() {
			for range 700 {
				testutil.Equal(t, "whether the send is accepted", rollBack(), true)
				time.Sleep(time.Second)
			}
		}
		rollBackSteadily()

		// A burst can fill the disk between two rounds of checks. The next rounds free it.
		for range 700 {
			rollBack()
		}
		time.Sleep(2 * time.Minute)
		rollBackSteadily()

		returned := Transactional{Client: b.Connect()}
		returned.Join()
		time.Sleep(time.Minute)
		returned.RespondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
		testutil.Equal(t, "the messages that count as lost", b.Stats().Lost, 0)
		testutil.Equal(t, "the committed message", b.Admin.Drain("Tx", 0, 0, 1)[0], "open")
		testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
	})
}

func TestMessageInAQueueThatIsNotReadYetIsOwed(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	resize := func(read, write int32) {
		b.Admin.MustCall(wire.RequestUpdateAndCreateTopic,
			wire.CreateTopicRequestHeader{Topic: "T", ReadQueueNums: read, WriteQueueNums: write, Perm: 6}, "")
	}
	resize(1, 1)
	b.UpdateGroup(`{"groupName":"g"}`)
	commitOffset(b.Admin, "g", "T", 0)
	resize(1, 2)
	b.Admin.MustSend(SendHeader("T", 1, ""), []byte("early"))
	b.Admin.FillLog(b)
	fillDisk(disk, 87)
	expectMoved(b)
	testutil.Contains(t, "the warning", runtimeInfo(t, b)["peregrineUnreadQueues"], "T (queues 1 to 1)")

	resize(2, 2)
	testutil.Equal(t, "the message", b.Admin.Drain("T", 1, 0, 1), []string{"early"})
	testutil.Equal(t, "the warning after the second step", runtimeInfo(t, b)["peregrineUnreadQueues"], "")
}

// Retention can free the files behind the oldest file only if it has room to move that whole file.
func TestDiskWithLargeFilesDrainsBehindAFileThatIsWhollyOwed(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const messagesPerFile = 160
		disk := faultfs.New()
		disk.SetCapacity(48<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false", "mappedFileSizeCommitLog=8388608"))
		c := b.Admin
		for _, name := range []string{"Away", "Late"} {
			c.CreateTopic(name, 1)
			b.UpdateGroup(`{"groupName":"` + name + `"}`)
			commitOffset(c, name, name, 0)
		}
		for range messagesPerFile {
			c.MustSend(SendHeader("Away", 0, ""), make([]byte, 50_000))
		}
		var sent int64
		for ; c.Send(SendHeader("Late", 0, ""), make([]byte, 50_000)).Code == 0; sent++ {
			time.Sleep(time.Second)
		}
		testutil.Equal(t, "whether half of the disk was used", (messagesPerFile+sent)*50_000 > 24<<20, true)

		commitOffset(c, "Late", "Late", sent)
		time.Sleep(time.Minute)
		for range messagesPerFile {
			c.MustSend(SendHeader("Late", 0, ""), make([]byte, 50_000))
			time.Sleep(time.Second)
		}
		testutil.Equal(t, "the owed messages", len(c.Drain("Away", 0, 0, messagesPerFile)), messagesPerFile)
	})
}

// The listener fails for every message until the disk is full, and then works again.
func TestDiskThatIsFullOfRetriesDrains(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(64<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false", "mappedFileSizeCommitLog=4194304", "messageDelayLevel=1m 2m 3m"))
		c := b.Admin
		c.CreateTopic("T", 1)
		b.UpdateGroup(`{"groupName":"g"}`)
		commitOffset(c, "g", "T", 0)
		var sent, failed int64
		for rejections := 0; rejections < 20; time.Sleep(10 * time.Millisecond) {
			if c.Send(SendHeader("T", 0, ""), make([]byte, 50_000)).Code == 0 {
				sent++
			}
			if failed == sent {
				rejections++
				continue
			}
			// The later retries are due first, so the oldest file does not free itself.
			sendBack := SendBackOf("g", int64(c.At("T", 0, failed).PhyOffset), 3-int32(min(failed/400, 2)))
			if c.Call(wire.RequestConsumerSendMsgBack, sendBack, nil).Code != 0 {
				rejections++
				continue
			}
			failed++
			commitOffset(c, "g", "T", failed)
		}
		testutil.Equal(t, "more than two thirds of the disk are retries", failed*50_000 > 64<<20/3*2, true)

		commitOffset(c, "g", "T", sent)
		for consumed, deadline := int64(0), time.Now().Add(20*time.Minute); consumed < failed; time.Sleep(time.Second) {
			if time.Now().After(deadline) {
				t.Fatalf("%d of %d retries were delivered: %v", consumed, failed, b.Store.AppendError())
			}
			if q := b.Store.LookupQueue([]byte("%RETRY%g"), 0); q != nil && int64(q.Max()) > consumed {
				testutil.Equal(t, "the size of a retry", len(c.At("%RETRY%g", 0, consumed).Body), 50_000)
				consumed = int64(q.Max())
				commitOffset(c, "g", "%RETRY%g", consumed)
			}
		}
		time.Sleep(time.Minute)
		c.MustSend(SendHeader("T", 0, ""), []byte("again"))
		testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
	})
}

// A former slave can be in the same state, since its disk may be fuller than its master's.
func TestDiskThatAnotherProgramHasFilledBeyondTheShareOfDeliveriesDrains(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const diskBytes = 32 << 20
		disk := faultfs.New()
		disk.SetCapacity(diskBytes, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false", "messageDelayLevel=10m"))
		b.Admin.CreateTopic("T", 1)
		var sent int64
		for ; b.Admin.Send(SendHeader("T", 0, "DELAY\x011\x02"), make([]byte, 7900)).Code == 0; sent++ {
			time.Sleep(10 * time.Millisecond)
		}
		disk.SetCapacity(diskBytes, diskBytes/100*7)
		time.Sleep(time.Hour)
		testutil.Equal(t, "the delivered messages", int64(b.Store.Queue("T", 0).Max()), sent)
		b.Connect().MustSend(SendHeader("T", 0, ""), make([]byte, 50_000))
	})
}

func TestGroupCanBeDeletedWhileAllReplicasAreFull(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(pendingSettings...), With("allAckInSyncStateSet=true")).Pair()
	lagBehindEverything(master)
	for _, b := range []*Broker{master, slave} {
		fillDisk(b.Disk.(*faultfs.FS), 99)
		testutil.Eventually(t, "the full disk", func() bool { return errors.Is(b.Store.Health(), store.ErrDiskFull) })
	}
	master.Admin.MustCall(wire.RequestDeleteSubscriptionGroup,
		wire.DeleteSubscriptionGroupRequestHeader{GroupName: "g", CleanOffset: true}, "")
	testutil.Eventually(t, "the slave's copy of the deletion", func() bool { return slave.Monitor().FindGroup("g") == nil })
	expectLogFreed(master)
}

// A DefaultLitePullConsumer with autoCommit=false commits its first offset again and again.
func TestConsumerThatNeverMovesItsOffset(t *testing.T) {
	t.Parallel()
	for name, pullsMax := range map[string]int64{"reads everything": 1000, "is stuck with a full buffer": 50} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			InVirtualTime(t, func(t *testing.T) {
				disk := faultfs.New()
				disk.SetCapacity(16<<20, 0)
				b := startSmall(t, disk, With("messageIndexEnable=false"))
				b.Admin.CreateTopic("T", 1)
				member := b.Connect()
				member.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
					`"consumeType":"CONSUME_ACTIVELY","messageModel":"CLUSTERING",`+
					`"subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
				commitOffset(member, "g", "T", 0)
				var sent int64
				for ; sent < 1000 && b.Admin.Send(SendHeader("T", 0, ""), make([]byte, 50_000)).Code == 0; sent++ {
					time.Sleep(5 * time.Millisecond)
					if next := PullAs("g", "T"); sent < pullsMax {
						next.QueueOffset = sent
						ExpectRemark(t, member.Pull(next), 0, "")
					}
				}

				if pullsMax == 1000 {
					// What it has read long ago is not owed after it has stopped, or after a
					// restart.
					member.Close()
					b.Restart(disk)
					b.Admin = b.Connect()
					for range 500 {
						b.Admin.MustSend(SendHeader("Other", 0, ""), make([]byte, 50_000))
						time.Sleep(5 * time.Millisecond)
					}
				} else {
					testutil.Equal(t, "the messages that are kept", len(b.Admin.Drain("T", 0, 0, int(sent))), int(sent))
				}
				testutil.Equal(t, "whether all sends have succeeded", sent == 1000, pullsMax == 1000)
				testutil.Equal(t, "the offset of the first message", b.Admin.At("T", 0, 0).QueueOffset, 0)
				testutil.Equal(t, "losses", len(b.Store.Losses().List()), 0)
				testutil.Equal(t, "the messages that count as lost", b.Stats().Lost, 0)
			})
		})
	}
}

func TestRejectionNamesTheTimersAndEveryLargeGroup(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		disk.SetCapacity(32<<20, 0)
		b := startSmall(t, disk, With("messageIndexEnable=false"))
		body := make([]byte, 50_000)
		for range 160 {
			b.Admin.MustSend(SendHeader("T", 0, "TIMER_DELAY_SEC\x0136000\x02"), body)
			time.Sleep(time.Second)
		}
		groups := []string{"a", "b", "c", "d"}
		for _, name := range groups {
			b.Admin.CreateTopic(name, 1)
			b.UpdateGroup(`{"groupName":"` + name + `"}`)
			commitOffset(b.Admin, name, name, 0)
		}
		for i := 0; b.Admin.Send(SendHeader(groups[i%4], 0, ""), body).Code == 0; i++ {
			time.Sleep(time.Second)
		}
		time.Sleep(time.Minute)
		testutil.Contains(t, "the rejection", string(b.Admin.Send(SendHeader("a", 0, ""), body).Remark),
			"the backlog of delayed messages (7.", "group a (", "group b (", "group c (", "MiB, from topic d)")
		testutil.Equal(t, "the time until sends stop", b.Store.Retention().Holds[0].StopsSendsIn, 0)
	})
}

// The message has expired and its space is needed, but sends are still accepted.
func TestFailedMoveGivesNothingUpWhileThereIsRoom(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("fileReservedTime=48"))
	lagBehind(b)
	disk.Inject(faultfs.Fault{Op: faultfs.OpSync, Path: movedDir + "/*"})
	fillDisk(disk, 87)
	b.Restart(SkewedMachine{FS: disk, Ahead: 4 * day})
	expectLogKept(b)
}
