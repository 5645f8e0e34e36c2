package broker

import (
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// skewedMachine is the disk of a machine whose clock is ahead.
type skewedMachine struct {
	sysio.FS
	ahead time.Duration
}

// clockOf returns the clock of the machine with a disk, or nil for the system's.
func clockOf(disk sysio.FS) func() message.Millis {
	if m, ok := disk.(skewedMachine); ok {
		return func() message.Millis { return now() + message.Millis(m.ahead.Milliseconds()) }
	}
	return nil
}

func TestHandoversDoNotDependOnTheClocks(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		t.Run(skew.String(), func(t *testing.T) {
			t.Parallel()
			const small = "mappedFileSizeCommitLog=16777216"
			settings := []string{small, "mappedFileSizeConsumeQueue=60000", "transactionTimeOut=600000", "transactionCheckInterval=100"}
			a := Start(t, AsReplica(), With(settings...))
			b := Start(t, AsReplica(), OnDisk(skewedMachine{faultfs.New(), skew}), With(settings...))
			a.promote(1, 1)
			b.catchUp(2, a, 1, 1)
			a.awaitMember()
			a.admin.setWindow("T", "600")
			a.admin.createParent()
			a.admin.sendLite("a1")
			send := func(via *testBroker) { via.admin.mustSend(sendHeader("T", 0, "UNIQ_KEY\x01once\x02"), []byte("m")) }
			send(a)
			transactional{a.admin}.begin("T", 0, "open", "")
			pop := popHeader("G", "T", 0)
			pop.InvisibleTime = 600_000
			a.admin.expectPop(pop, "m")

			expectUnchanged := func(master *testBroker) {
				t.Helper()
				testutil.Eventually(t, "the rebuild", master.idempotence.Ready)
				producer := transactional{dial(t, master.addr, wire.EncodingJSON)}
				producer.join()
				send(master)
				if end := master.store.LookupQueue([]byte("T"), 0).Max(); end != 1 || master.idempotence.Stats().Duplicates != 1 {
					t.Errorf("the retry was not recognized: %d messages", end)
				}
				if err := master.lite.Expire(master.store.Now()); err != nil || master.light.RangeOf("%LMQ%$P$a").End != 1 {
					t.Errorf("the lite topic has expired: %v", err)
				}
				if cmd, err := producer.ReadCommand(300 * time.Millisecond); err == nil {
					t.Errorf("the producer got request %d for a young transaction", cmd.Code)
				}
				if cmd := master.admin.call(wire.RequestPopMessage, pop, nil); cmd.Code == 0 {
					t.Error("the invisible message is delivered again")
				}
			}
			a.handOver(1, b, 2)
			expectUnchanged(b)
			b.handOver(2, a, 1) // which has reopened its store, and knows its own clock only from b
			expectUnchanged(a)
		})
	}
}
