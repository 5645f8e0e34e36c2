package interop

import (
	"fmt"
	"slices"
	"testing"
)

// transactionEvents returns the events of a successful "transaction" scenario: three transactions
// of each kind in one queue.
func transactionEvents() (events []Event) {
	var offset int64
	for i := range 9 {
		sent, got := pair(fmt.Sprint("t", i), 0, offset)
		sent.How = []string{"commit", "rollback", "check"}[i%3]
		sent.OffsetID, sent.Tag, got.Tag = "half-"+sent.OffsetID, sent.How, sent.How
		events = append(events, sent)
		if sent.How == "check" {
			events = append(events, Event{E: "checked", ID: sent.ID})
		}
		if sent.How != "rollback" {
			events = append(events, got)
			offset++
		}
	}
	return events
}

func TestCheckTransactions(t *testing.T) {
	valid := transactionEvents()
	check := func(events []Event) Problems { return CheckTransactions(events, 9, "commit", "check") }
	at := func(name, id string) int {
		return slices.IndexFunc(valid, func(e Event) bool { return e.E == name && e.ID == id })
	}
	without := func(i int) []Event { return slices.Delete(slices.Clone(valid), i, i+1) }
	with := func(e Event) []Event { return append(slices.Clone(valid), e) }
	accepts(t, "valid", check(valid))
	// Transactions that are rolled back when checked must not be delivered either.
	refused := slices.Clone(valid)
	for i, e := range refused {
		if e.E == "sent" && e.How == "rollback" {
			refused[i].How = "refuse"
		}
	}
	accepts(t, "refused when checked", check(append(refused, Event{E: "checked", ID: "t1"})))

	_, rolledBack := pair("t1", 0, 6)
	rolledBack.Tag = "rollback"
	rejects(t, "a rollback is seen", "was not sent", check(with(rolledBack)))
	rejects(t, "a commit is lost", "1 lost", check(without(at("got", "t0"))))
	rejects(t, "a checked one is lost", "1 lost", check(without(at("got", "t2"))))
	rejects(t, "a commit comes twice", "2 times", check(with(valid[at("got", "t0")])))
	rejects(t, "another body", "body", check(mutated(valid, at("got", "t3"), func(e *Event) { e.SHA256 = "other" })))
	rejects(t, "another queue", "queue", check(mutated(valid, at("got", "t3"), func(e *Event) { e.Queue, _ = queueAndOffset(1, 0) })))
	rejects(t, "a gap", ", want ", check(mutated(valid, at("got", "t8"), func(e *Event) { _, e.Offset = queueAndOffset(0, 9) })))
	rejects(t, "a committed one is checked", `ended by "commit", was checked`, check(with(Event{E: "checked", ID: "t0"})))
	rejects(t, "a rolled back one is checked", `ended by "rollback", was checked`, check(with(Event{E: "checked", ID: "t1"})))
	rejects(t, "an unknown one is checked", `ended by "", was checked`, check(with(Event{E: "checked", ID: "x"})))
	rejects(t, "no check at all", "nothing was checked", check(Where(valid, func(e Event) bool { return e.E != "checked" })))
	rejects(t, "too few", "9 expected", check(without(at("sent", "t1"))))
	rejects(t, "nothing", "9 expected", check(nil))
}
