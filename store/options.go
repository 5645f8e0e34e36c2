package store

import (
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Options is what Open needs.
type Options struct {
	FS     sysio.FS       // nil: the machine's file system
	Config *config.Config // required; only read
	Logger *slog.Logger   // nil: no lines
	// Now is the clock of store times, nil the machine's. Called under the append lock once per batch: it must be quick.
	Now func() message.Millis
	// Progress is called about once per second while Open recovers, on a goroutine of its own; nil is allowed.
	Progress func(RecoveryProgress)
	// Prepare may change the directory before it is recovered, for `peregrine dump --repair`: it is called with the lock held, on a
	// directory that is not refused. begin marks the directory as one that crashed, of an unknown run, so that whatever becomes of
	// the changes, the next start looks at everything: call it before the first one. An error of Prepare is Open's. May be nil.
	Prepare func(begin func() error) error
}

// Open takes the directory that the configuration names, makes it if it is missing, recovers it and makes it ready to append.
// The lock is taken before anything is looked at. Errors: a *LockedError (at once) when another process works on the directory,
// a *RefusedError when its content cannot be taken over, else what the file system said. A directory that is refused is left
// as it was.
//
// Dispatch has to begin at Recovery().RedispatchFrom. Next offsets are right from the beginning; Max of a queue is complete
// when dispatch has reached Recovery().End.
func Open(o Options) (*Store, error) {
	if o.FS == nil {
		o.FS = sysio.OS{}
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Now == nil {
		o.Now = nowMillis
	}
	set, err := settingsOf(o.Config)
	if err != nil {
		return nil, err
	}
	set.Prepare = o.Prepare
	return open(o.FS, set, o.Logger, o.Now, o.Progress)
}

// Check tells whether Open would refuse the directory that the configuration names: a *RefusedError. It changes nothing and does
// not look at the lock.
func Check(fsys sysio.FS, c *config.Config) error {
	set, err := settingsOf(c)
	if err == nil {
		_, err = datadir.Inspect(fsys, set)
	}
	return err
}

// DamagedHeads returns the records, by position with their lengths, that the last start stepped over because their heads are damaged: what
// nobody can tell any more once their queues are made again. The state file knows them, as long as it is there.
func DamagedHeads(fsys sysio.FS, c *config.Config) map[message.PhyOffset]int64 {
	st, err := datadir.ReadState(fsys, c.StorePathRootDir)
	if err != nil || st == nil {
		return nil
	}
	headers := map[message.PhyOffset]int64{}
	for _, d := range st.Corrupt {
		if d.Kind.InHeader() {
			headers[d.Phy] = d.Bytes
		}
	}
	return headers
}

func millis(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func settingsOf(c *config.Config) (base.Settings, error) {
	set := base.Settings{
		Root:           c.StorePathRootDir,
		LogDir:         c.CommitLogDir(),
		QueueDir:       filepath.Join(c.StorePathRootDir, format.QueueDirName),
		SegmentBytes:   c.MappedFileSizeCommitLog,
		QueueFileBytes: (c.MappedFileSizeConsumeQueue + format.UnitBytes - 1) / format.UnitBytes * format.UnitBytes,
		ExtDir:         filepath.Join(c.StorePathRootDir, format.ExtDirName),
		ExtFileBytes:   max(c.MappedFileSizeConsumeQueueExt, format.ExtUnitBytes+format.ExtBlankBytes),
		ExtWrite:       c.EnableConsumeQueueExt,
		IndexDir:       filepath.Join(c.StorePathRootDir, format.IndexDirName),
		Index:          format.IndexGeometry{Slots: int64(c.MaxHashSlotNum), Items: int64(c.MaxIndexNum)},
		IndexWrite:     c.MessageIndexEnable && c.IndexFileWriteEnable,
		IndexRead:      c.IndexFileReadEnable,
		SyncFlush:      c.SyncFlushed(),
		Pwrite:         c.WriteWithoutMmap,
		ReadAhead:      c.DataReadAheadEnable,
		Warm:           c.WarmMapedFileEnable && !c.WriteWithoutMmap,
		WarmStepBytes:  int64(c.FlushLeastPagesWhenWarmMapedFile) * sysio.PageSize,
		CheckCRC:       c.CheckCRCOnRecover,
		TickEvery:      tickInterval,
	}
	var err error
	if set.Adjustable, err = adjustableOf(c); err != nil {
		return set, err
	}
	if strings.Contains(c.StorePathCommitLog, ",") {
		return set, base.Refuse(c.StorePathCommitLog, "storePathCommitLog names several directories; a log over several directories is not supported, name one")
	}
	return set, nil
}

func adjustableOf(c *config.Config) (base.Adjustable, error) {
	a := base.Adjustable{
		RecordBytesMax: int64(c.MaxMessageSize) + recordOverheadMax,
		WarnPct:        c.DiskSpaceWarningLevelRatio,
		ForcePct:       min(c.DiskSpaceCleanForciblyRatio, c.DiskSpaceWarningLevelRatio),
	}
	hours, err := parseHours(c.DeleteWhen)
	a.Retention = base.Retention{
		Interval: millis(c.CleanResourceInterval), Keep: time.Duration(c.FileReservedTime) * time.Hour, Hours: hours,
		Batch: c.DeleteFileBatchMax, FilePause: millis(c.DeleteCommitLogFilesInterval), QueuePause: millis(c.DeleteConsumeQueueFilesInterval),
		Forced: c.CleanFileForciblyEnable, UsedPct: c.DiskMaxUsedSpaceRatio,
	}
	return a, err
}

// Configure puts settings into effect that can change at run time: the size of records, retention and the marks of the disk.
// The configuration has been checked (config.Live). Any goroutine.
func (s *Store) Configure(c *config.Config) {
	a, err := adjustableOf(c)
	if err != nil {
		s.logger.Error("settings are not in effect", "err", err)
		return
	}
	s.set.Update(a)
}

// nowMillis is the default clock.
func nowMillis() message.Millis { return message.Millis(time.Now().UnixMilli()) }
