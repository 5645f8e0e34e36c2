package simulation

import (
	"slices"
	"strings"
	"time"

	"peregrine/wire"
)

// freeLossesMax is how often a message may get lost on its way to a push consumer before the losses
// count as attempts. See "Broken connections" in docs/reference/differences.md.
const freeLossesMax = 8

// lostPop is a pop to which a broker may have given messages that the member has not got.
type lostPop struct {
	interval
	// abandoned means that the member's process has ended during the pop, and that the broker may
	// not have been told so.
	abandoned bool
}

// beginPop enters a pop, which counts as lost until endPop knows better.
func (a *app) beginPop() *lostPop {
	p := &lostPop{interval: interval{began: time.Now()}}
	a.group.lostPops = append(a.group.lostPops, p)
	return p
}

func (a *app) endPop(p *lostPop, r reply) {
	p.ended = r.ended
	p.abandoned = !a.runs() && !a.announcedEnd
	isAnswered := r.ok() || r.code == wire.ResponsePollingTimeout || !a.inDoubt(r)
	// A node that loses its link to the master forwards the pop again, unknown to the client.
	mayBeForwardedTwice := len(a.addrs) > 1 && a.faultSince(r.began, interruptsMaster)
	// The broker cancels the pops of a member that announces its end. If a worker has just taken a
	// message for such a pop, the response is empty, and the message returns through the retry
	// topic.
	mayBeCancelled := a.leaving && a.group.grpc && r.code == wire.ResponsePollingTimeout
	hasArrived := isAnswered && a.runs() && !mayBeForwardedTwice && !mayBeCancelled
	wasNeverSent := strings.Contains(r.remark, "Error while dialing")
	if hasArrived || wasNeverSent {
		a.group.lostPops = slices.DeleteFunc(a.group.lostPops, func(other *lostPop) bool { return other == p })
	}
}

// lostPopsOf returns the lost pops that may have taken m before a moment, oldest first.
func (g *liveGroup) lostPopsOf(m *liveMessage, before time.Time) []*lostPop {
	return slices.DeleteFunc(slices.Clone(g.lostPops), func(p *lostPop) bool {
		return p.began.After(before) || g.lastEffect(p.interval).Before(m.send.began)
	})
}

// foundDead enters a message of the dead letter queue, which the broker has stored at a time. It
// fails unless the message may have used up its attempts by then.
func (g *liveGroup) foundDead(m *liveMessage, stored wall) {
	c := g.of(m)
	if c.dead {
		return
	}
	c.dead = true
	g.printf("%s is a dead letter of %s", m.id, g.name)
	if c.forwarded {
		return // an ordered push consumer uses up the retries within one delivery
	}
	if g.hadDeadLetters || !m.isTracked() {
		return // the group had other settings then, or the topic has been deleted
	}
	// A group that pulls uses up an attempt only with a send-back, whatever faults there are.
	failed := c.sendBacks
	for _, d := range c.attempts {
		if d.wasPopped && g.mayHaveFailed(d) {
			failed++
		}
	}
	lost := g.lostAttempts(m, stored)
	if failed+lost <= g.retries {
		g.failf("needless dead letter", "%v is a dead letter of %s after %d failed and at most %d lost attempts, want %d attempts",
			m, g.name, failed, lost, g.retries+1)
	}
	g.counts[checkedDeadLetters]++
}

// mayHaveFailed reports whether the broker may count a popped delivery as a failed attempt.
func (g *liveGroup) mayHaveFailed(d *attempt) bool { return g.mayLackAck(d) && !d.returned }

// lostAttempts returns the most attempts that m can have used up in responses that no member has
// got, before it was stored as a dead letter.
func (g *liveGroup) lostAttempts(m *liveMessage, stored wall) (n int) {
	died := g.momentOf(stored).Add(g.behind + clockTick)
	invisible := g.invisible - g.ahead - g.behind - clockTick
	if g.stepped.After(m.send.began) { // a step of the clock ends all invisible times
		died = time.Now()
		invisible = 0
	}
	pops := g.lostPopsOf(m, died)
	if g.renews {
		for _, p := range pops {
			if p.abandoned {
				n++
			}
		}
		mayBeFree := len(pops) - n + len(g.of(m).attempts)
		return n + max(mayBeFree-freeLossesMax, 0)
	}

	// Each loss hides the message from a simple consumer for a whole invisible time. So ten pops
	// that fail in one instant can cost it only one attempt.
	visible := m.send.began
	for _, p := range pops {
		taken := latest(visible, p.began)
		returns := taken.Add(invisible)
		if !taken.After(g.lastEffect(p.interval)) && !returns.After(died) {
			visible = returns
			n++
		}
	}
	return n
}
