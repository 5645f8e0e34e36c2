package base

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
)

// Errors for use with errors.Is.
var (
	// ErrDiskFull matches a *DiskFullError. Appends fail; reads still work.
	ErrDiskFull = errors.New("store: disk full")
	// ErrSyncFailed is returned after a failed sync, for the rest of the process.
	ErrSyncFailed = errors.New("store: sync failed; no further writes are accepted")
	// ErrShutdown means that the store is being closed.
	ErrShutdown = errors.New("store: shutting down")
	// ErrTooLarge means that a record exceeds the size limit, or that joined records do not fit in
	// one log file.
	ErrTooLarge = errors.New("store: record too large")
	// ErrNotReady means that the next log file was not created in time (CREATE_MAPPED_FILE_FAILED
	// in Apache RocketMQ).
	ErrNotReady = errors.New("store: next commitlog file not ready in time")
	// ErrBadTopic means that the topic is not usable as a directory name.
	ErrBadTopic = errors.New("store: topic name cannot be stored, because it is not usable as a directory name")
	// ErrNoQueue means that Message.Queue is nil.
	ErrNoQueue = errors.New("store: the message names no queue")
	// ErrTooLate means that the time of a record's Lifetime has passed.
	ErrTooLate = errors.New("store: the recall comes too late: the delayed message is already due for delivery")
	// ErrQueueGone means that the queue was deleted after it was looked up.
	ErrQueueGone = errors.New("store: the topic was deleted")
	// ErrTooManyDeleted means that the tombstone list is full until retention deletes log files.
	ErrTooManyDeleted = errors.New("store: the list of deleted topics is full")
	// ErrProperties means that the properties text is longer than the format allows.
	ErrProperties = errors.New("store: properties too long")
	// ErrWriteFailed wraps a failed write to the log or a queue.
	ErrWriteFailed = errors.New("store: write failed")
	// ErrOutOfRange means that a position or offset is not in the log or queue.
	ErrOutOfRange = errors.New("store: position out of range")
	// ErrQueueGap means that a queue offset is so far past the end of its queue that the record
	// must be corrupt, or that a new record has an offset that is taken.
	ErrQueueGap = errors.New("store: queue offset jumps: the record does not continue its queue")
	// ErrRole means that a slave's log was given a new record, or a master's a replicated one.
	ErrRole = errors.New("store: this broker is not the master")
	// ErrDiverged means that replicated bytes do not continue the log.
	ErrDiverged = errors.New("store: the master's log does not continue this replica's log")
	// ErrRefused matches a *RefusedError. Nothing was changed on disk.
	ErrRefused = errors.New("store: directory refused")
	// ErrLocked matches a *LockedError.
	ErrLocked = errors.New("store: locked")
)

// DiskFullError reports a partition that is full or over its threshold.
type DiskFullError struct {
	Path      string
	UsedPct   int   // rounded up; 0 if unknown
	Threshold int   // diskSpaceWarningLevelRatio, percent
	Free      int64 // bytes
	Needed    int64 // free bytes at which the write is accepted; unset with a Cause
	ResumePct int   // usage at which rejected sends are accepted again; 0 for other writes
	Cause     error // the system's error, nil when only the threshold was crossed
	// Holder says for whom retention keeps the log, and how to end that. It may be empty.
	Holder string
}

func (e *DiskFullError) Error() string {
	if e.UsedPct <= 0 {
		return fmt.Sprintf("store: disk full: no space for %s (usage unknown, threshold %d %%): %v", e.Path, e.Threshold, e.Cause)
	}
	if e.Cause != nil {
		return fmt.Sprintf("store: disk full: no space for %s (%d %% used, threshold %d %%, %d bytes free): %v%s",
			e.Path, e.UsedPct, e.Threshold, e.Free, e.Cause, strings.TrimSuffix("; "+e.Holder, "; "))
	}
	resume := ""
	if e.ResumePct > 0 {
		resume = fmt.Sprintf(", sends resume at %d %%", e.ResumePct)
	}
	return fmt.Sprintf("store: disk full: %s is %d %% used, threshold %d %%%s: %d bytes free, %d needed; %s",
		e.Path, e.UsedPct, e.Threshold, resume, e.Free, e.Needed, cmp.Or(e.Holder, "free some space or raise diskSpaceWarningLevelRatio"))
}

// Is makes errors.Is(err, ErrDiskFull) true.
func (e *DiskFullError) Is(target error) bool { return target == ErrDiskFull }

func (e *DiskFullError) Unwrap() error { return e.Cause }

// RefusedError explains why a directory cannot be opened and what to do about it.
type RefusedError struct {
	Path       string
	Reason     string
	Repairable bool // dump --repair can fix the problem
	cause      error
}

func (e *RefusedError) Error() string { return "store: " + e.Path + ": " + e.Reason }

// Is makes errors.Is(err, ErrRefused) true.
func (e *RefusedError) Is(target error) bool { return target == ErrRefused }

func (e *RefusedError) Unwrap() error { return e.cause }

// Refuse returns a *RefusedError with a formatted reason. Like fmt.Errorf, it wraps the argument of
// %w, so that the caller can add the remedy for a missing permission.
func Refuse(path, format string, args ...any) error {
	reason := fmt.Errorf(format, args...)
	return &RefusedError{Path: path, Reason: reason.Error(), cause: reason}
}

// Repairable reports whether dump --repair can fix the problem.
func Repairable(err error) bool {
	var refused *RefusedError
	return errors.As(err, &refused) && refused.Repairable
}

// LockedError reports that another process is using the directory.
type LockedError struct {
	Path string // the lock file
	PID  int    // the holder, 0 when it is not known
}

func (e *LockedError) Error() string {
	if e.PID > 0 {
		return fmt.Sprintf("store: %s is locked by process %d; stop it or use another storePathRootDir", e.Path, e.PID)
	}
	return fmt.Sprintf("store: %s is locked by an unknown process; stop it or use another storePathRootDir", e.Path)
}

// Is makes errors.Is(err, ErrLocked) true.
func (e *LockedError) Is(target error) bool { return target == ErrLocked }

// ErrNoRecord means that no valid record starts at a log offset.
var ErrNoRecord = errors.New("store: no valid record at this offset")
