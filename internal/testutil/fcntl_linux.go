package testutil

import (
	"runtime"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// FailFcntl makes the kernel refuse some commands of fcntl(2) with errno, as an old kernel or a
// file system without locks does. It applies to the calling goroutine and to the processes that
// this goroutine starts. A filter cannot be removed, so the thread ends with the goroutine.
func FailFcntl(t testing.TB, errno unix.Errno, commands ...uint32) {
	t.Helper()
	const (
		load        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
		end         = unix.BPF_RET | unix.BPF_K
		// The positions in struct seccomp_data on a little-endian machine.
		callNumber, secondArgument = 0, 24
	)
	runtime.LockOSThread()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		t.Fatal(err)
	}
	for _, command := range commands {
		filter := []unix.SockFilter{
			{Code: load, K: callNumber},
			{Code: jumpIfEqual, K: unix.SYS_FCNTL, Jf: 3},
			{Code: load, K: secondArgument},
			{Code: jumpIfEqual, K: command, Jf: 1},
			{Code: end, K: unix.SECCOMP_RET_ERRNO | uint32(errno)},
			{Code: end, K: unix.SECCOMP_RET_ALLOW},
		}
		program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		_, _, failed := unix.RawSyscall(unix.SYS_PRCTL, unix.PR_SET_SECCOMP, unix.SECCOMP_MODE_FILTER, uintptr(unsafe.Pointer(&program)))
		if failed != 0 {
			t.Fatalf("installing a seccomp filter: %v", failed)
		}
	}
}
