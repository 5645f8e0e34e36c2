package store

import (
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
	"peregrine/store/recovery"
)

// Types of the sub-packages that appear in the store's API, so that callers need one import.
type (
	Unit             = format.Unit
	DamagedRange     = format.DamagedRange
	DiskFullError    = base.DiskFullError
	RefusedError     = base.RefusedError
	LockedError      = base.LockedError
	CommitLog        = commitlog.CommitLog
	Message          = commitlog.Message
	WarmStats        = commitlog.WarmStats
	Queue            = consumequeue.Queue
	Cursor           = consumequeue.Cursor
	ReadMode         = consumequeue.ReadMode
	Index            = index.Index
	IndexRecord      = index.IndexRecord
	IndexKind        = index.IndexKind
	IndexQuery       = index.IndexQuery
	IndexResult      = index.IndexResult
	IndexStats       = index.IndexStats
	RecoveryReport   = recovery.RecoveryReport
	RecoveryProgress = recovery.RecoveryProgress
)

// Constants of the sub-packages.
const (
	NonBlocking        = consumequeue.NonBlocking
	Blocking           = consumequeue.Blocking
	IndexAnyKey        = index.IndexAnyKey
	IndexUnique        = index.IndexUnique
	IndexTag           = index.IndexTag
	IndexFlushInterval = index.IndexFlushInterval
	IndexRetryInterval = index.IndexRetryInterval
)

// Errors of the sub-packages, for errors.Is. They are documented where they are declared.
var (
	ErrDiskFull       = base.ErrDiskFull
	ErrSyncFailed     = base.ErrSyncFailed
	ErrShutdown       = base.ErrShutdown
	ErrTooLarge       = base.ErrTooLarge
	ErrNotReady       = base.ErrNotReady
	ErrBadTopic       = base.ErrBadTopic
	ErrNoQueue        = base.ErrNoQueue
	ErrQueueGone      = base.ErrQueueGone
	ErrTooManyDeleted = base.ErrTooManyDeleted
	ErrProperties     = base.ErrProperties
	ErrWriteFailed    = base.ErrWriteFailed
	ErrOutOfRange     = base.ErrOutOfRange
	ErrQueueGap       = base.ErrQueueGap
	ErrRefused        = base.ErrRefused
	ErrLocked         = base.ErrLocked
	ErrNoRecord       = base.ErrNoRecord
	ErrWouldBlock     = consumequeue.ErrWouldBlock
	ErrIndexFull      = index.ErrIndexFull
	ErrIndexStopped   = index.ErrIndexStopped
)

// Repairable reports whether err rejects a directory for a problem that dump --repair can fix.
func Repairable(err error) bool { return base.Repairable(err) }
