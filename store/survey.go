package store

import (
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	"peregrine/store/migrate/takeover"
	"peregrine/store/recovery"
)

// Survey describes a store directory that Open would accept.
type Survey struct {
	LogBytes      int64
	FileBytes     int64 // of one log file
	Queues        int
	Aborted       bool     // a broker is running or has crashed
	Warnings      []string // what Open would log about the directory
	Takeover      string   // what Open would convert first, if anything
	ApacheRanLast bool     // or is still running
	FullScan      string   // why Open would read the whole log, if it would; see PredictStart

	fsys sysio.FS
	set  base.Settings
	lay  *datadir.Layout
}

// PredictStart sets FullScan, and adds to Warnings. It reads a few pages of every queue. A broker
// that isRunning is expected to stop cleanly.
func (s *Survey) PredictStart(isRunning bool) {
	s.FullScan = recovery.PredictFullScan(s.fsys, s.set, s.lay, nowMillis(), isRunning)
	s.Warnings = s.lay.Warnings
}

// ReadAt fills b from one log file, as it is before recovery. It returns ErrOutOfRange if no file
// has all of the bytes.
func (s Survey) ReadAt(b []byte, phy message.PhyOffset) (int, error) {
	for _, f := range s.lay.Log {
		if at := int64(phy) - f.Start; at >= 0 && at+int64(len(b)) <= f.Size {
			return sysio.ReadFileAt(s.fsys, f.Path, b, at)
		}
	}
	return 0, ErrOutOfRange
}

// Inspect describes a store directory, or returns the *RefusedError that Open would. It is
// read-only and ignores the lock.
func Inspect(fsys sysio.FS, c *config.Config) (Survey, error) {
	c, err := WithFileSizes(fsys, c)
	if err != nil {
		return Survey{}, err
	}
	set, err := settingsOf(c)
	if err != nil {
		return Survey{}, err
	}
	set.DLedgerDirs, err = dledgerDirs(fsys, c)
	if err != nil {
		return Survey{}, err
	}
	lay, next, err := datadir.Survey(base.Env{FS: fsys, Settings: set}, takeover.Planners...)
	if err != nil {
		return Survey{}, err
	}
	s := Survey{FileBytes: set.SegmentBytes, Queues: len(lay.Queues), Aborted: lay.Crashed, Warnings: lay.Warnings,
		ApacheRanLast: lay.ApacheRanLast, fsys: fsys, set: set, lay: lay}
	if next != nil {
		s.Takeover = next.What
	}
	for _, f := range lay.Log {
		s.LogBytes += f.Size
	}
	return s, nil
}

// SpareBytes returns how much more the store's disk takes before unexpired files are deleted. It is
// negative beyond that, and 0 if the usage is unknown.
func (s *Store) SpareBytes() int64 {
	disk, _ := s.measureDisk(0)
	return disk.forceRoom
}

// DiskRoom returns how many more bytes a partition takes before sends are rejected, and before
// unexpired files are deleted. A value is negative once its limit is exceeded.
func DiskRoom(c *config.Config, u sysio.Usage) (reject, force int64) {
	rejectLimit, forceLimit := diskLimits(c)
	return rejectLimit.Room(u), forceLimit.Room(u)
}
