package base

import (
	"log/slog"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// Settings is the store's part of the broker configuration.
type Settings struct {
	Root     string // storePathRootDir
	LogDir   string // the first writable directory of storePathCommitLog
	QueueDir string // root/consumequeue

	MoreLogDirs     []string // the other writable ones
	ReadOnlyLogDirs []string // they get no new files
	DLedgerDirs     []string // likewise, and their files are never appended to; see format.DLedgerDirs

	SegmentBytes   int64  // mappedFileSizeCommitLog
	QueueFileBytes int64  // mappedFileSizeConsumeQueue, a multiple of format.UnitBytes
	BatchFileBytes int64  // mapperFileSizeBatchConsumeQueue, a multiple of format.BatchUnitBytes
	ExtDir         string // root/consumequeue_ext
	ExtFileBytes   int64  // mappedFileSizeConsumeQueueExt
	ExtWrite       bool   // enableConsumeQueueExt

	KVQueues    bool // storeType=defaultRocksDB: QueueDir is in a key-value store; see package kvqueue
	LightQueues bool // enableLmq

	IndexDir   string               // root/index
	Index      format.IndexGeometry // maxHashSlotNum, maxIndexNum
	IndexWrite bool                 // messageIndexEnable and indexFileWriteEnable
	IndexRead  bool                 // indexFileReadEnable
	// IndexSlotsInFile means that the memory is too small for a copy of an index file's slots.
	IndexSlotsInFile bool

	SyncFlush bool // flushDiskType=SYNC_FLUSH
	Pwrite    bool // writeWithoutMmap, which SyncFlush implies; see commitlog/pwrite.go
	ReadAhead bool // dataReadAheadEnable at the start
	CheckCRC  bool // checkCRCOnRecover

	ShortLogBytes int64 // a shorter log of Apache RocketMQ gets a full scan even if it shows no damage

	PropertyCRC        bool // enabledAppendPropCRC: write one in each record, and verify those that exist
	RequirePropertyCRC bool // forceVerifyPropCRC

	RocksQueues   bool // storeType=defaultRocksDB: Apache RocketMQ kept its queues and tables in RocksDB
	RocksTablesV2 bool // configManagerVersion=v2

	StartsAsSlave    bool   // records may come from a master; the log starts as a replica
	ConfirmedByPeers bool   // enableControllerMode: the log starts with a confirm limit
	Tiered           bool   // peregrine.tier is set
	ApacheTierDir    string // see config.Config.ApacheTierDir

	Small         bool  // peregrine.dev: little is allocated ahead until there is traffic
	Warm          bool  // warmMapedFileEnable
	WarmStepBytes int64 // flushLeastPagesWhenWarmMapedFile
	Prefaulters   int   // goroutines that may prefault the log at once; 0 means 1

	HotUnitsBytes  int64 // peregrine.hotUnitsMaxBytes, within the memory budget; 0 for the default
	HotWindowBytes int64 // peregrine.hotWindowMaxBytes; 0 for a share of the available memory

	Adjustable
	live *atomic.Pointer[Adjustable] // the current values, shared by all copies

	NewSizes string // content of peregrine.sizes, if the directory is to be created with one
	// Replace, if set, runs once the directory is locked, before anything is read from it.
	Replace func(Env) error
	Prepare func(begin func() error) error // store.Options.Prepare; may be nil
	// Arrange, if set, moves the queues to where the settings want them, once the directory is
	// locked and accepted. foreign means that another broker has used it last.
	Arrange   func(foreign bool) (changed bool, err error)
	Unmount   func()        // ends what Arrange has begun, before the directory is unlocked; may be nil
	TickEvery time.Duration // 0 disables the ticker, for tests
}

// Adjustable holds the settings that can change at run time. Read them through Settings.Current.
type Adjustable struct {
	RecordBytesMax int64     // maxMessageSize + recordOverheadMax
	Reject         DiskLimit // diskSpaceWarningLevelRatio
	Force          DiskLimit // diskSpaceCleanForciblyRatio
	Retention      Retention
}

// Current returns the current values of the adjustable settings.
//
// hot: 0 allocs, one atomic load.
func (s *Settings) Current() *Adjustable { return s.live.Load() }

// Retention controls when files are deleted (CleanCommitLogService and CleanConsumeQueueService,
// 5.5.0).
type Retention struct {
	Interval   time.Duration // cleanResourceInterval; 0: no goroutine, for tests that call pass
	Keep       time.Duration // fileReservedTime
	Hours      [24]bool      // deleteWhen, local time; true during the whole hour
	Batch      int           // deleteFileBatchMax
	FilePause  time.Duration // deleteCommitLogFilesInterval
	QueuePause time.Duration // deleteConsumeQueueFilesInterval
	UsedPct    int           // diskMaxUsedSpaceRatio
	// IsUsedPctSet means that the user has chosen UsedPct. Only then does it apply to owed
	// messages.
	IsUsedPctSet bool

	Forcing Forcing // cleanFileForciblyEnable
	// HidesGroups keeps the name of one tenant's group out of the errors that other tenants get.
	HidesGroups bool
}

// Forcing says which unexpired files the disk limit may delete.
type Forcing uint8

// The values of cleanFileForciblyEnable.
const (
	ForceNever      Forcing = iota // false
	ForceUnlessOwed                // auto
	ForceAlways                    // true
)

// Update replaces the settings that can change at run time. It is safe for concurrent use.
func (s *Settings) Update(a Adjustable) { s.live.Store(&a) }

// UnitsPerFile returns the capacity of one consume queue file.
func (s *Settings) UnitsPerFile() message.QueueOffset {
	return message.QueueOffset(s.QueueFileBytes / format.UnitBytes)
}

// Env holds the dependencies that the components of one store share.
type Env struct {
	FS       sysio.FS
	Settings Settings
	Logger   *slog.Logger
	Files    *FileCache
}

// NewEnv returns the environment of a store that caches at most openFiles descriptors.
func NewEnv(fsys sysio.FS, set Settings, logger *slog.Logger, openFiles int) Env {
	set.live = new(atomic.Pointer[Adjustable])
	set.Update(set.Adjustable)
	return Env{FS: fsys, Settings: set, Logger: logger, Files: &FileCache{max: openFiles, files: map[FileKey]*CachedFile{}}}
}
