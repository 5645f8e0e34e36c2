package snapshot

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"

	"peregrine/internal/dataformat"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Finish does what Commit or RequestDiscard has asked for. It runs when the store directory is
// locked and nothing has been read from it, and can be repeated after a crash. It refuses a store
// that is incomplete, unless that opens as a slave. installed is the history of the snapshot that
// it has installed, or empty.
func Finish(env base.Env) (installed string, err error) {
	d := Dir{FS: env.FS, Root: env.Settings.Root}
	if err := d.discardIfRequested(env); err != nil {
		return "", fmt.Errorf("store: deleting the log of a replica: %w; the next start continues", err)
	}
	installed, err = d.installIfCommitted(env)
	if err != nil {
		return "", fmt.Errorf("store: installing a snapshot: %w; the next start continues", err)
	}
	return installed, d.CheckRole(env.Settings.StartsAsSlave)
}

// CheckRole returns a *RefusedError if the store is incomplete and is to open as a master.
func (d Dir) CheckRole(startsAsSlave bool) error {
	incomplete, err := d.Incomplete()
	if incomplete && !startsAsSlave {
		return base.Refuse(d.path(IncompleteName), "this replica has yet to get a snapshot from its master, and may lack "+
			"topics, users, offsets, timers and messages; start it as a slave, or remove this file to accept the loss")
	}
	return err
}

func (d Dir) installIfCommitted(env base.Env) (history string, _ error) {
	if staging, err := d.has(stageName); !staging {
		return "", err
	}
	m, err := d.readStream(d.path(stageName, manifestName), visitor{})
	if err == nil {
		err = d.checkStaged(m)
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// There is a staging directory but no manifest. The replica has stopped either before the
		// commit or after the installation, so the directory is only a leftover.
		return "", d.Unstage()
	case errors.Is(err, ErrCorrupt):
		env.Logger.Warn("discarding a snapshot; it will be fetched again", "err", err)
		return "", cmp.Or(d.MarkIncomplete(), d.Unstage())
	case err != nil:
		return "", err
	}

	// A killed process may have written the manifest without syncing its directory. Sync it now.
	// Otherwise a power cut could lose the manifest after install has deleted the old files.
	if err := d.FS.SyncDir(d.path(stageName)); err != nil {
		return "", err
	}
	if err := d.install(m); err != nil {
		return "", err
	}
	env.Logger.Info("snapshot installed", "history", m.History, "files", len(m.Files), "from", int64(m.From), "end", int64(m.End))

	// A crash between MarkComplete and Unstage is harmless. Nothing has used the new files yet, so
	// the next start just installs them again.
	if err := d.MarkComplete(); err != nil {
		return "", err
	}
	return m.History, d.Unstage()
}

func (d Dir) checkStaged(m *Manifest) error {
	for i, e := range m.Files {
		info, err := d.FS.Stat(d.stagedPath(i))
		if errors.Is(err, fs.ErrNotExist) || (err == nil && info.Size != e.Size) {
			return corrupt("the file for %s is missing or has the wrong size", e.Path)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// install replaces the state files and adds the tombstones.
func (d Dir) install(m *Manifest) error {
	if m.Version > dataformat.First {
		if err := dataformat.Raise(d.FS, d.Root, m.Version); err != nil {
			return err
		}
	}
	keepsMoved, err := d.has(path.Join(stageName, ownMovedName))
	if err == nil && !keepsMoved {
		err = base.RemoveAll(d.FS, d.path(format.MovedDirName))
	}
	if err != nil {
		return err
	}
	if err := d.removeState(m); err != nil {
		return err
	}
	dir := ""
	for i, e := range m.Files {
		if keepsMoved && path.Dir(e.Path) == format.MovedDirName {
			continue
		}
		// The files of a directory are adjacent, and share one sync.
		if next := filepath.Dir(d.path(e.Path)); next != dir {
			if err := cmp.Or(d.syncDir(dir), base.MakeDir(d.FS, next)); err != nil {
				return err
			}
			dir = next
		}
		// Try a hard link, and copy the file if that fails. config/ may be on another file system,
		// and some file systems have no hard links.
		if d.FS.Link(d.stagedPath(i), d.path(e.Path)) == nil {
			continue
		}
		if err := d.copyStaged(i, e); err != nil {
			return err
		}
	}
	if err := d.syncDir(dir); err != nil {
		return err
	}

	// Add the snapshot's tombstones to the replica's own instead of replacing them. The replica's
	// log may reach further than the snapshot, and have later deletions.
	return datadir.RaiseTombstones(d.FS, d.Root, m.Tombstones)
}

func (d Dir) syncDir(dir string) error {
	if dir == "" {
		return nil
	}
	return d.FS.SyncDir(dir)
}

func (d Dir) copyStaged(i int, e Entry) error {
	file, err := d.FS.OpenFile(d.stagedPath(i), os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	from := File{used: e.Size, file: file}
	return WriteFile(d.FS, d.Root, e.Path, e.Size, func(to sysio.File) error {
		return from.EachChunk(dataBytesMax, func(offset int64, content []byte) error {
			_, err := to.WriteAt(content, offset)
			return err
		})
	})
}

// removeState deletes the files that a snapshot replaces, also those that it lacks.
func (d Dir) removeState(m *Manifest) error {
	hasUsers := slices.ContainsFunc(m.Files, func(e Entry) bool { return e.Path == usersPath })
	for _, name := range tables {
		if name == usersPath && !hasUsers {
			// Keep the replica's own users if the snapshot has none. A master without access
			// control sends no users, which does not mean that they were deleted.
			continue
		}
		if err := d.removeTable(name); err != nil {
			return err
		}
	}
	return cmp.Or(base.RemoveAll(d.FS, d.path(timersDir)), base.RemoveAll(d.FS, d.path(compactionDir)))
}

// removeTable also removes the backup, which a start would read in place of a missing file.
func (d Dir) removeTable(name string) error { return cmp.Or(d.remove(name+".bak"), d.remove(name)) }

// discardIfRequested leaves an empty store that has the replica's identity, epochs and tables.
func (d Dir) discardIfRequested(env base.Env) error {
	if requested, err := d.has(discardName); !requested {
		return err
	}
	env.Logger.Warn("deleting the log, to copy it again from the master")

	// A killed process may have written the request without syncing its directory. Sync it before
	// deleting anything, or a power cut could leave a half-deleted store without the request.
	if err := cmp.Or(d.FS.SyncDir(d.Root), d.Unstage(), d.removeTable(historyPath)); err != nil {
		return err
	}
	for _, dir := range append(env.Settings.LogDirs(), env.Settings.DLedgerDirs...) {
		if err := d.removeLogFiles(dir); err != nil {
			return err
		}
	}
	for _, dir := range []string{
		format.QueueDirName, format.ExtDirName, format.KVDirName, format.BatchQueueDirName, format.ApacheLightDirName,
		format.IndexDirName, format.TierDirName, format.MovedDirName, timersDir, compactionDir,
	} {
		if err := d.emptyDir(d.path(dir)); err != nil {
			return err
		}
	}
	for _, name := range []string{
		format.CheckpointName, datadir.StateName, datadir.TombstonesBackupName, datadir.TombstonesName, datadir.ResetName,
		datadir.AbortName, discardName,
	} {
		if err := d.remove(name); err != nil {
			return err
		}
	}
	return nil
}

// removeLogFiles spares other files, since an operator chooses that directory.
func (d Dir) removeLogFiles(dir string) error {
	entries, err := base.ReadDirIfExists(d.FS, dir)
	if len(entries) == 0 {
		return err
	}
	for _, e := range entries {
		if _, isData := format.ParseFileName(e.Name); isData && !e.Dir {
			err = cmp.Or(err, d.FS.Remove(filepath.Join(dir, e.Name)))
		}
	}
	return cmp.Or(err, d.FS.SyncDir(dir))
}

// emptyDir deletes a directory, or only its content if it is a mount point.
func (d Dir) emptyDir(dir string) error {
	err := base.RemoveAll(d.FS, dir)
	if err == nil {
		return nil
	}
	if entries, listErr := d.FS.ReadDir(dir); listErr != nil || len(entries) > 0 {
		return err
	}
	return d.FS.SyncDir(dir)
}

// ownMovedName is an empty file among the staged files; see markOwnMoved.
const ownMovedName = "own-moved"

// markOwnMoved makes the installation keep the replica's moved records, if it has any. Such a
// replica has a log of its own, which may begin later than its master's. The master's moved records
// would then lack the records in between.
func (d Dir) markOwnMoved() error {
	if hasOwn, err := d.hasMovedRecords(); err != nil || !hasOwn {
		return err
	}
	return sysio.ReplaceWith(d.FS, d.path(stageName, ownMovedName), sysio.FileMode, nil)
}

func (d Dir) hasMovedRecords() (bool, error) {
	entries, err := base.ReadDirIfExists(d.FS, d.path(format.MovedDirName))
	return slices.ContainsFunc(entries, func(e sysio.Info) bool {
		_, ok := format.ParseFileName(e.Name)
		return ok
	}), err
}
