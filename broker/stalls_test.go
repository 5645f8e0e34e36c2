package broker_test

import (
	"slices"
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// unusualWait is far longer than any wait on a busy test machine. See also
// tests/protocols/latency_test.go.
const unusualWait = 1500 * time.Millisecond

func awaitStall(b *Broker, cause stalls.Cause) {
	b.T.Helper()
	isTheStall := func(s stalls.Stall) bool { return s.Cause == cause && s.Length >= unusualWait }
	testutil.Eventually(b.T, "a long stall with the cause "+string(cause), func() bool {
		return slices.ContainsFunc(b.Stalls().Recent, isTheStall)
	})
}

// The test plays the slave. The master's own sync is quick, so it must not get the blame.
func TestAnUnusualWaitForASlaveIsAStall(t *testing.T) {
	t.Parallel()
	b, c := Start(t, With("flushDiskType=SYNC_FLUSH", "slaveTimeout=60000", "syncFlushTimeout=60000")).ConnectWithTopic()
	for range 20 {
		c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	}
	gate := b.Parts().Engine.Gate()
	gate.RequireSlaves()
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, c.Next(), 0, SendHeader("T", 0, ""), []byte("x")))
	testutil.Eventually(t, "a send at the gate", func() bool { return b.Stats().WaitingForSync > 0 })
	time.Sleep(unusualWait)
	gate.SlavesAcked(store.Unlimited)
	c.ExpectCode(wire.ResponseSuccess)
	awaitStall(b, stalls.Replica)
}

// No send waits and no loop is held up, but the message becomes visible late.
func TestALateDeliveryWithoutAKnownCauseIsAStall(t *testing.T) {
	t.Parallel()
	b, c := Start(t, With(AsyncFlush)).ConnectWithTopic()
	consumer, gate := b.Connect(), b.Parts().Engine.Gate()
	const usual = 20
	for offset := range int64(usual + 1) {
		consumer.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, HeldPullHeader("T", 0, offset, "*")))
		testutil.Eventually(t, "a held pull", func() bool { return b.Stats().Held == 1 })
		if offset == usual {
			gate.HoldConfirmed()
		}
		c.MustSend(SendHeader("T", 0, ""), []byte("x"))
		if offset == usual {
			time.Sleep(unusualWait)
			gate.Confirm(b.Store.Wrote())
		}
		consumer.ExpectCode(wire.ResponseSuccess)
	}
	awaitStall(b, stalls.Unknown)
}

func TestStallsGiveTheTimeOfASync(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const atStart, later = time.Millisecond, 8 * time.Millisecond
		disk := faultfs.New()
		b, c := Start(t, OnDisk(disk), WithOptions(broker.Options{SyncTime: atStart})).ConnectWithTopic()
		testutil.Equal(t, "the time before many syncs", b.Stalls().SyncTime, atStart)

		disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Wait: func() { time.Sleep(later) }})
		for range 100 {
			c.MustSend(SendHeader("T", 0, ""), []byte("x"))
		}
		testutil.Equal(t, "the time after many syncs", b.Stalls().SyncTime.Round(time.Millisecond), later)
	})
}
