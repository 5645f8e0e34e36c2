package store

import "peregrine/store/format"

// deleteLogFile deletes f, the oldest log file, and reports whether that succeeded. The caller holds passMu.
func (c *cleaner) deleteLogFile(f *format.Segment, gone bool) bool {
	d, err := c.s.log.DeleteOldest(gone)
	if err != nil && !c.removeFailed {
		c.s.logger.Error("a commitlog file cannot be deleted; it is tried again with every look", "file", f.Path, "error", err)
	}
	if c.removeFailed = err != nil; err != nil {
		return false
	}
	c.counts.files.Add(1)
	if d != nil {
		c.pending.Add(d.Size())
		c.pendingDeletion = append(c.pendingDeletion, d)
		c.freeUnmapped()
	}
	return true
}

// freeDeleted is a wake-up by the ticker: mappings were closed.
func (c *cleaner) freeDeleted() {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	c.freeUnmapped()
}

// freeUnmapped gives the blocks of deleted files back, those that nobody has mapped. In steps: to free a whole
// file at once keeps the journal of the file system busy, and with it the syncs of the log. The caller holds passMu.
func (c *cleaner) freeUnmapped() {
	kept := c.pendingDeletion[:0]
	for _, d := range c.pendingDeletion {
		if d.Mapped() {
			kept = append(kept, d)
			continue
		}
		for d.Size() > 0 {
			step := min(d.Size(), shrinkStepBytes)
			if err := d.Shrink(step); err != nil {
				break // Close gives back the rest
			}
			c.pending.Add(-step)
			c.counts.bytes.Add(step)
			if d.Size() > 0 && !c.pause(shrinkPause) {
				break
			}
		}
		d.Close()
		c.pending.Add(-d.Size())
		c.counts.bytes.Add(d.Size())
	}
	clear(c.pendingDeletion[len(kept):])
	c.pendingDeletion = kept
}

// closeDeleted closes the descriptors of deleted files: the store is being closed, the system gives their blocks back.
func (c *cleaner) closeDeleted() {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	for _, d := range c.pendingDeletion {
		d.Close()
	}
	c.pendingDeletion = nil
}
