//go:build !portable && (amd64 || arm64)

package sysio

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A test cannot make the real disk fail. So this test submits a write from the address 0, whose
// error the kernel reports in the same way as the error of a sync.
func TestAsyncSyncerReportsAFailedRequest(t *testing.T) {
	var s AsyncSyncer
	s.Open(OS{})
	defer s.Close()
	file, err := os.Create(filepath.Join(t.TempDir(), "file"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	const aioWrite, lengthOffset = 1, 32 // IOCB_CMD_PWRITE, and the place of aio_nbytes
	request := &aioRequest{opcode: aioWrite, fd: uint32(file.Fd())}
	*(*uint64)(unsafe.Add(unsafe.Pointer(request), lengthOffset)) = 1
	if _, _, errno := unix.Syscall(unix.SYS_IO_SUBMIT, s.context, 1, uintptr(unsafe.Pointer(&request))); errno != 0 {
		t.Fatalf("io_submit: %v", errno)
	}
	if hasEnded, err := s.Finish(true); !hasEnded || !errors.Is(err, unix.EFAULT) {
		t.Errorf("Finish returned %v and %v, want true and EFAULT", hasEnded, err)
	}
}
