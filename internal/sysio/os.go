package sysio

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"
)

// OS is the file system of the machine. Its zero value is ready.
type OS struct {
	// WritesSteadily keeps files from reaching the device in bursts; see writeback.go. A command
	// that has the device to itself is quicker without it.
	WritesSteadily bool
}

var _ FS = OS{}

// OpenFile implements FS.
func (o OS) OpenFile(path string, flag int, perm fs.FileMode) (File, error) {
	if locked, ok := processWideLocks.Load(path); ok {
		return borrowedFile{locked.(*osFile)}, nil
	}
	// os.OpenFile would spend five more system calls on trying to add the file to the poller.
	var fd int
	err := retryEINTR(func() (err error) {
		fd, err = unix.Open(path, flag|unix.O_CLOEXEC, uint32(perm.Perm()))
		return err
	})
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: path, Err: err}
	}
	file := &osFile{f: os.NewFile(uintptr(fd), path), fd: fd, writable: flag&(os.O_RDWR|os.O_WRONLY) != 0}
	file.isSteady.Store(o.WritesSteadily)
	return file, nil
}

// BootID identifies the current boot, and with it the lifetime of the page cache.
func (OS) BootID() (string, error) { return BootID() }

// Remove implements FS.
func (OS) Remove(path string) error { return os.Remove(path) }

// Rename implements FS.
func (OS) Rename(from, to string) error { return os.Rename(from, to) }

// Link implements FS.
func (OS) Link(from, to string) error { return os.Link(from, to) }

// MkdirAll implements FS.
func (OS) MkdirAll(path string, perm fs.FileMode) error { return os.MkdirAll(path, perm) }

// ReadDir implements FS.
func (OS) ReadDir(path string) ([]Info, error) {
	entries, err := os.ReadDir(path)
	if err != nil {
		return nil, err
	}
	infos := make([]Info, 0, len(entries))
	for _, e := range entries {
		// Stat and not Lstat, so that a linked segment counts with the size of its target.
		fi, err := os.Stat(filepath.Join(path, e.Name()))
		if err != nil {
			if fi, err = os.Lstat(filepath.Join(path, e.Name())); err != nil {
				if errors.Is(err, fs.ErrNotExist) {
					continue
				}
				return nil, err
			}
		}
		info := infoOf(fi)
		info.Name = e.Name()
		infos = append(infos, info)
	}
	return infos, nil
}

// ReadDirNames implements FS.
func (OS) ReadDirNames(path string) ([]string, error) {
	dir, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	names, err := dir.Readdirnames(-1)
	slices.Sort(names)
	return names, err
}

// Stat implements FS.
func (OS) Stat(path string) (Info, error) {
	fi, err := os.Stat(path)
	if err != nil {
		return Info{}, err
	}
	return infoOf(fi), nil
}

func infoOf(fi fs.FileInfo) Info {
	info := Info{Name: fi.Name(), Size: fi.Size(), Dir: fi.IsDir(), ModTime: fi.ModTime()}
	if info.Dir {
		info.Size = 0
	}
	return info
}

// CopyPermissions implements FS.
func (OS) CopyPermissions(from, to string) error {
	fi, err := os.Stat(from)
	if err != nil {
		return err
	}
	if st, ok := fi.Sys().(*syscall.Stat_t); ok {
		if err := os.Chown(to, int(st.Uid), int(st.Gid)); err != nil && !errors.Is(err, fs.ErrPermission) {
			return err
		}
	}
	return os.Chmod(to, fi.Mode().Perm())
}

// SyncDir implements FS.
func (o OS) SyncDir(path string) error {
	d, err := o.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	err = d.Sync()
	if errors.Is(err, syscall.EINVAL) {
		// Some network and FUSE file systems cannot sync a directory, and there is no alternative.
		err = nil
	}
	return cmp.Or(err, d.Close())
}

// DiskUsage implements FS.
func (OS) DiskUsage(path string) (Usage, error) {
	var st unix.Statfs_t
	if err := retryEINTR(func() error { return unix.Statfs(path, &st) }); err != nil {
		return Usage{}, &fs.PathError{Op: "statfs", Path: path, Err: err}
	}
	unit := statfsUnit(&st)
	return Usage{
		Total:  int64(st.Blocks) * unit,
		Used:   int64(st.Blocks-st.Bfree) * unit,
		Usable: int64(st.Bavail) * unit,
	}, nil
}

// Lock implements FS.
func (OS) Lock(path string) (io.Closer, error) {
	if _, ok := processWideLocks.Load(path); ok {
		return nil, &LockedError{Path: path, PID: os.Getpid()}
	}
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, FileMode)
	if err != nil {
		return nil, err
	}
	isProcessWide, err := lockByte0(f)
	if err != nil {
		f.Close()
		return nil, err
	}
	if !isProcessWide {
		return f, nil
	}
	processWideLocks.Store(path, &osFile{f: f, fd: int(f.Fd()), writable: true})
	return processWideLock{f}, nil
}

// ErrNoLocks is the error of Lock on a file system such as NFS without its lock service.
var ErrNoLocks = errors.New("the file system cannot lock files")

// processWideLocks has an *osFile for each path on which Lock has had to take a POSIX lock. Such a
// lock ends as soon as the process closes any descriptor of the file, for example after it has read
// the file's text. So OpenFile lends out the descriptor that holds the lock.
var processWideLocks sync.Map

type processWideLock struct{ file *os.File }

func (l processWideLock) Close() error {
	defer processWideLocks.Delete(l.file.Name())
	return l.file.Close()
}

type borrowedFile struct{ *osFile }

func (borrowedFile) Close() error { return nil }

// osFile adds the system calls that os.File lacks. Close waits for them, so that they cannot act on
// a reused descriptor.
type osFile struct {
	mu       sync.RWMutex // guards closed
	f        *os.File
	fd       int
	closed   bool
	writable bool

	isSteady   atomic.Bool           // WriteAt passes the file to the device; see writeback.go
	dirtyBytes atomic.Int64          // written since the last step of that, or the last sync
	lost       atomic.Pointer[error] // see lostWrites

	// probe is a mapping of the file for IsCached, or nil. It is never accessed, and takes no
	// memory.
	probe     []byte
	probeOnce sync.Once

	forCopies atomic.Pointer[[]byte] // see CopyCached
}

// probeMappings counts the files that have an osFile.probe.
var probeMappings atomic.Int32

func (o *osFile) Name() string { return o.f.Name() }

func (o *osFile) ReadAt(p []byte, off int64) (int, error) { return o.f.ReadAt(p, off) }

// ReadCachedAt implements File.
// hot: 0 allocs, one preadv2
func (o *osFile) ReadCachedAt(p []byte, off int64) int {
	if o.acquire("preadv2") != nil {
		return 0
	}
	defer o.release()
	n, err := readCached(o.fd, p, off)
	if err != nil {
		return 0
	}
	return n
}

func (o *osFile) Truncate(size int64) error { return o.f.Truncate(size) }

func (o *osFile) Sync() error { return cmp.Or(o.f.Sync(), o.lostWrites()) }

func (o *osFile) AdviseRandom() error { return o.advise(true) }

func (o *osFile) AdviseNormal() error { return o.advise(false) }

func (o *osFile) advise(random bool) error {
	return o.onDescriptor("fadvise", func() error { return adviseReads(o.fd, random) })
}

// onDescriptor makes a system call that uses o.fd, and repeats the call after EINTR. An error is a
// *fs.PathError with the operation op.
func (o *osFile) onDescriptor(op string, call func() error) error {
	if err := o.acquire(op); err != nil {
		return err
	}
	defer o.release()
	if err := retryEINTR(call); err != nil {
		return o.fail(op, err)
	}
	return nil
}

// acquire holds the descriptor open until release.
func (o *osFile) acquire(op string) error {
	o.mu.RLock()
	if o.closed {
		o.mu.RUnlock()
		return o.fail(op, fs.ErrClosed)
	}
	return nil
}

func (o *osFile) release() { o.mu.RUnlock() }

func (o *osFile) fail(op string, err error) error {
	return &fs.PathError{Op: op, Path: o.f.Name(), Err: err}
}

func (o *osFile) Allocate(off, n int64) error {
	if off < 0 || n <= 0 || off+n < off {
		return o.fail("allocate", ErrRange)
	}
	if err := o.acquire("allocate"); err != nil {
		return err
	}
	defer o.release()
	err := retryEINTR(func() error { return preallocate(o.fd, off, n) })
	if errors.Is(err, errors.ErrUnsupported) {
		return allocateByWriting(o.f, off, n)
	}
	if err != nil {
		return o.fail("allocate", err)
	}
	return nil
}

// allocateByWriting implements Allocate without fallocate. It rewrites one existing zero byte in
// each page within the file, and appends zeros one page at a time.
func allocateByWriting(f interface {
	ReadAt([]byte, int64) (int, error)
	WriteAt([]byte, int64) (int, error)
	Stat() (fs.FileInfo, error)
}, off, n int64) error {
	fi, err := f.Stat()
	if err != nil {
		return err
	}
	size, end := fi.Size(), off+n
	var one [1]byte
	pos := off
	for pos < min(size, end) {
		if _, err := f.ReadAt(one[:], pos); err != nil {
			return err
		}
		if one[0] == 0 {
			if _, err := f.WriteAt(one[:], pos); err != nil {
				return err
			}
		}
		pos = nextPage(pos)
	}
	var zeros [PageSize]byte
	for pos = max(off, size); pos < end; {
		step := min(nextPage(pos), end) - pos
		if _, err := f.WriteAt(zeros[:step], pos); err != nil {
			return err
		}
		pos += step
	}
	return nil
}

func nextPage(off int64) int64 { return off&^(PageSize-1) + PageSize }

func (o *osFile) Datasync() error {
	o.dirtyBytes.Store(0)
	return cmp.Or(o.onDescriptor("fdatasync", func() error { return datasync(o.fd) }), o.lostWrites())
}

func (o *osFile) Size() (int64, error) {
	fi, err := o.f.Stat()
	if err != nil {
		return 0, err
	}
	return fi.Size(), nil
}

func (o *osFile) Map(length int64) (Mapping, error) {
	size, err := o.Size()
	if err != nil {
		return nil, err
	}
	if length <= 0 || length > size || int64(int(length)) != length {
		return nil, o.fail("mmap", fmt.Errorf("length %d, file has %d bytes: %w", length, size, ErrRange))
	}
	if err := o.acquire("mmap"); err != nil {
		return nil, err
	}
	defer o.release()
	prot := unix.PROT_READ
	if o.writable {
		prot |= unix.PROT_WRITE
	}
	data, err := unix.Mmap(o.fd, 0, int(length), prot, unix.MAP_SHARED)
	if err != nil {
		return nil, o.fail("mmap", err)
	}
	o.isSteady.Store(false)
	return &osMapping{path: o.f.Name(), data: data, writable: o.writable}, nil
}

func (o *osFile) Close() error {
	defer o.unmapForCopies()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	if o.probe != nil {
		_ = unix.Munmap(o.probe)
		o.probe = nil
		probeMappings.Add(-1)
	}
	return o.f.Close()
}

// retryEINTR retries interrupted calls; the Go runtime uses signals for preemption.
func retryEINTR(call func() error) error {
	for {
		if err := call(); err != unix.EINTR {
			return err
		}
	}
}
