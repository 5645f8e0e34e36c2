package main

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// evictPages syncs f and evicts it from the page cache.
func evictPages(f *os.File) error {
	return errors.Join(f.Sync(), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED))
}
