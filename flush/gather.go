package flush

import (
	"sync/atomic"
	"time"

	"peregrine/internal/stagetime"
)

// gathering keeps blocking senders together in one sync.
//
// A blocking sender sends again as soon as it has its response. If the next sync began with the
// first sender to return, all others would miss it. The senders would then form two groups that
// take turns, and each send would wait for two syncs. So the next sync waits until the senders of
// the last sync have returned, but at most for three quarters of the time of that
// sync. After a whole sync's time, two groups would be faster.
//
// Senders with a rate of their own do not return, and would only lose that time. So the sync waits
// only if the senders have lately returned in time. That can be seen without any waiting.
//
// Times are results of stagetime.Now.
type gathering struct {
	arrived   atomic.Int64 // sends so far
	expected  atomic.Int64 // the value of arrived at which the senders of the last sync have returned
	dueAt     atomic.Int64 // when they should have
	holdUntil atomic.Int64 // dueAt if the next sync waits for them, and otherwise 0
	wasInTime atomic.Bool

	// Guarded by Committer.turn.
	covered, answered int64 // the values of arrived at the start of the newest sync, and of the one before
	score             int
}

// hot: 0 allocs.
func (g *gathering) arrive(sends int) {
	if g.arrived.Add(int64(sends)) >= g.expected.Load() && stagetime.Now() <= g.dueAt.Load() {
		g.wasInTime.Store(true)
	}
}

// rest returns for how much longer the next sync should wait. It is not positive if the sync may
// begin.
func (g *gathering) rest() time.Duration {
	until := g.holdUntil.Load()
	if until == 0 || g.arrived.Load() >= g.expected.Load() {
		return 0
	}
	return time.Duration(until - stagetime.Now())
}

func (g *gathering) beginSync() {
	g.holdUntil.Store(0)
	g.answered = g.covered
	g.covered = g.arrived.Load()
}

// endSync must come before the responses of the sync are released.
func (g *gathering) endSync(took time.Duration) {
	released := g.covered - g.answered
	if released == 0 {
		return
	}
	if g.wasInTime.Swap(false) {
		g.score = min(g.score+1, gatherScoreMax)
	} else {
		g.score = max(g.score-gatherMissCost, 0)
	}
	// A few of the sends may have come from senders with a rate of their own.
	g.expected.Store(g.arrived.Load() + released - released/16)
	dueAt := stagetime.Now() + int64(min(took/4*3, gatherTimeMax))
	g.dueAt.Store(dueAt)
	if g.score >= gatherScoreMin {
		g.holdUntil.Store(dueAt)
	}
}
