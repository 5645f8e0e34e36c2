package kvqueue

import (
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"math"
	"slices"

	"peregrine/internal/sysio"
	"peregrine/store/kv"
)

// file implements sysio.File. It holds no resources.
type file struct {
	fs   *FS
	node *node
	path string
}

const extentKeyBytes = 17

func extentKey(number uint64, end int64) []byte {
	key := append(make([]byte, 0, extentKeyBytes), extentPrefix)
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(key, number), uint64(end))
}

// extents calls visit for the extents that end after from, in order, until it returns false.
func (f *file) extents(from int64, visit func(start, end int64, data []byte) bool) error {
	var invalid error
	err := f.fs.db.Scan(extentKey(f.node.number, from+1), extentKey(f.node.number+1, 0), func(key, data []byte) bool {
		if len(key) != extentKeyBytes {
			invalid = kv.ErrCorrupt
			return false
		}
		end := int64(binary.BigEndian.Uint64(key[extentKeyBytes-8:]))
		return visit(end-int64(len(data)), end, data)
	})
	if f.node.removed.Load() {
		return fs.ErrNotExist
	}
	return errors.Join(err, invalid)
}

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	n := min(int64(len(p)), max(0, f.node.size.Load()-off))
	clear(p[:n])
	if err := f.extents(off, func(start, end int64, data []byte) bool {
		if start < off+n {
			copy(p[max(0, start-off):n], data[max(0, off-start):])
		}
		return end < off+n
	}); err != nil {
		return 0, pathError("read", f.path, err)
	}
	if n < int64(len(p)) {
		return int(n), io.EOF
	}
	return int(n), nil
}

// NextData returns the first position at or after off that may hold data, as SEEK_DATA does.
func (f *file) NextData(off int64) (int64, error) {
	next := f.node.size.Load()
	err := f.extents(off, func(start, _ int64, _ []byte) bool { next = start; return false })
	return max(next, off), pathError("seek", f.path, err)
}

// replace makes [from, to) hold data and then zeros, and sets the size to what resize returns.
func (f *file) replace(from, to int64, data []byte, resize func(old int64) int64) error {
	n := f.node
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.removed.Load() {
		return nil
	}
	size, last := resize(n.size.Load()), n.end
	if err := f.fs.write(func(b kv.Batch) (err error) {
		if from < n.end {
			last, err = f.erase(b, from, to)
		}
		end := from
		for part := range slices.Chunk(data, extentBytesMax) {
			end += int64(len(part))
			b.Set(extentKey(n.number, end), part)
			last = max(last, end)
		}
		if size != n.size.Load() {
			n.put(b, n.name, size)
		}
		return err
	}); err != nil {
		return pathError("write", f.path, err)
	}
	n.end = last
	n.size.Store(size)
	return nil
}

// erase removes [from, to) from the extents, and returns the new value for node.end.
func (f *file) erase(b kv.Batch, from, to int64) (last int64, err error) {
	last = from
	err = f.extents(from, func(start, end int64, data []byte) bool {
		if start < from {
			b.Set(extentKey(f.node.number, from), data[:from-start])
		}
		if end <= to {
			b.Delete(extentKey(f.node.number, end))
			return true
		}
		if last = f.node.end; start < to {
			b.Set(extentKey(f.node.number, end), data[to-start:])
		}
		return false
	})
	return last, err
}

func (f *file) WriteAt(p []byte, off int64) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	end := off + int64(len(p))
	if err := f.replace(off, end, p, func(old int64) int64 { return max(old, end) }); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (f *file) Truncate(size int64) error {
	return f.replace(size, math.MaxInt64, nil, func(int64) int64 { return size })
}

// PunchHole turns a range into zeros.
func (f *file) PunchHole(off, n int64) error {
	return f.replace(off, off+n, nil, func(old int64) int64 { return old })
}

// ReadCachedAt reads nothing, because any call of the database may wait for the disk.
func (f *file) ReadCachedAt([]byte, int64) int { return 0 }

func (f *file) Name() string                     { return f.path }
func (f *file) Size() (int64, error)             { return f.node.size.Load(), nil }
func (f *file) Sync() error                      { return pathError("sync", f.path, f.fs.sync()) }
func (f *file) Datasync() error                  { return f.Sync() }
func (f *file) AdviseRandom() error              { return nil }
func (f *file) AdviseNormal() error              { return nil }
func (f *file) Close() error                     { return nil }
func (f *file) Allocate(int64, int64) error      { return errors.ErrUnsupported }
func (f *file) Map(int64) (sysio.Mapping, error) { return nil, errors.ErrUnsupported }
