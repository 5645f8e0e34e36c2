package netio

import (
	"cmp"
	"fmt"
	"time"

	"peregrine/internal/stalls"
)

// How a loop sees its stalls
//
// A loop either works or waits for input. Its work is divided into steps, such as the turn of one
// connection, and a step that takes longer than the threshold is a stall.
//
// The process can also be paused while the loop waits, and then no step is long. So a loop that has
// traffic waits only for twice the usual gap between its inputs. If that wait returns much too
// late, the loop did not run. A wait that ends without input doubles the next, so an idle loop soon
// waits as long as it would without all this. After such a long wait, the loop asks the kernel how
// old the first input is. The kernel knows that only for the newest segment, so with steady traffic
// this answer alone would hide most of a pause. So if that wait has returned far later than the
// age of the input explains, the loop goes by the late return.

const (
	// timedWaitMin is the shortest timeout of a wait. A shorter timeout would often end a wait
	// between two messages of a steady producer.
	timedWaitMin = 4 * time.Millisecond
	// timedWaitMax is the longest timeout that shows a stall even if no input has come. The length
	// of a stall is known only to within a part of the timeout.
	timedWaitMax = 50 * time.Millisecond
	// readyWaitMax is the longest wait whose events may have been ready at its start.
	readyWaitMax = 30 * time.Microsecond
	// hugeInputBytes is the size from which one request may take as long as a stall.
	hugeInputBytes = 1 << 20
)

// timing is what a loop knows about its own time. All moments are results of sinceStart.
type timing struct {
	stalls.Thread
	stepBegan int64
	gap       time.Duration // the longest of the recent waits; it decays with each shorter wait
	// slept is the length of the last wait, if the first read after it must check for a stall.
	slept time.Duration
	// missed is for how long the loop did not run, judging by how late that wait has returned.
	missed time.Duration

	polledAt   int64 // the end of the latest poll
	readySince int64 // the input that this poll has reported has not arrived earlier
	// The requests that are being read have arrived in this time. Both are 0 outside a read.
	arrivedFrom, arrivedTo int64
}

// Stalls returns the record of stalls. Like the ports, it outlasts a broker.
func (s *Server) Stalls() *stalls.Recorder { return s.opts.Stalls }

// endStep ends a step of the loop's work at now, and begins the next. c is the connection for which
// the step was, or nil.
//
// hot: 0 allocs, unless it was a stall.
func (l *Loop) endStep(c *Conn, now int64) {
	t := &l.timing
	if t.stepBegan != 0 && time.Duration(now-t.stepBegan) > t.Threshold {
		client := ""
		if c != nil {
			client = fmt.Sprintf("%.80s from %s", cmp.Or(c.Request, "a request"), c.Source)
		}
		t.Worked(t.stepBegan, now, client)
		now = sinceStart() // the next step is compared with a sample that has only just been taken
	}
	t.stepBegan = now
}

// timeout returns how long the next wait may be.
func (t *timing) timeout() time.Duration {
	return min(max(2*t.gap, timedWaitMin).Round(time.Millisecond), idleWaitMax)
}

// notePoll follows a poll that has ended at now, after waiting for so long.
//
// hot: 0 allocs.
func (t *timing) notePoll(now int64, waited time.Duration) {
	t.readySince = now
	t.slept = waited
	t.missed = 0
	// After a long time without a poll, even a wait that was held up a little had its events ready.
	if unpolled := time.Duration(now-t.polledAt) - waited; waited <= max(readyWaitMax, unpolled/10) {
		t.readySince = cmp.Or(t.polledAt, now)
	}
	t.polledAt = now
	t.stepBegan = now
}

// checkWait follows notePoll after a wait that had a timeout, and returns the number of events,
// which was n.
//
// hot: 0 allocs, unless it was a stall.
func (l *Loop) checkWait(timeout time.Duration, n int) int {
	t := &l.timing
	if n == 0 && t.slept > t.Threshold {
		n = l.poller.events.wait(l.poller.epoll, 0) // SIGSTOP makes a wait fail, although it has events
	}
	// The loop has certainly not run since its timeout. If input has come, the stall has probably
	// begun earlier, before that input would have ended the wait. But add less than the certain
	// time. Otherwise a timer that is 6 ms late would be a stall of 40 ms. Its cause would also be
	// wrong, because the thread's wait for a core would not explain half of that stall.
	t.missed = t.slept - timeout
	if n > 0 {
		t.missed += min(t.missed, timeout) * 3 / 4
	}
	if isLate := timeout <= timedWaitMax && t.missed > t.Threshold; !isLate {
		t.gap = max(min(t.slept, timeout), t.gap*7/8)
		return n
	}
	t.slept = 0
	t.readySince = t.polledAt - int64(t.missed)
	t.WokeLate(t.readySince, t.polledAt)
	// The loop may have fetched its events before the stall. The next poll then has those from
	// during the stall.
	t.polledAt = t.readySince
	t.stepBegan = sinceStart()
	return n
}
