package takeover

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

const (
	stagingName = "peregrine.takeover"
	intentName  = "intent.json"
)

// intent lists the moves of a takeover. Names are relative to the store directory.
type intent struct {
	Backup  string   `json:"backup"`
	Away    []string `json:"away"`    // move below Backup
	Install []string `json:"install"` // move here from below stagingName
	// Checkpoint shows whether another broker has run since.
	Checkpoint format.Checkpoint `json:"checkpoint"`
}

func (p *plan) apply(begin func() error) error {
	in, err := p.stage()
	if err == nil && p.queues != nil {
		err = begin()
	}
	if err != nil {
		return errors.Join(err, base.RemoveAll(p.FS, p.path(stagingName)))
	}
	// This cannot fail, because an intent has only strings and numbers.
	text, _ := json.MarshalIndent(in, "", "\t")
	if err := sysio.AtomicWriteFile(p.FS, p.path(stagingName, intentName), text, false); err != nil {
		return err
	}
	return p.commit(in)
}

// stage durably writes the new files.
func (p *plan) stage() (in intent, err error) {
	if err := base.MakeDir(p.FS, p.path(stagingName, configDir)); err != nil {
		return in, err
	}
	if p.queues != nil {
		in.Install, err = p.stageQueues()
		if err != nil {
			return in, err
		}
	}
	for _, name := range slices.Sorted(maps.Keys(p.files)) {
		mode := sysio.FileMode
		if name == usersFile {
			mode = 0o600
		}
		if err := p.create(p.path(stagingName, name), p.files[name], int64(len(p.files[name])), mode); err != nil {
			return in, err
		}
		in.Install = append(in.Install, name)
	}
	for _, name := range slices.Concat(p.away, in.Install) {
		if _, err := p.FS.Stat(p.path(name)); err == nil && !slices.Contains(in.Away, name) {
			in.Away = append(in.Away, name)
		} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return in, err
		}
	}
	in.Checkpoint = p.lay.Checkpoint
	for n, used := 1, true; used; n++ {
		in.Backup = filepath.Join(format.TakenOverDirName, fmt.Sprintf("%04d", n))
		if used, err = p.inUse(in.Backup); err != nil {
			return in, err
		}
	}
	// Remove the empty directories that a discarded takeover may have left under the backup's name.
	// move and resume would take them for directories that have been moved already.
	return in, errors.Join(base.RemoveAll(p.FS, p.path(in.Backup)), p.FS.SyncDir(p.path(stagingName, configDir)))
}

// inUse reports whether a backup directory has files. A discarded takeover leaves none.
func (p *plan) inUse(name string) (bool, error) {
	entries, err := base.ReadDirIfExists(p.FS, p.path(name))
	for _, e := range entries {
		if !e.Dir {
			return true, nil
		}
		if used, err := p.inUse(filepath.Join(name, e.Name)); used || err != nil {
			return used, err
		}
	}
	return false, err
}

// create writes and syncs a file of size bytes that begins with data.
func (p *plan) create(path string, data []byte, size int64, mode fs.FileMode) error {
	file, err := p.FS.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	_, err = file.WriteAt(data, 0)
	return errors.Join(err, file.Truncate(size), file.Sync(), file.Close())
}

// exists is true unless name is known to be missing.
func (p *plan) exists(name string) bool {
	_, err := p.FS.Stat(p.path(name))
	return !errors.Is(err, fs.ErrNotExist)
}

// resume completes or discards what an earlier start has left.
func (p *plan) resume(func() error) error {
	path := p.path(stagingName, intentName)
	text, err := sysio.ReadFile(p.FS, path)
	if errors.Is(err, fs.ErrNotExist) {
		return base.RemoveAll(p.FS, p.path(stagingName))
	} else if err != nil {
		return err
	}
	var in intent
	outside := func(name string) bool { return !filepath.IsLocal(name) }
	if json.Unmarshal(text, &in) != nil || slices.ContainsFunc(slices.Concat(in.Away, in.Install, []string{in.Backup}), outside) {
		return base.Refuse(path, "is corrupt; move the contents of %s back and delete %s", format.TakenOverDirName, stagingName)
	}
	switch {
	case len(in.Away) == 0 || !p.exists(filepath.Join(in.Backup, in.Away[0])):
		// The first move has not happened, so nothing has changed, and the takeover can be
		// discarded.
		return base.RemoveAll(p.FS, p.path(stagingName))
	case in.Checkpoint != p.lay.Checkpoint:
		return base.Refuse(p.path(stagingName), "another broker has run during an interrupted takeover; move back what is "+
			"missing from %s, then delete this directory", p.path(in.Backup))
	}
	if err := p.FS.SyncDir(p.path(stagingName)); err != nil {
		return err
	}
	return p.commit(in)
}

// commit performs the moves that are not done yet.
func (p *plan) commit(in intent) error {
	for _, name := range in.Away {
		if err := move(p.FS, p.path(name), p.path(in.Backup, name)); err != nil {
			return fmt.Errorf("%w; the directory to be moved must be on the file system of %s, and not a mount point", err, p.Settings.Root)
		}
	}
	for _, name := range in.Install {
		staged := filepath.Join(stagingName, name)
		if err := move(p.FS, p.path(staged), p.path(name)); err != nil {
			return err
		}
		if _, err := p.FS.Stat(p.path(staged)); err == nil {
			return base.Refuse(p.path(name), "was created during an interrupted takeover; move it away")
		} else if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	p.Logger.Info("moved the originals", "dir", p.path(in.Backup), "hint", "delete it once you will not go back to Apache RocketMQ")
	return base.RemoveAll(p.FS, p.path(stagingName))
}

// move durably renames from, unless to exists.
func move(fsys sysio.FS, from, to string) error {
	if err := base.MakeDir(fsys, filepath.Dir(to)); err != nil {
		return err
	}
	_, err := fsys.Stat(to)
	if errors.Is(err, fs.ErrNotExist) {
		if err = fsys.Rename(from, to); errors.Is(err, fs.ErrNotExist) {
			// Neither path exists, so the operator has moved the file away by hand.
			return nil
		}
	}
	if err != nil {
		return err
	}
	err = sysio.IgnoreMissing(fsys.SyncDir(filepath.Dir(from)))
	return errors.Join(err, fsys.SyncDir(filepath.Dir(to)))
}
