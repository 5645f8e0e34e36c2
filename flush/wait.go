package flush

import (
	"time"

	"peregrine/internal/message"
)

// waiter represents a goroutine blocked in Wait. The flusher owns it while it is in the list.
type waiter struct {
	end    message.PhyOffset
	index  int        // in Committer.waiters, or -1; guarded by Committer.mu
	result chan error // capacity 1; receives one value if the flusher removes the waiter
}

// takeWaiter returns a waiter whose channel is empty.
func (c *Committer) takeWaiter() *waiter {
	if w, ok := c.pool.Get().(*waiter); ok {
		return w
	}
	return &waiter{result: make(chan error, 1)}
}

// Wait blocks until the log is durable up to end. A zero deadline means no limit. It returns nil,
// ErrFlushTimeout, ErrStopped, ErrTooManyWaiters or the sticky *SyncError. In ASYNC_FLUSH it
// triggers an immediate sync. Event loops and subscribers must not call it.
func (c *Committer) Wait(end message.PhyOffset, deadline time.Time) error {
	if c.Flushed() >= end {
		return nil
	}
	w := c.takeWaiter()
	w.end = end
	if err, waits := c.addWaiter(w); !waits {
		c.pool.Put(w)
		return err
	}
	raise(&c.requested, int64(end))
	raise(&c.urgent, int64(end))
	c.wakeFlusher(c.wakeAt.Load())

	var expired <-chan time.Time
	if !deadline.IsZero() {
		timer := time.NewTimer(time.Until(deadline))
		defer timer.Stop()
		expired = timer.C
	}
	var err error
	select {
	case err = <-w.result:
	case <-expired:
		if c.removeWaiter(w) {
			err = ErrFlushTimeout
		} else {
			err = <-w.result
		}
	}
	c.pool.Put(w)
	return err
}

// addWaiter adds w to the list, unless the result is already known. It reads the flushed offset
// under the lock that releaseUpTo takes after the offset advances, so no waiter is missed.
func (c *Committer) addWaiter(w *waiter) (err error, waits bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.Flushed() >= w.end {
		return nil, false
	}
	if c.ended {
		if err := c.Err(); err != nil {
			return err, false
		}
		return ErrStopped, false
	}
	if len(c.waiters) >= MaxWaiters {
		return ErrTooManyWaiters, false
	}
	w.index = len(c.waiters)
	c.waiters = append(c.waiters, w)
	return nil, true
}

// removeWaiter removes w from the list. If it returns false, the flusher has already sent a result.
func (c *Committer) removeWaiter(w *waiter) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.index < 0 {
		return false
	}
	c.removeLocked(w.index)
	return true
}

// removeLocked replaces the waiter at index i with the last one.
func (c *Committer) removeLocked(i int) {
	last := len(c.waiters) - 1
	c.waiters[i].index = -1
	if i != last {
		c.waiters[i] = c.waiters[last]
		c.waiters[i].index = i
	}
	c.waiters[last] = nil
	c.waiters = c.waiters[:last]
}

// releaseUpTo releases the waiters whose offset is at most upTo.
func (c *Committer) releaseUpTo(upTo message.PhyOffset) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := len(c.waiters) - 1; i >= 0; i-- {
		if w := c.waiters[i]; w.end <= upTo {
			c.removeLocked(i)
			w.result <- nil
		}
	}
}

// release fails all current waiters with err and stops accepting new ones.
func (c *Committer) release(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
	for len(c.waiters) > 0 {
		w := c.waiters[len(c.waiters)-1]
		c.removeLocked(w.index)
		w.result <- err
	}
}
