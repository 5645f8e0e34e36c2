package transaction

import (
	"fmt"
	"testing"

	"peregrine/internal/account"
)

var greedy, modest = account.User("greedy"), account.User("modest")

// halfOf is half for a user.
func (b *fixture) halfOf(by account.ID, body string) location {
	at := b.half("p", body)
	b.ledger.accounts.Opened(by, at.offset, len(body))
	return at
}

func TestEveryEndOfATransactionGivesItsShareBack(t *testing.T) {
	round := func(b *fixture, _ location) {
		b.clock += 10_000
		b.Round()
	}
	commits := func(b *fixture, at location) { b.mustEnd(at, commit) }
	restart := func(b *fixture, _ location) { b.restart(true) }
	for name, steps := range map[string][]func(*fixture, location){
		"commit":   {commits},
		"rollback": {func(b *fixture, at location) { b.mustEnd(at, rollback) }},
		"copied":   {round, commits},
		"discard":  {round, round},
		"restart":  {restart, round, round},
	} {
		t.Run(name, func(t *testing.T) {
			settings := defaults()
			settings.CheckMax = 1
			b := newFixture(t, settings)
			var last location
			for i := range openMax / 8 * 7 {
				last = b.halfOf(greedy, fmt.Sprint(i))
			}
			for i, step := range steps {
				if b.ledger.accounts.Admit(greedy, 1) == nil {
					t.Fatalf("the user has room before step %d", i)
				}
				step(b, last)
			}
			if err := b.ledger.accounts.Admit(greedy, 1); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestDiscardsOfOneUserDoNotDisplaceAnothers(t *testing.T) {
	settings := defaults()
	settings.CheckMax = 1
	b := newFixture(t, settings)
	kept, forgotten := b.halfOf(modest, "kept"), b.halfOf(greedy, "forgotten")
	for range 2 {
		b.clock += 10_000
		b.Round()
	}
	for i := range discardsMax {
		b.ledger.discarded.putFor(greedy, identity{byte(i), byte(i >> 8)}, false)
	}
	b.end("p", forgotten, commit, false)
	b.mustEnd(kept, commit)
	if got := b.bodies("T", 1); got != "[kept]" {
		t.Errorf("committed %s", got)
	}
}
