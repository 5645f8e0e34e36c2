package store

import (
	"sort"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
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

	queueFiles     map[queueName][]datadir.DataFile
	lastRecordFile int64 // the start of the newest log file that has a record
}

type queueName struct {
	topic string
	id    message.QueueID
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

// BytesHeldBy returns the size of the log files from a consumer's offset in a queue on, which
// bounds the size of its backlog. The newest file does not count, since it is kept anyway.
func (s Survey) BytesHeldBy(topic string, id message.QueueID, offset message.QueueOffset) int64 {
	for _, f := range s.queueFiles[queueName{topic, id}] {
		// Units are in the order of the log, and are followed by zeros. Find the first unit at or
		// after the offset whose record has not expired.
		var unit Unit
		count := int(f.Size / format.UnitBytes)
		read := func(i int) bool {
			var b [format.UnitBytes]byte
			_, _ = sysio.ReadFileAt(s.fsys, f.Path, b[:], int64(i)*format.UnitBytes) // a failure reads as the end
			unit = format.DecodeUnit(b[:])
			return unit.Size == 0 || (int64(unit.Phy) >= s.lay.Log[0].Start && !unit.IsPreBlank())
		}
		first := max(int(offset)-int(f.Start/format.UnitBytes), 0)
		i := first + sort.Search(count-first, func(i int) bool { return read(first + i) })
		if i < count && read(i) && unit.Valid() {
			return max(s.lastRecordFile-int64(unit.Phy)/s.FileBytes*s.FileBytes, 0)
		}
	}
	return 0
}

// Inspect describes a store directory, or returns the *RefusedError that Open would. It is
// read-only and ignores the lock.
func Inspect(fsys sysio.FS, c *config.Config) (Survey, error) {
	if err := CheckFormat(fsys, c); err != nil {
		return Survey{}, err
	}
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
		var size [4]byte
		if _, err := s.ReadAt(size[:], message.PhyOffset(f.Start)); err == nil && size != [4]byte{} {
			s.lastRecordFile = f.Start
		}
	}
	s.queueFiles = map[queueName][]datadir.DataFile{}
	for _, q := range lay.Queues {
		s.queueFiles[queueName{q.Topic, q.ID}] = q.Files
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
