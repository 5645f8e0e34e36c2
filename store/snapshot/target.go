package snapshot

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"

	"peregrine/internal/config"
	"peregrine/internal/dataformat"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Target is the empty store directory that a restore fills, from a backup or from the tier. The
// restore checks the directory, locks it and marks it. No broker starts on the directory until
// Finish has removed the mark, so an interrupted restore cannot pass for a store.
type Target struct {
	FS     sysio.FS
	Config *config.Config
}

func (t Target) dir() Dir { return Dir{FS: t.FS, Root: t.Config.StorePathRootDir} }

// MarkPath returns the path of the mark.
func (t Target) MarkPath() string { return t.dir().path(datadir.RestoringName) }

// LogPath returns the path of the log file that begins at start. The directories of the log take
// the files in turn.
func (t Target) LogPath(start, segmentBytes int64) string {
	dirs := t.Config.WritableLogDirs()
	return format.DataPath(dirs[start/segmentBytes%int64(len(dirs))], start)
}

// CheckEmpty accepts a directory that is empty or has the mark of an earlier attempt.
func (t Target) CheckEmpty() (marked bool, _ error) {
	if _, err := t.FS.Stat(t.MarkPath()); err == nil {
		return true, nil
	}
	for _, dir := range slices.Concat([]string{t.Config.StorePathRootDir}, t.Config.LogDirs(), t.Config.DLedgerDirs()) {
		entries, err := base.ReadDirIfExists(t.FS, dir)
		if err != nil {
			return false, err
		}
		for _, e := range entries {
			path := filepath.Join(dir, e.Name)

			// A new file system has lost+found, and a log directory may be a mount point in the
			// store. The lock and the temporary mark are left by an attempt that crashed before it
			// was marked.
			isOfMount := e.Name == "lost+found" || slices.Contains(t.Config.LogDirs(), path)
			isLeftover := e.Name == datadir.LockName || path == t.MarkPath()+sysio.TempSuffix
			if !isOfMount && !isLeftover {
				return false, fmt.Errorf("%s is not empty: it has %s; restore into an empty directory", dir, e.Name)
			}
		}
	}
	return false, nil
}

// CheckFileSize fails if the broker would not accept log files of segmentBytes. If the restored
// store has chosen its own sizes, its file of sizes overrides the configuration.
func (t Target) CheckFileSize(segmentBytes int64, hasOwnSizes bool) error {
	if segmentBytes != t.Config.MappedFileSizeCommitLog && !hasOwnSizes {
		return fmt.Errorf("the log was written with mappedFileSizeCommitLog=%d; configure that", segmentBytes)
	}
	return nil
}

// CheckRoom fails if one of dirs lacks room for its equal share of a log of logBytes.
func CheckRoom(fsys sysio.FS, logBytes int64, dirs ...string) error {
	needed := logBytes / int64(len(dirs))
	for _, dir := range dirs {
		// For a directory that does not exist yet, the nearest one that does is asked.
		usage, err := fsys.DiskUsage(dir)
		for errors.Is(err, fs.ErrNotExist) && dir != filepath.Dir(dir) {
			dir = filepath.Dir(dir)
			usage, err = fsys.DiskUsage(dir)
		}
		if err == nil && usage.Usable < needed {
			return fmt.Errorf("the log needs %d MiB, but %s has %d MiB free; use a larger disk", needed>>20, dir, usage.Usable>>20)
		}
	}
	return nil
}

// Lock creates the directory, and keeps out a broker or a second restore.
func (t Target) Lock() (io.Closer, error) {
	if err := base.MakeDir(t.FS, t.Config.StorePathRootDir); err != nil {
		return nil, err
	}
	return t.FS.Lock(t.dir().path(datadir.LockName))
}

// Mark writes the mark, with a text that says what is being restored.
func (t Target) Mark(text string) error {
	if err := sysio.AtomicWriteFile(t.FS, t.MarkPath(), []byte(text), false); err != nil {
		return err
	}
	return base.MakeDir(t.FS, t.Config.WritableLogDirs()[0])
}

// Clear deletes what a restore has written into a marked directory, except for the mark.
func (t Target) Clear() (err error) {
	d := t.dir()
	for _, dir := range t.Config.WritableLogDirs() {
		// Remove the files and not the directory itself, which may be a mount point.
		entries, listErr := base.ReadDirIfExists(t.FS, dir)
		err = cmp.Or(err, listErr)
		for _, e := range entries {
			if !e.Dir {
				err = cmp.Or(err, t.FS.Remove(filepath.Join(dir, e.Name)), t.FS.SyncDir(dir))
			}
		}
	}
	for _, dir := range []string{configDir, namesrvDir, timersDir, compactionDir, stageName, format.TierDirName, format.MovedDirName} {
		err = cmp.Or(err, d.emptyDir(d.path(dir)))
	}
	for _, name := range []string{
		datadir.SizesName, datadir.TombstonesName, datadir.TombstonesBackupName, datadir.RestoredName, datadir.AbortName,
		datadir.StateName, dataformat.FileName,
	} {
		err = cmp.Or(err, d.remove(name))
	}
	return err
}

// Unmark removes the mark. The directory must be complete or cleared.
func (t Target) Unmark() error { return t.dir().remove(datadir.RestoringName) }

// Finish makes the directory look like that of a crashed broker, so that the first start builds the
// queues from the log. All other files must be durable.
func (t Target) Finish() error {
	if err := sysio.AtomicWriteFile(t.FS, t.dir().path(datadir.AbortName), []byte("0"), false); err != nil {
		return err
	}
	return t.Unmark()
}

// Install writes the state files of a backup's snapshot. The next offsets of its queues can be set
// only in a store that is open, so they are left in a file for EachRestoredQueue.
func (t Target) Install(r io.Reader) error {
	d := t.dir()
	staged, err := d.Stage(r, ForBackup, nil)
	if err != nil {
		return err
	}
	if err := d.install(staged.Manifest); err != nil {
		return err
	}
	queues, err := d.FS.Stat(d.path(stageName, queuesName))
	if err != nil {
		return err
	}
	if err := base.CopyFile(d.FS, d.path(stageName, queuesName), d.path(datadir.RestoredName), queues.Size); err != nil {
		return err
	}
	return d.Unstage()
}

// EachRestoredQueue calls visit for the queues that Install has left, and returns its first error.
func (d Dir) EachRestoredQueue(visit func(Queue) error) error {
	_, err := d.readStream(d.path(datadir.RestoredName), visitor{queue: visit})
	return err
}

// EndRestore removes the file that Install has left.
func (d Dir) EndRestore() error { return d.remove(datadir.RestoredName) }
