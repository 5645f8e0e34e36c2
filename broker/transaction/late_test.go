package transaction

import (
	"fmt"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// withDiscard returns a fixture whose only transaction has just been discarded after its checks.
func withDiscard(t *testing.T, keepsAsking bool) *fixture {
	s := defaults()
	s.KeepsAsking = keepsAsking
	b := newFixture(t, s)
	b.half("p", "x")
	testutil.Equal(t, "the usual checks", len(b.checksIn(UsualChecks+1)), UsualChecks)
	testutil.Equal(t, "the discarded messages", b.bodies(string(discardTopic), 0), "[x]")
	return b
}

// checksIn runs that many rounds, 30 s apart, and returns their checks.
func (b *fixture) checksIn(rounds int) []check {
	for range rounds {
		b.clock += 30_000
		b.Round()
	}
	return b.takeChecks()
}

func TestDiscardedTransactionIsCheckedAtGrowingIntervals(t *testing.T) {
	b := withDiscard(t, true)
	b.checksIn(1) // this round writes the last op message
	end := b.store.Wrote()
	var pause, last message.Millis
	for times := UsualChecks + 2; pause < latePauseMax; {
		if checks := b.checksIn(1); len(checks) > 0 {
			testutil.Equal(t, "the number of the check", property(&checks[0].record, "TRANSACTION_CHECK_TIMES"), fmt.Sprint(times))
			if last != 0 && b.clock-last < pause {
				t.Fatalf("a pause of %d ms follows a pause of %d ms", b.clock-last, pause)
			} else if last != 0 {
				pause = b.clock - last
			}
			last = b.clock
			times++
		}
	}
	testutil.Equal(t, "checks in ten more hours", len(b.checksIn(10*120)), 10)
	testutil.Equal(t, "the end of the log", b.store.Wrote(), end)
	testutil.Equal(t, "half messages that hold the log", b.Stats().Pending, 0)
}

func TestLateCheckEndsTheTransactionOnce(t *testing.T) {
	for decision, want := range map[int32]string{commit: "[x]", rollback: "[]"} {
		b := withDiscard(t, true)
		b.restart(false)
		b.online["p"] = 0
		b.checksIn(3)
		b.online["p"] = 1
		checks := b.checksIn(1)
		if len(checks) != 1 {
			t.Fatalf("%d checks after the producer has returned", len(checks))
		}
		for range 2 {
			testutil.Equal(t, "the response", b.end("p", checks[0].location(), decision, true).Code, 0)
		}
		for range 2 {
			testutil.Equal(t, "checks after the decision", len(b.checksIn(20)), 0)
			b.restart(false)
		}
		testutil.Equal(t, "the delivered messages", b.bodies("T", 1), want)
	}
}

func TestNoLateCheckIfTheNumberOfChecksWasSet(t *testing.T) {
	b := withDiscard(t, false)
	testutil.Equal(t, "checks", len(b.checksIn(20)), 0)

	// An operator may have dealt with the transaction before the key was removed.
	b.settings.KeepsAsking = true
	b.restart(true)
	testutil.Equal(t, "checks without the key", len(b.checksIn(20)), 0)
}
