package transaction

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// crash restarts with the first n records of the log and the given progress.
func (b *fixture) crash(n int, half, op message.QueueOffset) {
	records, now := b.appended[:n], b.clock
	testutil.Must(b.t, b.store.Close(true))
	b.fs, b.appended, b.durable, b.checks = faultfs.New(), nil, n, nil
	b.open()
	for _, r := range records {
		b.clock = r.StoreTimestamp
		testutil.Must(b.t, b.Send(&store.Message{Record: r}, false))
	}
	b.clock = now
	b.table.Set(offsets.TransactionGroup, string(halfTopic), 0, half)
	b.table.Set(offsets.TransactionGroup, string(opTopic), 0, op)
	b.Recover()
}

// Transactions are checked, discarded, resumed and decided repeatedly. A crash interrupts any step
// and keeps any prefix of the log that includes what was synced. The first decision that survives
// is final, and a transaction without one can still be committed.
func TestDecisionsSurviveKillsAndPowerCuts(t *testing.T) {
	for seed := range testutil.Scale(testutil.Rounds(10, 40), 400) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { runCrashModel(t, rand.New(rand.NewPCG(uint64(seed), 0))) })
	}
}

func runCrashModel(t *testing.T, r *rand.Rand) {
	type transaction struct {
		body           string
		at             location
		decision       int32
		begun, decided int // indexes in the log
	}
	s := defaults()
	s.CheckMax = 1 + r.IntN(2)
	b := newFixture(t, s)
	var all []*transaction
	decide := func(x *transaction, decision int32) {
		before := len(b.appended)
		reply := b.end("p", x.at, decision, true)
		i := slices.IndexFunc(b.appended[before:], func(r message.Record) bool { return string(r.Topic) != string(halfTopic) })
		if (i >= 0) != (x.decision == 0) {
			t.Fatalf("%+v: decision %d took effect: %v; %+v", x, decision, i >= 0, reply)
		}
		if i >= 0 {
			x.decision, x.decided = decision, before+i
		}
	}
	for step := range 80 {
		written, durable := len(b.appended), b.durable
		half, op := b.progressed()
		switch n := r.IntN(10); {
		case n < 2 || len(all) == 0:
			all = append(all, &transaction{body: fmt.Sprint(step), at: b.half("p", fmt.Sprint(step)), begun: written})
		case n < 5:
			decide(all[r.IntN(len(all))], []int32{commit, rollback}[r.IntN(2)])
		case n < 9:
			b.rounds(1)
		default:
			if gone := b.read(string(discardTopic), 0); len(gone) > 0 {
				v := gone[r.IntN(len(gone))]
				b.Resume(string(message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset)))
			}
		}
		switch r.IntN(15) {
		case 0: // killed during the step
			durable = written
		case 1: // power cut during the step
		case 2: // power cut after it
			half, op = b.progressed()
			durable = b.durable
		default:
			continue
		}
		kept := durable + r.IntN(len(b.appended)-durable+1)
		b.crash(kept, half, op)
		all = slices.DeleteFunc(all, func(x *transaction) bool { return x.begun >= kept })
		for _, x := range all {
			if x.decided >= kept {
				x.decision = 0
			}
		}
	}
	var got, want []string
	for _, x := range all {
		if decide(x, commit); x.decision == commit {
			want = append(want, x.body)
		}
	}
	for _, v := range b.read("T", 1) {
		got = append(got, string(v.Body))
	}
	slices.Sort(got)
	slices.Sort(want)
	if checks := b.rounds(2); !slices.Equal(got, want) || len(checks) > 0 {
		t.Errorf("visible %v, want %v; %d checks of ended transactions", got, want, len(checks))
	}
}

// A power cut can lose a committed message that is not synced, and keep the records after it.
func TestPowerCutKeepsNoOpMessageWithoutItsCommit(t *testing.T) {
	for _, name := range []string{"op writer", "rollback of another", "discarded"} {
		t.Run(name, func(t *testing.T) {
			s := defaults()
			s.CheckMax = 1
			b := newFixture(t, s)
			at := b.half("p", "paid")
			other := b.half("p", "other")
			if name == "discarded" {
				b.rounds(3)
			}
			testutil.Must(t, b.Durable(0))
			b.mustEnd(at, commit)
			switch name {
			case "op writer":
				testutil.Must(t, b.flushOps())
			case "rollback of another":
				b.mustEnd(other, rollback)
			}

			if i := slices.IndexFunc(b.appended, func(r message.Record) bool { return string(r.Topic) == "T" }); i >= b.durable {
				b.appended = slices.Delete(b.appended, i, i+1)
			}
			half, op := b.progressed()
			b.crash(len(b.appended), half, op)
			b.end("p", at, commit, true)
			if got := b.bodies("T", 1); got != "[paid]" {
				t.Errorf("visible %s after the producer has repeated its commit", got)
			}
		})
	}
}
