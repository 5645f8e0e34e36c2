package simulation

import (
	"time"
)

// These are the only waits that the broker chooses between a send and its delivery.
const (
	// dispatchPause follows a burst of records (paceInterval in package dispatch).
	dispatchPause = 200 * time.Microsecond
	// confirmPause is how long a master may wait to tell a slave what is confirmed.
	confirmPause = 2 * time.Millisecond
	// lightPause is the rest of the follower that builds the queues of lite topics.
	lightPause = 2 * time.Millisecond
	// clockTick is the resolution of due times and invisible times.
	clockTick = time.Millisecond
)

// checkPoll is called when a pull or a pop has returned, and before its messages are entered. It
// fails if the request was held although a message was ready for it. readyAt returns since when
// one was, or the zero time.
func (a *app) checkPoll(poll reply, readyAt func(*liveMessage) time.Time) {
	g := a.group
	connected := poll.began.After(a.connectedSince())
	if poll.code == noResponse || !connected || !g.topic.lastLife().creation.endedBefore(poll.began) {
		return
	}
	if !g.converted.IsZero() {
		return // the deliveries of its earlier members can block a queue, unknown to the model
	}
	for _, m := range g.topic.messages {
		if m.release.IsZero() || !g.selects(m) || m.release.After(poll.ended) {
			continue
		}
		ready := readyAt(m)
		// A commit that a fault has undone takes effect only with the next check.
		awaitsCheck := !m.ending.ended.IsZero() && a.mayBeUndone(m.ending)
		if ready.IsZero() || !a.insists(m) || awaitsCheck {
			continue
		}
		from := latest(ready, poll.began, a.calmSince())
		if needsAlarm(m, ready) {
			from = latest(from, a.stepped.Add(alarmMax))
		}
		if from.After(poll.ended) {
			continue
		}
		a.counts["deliveries checked for their time"]++
		if late := a.latency.idle(from, poll.ended); late > a.tolerance(m, ready) {
			a.failf("late message", "%s waits with code %d for another %v of idle time, although %v is ready since %.6f", a.id, poll.code,
				late, m, ready.Sub(a.s.trace.began).Seconds())
		}
	}
}

// alarmMax is how long an alarm that was set before a step of the clock may keep its old time.
const alarmMax = time.Minute

// needsAlarm reports whether m has become ready by the passing of time, and not by a request.
func needsAlarm(m *liveMessage, ready time.Time) bool {
	return m.kind == "timer" || m.kind == "delay" || ready.After(m.release)
}

// tolerance returns the idle time that may pass between the moment at which m is ready and its
// delivery.
func (a *app) tolerance(m *liveMessage, ready time.Time) time.Duration {
	tolerance := dispatchPause
	if len(a.addrs) > 1 {
		tolerance += confirmPause
	}
	if a.group.lite {
		tolerance += lightPause
	}
	if needsAlarm(m, ready) {
		tolerance += a.alarmDelay()
	}
	// The record of such a timer would look like one of Apache RocketMQ, so it gets the next time.
	if m.kind == "timer" && m.due%100 == 1 {
		tolerance += clockTick
	}
	return tolerance
}

// alarmDelay returns how late an alarm may ring. A goroutine can be held up between reading the
// clock and setting its alarm.
func (a *app) alarmDelay() time.Duration { return clockTick + a.latency.longest("stall") }

// readyToPull returns since when a pull from an offset of a queue has had m to return.
func readyToPull(queue int, from int64) func(*liveMessage) time.Time {
	return func(m *liveMessage) time.Time {
		// A message whose offset no one has seen is not among those that the group has passed.
		if m.queue != queue || m.offset >= 0 && m.offset < from {
			return time.Time{}
		}
		return m.release
	}
}

// readyToPop is the same for a pop of one queue, or of all if that is negative.
func (a *app) readyToPop(queue int) func(*liveMessage) time.Time {
	g := a.group
	// Without these tables, each poll would take time in the square of the backlog.
	unblocked, expired := map[topicQueue]time.Time{}, map[topicQueue]time.Time{}
	return func(m *liveMessage) time.Time {
		if queue >= 0 && m.queue != queue || !g.isOwed(m) {
			return time.Time{}
		}
		ready := g.visibleAt(m)
		if !g.ordered || ready.IsZero() {
			return ready
		}
		order := topicQueue{m.lite, m.queue}
		if _, known := unblocked[order]; !known {
			unblocked[order], expired[order] = g.unblockedAt(m)
		}
		// A message that is sent just after the expiry of a delivery waits for the same alarm. The
		// expired message shows whether that alarm is late.
		awaitsAlarm := !m.release.Before(expired[order]) && m.release.Before(expired[order].Add(a.alarmDelay()))
		if unblocked[order].IsZero() || awaitsAlarm {
			return time.Time{}
		}
		return latest(ready, unblocked[order])
	}
}

// visibleAt returns the moment by which the broker must offer m to the group again, or the zero
// time if it need not.
func (g *liveGroup) visibleAt(m *liveMessage) time.Time {
	c := g.of(m)
	// If a member has sent m to the dead letter queue, m may be there although the drain has not
	// read that queue yet. The drain still insists that m is either found there or processed.
	if g.mayBeDead(m) || c.forwarded || !c.processed.IsZero() {
		return time.Time{}
	}
	ready := m.release
	for _, r := range g.resets {
		if r.ended.IsZero() {
			return time.Time{}
		}
		ready = latest(ready, r.ended)
	}
	for _, d := range c.attempts {
		returns := g.returnOf(d)
		if returns.IsZero() {
			return returns
		}
		ready = latest(ready, returns)
	}
	if g.hadDoubtSince(m.send.began) {
		ready = g.afterDoubt(ready)
	}
	return ready
}

// returnOf returns when a delivery has ended at the latest, or the zero time while its member may
// keep it.
func (g *liveGroup) returnOf(d *attempt) time.Time {
	if d.renewed && !d.member.runs() {
		return g.afterDoubt(d.request.ended)
	}
	return d.returns
}

// afterDoubt returns when a message is back that was ready at a moment, and may have gone to a
// member that never got it.
func (g *liveGroup) afterDoubt(ready time.Time) time.Time {
	if g.renews {
		return latest(latest(ready, g.doubtAt, g.calmSince()).Add(returnMax), g.frozenUntil)
	}
	return latest(ready, g.doubtUntil, g.calmSince()).Add(g.invisible + g.ahead + g.behind + time.Second)
}

// unblockedAt returns since when no other delivery has kept an ordered group from getting m, or the
// zero time while one does. expired is the latest end of such a delivery without an ack.
func (g *liveGroup) unblockedAt(m *liveMessage) (ready, expired time.Time) {
	ready = always
	for _, other := range g.topic.messages {
		if !g.sharesOrder(other, m) && !other.topic.resized {
			continue
		}
		for _, d := range g.of(other).attempts {
			ended := g.returnOf(d)
			if !d.ack.ended.IsZero() && !d.mayRepeat {
				ended = d.ack.ended
			} else {
				expired = latest(expired, ended)
			}
			if ended.IsZero() {
				return ended, expired
			}
			ready = latest(ready, ended)
		}
	}
	// A delivery that got lost blocks the messages that are sent after it too.
	if !g.doubtAt.IsZero() || len(g.faults) > 0 {
		ready = latest(ready, g.afterDoubt(always))
	}
	return ready, expired
}
