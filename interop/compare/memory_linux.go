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

// evictFiles removes the clean pages of the files that match a pattern from the page cache, even
// if process pid has mapped them. measure.EvictFile reads the process's mappings once for each
// file, which would take minutes with 10,000 queues.
func evictFiles(pid int, pattern string) error {
	mappings, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return err
	}
	process, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return os.NewSyscallError("pidfd_open", err)
	}
	defer unix.Close(process)
	for line := range strings.SplitSeq(string(mappings), "\n") {
		_, name, _ := strings.Cut(line, "/")
		if matches, _ := filepath.Match(pattern, "/"+name); !matches {
			continue
		}
		var from, to uintptr
		if _, err := fmt.Sscanf(line, "%x-%x", &from, &to); err != nil {
			return err
		}
		span := unix.RemoteIovec{Base: from, Len: int(to - from)}
		_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&span)), 1, unix.MADV_PAGEOUT, 0, 0)
		if errno != 0 && errno != unix.ENOMEM { // ENOMEM: the file has been unmapped since
			return os.NewSyscallError("process_madvise", errno)
		}
	}
	names, err := filepath.Glob(pattern)
	for _, name := range names {
		file, openErr := os.Open(name)
		if openErr != nil {
			return openErr
		}
		err = errors.Join(err, unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED), file.Close())
	}
	return err
}
