// Package kvqueue keeps the consume queues in a key-value store (storeType=defaultRocksDB), so that
// a queue needs no directory, file, descriptor or sync of its own.
//
// It does so below everything that knows queues: FS presents the database as the contents of
// consumequeue/. Queues, recovery, batch topics, verification and repair therefore have one
// implementation, and changing the store type copies a tree. The keys are:
//
//	'n', path               a directory (empty value), or a file: u64 number, u64 size
//	'x', u64 number, u64 e  an extent: the bytes of that file that end at position e
//
// Extents do not overlap, and what none covers is zero. An append adds one without any read.
//
// The database has no write-ahead log, since the commit log can rebuild every unit. So a kill loses
// the unsynced writes, as otherwise only a power cut does. FS has no boot id, so recovery treats
// every crash as a power cut. A failed write is repeated once a second, and sends are rejected
// meanwhile. A failed sync stops the database until a restart.
//
// The first start after a change of storeType copies the queues, syncs the copy and then deletes
// the source. If that is interrupted, the next start converts to whichever storeType is configured
// then. Ext files and Apache's batch queue files remain real files.
package kvqueue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"peregrine/internal/sysio"
	"peregrine/store/kv"
)

const (
	namePrefix   = 'n'
	extentPrefix = 'x'
	separator    = string(filepath.Separator)
)

// FS is a file system in which the queue directory is a database. It passes all other paths, and
// until it is mounted all paths, to the underlying one.
type FS struct {
	sysio.FS
	dir string // the queue directory
	db  kv.DB  // nil until mounted
	// halfConverted is set in a snapshot that also has real queue files, which it prefers.
	halfConverted bool

	mu     sync.Mutex // guards the tree; taken before node.mu
	top    *node
	number uint64 // of the newest file

	writes  atomic.Uint64
	syncMu  sync.Mutex // guards flushed
	flushed uint64     // writes as of the last flush
}

// node is a file or a directory.
type node struct {
	children map[string]*node // nil for a file
	number   uint64
	removed  atomic.Bool
	size     atomic.Int64

	mu   sync.Mutex // serializes changes, and guards the fields below
	name string     // relative to FS.dir
	end  int64      // no extent ends after it
}

func newDir(name string) *node { return &node{name: name, children: map[string]*node{}} }

func (n *node) isDir() bool { return n.children != nil }

func (n *node) info() sysio.Info {
	return sysio.Info{Name: filepath.Base(n.name), Size: n.size.Load(), Dir: n.isDir()}
}

func nameKey(name string) []byte { return append([]byte{namePrefix}, name...) }

// put writes the entry of n, with the given name and size.
func (n *node) put(b kv.Batch, name string, size int64) {
	var value []byte
	if !n.isDir() {
		value = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, n.number), uint64(size))
	}
	b.Set(nameKey(name), value)
}

// load reads the tree. A directory sorts before its entries.
func (f *FS) load(db kv.DB) error {
	f.top = newDir("")
	var invalid error
	err := db.Scan([]byte{namePrefix}, []byte{namePrefix + 1}, func(key, value []byte) bool {
		n := &node{name: string(key[1:])}
		parent, leaf := f.parentOf(n.name)
		hasWrongLength := len(value) != 0 && len(value) != 16
		switch {
		case parent == nil || leaf == "" || hasWrongLength:
			invalid = fmt.Errorf("%w: invalid entry %q", kv.ErrCorrupt, n.name)
			return false
		case len(value) == 0:
			n.children = map[string]*node{}
		default:
			n.number = binary.BigEndian.Uint64(value)
			n.end = max(0, int64(binary.BigEndian.Uint64(value[8:])))
			n.size.Store(n.end)
			f.number = max(f.number, n.number)
		}
		parent.children[leaf] = n
		return true
	})
	return errors.Join(err, invalid)
}

// inside returns path relative to the queue directory, if it belongs to the database.
func (f *FS) inside(path string) (name string, ok bool) {
	name, ok = strings.CutPrefix(path, f.dir)
	if !ok || f.db == nil || name == "" {
		return "", ok && f.db != nil
	}
	if f.halfConverted {
		if _, err := f.FS.Stat(path); err == nil {
			return "", false
		}
	}
	return strings.CutPrefix(name, separator)
}

// find returns a node, or nil. The caller holds mu.
func (f *FS) find(name string) *node {
	n := f.top
	for part := range strings.SplitSeq(name, separator) {
		if n != nil && part != "" {
			n = n.children[part]
		}
	}
	return n
}

// parentOf returns the directory of name, or nil, and the last element. The caller holds mu.
func (f *FS) parentOf(name string) (*node, string) {
	dir, leaf := filepath.Split(name)
	if parent := f.find(dir); parent != nil && parent.isDir() {
		return parent, leaf
	}
	return nil, leaf
}

func (f *FS) write(fill func(kv.Batch) error) error {
	err := f.db.Write(fill)
	if err == nil {
		f.writes.Add(1)
	}
	return err
}

// sync makes all earlier writes durable. Concurrent calls share a flush.
func (f *FS) sync() error {
	needed := f.writes.Load()
	f.syncMu.Lock()
	defer f.syncMu.Unlock()
	if f.flushed >= needed {
		return nil
	}
	covered := f.writes.Load()
	err := f.db.Flush()
	if err == nil {
		f.flushed = covered
	}
	return err
}

func pathError(op, path string, err error) error {
	if err == nil {
		return nil
	}
	return &fs.PathError{Op: op, Path: path, Err: err}
}

// add puts a new node into its directory. The caller holds mu.
func (f *FS) add(n *node) error {
	parent, leaf := f.parentOf(n.name)
	if parent == nil {
		return fs.ErrNotExist
	}
	err := f.write(func(b kv.Batch) error { n.put(b, n.name, 0); return nil })
	if err == nil {
		parent.children[leaf] = n
	}
	return err
}

// OpenFile implements sysio.FS.
func (f *FS) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	name, ok := f.inside(path)
	if !ok {
		return f.FS.OpenFile(path, flag, perm)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	opened := &file{fs: f, node: f.find(name), path: path}
	var err error
	switch {
	case opened.node == nil && flag&os.O_CREATE == 0:
		err = fs.ErrNotExist
	case opened.node == nil:
		f.number++
		opened.node = &node{name: name, number: f.number}
		err = f.add(opened.node)
	case opened.node.isDir():
		err = syscall.EISDIR
	case flag&os.O_EXCL != 0:
		err = fs.ErrExist
	case flag&os.O_TRUNC != 0:
		err = opened.Truncate(0)
	}
	if err != nil {
		return nil, pathError("open", path, err)
	}
	return opened, nil
}

// MkdirAll implements sysio.FS.
func (f *FS) MkdirAll(path string, perm fs.FileMode) error {
	name, ok := f.inside(path)
	if !ok {
		return f.FS.MkdirAll(path, perm)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	dir := ""
	for part := range strings.SplitSeq(name, separator) {
		dir = filepath.Join(dir, part)
		if n := f.find(dir); n != nil && !n.isDir() {
			return pathError("mkdir", path, syscall.ENOTDIR)
		} else if n == nil {
			if err := f.add(newDir(dir)); err != nil {
				return pathError("mkdir", path, err)
			}
		}
	}
	return nil
}

// Remove implements sysio.FS. Reads of a removed file that is still open fail.
func (f *FS) Remove(path string) error {
	name, ok := f.inside(path)
	if !ok {
		return f.FS.Remove(path)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.find(name)
	switch {
	case n == nil:
		return pathError("remove", path, fs.ErrNotExist)
	case len(n.children) > 0:
		return pathError("remove", path, syscall.ENOTEMPTY)
	case n == f.top:
		return nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	// Set the flag before deleting the extents. A concurrent reader would otherwise take the
	// missing extents for zeros, instead of failing.
	n.removed.Store(true)
	err := f.write(func(b kv.Batch) error {
		if b.Delete(nameKey(name)); n.end > 0 {
			b.DeleteRange(extentKey(n.number, 0), extentKey(n.number+1, 0))
		}
		return nil
	})
	if n.removed.Store(err == nil); err == nil {
		parent, leaf := f.parentOf(name)
		delete(parent.children, leaf)
	}
	return pathError("remove", path, err)
}

// Rename implements sysio.FS. Within the database it does not replace anything, and it moves
// nothing into or out of it.
func (f *FS) Rename(from, to string) error {
	old, fromInside := f.inside(from)
	name, toInside := f.inside(to)
	if !fromInside && !toInside {
		return f.FS.Rename(from, to)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	parent, leaf := f.parentOf(name)
	n := f.find(old)
	switch {
	case fromInside != toInside || n == f.top || strings.HasPrefix(name, old+separator):
		return pathError("rename", from, syscall.EXDEV)
	case n == nil || parent == nil:
		return pathError("rename", from, fs.ErrNotExist)
	case f.find(name) != nil:
		return pathError("rename", to, fs.ErrExist)
	}
	moved := []*node{n}
	for i := 0; i < len(moved); i++ {
		moved[i].mu.Lock()
		defer moved[i].mu.Unlock()
		moved = slices.AppendSeq(moved, maps.Values(moved[i].children))
	}
	if err := f.write(func(b kv.Batch) error {
		for _, m := range moved {
			b.Delete(nameKey(m.name))
			m.put(b, name+m.name[len(old):], m.size.Load())
		}
		return nil
	}); err != nil {
		return pathError("rename", from, err)
	}
	for _, m := range moved {
		m.name = name + m.name[len(old):]
	}
	former, formerLeaf := f.parentOf(old)
	delete(former.children, formerLeaf)
	parent.children[leaf] = n
	return nil
}

// Link implements sysio.FS.
func (f *FS) Link(from, to string) error {
	_, fromInside := f.inside(from)
	if _, toInside := f.inside(to); fromInside || toInside {
		return pathError("link", from, errors.ErrUnsupported)
	}
	return f.FS.Link(from, to)
}

// ReadDir implements sysio.FS.
func (f *FS) ReadDir(path string) ([]sysio.Info, error) {
	if name, ok := strings.CutPrefix(path+separator, f.dir+separator); ok && f.halfConverted {
		return f.readBothDirs(path, name)
	}
	if name, ok := f.inside(path); ok {
		return f.readStoredDir(path, name)
	}
	return f.FS.ReadDir(path)
}

// readStoredDir lists a directory of the database.
func (f *FS) readStoredDir(path, name string) (entries []sysio.Info, _ error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.find(name)
	if n == nil {
		return nil, pathError("readdir", path, fs.ErrNotExist)
	}
	if !n.isDir() {
		return nil, pathError("readdir", path, syscall.ENOTDIR)
	}
	for _, leaf := range slices.Sorted(maps.Keys(n.children)) {
		entries = append(entries, n.children[leaf].info())
	}
	return entries, nil
}

// Stat implements sysio.FS. The database keeps no times.
func (f *FS) Stat(path string) (sysio.Info, error) {
	name, ok := f.inside(path)
	if !ok {
		return f.FS.Stat(path)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := f.find(name); n != nil {
		return n.info(), nil
	}
	return sysio.Info{}, pathError("stat", path, fs.ErrNotExist)
}

// SyncDir implements sysio.FS. For a directory of the database, it makes all of that durable.
func (f *FS) SyncDir(path string) error {
	if _, ok := f.inside(path); ok {
		return pathError("sync", path, f.sync())
	}
	return f.FS.SyncDir(path)
}

// DiskUsage implements sysio.FS.
func (f *FS) DiskUsage(path string) (sysio.Usage, error) {
	if _, ok := f.inside(path); ok {
		path = Dir(filepath.Dir(f.dir))
	}
	return f.FS.DiskUsage(path)
}
