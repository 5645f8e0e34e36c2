package base

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"peregrine/internal/sysio"
)

const (
	// looseBlockBytes is the read size for scans of sparse files.
	SparseBlockBytes = 640 << 10
)

// makeDir makes a directory with a durable name.
func MakeDir(fsys sysio.FS, dir string) error {
	parent := filepath.Dir(dir)
	_, err := fsys.Stat(dir)
	existed := err == nil
	if !existed && parent != dir {
		if err := MakeDir(fsys, parent); err != nil {
			return err
		}
		if err := fsys.MkdirAll(dir, 0o755); err != nil {
			return fmt.Errorf("store: make the directory: %w", err)
		}
	}
	// One that is there may have been made by a process that was killed before it synced the name. Whoever may not read the folder
	// above did not make it.
	if err := fsys.SyncDir(parent); err != nil && !(existed && errors.Is(err, fs.ErrPermission)) {
		return fmt.Errorf("store: %w", err)
	}
	return nil
}

// removeDir removes a folder of which the files are deleted, if it is there. The deletions are durable first.
func RemoveDir(fsys sysio.FS, dir string) error {
	err := fsys.SyncDir(dir)
	if err == nil {
		err = fsys.Remove(dir) // fails if something else is in it
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// readDirIfThere returns nil for a directory that does not exist, and a list that is not nil for one that does.
func ReadDirIfExists(fsys sysio.FS, dir string) ([]sysio.Info, error) {
	entries, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if entries == nil {
		entries = []sysio.Info{}
	}
	return entries, nil
}

func SetLength(fsys sysio.FS, path string, n int64) error {
	f, err := fsys.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	err = f.Truncate(n)
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return err
}

// readHead reads the first bytes of a file; those that it does not have stay as they are.
func ReadPrefix(fsys sysio.FS, path string, b []byte) error {
	file, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	if _, err := file.ReadAt(b, 0); err != nil && err != io.EOF {
		return err
	}
	return nil
}

// copyFile is for file systems that cannot rename between folders.
func CopyFile(fsys sysio.FS, from, to string, size int64) error {
	in, err := fsys.OpenFile(from, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := fsys.OpenFile(to, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o644)
	if err != nil {
		return err
	}
	buf := make([]byte, min(1<<20, size))
	for at := int64(0); at < size && err == nil; {
		n := min(size-at, int64(len(buf)))
		if _, err = in.ReadAt(buf[:n], at); err == nil {
			_, err = out.WriteAt(buf[:n], at)
		}
		at += n
	}
	if err == nil {
		err = out.Sync()
	}
	if cerr := out.Close(); err == nil {
		err = cerr
	}
	return err
}

// dataSeeker is a File that can pass over what was never written.
type dataSeeker interface {
	NextData(off int64) (int64, error)
}

// nextData returns the first offset at or behind off that may hold something else than zeros.
func nextData(file sysio.File, off int64) (int64, error) {
	if s, ok := file.(dataSeeker); ok {
		return s.NextData(off)
	}
	return off, nil
}

// disableReadAhead keeps reads of a file from being read ahead of: a page of an allocated, never written place that is in memory counts
// as data for SEEK_DATA, so with read-ahead each block that is read makes the next one, up to the end of the file. A hint only.
func disableReadAhead(file sysio.File) { _ = file.AdviseRandom() }

// eachWritten calls visit for the entries of a file from at up to stop, without those that were never written. The bytes are borrowed
// until it returns. A file that is not there, or ends early, has none.
func EachWritten(fsys sysio.FS, path string, at, stop, entry int64, visit func(off int64, b []byte)) error {
	file, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	disableReadAhead(file)
	buf := make([]byte, min(SparseBlockBytes, stop-at)/entry*entry)
	for at < stop {
		data, err := nextData(file, at)
		if err != nil {
			return err
		}
		at += (data - at) / entry * entry
		n := min(int64(len(buf)), stop-at)
		if n < entry {
			return nil
		}
		got, err := file.ReadAt(buf[:n], at)
		if err != nil && err != io.EOF {
			return err
		}
		for b := buf[:got]; int64(len(b)) >= entry; b = b[entry:] {
			visit(at, b[:entry])
			at += entry
		}
		if err == io.EOF {
			return nil
		}
	}
	return nil
}

func FirstNonZero(fsys sysio.FS, path string, at, stop int64) (int64, error) {
	file, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return -1, err
	}
	defer file.Close()
	disableReadAhead(file)
	buf := make([]byte, max(0, min(SparseBlockBytes, stop-at)))
	if at, err = nextData(file, at); err != nil {
		return -1, err
	}
	for at < stop {
		n := min(int64(len(buf)), stop-at)
		next, err := nextData(file, at+n) // before the read: what a read brings into memory counts as data
		if err != nil {
			return -1, err
		}
		if _, err := file.ReadAt(buf[:n], at); err != nil {
			return -1, err
		}
		for i, c := range buf[:n] {
			if c != 0 {
				return at + int64(i), nil
			}
		}
		at = next
	}
	return -1, nil
}

// countCut returns how many bytes from at on lie in front of the last one that is not zero, looking no further than a block
// without one.
func DataLength(file sysio.File, at, size int64) (int64, error) {
	buf := make([]byte, max(0, min(64<<10, size-at)))
	last := at
	for pos := at; pos < size; {
		n := min(int64(len(buf)), size-pos)
		if _, err := file.ReadAt(buf[:n], pos); err != nil {
			return 0, err
		}
		used := TrimmedLen(buf[:n])
		if used == 0 {
			break
		}
		last = pos + int64(used)
		pos += n
	}
	return last - at, nil
}

// withoutZeros returns the length of b without the zeros at its end.
func TrimmedLen(b []byte) int {
	n := len(b)
	for n >= 8 && binary.NativeEndian.Uint64(b[n-8:]) == 0 {
		n -= 8
	}
	for n > 0 && b[n-1] == 0 {
		n--
	}
	return n
}

// holePuncher is a File that can turn a range into zeros without writing them.
type holePuncher interface {
	PunchHole(off, n int64) error
}

// zeroTail makes [at, size) read as zeros. Where the file system can, the blocks are given back (the allocator takes new ones);
// elsewhere what is not zero is overwritten.
func ZeroTail(file sysio.File, at, size int64) error {
	if at >= size {
		return nil
	}
	if p, ok := file.(holePuncher); ok {
		if err := p.PunchHole(at, size-at); err == nil {
			return nil
		}
	}
	buf := make([]byte, min(1<<20, size-at))
	var zeros []byte
	for pos := at; pos < size; {
		n := min(int64(len(buf)), size-pos)
		if _, err := file.ReadAt(buf[:n], pos); err != nil {
			return err
		}
		if !AllZero(buf[:n]) {
			if zeros == nil {
				zeros = make([]byte, len(buf))
			}
			if _, err := file.WriteAt(zeros[:n], pos); err != nil {
				return err
			}
		}
		pos += n
	}
	return nil
}

func AllZero(b []byte) bool {
	for _, c := range b {
		if c != 0 {
			return false
		}
	}
	return true
}

// roomFor tells whether n more bytes in dir keep its partition at or below percent. A disk that cannot be asked is not a reason to
// refuse: the allocation itself will tell.
func CheckSpace(fsys sysio.FS, dir string, n int64, percent int) error {
	u, err := fsys.DiskUsage(dir)
	if err != nil {
		return nil
	}
	used := u.UsedPercent()
	u.Used += n
	u.Usable -= n
	if u.Usable < 0 || u.UsedPercent() > percent {
		return &DiskFullError{Path: dir, UsedPct: used, Threshold: percent}
	}
	return nil
}

// noSpace is the refusal after a write to path for which the system had no space, with what its partition tells.
func DiskFull(fsys sysio.FS, path string, threshold int, cause error) *DiskFullError {
	full := &DiskFullError{Path: path, Threshold: threshold, Cause: cause}
	if u, err := fsys.DiskUsage(filepath.Dir(path)); err == nil {
		full.UsedPct = u.UsedPercent()
	}
	return full
}

func WriteSynced(fsys sysio.FS, path, text string) error {
	f, err := fsys.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o644)
	if err != nil {
		return err
	}
	_, err = f.WriteAt([]byte(text), 0)
	if err == nil {
		err = f.Sync()
	}
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return err
}
