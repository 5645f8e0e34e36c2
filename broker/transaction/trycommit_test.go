package transaction

import (
	"errors"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func anyTopic([]byte) bool { return true }

func commitHeader(at location) *wire.EndTransactionRequestHeader {
	return &wire.EndTransactionRequestHeader{ProducerGroup: "p", TranStateTableOffset: int64(at.offset),
		CommitLogOffset: int64(at.phy), CommitOrRollback: commit}
}

func TestTryCommitCommitsOnce(t *testing.T) {
	b := newFixture(t, defaults())
	at := b.half("p", "a")
	testutil.Equal(t, "first attempt", b.TryCommit(commitHeader(at), anyTopic, new(Scratch)), true)
	testutil.Equal(t, "second attempt", b.TryCommit(commitHeader(at), anyTopic, new(Scratch)), false)
	b.mustEnd(at, commit)
	testutil.Equal(t, "messages", len(b.read("T", 1)), 1)
}

func TestTryCommitLeavesOtherCasesToEnd(t *testing.T) {
	type header = wire.EndTransactionRequestHeader
	for name, change := range map[string]func(*fixture, *header){
		"rollback":           func(_ *fixture, h *header) { h.CommitOrRollback = rollback },
		"other group":        func(_ *fixture, h *header) { h.ProducerGroup = "q" },
		"other id":           func(_ *fixture, h *header) { h.MsgID = "other" },
		"other log offset":   func(_ *fixture, h *header) { h.CommitLogOffset++ },
		"other queue offset": func(_ *fixture, h *header) { h.TranStateTableOffset = -1 },
		"not in memory":      func(b *fixture, _ *header) { b.restart(true) },
		"deleted topic":      func(b *fixture, _ *header) { testutil.Must(b.t, b.store.DeleteTopic("T")) },
		"failed append":      func(b *fixture, _ *header) { b.store.SetDispatchError(errors.New("stopped")) },
		"own immunity": func(b *fixture, h *header) {
			*h = *commitHeader(b.half("p", "b", message.PropertyCheckImmunitySeconds, "1"))
		},
		"busy ledger": func(b *fixture, _ *header) {
			b.ledger.mu.Lock()
			b.t.Cleanup(b.ledger.mu.Unlock)
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, defaults())
			h := commitHeader(b.half("p", "a"))
			change(b, h)
			end := b.store.Wrote()
			testutil.Equal(t, "committed", b.TryCommit(h, anyTopic, new(Scratch)), false)
			testutil.Equal(t, "end of the log", b.store.Wrote(), end)
		})
	}
}

// Until the op entry is written, the committed message is the only record of the decision.
func TestTryCommitRetainsItsMessageWhileTheOpEntryIsUnwritten(t *testing.T) {
	b := newFixture(t, defaults())
	at := b.half("p", "a")
	committedAt := b.store.Wrote()
	testutil.Equal(t, "committed", b.TryCommit(commitHeader(at), anyTopic, new(Scratch)), true)
	b.syncErr = errors.New("the sync fails")
	retainedFrom, _ := b.flushOpsOrRetain()
	testutil.Equal(t, "start of the retained log", retainedFrom, committedAt)
}
