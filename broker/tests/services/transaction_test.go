package services

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Every outcome of a transaction, in both flush modes. The half message is invisible until the
// commit, which preserves its content.
func TestTransactionsEndToEnd(t *testing.T) {
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%s %v", mode, enc), func(t *testing.T) {
				// In real time, a stall before the end of a transaction would add a check.
				InVirtualTime(t, func(t *testing.T) { testTransactionOutcomes(t, mode, enc) })
			})
		}
	}
}

func testTransactionOutcomes(t *testing.T, mode string, enc wire.Encoding) {
	b := Start(t, With(mode, SmallFiles), With(QuickChecks...))
	c := Transactional{Client: Dial(t, b.Addr, enc)}
	c.CreateTopic("Tx", 4)
	c.Join()
	Dial(t, b.Addr, enc).MustSend(SendHeader("Tx", 0, ""), []byte("first of the log"))
	c.End(c.Begin("Tx", 2, "commit", "TAGS\x01a\x02KEYS\x01k\x02CLUSTER\x01lie\x02REAL_TOPIC\x01lie\x02"),
		message.SysFlagTransactionCommit)
	c.End(c.Begin("Tx", 2, "rollback", ""), message.SysFlagTransactionRollback)
	c.End(c.Begin("Tx", 2, "unknown", ""), 0)
	if got := fmt.Sprint(Dial(t, b.Addr, enc).Drain("Tx", 2, 0, 1)); got != "[commit]" {
		t.Errorf("visible: %s", got)
	}
	asked := 0
	c.RespondToChecks(2, func(body string) int32 {
		if body != "unknown" {
			t.Errorf("%s is checked", body)
		}
		if asked++; asked == 1 {
			return 0
		}
		return message.SysFlagTransactionCommit
	})
	d := Dial(t, b.Addr, enc)
	if got := fmt.Sprint(d.Drain("Tx", 2, 1, 1)); got != "[unknown]" {
		t.Errorf("visible: %s", got)
	}
	v := Records(t, d.Pull(PullHeader("Tx", 2, 0, "a")).Body)[0]
	want := "MSG_REGION=DefaultRegion|UNIQ_KEY=KEYcommit|CLUSTER=DefaultCluster|PGROUP=PG|" +
		"__transactionId__=KEYcommit|TAGS=a|TRAN_MSG=true|KEYS=k|TRACE_ON=true|"
	if got := strings.NewReplacer("\x01", "=", "\x02", "|").Replace(string(v.Properties)); got != want ||
		v.SysFlag != message.SysFlagTransactionCommit || v.PreparedTransactionOffset == 0 {
		t.Errorf("committed: sysFlag %d, half at %d\n%s instead of\n%s", v.SysFlag, v.PreparedTransactionOffset, got, want)
	}
	testutil.Eventually(t, "the counters, which are updated after their events", func() bool {
		s := b.Stats().Transactions
		return s.Commits >= 2 && s.Checks >= 2
	})
	if s := b.Stats().Transactions; s.Commits != 2 || s.Rollbacks != 1 || s.Unknown != 2 || s.Checks != 2 {
		t.Errorf("%+v", s)
	}
	if cmd := d.Call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{CommitLogOffset: 1,
		CommitOrRollback: 8, MsgID: "x"}, nil); cmd.Code != 1 || len(cmd.Remark) == 0 {
		t.Errorf("unknown transaction: %d %s", cmd.Code, cmd.Remark)
	}
	cmd := d.Call(wire.RequestEndTransaction,
		&wire.EndTransactionRequestHeader{CommitLogOffset: 1, CommitOrRollback: 5, MsgID: "x"}, nil)
	if cmd.Code != 1 || !strings.Contains(string(cmd.Remark), "commitOrRollback") {
		t.Errorf("invalid state: %d %s", cmd.Code, cmd.Remark)
	}
}

// Half messages that Apache would lose or store as ordinary ones are rejected. As in Apache, a
// delayed retry is not a half message.
func TestInvalidHalfMessagesAreRejected(t *testing.T) {
	b := Start(t, With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("Tx", 1)
	for _, more := range []string{"DELAY\x011\x02", "TIMER_DELAY_SEC\x0110\x02"} {
		if cmd := c.Send(SendHeader("Tx", 0, "TRAN_MSG\x01TRUE\x02"+more),
			[]byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
			t.Errorf("%q: code %d", more, cmd.Code)
		}
	}
	b.Shutdown()
	b = Start(t, OnDiskAt(faultfs.New(), "store2"), With(SmallFiles, "rejectTransactionMessage=true"))
	c = Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("Tx", 1)
	if cmd := c.Send(SendHeader("Tx", 0, "TRAN_MSG\x01true\x02"), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseNoPermission {
		t.Errorf("forbidden: code %d", cmd.Code)
	}
}

// An acknowledged half message is checked after a restart, clean or not.
func TestTransactionsSurviveRestarts(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles), With(QuickChecks...))
		c := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
		c.CreateTopic("Tx", 1)
		var last *wire.EndTransactionRequestHeader
		for i := range 100 {
			last = c.Begin("Tx", 0, fmt.Sprint(i), "")
		}
		c.End(last, message.SysFlagTransactionCommit)
		testutil.Eventually(t, "a commit", func() bool { return b.Stats().Transactions.Commits > 0 })
		if !b.Shutdown() {
			t.Fatal("the stop was not clean")
		}
		b = Start(t, OnDiskAt(fsys, "store"), With(SmallFiles), With(QuickChecks...))
		c = Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
		c.Join()
		c.RespondToChecks(99, func(body string) int32 {
			if len(body)%2 == 0 {
				return message.SysFlagTransactionCommit
			}
			return message.SysFlagTransactionRollback
		})
		got := map[string]int{}
		for _, body := range Dial(t, b.Addr, wire.EncodingBinary).Drain("Tx", 0, 0, 1+89) {
			got[body]++
		}
		if len(got) != 90 || got["99"] != 1 {
			t.Errorf("%d different messages", len(got))
		}
	})
}

// A half message is not checked during its immunity, then checked the configured
// number of times, then moved to the discard topic with its properties. After a resume it is
// checked again and can commit.
func TestDiscardedTransactionsCanBeResumed(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		const halves, checks = 3, 3
		b := Start(t, InDir(t.TempDir()), With(SmallFiles, "transactionCheckMax=3"), With(QuickChecks...))
		c := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
		c.CreateTopic("Tx", 2)
		c.Join()
		began := time.Now()
		for i := range halves {
			c.Begin("Tx", 1, fmt.Sprint(i), "CHECK_IMMUNITY_TIME_IN_SECONDS\x011\x02")
		}
		asked := map[string]int{}
		c.RespondToChecks(halves*checks, func(body string) int32 {
			if age := time.Since(began); age < time.Second {
				t.Errorf("%s is checked after %v", body, age)
			}
			asked[body]++
			return 0
		})
		if want := map[string]int{"0": checks, "1": checks, "2": checks}; !maps.Equal(asked, want) {
			t.Errorf("checks: %v", asked)
		}
		testutil.Eventually(t, "the discard", func() bool { return b.Stats().Transactions.Discarded == halves })
		d := Dial(t, b.Addr, wire.EncodingBinary)
		d.Drain("TRANS_CHECK_MAX_TIME_TOPIC", 0, 0, halves)
		gone := Records(t, d.Pull(PullHeader("TRANS_CHECK_MAX_TIME_TOPIC", 0, 0, "*")).Body)
		for i := range gone {
			for key, want := range map[string]string{"REAL_TOPIC": "Tx", "TRANSACTION_CHECK_TIMES": "3"} {
				if got, _ := message.GetProperty(gone[i].Properties, key); string(got) != want {
					t.Errorf("half %d: %s=%q", i, key, got)
				}
			}
		}
		if n := b.Stats().Transactions.Checks; len(gone) != halves || n != halves*checks {
			t.Fatalf("%d half messages discarded, %d checks sent", len(gone), n)
		}
		id := string(message.AppendOffsetMsgID(nil, gone[1].StoreHost, gone[1].PhyOffset))
		if cmd := d.Call(wire.RequestResumeCheckHalfMessage, &wire.ResumeCheckHalfMessageRequestHeader{MsgID: id}, nil); cmd.Code != 0 {
			t.Fatalf("resume: %d %s", cmd.Code, cmd.Remark)
		}
		c.RespondToChecks(1, func(string) int32 { return message.SysFlagTransactionCommit })
		if got := fmt.Sprint(d.Drain("Tx", 1, 0, 1)); got != fmt.Sprintf("[%s]", gone[1].Body) {
			t.Errorf("visible: %s", got)
		}
	})
}

// The event loop commits by itself, but neither for a stranger nor ahead of an earlier rollback.
func TestOnewayCommitRespectsAccessAndOrder(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithACL())
		owner := Transactional{Client: b.AddUser("owner", "Allow Topic:T Pub")}
		stranger := Transactional{Client: b.AddUser("stranger", "Allow Topic:Other Pub")}
		stolen, undone, last := owner.Begin("T", 0, "stolen", ""), owner.Begin("T", 0, "undone", ""), owner.Begin("T", 0, "last", "")
		time.Sleep(time.Millisecond) // for dispatch
		stranger.End(stolen, message.SysFlagTransactionCommit)
		owner.End(undone, message.SysFlagTransactionRollback)
		owner.End(undone, message.SysFlagTransactionCommit)
		time.Sleep(time.Millisecond)
		owner.End(last, message.SysFlagTransactionCommit)
		testutil.Equal(t, "delivered", fmt.Sprint(b.Admin.Drain("T", 0, 0, 1)), "[last]")
	})
}

// With WAIT=false the producer learns the offset of its half message before the sync. If the broker
// rejected the commit for that reason, the message would come only after the next check.
func TestACommitThatOvertakesTheSyncOfItsHalfMessageTakesEffect(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		b := Start(t, OnDisk(disk))
		c := Transactional{Client: Dial(t, b.Addr, wire.EncodingJSON)}
		c.CreateTopic("Tx", 1)
		disk.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Wait: func() { time.Sleep(200 * time.Millisecond) }})

		half := c.Begin("Tx", 0, "commit", "WAIT\x01false\x02")
		testutil.Equal(t, "the half message is synced", int64(b.Store.Flushed()) > half.CommitLogOffset, false)
		c.End(half, message.SysFlagTransactionCommit)
		time.Sleep(time.Second)
		testutil.Equal(t, "the committed messages", b.Store.Queue("Tx", 0).Max(), 1)
	})
}
