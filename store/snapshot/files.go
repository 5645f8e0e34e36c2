package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Paths in the store directory.
const (
	configDir     = "config"
	namesrvDir    = "namesrv"
	timersDir     = "peregrine.timers"
	compactionDir = "compaction"
	usersPath     = "config/acl.json"
	historyPath   = "config/stateLog.json"
)

// stateDirs are the directories that hold state files.
var stateDirs = []string{configDir, namesrvDir, timersDir, compactionDir}

// tables are the files in config/ that all replicas share. An operator or Apache RocketMQ may keep
// others there, which describe one node.
var tables = []string{
	"config/usage.json",
	"config/topics.json", "config/subscriptionGroup.json", "config/consumerOffset.json", "config/lmqConsumerOffset.json",
	"config/messageRequestMode.json", "config/queueLocks.json", "config/delayOffset.json", "config/popState.bin",
	"config/quotas.json", "config/catalog.json", usersPath, historyPath,
}

// Purpose selects the files of a snapshot.
type Purpose int

const (
	// ForReplica is for another node of the group. It has the users, but nothing of the node's own.
	ForReplica Purpose = iota
	// ForTier is for a restore of the same node. It lacks the users, whose file has passwords,
	// and the moved records, which are too large to upload with each snapshot.
	ForTier
	// ForBackup is for any node that takes the place of this one. It is ForReplica and backupFiles.
	ForBackup
)

// backupFiles are what a replica has of its own, but a restored broker must get: its name server's
// settings, the sizes of its files, and the sign that ACL 1.0 has protected the store.
var backupFiles = []string{namesrvDir + "/kvConfig.json", datadir.SizesName, "config/acl.plain"}

// Accepts reports whether a snapshot may have a file. name is relative to the store directory, with
// slashes. It is about to be written, so a forged snapshot must not reach any other file.
func (p Purpose) Accepts(name string) bool {
	if !filepath.IsLocal(name) || path.Clean(name) != name || strings.Contains(name, "\x00") {
		return false
	}
	parts := strings.Split(name, "/")
	if p == ForTier {
		return (len(parts) > 1 && slices.Contains(stateDirs, parts[0])) || name == datadir.SizesName
	}

	// Accept each kind of file at only one depth in the tree. Otherwise a forged snapshot could
	// have a file whose path is the directory of another file.
	const fileNameBytesMax = 255 - len(sysio.TempSuffix)
	switch dir := path.Dir(path.Dir(path.Dir(name))); {
	case p == ForBackup && slices.Contains(backupFiles, name):
		return true
	case slices.ContainsFunc(parts, func(part string) bool { return len(part) > fileNameBytesMax }):
		return false
	case dir == format.CompactionLogDirName || dir == format.CompactionQueueDirName:
		// Refuse the file that marks a compacted copy as incomplete. Nothing would ever complete a
		// copy that arrived with this mark.
		return path.Base(name) != format.CompactionIncompleteName
	}
	return path.Dir(name) == timersDir || path.Dir(name) == format.MovedDirName || slices.Contains(tables, name)
}

func (p Purpose) includes(name string) bool {
	// A temporary file is incomplete, and a backup is only an older version.
	if strings.HasSuffix(name, sysio.TempSuffix) || strings.HasSuffix(name, ".bak") {
		return false
	}
	return p.Accepts(name) && (p != ForTier || name != usersPath)
}

// Dirs are directories whose files are valid only together.
type Dirs struct {
	Paths []string // any may be missing
	// Lock, if not nil, is held while the files are opened. Without it they are only appended to.
	Lock *loop.Mutex
	// Used, if not nil, is called under Lock. It returns the bytes in use of the files that are
	// longer than that, by path.
	Used func() map[string]int64
}

// Source is a store directory on which a broker is running.
type Source struct {
	FS   sysio.FS
	Root string
	// Copies, if not nil, lists the compacted copies.
	Copies iter.Seq[Dirs]
	// WithoutUsers is set if the broker checks no signatures. Any client can then ask for a
	// snapshot, and must not get the passwords of an earlier run.
	WithoutUsers bool
}

func (s Source) withholds(name string) bool { return s.WithoutUsers && name == usersPath }

// File is a state file, which stays readable if it is replaced.
type File struct {
	Path     string // relative to the store directory, with slashes
	Size     int64
	Modified time.Time

	used int64 // the rest counts as zeros
	file sysio.File
}

// EachFile calls visit for the state files. It has those of one directory or copy open at a time.
func (s Source) EachFile(ctx context.Context, p Purpose, visit func(*File) error) error {
	dirs := []string{configDir, timersDir}
	if p != ForTier {
		dirs = append(dirs, format.MovedDirName)
	}
	if p != ForReplica {
		dirs = append(dirs, namesrvDir, ".")
	}
	for _, dir := range dirs {
		if err := s.visitDirs(ctx, p, Dirs{Paths: []string{filepath.Join(s.Root, dir)}}, visit); err != nil {
			return err
		}
	}
	if s.Copies == nil {
		return nil
	}
	for dirs := range s.Copies {
		if err := s.visitDirs(ctx, p, dirs, visit); err != nil {
			return err
		}
	}
	return nil
}

var errChanged = errors.New("the state files keep changing while they are listed for a snapshot")

// visitDirs visits the files of d as they were at one instant, which is what a crash would leave.
func (s Source) visitDirs(ctx context.Context, p Purpose, d Dirs, visit func(*File) error) error {
	files, err := s.open(ctx, p, d)
	for attempt := 1; err == errChanged && attempt < listAttemptsMax; attempt++ {
		files, err = s.open(ctx, p, d)
	}
	if err != nil {
		return fmt.Errorf("reading %s: %w", d.Paths[0], err)
	}
	defer closeAll(files)
	for _, f := range files {
		if err := visit(f); err != nil {
			return err
		}
	}
	return nil
}

// open opens the files between two listings, which are equal only if none was replaced, added or
// removed. An open file outlasts its replacement, so reading it needs no lock.
func (s Source) open(ctx context.Context, p Purpose, d Dirs) (files []*File, _ error) {
	if d.Lock != nil {
		// Poll for the lock instead of blocking. A compaction pass can hold it for minutes, and a
		// shutdown must be able to end this wait.
		for !d.Lock.TryLock() {
			if !loop.Sleep(ctx, lockPoll) {
				return nil, ctx.Err()
			}
		}
		defer d.Lock.Unlock()
	}
	var used map[string]int64
	if d.Used != nil {
		used = d.Used()
	}

	before, err := s.list(p, d.Paths)
	for i := 0; i < len(before) && err == nil; i++ {
		var f *File
		f, err = s.openFile(before[i], used)
		if err == nil {
			files = append(files, f)
		}
	}
	after, listErr := s.list(p, d.Paths)
	err = cmp.Or(listErr, err)

	// If a file has vanished between the listing and the open, the directory has changed too, and
	// the caller tries again.
	if errors.Is(err, fs.ErrNotExist) || (err == nil && !slices.Equal(before, after)) {
		err = errChanged
	}
	if err != nil {
		closeAll(files)
		return nil, err
	}
	return files, nil
}

func (s Source) openFile(info sysio.Info, used map[string]int64) (*File, error) {
	full := filepath.Join(s.Root, filepath.FromSlash(info.Name))
	file, err := s.FS.OpenFile(full, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	f := &File{Path: info.Name, Size: info.Size, Modified: info.ModTime, used: info.Size, file: file}
	if n, ok := used[full]; ok {
		f.used = min(n, f.Size)
	}
	return f, nil
}

// list returns the files of dirs, with their relative paths as names.
func (s Source) list(p Purpose, dirs []string) (files []sysio.Info, _ error) {
	for _, dir := range dirs {
		entries, err := base.ReadDirIfExists(s.FS, dir)
		if err != nil {
			return nil, err
		}
		relative, err := filepath.Rel(s.Root, dir)
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			e.Name = path.Join(filepath.ToSlash(relative), e.Name)
			if !e.Dir && p.includes(e.Name) && !s.withholds(e.Name) {
				files = append(files, e)
			}
		}
	}
	return files, nil
}

func closeAll(files []*File) {
	for _, f := range files {
		_ = f.file.Close()
	}
}

// EachChunk reads the file in parts of up to size bytes, and calls visit for those that are not all
// zeros, without their trailing zeros. Preallocated files are mostly zeros, which the receiver gets
// from Size. content is valid during the call.
func (f *File) EachChunk(size int64, visit func(offset int64, content []byte) error) error {
	buf := make([]byte, min(size, f.used))
	for at := int64(0); at < f.used; at += size {
		n, err := f.file.ReadAt(buf[:min(size, f.used-at)], at)
		if err != nil && err != io.EOF {
			return err
		}
		if content := buf[:base.TrimmedLen(buf[:n])]; len(content) > 0 {
			if err := visit(at, content); err != nil {
				return err
			}
		}
	}
	return nil
}

func modeOf(name string) fs.FileMode {
	// Only the owner may read the users' file, because it has passwords.
	if name == usersPath {
		return 0o600
	}
	return sysio.FileMode
}

// WriteFile durably replaces the state file name, which a Purpose has accepted. write fills a file
// of size zeros.
func WriteFile(fsys sysio.FS, root, name string, size int64, write func(sysio.File) error) error {
	full := filepath.Join(root, filepath.FromSlash(name))
	return base.ReplaceSized(fsys, full, modeOf(name), size, write)
}
