package faultfs

import "peregrine/internal/sysio"

// Evict makes sysio.IsCached and Mapping.Resident report each page of the present files as missing,
// until a ReadAt has read the page again. The contents of the files do not change.
func (x *FS) Evict() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.root.evict()
}

func (d *memDir) evict() {
	for _, entry := range d.entries {
		switch entry := entry.(type) {
		case *memDir:
			entry.evict()
		case *memFile:
			entry.cached = map[int64]bool{}
		}
	}
}

// noteRead ends the eviction of the n bytes at off. The caller holds FS.mu.
func (f *memFile) noteRead(off, n int64) {
	for page := off / sysio.PageSize; f.cached != nil && page*sysio.PageSize < off+n; page++ {
		f.cached[page] = true
	}
}

// IsCached implements sysio.IsCached.
func (h *faultFile) IsCached(off, n int64) bool {
	isCached := h.isCached(off, n)
	if !isCached {
		_ = h.fs.begin(OpCacheMiss, h.path, off, n).end(nil)
	}
	return isCached
}

func (h *faultFile) isCached(off, n int64) bool {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	f := h.file
	if f.cached == nil || off+n > int64(len(f.data)) {
		return true
	}
	for page := off / sysio.PageSize; page*sysio.PageSize < off+n; page++ {
		if !f.cached[page] {
			return false
		}
	}
	return true
}

// WriteBack implements sysio.WriteBack. Since that promises nothing, it only meets faults.
func (h *faultFile) WriteBack(off, n int64) error {
	return h.run(OpWriteBack, off, n, func() error { return nil })
}
