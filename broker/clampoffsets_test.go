package broker_test

import (
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// With ASYNC_FLUSH, a power cut loses consumed messages, including a whole queue. The group's
// offsets are moved back so that it gets the next message.
func TestNoOffsetIsAheadOfItsQueueAfterAPowerCut(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "/s"), With(AsyncFlush, SmallFiles),
		With("flushIntervalCommitLog=3600000", "flushCommitLogThoroughInterval=3600000"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("Cut", 2)
	b.Parts().State.Stop() // saving a file would sync the messages too
	send := func(queue int32, n int) {
		for range n {
			c.MustSend(SendHeader("Cut", queue, ""), make([]byte, 2000))
		}
	}
	send(0, 5)
	if _, err := b.Store.CommitLog().Sync(b.Store.Wrote()); err != nil {
		t.Fatal(err)
	}
	send(0, 5)
	send(1, 3)
	ends := map[message.QueueID]message.QueueOffset{0: 10, 1: 3}
	b.Parts().Groups.LookupOrCreate(account.None, "g")
	for id, end := range ends {
		c.Drain("Cut", int32(id), 0, int(end))
		b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Cut"), id, end)
		b.Parts().Offsets.Commit(account.None, []byte("g"), []byte("Unknown"), id, end)
	}

	lost := 0
	for seed, disk := range powerCutsThatKeepOffsets(t, b, fsys) {
		dead := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
		c := Dial(t, dead.Addr, wire.EncodingBinary)
		for id, end := range ends {
			// Not Next: if the last record is corrupt, the next message follows a gap that pulls
			// skip.
			at := dead.Store.Queue("Cut", id).Max()
			c.MustSend(SendHeader("Cut", int32(id), ""), []byte("next"))
			got, known := dead.Parts().Offsets.Query([]byte("g"), []byte("Cut"), id)
			if !known || got != at {
				t.Errorf("seed %d: queue %d ends at %d, the group is at %d, known %v", seed, id, at, got, known)
			}
			if at < end {
				lost++
				if !strings.Contains(dead.Log.String(), "consumer offset is past the end of the queue") {
					t.Errorf("seed %d: the correction was not logged", seed)
				}
			}
			if got, _ := dead.Parts().Offsets.Query([]byte("g"), []byte("Unknown"), id); got != end {
				t.Errorf("seed %d: the offset of an unknown topic changed to %d", seed, got)
			}
		}
		dead.Shutdown()
	}
	if lost == 0 {
		t.Error("no seed lost a message: nothing was tested")
	}
}

// powerCutsThatKeepOffsets returns disks that have the present offsets, but only a part of the
// unsynced log. Apache RocketMQ leaves such disks. We sync the log before we save the offsets, so
// the file is copied in afterwards.
func powerCutsThatKeepOffsets(t *testing.T, b *Broker, fsys *faultfs.FS) []*faultfs.FS {
	t.Helper()
	var disks []*faultfs.FS
	for seed := range uint64(4) {
		disks = append(disks, fsys.PowerCut(NewRand(seed)))
	}

	if err := b.Parts().Offsets.Persist(); err != nil {
		t.Fatal(err)
	}
	const path = configPath + "consumerOffset.json"
	saved, err := sysio.ReadFile(fsys, path)
	if err != nil {
		t.Fatal(err)
	}
	for _, disk := range disks {
		overwrite(t, disk, path, saved)
	}
	return disks
}

// A cleaned queue begins at 0 again, which a group that is offline cannot notice.
func TestCleaningAQueueRewindsItsGroups(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDiskAt(faultfs.New(), "/s"), With(Expiring...))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.Put("Idle", "k=a")
	b.Expire(t, c)
	c.Put("Busy", "k=a")
	testutil.Eventually(t, "the trimming", func() bool { return b.Store.Queue("Idle", 0).Min() == 1 })
	b.Parts().Offsets.Set("g", "Idle", 0, 1)
	b.Parts().Offsets.Set("g", "Busy", 0, 1)
	c.ExpectReply(0, wire.RequestCleanExpiredConsumeQueue, nil, "")
	if idle, busy := b.Parts().Offsets.Of("g", "Idle"), b.Parts().Offsets.Of("g", "Busy"); len(idle) != 1 || idle[0] != 0 || busy[0] != 1 {
		t.Errorf("the group is at %v and %v", idle, busy)
	}
}
