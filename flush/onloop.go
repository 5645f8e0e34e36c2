package flush

import (
	"peregrine/internal/message"
)

// AsyncLog is a Log whose sync can run without a goroutine that waits for it.
type AsyncLog interface {
	Log

	// StartSync begins a sync of all appended data, and reports whether it could. The eventfd is
	// signalled when the sync has ended. A call of Sync or WriteBack first waits for that end.
	StartSync(eventFD int) bool

	// PollSync reports whether the signal of that sync is known to be still to come.
	PollSync() (isRunning bool)

	// Flushed returns the end of the durable data.
	Flushed() message.PhyOffset
}

// NoEventFD is the argument of SyncOnLoop for a loop that leaves its syncs to the flusher.
const NoEventFD = -1

// NoteSends reports that an event loop has appended this many sends; see gathering. The loop must
// call SyncOnLoop before it sleeps.
//
// hot: 0 allocs, no locks.
func (c *Committer) NoteSends(sends int) {
	if c.syncFlush.Load() {
		c.gathering.arrive(sends)
	}
}

// SyncOnLoop is Request for an event loop, which the eventfd wakes. In SYNC_FLUSH the loop starts
// the sync itself if it can, and later runs the subscribers. A send and its delivery then need no
// change of threads.
//
// If the result is true, the loop must call again after each of its iterations, with the same or a
// later end. Only the loop's own records depend on that. For any other request the flusher takes
// the running sync over, so a loop that stalls delays no other loop.
//
// hot: 0 allocs, never waits.
func (c *Committer) SyncOnLoop(end message.PhyOffset, eventFD int) (mustCallAgain bool) {
	if c.asyncLog != nil && c.syncFlush.Load() && c.tryTurn() {
		mustCallAgain = c.stepOnLoop(end, eventFD)
		c.endTurn()
	}
	if mustCallAgain || c.Flushed() >= end {
		return mustCallAgain
	}
	c.Request(end)
	if c.wakeAt.Load() == gathers && c.gathering.rest() <= 0 {
		c.wakeFlusher(gathers)
	}
	return false
}

// stepOnLoop ends the running sync if it can, and starts the next. It reports whether a sync is
// running that will wake this loop. The caller has the turn.
func (c *Committer) stepOnLoop(end message.PhyOffset, eventFD int) bool {
	if s := c.onLoop; s.to != 0 {
		if c.asyncLog.PollSync() {
			return eventFD == s.eventFD
		}
		if c.asyncLog.Flushed() < s.to {
			return false // the flusher finds out why, and reports a failure
		}
		c.onLoop = runningSync{}
		c.endSync(s, s.to, c.counters.end(s.began))
	}
	if c.Flushed() >= end || eventFD == NoEventFD || c.stopping.Load() || c.gathering.rest() > 0 {
		return false
	}
	// As in Committer.sync, the end is read before the sync begins.
	to := c.log.Wrote()
	if !c.asyncLog.StartSync(eventFD) {
		return false
	}
	c.onLoop = c.beginSync(to, 0)
	c.onLoop.eventFD = eventFD
	return true
}

func (c *Committer) tryTurn() bool {
	select {
	case c.turn <- struct{}{}:
		return true
	default:
		return false
	}
}

func (c *Committer) endTurn() { <-c.turn }
