package sysio

// IsCached reports whether all of the n bytes of f at off are in the page cache, so that ReadAt
// would not wait for the device. Unlike a miss of ReadCachedAt, asking starts no read.
//
// It returns true if the platform cannot tell, and for a range outside the file. A file system
// with a cache of its own, such as ZFS, may report false even for bytes that were just read.
func IsCached(f File, off, n int64) bool {
	if c, ok := f.(interface{ IsCached(off, n int64) bool }); ok {
		return c.IsCached(off, n)
	}
	return true
}

// StartRead asks the kernel to bring the n bytes of f at off into the page cache, where the
// platform supports it (POSIX_FADV_WILLNEED). The kernel reads exactly those pages, whereas a
// ReadAt that misses the cache also reads what the kernel guesses will follow.
func StartRead(f File, off, n int64) {
	if r, ok := f.(interface{ startRead(off, n int64) }); ok {
		r.startRead(off, n)
	}
}

// WriteBack writes the dirty pages among the n bytes of f at off and waits for the device, where
// the platform supports it. If n is 0, the range ends with the file. It makes nothing durable, but
// leaves less for the next sync to do.
//
// Treat an error like a failed sync. The kernel reports a failed write only once, so the next sync
// of f could succeed although the pages are lost.
func WriteBack(f File, off, n int64) error {
	if w, ok := f.(interface{ WriteBack(off, n int64) error }); ok {
		return w.WriteBack(off, n)
	}
	return nil
}
