package commitlog

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"peregrine/internal/syncprobe"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Health returns why messages cannot be stored durably, or nil. It is stricter than AppendError: it
// also fails while preallocation is failing, and after a transient failure until a probe file has
// been written and synced.
func (l *CommitLog) Health() error {
	if err := l.AppendError(); err != nil {
		return err
	}
	if err := l.noSpaceCause(); err != nil {
		return err
	}
	if p := l.lastFailure.Load(); p != nil {
		return &awaitingProbeError{cause: *p}
	}
	return nil
}

// HasFailedWrites reports whether the system refuses writes of the log or of the queues. Health
// hides that behind the error of SetDiskFull.
func (l *CommitLog) HasFailedWrites() bool {
	l.gateMu.Lock()
	defer l.gateMu.Unlock()
	full, ok := errors.AsType[*base.DiskFullError](l.noSpace)
	return l.dispatchErr != nil || (ok && full.Cause != nil)
}

// awaitingProbeError means that a failure has cleared but no durable write has confirmed it yet.
type awaitingProbeError struct{ cause error }

func (e *awaitingProbeError) Error() string {
	return "store: no durable write since this failure: " + e.cause.Error()
}

func (e *awaitingProbeError) Unwrap() error { return e.cause }

// probeHealth clears lastFailure after a successful probe, so that health recovers without client
// traffic.
func (l *CommitLog) probeHealth() {
	p := l.lastFailure.Load()
	if p == nil || l.AppendError() != nil || l.noSpaceCause() != nil {
		return
	}
	dir := l.set.EmptiestLogDir(l.fsys)
	if err := probe(l.fsys, dir); err != nil {
		err = fmt.Errorf("testing whether %s can be written: %w", dir, err)
		if sysio.IsNoSpace(err) {
			err = base.DiskFull(l.fsys, dir, l.set.Current().Reject, err)
		}
		l.lastFailure.CompareAndSwap(p, &err)
		return
	}
	l.lastFailure.CompareAndSwap(p, nil)
}

// probe writes and syncs a temporary file in dir. If a crash comes before that file is unlinked,
// the next start removes it.
func probe(fsys sysio.FS, dir string) error {
	path := filepath.Join(dir, format.ProbeName)
	if err := fsys.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	file, err := syncprobe.Create(fsys, path)
	if err != nil {
		return err
	}
	if _, err = file.WriteAt(make([]byte, probeBytes), 0); err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
}
