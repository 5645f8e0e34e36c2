package transaction

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func (b *fixture) halfCount() int { return len(b.read(string(halfTopic), 0)) }

func TestChecksThatReachNoProducerDoNotCount(t *testing.T) {
	for name, c := range map[string]struct {
		online, copies int
	}{"no producer": {0, 0}, "a dead connection": {1, 1}} {
		t.Run(name, func(t *testing.T) {
			s := defaults()
			s.CheckMax = 3
			b := newFixture(t, s)
			var lines bytes.Buffer
			b.o.Logger = slog.New(slog.NewTextHandler(&lines, nil))
			b.online["p"] = c.online
			b.dead[1] = true
			b.half("p", "x")
			b.rounds(10)
			if n := strings.Count(lines.String(), "no producer can be asked"); n != 1 || b.halfCount() != 1+c.copies {
				t.Errorf("%d warnings, %d half messages", n, b.halfCount())
			}

			b.online["p"] = 2
			if n := len(b.rounds(10)); n != 3 || b.Stats().Discarded != 1 {
				t.Errorf("%d checks, %+v", n, b.Stats())
			}
		})
	}
}

func TestWaitForAProducerIsBounded(t *testing.T) {
	b := newFixture(t, defaults())
	b.half("p", "checked once")
	b.rounds(1)
	b.half("p", "never checked")
	b.online["p"] = 0
	b.clock += b.settings.ReservedTime
	b.rounds(1)
	if got := b.bodies(string(discardTopic), 0); got != "[checked once never checked]" {
		t.Errorf("discarded: %s", got)
	}
}

// Apache RocketMQ checks every half message after the progress that has no op entry.
func TestOnlyOpenTransactionsLackAnOpEntry(t *testing.T) {
	s := defaults()
	s.CheckMax = 2
	b := newFixture(t, s)
	immune := b.half("p", "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS", "999999")
	b.half("p", "discarded")
	b.rounds(10)
	if b.halfCount() != 2+1 || b.Stats().Pending != 1 {
		t.Errorf("%d half messages, %+v", b.halfCount(), b.Stats())
	}
	b.restart(true)
	var ops []byte
	for _, v := range b.read(string(opTopic), 0) {
		ops = append(ops, v.Body...)
	}
	if half, op := b.progressed(); half != 0 || op != 0 || string(ops) != "1,2," {
		t.Errorf("progress %d and %d, op entries %s", half, op, ops)
	}
	b.mustEnd(immune, commit)
	checks := b.rounds(1)
	if half, _ := b.progressed(); half != 3 || b.bodies("T", 1) != "[immune]" || len(checks) != 0 {
		t.Errorf("progress %d, visible %s", half, b.bodies("T", 1))
	}
}

func TestWaitingTransactionIsCarriedOnceItIsFarBehind(t *testing.T) {
	b := newFixture(t, defaults())
	b.carryAfterMin = 1
	immune := b.half("p", "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS", "999999")
	b.rounds(5)
	b.mustEnd(b.half("p", strings.Repeat("x", 10_000)), rollback)
	checks := b.rounds(5)
	if half, _ := b.progressed(); half != 2 || b.halfCount() != 3 || len(checks) != 0 {
		t.Errorf("progress %d, %d half messages", half, b.halfCount())
	}
	b.restart(false)
	b.mustEnd(immune, commit)
	if got := b.bodies("T", 1); got != "[immune]" {
		t.Errorf("visible: %s", got)
	}
}

func TestTransactionEndsDirectlyWhileOthersFillTheLedger(t *testing.T) {
	b := newFixture(t, defaults())
	for i := range copiesMax {
		b.ledger.copied(identity{byte(i), byte(i >> 8), byte(i >> 16)}, noOffset)
	}
	at := b.half("p", "x")
	checks := b.rounds(3)
	b.mustEnd(at, commit)
	if len(checks) != 3 || b.bodies("T", 1) != "[x]" {
		t.Errorf("%d checks, visible %s", len(checks), b.bodies("T", 1))
	}
}

// A power cut that kept the op entry and lost the copy would lose a transaction that was synced.
func TestOpEntryWaitsUntilItsCopyIsSynced(t *testing.T) {
	b := newFixture(t, defaults())
	b.half("p", "immune", "CHECK_IMMUNITY_TIME_IN_SECONDS", "999999")
	b.half("p", "copied")
	b.syncErr = errors.New("slow disk")
	b.rounds(1)
	if err := b.flushOps(); !errors.Is(err, b.syncErr) {
		t.Fatalf("writing the op entries: %v", err)
	}
	if ops := b.bodies(string(opTopic), 0); b.halfCount() != 3 || ops != "[]" {
		t.Fatalf("%d half messages, and op entries %s before the sync", b.halfCount(), ops)
	}
	b.syncErr = nil
	b.Round()
	testutil.Must(t, b.flushOps())
	if ops := b.bodies(string(opTopic), 0); !strings.HasPrefix(ops, "[1,") {
		t.Errorf("op entries %s after the sync", ops)
	}
}
