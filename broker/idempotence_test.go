package broker

import (
	"fmt"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func (c *testClient) setWindow(topic, seconds string) (accepted bool) {
	return c.call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: 1, WriteQueueNums: 1, TopicFilterType: "SINGLE_TAG",
		Attributes: new("+idempotence.window=" + seconds)}, nil).Code == 0
}

func (c transactional) expectEnd(h *wire.EndTransactionRequestHeader, state int32, want wire.ResponseCode) {
	c.t.Helper()
	h.CommitOrRollback = state
	if cmd := c.call(wire.RequestEndTransaction, h, nil); wire.ResponseCode(cmd.Code) != want {
		c.t.Fatalf("the end of %s got code %d, want %d: %s", h.MsgID, cmd.Code, want, cmd.Remark)
	}
}

func TestIdempotenceWindowIsValidated(t *testing.T) {
	c := dial(t, Start(t, With(smallFiles)).addr, wire.EncodingJSON)
	if !c.setWindow("T", "3600") || !c.setWindow("T", "0") {
		t.Error("a valid window was rejected")
	}
	for _, bad := range [][2]string{{"T", "3601"}, {"T", "-1"}, {"T", "1m"}, {"%RETRY%g", "1"}, {"%DLQ%g", "1"}} {
		if c.setWindow(bad[0], bad[1]) {
			t.Errorf("%v was accepted", bad)
		}
	}
}

// Whatever has become of the first attempt, the commit of the second leaves exactly one message.
func TestRepeatedHalfMessages(t *testing.T) {
	const commit, rollback = message.SysFlagTransactionCommit, message.SysFlagTransactionRollback
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			disk := faultfs.New()
			b := Start(t, OnDiskAt(disk, "store"), With(smallFiles, "transactionTimeOut=600000"))
			c := transactional{dial(t, b.addr, wire.EncodingBinary)}
			c.setWindow("Tx", "600")
			c.expectEnd(c.begin("Tx", 0, "committed", ""), commit, wire.ResponseSuccess)
			c.expectEnd(c.begin("Tx", 0, "rolled-back", ""), rollback, wire.ResponseSuccess)
			c.begin("Tx", 0, "open", "")
			overtaken := c.begin("Tx", 0, "overtaken", "")
			if restart {
				b.stop()
				b = Start(t, OnDiskAt(disk, "store"), With(smallFiles, "transactionTimeOut=600000"))
				testutil.Eventually(t, "the end of the rebuild", b.idempotence.Ready)
				c = transactional{dial(t, b.addr, wire.EncodingBinary)}
			}

			for _, body := range []string{"committed", "rolled-back", "open", "overtaken"} {
				h := c.begin("Tx", 0, body, "")
				if body == "overtaken" {
					c.expectEnd(overtaken, rollback, wire.ResponseServiceNotAvailable)
				}
				c.end(h, commit)
			}
			got := fmt.Sprint(c.drain("Tx", 0, 0, 4))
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
			b := Start(t, OnDiskAt(disk, "store"), With(smallFiles, "transactionTimeOut=10", "transactionCheckInterval=100",
				"transactionCheckMax=1"))
			c := transactional{dial(t, b.addr, wire.EncodingBinary)}
			c.setWindow("Tx", "600")
			verdicts := map[string]int32{"rolled-back": message.SysFlagTransactionRollback, "discarded": 0}
			checked := transactional{dial(t, b.addr, wire.EncodingBinary)}
			checked.join()
			for body := range verdicts {
				c.begin("Tx", 0, body, "")
			}
			checked.respondToChecks(2, func(body string) int32 { return verdicts[body] })
			testutil.Eventually(t, "the end of both", func() bool {
				return b.Stats().Transactions.Rollbacks == 1 && b.Stats().Transactions.Discarded > 0 && b.Stats().Transactions.Pending == 0
			})
			if restart {
				b.stop()
				b = Start(t, OnDiskAt(disk, "store"), With(smallFiles))
				testutil.Eventually(t, "the end of the rebuild", b.idempotence.Ready)
				c = transactional{dial(t, b.addr, wire.EncodingBinary)}
			}
			for body := range verdicts {
				c.begin("Tx", 0, body, "")
			}
			if stats := b.Stats().Idempotence; stats.Duplicates != 0 || stats.Entries != 4 {
				t.Errorf("%+v", stats)
			}
		})
	}
}
