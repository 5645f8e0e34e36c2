// Package syncprobe measures how long a sync takes on a disk, and says what that time means for
// producers. With SYNC_FLUSH every send waits for a sync, so a user whose disk is slow must learn
// of that before the applications do.
package syncprobe

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/sysio"
)

// Slow is the time of a sync above which the user gets a warning. Solid-state and network devices
// stay well below it.
const Slow = 10 * time.Millisecond

// Describe says what a sync of the given length means for a producer that waits for each response,
// and how to avoid the wait.
func Describe(syncTime time.Duration) string {
	syncTime = max(syncTime.Round(time.Microsecond), time.Microsecond)
	return fmt.Sprintf("a sync takes %v, so with SYNC_FLUSH one blocking sender reaches at most about %.0f messages a second; "+
		"with flushDiskType=ASYNC_FLUSH no send waits for the disk, but a power cut can lose acknowledged messages",
		syncTime, math.Ceil(1/syncTime.Seconds()))
}

// ExistingDir returns dir or, if the broker would have to create it, its nearest existing parent.
// That parent is on the disk that the broker will use.
func ExistingDir(fsys sysio.FS, dir string) string {
	if absolute, err := filepath.Abs(dir); err == nil {
		dir = absolute
	}
	for {
		if _, err := fsys.Stat(dir); !errors.Is(err, fs.ErrNotExist) || filepath.Dir(dir) == dir {
			return dir
		}
		dir = filepath.Dir(dir)
	}
}

// Create returns a new file whose name is already removed, so that nothing is left behind if a
// signal ends the process. The removal is synced, because a power cut could otherwise bring the
// file back, and Apache RocketMQ does not start with an unknown file in the directory of its log.
func Create(fsys sysio.FS, path string) (sysio.File, error) {
	file, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, err
	}
	err = fsys.Remove(path)
	if err == nil {
		err = fsys.SyncDir(filepath.Dir(path))
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// Measure is TimeSyncs on a temporary file at path whose pages were written beforehand. A send
// also overwrites such pages, so its sync does not have to allocate blocks.
func Measure(fsys sysio.FS, path string, count int, limit time.Duration) ([]time.Duration, error) {
	file, err := Create(fsys, path)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	// Write one page at a time. A larger write would create a large folio, and each overwrite of a
	// page would then send the whole folio to the disk.
	page := make([]byte, sysio.PageSize)
	for i := range int64(count) {
		if _, err := file.WriteAt(page, i*sysio.PageSize); err != nil {
			return nil, err
		}
	}
	if err := file.Sync(); err != nil {
		return nil, err
	}
	return TimeSyncs(file, count, limit)
}

// TimeSyncs writes and syncs the first count pages of file one by one, and returns the times in
// ascending order. It begins no further sync once limit has passed, but always times the first.
func TimeSyncs(file sysio.File, count int, limit time.Duration) (times []time.Duration, _ error) {
	// The bytes are random, because some devices and file systems do not store a page of zeros.
	page := make([]byte, sysio.PageSize)
	rand.Read(page)
	began := time.Now()
	for i := range int64(count) {
		start := time.Now()
		if _, err := file.WriteAt(page, i*sysio.PageSize); err != nil {
			return nil, err
		}
		if err := file.Datasync(); err != nil {
			return nil, err
		}
		times = append(times, time.Since(start))
		if time.Since(began) >= limit {
			break
		}
	}
	slices.Sort(times)
	return times, nil
}
