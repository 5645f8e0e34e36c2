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
