package store

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"time"

	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/kv"
	"peregrine/store/snapshot"
)

// Options configures Open.
type Options struct {
	FS     sysio.FS       // nil means the operating system's
	Config *config.Config // required; not modified
	Logger *slog.Logger   // nil discards the output
	// KV is needed for storeType=defaultRocksDB, to leave that, and for light message queues.
	KV kv.Engine
	// Now and IntN replace the system's wall clock and random source; see Store.Now and Store.IntN.
	// Both may be nil. They must be safe for concurrent use, and fast: Now is called under the
	// append lock, once per batch.
	Now  func() message.Millis
	IntN func(n int) int
	// Progress, if set, is called about once a second during recovery, on a separate goroutine.
	Progress func(RecoveryProgress)
	// Prepare, if set, lets dump --repair modify the directory before recovery. It runs with the
	// lock held, provided the directory is valid or repairable. It must call begin before its first
	// change: that forces a full scan at the next start even if the repair is interrupted. Open
	// returns its error.
	Prepare func(begin func() error) error
}

// Open locks the configured directory, creating it if necessary, recovers it and prepares it for
// appends. It returns a *LockedError without waiting if another process uses the directory, and a
// *RefusedError, with nothing changed, if the contents cannot be served.
//
// The caller must start dispatch at Recovery().RedispatchFrom. Queue.Next is correct immediately;
// Queue.Max catches up when dispatch reaches Recovery().End.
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
	if o.IntN == nil {
		o.IntN = rand.IntN
	}
	if err := CheckFormat(o.FS, o.Config); err != nil {
		return nil, err
	}
	c, newSizes, err := fitSizes(o.FS, o.Config)
	if err != nil {
		return nil, err
	}
	set, err := settingsOf(c)
	if err != nil {
		return nil, err
	}
	set.DLedgerDirs, err = dledgerDirs(o.FS, c)
	if err != nil {
		return nil, err
	}
	installed := ""
	var missing []string
	set.Replace = func(env base.Env) error {
		history, err := snapshot.Finish(env)
		installed = cmp.Or(history, installed)
		missing = append(missing, missingDirs(env)...)
		return err
	}
	set.Prepare = o.Prepare
	set.NewSizes = newSizes
	for tries := 1; ; tries++ {
		// If recovery finds the key-value store corrupt, open the store a second time. That attempt
		// rebuilds the key-value store.
		s, err := openWithKV(o, set)
		if err == nil {
			s.intN = o.IntN
			s.installed = installed
			s.missingDirs = missing
		}
		if !errors.Is(err, kv.ErrCorrupt) || tries == 2 {
			return s, err
		}
	}
}

// Now reads the wall clock, from which store times come. Whatever works on a Store takes the time
// of day from here, so that a simulation can step the clock of one broker. Timeouts and pauses use
// package time, whose monotonic clock does not step.
func (s *Store) Now() message.Millis { return s.log.Now() }

// IntN returns a random number from 0 to n-1, for a positive n. Whatever works on a Store makes its
// random choices with it, so that a simulation can repeat them.
func (s *Store) IntN(n int) int { return s.intN(n) }

// Check returns the *RefusedError that Open would return, if any. It is read-only and ignores the
// lock.
func Check(fsys sysio.FS, c *config.Config) error {
	if err := (snapshot.Dir{FS: fsys, Root: c.StorePathRootDir}).CheckRole(c.StartsAsSlave()); err != nil {
		return err
	}
	_, err := Inspect(fsys, c)
	return err
}

// CheckFormat returns a *RefusedError if a newer release has written the store. It only reads.
func CheckFormat(fsys sysio.FS, c *config.Config) error {
	if err := dataformat.Check(fsys, c.StorePathRootDir, "the store", dataformat.Store); err != nil {
		return base.Refuse(c.StorePathRootDir, "%w", err)
	}
	// Any other problem with the state file only makes recovery scan the whole log.
	if _, err := datadir.ReadState(fsys, c.StorePathRootDir); errors.Is(err, dataformat.ErrNewer) {
		return base.Refuse(c.StorePathRootDir, "%w", err)
	}
	return nil
}

// KnownCorrupt returns the corrupt ranges that the state file lists, in log order. Once the queues
// have been rebuilt or lost, nothing else identifies a corrupt header or the end of a range.
func KnownCorrupt(fsys sysio.FS, c *config.Config) []CorruptRange {
	st, err := datadir.ReadState(fsys, c.StorePathRootDir)
	if err != nil || st == nil {
		return nil
	}
	return st.Corrupt
}

// LastRun describes the last run on a directory; ok is false unless that was one of peregrine.
// powerCut means that unsynced writes may be lost, provided that it has crashed.
func LastRun(fsys sysio.FS, c *config.Config) (powerCut, ok bool) {
	// A state file that cannot be read is treated as missing, as recovery does.
	st, _ := datadir.ReadState(fsys, c.StorePathRootDir)
	return st.MayHaveLostWrites(fsys), datadir.RanLast(fsys, c.StorePathRootDir)
}

func dledgerDirs(fsys sysio.FS, c *config.Config) ([]string, error) {
	dirs, err := format.DLedgerDirs(fsys, c.StorePathRootDir, c.DLedgerDirs(), c.LogDirs())
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return dirs, nil
}

func settingsOf(c *config.Config) (base.Settings, error) {
	set := base.Settings{
		Root:           c.StorePathRootDir,
		LogDir:         c.CommitLogDir(),
		QueueDir:       filepath.Join(c.StorePathRootDir, format.QueueDirName),
		SegmentBytes:   c.MappedFileSizeCommitLog,
		QueueFileBytes: (c.MappedFileSizeConsumeQueue + format.UnitBytes - 1) / format.UnitBytes * format.UnitBytes,
		BatchFileBytes: c.MapperFileSizeBatchConsumeQueue / format.BatchUnitBytes * format.BatchUnitBytes,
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
		Small:          c.Dev,
		Warm:           c.WarmMapedFileEnable,
		WarmStepBytes:  int64(c.FlushLeastPagesWhenWarmMapedFile) * sysio.PageSize,
		Prefaulters:    min(sysio.CPUCount()/4, commitlog.PrefaultersMax),
		ShortLogBytes:  shortLogBytes,
		CheckCRC:       c.CheckCRCOnRecover,
		// The budget leaves a quarter of the memory for all that is not on Go's heap.
		IndexSlotsInFile: int64(c.MaxHashSlotNum)*format.IndexSlotBytes > budget.TotalMemory()/12,
		HotUnitsBytes:    min(c.HotUnitsMaxBytes, budget.Process().Caches().QueueUnits),
		HotWindowBytes:   c.HotWindowMaxBytes,
		TickEvery:        tickInterval,

		PropertyCRC: c.EnabledAppendPropCRC, RequirePropertyCRC: c.ForceVerifyPropCRC,
		RocksQueues: c.KVQueues(), RocksTablesV2: c.ConfigManagerVersion == "v2",
		KVQueues: c.KVQueues(), LightQueues: c.EnableLmq,

		StartsAsSlave: c.StartsAsSlave(), ConfirmedByPeers: c.EnableControllerMode, Tiered: c.Tier != "",
		ApacheTierDir: c.ApacheTierDir(),
	}
	set.MoreLogDirs = c.WritableLogDirs()[1:]
	set.ReadOnlyLogDirs = c.ReadOnlyLogDirs()
	var err error
	set.Adjustable, err = adjustableOf(c)
	return set, err
}

func adjustableOf(c *config.Config) (base.Adjustable, error) {
	a := base.Adjustable{RecordBytesMax: int64(c.MaxMessageSize) + recordOverheadMax}
	a.Reject, a.Force = diskLimits(c)
	hours, err := parseHours(c.DeleteWhen)
	a.Retention = base.Retention{
		Interval: message.Millis(c.CleanResourceInterval).Duration(), Keep: time.Duration(c.FileReservedTime) * time.Hour, Hours: hours,
		Batch: c.DeleteFileBatchMax, FilePause: message.Millis(c.DeleteCommitLogFilesInterval).Duration(),
		QueuePause: message.Millis(c.DeleteConsumeQueueFilesInterval).Duration(),
		UsedPct:    cmp.Or(c.DiskMaxUsedSpaceRatio, usedPercent), IsUsedPctSet: c.DiskMaxUsedSpaceRatio != config.Auto,
		Forcing:     forcingOf(c),
		HidesGroups: c.IsolatesTenants(),
	}
	return a, err
}

// Configure applies the settings that can change at run time: record size limit, retention, disk
// thresholds and readahead. c must have been validated (config.Live).
func (s *Store) Configure(c *config.Config) {
	a, err := adjustableOf(c)
	if err != nil {
		s.logger.Error("store settings not applied", "err", err)
		return
	}
	s.set.Update(a)
	s.log.SetReadAhead(c.DataReadAheadEnable)
}

// nowMillis is the default clock.
func nowMillis() message.Millis { return message.Millis(time.Now().UnixMilli()) }

func forcingOf(c *config.Config) base.Forcing {
	switch {
	case c.DeletesOwedMessages():
		return base.ForceAlways
	case c.DeletesUnexpiredFiles():
		return base.ForceUnlessOwed
	}
	return base.ForceNever
}
