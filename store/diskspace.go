package store

import (
	"math"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// diskLimits returns the limits above which sends are rejected and unexpired files are deleted.
func diskLimits(c *config.Config) (reject, force base.DiskLimit) {
	reject, force = base.DiskLimit{Percent: c.DiskSpaceWarningLevelRatio}, base.DiskLimit{Percent: c.DiskSpaceCleanForciblyRatio}
	if force.Percent == config.Auto {
		force = base.DiskLimit{Percent: forcePercent, FloorBytes: forceFloorBytes}
	}
	if reject.Percent == config.Auto {
		reject = base.DiskLimit{Percent: min(max(rejectPercent, force.Percent+2), 100), FloorBytes: rejectFloorBytes}
	}
	return reject, force
}

// LogDir returns the directory of the log to which the disk limits apply. Of several, that is the
// writable one with the most room.
func (s *Store) LogDir() string { return s.set.EmptiestLogDir(s.fsys) }

// DiskBytes returns the size of the partition of LogDir, or 0 if it is unknown.
func (s *Store) DiskBytes() int64 { return diskBytes(s.fsys, s.LogDir()) }

// LogDirUsage returns the used percentage of the partition of each directory of the log, as far as
// it is known. It returns nil if there is only one.
func (s *Store) LogDirUsage() map[string]int {
	if !s.set.SplitLog() {
		return nil
	}
	percents := map[string]int{}
	for _, dir := range s.set.LogDirs() {
		if u, err := s.fsys.DiskUsage(dir); err == nil {
			percents[dir] = u.UsedPercent()
		}
	}
	return percents
}

// diskUse is the state of the log and queue partitions together.
type diskUse struct {
	path  string // of the fuller one
	pct   int    // rounded up
	known bool

	forceRoom  int64 // bytes until unexpired files are deleted; negative if they are
	rejectRoom int64 // likewise until sends are rejected
	moveRoom   int64 // the bytes that a move can write beside the log
	totalBytes int64 // of the log's partition
	full       bool  // above the limit for sends
	fillsSoon  bool  // see pressure
	past       base.RoomPast
	// short is set while there is too little space to resume rejected sends.
	short *DiskFullError
}

// measureDisk returns the disk usage as it will be once pendingFree bytes of the log are freed. On
// error, path identifies the partition that failed.
func (s *Store) measureDisk(pendingFree int64) (diskUse, error) {
	worst := diskUse{known: true, forceRoom: math.MaxInt64, rejectRoom: math.MaxInt64,
		past: base.RoomPast{Retries: math.MaxInt64, Deliveries: math.MaxInt64}}
	set := s.set.Current()
	isDefault := set.Reject.IsAuto() && set.Force.IsAuto() && set.Retention.Forcing == base.ForceUnlessOwed
	for i, dir := range []string{s.LogDir(), s.set.QueueDir} {
		u, err := s.fsys.DiskUsage(dir)
		if err != nil {
			return diskUse{path: dir, moveRoom: math.MaxInt64}, err
		}
		if i == 0 {
			worst.totalBytes = u.Total
		}
		// The moved records are beside the queues. Some network file systems report no size.
		worst.moveRoom = max(u.Usable-min(base.MoveMarginBytes, u.Total/200), 0)
		if u.Used+u.Usable <= 0 {
			worst.moveRoom = math.MaxInt64
		}
		// The bytes to be freed count for the log's partition. The queues usually share that
		// partition, which is recognized by its total size.
		if u.Total == worst.totalBytes {
			freed := min(pendingFree, u.Used)
			u.Used -= freed
			u.Usable += freed
		}
		reject, force := set.Reject, set.Force
		if isDefault {
			lower := percentForMove(u, min(s.cleaner.owed.Load().bytes, s.set.SegmentBytes))
			reject.Percent -= lower
			force.Percent -= lower
		}
		resume := base.DiskLimit{Percent: reject.Percent - resumePercent, FloorBytes: reject.FloorBytes / 4 * 5}

		// The log is allocated in steps, so it can stop growing up to one step before the limit for
		// sends. That step does not count as room.
		room := reject.Room(u)
		rejectRoom := room - base.AllocationEnd(1, s.set.SegmentBytes)
		forceRoom := min(force.Room(u), rejectRoom)
		worst.rejectRoom = min(worst.rejectRoom, rejectRoom)
		worst.forceRoom = min(worst.forceRoom, forceRoom)
		if lacking := -max(forceRoom, resume.Room(u)); lacking > 0 && !worst.full {
			worst.full = room < 0
			worst.short = reject.Exceeded(dir, u, room+lacking)
			enough := sysio.Usage{Total: u.Total, Used: u.Used - lacking, Usable: u.Usable + lacking}
			worst.short.ResumePct = enough.UsedPercent()
		}
		past := reject.Past(u, s.set.SegmentBytes, s.log.IsReplica())
		worst.past = base.RoomPast{Retries: min(worst.past.Retries, past.Retries), Deliveries: min(worst.past.Deliveries, past.Deliveries)}
		if pct := u.UsedPercent(); pct > worst.pct {
			worst.path = dir
			worst.pct = pct
		}
	}
	// Freeing a file can take a second, and on a small disk a fast producer needs less for the
	// space between the two limits. An early deletion is harmless only if it spares the owed
	// messages. Their copy takes space too until the file is freed, and producers go on meanwhile.
	toMove := min(s.cleaner.owed.Load().bytesInLog, s.set.SegmentBytes)
	worst.fillsSoon = isDefault && worst.rejectRoom < min(s.log.RecentGrowth(), worst.totalBytes/4)+toMove/4*5
	return worst, nil
}

// percentForMove returns by how much the automatic limits are lowered, so that the space behind
// them is enough to move so many bytes; see base.DiskLimit.Past. A disk that is too small for that
// keeps its limits, because it could otherwise not even hold two log files.
func percentForMove(u sysio.Usage, bytes int64) int {
	needed := int(math.Ceil(1.5 * 100 * float64(bytes) / float64(max(u.Used+u.Usable, 1))))
	if needed > reservePercentMax {
		return 0
	}
	return max(needed-(100-rejectPercent), 0)
}

// needsPass reports whether retention may have to delete unexpired files.
func (d *diskUse) needsPass() bool { return d.forceRoom < 0 || d.fillsSoon }

// checkGrowth does not wait for the next tick, which may be too late on a small disk.
func (s *Store) checkGrowth() {
	if disk := s.cleaner.disk(); disk.needsPass() {
		s.cleaner.makeSpace()
	}
}

// checkDisk rejects appends once usage exceeds diskSpaceWarningLevelRatio and accepts them again
// when it falls by resumePercent or to diskSpaceCleanForciblyRatio (CleanCommitLogService, 5.5.0).
func (s *Store) checkDisk() {
	// Read the allocated end before measuring the disk. In the other order, space that is allocated
	// in between would count as room twice: as free on the disk, and as allocated for the log.
	allocated := int64(s.log.AllocatedEnd()) + s.writtenIndex()
	worst, err := s.measureDisk(0)
	if err != nil {
		// The usage is unknown, so keep accepting or rejecting sends as before. If the disk is
		// really full, the writes themselves will fail.
		s.usedPct.Store(-1)
		if !s.diskUnknown {
			s.diskUnknown = true
			s.logger.Warn("disk usage unavailable; keeping the last known state", "path", worst.path, "err", err)
		}
		return
	}
	s.diskUnknown = false
	s.usedPct.Store(int64(worst.pct))
	s.noteRoom(allocated, &worst)
	s.log.SetRoomPast(worst.past, s.creditForDeliveries(&worst))
	if worst.needsPass() {
		s.cleaner.makeSpace()
	}
	switch limit := s.set.Current().Reject; {
	case worst.full, s.diskFull && worst.short != nil && limit == s.exceeded:
		if !s.diskFull {
			s.logger.Error("disk full; rejecting sends", "err", worst.short)
		}
		s.diskFull = true
		s.exceeded = limit
		s.log.SetDiskFull(worst.short)
	case s.diskFull:
		s.logger.Info("disk space available; accepting sends", "path", worst.path, "usedPercent", worst.pct)
		s.diskFull = false
		s.log.SetDiskFull(nil)
	}
}

// creditForDeliveries returns by how much deliveries may exceed their share of the disk. A master
// can find that share used up before it has delivered anything: it may have copied that much as a
// slave, or another program may have taken the space. If all that it owes are due messages, only
// their delivery can free a file. The credit is fixed until retries are accepted again.
func (s *Store) creditForDeliveries(disk *diskUse) int64 {
	if disk.past.Retries >= 0 || s.log.IsReplica() {
		s.deliveryCredit = noCredit
		return 0
	}
	if s.deliveryCredit != noCredit {
		return s.deliveryCredit
	}
	// gain is a little more than that for which facts.canMove moves a file. The second step of the
	// allocation is for the records that are written beside the deliveries.
	gain, step := s.set.SegmentBytes/16*3, base.AllocationEnd(1, s.set.SegmentBytes)
	s.deliveryCredit = 0
	if disk.past.Deliveries < max(gain, step) && disk.moveRoom > 0 {
		s.deliveryCredit = max(min(gain+2*step, disk.moveRoom/2)-disk.past.Deliveries, 0)
	}
	return s.deliveryCredit
}

const noCredit = -1

// noteRoom turns a measurement into a limit for the log and the expected index together, so that
// Room follows the appends between ticks.
func (s *Store) noteRoom(allocated int64, disk *diskUse) {
	s.roomEnd.Store(allocated + disk.rejectRoom)
	if forcing := s.cleaner.set().Forcing; forcing == base.ForceAlways || (forcing == base.ForceUnlessOwed && !s.cleaner.isHeld.Load()) {
		s.diskBytes.Store(0)
		return
	}
	s.diskBytes.Store(disk.totalBytes)
}

// Room returns the bytes that the log may grow by until sends are rejected, and the size of its
// partition. room may be negative. total is 0 if neither is known, or if the room has no end
// because the disk limit deletes old files first.
//
// hot: atomic loads only.
func (s *Store) Room() (room, total int64) {
	total = s.diskBytes.Load()
	return s.roomEnd.Load() - int64(s.Wrote()) - s.indexSpace.expected.Load(), total
}

// SetShortOfSpace makes retention delete expired files at any hour, for a caller that refuses
// writes before the disk limits do.
func (s *Store) SetShortOfSpace(short bool) { s.shortOfSpace.Store(short) }

// warnAboutDisk logs at start-up what the state of the disk will soon lead to.
func (s *Store) warnAboutDisk() {
	disk, err := s.measureDisk(0)
	total := s.DiskBytes()
	if err != nil || total <= 0 {
		return
	}
	if s.set.Retention.Forcing == base.ForceAlways && disk.forceRoom < min(total/20, forceFloorBytes/4) {
		s.logger.Warn("disk nearly full; unexpired messages will be deleted", "path", disk.path, "usedPercent", disk.pct,
			"afterBytes", max(disk.forceRoom, 0),
			"hint", "free some space, raise diskSpaceCleanForciblyRatio or remove cleanFileForciblyEnable=true")
	}
	if s.set.SegmentBytes > total/3 {
		s.logger.Warn("commitlog files are too large for this disk; retention cannot delete the newest", "diskBytes", total,
			"mappedFileSizeCommitLog", s.set.SegmentBytes, "hint", "use a larger disk, or a new store with smaller files")
	}
}
