package transaction

import (
	"fmt"
	"testing"

	"pgregory.net/rapid"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// modelHalf is one transaction as its producer sees it.
type modelHalf struct {
	body      string
	locations []location // of the half message and of every copy that was checked
	committed bool       // the producer has committed
	rolled    bool
}

// Random producers begin, commit, roll back and stay silent during rounds, restarts and kills. A
// committed message is visible once, any other never, and every open transaction is eventually
// checked. Decisions after the first have no effect.
func TestEachCommitIsSeenOnce(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		s := defaults()
		s.CheckMax = 1000
		s.OpBytesMax = rapid.SampledFrom([]int{64, 4096}).Draw(r, "opBytesMax")
		b := newFixture(t, s)
		var all []*modelHalf
		byBody := map[string]*modelHalf{}
		finish := func(h *modelHalf, at location, fromCheck bool) {
			state := rollback
			if rapid.Bool().Draw(r, "commit") {
				state = commit
			}
			if h.committed || h.rolled {
				b.end("p", at, state, true)
				return
			}
			if reply := b.end("p", at, state, fromCheck); reply.Code != 0 {
				if reply.Code == 604 {
					return // only the response to a check is accepted now
				}
				r.Fatalf("end of %s: %+v", h.body, reply)
			}
			h.committed, h.rolled = state == commit, state == rollback
		}
		response := func() {
			for _, c := range b.takeChecks() {
				h := byBody[string(c.record.Body)]
				if h.committed || h.rolled {
					r.Fatalf("%s was checked after it ended", h.body)
				}
				h.locations = append(h.locations, c.location())
				if rapid.IntRange(0, 3).Draw(r, "response") > 0 {
					finish(h, c.location(), true)
				}
			}
		}
		some := func() *modelHalf { return all[rapid.IntRange(0, len(all)-1).Draw(r, "half")] }
		steps := rapid.IntRange(10, 60).Draw(r, "steps")
		for range steps {
			b.clock += message.Millis(rapid.IntRange(0, 9000).Draw(r, "pause"))
			switch step := rapid.IntRange(0, 11).Draw(r, "step"); {
			case step < 4 || len(all) == 0:
				h := &modelHalf{body: fmt.Sprint("h", len(all))}
				var more []string
				if rapid.Bool().Draw(r, "immune") {
					more = []string{message.PropertyCheckImmunitySeconds, fmt.Sprint(rapid.IntRange(1, 40).Draw(r, "seconds"))}
				}
				h.locations = append(h.locations, b.half("p", h.body, more...))
				all, byBody[h.body] = append(all, h), h
			case step < 7: // use any known location; a newer copy may exist
				h := some()
				finish(h, h.locations[rapid.IntRange(0, len(h.locations)-1).Draw(r, "place")], false)
			case step < 10:
				b.Round()
				response()
			case step == 10:
				testutil.Must(t, b.flushOps())
			default:
				clean := rapid.Bool().Draw(r, "clean")
				b.restart(clean)
			}
		}
		for range 30 { // enough rounds to check everything
			b.clock += 60_000
			b.Round()
			for _, c := range b.takeChecks() {
				h := byBody[string(c.record.Body)]
				if h.committed || h.rolled {
					r.Fatalf("%s was checked after it ended", h.body)
				}
				finish(h, c.location(), true)
			}
		}
		seen := map[string]int{}
		for _, v := range b.read("T", 1) {
			seen[string(v.Body)]++
		}
		for _, h := range all {
			n := seen[h.body]
			switch {
			case !h.committed && !h.rolled:
				r.Fatalf("%s was never checked", h.body)
			case h.rolled && n != 0, h.committed && n == 0, n > 1:
				r.Fatalf("%s: committed %v, seen %d times", h.body, h.committed, n)
			}
		}
		half, op := b.progressed()
		if halfMax, opMax := b.store.Queue("RMQ_SYS_TRANS_HALF_TOPIC", 0).Max(),
			b.store.Queue("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0).Max(); half != halfMax || op != opMax {
			r.Fatalf("progress %d of %d and %d of %d", half, halfMax, op, opMax)
		}
	})
}
