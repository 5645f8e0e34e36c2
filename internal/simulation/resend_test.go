package simulation

import (
	"fmt"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
)

const (
	// window is the idempotence.window of the topics that have one.
	window = time.Hour
	// attemptsMax is how often a producer tries a send to such a topic.
	attemptsMax = 4
)

// request is a send to an idempotent topic. The model allows none of its messages to be repeated,
// so the audits show whether each is stored exactly once.
type request struct {
	batch    []*sent
	step     step
	attempts int
	// resending means that the broker has acknowledged it before, and must give the same results.
	resending bool
	age       time.Duration // how far the clock has moved forward since the first attempt
	forgotten bool          // the broker need not remember it, so the producer does not repeat it
	// mayLackRecord means that a power cut may have kept its commit or its due copy, but not the
	// record of the send. Reading the message then does not show that the broker remembers it.
	mayLackRecord bool
}

// result is what the response to a send says about one message.
type result struct {
	offset, position int64
	recallHandle     string
}

func (r *request) elapse(c conditions, by time.Duration) {
	r.age += max(by, 0)
	r.forgotten = r.forgotten || r.age > window-10*time.Minute || c.forcesOut()
}

func (m *sent) isRetry() bool  { return m.request != nil && m.request.attempts > 1 }
func (m *sent) isResent() bool { return m.request != nil && m.request.resending }

// sendWithRetries repeats a send that may have been stored, as the clients do by themselves.
func (s *simulation) sendWithRetries(batch []*sent, st step) {
	r := &request{batch: batch, step: st, attempts: 1}
	s.requests = append(s.requests, r)
	for _, m := range batch {
		m.request = r
	}
	s.attempt(batch, st)
	isSettled := func(m *sent) bool { return m.result != nil || m.never != "" }
	// The first retry finds a master that is cut off still in office, and the last its successor.
	for pause := 100 * time.Millisecond; r.attempts < attemptsMax && !slices.ContainsFunc(batch, isSettled); pause *= 8 {
		s.sleep(pause)
		s.up()
		s.tick()
		if r.forgotten || !s.isUsable(batch[0].topic) {
			return
		}
		r.attempts++
		s.trace.printf("(attempt %d)", r.attempts)
		for _, m := range batch {
			m.at = time.Now() // it may be stored only now
		}
		if st.has("level") {
			batch[0].pending.levelDue = s.delayed(st.number("level")).levelDue
		}
		s.attempt(batch, st)
	}
}

// resend repeats the last count acknowledged sends, like a producer whose responses were lost. Over
// Remoting it names another queue.
func (s *simulation) resend(st step) {
	left := max(st.number("count"), 1)
	for _, r := range slices.Backward(s.requests) {
		s.up()
		s.tick()
		if left == 0 || r.forgotten {
			return
		}
		if !s.isUsable(r.batch[0].topic) || slices.ContainsFunc(r.batch, (*sent).mayBeStoredAgain) {
			continue
		}
		// An op message that closes a torn half message may be the rollback of any earlier one, so
		// the broker forgets them all. Taking a resend for a duplicate could lose it.
		if r.step.has("half") && s.trace.sawCorruption() {
			continue
		}
		left--
		r.attempts++
		r.resending = true
		s.attempt(r.batch, r.step)
	}
}

func (m *sent) mayBeStoredAgain() bool {
	return m.result == nil || m.doubt != nil || m.never != "" || m.request.mayLackRecord
}

// answeredAgain checks the response to a resend.
func (s *simulation) answeredAgain(m *sent, got result) {
	if m.overGRPC {
		got.position = m.result.position // the response has none
	} else if m != m.request.batch[0] {
		got.offset = m.result.offset // the response has only that of the first
	}
	if got != *m.result {
		s.fail("stored twice", "%v got %+v, and now gets %+v", m, *m.result, got)
	}
	s.trace.printf("  %s: the same result", m.id)
	m.features |= idempotence
}

// offsetAt reads the queue offset of a message in a retried batch. If a crash has kept only a part
// of the batch, other messages may lie between that and the rest.
func (s *simulation) offsetAt(m *sent, position message.PhyOffset) (offset int64, ok bool) {
	r := s.call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Topic: &m.topic.name, Offset: int64(position)}, nil)
	if !r.ok() {
		return 0, false
	}
	found := s.records(r.Body)[0]
	if found.id != m.id {
		s.fail("bad response", "%v got position %d, which has %s", m, position, found.id)
	}
	return found.offset, true
}

func windowAttribute() string { return fmt.Sprint("+idempotence.window=", window.Seconds()) }
