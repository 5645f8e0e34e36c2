package store

import "peregrine/store/commitlog"

// diskUse is the usage of the fuller of the log and queue partitions.
type diskUse struct {
	path  string
	pct   int // rounded up
	known bool
}

// measureDisk returns the disk usage as it will be once pendingFree bytes of the log are freed. On
// error, path identifies the partition that failed.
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
		if u.Total == total { // the queues usually share the log's partition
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

// checkDisk rejects appends once usage exceeds diskSpaceWarningLevelRatio and accepts them again
// when it falls to diskSpaceCleanForciblyRatio (CleanCommitLogService, 5.5.0).
func (s *Store) checkDisk() {
	worst, err := s.measureDisk(0)
	if err != nil {
		// Keep the current state. If the disk is full, writes will report it.
		s.usedPct.Store(-1)
		if !s.diskUnknown {
			s.diskUnknown = true
			s.logger.Warn("disk usage unavailable; keeping the last known state", "path", worst.path, "err", err)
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
			s.logger.Error("disk full; rejecting sends", "path", worst.path, "usedPercent", worst.pct, "threshold", s.set.Current().WarnPct)
		}
		s.diskFull = true
		s.log.SetDiskFull(&DiskFullError{Path: worst.path, UsedPct: worst.pct, Threshold: s.set.Current().WarnPct})
	case worst.pct <= s.set.Current().ForcePct && s.diskFull:
		s.logger.Info("disk space available; accepting sends", "path", worst.path, "usedPercent", worst.pct)
		s.diskFull = false
		s.log.SetDiskFull(nil)
	}
}

// expiringFiles estimates how many log files retention will delete soon. They are unmapped early so
// that deletion frees space immediately. Unmapping takes UnmapGraceTicks, so the estimate includes
// the growth expected in that time. It must be called on every tick.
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
