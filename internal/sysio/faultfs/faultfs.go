// Package faultfs is an in-memory sysio.FS that simulates disk faults and power cuts. Only tests
// import it.
package faultfs

import (
	"cmp"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"peregrine/internal/sysio"
)

// FS is an in-memory file system with fault injection.
//
// # Model
//
// Each file has a cache and a device copy. ReadAt, WriteAt and mappings share the cache, as with a
// unified page cache. Only syncs copy data to the device. Kill preserves the cache, including
// partial copies into mappings. PowerCut preserves everything synced and decides independently for
// each of the following:
//   - An unsynced 4096-byte page is lost, written, or torn at 512-byte sectors. Write order does
//     not matter. Bytes overwritten twice show the synced or the latest version.
//   - An unsynced size change is lost or applied. Newly exposed bytes are zero.
//   - Blocks allocated since the last sync of a file are all lost or all kept.
//   - Each directory keeps a prefix of its unsynced changes. A rename is one change. Only SyncDir
//     makes a name durable. If a removal is lost, the file reappears with its device contents.
//
// # Syncs
//
// A sync snapshots its pages when it begins, so concurrent writes are not covered. SyncRange covers
// a range, Sync and Datasync the whole file, and each of them the size.
//   - Fault.Err: nothing is written and, as on Linux, the pages are marked clean. Later syncs skip
//     them until they are written or populated again. Every other open descriptor of the file
//     returns EIO from its next sync.
//   - Fault.Gate: the sync takes its snapshot, blocks, and then completes.
//   - Fault.Lie: the sync succeeds without writing, like a disk with a volatile cache.
//
// # Space
//
// Allocate and WriteAt fail with ENOSPC at the limit set by SetCapacity; WriteAt first writes what
// fits. As on XFS, no file or directory can be created there either. PunchHole and shrinking free
// blocks; growing with Truncate allocates none. Mapped writes to unallocated pages cannot be
// intercepted, so CheckSpace detects them afterwards.
//
// # Not modelled
//
// Permissions, symbolic links, renames across directories (EXDEV), growing a mapped file beyond its
// buffer (an error here), single-sector read errors (use a Fault with OpRead) and bit rot.
type FS struct {
	mu       sync.Mutex // guards the fields below and every memDir and memFile
	root     *memDir
	clock    func() time.Time
	capacity int64 // bytes; 0 = no limit
	foreign  int64 // bytes used by other applications
	blocks   int64 // pages with blocks
	locked   map[*memFile]bool
	faults   []*armedFault
	observer func(Event)
	files    int  // open File values
	mappings int  // live Mapping values
	boot     int  // power cuts so far
	moves    bool // see AllowMoves
}

var _ sysio.FS = (*FS)(nil)

// faultTotal is the size of the partition that DiskUsage reports while no capacity is set.
const faultTotal = int64(1) << 40

// faultFileMax bounds the size of a file in bytes, since files are held in memory.
const faultFileMax = 2 << 30

// New returns an empty file system without faults. Relative and absolute paths begin at the same
// root.
func New() *FS {
	return &FS{root: newMemDir(), clock: time.Now, locked: map[*memFile]bool{}}
}

// SetClock sets where modification times come from.
func (x *FS) SetClock(now func() time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.clock = now
}

// SetCapacity sets the partition size in bytes, or 0 for no limit. foreign bytes of it count as
// already used.
func (x *FS) SetCapacity(capacity, foreign int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.capacity, x.foreign = capacity, foreign
}

// Open returns how many files and mappings are open, for leak checks.
func (x *FS) Open() (files, mappings int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.files, x.mappings
}

// node is a *memDir or a *memFile.
type node interface{}

// dirChange is one entry set (or removed, with a nil node). The changes of one operation survive
// together or not at all.
type dirChange struct {
	name string
	node node
}

type memDir struct {
	entries map[string]node // the cached view
	durable map[string]node // the view after a power cut
	pending [][]dirChange   // operations since the last SyncDir, oldest first
	partner *memDir         // set while the only pending operation of both is one rename between them
}

func newMemDir() *memDir {
	return &memDir{entries: map[string]node{}, durable: map[string]node{}}
}

// sync makes the first n pending operations durable.
func (d *memDir) sync(n int) {
	for _, op := range d.pending[:min(n, len(d.pending))] {
		applyChanges(d.durable, op)
	}
	d.pending = d.pending[min(n, len(d.pending)):]
	if other := d.partner; other != nil && n > 0 {
		d.partner, other.partner = nil, nil
		other.sync(1)
	}
}

func (d *memDir) apply(changes ...dirChange) {
	if d.partner != nil {
		d.sync(1)
	}
	d.pending = append(d.pending, changes)
	applyChanges(d.entries, changes)
}

func applyChanges(entries map[string]node, changes []dirChange) {
	for _, c := range changes {
		if c.node == nil {
			delete(entries, c.name)
		} else {
			entries[c.name] = c.node
		}
	}
}

func splitPath(path string) []string {
	clean := strings.Trim(filepath.ToSlash(filepath.Clean(path)), "/")
	if clean == "" || clean == "." {
		return nil
	}
	return strings.Split(clean, "/")
}

// lookup walks to path. The caller holds mu.
func (x *FS) lookup(path string) (node, error) {
	var n node = x.root
	for _, name := range splitPath(path) {
		d, ok := n.(*memDir)
		if !ok {
			return nil, syscall.ENOTDIR
		}
		if n, ok = d.entries[name]; !ok {
			return nil, syscall.ENOENT
		}
	}
	return n, nil
}

// parent returns the directory of path and the last name of it.
func (x *FS) parent(path string) (*memDir, string, error) {
	names := splitPath(path)
	if len(names) == 0 {
		return nil, "", syscall.EINVAL
	}
	n, err := x.lookup(strings.Join(names[:len(names)-1], "/"))
	if err != nil {
		return nil, "", err
	}
	d, ok := n.(*memDir)
	if !ok {
		return nil, "", syscall.ENOTDIR
	}
	return d, names[len(names)-1], nil
}

func pathError(op, path string, err error) error {
	if err == nil {
		return nil
	}
	return &fs.PathError{Op: op, Path: path, Err: err}
}

// OpenFile implements FS.
func (x *FS) OpenFile(path string, flag int, _ fs.FileMode) (sysio.File, error) {
	call := x.begin(OpOpen, path, 0, 0)
	f, err := x.openFile(path, flag, call)
	if err = call.end(pathError("open", path, err)); err != nil {
		return nil, err
	}
	return f, nil
}

func (x *FS) openFile(path string, flag int, call *faultCall) (sysio.File, error) {
	if err := call.err(); err != nil {
		return nil, err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	f, err := x.fileAt(path, flag)
	if err != nil {
		return nil, err
	}
	writable := flag&(os.O_RDWR|os.O_WRONLY) != 0
	if flag&os.O_TRUNC != 0 && writable {
		if err := x.setSize(f, 0); err != nil {
			return nil, err
		}
	}
	f.handles++
	x.files++
	return &faultFile{fs: x, path: path, file: f, writable: writable, reported: f.failures}, nil
}

// fileAt finds the file, or creates it if the flags say so. The caller holds mu.
func (x *FS) fileAt(path string, flag int) (*memFile, error) {
	dir, name, err := x.parent(path)
	if err != nil {
		return nil, err
	}
	n, exists := dir.entries[name]
	if !exists {
		if flag&os.O_CREATE == 0 {
			return nil, syscall.ENOENT
		}
		if x.isFull() {
			return nil, syscall.ENOSPC
		}
		f := &memFile{links: 1, modTime: x.clock(), device: map[int64]*memPage{}}
		dir.apply(dirChange{name, f})
		return f, nil
	}
	if flag&os.O_CREATE != 0 && flag&os.O_EXCL != 0 {
		return nil, syscall.EEXIST
	}
	f, ok := n.(*memFile)
	if !ok {
		return nil, syscall.EISDIR
	}
	return f, nil
}

// Remove implements FS.
func (x *FS) Remove(path string) error {
	call := x.begin(OpRemove, path, 0, 0)
	err := call.err()
	if err == nil {
		err = x.remove(path)
	}
	return call.end(pathError("remove", path, err))
}

func (x *FS) remove(path string) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	dir, name, err := x.parent(path)
	if err != nil {
		return err
	}
	switch n := dir.entries[name].(type) {
	case nil:
		return syscall.ENOENT
	case *memDir:
		if len(n.entries) > 0 {
			return syscall.ENOTEMPTY
		}
	case *memFile:
		n.links--
		defer x.freeIfUnused(n)
	}
	dir.apply(dirChange{name, nil})
	return nil
}

// CopyPermissions implements sysio.FS. Permissions are not modelled.
func (x *FS) CopyPermissions(string, string) error { return nil }

// Rename implements FS.
func (x *FS) Rename(from, to string) error {
	call := x.begin(OpRename, from, 0, 0, to)
	err := call.err()
	if err == nil {
		err = x.rename(from, to)
	}
	if err != nil {
		err = &os.LinkError{Op: "rename", Old: from, New: to, Err: err}
	}
	return call.end(err)
}

// AllowMoves lets Rename move an entry to another directory, which otherwise fails with EXDEV. As
// with a journal, a power cut keeps or undoes the whole move. It becomes durable with the next
// change or sync of either directory. Copies of x inherit the setting.
func (x *FS) AllowMoves() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.moves = true
}

func (x *FS) rename(from, to string) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	dir, name, err := x.parent(from)
	if err != nil {
		return err
	}
	toDir, toName, err := x.parent(to)
	if err != nil {
		return err
	}
	n, ok := dir.entries[name]
	if !ok {
		return syscall.ENOENT
	}
	if dir != toDir && !x.moves {
		return syscall.EXDEV
	}
	old := toDir.entries[toName]
	if _, isDir := old.(*memDir); isDir {
		return syscall.EEXIST // as os.Rename does
	}
	if old == n {
		return nil // two names of one file: POSIX leaves both
	}
	if _, isDir := n.(*memDir); isDir && old != nil {
		return syscall.ENOTDIR
	}
	if dir == toDir {
		dir.apply(dirChange{name, nil}, dirChange{toName, n})
	} else {
		dir.sync(len(dir.pending))
		toDir.sync(len(toDir.pending))
		dir.apply(dirChange{name, nil})
		toDir.apply(dirChange{toName, n})
		dir.partner, toDir.partner = toDir, dir
	}
	if f, ok := old.(*memFile); ok {
		f.links--
		x.freeIfUnused(f)
	}
	return nil
}

// Link implements FS.
func (x *FS) Link(from, to string) error {
	call := x.begin(OpLink, from, 0, 0, to)
	err := call.err()
	if err == nil {
		err = x.link(from, to)
	}
	if err != nil {
		err = &os.LinkError{Op: "link", Old: from, New: to, Err: err}
	}
	return call.end(err)
}

func (x *FS) link(from, to string) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	n, err := x.lookup(from)
	if err != nil {
		return err
	}
	dir, name, err := x.parent(to)
	if err != nil {
		return err
	}
	if _, exists := dir.entries[name]; exists {
		return syscall.EEXIST
	}
	f, ok := n.(*memFile)
	if !ok {
		return syscall.EPERM
	}
	f.links++
	dir.apply(dirChange{name, f})
	return nil
}

// MkdirAll implements FS.
func (x *FS) MkdirAll(path string, _ fs.FileMode) error {
	call := x.begin(OpMkdir, path, 0, 0)
	err := call.err()
	if err == nil {
		err = x.mkdirAll(path)
	}
	return call.end(pathError("mkdir", path, err))
}

func (x *FS) mkdirAll(path string) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	dir := x.root
	for _, name := range splitPath(path) {
		switch n := dir.entries[name].(type) {
		case *memDir:
			dir = n
		case nil:
			if x.isFull() {
				return syscall.ENOSPC
			}
			made := newMemDir()
			dir.apply(dirChange{name, made})
			dir = made
		default:
			return syscall.ENOTDIR
		}
	}
	return nil
}

// ReadDir implements FS.
func (x *FS) ReadDir(path string) ([]sysio.Info, error) {
	call := x.begin(OpReadDir, path, 0, 0)
	infos, err := x.readDir(path, call)
	return infos, call.end(pathError("readdir", path, err))
}

// ReadDirNames implements FS.
func (x *FS) ReadDirNames(path string) (names []string, _ error) {
	infos, err := x.ReadDir(path)
	for _, info := range infos {
		names = append(names, info.Name)
	}
	return names, err
}

func (x *FS) readDir(path string, call *faultCall) ([]sysio.Info, error) {
	if err := call.err(); err != nil {
		return nil, err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	n, err := x.lookup(path)
	if err != nil {
		return nil, err
	}
	d, ok := n.(*memDir)
	if !ok {
		return nil, syscall.ENOTDIR
	}
	infos := make([]sysio.Info, 0, len(d.entries))
	for name, n := range d.entries {
		infos = append(infos, nodeInfo(name, n))
	}
	slices.SortFunc(infos, func(a, b sysio.Info) int { return strings.Compare(a.Name, b.Name) })
	return infos, nil
}

func nodeInfo(name string, n node) sysio.Info {
	if f, ok := n.(*memFile); ok {
		return sysio.Info{Name: name, Size: int64(len(f.data)), ModTime: f.modTime}
	}
	return sysio.Info{Name: name, Dir: true}
}

// Stat implements FS.
func (x *FS) Stat(path string) (sysio.Info, error) {
	call := x.begin(OpStat, path, 0, 0)
	info, err := x.stat(path, call)
	return info, call.end(pathError("stat", path, err))
}

func (x *FS) stat(path string, call *faultCall) (sysio.Info, error) {
	if err := call.err(); err != nil {
		return sysio.Info{}, err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	n, err := x.lookup(path)
	if err != nil {
		return sysio.Info{}, err
	}
	return nodeInfo(filepath.Base(path), n), nil
}

// SyncDir implements FS.
func (x *FS) SyncDir(path string) error {
	call := x.begin(OpSyncDir, path, 0, 0)
	return call.end(pathError("syncdir", path, x.syncDir(path, call)))
}

func (x *FS) syncDir(path string, call *faultCall) error {
	x.mu.Lock()
	n, err := x.lookup(path)
	if err != nil {
		x.mu.Unlock()
		return err
	}
	d, ok := n.(*memDir)
	if !ok {
		x.mu.Unlock()
		return syscall.ENOTDIR
	}
	covered := len(d.pending) // changes made while a gate blocks the call are not covered
	x.mu.Unlock()
	if err := call.err(); err != nil || call.lies() {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	d.sync(covered)
	return nil
}

// DiskUsage implements FS.
func (x *FS) DiskUsage(path string) (sysio.Usage, error) {
	call := x.begin(OpUsage, path, 0, 0)
	err := call.err()
	x.mu.Lock()
	total := cmp.Or(x.capacity, faultTotal)
	used := x.foreign + x.blocks*sysio.PageSize
	x.mu.Unlock()
	if err = call.end(pathError("statfs", path, err)); err != nil {
		return sysio.Usage{}, err
	}
	return sysio.Usage{Total: total, Used: used, Usable: max(total-used, 0)}, nil
}

// Lock implements FS.
func (x *FS) Lock(path string) (io.Closer, error) {
	call := x.begin(OpLock, path, 0, 0)
	l, err := x.lock(path, call)
	if err = call.end(err); err != nil {
		return nil, err
	}
	return l, nil
}

func (x *FS) lock(path string, call *faultCall) (io.Closer, error) {
	if err := call.err(); err != nil {
		return nil, pathError("lock", path, err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	f, err := x.fileAt(path, os.O_RDWR|os.O_CREATE)
	if err != nil {
		return nil, pathError("lock", path, err)
	}
	if x.locked[f] {
		return nil, &sysio.LockedError{Path: path}
	}
	x.locked[f] = true
	return &faultLock{fs: x, file: f}, nil
}

type faultLock struct {
	fs   *FS
	file *memFile
}

func (l *faultLock) Close() error {
	l.fs.mu.Lock()
	defer l.fs.mu.Unlock()
	if l.file == nil {
		return fs.ErrClosed
	}
	delete(l.fs.locked, l.file)
	l.file = nil
	return nil
}
