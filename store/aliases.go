package store

import (
	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
	"peregrine/store/recovery"
)

// Types of the sub-packages that appear in the store's API, so that callers need one import.
type (
	Unit             = format.Unit
	CorruptRange     = format.CorruptRange
	DiskFullError    = base.DiskFullError
	RefusedError     = base.RefusedError
	LockedError      = base.LockedError
	CommitLog        = commitlog.CommitLog
	Message          = commitlog.Message
	Lifetime         = commitlog.Lifetime
	WarmStats        = commitlog.WarmStats
	Queue            = consumequeue.Queue
	Cursor           = consumequeue.Cursor
	Consumer         = consumequeue.Consumer
	Place            = consumequeue.Place
	MessageReader    = consumequeue.MessageReader
	Views            = consumequeue.Views
	Viewed           = consumequeue.Viewed
	UnwrittenError   = consumequeue.UnwrittenError
	ReadMode         = consumequeue.ReadMode
	Index            = index.Index
	IndexRecord      = index.Record
	IndexKind        = index.Kind
	IndexQuery       = index.Query
	IndexResult      = index.Result
	IndexStats       = index.Stats
	RecoveryReport   = recovery.Report
	RecoveryProgress = recovery.Progress
)

// Constants of the sub-packages.
const (
	NonBlocking        = consumequeue.NonBlocking
	Blocking           = consumequeue.Blocking
	CorruptUnsynced    = format.CorruptUnsynced
	IndexAnyKey        = index.AnyKey
	IndexUnique        = index.Unique
	IndexTag           = index.Tag
	IndexFlushInterval = index.FlushInterval
	IndexRetryInterval = index.RetryInterval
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
	ErrRole           = base.ErrRole
	ErrDiverged       = base.ErrDiverged
	ErrTooLate        = base.ErrTooLate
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
	ErrIndexFull      = index.ErrFull
)

// Repairable reports whether err rejects a directory for a problem that dump --repair can fix.
func Repairable(err error) bool { return base.Repairable(err) }

// InnerBase ends the properties of a batch record; see Message.Count.
const InnerBase = commitlog.InnerBase

// InnerUnit returns the unit of a message in a batch record; see format.InnerUnit.
func InnerUnit(phy message.PhyOffset, i, count message.QueueOffset) Unit {
	return format.InnerUnit(phy, i, count)
}

// Unlimited is the confirm limit of a log that does not wait for other replicas.
const Unlimited = commitlog.Unlimited

// RestoredName is the file that a restore from a backup leaves for the first start.
const RestoredName = datadir.RestoredName
