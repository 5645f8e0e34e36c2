package store

import "peregrine/store/commitlog"

// diskUse is what a look at the partitions gave.
type diskUse struct {
	path  string // of the fuller partition
	pct   int    // its used share, rounded up
	known bool
}

// measureDisk looks at the partitions of log and queues. coming is how many bytes of the log's partition are about to be
// given back. An error tells which partition does not say.
func (s *Store) measureDisk(pendingFree int64) (diskUse, error) {
	worst := diskUse{known: true}
	var total int64
	for i, dir := range []string{s.set.LogDir, s.set.QueueDir} {
		u, err := s.fsys.DiskUsage(dir)
		if err != nil {
			return diskUse{path: dir}, err
		}
		if i == 0 {
			total = u.Total
		}
		if u.Total == total { // the queues mostly lie on the log's partition
			freed := min(pendingFree, u.Used)
			u.Used -= freed
			u.Usable += freed
		}
		if pct := u.UsedPercent(); pct > worst.pct {
			worst.path, worst.pct = dir, pct
		}
	}
	return worst, nil
}

// checkDisk looks at the space of the partitions. Above diskSpaceWarningLevelRatio sends are refused, until the share is at
// most diskSpaceCleanForciblyRatio again: between the two everything stays as it was (CleanCommitLogService, 5.5.0).
func (s *Store) checkDisk() {
	worst, err := s.measureDisk(0)
	if err != nil {
		// Not a reason to refuse: a write that finds no space says so itself. Nor one to accept again.
		s.usedPct.Store(-1)
		if !s.diskUnknown {
			s.diskUnknown = true
			s.logger.Warn("the disk does not tell its space; the last known state is kept", "path", worst.path, "error", err)
		}
		return
	}
	s.diskUnknown = false
	s.usedPct.Store(int64(worst.pct))
	if forced := worst.pct > s.set.Current().ForcePct; forced != s.diskForced {
		s.diskForced = forced
		if forced && s.cleaner.began.Load() {
			s.cleaner.requestPass()
		}
	}
	switch {
	case worst.pct > s.set.Current().WarnPct:
		if !s.diskFull {
			s.logger.Error("disk full: sends are refused", "path", worst.path, "usedPercent", worst.pct, "threshold", s.set.Current().WarnPct)
		}
		s.diskFull = true
		s.log.SetDiskFull(&DiskFullError{Path: worst.path, UsedPct: worst.pct, Threshold: s.set.Current().WarnPct})
	case worst.pct <= s.set.Current().ForcePct && s.diskFull:
		s.logger.Info("disk has space again: sends are accepted", "path", worst.path, "usedPercent", worst.pct)
		s.diskFull = false
		s.log.SetDiskFull(nil)
	}
}

// expiringFiles is how many files may go next: the mappings of these end early, so that deleting them frees space at once. A mapping takes
// unmapGraceTicks to end; so what a disk that is written quickly will have too much by then counts, too: it would be full before. Called with
// every tick.
func (s *Store) expiringFiles() int {
	wrote := s.Wrote()
	before := &s.wroteHistory[s.ticks%paceTicks]
	grown := int64(0)
	if s.ticks >= paceTicks {
		grown = int64(wrote-*before) * commitlog.UnmapGraceTicks / paceTicks
	}
	*before = wrote
	s.ticks++
	set := &s.set.Current().Retention
	if int(s.usedPct.Load()) > set.UsedPct {
		return set.Batch
	}
	u, err := s.fsys.DiskUsage(s.set.LogDir)
	excess := u.Used + grown - (u.Used+u.Usable)/100*int64(set.UsedPct)
	if err != nil || grown == 0 || excess <= 0 {
		return 0
	}
	return min(set.Batch, int(excess/s.set.SegmentBytes)+1)
}
