package faultfs

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"

	"peregrine/internal/sysio"
)

const sectorSize = 512

// Kill returns a copy of the file system as it would be after kill -9: all writes are present, and
// unsynced ones are still not durable. The copy has no faults, observer or locks. x remains usable.
// Concurrent writes to mappings may or may not be included.
func (x *FS) Kill() *FS {
	return x.clone(func(c *cloner, d, copied *memDir) {
		copied.entries = c.entries(d.entries)
		copied.durable = c.entries(d.durable)
		if d.partner != nil {
			copied.partner = c.node(d.partner).(*memDir)
		}
		for _, op := range d.pending {
			changes := make([]dirChange, 0, len(op))
			for _, change := range op {
				changes = append(changes, dirChange{change.name, c.node(change.node)})
			}
			copied.pending = append(copied.pending, changes)
		}
	}, func(f, copied *memFile) {
		copied.data = make([]byte, len(f.data))
		copyShared(copied.data, f.data)
		copied.lost = maps.Clone(f.lost)
	})
}

// PowerCut returns a copy of the file system as it would be after a power cut. r chooses,
// deterministically, which unsynced changes survive; if r is nil, none do.
func (x *FS) PowerCut(r *rand.Rand) *FS {
	survivors := map[*memDir]int{}
	y := x.clone(func(c *cloner, d, copied *memDir) {
		kept := maps.Clone(d.durable)
		if r != nil {
			n, decided := survivors[d.partner]
			if !decided {
				n = r.IntN(len(d.pending) + 1)
			}
			survivors[d] = n
			for _, op := range d.pending[:n] {
				applyChanges(kept, op)
			}
		}
		copied.entries = c.entries(kept)
		copied.durable = maps.Clone(copied.entries)
	}, func(f, copied *memFile) { cutFile(f, copied, r) })
	y.boot++
	return y
}

// Contains reports whether a file of a directory has text. With synced, only what any power cut
// would keep counts. It searches the highest names first, and meets no fault and no observer.
func (x *FS) Contains(dir string, text []byte, synced bool) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	found, _ := x.lookup(dir)
	d, ok := found.(*memDir)
	if !ok {
		return false
	}
	entries := d.entries
	if synced {
		entries = d.durable
	}
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(entries))) {
		if f, ok := entries[name].(*memFile); ok && f.contains(text, synced) {
			return true
		}
	}
	return false
}

// contains requires that text is shorter than a page.
func (f *memFile) contains(text []byte, synced bool) bool {
	var window [2 * sysio.PageSize]byte
	current := (*memPage)(window[sysio.PageSize:])
	for page := int64(0); page*sysio.PageSize < int64(len(f.data)); page++ {
		copy(window[:], current[:])
		if synced {
			*current = *f.durable(page)
		} else {
			f.load(page, current)
		}
		if bytes.Contains(window[sysio.PageSize-len(text):], text) {
			return true
		}
	}
	return false
}

// BootID is unchanged by Kill and changed by PowerCut.
func (x *FS) BootID() (string, error) { return "boot " + strconv.Itoa(x.boot), nil }

// cutFile sets copied to what survives of f.
func cutFile(f, copied *memFile, r *rand.Rand) {
	size := f.deviceSize
	if r != nil && int64(len(f.data)) != size && r.IntN(2) == 0 {
		size = int64(len(f.data))
	}
	if r != nil {
		var now memPage
		for page := int64(0); page*sysio.PageSize < min(size, int64(len(f.data))); page++ {
			if old := f.durable(page); !f.equals(page, old) {
				f.load(page, &now)
				copied.device[page] = cutPage(old, now, r)
			}
		}
	}
	if r == nil || r.IntN(2) == 0 {
		copied.blocks = slices.Clone(f.durBlocks)
	}
	copied.deviceSize = size
	copied.data = make([]byte, size)
	for page, bytes := range copied.device {
		if start := page * sysio.PageSize; start < size {
			n := copy(copied.data[start:], bytes[:])
			if n < sysio.PageSize {
				// Bytes past the end of the file must not reappear.
				short := new(memPage)
				copy(short[:], bytes[:n])
				copied.device[page] = short
			}
		} else {
			delete(copied.device, page)
		}
	}
}

// cutPage decides what is left of an unsynced page: the old bytes, the new ones, or a mixture by
// sectors.
func cutPage(old *memPage, now memPage, r *rand.Rand) *memPage {
	switch r.IntN(3) {
	case 0:
		return old
	case 1:
		return &now
	}
	for at := 0; at < sysio.PageSize; at += sectorSize {
		if r.IntN(2) == 0 {
			copy(now[at:at+sectorSize], old[at:])
		}
	}
	return &now
}

// cloner copies a tree, preserving hard links. It visits names in order to keep seeds reproducible.
type cloner struct {
	copies   map[node]node
	fillDir  func(c *cloner, d, copied *memDir)
	fillFile func(f, copied *memFile)
}

func (x *FS) clone(fillDir func(c *cloner, d, copied *memDir), fillFile func(f, copied *memFile)) *FS {
	x.mu.Lock()
	defer x.mu.Unlock()
	y := New()
	y.clock, y.capacity, y.foreign, y.boot = x.clock, x.capacity, x.foreign, x.boot
	y.moves = x.moves
	c := &cloner{copies: map[node]node{}, fillDir: fillDir, fillFile: fillFile}
	y.root = c.node(x.root).(*memDir)
	y.countLinks(y.root)
	return y
}

func (c *cloner) entries(from map[string]node) map[string]node {
	to := make(map[string]node, len(from))
	for _, name := range slices.Sorted(maps.Keys(from)) {
		to[name] = c.node(from[name])
	}
	return to
}

func (c *cloner) node(n node) node {
	if copied, done := c.copies[n]; done || n == nil {
		return copied
	}
	switch n := n.(type) {
	case *memDir:
		copied := newMemDir()
		c.copies[n] = copied
		c.fillDir(c, n, copied)
		return copied
	case *memFile:
		copied := &memFile{device: maps.Clone(n.device), deviceSize: n.deviceSize,
			blocks: slices.Clone(n.blocks), durBlocks: slices.Clone(n.durBlocks), modTime: n.modTime}
		c.copies[n] = copied
		c.fillFile(n, copied)
		return copied
	}
	panic("BUG: unknown kind of node")
}

// countLinks counts the names of each file of a clone, and the blocks of files that have one.
func (x *FS) countLinks(d *memDir) {
	for _, n := range d.entries {
		switch n := n.(type) {
		case *memDir:
			x.countLinks(n)
		case *memFile:
			if n.links++; n.links == 1 {
				x.adoptBlocks(n)
			}
		}
	}
}

// adoptBlocks counts the blocks of a cloned file: those it had, no more than its size, and those of
// pages with content.
func (x *FS) adoptBlocks(f *memFile) {
	capacity := x.capacity
	x.capacity = 0 // existing data always fits
	for i := range f.blocks {
		for page := int64(i) << 6; page < int64(i+1)<<6; page++ {
			if f.hasBlock(page) {
				x.blocks++
			}
		}
	}
	x.freeBlocks(f, (int64(len(f.data))+sysio.PageSize-1)/sysio.PageSize)
	for page := range f.device {
		x.takeBlock(f, page)
	}
	x.capacity = capacity
}

// CheckSpace returns an error if a mapping was used to write an unallocated page. On a full disk,
// that write would raise SIGBUS.
func (x *FS) CheckSpace() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	return checkSpace("", x.root)
}

func checkSpace(path string, d *memDir) error {
	for _, name := range slices.Sorted(maps.Keys(d.entries)) {
		switch n := d.entries[name].(type) {
		case *memDir:
			if err := checkSpace(path+"/"+name, n); err != nil {
				return err
			}
		case *memFile:
			var now memPage
			for page := int64(0); page*sysio.PageSize < int64(len(n.data)); page++ {
				if n.hasBlock(page) {
					continue
				}
				if n.load(page, &now); now != zeroPage {
					return fmt.Errorf("%s/%s: bytes at %d were stored through a mapping without allocated space",
						path, name, page*sysio.PageSize)
				}
			}
		}
	}
	return nil
}
