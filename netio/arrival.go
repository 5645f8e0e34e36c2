package netio

import (
	"cmp"
	"time"
)

// When input has arrived
//
// Input that is ready when the loop polls has arrived since the poll before. Nothing says when
// exactly, so the requests of one read are taken to have arrived evenly over that time.

const (
	// Arrival gives the requests of a read one time for each arrivalStep, and at most
	// arrivalStepsMax times. That lets their latencies be recorded in groups.
	arrivalStep     = 200 * time.Microsecond
	arrivalStepsMax = 16
)

// noteArrival estimates when the n bytes that have just been read from c have arrived. isFull means
// that they have filled the buffer, so that the socket may have more.
//
// hot: 0 allocs; one system call after a full read or a long wait.
func (l *Loop) noteArrival(c *Conn, n int, isFull bool) {
	t, now := &l.timing, sinceStart()
	from := cmp.Or(c.turn.inputSince, t.readySince)
	if hasJustWoken := t.slept > 2*t.Threshold && time.Duration(now-from) <= t.Threshold; hasJustWoken && !c.isPaused() {
		age := min(socketInputAge(c.gc.Fd()), t.slept)
		if age < t.missed/2 {
			age = t.missed
		}
		if age > t.Threshold {
			from = now - int64(age)
			t.readySince = from
			t.WokeLate(from, now)
		}
	}
	to := (from + now) / 2
	c.turn.inputSince = 0
	switch {
	case isFull:
		share := float64(n) / float64(n+socketUnread(c.gc.Fd()))
		to = from + int64(share*float64(now-from))
		c.turn.inputSince = to
	case time.Duration(now-from) > t.Threshold:
		to = max(now-int64(socketInputAge(c.gc.Fd())), from)
	}
	t.slept = 0
	t.arrivedFrom = from
	t.arrivedTo = to
}

// Arrival estimates when the i-th of the n requests of the present read has reached this machine,
// as a result of stagetime.Now. For a request that was held and is resumed, that is about now.
//
// hot: 0 allocs.
func (l *Loop) Arrival(i, n int) int64 {
	t := &l.timing
	if t.arrivedTo == 0 {
		return t.stepBegan
	}
	return evenArrival(t.arrivedFrom, t.arrivedTo, i, n)
}

// evenArrival returns the time of the i-th of n requests that have arrived evenly over a time.
//
// hot: 0 allocs.
func evenArrival(from, to int64, i, n int) int64 {
	steps := min((to-from)/int64(arrivalStep), arrivalStepsMax)
	if steps <= 1 || n <= 1 {
		return to
	}
	return from + (to-from)*(int64(i)*steps/int64(n-1))/steps
}
