package store

import (
	"log/slog"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// settings is what the store takes out of broker.conf, in its own units.
type settings struct {
	root     string // storePathRootDir
	logDir   string // storePathCommitLog
	queueDir string // root/consumequeue

	segmentBytes   int64  // mappedFileSizeCommitLog
	queueFileBytes int64  // mappedFileSizeConsumeQueue, a multiple of unitBytes
	extDir         string // root/consumequeue_ext
	extFileBytes   int64  // mappedFileSizeConsumeQueueExt
	extWrite       bool   // enableConsumeQueueExt

	indexDir   string        // root/index
	index      indexGeometry // maxHashSlotNum, maxIndexNum
	indexWrite bool          // messageIndexEnable and indexFileWriteEnable
	indexRead  bool          // indexFileReadEnable

	syncFlush bool // flushDiskType=SYNC_FLUSH
	direct    bool // writeWithoutMmap
	readAhead bool // dataReadAheadEnable
	checkCRC  bool // checkCRCOnRecover

	warm          bool  // warmMapedFileEnable, and not direct
	warmStepBytes int64 // flushLeastPagesWhenWarmMapedFile

	adjustable
	live *atomic.Pointer[adjustable] // adjustable as it is now; shared by all copies

	prepare   func(begin func() error) error // Options.Prepare, nil: nothing
	tickEvery time.Duration                  // tickInterval; 0: the tests of this package call tick themselves
}

// adjustable are the settings that can change at run time (Store.Configure). What reads them asks settings.now.
type adjustable struct {
	recordBytesMax int64 // maxMessageSize + recordOverheadMax
	warnPct        int   // diskSpaceWarningLevelRatio
	forcePct       int   // diskSpaceCleanForciblyRatio
	retention      retention
}

// now returns the settings that can change, as they are.
//
// hot: 0 allocs, one atomic load.
func (s *settings) now() *adjustable { return s.live.Load() }

// retention is what decides when files go (CleanCommitLogService and CleanConsumeQueueService, 5.5.0).
type retention struct {
	every      time.Duration // cleanResourceInterval; 0: no goroutine, for tests that call pass
	keep       time.Duration // fileReservedTime
	hours      [24]bool      // deleteWhen, local time; true during the whole hour
	batch      int           // deleteFileBatchMax
	filePause  time.Duration // deleteCommitLogFilesInterval
	queuePause time.Duration // deleteConsumeQueueFilesInterval
	forced     bool          // cleanFileForciblyEnable
	usedPct    int           // diskMaxUsedSpaceRatio
}

// Update replaces the settings that can change at run time. It is safe for concurrent use.
func (s *settings) Update(a adjustable) { s.live.Store(&a) }

// UnitsPerFile returns the capacity of one consume queue file.
func (s *settings) UnitsPerFile() message.QueueOffset {
	return message.QueueOffset(s.queueFileBytes / unitBytes)
}

// Env is what the components of one store share.
type Env struct {
	FS       sysio.FS
	Settings settings
	Logger   *slog.Logger
	Files    *fileCache
}

// NewEnv returns the environment of a store that caches at most openFiles descriptors.
func NewEnv(fsys sysio.FS, set settings, logger *slog.Logger, openFiles int) Env {
	set.live = new(atomic.Pointer[adjustable])
	set.Update(set.adjustable)
	return Env{FS: fsys, Settings: set, Logger: logger, Files: newFileCache(openFiles)}
}
