package main

import (
	"os"

	"golang.org/x/sys/unix"
)

// touchMemory writes to n bytes of free memory and frees them again, so that the kernel hands them
// out next. A virtual machine may return free pages to its host, and faulting them back in can cost
// more than all of a broker's work. A broker that has run for a while reuses page cache instead.
func touchMemory(n int) error {
	b, err := unix.Mmap(-1, 0, n, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}
	_ = unix.Madvise(b, unix.MADV_HUGEPAGE) // only faster
	for at := 0; at < n; at += os.Getpagesize() {
		b[at] = 1
	}
	return unix.Munmap(b)
}
