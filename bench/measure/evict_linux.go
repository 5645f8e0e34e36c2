package measure

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

// EvictLog removes the files in dir from the page cache. fadvise skips mapped pages, so those that
// process pid has mapped are paged out first, which needs CAP_SYS_NICE.
func EvictLog(pid int, dir string) error {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return err
	}
	names, err := filepath.Glob(filepath.Join(dir, "0*"))
	if err != nil {
		return err
	}
	if len(names) == 0 {
		return fmt.Errorf("%s has no log files; name the broker's commitlog directory", dir)
	}
	for _, name := range names {
		if err := EvictFile(pid, name, math.MaxInt32); err != nil { // no file of a store is larger
			return err
		}
	}
	return nil
}

// EvictFile is EvictLog for the first length bytes of one file, whose name must be absolute and
// without symbolic links.
func EvictFile(pid int, name string, length int) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), pageOut(pid, name, length), unix.Fadvise(int(f.Fd()), 0, int64(length), unix.FADV_DONTNEED), f.Close())
}

// pageOut reclaims the pages that a process has mapped of the first length bytes of a file.
func pageOut(pid int, name string, length int) error {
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
		var permissions string
		var offset int
		if _, err := fmt.Sscanf(line, "%x-%x %s %x", &from, &to, &permissions, &offset); err != nil {
			return err
		}
		if offset >= length {
			continue
		}
		span := unix.RemoteIovec{Base: from, Len: min(int(to-from), length-offset)}
		_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&span)), 1, unix.MADV_PAGEOUT, 0, 0)
		if errno != 0 {
			return fmt.Errorf("process_madvise: %w; run as root, or leave this row out with --only", errno)
		}
	}
	return nil
}
