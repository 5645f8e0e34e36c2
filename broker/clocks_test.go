package broker_test

import (
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestHandoversDoNotDependOnTheClocks(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		t.Run(skew.String(), func(t *testing.T) {
			t.Parallel()
			const small = "mappedFileSizeCommitLog=16777216"
			settings := []string{small, "mappedFileSizeConsumeQueue=60000", "transactionTimeOut=600000", "transactionCheckInterval=100"}
			a := Start(t, AsReplica(), With(settings...))
			b := Start(t, AsReplica(), OnDisk(SkewedMachine{FS: faultfs.New(), Ahead: skew}), With(settings...))
			a.Promote(1, 1)
			b.CatchUp(2, a, 1, 1)
			a.AwaitMember()
			a.Admin.SetWindow("T", "600")
			a.Admin.CreateParent()
			a.Admin.SendLite("a1")
			send := func(via *Broker) { via.Admin.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01once\x02"), []byte("m")) }
			send(a)
			Transactional{Client: a.Admin}.Begin("T", 0, "open", "")
			a.Settle()
			pop := PopHeader("G", "T", 0)
			pop.InvisibleTime = 600_000
			a.Admin.ExpectPop(pop, "m")

			expectUnchanged := func(master *Broker) {
				t.Helper()
				testutil.Eventually(t, "the rebuild", master.Parts().Idempotence.Ready)
				producer := Transactional{Client: Dial(t, master.Addr, wire.EncodingJSON)}
				producer.Join()
				send(master)
				if end := master.Store.LookupQueue([]byte("T"), 0).Max(); end != 1 || master.Parts().Idempotence.Stats().Duplicates != 1 {
					t.Errorf("the retry was not recognized: %d messages", end)
				}
				if err := master.Parts().Lite.Expire(master.Store.Now()); err != nil || master.Parts().Light.RangeOf("%LMQ%$P$a").End != 1 {
					t.Errorf("the lite topic has expired: %v", err)
				}
				if cmd, err := producer.ReadCommand(300 * time.Millisecond); err == nil {
					t.Errorf("the producer got request %d for a young transaction", cmd.Code)
				}
				if cmd := master.Admin.Call(wire.RequestPopMessage, pop, nil); cmd.Code == 0 {
					t.Error("the invisible message is delivered again")
				}
			}
			a.HandOver(1, b, 2)
			expectUnchanged(b)
			b.HandOver(2, a, 1) // which has reopened its store, and knows its own clock only from b
			expectUnchanged(a)
		})
	}
}
