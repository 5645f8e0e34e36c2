package base

import (
	"fmt"
	"path/filepath"

	"peregrine/internal/sysio"
)

// DiskLimit is a threshold of disk usage.
type DiskLimit struct {
	Percent int
	// FloorBytes, unless it is 0, suspends the limit while at least that much is free.
	FloorBytes int64
}

// IsAuto reports whether the configuration leaves the limit to the broker.
func (d DiskLimit) IsAuto() bool { return d.FloorBytes > 0 }

// Room returns how many more bytes fit within the limit. It is negative above the limit.
func (d DiskLimit) Room(u sysio.Usage) int64 {
	all, percent := u.Used+u.Usable, int64(d.Percent)
	if all <= 0 {
		return unlimited // some network file systems report no size
	}
	room := all/100*percent + all%100*percent/100 - u.Used
	if d.IsAuto() {
		return max(room, u.Usable-d.FloorBytes)
	}
	return room
}

const unlimited = 1 << 60

// RoomPast is the room for the records that may pass the limit for sends, because consumers need
// them to work off a full disk. Each is negative once it is used up.
type RoomPast struct {
	// Retries is for the copies of failed messages. It ends before Deliveries does. Otherwise the
	// retries would leave no space in which they could be delivered.
	Retries    int64
	Deliveries int64
}

// Past divides the space behind d, which is the limit for sends. The end of that space is left to
// retention, which may have to move all messages of a log file before it can delete the file. The
// queues, the state files and an administrator's changes need some of it too.
//
// A slave may use half of that end to copy its master. Its disk is never exactly as full as the
// master's, and the deliveries that it cannot copy stay invisible to the consumers.
func (d DiskLimit) Past(u sysio.Usage, logFileBytes int64, isSlave bool) RoomPast {
	room := d.Room(u)
	if room == unlimited {
		return RoomPast{unlimited, unlimited}
	}
	behind := u.Usable - room
	forRetention := max(behind/5, min(logFileBytes+MoveMarginBytes, behind/10*7))
	forDeliveries := min(logFileBytes, (behind-forRetention)/2)
	past := RoomPast{Retries: u.Usable - forRetention - forDeliveries, Deliveries: u.Usable - forRetention}
	if isSlave {
		past.Deliveries += forRetention / 2
	}
	return past
}

// MoveMarginBytes is the free space that a move of owed messages leaves for the queues and the
// state files.
const MoveMarginBytes = 1 << 20

// Exceeded describes a partition on which n more bytes do not fit within the limit.
func (d DiskLimit) Exceeded(path string, u sysio.Usage, n int64) *DiskFullError {
	return &DiskFullError{Path: path, UsedPct: u.UsedPercent(), Threshold: d.Percent, Free: u.Usable, Needed: u.Usable - d.Room(u) + n}
}

// Check returns the room on the partition of dir, and a *DiskFullError if that is less than n
// bytes. Unknown usage passes; the allocation itself will then report a full disk.
func (d DiskLimit) Check(fsys sysio.FS, dir string, n int64) (room int64, err error) {
	u, err := fsys.DiskUsage(dir)
	if err != nil {
		return unlimited, nil
	}
	if room = d.Room(u); room < n {
		return room, d.Exceeded(dir, u, n)
	}
	return room, nil
}

// DiskFull wraps an out-of-space error from a write to path with the usage of its partition.
func DiskFull(fsys sysio.FS, path string, limit DiskLimit, cause error) *DiskFullError {
	full := &DiskFullError{Path: path, Threshold: limit.Percent, Cause: cause}
	if u, err := fsys.DiskUsage(filepath.Dir(path)); err == nil {
		full.UsedPct = u.UsedPercent()
		full.Free = u.Usable
	}
	return full
}

// WriteError wraps the error of a write to path, or of creating that file. The result matches
// ErrDiskFull if there was no space, and otherwise ErrWriteFailed.
func WriteError(fsys sysio.FS, path string, limit DiskLimit, cause error) error {
	if sysio.IsNoSpace(cause) {
		return DiskFull(fsys, path, limit, cause)
	}
	return fmt.Errorf("%w: %s: %w", ErrWriteFailed, path, cause)
}

// FolioBytes is the largest unit of the page cache. A write fault needs disk blocks for its whole
// folio, so the allocated part of a mapped file must end at a multiple of it, or at the end of the
// file.
const FolioBytes = 2 << 20

// AllocationEnd returns how much of a mapped file must be allocated to write its first n bytes.
func AllocationEnd(n, fileBytes int64) int64 {
	return min((n+FolioBytes-1)&^(FolioBytes-1), fileBytes)
}
