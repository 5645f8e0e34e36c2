package sysio

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// Apache RocketMQ uses the same backup suffix. Temporary files are never read.
const backupSuffix = ".bak"

// AtomicWriteFile durably replaces the content of path. After a crash, path holds either the old or
// the new content. With keepBackup, non-empty old content is kept in path.bak with the same
// guarantee. The mode is preserved, as are owner and group if the process may set them. The
// directory must exist, and calls for the same path must not overlap.
//
// Apache's MixAll.string2File renames path and then writes it in place, so readers must also expect
// a missing or partial file.
func AtomicWriteFile(fsys FS, path string, data []byte, keepBackup bool) error {
	// These are the steps of Replace. The backup comes between them, so that a write that fails
	// leaves the older backup alone.
	temp := path + TempSuffix
	if err := writeLike(fsys, temp, data, path); err != nil {
		if IsNoSpace(err) {
			_ = fsys.Remove(temp)
			if old, rerr := ReadFile(fsys, path); rerr == nil && bytes.Equal(old, data) {
				return fsys.SyncDir(filepath.Dir(path)) // unchanged content needs no space
			}
		}
		return err
	}
	if keepBackup {
		if err := backUp(fsys, path); err != nil {
			return fmt.Errorf("back up %s: %w", filepath.Base(path), err)
		}
	}
	if err := renameTemp(fsys, temp, path); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(path))
}

// backUp hard-links path.bak to path, which is safe because the file is never modified in place. It
// falls back to a copy if links are not supported.
func backUp(fsys FS, path string) error {
	info, err := fsys.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && info.Size == 0) {
		// There is nothing to back up. An empty file was left by a crash, and must not replace the
		// existing backup.
		return nil
	}
	if err != nil {
		return err
	}
	temp := path + backupSuffix + TempSuffix
	if err := fsys.Remove(temp); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if fsys.Link(path, temp) != nil {
		data, err := ReadFile(fsys, path)
		if err != nil {
			return err
		}
		if err := writeLike(fsys, temp, data, path); err != nil {
			return err
		}
	}
	return fsys.Rename(temp, path+backupSuffix)
}

// writeLike writes and syncs a new file. If model exists, the file is never more accessible than
// model.
func writeLike(fsys FS, path string, data []byte, model string) error {
	mode := FileMode
	_, err := fsys.Stat(model)
	hasModel := err == nil
	if hasModel {
		mode = 0o600 // until it has the permissions of model
	}
	return writeSynced(fsys, path, mode, func(f File) error {
		if hasModel {
			if err := fsys.CopyPermissions(model, path); err != nil {
				return err
			}
		}
		_, err := f.WriteAt(data, 0)
		return err
	})
}

// ReadFileAt opens path for a single ReadAt. It returns io.EOF if the file ends before b is full.
func ReadFileAt(fsys FS, path string, b []byte, off int64) (int, error) {
	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	return f.ReadAt(b, off)
}

// ReadFile returns the whole content of a file of at most WholeFileMax bytes.
func ReadFile(fsys FS, path string) ([]byte, error) {
	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	if size > WholeFileMax {
		return nil, &fs.PathError{Op: "read", Path: path,
			Err: fmt.Errorf("%d bytes, at most %d: %w", size, int64(WholeFileMax), ErrTooLarge)}
	}
	data := make([]byte, size)
	n, err := f.ReadAt(data, 0)
	if err != nil && err != io.EOF {
		return nil, err
	}
	return data[:n], nil
}

// Source identifies which copy of a state file was read.
type Source uint8

const (
	SourceNone   Source = iota // neither copy can be used
	SourceMain                 // the file itself
	SourceBackup               // its .bak
)

func (s Source) String() string {
	switch s {
	case SourceMain:
		return "file"
	case SourceBackup:
		return "backup"
	}
	return "none"
}

// Loaded is the outcome of ReadFileWithBackup.
type Loaded struct {
	Data   []byte // nil with SourceNone; owned by the caller
	Source Source
	// MainErr and BackupErr explain why a copy was not used: fs.ErrNotExist, ErrEmpty, an I/O error
	// or the error from valid. BackupErr is set only with SourceNone.
	MainErr, BackupErr error
}

// ErrEmpty is reported for an empty state file, typically left by a crash during an in-place write.
var ErrEmpty = errors.New("file is empty")

// ReadFileWithBackup reads a state file, or its .bak if the file is missing, empty, unreadable or
// rejected by valid. A nil valid accepts everything. The caller decides whether SourceNone is
// fatal; see IsUnreadable.
func ReadFileWithBackup(fsys FS, path string, valid func([]byte) error) Loaded {
	data, err := readValid(fsys, path, valid)
	if err == nil {
		return Loaded{Data: data, Source: SourceMain}
	}
	backup, berr := readValid(fsys, path+backupSuffix, valid)
	if berr == nil {
		return Loaded{Data: backup, Source: SourceBackup, MainErr: err}
	}
	return Loaded{MainErr: err, BackupErr: berr}
}

// IsUnreadable reports whether err is an I/O or permission error rather than missing or invalid
// content.
func IsUnreadable(err error) bool {
	var number syscall.Errno
	isSystemError := errors.As(err, &number) && number != syscall.ENOENT
	return isSystemError || errors.Is(err, fs.ErrPermission) || errors.Is(err, ErrTooLarge)
}

func readValid(fsys FS, path string, valid func([]byte) error) ([]byte, error) {
	data, err := ReadFile(fsys, path)
	if err != nil {
		return nil, err
	}
	if len(data) == 0 {
		return nil, &fs.PathError{Op: "read", Path: path, Err: ErrEmpty}
	}
	if valid != nil {
		if err := valid(data); err != nil {
			return nil, &fs.PathError{Op: "read", Path: path, Err: err}
		}
	}
	return data, nil
}
