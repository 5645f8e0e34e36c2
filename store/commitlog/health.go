package commitlog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Health returns why messages cannot be stored durably, nil when they can. It says more than Refusal: that no space is left
// ahead although a few appends still succeed, and, after appends were refused, that nothing durable was written since: the
// cause stays until a probe of this store's partition was written and synced (case R07). Any goroutine.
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

// awaitingProbeError says that the reason for a refusal is gone, and that it takes a durable write to believe it.
type awaitingProbeError struct{ cause error }

func (e *awaitingProbeError) Error() string {
	return "store: nothing durable was written since: " + e.cause.Error()
}

func (e *awaitingProbeError) Unwrap() error { return e.cause }

// probeHealth makes the store healthy again once nothing refuses appends and a probe is on the device. The ticker calls it, so that it
// needs no client that sends.
func (l *CommitLog) probeHealth() {
	p := l.lastFailure.Load()
	if p == nil || l.AppendError() != nil || l.noSpaceCause() != nil {
		return
	}
	if err := probe(l.fsys, l.set.LogDir); err != nil {
		err = fmt.Errorf("a probe in %s could not be written: %w", l.set.LogDir, err)
		if sysio.IsNoSpace(err) {
			err = base.DiskFull(l.fsys, l.set.LogDir, l.set.Current().WarnPct, err)
		}
		l.lastFailure.CompareAndSwap(p, &err)
		return
	}
	l.lastFailure.CompareAndSwap(p, nil)
}

// probe writes and syncs a file in dir. Its name goes before its content comes: the original does not start with a foreign name
// in the log's folder, so that none must be left by a kill.
func probe(fsys sysio.FS, dir string) error {
	path := filepath.Join(dir, format.ProbeName)
	if err := fsys.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	file, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	err = fsys.Remove(path)
	if err == nil {
		_, err = file.WriteAt(make([]byte, probeBytes), 0)
	}
	if err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
}
