//go:build measure

package broker_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/produce"
	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const (
	snapshotTopics, snapshotQueues, snapshotGroups = 10_000, 4, 25
	snapshotTimers                                 = 1_000_000

	// snapshotMasterEnv makes the test process the slave of the master at that address.
	snapshotMasterEnv = "PEREGRINE_TEST_MASTER"
)

func asLearnerIn(dir string) Option {
	// As a learner, the slave does not hold up sends when it exits.
	return Combine(AsReplica(), InDir(dir), With(Expiring...), With("mappedFileSizeCommitLog=4194304", "asyncLearner=true"))
}

// A new replica gets 10,000 topics, 1 million offsets and 1 million timers, all of whose records
// have left the log. It is a process of its own, so that the memory is only the replica's.
func TestMeasureSnapshot(t *testing.T) {
	if addr := os.Getenv(snapshotMasterEnv); addr != "" {
		measureNewReplica(t, addr)
		return
	}
	began := time.Now()
	master := Start(t, asLearnerIn(t.TempDir()))
	master.Promote(1, 1)
	fillForSnapshot(t, master)
	t.Logf("filled after %v", time.Since(began))
	master.Restart(master.Disk) // which saves the timers
	master.Promote(1, 2)
	end := master.Store.Wrote()
	for master.Store.Wrote() < end+2*message.PhyOffset(master.Store.SegmentBytes()) {
		master.Admin.MustSend(SendHeader("Filler", 0, ""), make([]byte, 1<<20))
	}
	testutil.EventuallyWithin(t, 5*time.Minute, "retention", func() bool {
		master.Store.DeleteExpiredLog()
		return master.Store.MinPhy() >= end
	})
	t.Logf("the master is prepared after %v", time.Since(began))

	slave := exec.Command(os.Args[0], "-test.run=^TestMeasureSnapshot$", "-test.v")
	slave.Env = append(os.Environ(), snapshotMasterEnv+"="+master.Addr)
	done := make(chan error, 1)
	go func() {
		output, err := slave.CombinedOutput()
		t.Logf("the replica, with %v of CPU time:\n%s", slave.ProcessState.UserTime()+slave.ProcessState.SystemTime(), output)
		done <- err
	}()
	var sends []time.Duration
	for ; len(done) == 0; time.Sleep(time.Millisecond) {
		began := time.Now()
		master.Admin.MustSend(SendHeader("Filler", 0, ""), make([]byte, 128))
		sends = append(sends, time.Since(began))
	}
	slices.Sort(sends)
	t.Logf("%d sends meanwhile: p50 %v, p99 %v, max %v", len(sends), sends[len(sends)/2], sends[len(sends)*99/100], sends[len(sends)-1])
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func fillForSnapshot(t *testing.T, master *Broker) {
	configs := make([]wire.TopicConfig, snapshotTopics)
	for i := range configs {
		configs[i] = wire.TopicConfig{TopicName: fmt.Sprint("T", i), ReadQueueNums: snapshotQueues, WriteQueueNums: snapshotQueues, Perm: 6,
			TopicFilterType: "SINGLE_TAG"}
	}
	if err := master.Parts().Topics.UpdateOrCreateAll(account.None, configs); err != nil {
		t.Fatal(err)
	}
	batch, body, r := master.Parts().Produce.NewBatch(), make([]byte, 128), NewRand(1)
	for sent := 0; sent < snapshotTopics+snapshotTimers; {
		h := SendHeader(configs[sent%snapshotTopics].TopicName, 0, "")
		if sent >= snapshotTopics {
			h = SendHeader(string(h.Topic), 0, fmt.Sprintf("TIMER_DELAY_SEC\x01%d\x02", 3600+r.IntN(86400)))
		}
		if err := batch.Add(&produce.Request{Header: h, Body: body, BornHost: &brokertest.Host}); err != nil {
			time.Sleep(10 * time.Millisecond) // flow control
		} else if sent++; batch.Len() == 1000 {
			batch.Commit()
			batch.Reset()
			master.Parts().Engine.WakeDispatcher()
		}
	}
	testutil.EventuallyWithin(t, 5*time.Minute, "the timers",
		func() bool { return master.Parts().Timers.Stats().Pending == snapshotTimers })
	for _, c := range configs {
		for i := range snapshotGroups * snapshotQueues {
			master.Parts().Offsets.Set(fmt.Sprint("g", i/snapshotQueues), c.TopicName, message.QueueID(i%snapshotQueues), 0)
		}
	}
}

func measureNewReplica(t *testing.T, addr string) {
	const timeMax, rssMax = 30 * time.Second, 200 << 20
	var peak int64
	sampler := loop.NewGroup(t.Context())
	sampler.Go(func(ctx context.Context) {
		for loop.Sleep(ctx, 10*time.Millisecond) {
			rss, _ := sysio.RssAnonOf(os.Getpid())
			peak = max(peak, rss)
		}
	})
	began := time.Now()
	slave, master := Start(t, asLearnerIn(t.TempDir())), &Broker{Addr: addr}
	slave.Assign(2, master, 1, 2)
	testutil.EventuallyWithin(t, 5*time.Minute, "the slave's readiness", func() bool {
		if len(slave.Controller.Reopen) > 0 {
			rss, _ := sysio.RssAnonOf(os.Getpid())
			t.Logf("reopening after %v and %d MiB received, with %d MiB", time.Since(began), slave.Stats().Snapshots.Received>>20, rss>>20)
			slave.Restart(slave.Disk)
			slave.Assign(2, master, 1, 2)
		}
		return slave.RoleErr() == nil
	})
	took := time.Since(began)
	sampler.Stop()
	t.Logf("ready after %v, peak RssAnon %d MiB", took, peak>>20)
	if took > timeMax || peak > rssMax {
		t.Errorf("want at most %v and %d MiB", timeMax, rssMax>>20)
	}
	slave.ExpectNext("T9999", 1)
	s := slave.Stats()
	if s.Topics < snapshotTopics || s.OffsetPairs < snapshotTopics*snapshotGroups || s.Timers.Pending != snapshotTimers {
		t.Errorf("%d topics, %d pairs of group and topic, %d timers", s.Topics, s.OffsetPairs, s.Timers.Pending)
	}
}
