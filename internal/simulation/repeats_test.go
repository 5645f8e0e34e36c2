package simulation

import (
	"slices"
	"time"
)

// A consumer that pulls can get a message a second time in three ways, and this file has a rule for
// each of them:
//
//   - It takes over a queue, and the broker tells it an old offset: checkStart.
//   - The response to a pull sends it back in its queue: checkAdvance.
//   - The retry topic has a further copy of the message: checkCopy.

// pulledQueue is what the members of a group have told the broker about one queue.
type pulledQueue struct {
	commits []*offsetCommit // in the order in which they began
	rewinds []interval      // the pulls whose responses have sent a member back
}

// offsetCommit is a request that carries a consumer offset.
type offsetCommit struct {
	interval
	offset   int64
	answered bool
	accepted bool // the broker has certainly stored the offset
}

func (p *puller) queueHistory() *pulledQueue {
	if p.group.pulled[p.topicQueue] == nil {
		p.group.pulled[p.topicQueue] = new(pulledQueue)
	}
	return p.group.pulled[p.topicQueue]
}

// beginCommit precedes a request that commits the puller's offset.
func (p *puller) beginCommit() *offsetCommit {
	c := &offsetCommit{interval: interval{began: time.Now()}, offset: p.offset}
	q := p.queueHistory()
	q.commits = append(q.commits, c)
	return c
}

func (p *puller) endCommit(c *offsetCommit, r reply, accepted bool) {
	c.ended = r.ended
	c.answered = accepted || !p.inDoubt(r)
	c.accepted = accepted
}

// mayHavePendingReset reports whether the broker may be waiting to tell the group of a reset. Until
// a pull has fetched the reset, the broker acknowledges commits and ignores them.
func (p *puller) mayHavePendingReset() bool {
	g := p.group
	if g.resetCount() == 0 {
		return false
	}
	return p.lastPull.began.IsZero() || g.resetsSince(p.lastPull.began) > 0 || p.mayBeUnsaved(p.lastPull)
}

// resetCount includes the reset with which a gRPC group is created.
func (g *liveGroup) resetCount() int {
	if g.beganWithReset {
		return len(g.resets) + 1
	}
	return len(g.resets)
}

// checkStart fails if the offset that a query has returned is older than the last commit that the
// broker must have kept. During a rebalance two members commit for one queue, so any commit that
// may have arrived later is right too, even if its offset is lower.
func (p *puller) checkStart(query interval) {
	commits := p.queueHistory().commits
	known := p.offsetsKnownUntil(query)
	var kept *offsetCommit
	for _, c := range commits {
		if c.accepted && c.endedBefore(known) && !p.mayBeUnsaved(c.interval) {
			kept = c
		}
	}
	if kept == nil || p.group.resetsSince(kept.began) > 0 {
		return
	}
	explainsOffset := func(c *offsetCommit) bool {
		mayBeLater := !c.endedBefore(kept.began) || !c.answered && p.lastEffect(c.interval).After(kept.began)
		return mayBeLater && c.offset <= p.offset
	}
	if !slices.ContainsFunc(commits, explainsOffset) {
		p.failf("repeated delivery", "%s is told to start %s/%d at offset %d, although its group has committed offset %d %v ago",
			p.id, p.topic, p.queue, p.offset, kept.offset, time.Since(kept.ended))
	}
	if kept.offset > 0 {
		p.counts[resumedQueues]++
	}
}

// offsetsKnownUntil returns the time before which a commit must be known to the node that answers a
// query. After a blackout, a slave has only its last saved offsets until a master confirms its log.
func (p *puller) offsetsKnownUntil(query interval) time.Time {
	for _, f := range p.faults {
		if !f.savedBeforeBlackout.IsZero() && !f.endedBefore(query.began) {
			p.allowed[offsetAfterBlackout.name]++
			return f.savedBeforeBlackout
		}
	}
	return query.began
}

// checkAdvance fails if the response to a pull has a record that the puller has passed, or if its
// next offset leads back to such a record. Each reset may send the group back once in each queue.
func (p *puller) checkAdvance(pull interval, records []record, next int64) {
	passed := p.offset
	for _, r := range records {
		if r.offset < passed {
			p.failf("repeated delivery", "%s gets offset %d of %s/%d, want at least offset %d", p.id, r.offset, p.topic, p.queue, passed)
		}
		passed = r.offset + 1
	}
	if next >= passed || !p.hasOffset() {
		return
	}
	if reason := p.mayLookStale(); reason != nil {
		p.allowed[reason.name]++
		if reason == awayForARun { // it continues at the group's offset, and not further back
			p.offset = next
			p.checkStart(pull)
		}
		return
	}
	q := p.queueHistory()
	before := len(q.rewinds)
	q.rewinds = slices.DeleteFunc(q.rewinds, p.mayBeUnsaved)
	resets := p.group.resetCount()
	if len(q.rewinds) >= resets {
		p.failf("repeated delivery", "%s is sent back from offset %d to %d of %s/%d, although its group has followed all its %d resets",
			p.id, passed, next, p.topic, p.queue, resets)
	}
	if before >= resets {
		p.allowed[resetAgain.name]++
	}
	q.rewinds = append(q.rewinds, pull)
	p.counts[followedResets]++
}

// mayLookStale returns why the broker may take the puller's position to be from before its queue
// became shorter, or nil.
func (p *puller) mayLookStale() *allowance {
	valid := latest(p.since, p.lastPull.began)
	if p.faultSince(valid, losesSends) {
		return shorterQueue
	}
	// The broker saves a pull after a while, like a commit.
	newMasters := 0
	for _, f := range p.faults {
		if !f.endedBefore(valid.Add(-saveTime)) {
			newMasters += f.newMasters
		}
	}
	if newMasters > 1 {
		return awayForARun
	}
	return nil
}

// checkCopy fails if a group pulls more copies of a message from its retry topic than there were
// reasons to make: send-backs, redeliveries, and pops that were not acknowledged before the group
// began to pull.
func (g *liveGroup) checkCopy(next *attempt) {
	m := next.message
	c := g.of(m)
	copies := map[int64]bool{next.record.offset: true}
	openPops := 0
	for _, d := range c.attempts {
		// A copy can get a new offset when a power cut takes it, or when the group changes its
		// kind.
		keepsOffset := d.request.began.After(g.converted) && !g.mayBeLost(interval{m.send.began, d.request.ended})
		switch {
		case d.wasPopped && !d.isRetry && g.mayLackAck(d):
			openPops++
		case !d.wasPopped && d.isRetry && keepsOffset:
			copies[d.record.offset] = true
		}
	}
	// The pop of a retry only replaces one copy with the next. So a lost pop counts only if it may
	// have read the message from the topic itself, which a group does once, and once more for each
	// reset.
	unseenReads := max(1+g.resetsSince(m.send.began)-openPops, 0)
	openPops += min(len(g.lostPopsOf(m, time.Now())), unseenReads)

	wasInterrupted := g.faultSince(m.send.began, func(f *fault) bool { return interruptsMaster(f) || f.failsIO })
	mayBeMoved := g.spansConversion(m) || openPops > 0 || c.redeliveries > 0
	switch {
	case len(copies) <= c.sendBacks+c.redeliveries+openPops:
	case wasInterrupted && mayBeMoved:
		g.allowed[movedTwice.name]++
	case wasInterrupted && c.sendBacks > 0 && g.s.trace.sawCorruption():
		g.allowed[corruptCopy.name]++
	default:
		g.failf("repeated delivery", "%s gets copy number %d of %v, after %d send-backs, %d redeliveries and %d pops without an ack",
			next.member.id, len(copies), m, c.sendBacks, c.redeliveries, openPops)
	}
}
