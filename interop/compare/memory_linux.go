package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

// evictLog removes the files in dir from the page cache. fadvise skips mapped pages, so those that
// the broker has mapped are paged out first, which needs CAP_SYS_NICE.
func evictLog(pid int, dir string) error {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return err
	}
	names, err := filepath.Glob(filepath.Join(dir, "0*"))
	if err != nil {
		return err
	}
	for _, name := range names {
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), pageOut(pid, name), unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close()); err != nil {
			return err
		}
	}
	return nil
}

// pageOut reclaims the pages of a file that a process has mapped.
func pageOut(pid int, name string) error {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return err
	}
	process, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return os.NewSyscallError("pidfd_open", err)
	}
	defer unix.Close(process)
	for line := range strings.Lines(string(maps)) {
		if !strings.HasSuffix(line, " "+name+"\n") {
			continue
		}
		var from, to uintptr
		if _, err := fmt.Sscanf(line, "%x-%x", &from, &to); err != nil {
			return err
		}
		span := unix.RemoteIovec{Base: from, Len: int(to - from)}
		_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&span)), 1, unix.MADV_PAGEOUT, 0, 0)
		if errno != 0 {
			return fmt.Errorf("process_madvise: %w; run as root, or leave this row out with --only", errno)
		}
	}
	return nil
}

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
