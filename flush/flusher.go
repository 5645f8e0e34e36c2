package flush

import (
	"cmp"
	"math"
	"time"

	"peregrine/internal/message"
)

// flusher is the private state of the flusher goroutine.
type flusher struct {
	timer *time.Timer // stopped unless the flusher sleeps with a time limit

	// dirtySince is when unflushed data was first seen after the last sync, or zero. ASYNC_FLUSH
	// only.
	dirtySince time.Time
	// nextCheck is when LeastPages is next evaluated.
	nextCheck time.Time
	// slowSync is the time of the slowest of the recent syncs.
	slowSync time.Duration

	// The end of the log at the last writeback, the time at which that began, and the time of all
	// writebacks since the last sync.
	wroteBack   int64
	wroteBackAt time.Time
	writingBack time.Duration
}

func (c *Committer) run() {
	defer close(c.done)
	f := flusher{timer: time.NewTimer(time.Hour)}
	f.timer.Stop()
	for !c.stopping.Load() {
		due, wakeAt, sleep := c.decide(&f)
		isHealthy := true
		switch {
		case due:
			// Data that is appended during this sync is not covered by it, so its age counts from
			// now. If nothing is appended, decide resets these times.
			f.dirtySince = time.Now()
			f.nextCheck = f.dirtySince.Add(c.pace.Load().Interval)
			isHealthy = c.sync(&f)
		case c.syncFlush.Load() || c.opts.WriteBackBytes == 0:
			c.park(&f, wakeAt, sleep)
		default:
			isHealthy = c.writeBackOrPark(&f, wakeAt, sleep)
		}
		if !isHealthy {
			return
		}
	}
	for end := c.log.Wrote(); c.Flushed() < end; {
		if !c.sync(&f) {
			return
		}
	}
	c.release(ErrStopped)
}

// decide reports whether a sync is due. If not, it returns the offset at which to wake and the
// longest time to sleep (0 for no limit).
func (c *Committer) decide(f *flusher) (due bool, wakeAt int64, sleep time.Duration) {
	flushed, wrote := c.flushed.Load(), int64(c.log.Wrote())
	if wrote <= flushed {
		// Nothing is unflushed. This looks at Wrote and not at the requested offset: a request past
		// Wrote is a caller's bug, but must not make the flusher spin.
		f.dirtySince = time.Time{}
		return false, flushed + 1, 0
	}
	if c.syncFlush.Load() {
		return c.decideInSyncFlush(flushed)
	}
	early := int64(never)
	if tail := c.TailBytes(); tail > 0 {
		early = flushed + max(tail/2, 1)
	}
	if c.urgent.Load() > flushed || wrote >= early {
		return true, 0, 0
	}

	now, pace := time.Now(), c.pace.Load()
	if f.dirtySince.IsZero() {
		f.dirtySince = now
		f.nextCheck = now.Add(pace.Interval)
	}
	ageMax := cmp.Or(pace.ThoroughInterval, math.MaxInt64)
	if pace.LossWindow > 0 {
		ageMax = min(ageMax, pace.LossWindow-lossWindowMargin-2*f.slowSync)
	}
	if sleep = ageMax - now.Sub(f.dirtySince); sleep <= 0 {
		return true, 0, 0
	}
	if pace.Interval > 0 {
		if !now.Before(f.nextCheck) {
			if wrote/pageSize-flushed/pageSize >= pace.LeastPages {
				return true, 0, 0
			}
			f.nextCheck = now.Add(pace.Interval)
		}
		sleep = min(sleep, f.nextCheck.Sub(now))
	}
	return false, early, sleep
}

func (c *Committer) decideInSyncFlush(flushed int64) (due bool, wakeAt int64, sleep time.Duration) {
	if c.requested.Load() <= flushed {
		return false, flushed + 1, 0
	}
	if rest := c.gathering.rest(); rest > 0 && c.urgent.Load() <= flushed {
		return false, gathers, rest
	}
	return true, 0, 0
}

// writeBackOrPark passes the time between two syncs of ASYNC_FLUSH. It writes the log back whenever
// that has grown by Options.WriteBackBytes, and otherwise parks. It returns false if a writeback
// failed.
func (c *Committer) writeBackOrPark(f *flusher, wakeAt int64, sleep time.Duration) bool {
	wrote := c.log.Wrote()
	dueAt := max(f.wroteBack, c.flushed.Load()) + c.opts.WriteBackBytes
	if int64(wrote) < dueAt {
		c.park(f, min(wakeAt, dueAt), sleep)
		return true
	}
	if rest := writeBackIntervalMin - time.Since(f.wroteBackAt); rest > 0 {
		c.park(f, wakeAt, min(sleep, rest))
		return true
	}
	c.turn <- struct{}{}
	defer c.endTurn()
	if c.onLoop.to != 0 {
		return c.takeOver()
	}
	f.wroteBack = int64(wrote)
	f.wroteBackAt = time.Now()
	began := c.counters.begin(true)
	err := c.log.WriteBack()
	f.writingBack += c.counters.end(began)
	if err != nil {
		c.fail(&SyncError{From: c.Flushed(), To: wrote, Cause: err})
	}
	return err == nil
}

// park sleeps until a request reaches wakeAt, Wait or Stop is called, or sleep elapses.
func (c *Committer) park(f *flusher, wakeAt int64, sleep time.Duration) {
	c.wakeAt.Store(wakeAt)
	// Check again after publishing wakeAt. A request that was made just before has not woken the
	// flusher.
	if c.stopping.Load() || c.reached(wakeAt) {
		c.unpark(wakeAt)
		return
	}
	if sleep <= 0 {
		<-c.wake
		return
	}
	f.timer.Reset(sleep)
	select {
	case <-c.wake:
		f.timer.Stop()
	case <-f.timer.C:
		c.unpark(wakeAt)
	}
}

// unpark resets wakeAt. If another goroutine got there first, it consumes that goroutine's token.
func (c *Committer) unpark(wakeAt int64) {
	if !c.wakeAt.CompareAndSwap(wakeAt, awake) {
		<-c.wake
	}
}

// reached reports whether the flusher has work and must not sleep. Like decide, it ignores requests
// past Wrote.
func (c *Committer) reached(wakeAt int64) bool {
	if wakeAt == gathers {
		return c.gathering.rest() <= 0 || c.urgent.Load() > c.flushed.Load()
	}
	if c.syncFlush.Load() && wakeAt > c.flushed.Load()+1 {
		// SetSync has switched to SYNC_FLUSH since decide chose this wakeAt for ASYNC_FLUSH, so
		// decide must run again.
		return true
	}
	wrote := int64(c.log.Wrote())
	return min(c.requested.Load(), wrote) >= wakeAt || min(c.urgent.Load(), wrote) > c.flushed.Load()
}

// runningSync is a sync that has begun.
type runningSync struct {
	from, to message.PhyOffset
	began    int64 // a result of stagetime.Now
	// writingBack is the time of the writebacks that have done a part of its work.
	writingBack time.Duration
	eventFD     int // of the event loop that has started it
}

// sync performs one sync and notifies subscribers and waiters. It returns false if the sync failed.
func (c *Committer) sync(f *flusher) bool {
	c.turn <- struct{}{}
	defer c.endTurn()
	if c.onLoop.to != 0 {
		return c.takeOver()
	}
	// Read the end before the sync begins. Data that is appended during the sync may not be
	// durable, and must not be acknowledged.
	to := c.log.Wrote()
	if to <= c.Flushed() {
		return true // an event loop has finished a sync since decide
	}
	s := c.beginSync(to, f.wroteBack)
	s.writingBack = f.writingBack
	took, isHealthy := c.await(s)
	f.writingBack = 0
	// The cap keeps one stall of the disk from being followed by hundreds of early syncs.
	f.slowSync = min(max(took, f.slowSync*7/8), c.pace.Load().LossWindow)
	return isHealthy
}

// takeOver waits for the sync that an event loop has started. It returns false if the sync failed.
func (c *Committer) takeOver() bool {
	_, isHealthy := c.await(c.onLoop)
	c.onLoop = runningSync{}
	return isHealthy
}

// beginSync counts a sync up to the offset to. The data before wroteBack is on the device already.
func (c *Committer) beginSync(to message.PhyOffset, wroteBack int64) runningSync {
	from := c.Flushed()
	c.gathering.beginSync()
	began := c.counters.begin(int64(to)-max(int64(from), wroteBack) >= fullBatchBytes)
	return runningSync{from: from, to: to, began: began}
}

// await lets the log perform s, and reports how long s has taken and whether it has succeeded.
func (c *Committer) await(s runningSync) (took time.Duration, isHealthy bool) {
	upTo, err := c.log.Sync(s.to)
	took = c.counters.end(s.began)
	upTo = min(upTo, s.to)
	if err == nil && upTo <= s.from {
		err = errNoProgress
	}
	if err != nil {
		c.counters.countSync(took)
		c.fail(&SyncError{From: s.from, To: s.to, Cause: err})
		return took, false
	}
	c.endSync(s, upTo, took)
	return took, true
}

// endSync notifies subscribers and waiters that s has made the log durable up to upTo.
func (c *Committer) endSync(s runningSync, upTo message.PhyOffset, took time.Duration) {
	c.counters.countSync(took)
	c.learnSpeed(int64(upTo-s.from), took+s.writingBack)
	c.learnPromptBytes(int64(upTo-s.from), took)
	c.gathering.endSync(took)
	c.flushed.Store(int64(upTo))
	for _, notify := range c.subscribers {
		notify(upTo, nil)
	}
	c.releaseUpTo(upTo)
}

// fail records the sticky error and passes it to all subscribers and waiters.
func (c *Committer) fail(e *SyncError) {
	c.failure.Store(e)
	c.logger.Error("commitlog sync failed; no further sends are acknowledged",
		"from", int64(e.From), "to", int64(e.To), "err", e.Cause)
	for _, notify := range c.subscribers {
		notify(message.PhyOffset(c.flushed.Load()), e)
	}
	c.release(e)
}
