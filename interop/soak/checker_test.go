package main

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"peregrine/wire/client"
)

// simulation is a checker with a fake clock and shorthands for client actions.
type simulation struct {
	*checker
	now time.Time
}

func newSimulation() *simulation { return &simulation{newChecker(), time.UnixMilli(1_700_000_000_000)} }

func (t *simulation) advance(d time.Duration) { t.now = t.now.Add(d) }

// sendTo records an acknowledged send.
func (t *simulation) sendTo(queue int, k kind, level uint8) content {
	c := content{identity: t.begin(0, queue, k), kind: k, level: level, born: t.now.UnixMilli()}
	t.ack(c.identity)
	return c
}

func (t *simulation) send() content { return t.sendTo(0, plain, 0) }

func (t *simulation) join(r reader, queue int, from int64) *session {
	return t.open(r, queue, "member", t.currentEpoch(), t.floor(r, queue), from)
}

// deliver delivers messages starting at offset.
func (t *simulation) deliver(s *session, offset int64, messages ...content) {
	for i, c := range messages {
		t.delivered(s, offset+int64(i), c, t.now)
	}
}

func (t *simulation) commit(s *session, offset int64) {
	t.committing(s, offset)
	t.committed(s, offset, t.now)
}

func (t *simulation) kill() {
	t.killing(t.now)
	t.killDone()
}

// deliverToAll delivers messages to all readers, starting at offset 0 of queue 0.
func (t *simulation) deliverToAll(messages ...content) {
	for r := range readers {
		t.deliver(t.join(r, 0, 0), 0, messages...)
	}
}

// want is the rule that each history violates, or "" if it is valid.
func TestChecker(t *testing.T) {
	for _, c := range []struct {
		name    string
		want    string
		history func(*simulation)
	}{
		{"everything once", "", func(t *simulation) { t.deliverToAll(t.send(), t.send(), t.send()) }},
		{"never delivered", "loss", func(t *simulation) { t.send() }},
		{"one broadcasting member did not get it", "loss", func(t *simulation) {
			m := t.send()
			for r := range readers - 1 {
				t.deliver(t.join(r, 0, 0), 0, m)
			}
		}},
		{"never acknowledged", "", func(t *simulation) { t.begin(0, 0, plain) }},
		{"never acknowledged, but delivered", "", func(t *simulation) { t.deliverToAll(content{identity: t.begin(0, 0, plain)}) }},
		{"a hole in a queue", "loss", func(t *simulation) {
			t.deliver(t.join(concurrent, 0, 0), 1, content{identity: t.begin(0, 0, plain)})
		}},
		{"session starts after the last delivery", "loss", func(t *simulation) { t.join(concurrent, 0, 3) }},
		{"never sent", "content", func(t *simulation) { t.deliver(t.join(concurrent, 0, 0), 0, content{}) }},
		{"wrong kind", "content", func(t *simulation) {
			m := t.send()
			m.kind = delayed
			t.deliverToAll(m)
		}},
		{"in another queue", "order", func(t *simulation) {
			t.deliver(t.join(concurrent, 1, 0), 0, content{identity: t.begin(0, 0, plain)})
		}},
		{"out of order", "order", func(t *simulation) {
			a, b := t.send(), t.send()
			t.deliverToAll(b, a)
		}},
		{"delayed ones between", "", func(t *simulation) {
			a, b, c := t.sendTo(0, delayed, 1), t.send(), t.send()
			t.advance(time.Second)
			t.deliverToAll(b, a, c)
		}},
		{"delayed, one ms early", "early", func(t *simulation) {
			m := t.sendTo(0, delayed, 2)
			t.advance(5*time.Second - time.Millisecond)
			t.deliverToAll(m)
		}},
		{"delayed, in time", "", func(t *simulation) {
			m := t.sendTo(0, delayed, 2)
			t.advance(5 * time.Second)
			t.deliverToAll(m)
		}},
		{"rolled back", "", func(t *simulation) { t.sendTo(0, rolledBack, 0); t.sendTo(0, openRolledBack, 0) }},
		{"rolled back, but delivered", "transaction", func(t *simulation) { t.deliverToAll(t.sendTo(0, rolledBack, 0)) }},
		{"rolled back on check, but delivered", "transaction", func(t *simulation) { t.deliverToAll(t.sendTo(0, openRolledBack, 0)) }},
		{"committed, but lost", "loss", func(t *simulation) { t.sendTo(0, openCommitted, 0) }},
		{"committed", "", func(t *simulation) { t.deliverToAll(t.sendTo(0, committed, 0)) }},
		{"the same offset twice in a session", "order", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			s := t.join(concurrent, 0, 0)
			t.deliver(s, 0, m)
			t.deliver(s, 0, m)
		}},
		{"again in a new session, not committed", "", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			t.deliver(t.join(concurrent, 0, 0), 0, m)
		}},
		{"again in a new session, committed", "repeat", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			t.commit(t.join(concurrent, 0, 1), 1)
			t.join(concurrent, 0, 0)
		}},
		{"while a lower commit is under way", "", func(t *simulation) {
			a, b := t.send(), t.send()
			t.deliverToAll(a, b)
			s := t.join(concurrent, 0, 0)
			t.committing(s, 1)
			t.commit(s, 2)
			t.join(concurrent, 0, 1)
		}},
		{"committed, killed at once", "", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			t.commit(t.join(concurrent, 0, 1), 1)
			t.kill()
			t.deliver(t.join(concurrent, 0, 0), 0, m)
		}},
		{"committed long before the kill", "repeat", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			t.commit(t.join(concurrent, 0, 1), 1)
			t.advance(offsetsLostMax + time.Second)
			t.kill()
			t.join(concurrent, 0, 0)
		}},
		{"a broadcasting member that begins again", "repeat", func(t *simulation) {
			t.deliverToAll(t.send())
			t.join(broadcastLeaver, 0, 0)
		}},
		{"two owners of a locked queue", "order", func(t *simulation) { t.join(orderly, 0, 0); t.join(orderly, 0, 0) }},
		{"successive owners", "", func(t *simulation) { t.close(t.join(orderly, 0, 0)); t.join(orderly, 0, 0) }},
		{"owners before and after a kill", "", func(t *simulation) { t.join(orderly, 0, 0); t.kill(); t.join(orderly, 0, 0) }},
		{"session from before the kill", "loss", func(t *simulation) { // stale deliveries do not count
			m := t.send()
			var old [readers]*session
			for r := range readers {
				old[r] = t.join(r, 0, 0)
			}
			t.kill()
			for r := range readers {
				t.deliver(old[r], 0, m)
			}
		}},
		{"a second copy", "duplicate", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m, m)
		}},
		{"a second copy of a delayed one after a kill", "duplicate", func(t *simulation) {
			m := t.sendTo(0, delayed, 1)
			t.advance(time.Second)
			t.kill()
			t.deliverToAll(m, m)
		}},
		{"a second copy of a transaction", "duplicate", func(t *simulation) {
			m := t.sendTo(0, committed, 0)
			t.ending(m.identity, t.now)
			t.deliverToAll(m, m)
		}},
		{"ended just before the kill, twice delivered", "", func(t *simulation) {
			m := t.sendTo(0, committed, 0)
			t.ending(m.identity, t.now)
			t.kill()
			t.deliverToAll(m, m)
		}},
		{"ended just before the kill, three times delivered", "duplicate", func(t *simulation) {
			m := t.sendTo(0, committed, 0)
			t.ending(m.identity, t.now)
			t.kill()
			t.deliverToAll(m, m, m)
		}},
		{"ended long before the kill, twice delivered", "duplicate", func(t *simulation) {
			m := t.sendTo(0, committed, 0)
			t.ending(m.identity, t.now)
			t.advance(endsLostMax + time.Second)
			t.kill()
			t.deliverToAll(m, m)
		}},
		{"ended after the kill, twice delivered", "duplicate", func(t *simulation) {
			t.kill()
			m := t.sendTo(0, committed, 0)
			t.ending(m.identity, t.now)
			t.deliverToAll(m, m)
		}},
		{"sent back, came", "", func(t *simulation) { t.retry(time.Second, 1, 1) }},
		{"sent back, never came", "loss", func(t *simulation) { t.retry(time.Second, 1, 0) }},
		{"sent back twice, came once", "loss", func(t *simulation) { t.retry(time.Second, 2, 1) }},
		{"sent back, came twice", "duplicate", func(t *simulation) { t.retry(time.Second, 1, 2) }},
		{"sent back, came early", "early", func(t *simulation) { t.retry(time.Second-time.Millisecond, 1, 1) }},
		{"send-back unacknowledged, never retried", "", func(t *simulation) {
			m := t.send()
			t.deliverToAll(m)
			t.sendingBack(m.identity, t.now)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			history := newSimulation()
			c.history(history)
			violations, _, _ := history.result()
			_, missing := history.missing()
			found := append(violations, missing...)
			if c.want == "" && len(found) > 0 {
				t.Fatalf("unexpected violations: %q", found)
			}
			if c.want != "" && (len(found) == 0 || !strings.HasPrefix(found[0], c.want+":")) {
				t.Fatalf("want %q first, got %q", c.want, found)
			}
		})
	}
}

// retry sends a message, sends it back with a one-second delay, advances the clock and redelivers
// it.
func (t *simulation) retry(after time.Duration, backs, comes int) {
	m := t.send()
	t.deliverToAll(m)
	for range backs {
		t.sendingBack(m.identity, t.now.Add(time.Second))
		t.sentBack(m.identity)
	}
	t.advance(after)
	s := t.join(concurrent, retryQueue, 0)
	for i := range comes {
		t.deliver(s, int64(i), m)
	}
}

func TestViolationLimit(t *testing.T) {
	j := newChecker()
	for range 3 * violationsKept {
		j.fail("rule", "text")
	}
	if kept, total, _ := j.result(); len(kept) != violationsKept || total != 3*violationsKept {
		t.Fatalf("%d kept, %d counted", len(kept), total)
	}
}

func TestBodyEncoding(t *testing.T) {
	c := content{identity: identity{7, 3, 1<<32 - 1}, kind: openRolledBack, level: 3, born: 1_700_000_000_123}
	body := c.appendTo(nil)
	if got, err := parseContent(body); err != nil || got != c {
		t.Fatalf("%+v, %v", got, err)
	}
	for i := range body {
		body[i] ^= 0x80
		if got, err := parseContent(body); err == nil && got == c {
			t.Fatalf("corruption of byte %d was not detected", i)
		}
		body[i] ^= 0x80
	}
	if _, err := parseContent(body[:bodyBytes-1]); err == nil {
		t.Fatal("a short body was accepted")
	}
}

func TestUsageWithinBaseline(t *testing.T) {
	base := usage{50, 10 * mib}
	for _, c := range []struct {
		now  usage
		want bool
	}{
		{base, true},
		{usage{50 + goroutinesOver, 10*mib + anonOver}, true},
		{usage{50 + goroutinesOver + 1, 10 * mib}, false},
		{usage{50, 10*mib + anonOver + 1}, false},
	} {
		if got := c.now.within(base); got != c.want {
			t.Errorf("%v within %v: %t", c.now, base, got)
		}
	}
}

// Broken connections are tolerated. Error responses and timeouts are violations.
func TestReportError(t *testing.T) {
	for _, c := range []struct {
		err  error
		want int
	}{
		{nil, 0},
		{net.ErrClosed, 0},
		{&net.OpError{Op: "read", Err: net.ErrClosed}, 0},
		{context.DeadlineExceeded, 1},
		{errLock, 1},
		{errBody, 1},
		{&client.ResponseError{}, 1},
	} {
		w := harness{checker: newChecker()}
		w.reportError(c.err)
		if _, count, _ := w.checker.result(); count != c.want {
			t.Errorf("%v: %d violations, %d expected", c.err, count, c.want)
		}
	}
}

func TestSeedDeterminesWorkload(t *testing.T) {
	choices := func(seed uint64) (s string) {
		p := producer{rng: (&harness{seed: seed}).rng(1)}
		for range 200 {
			k, level := p.choose()
			s += string(rune('a'+k)) + string(rune('0'+level))
		}
		return s
	}
	if first, again := choices(1), choices(1); first != again || first == choices(2) {
		t.Fatal("choices do not follow the seed")
	}
}
