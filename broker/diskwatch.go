package broker

import (
	"errors"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

var (
	errAppendHangs = errors.New("a write to the commit log makes no progress")
	errSyncHangs   = errors.New("a flush to disk makes no progress")
)

// diskWatch tells whether the disk is full or hangs. It only samples memory, so it works while
// everything that touches the disk is stuck. One goroutine uses it.
type diskWatch struct {
	b *Broker

	wrote    message.PhyOffset
	moved    time.Time // when appends were last seen to be idle or to progress
	worked   time.Time // when there was last no problem
	reported bool
}

// fault takes a sample, and returns the problem that the controller must know of, or nil. A problem
// counts once it has lasted for diskFaultMin, because a problem that clears by itself is cheaper
// than a failover. A problem that the broker has started with counts at once. Otherwise a replica
// that restarts in a full cluster would look healthy, and take the master's role for nothing.
func (d *diskWatch) fault(now time.Time) error {
	err := d.problem(now)
	if err == nil {
		d.worked = now
	}
	if now.Sub(d.worked) < diskFaultMin {
		d.reported = false
		return nil
	}
	if !d.reported {
		d.b.logger.Warn("telling the controller that the disk is full or hangs", "err", err)
	}
	d.reported = true
	return err
}

// preventsClose reports whether closing the store would fail or hang with a fault of the disk. A
// disk that has only crossed diskSpaceWarningLevelRatio still has room for the last writes.
func (d *diskWatch) preventsClose(fault error) bool {
	if full, ok := errors.AsType[*store.DiskFullError](fault); ok {
		// On a very small disk, closeBytesMin is more than the space behind the limit.
		lacksRoom := full.Free < closeBytesMin && full.UsedPct > 99
		return full.Cause != nil || lacksRoom || d.b.store.CommitLog().HasFailedWrites()
	}
	return fault != nil
}

func (d *diskWatch) problem(now time.Time) error {
	st, cfg := d.b.store, d.b.live.Get()
	if wrote := st.Wrote(); wrote != d.wrote || d.moved.IsZero() || !st.CommitLog().Appending() {
		d.wrote = wrote
		d.moved = now
	}
	limit := time.Duration(cfg.SyncFlushTimeout) * time.Millisecond
	if now.Sub(d.moved) > limit {
		return errAppendHangs
	}
	if !cfg.SyncFlushed() {
		limit *= asyncSyncFactor
	}
	if time.Duration(d.b.engine.Stats().Flush.RunningNs) > limit {
		return errSyncHangs
	}
	return st.Health()
}
