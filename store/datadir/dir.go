package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// SizesName is the file that holds the file sizes of a store that was created on a small disk.
const SizesName = "peregrine.sizes"

// RestoringName is the file that exists until a restore has finished.
const RestoringName = "peregrine.restoring"

// RestoredName is the file that a restore from a backup leaves for the first start.
const RestoredName = "peregrine.restored"

// Dir is a store directory that this process has locked and marked as in use.
type Dir struct {
	Layout     *Layout // the contents at the time of Open
	Run        uint64  // identifies this run in the lock file and in the state file
	Checkpoint *Checkpoint
	Tombstones *Tombstones
	Losses     *Losses

	locks io.Closer
}

// Open locks, validates and if necessary creates the directory. It returns a *base.LockedError if
// another process uses it, and a *base.RefusedError, with nothing changed, if its contents cannot
// be served. It first applies the conversions that planners ask for.
func Open(env base.Env, planners ...Planner) (*Dir, error) {
	locks, lay, run, err := claim(env, planners)
	if sysio.IsNoSpace(err) {
		return nil, fmt.Errorf("%w; free a few MiB on that disk or enlarge it, and the broker can start and delete its expired files; "+
			"see docs/runbooks/full-disk.md before you delete files of the store", err)
	}
	if err != nil {
		return nil, err
	}
	for _, w := range lay.Warnings {
		env.Logger.Warn("store directory anomaly", "detail", w)
	}
	root := env.Settings.Root
	if text := env.Settings.NewSizes; text != "" {
		path := filepath.Join(root, SizesName)
		if err := sysio.AtomicWriteFile(env.FS, path, []byte(text), false); err != nil {
			_ = locks.Close()
			return nil, fmt.Errorf("store: %w", err)
		}
		env.Logger.Warn("the disk is small; using smaller files", "mappedFileSizeCommitLog", env.Settings.SegmentBytes, "file", path,
			"hint", "append this file to broker.conf before opening the directory with Apache RocketMQ")
	}
	cp, err := openCheckpoint(env.FS, filepath.Join(root, format.CheckpointName), lay.Checkpoint)
	if err != nil {
		_ = locks.Close()
		return nil, fmt.Errorf("store: %w", err)
	}
	tombstones := &Tombstones{fsys: env.FS, root: root, byTopic: maps.Clone(lay.Tombstones)}
	losses := openLosses(env, filepath.Join(root, LossesName))
	return &Dir{Layout: lay, Run: run, Checkpoint: cp, Tombstones: tombstones, Losses: losses, locks: locks}, nil
}

// Close releases the checkpoint file and the locks. It writes nothing.
func (d *Dir) Close() {
	_ = d.Checkpoint.file.Close()
	_ = d.locks.Close()
}

// claim takes the locks, validates the directory and writes the abort file. A refused directory is
// left untouched: not even a lock file is created.
func claim(env base.Env, planners []Planner) (held closers, lay *Layout, run uint64, err error) {
	fsys, set := env.FS, env.Settings
	defer func() {
		if err != nil {
			held.Close()
		}
	}()
	if info, err := fsys.Stat(filepath.Join(set.Root, LockName)); err != nil || info.Dir {
		if _, _, err := Survey(env, planners...); err != nil && (set.Prepare == nil || !base.Repairable(err)) {
			return nil, nil, 0, err
		}
		if err := base.MakeDir(fsys, set.Root); err != nil {
			return nil, nil, 0, err
		}
	}
	lock, err := takeLock(fsys, set.Root)
	if err != nil {
		return nil, nil, 0, err
	}
	missing := slices.DeleteFunc(set.WritableLogDirs(), func(dir string) bool { _, err := fsys.Stat(dir); return err == nil })
	if held, err = lockDirs(fsys, closers{lock}, append([]string{set.Root}, set.LogDirs()...)...); err == nil {
		err = syncLogDirs(fsys, set)
	}
	if err == nil && set.Replace != nil {
		err = set.Replace(env)
	}
	if err != nil {
		return held, nil, 0, err
	}
	if set.Unmount != nil {
		held = append(closers{closerFunc(set.Unmount)}, held...)
	}
	lay, err = prepare(env, planners)
	if err == nil {
		err = markRunning(fsys, set.Root)
	}
	if err == nil {
		run, err = writeRunID(fsys, set.Root, lay)
	}
	if err == nil {
		removeTemporary(env, lay.temporary)
	}
	dirs := append(set.WritableLogDirs(), set.QueueDir)
	if set.ExtWrite {
		dirs = append(dirs, set.ExtDir)
	}
	for _, dir := range dirs {
		if err == nil {
			err = base.MakeDir(fsys, dir)
		}
	}
	if err == nil {
		held, err = lockDirs(fsys, held, missing...)
	}
	return held, lay, run, err
}

// removeTemporary deletes files with which Apache RocketMQ would refuse to start. They do not harm
// peregrine, so a failure, as in a log directory that is read-only by now, does not end the start.
func removeTemporary(env base.Env, paths []string) {
	for _, path := range paths {
		err := env.FS.Remove(path)
		if err == nil {
			err = env.FS.SyncDir(filepath.Dir(path))
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			env.Logger.Warn("cannot remove a temporary file", "file", path, "err", err, "hint", "remove it before starting Apache RocketMQ")
		}
	}
}

type closerFunc func()

func (f closerFunc) Close() error { f(); return nil }
