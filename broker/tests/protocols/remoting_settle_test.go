package protocols

import (
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestSendBacksOverAQuotaAreStored(t *testing.T) {
	t.Parallel()
	const count = 3
	b := Start(t, WithACL())
	c := b.AddUser("u", "Allow * Pub,Sub")
	b.Admin.SetQuota(Rates{Subject: "User:u", ProduceBytes: PerSecond(1)})
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x"))) // uses the quota of minutes
	c.Drain("T", 0, 0, 1)
	for range count {
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, -1), "")
	}
	b.Stored("%DLQ%G", count)
	ExpectBusy(t, c.Pull(PullAs("G", "T")), "sends failed messages back for retries faster")
}

func TestReadOnlyBrokerStoresTheSendBacksOfTheGoClient(t *testing.T) {
	t.Parallel()
	b := Start(t, With("brokerPermission=4"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x")))
	c.SendBackAsGo("G", at)
	c.ExpectCode(wire.ResponseSuccess)
	if b.Store.Queue(message.ScheduleTopic, 0).Next() != 1 {
		t.Error("the retry is not stored")
	}
}

// A consumer that lives through the power cut commits past the message afterwards.
func TestSyncFlushSyncsASendBackBeforeItsResponse(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		b := Start(t, OnDiskAt(disk, "store"), With("flushDiskType=SYNC_FLUSH"))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x")))
		disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Wait: func() { time.Sleep(200 * time.Millisecond) }})
		c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 10), "")
		afterCut := disk.PowerCut(nil)
		b.Shutdown()
		b = Start(t, OnDiskAt(afterCut, "store"))
		if retries := b.Store.Queue(message.ScheduleTopic, 9).Next(); retries != 1 {
			t.Errorf("%d retries after the power cut", retries)
		}
	})
}

// The Go client takes any response for a success, and would move past the message.
func TestGoClientGetsNoResponseToASendBackWhoseSyncTimesOut(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		b := Start(t, OnDiskAt(disk, "store"), With("syncFlushTimeout=10"))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x")))
		c.SendBackAsGo("G", at)
		c.ExpectCode(wire.ResponseSuccess)
		disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
		c.SendBackAsGo("G", at)
		time.Sleep(time.Second)
		testutil.Equal(t, "the response is withheld", c.IsResponseWithheld(), true)
	})
}
