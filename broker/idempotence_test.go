package broker_test

import (
	"fmt"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func expectEnd(c Transactional, h *wire.EndTransactionRequestHeader, state int32, want wire.ResponseCode) {
	c.T.Helper()
	h.CommitOrRollback = state
	if cmd := c.Call(wire.RequestEndTransaction, h, nil); wire.ResponseCode(cmd.Code) != want {
		c.T.Fatalf("the end of %s got code %d, want %d: %s", h.MsgID, cmd.Code, want, cmd.Remark)
	}
}

// Whatever has become of the first attempt, the commit of the second leaves exactly one message.
func TestRepeatedHalfMessages(t *testing.T) {
	const commit, rollback = message.SysFlagTransactionCommit, message.SysFlagTransactionRollback
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			disk := faultfs.New()
			b := Start(t, OnDiskAt(disk, "store"), With(SmallFiles, "transactionTimeOut=600000"))
			c := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
			c.SetWindow("Tx", "600")
			expectEnd(c, c.Begin("Tx", 0, "committed", ""), commit, wire.ResponseSuccess)
			expectEnd(c, c.Begin("Tx", 0, "rolled-back", ""), rollback, wire.ResponseSuccess)
			c.Begin("Tx", 0, "open", "")
			overtaken := c.Begin("Tx", 0, "overtaken", "")
			if restart {
				b.Shutdown()
				b = Start(t, OnDiskAt(disk, "store"), With(SmallFiles, "transactionTimeOut=600000"))
				testutil.Eventually(t, "the end of the rebuild", b.Parts().Idempotence.Ready)
				c = Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
			}

			for _, body := range []string{"committed", "rolled-back", "open", "overtaken"} {
				h := c.Begin("Tx", 0, body, "")
				if body == "overtaken" {
					expectEnd(c, overtaken, rollback, wire.ResponseServiceNotAvailable)
				}
				c.End(h, commit)
			}
			got := fmt.Sprint(c.Drain("Tx", 0, 0, 4))
			if stats := b.Stats().Idempotence; got != "[committed rolled-back open overtaken]" || stats.Duplicates != 3 {
				t.Errorf("%s, %+v", got, stats)
			}
		})
	}
}

// Both of these end through a copy, whose offset the first attempt has not got.
func TestHalfMessagesThatACheckHasEndedAreStoredAgain(t *testing.T) {
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			disk := faultfs.New()
			b := Start(t, OnDiskAt(disk, "store"), With(SmallFiles, "transactionTimeOut=10", "transactionCheckInterval=100",
				"transactionCheckMax=1"))
			c := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
			c.SetWindow("Tx", "600")
			verdicts := map[string]int32{"rolled-back": message.SysFlagTransactionRollback, "discarded": 0}
			checked := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
			checked.Join()
			for body := range verdicts {
				c.Begin("Tx", 0, body, "")
			}
			checked.RespondToChecks(2, func(body string) int32 { return verdicts[body] })
			testutil.Eventually(t, "the end of both", func() bool {
				return b.Stats().Transactions.Rollbacks == 1 && b.Stats().Transactions.Discarded > 0 && b.Stats().Transactions.Pending == 0
			})
			if restart {
				b.Shutdown()
				b = Start(t, OnDiskAt(disk, "store"), With(SmallFiles))
				testutil.Eventually(t, "the end of the rebuild", b.Parts().Idempotence.Ready)
				c = Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
			}
			for body := range verdicts {
				c.Begin("Tx", 0, body, "")
			}
			if stats := b.Stats().Idempotence; stats.Duplicates != 0 || stats.Entries != 4 {
				t.Errorf("%+v", stats)
			}
		})
	}
}
