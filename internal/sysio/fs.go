package sysio

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"syscall"
	"time"
)

// The permissions of new files and directories, before the umask. Messages and state are not for
// other users of the machine; the owner's group may read them, for backups.
const (
	FileMode fs.FileMode = 0o640
	DirMode  fs.FileMode = 0o750
)

// FS is a file system. Paths are as in package os. Errors are *fs.PathError or *os.LinkError and
// match fs.ErrNotExist, fs.ErrExist, fs.ErrPermission and syscall errors with errors.Is.
type FS interface {
	// OpenFile opens path with the flags of package os (O_RDONLY, O_RDWR, O_CREATE, O_EXCL,
	// O_TRUNC; not O_APPEND). A name that this call created is durable only after SyncDir of its
	// directory.
	OpenFile(path string, flag int, perm fs.FileMode) (File, error)
	// Remove deletes a file or an empty directory. Open files and mappings of it stay usable.
	// Durable after SyncDir.
	Remove(path string) error
	// Rename atomically replaces to with from. It syncs nothing: sync the file before and the
	// directory after.
	Rename(from, to string) error
	// Link creates a hard link, or fails with errors.ErrUnsupported or EPERM if the file system has
	// none. Durable after SyncDir.
	Link(from, to string) error
	// MkdirAll creates path and any missing parents. Durable after SyncDir of each changed parent.
	MkdirAll(path string, perm fs.FileMode) error
	// ReadDir returns the entries of a directory, sorted by name. An entry that vanishes during the
	// call is left out.
	ReadDir(path string) ([]Info, error)
	// ReadDirNames returns the sorted names in a directory. Unlike ReadDir, it needs no stat for
	// each entry.
	ReadDirNames(path string) ([]string, error)
	// Stat follows symbolic links.
	Stat(path string) (Info, error)
	// CopyPermissions copies the mode of from to to, and owner and group if the process may set
	// them.
	CopyPermissions(from, to string) error
	// SyncDir makes the entries of one directory durable, but not their contents.
	SyncDir(path string) error
	// DiskUsage returns the space of the partition that holds path.
	DiskUsage(path string) (Usage, error)
	// Lock takes an exclusive lock on byte 0 of the file, creating the file if needed. It returns a
	// *LockedError instead of waiting. The lock lasts until Close or process exit and is unaffected
	// by other descriptors, so the caller may also open and write the file.
	Lock(path string) (io.Closer, error)
}

// File is an open file. Offsets and lengths are bytes.
type File interface {
	// Name returns the path that was given to OpenFile.
	Name() string
	// ReadAt is io.ReaderAt (pread): io.EOF at the end, never a short read without an error.
	ReadAt(p []byte, off int64) (int, error)
	// ReadCachedAt reads from the page cache without waiting for the device. n < len(p) means that
	// the rest is not cached or that the call is unsupported. A miss may start readahead, which
	// costs about 0.1 ms. It does not allocate.
	ReadCachedAt(p []byte, off int64) (n int)
	// WriteAt is io.WriterAt (pwrite). With an error the first n bytes are written. Durable after
	// Datasync or Sync.
	WriteAt(p []byte, off int64) (int, error)
	// Truncate sets the size. New bytes are zero and have no disk blocks: Allocate before mapping
	// them.
	Truncate(size int64) error
	// Allocate reserves disk blocks for [off, off+n), growing the file if needed, so that a mapped
	// write cannot raise SIGBUS on a full disk. Existing bytes are preserved, but the range must
	// not be written concurrently. If space runs out, the error satisfies IsNoSpace and the range
	// may be partly allocated.
	//
	// Without fallocate, zeros are written one page at a time. Larger writes would create large
	// folios, and each small mapped write would then dirty a whole folio.
	Allocate(off, n int64) error
	// Datasync is fdatasync: it makes all earlier writes and the size durable. It also writes every
	// prefaulted page of a mapping, so prefer Mapping.SyncRange for mapped files.
	Datasync() error
	// Sync is fsync: Datasync, and times and mode too.
	Sync() error
	// AdviseRandom hints that reads on this descriptor should not trigger readahead.
	AdviseRandom() error
	// AdviseNormal undoes AdviseRandom.
	AdviseNormal() error
	// Size returns the current length.
	Size() (int64, error)
	// Map creates a shared mapping of [0, length), writable if the file is. length must be positive
	// and at most the file size. The mapping remains valid after Close.
	Map(length int64) (Mapping, error)
	// Close releases the descriptor without syncing. A second Close returns an error.
	Close() error
}

// Mapping is a shared mapping of the start of a file. Offsets and lengths are in bytes. A range
// outside the mapping fails with ErrRange.
type Mapping interface {
	// Bytes returns the mapped memory, or nil after Unmap. Using the slice after Unmap crashes the
	// process. Writes are immediately visible to ReadAt and are durable after SyncRange or
	// Datasync.
	Bytes() []byte
	// SyncRange is msync(MS_SYNC) of exactly the pages that hold [off, off+n): what was written
	// there before the call began, through the mapping or with WriteAt, is durable when it returns
	// nil, with the file's size. It allocates nothing.
	SyncRange(off, n int64) error
	// Populate prefaults the allocated range [off, off+n) for writing, with MADV_POPULATE_WRITE or
	// by touching each page. Contents do not change, but the pages become dirty and will be written
	// back, so keep the range small.
	Populate(off, n int64) error
	// AdviseRandom hints that a fault in [off, off+n) should not trigger readahead.
	AdviseRandom(off, n int64) error
	// BoundReadAhead undoes AdviseRandom, but hints that a fault in [off, off+n) should read at
	// most 2 MiB. Some devices read ahead 8 MiB, and zeroing that much occupies a CPU for up to 15
	// ms.
	BoundReadAhead(off, n int64) error
	// FolioBytesMax returns the size of the largest folio that read-ahead creates, a power of two.
	FolioBytesMax() int64
	// Split asks the kernel to split the folio at off into single pages. The kernel declines while
	// the folio is dirty.
	Split(off int64) error
	// Fetch starts reading [off, off+n) in the background (MADV_WILLNEED). Without it, Populate
	// reads page by page after AdviseRandom.
	Fetch(off, n int64) error
	// Resident reports whether [off, off+n) is in memory (mincore). It returns true if the platform
	// cannot tell, and false for a range outside the mapping.
	Resident(off, n int64) bool
	// Forget drops the page table entries from the page containing off to the last page that ends
	// by off+n (MADV_DONTNEED). The data stays in the page cache, and the next access takes a minor
	// fault.
	Forget(off, n int64) error
	// Lock keeps [off, off+n) in memory until Unlock or Unmap (mlock; bounded by RLIMIT_MEMLOCK).
	Lock(off, n int64) error
	Unlock(off, n int64) error
	// Unmap removes the mapping without syncing. Dirty pages stay in the page cache.
	Unmap() error
}

// Info describes a directory entry or a file.
type Info struct {
	Name    string // last element of the path
	Size    int64  // bytes; 0 for directories
	Dir     bool
	ModTime time.Time
}

// Usage is the space of a partition in bytes.
type Usage struct {
	Total  int64
	Used   int64
	Usable int64 // available to unprivileged processes; excludes blocks reserved for root
}

// UsedPercent returns Used/(Used+Usable) in percent, rounded up as in
// UtilAll.getDiskPartitionSpaceUsedPercent. It returns 0 if both are 0.
func (u Usage) UsedPercent() int {
	all := u.Used + u.Usable
	if all <= 0 || u.Used <= 0 {
		return 0
	}
	// Whole percents first, then the rest, so that no product overflows on exabyte file systems.
	percent := u.Used / all * 100
	rest := u.Used % all
	for all > 1<<52 {
		all >>= 1
		rest >>= 1
	}
	return int(percent + (rest*100+all-1)/all)
}

var (
	// ErrLocked matches any *LockedError.
	ErrLocked = errors.New("locked by another process")
	// ErrRange is returned for a range outside the mapping or file.
	ErrRange = errors.New("the range of bytes is outside of the file or its memory mapping")
	// ErrTooLarge is returned for a file larger than WholeFileMax.
	ErrTooLarge = errors.New("file too large to be read whole")
)

// LockedError is returned when a lock is already held.
type LockedError struct {
	Path string
	PID  int // of the holder, or 0; the kernel reports it only for POSIX locks, which Apache uses
}

func (e *LockedError) Error() string {
	if e.PID > 0 {
		return fmt.Sprintf("lock %s: held by process %d", e.Path, e.PID)
	}
	return fmt.Sprintf("lock %s: held by another process", e.Path)
}

// Is makes errors.Is(err, ErrLocked) true.
func (e *LockedError) Is(target error) bool { return target == ErrLocked }

// IsNoSpace reports whether err means a full disk or an exceeded quota.
func IsNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// IgnoreMissing returns nil if err says that a file does not exist, and otherwise err.
func IgnoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
