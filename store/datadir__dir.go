package store

import (
	"fmt"
	"io"
	"maps"
	"path/filepath"

	"peregrine/internal/sysio"
)

// Dir is a store directory that this process has locked and marked as in use.
type Dir struct {
	Layout     *layout // the contents at the time of Open
	Run        uint64  // identifies this run in the lock file and in the state file
	Checkpoint *checkpoint
	Tombstones *deletedTopics

	locks io.Closer
}

// OpenDir locks, validates and if necessary creates the directory. It returns a *base.LockedError if another process uses it, and a *base.RefusedError, with nothing changed, if its contents cannot be served.
func OpenDir(env Env) (*Dir, error) {
	locks, lay, run, err := claim(env.FS, env.Settings)
	if err != nil {
		return nil, err
	}
	for _, w := range lay.warnings {
		env.Logger.Warn(w)
	}
	root := env.Settings.root
	cp, err := openCheckpoint(env.FS, filepath.Join(root, checkpointName), lay.checkpoint)
	if err != nil {
		_ = locks.Close()
		return nil, fmt.Errorf("store: %w", err)
	}
	tombstones := &deletedTopics{fsys: env.FS, root: root, marks: maps.Clone(lay.deleted)}
	return &Dir{Layout: lay, Run: run, Checkpoint: cp, Tombstones: tombstones, locks: locks}, nil
}

// Close releases the checkpoint file and the locks. It writes nothing.
func (d *Dir) Close() {
	_ = d.Checkpoint.close()
	_ = d.locks.Close()
}

// claim takes the directory: the lock before anything else, then a look that refuses what cannot be served, then the abort
// file. A directory that is refused stays as it was, down to the missing lock file.
func claim(fsys sysio.FS, set settings) (held closers, lay *layout, run uint64, err error) {
	defer func() {
		if err != nil {
			held.Close()
		}
	}()
	if info, err := fsys.Stat(filepath.Join(set.root, lockName)); err != nil || info.Dir {
		if _, err := inspect(fsys, set); err != nil && (set.prepare == nil || !Repairable(err)) {
			return nil, nil, 0, err
		}
		if err := makeDir(fsys, set.root); err != nil {
			return nil, nil, 0, err
		}
	}
	lock, err := takeLock(fsys, set.root)
	if err != nil {
		return nil, nil, 0, err
	}
	if held, err = lockDirs(fsys, closers{lock}, set.root, set.logDir); err != nil {
		return held, nil, 0, err
	}
	lay, err = inspect(fsys, set)
	if set.prepare != nil && (err == nil || Repairable(err)) {
		if err = set.prepare(func() error { return markChanging(fsys, set.root) }); err == nil {
			lay, err = inspect(fsys, set)
		}
	}
	if err == nil {
		err = markRunning(fsys, set.root)
	}
	if err == nil {
		run, err = markRun(fsys, set.root, lay)
	}
	_, logMissing := fsys.Stat(set.logDir)
	dirs := []string{set.logDir, set.queueDir}
	if set.extWrite {
		dirs = append(dirs, set.extDir)
	}
	for _, dir := range dirs {
		if err == nil {
			err = makeDir(fsys, dir)
		}
	}
	if err == nil && logMissing != nil {
		held, err = lockDirs(fsys, held, set.logDir)
	}
	return held, lay, run, err
}
