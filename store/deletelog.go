package store

import "peregrine/store/format"

// deleteLogFile deletes f, the oldest log file, and reports whether that succeeded. The caller
// holds passMu.
func (c *cleaner) deleteLogFile(f *format.Segment, gone bool) bool {
	c.deleting.Store(f)
	d, err := c.s.log.DeleteOldest(gone)
	c.deleting.Store(nil)
	if err != nil && !c.removeFailed {
		c.s.logger.Error("commitlog file deletion failed; will retry", "file", f.Path, "err", err)
	}
	c.removeFailed = err != nil
	if err != nil {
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

// freeDeleted runs after the ticker has closed mappings.
func (c *cleaner) freeDeleted() {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	c.freeUnmapped()
}

// freeUnmapped frees the blocks of deleted files that are no longer mapped. It works in steps
// because freeing a whole file at once stalls the file system journal, and with it the log's syncs.
// The caller holds passMu.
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
				// Give up on small steps. The Close below frees the rest at once.
				break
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
		c.s.log.RetryAllocation()
	}
	clear(c.pendingDeletion[len(kept):])
	c.pendingDeletion = kept
}

// closeDeleted closes the deleted files at shutdown and leaves freeing them to the kernel.
func (c *cleaner) closeDeleted() {
	c.passMu.Lock()
	defer c.passMu.Unlock()
	for _, d := range c.pendingDeletion {
		d.Close()
	}
	c.pendingDeletion = nil
}
