//go:build !portable

package sysio

import (
	"encoding/binary"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// watchedFilesMax bounds the descriptors that a Watchdog tries, since the limit can be a billion.
const watchedFilesMax = 1 << 21

// Watchdog ends the connections of a process that hangs, and then the process.
//
// A write to a mapping of a frozen file system waits in its page fault, and no signal ends that. An
// exit is not enough then, because that thread keeps all descriptors open. Nor is an ordinary
// goroutine: the next garbage collection stops all of them, and waits for that thread. So the
// watchdog does all its work within what the runtime takes for one system call.
type Watchdog struct {
	pipe     [2]int // carries the seconds of each Reset
	files    uintptr
	message  []byte
	exitCode uintptr

	// The arguments of system calls, which are here to keep the stack small.
	poll    unix.PollFd
	timeout unix.Timespec
	seconds int64
}

// StartWatchdog returns one that waits for its first Reset. If it expires, it writes message to
// standard error. The caller must call Stop.
func StartWatchdog(message string, exitCode int) (*Watchdog, error) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return nil, err
	}
	w := &Watchdog{files: uintptr(min(limit.Cur, watchedFilesMax)), message: []byte(message + "\n"), exitCode: uintptr(exitCode)}
	if err := unix.Pipe2(w.pipe[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
		return nil, err
	}
	w.poll = unix.PollFd{Fd: int32(w.pipe[0]), Events: unix.POLLIN}
	go func() {
		w.run()
		_ = unix.Close(w.pipe[0])
	}()
	return w, nil
}

// Reset makes the watchdog expire after d, in whole seconds and at least one. It never blocks.
func (w *Watchdog) Reset(d time.Duration) {
	_, _ = unix.Write(w.pipe[1], binary.NativeEndian.AppendUint64(nil, uint64(max(d/time.Second, 1))))
}

// Stop ends the watchdog. No other call may run beside it or follow it.
func (w *Watchdog) Stop() { _ = unix.Close(w.pipe[1]) }

// The runtime keeps these two available to other packages. Between them, code must not allocate,
// grow its stack or write a pointer.

//go:linkname entersyscallblock runtime.entersyscallblock
func entersyscallblock()

//go:linkname exitsyscall runtime.exitsyscall
func exitsyscall()

//go:nosplit
//go:norace
func (w *Watchdog) run() {
	entersyscallblock()
	if w.expires() {
		w.endProcess()
	}
	exitsyscall()
}

// expires returns false after Stop. It counts single seconds and reads no clock, so that a process
// which was stopped as a whole can continue.
//
//go:nosplit
//go:norace
func (w *Watchdog) expires() bool {
	for {
		w.timeout = unix.Timespec{Sec: 1}
		ready, _, errno := syscall.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&w.poll)), 1,
			uintptr(unsafe.Pointer(&w.timeout)), 0, 0, 0)
		switch {
		case errno != 0: // a signal
		case ready > 0:
			n, _, _ := syscall.RawSyscall(unix.SYS_READ, uintptr(w.poll.Fd), uintptr(unsafe.Pointer(&w.seconds)), 8)
			if n == 0 {
				return false
			}
		case w.seconds == 1:
			return true
		case w.seconds > 1:
			w.seconds--
		}
	}
}

//go:nosplit
//go:norace
func (w *Watchdog) endProcess() {
	// shutdown also ends a listener, and ignores a file. The second pass is for the connections
	// that were accepted during the first. Standard error may be a socket, and is left alone.
	for range 2 {
		for fd := uintptr(3); fd < w.files; fd++ {
			_, _, _ = syscall.RawSyscall(unix.SYS_SHUTDOWN, fd, unix.SHUT_RDWR, 0)
		}
	}
	// This comes after the sockets, because the log may be on the frozen file system too.
	_, _, _ = syscall.RawSyscall(unix.SYS_WRITE, 2, uintptr(unsafe.Pointer(&w.message[0])), uintptr(len(w.message)))
	_, _, _ = syscall.RawSyscall(unix.SYS_EXIT_GROUP, w.exitCode, 0, 0)
}
