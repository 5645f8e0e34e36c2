package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// The marker files. Mutual exclusion comes from a lock on byte 0 of the lock file, which Apache
// RocketMQ takes too. The abort file holds the process id and is removed by a clean shutdown.
//
// The content of the lock file identifies the broker that started last. Apache overwrites its first
// bytes with "lock" before it changes anything but file tails (DefaultMessageStore.start, 5.5.0).
// peregrine writes a random run id, which it also puts in the state file. The abort file cannot
// serve this purpose: process ids repeat, especially in containers, and Apache before 5.0 does not
// rewrite it.
//
// A broker must be able to start on a full disk, because only a running broker deletes expired
// files. A full XFS refuses to create even an empty file, but still renames one. So a clean
// shutdown keeps the abort file under the name stoppedName, and the next start renames it back.
const (
	LockName    = "lock"
	AbortName   = "abort"
	stoppedName = "peregrine.stopped"
	lockPrefix  = "peregrine run "
)

// takeLock acquires the lock file or returns a *base.LockedError.
func takeLock(fsys sysio.FS, root string) (io.Closer, error) {
	path := filepath.Join(root, LockName)
	held, err := fsys.Lock(path)
	if err == nil {
		return held, nil
	}
	if locked, ok := errors.AsType[*sysio.LockedError](err); ok {
		pid := locked.PID
		if pid == 0 {
			pid = pidFromAbort(fsys, root)
		}
		return nil, &base.LockedError{Path: path, PID: pid}
	}
	return nil, fmt.Errorf("store: acquire lock: %w", err)
}

// pidFromAbort returns the process id in the abort file if that process is alive, or 0. During a
// start the file may still hold the previous id.
func pidFromAbort(fsys sysio.FS, root string) int {
	var b [32]byte
	n, _ := sysio.ReadFileAt(fsys, filepath.Join(root, AbortName), b[:], 0)
	pid, err := strconv.Atoi(strings.TrimSpace(string(b[:n])))
	if err != nil || pid <= 0 {
		return 0
	}
	if err := syscall.Kill(pid, 0); err != nil && !errors.Is(err, syscall.EPERM) {
		return 0
	}
	return pid
}

// markRunning durably writes the abort file, so that the next start detects a crash.
func markRunning(fsys sysio.FS, root string) error {
	path := filepath.Join(root, AbortName)
	if _, err := fsys.Stat(filepath.Join(root, stoppedName)); err == nil {
		// An error is ignored, because the write below then creates the file.
		_ = fsys.Rename(filepath.Join(root, stoppedName), path)
	}
	err := base.WriteSynced(fsys, path, strconv.Itoa(os.Getpid()))
	if sysio.IsNoSpace(err) {
		// The disk is full. Leave out the process id, because an empty file needs no block and
		// still marks the broker as running.
		err = base.WriteSynced(fsys, path, "")
	}
	if err == nil {
		err = fsys.SyncDir(root)
	}
	if err != nil {
		return fmt.Errorf("store: write %s: %w", AbortName, err)
	}
	return nil
}

// markChanging forces a full scan at the next start by writing the abort file and removing or
// emptying the state file.
func markChanging(fsys sysio.FS, root string) error {
	if err := markRunning(fsys, root); err != nil {
		return err
	}
	// Keep the corrupt ranges and clock steps, which a full scan cannot find again. If a repair is
	// interrupted before it has filled a range, only this file may know where the range ends, or
	// that a header is corrupt. And no scan finds a clock step whose records have left the log. On
	// a full disk this write fails, before anything has been changed.
	if st, _ := ReadState(fsys, root); st != nil && len(st.Corrupt)+len(st.ClockSteps) > 0 {
		kept := &State{Running: true, CorruptCount: int64(len(st.Corrupt)), Corrupt: st.Corrupt, ClockSteps: st.ClockSteps}
		return WriteState(fsys, root, kept)
	}
	if err := fsys.Remove(filepath.Join(root, StateName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("store: %w", err)
	}
	return fsys.SyncDir(root)
}

// MarkStopped durably removes the abort file, which completes a clean shutdown.
func MarkStopped(fsys sysio.FS, root string) error {
	path := filepath.Join(root, AbortName)
	err := fsys.Rename(path, filepath.Join(root, stoppedName))
	if err != nil {
		err = fsys.Remove(path)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return fsys.SyncDir(root)
}

// RanLast reports whether peregrine was the last broker to start on a directory.
func RanLast(fsys sysio.FS, root string) bool { return readRunID(fsys, root) != 0 }

// hasApacheLock reports whether Apache RocketMQ was the last broker to start. That differs from
// !RanLast for a directory without a lock file, such as a restored backup.
func hasApacheLock(fsys sysio.FS, root string) bool {
	text, _ := sysio.ReadFile(fsys, filepath.Join(root, LockName))
	return strings.HasPrefix(string(text), "lock")
}

// readRunID returns the run id in the lock file, or 0 if peregrine was not the last broker to
// start.
func readRunID(fsys sysio.FS, root string) uint64 {
	path := filepath.Join(root, LockName)
	info, err := fsys.Stat(path)
	if err != nil || info.Size != int64(len(LockText(0))) {
		return 0
	}
	text, err := sysio.ReadFile(fsys, path)
	if err != nil {
		return 0
	}
	number, found := strings.CutPrefix(string(text), lockPrefix)
	run, err := strconv.ParseUint(number, 16, 64)
	if !found || err != nil {
		return 0
	}
	return run
}

// writeRunID durably writes a new run id and returns it. After a crash it keeps the old id, so that
// the state file still matches if recovery is interrupted.
func writeRunID(fsys sysio.FS, root string, lay *Layout) (uint64, error) {
	if lay.Crashed && lay.Run != 0 {
		return lay.Run, nil
	}
	run := max(rand.Uint64(), 1)
	err := base.WriteSynced(fsys, filepath.Join(root, LockName), LockText(run))
	if err == nil {
		err = fsys.SyncDir(root)
	}
	if err != nil {
		return 0, fmt.Errorf("store: write %s: %w", LockName, err)
	}
	return run, nil
}

// LockText returns the content of the lock file for a run id.
func LockText(run uint64) string { return fmt.Sprintf("%s%016x", lockPrefix, run) }
