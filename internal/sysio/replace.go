package sysio

import (
	"cmp"
	"io/fs"
	"os"
	"path/filepath"
)

// TempSuffix ends the name of a file that Replace or AtomicWriteFile has not finished.
const TempSuffix = ".tmp"

// Replace durably creates or replaces path with what write puts into an empty file. After a crash
// or an error, path holds either the old or the new content.
//
// The file is written as path.tmp, which a crash can leave behind. The next call reuses such a
// leftover and its mode, unless mode is for the owner only. The directory must exist, and calls for
// the same path must not overlap.
func Replace(fsys FS, path string, mode fs.FileMode, write func(File) error) error {
	if err := ReplaceVia(fsys, path+TempSuffix, path, mode, write); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(path))
}

// ReplaceWith is Replace for content that is already in memory.
func ReplaceWith(fsys FS, path string, mode fs.FileMode, data []byte) error {
	return Replace(fsys, path, mode, func(f File) error {
		_, err := f.WriteAt(data, 0)
		return err
	})
}

// ReplaceVia is Replace with another temporary name and without the sync of the directory. A power
// loss can undo the replacement until the caller has made that sync, which may cover many files.
func ReplaceVia(fsys FS, temp, path string, mode fs.FileMode, write func(File) error) error {
	if err := writeSynced(fsys, temp, mode, write); err != nil {
		// Remove the partly written file, because it may be what has filled the disk.
		_ = fsys.Remove(temp)
		return err
	}
	return renameTemp(fsys, temp, path)
}

// writeSynced creates or empties a file, fills it and syncs it. Without the sync, a rename could
// reach the disk before the content.
func writeSynced(fsys FS, path string, mode fs.FileMode, write func(File) error) error {
	flags := os.O_RDWR | os.O_CREATE | os.O_TRUNC
	if mode&0o077 == 0 {
		// A file that exists already keeps its mode and its owner, who could then read a secret.
		_ = fsys.Remove(path)
		flags = os.O_RDWR | os.O_CREATE | os.O_EXCL
	}
	f, err := fsys.OpenFile(path, flags, mode)
	if err != nil {
		return err
	}
	err = write(f)
	if err == nil {
		err = f.Sync()
	}
	return cmp.Or(err, f.Close())
}

// renameTemp puts a temporary file in place, or removes it.
func renameTemp(fsys FS, temp, path string) error {
	err := fsys.Rename(temp, path)
	if err != nil {
		_ = fsys.Remove(temp)
	}
	return err
}
