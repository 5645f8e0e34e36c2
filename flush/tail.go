package flush

import (
	"cmp"
	"time"
)

// TailBytes returns how much may be unsynced before writers should be slowed: what the disk has
// lately written in one Pace.Interval, or in tailTimeMin if that is longer. A sync begins at half
// of that, so the disk stays busy while the other half is written, and no byte waits longer than
// the interval. It is 0 without Options.TailBytesMax.
//
// hot: one atomic load.
func (c *Committer) TailBytes() int64 { return c.tailBytes.Load() }

// PromptBytes is a lower TailBytes for SYNC_FLUSH, while a sender cares about latency. That sender
// waits for all that is unsynced before its message. So the result is what the disk has lately
// written in promptTimeMin, or in a longer time if the disk needs that to reach its bandwidth.
//
// hot: one atomic load.
func (c *Committer) PromptBytes() int64 { return max(c.promptBytes.Load(), promptBytesMin) }

// learnPromptBytes follows a sync of that many bytes. The caller has the turn.
func (c *Committer) learnPromptBytes(bytes int64, took time.Duration) {
	took = max(took, time.Microsecond)
	c.fastestSync = min(cmp.Or(c.fastestSync, took), took)
	allowed := max(promptTimeMin, promptSyncs*c.fastestSync)
	possible := int64(float64(bytes) * float64(allowed) / float64(took))
	mean := c.promptBytes.Load()
	c.promptBytes.Store(mean + (possible-mean)/promptSamples)
}

func (c *Committer) setTailBytes(n int64) {
	c.tailBytes.Store(min(max(n, tailBytesMin), c.opts.TailBytesMax))
}

// learnSpeed follows a sync of that many bytes.
func (c *Committer) learnSpeed(bytes int64, took time.Duration) {
	interval := max(c.pace.Load().Interval, tailTimeMin)
	tail := c.TailBytes()
	possible := float64(bytes) * float64(interval) / float64(max(took, time.Microsecond))
	switch {
	case possible > float64(tail):
		// The disk seems faster than assumed, but raise the tail only in small steps. A sync can
		// look fast because of a disk's cache, a cloud volume's burst credit, or the kernel having
		// written most pages already.
		c.setTailBytes(max(tail, int64(min(possible, float64(4*bytes), 1.25*float64(tail)))))
	case took > interval/2 && bytes >= min(tail/4, tailBytesMin):
		// Lower the tail only after a sync that was both long and large. A shorter or smaller sync
		// shows the disk's latency rather than its speed. The tail is at most halved, in case this
		// was a single stall.
		c.setTailBytes(max(int64(possible), tail/2))
	}
}
