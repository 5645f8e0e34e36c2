package sysio

import (
	"os"
	"runtime"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// CPUCount returns how many CPUs this process may use at a time, as of its start. The runtime
// honours affinity and, since Go 1.25, the CPU quota of the cgroup.
func CPUCount() int { return runtime.GOMAXPROCS(0) - int(spareProcessors.Load()) }

// spareProcessors is the amount by which GOMAXPROCS exceeds the CPU count.
var spareProcessors atomic.Int32

// AddSpareProcessors raises GOMAXPROCS by n. A goroutine in a long system call keeps its processor
// for up to 10 ms, which would otherwise stall an event loop or dispatch. It does nothing if
// GOMAXPROCS is set in the environment, or when called again. Afterwards the runtime no longer
// follows changes of CPU quota or affinity.
func AddSpareProcessors(n int) {
	if os.Getenv("GOMAXPROCS") == "" && spareProcessors.CompareAndSwap(0, int32(n)) {
		runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + n)
	}
}

// MemLockLimit returns how many bytes an ordinary process may lock into memory (the soft
// RLIMIT_MEMLOCK); the kernel lets one with CAP_IPC_LOCK lock more.
func MemLockLimit() (uint64, error) {
	var lim unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &lim); err != nil {
		return 0, err
	}
	return uint64(lim.Cur), nil
}

// RaiseNoFile raises the soft limit on open files to the hard limit. It returns the limit in
// effect, even on error.
func RaiseNoFile() (uint64, error) {
	var lim unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &lim); err != nil {
		return 0, err
	}
	if lim.Cur >= lim.Max {
		return uint64(lim.Cur), nil
	}
	raised := unix.Rlimit{Cur: lim.Max, Max: lim.Max}
	if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &raised); err != nil {
		return uint64(lim.Cur), err
	}
	return uint64(raised.Cur), nil
}
