//go:build !portable && (amd64 || arm64)

package sysio

import (
	"io/fs"
	"unsafe"

	"golang.org/x/sys/unix"
)

// aioRequest is struct iocb of linux/aio_abi.h on a little-endian machine, and aioEvent is struct
// io_event. x/sys has neither.
type aioRequest struct {
	_       [2]uint64
	opcode  uint16
	_       int16
	fd      uint32
	_       [4]uint64
	flags   uint32
	eventFD uint32
}

type aioEvent struct {
	_      [2]uint64
	result int64
	_      int64
}

const (
	aioDatasync       = 3 // IOCB_CMD_FDSYNC, since Linux 4.18
	aioSignalsEventFD = 1 // IOCB_FLAG_RESFD
)

// Open prepares for the files of fsys. It does nothing for a simulated file system, or if the
// kernel refuses.
func (s *AsyncSyncer) Open(fsys FS) {
	if _, isReal := fsys.(OS); isReal {
		_, _, _ = unix.Syscall(unix.SYS_IO_SETUP, 1, uintptr(unsafe.Pointer(&s.context)), 0)
	}
}

// Close undoes Open. The kernel takes tens of milliseconds for that, so Close does not wait.
func (s *AsyncSyncer) Close() {
	if context := s.context; context != 0 {
		s.context = 0
		go unix.Syscall(unix.SYS_IO_DESTROY, context, 0, 0)
	}
}

// Start begins File.Datasync and reports whether it could. The kernel adds 1 to the eventfd when
// the sync has ended. Finish must report that end before the next Start.
//
// hot: 0 allocs, one system call that does not wait for the device.
func (s *AsyncSyncer) Start(f File, eventFD int) bool {
	file, isReal := f.(*osFile)
	if s.context == 0 || !isReal || file.acquire("fdatasync") != nil {
		return false
	}
	defer file.release()
	request := aioRequest{opcode: aioDatasync, fd: uint32(file.fd), flags: aioSignalsEventFD, eventFD: uint32(eventFD)}
	requests := [1]*aioRequest{&request}
	submitted, _, _ := unix.RawSyscall(unix.SYS_IO_SUBMIT, s.context, 1, uintptr(unsafe.Pointer(&requests)))
	s.path = file.Name()
	return submitted == 1
}

// Finish reports whether the sync of Start has ended, and its error. If wait is set, it waits for
// the end.
//
// hot: 0 allocs, one system call.
func (s *AsyncSyncer) Finish(wait bool) (hasEnded bool, err error) {
	var event aioEvent
	var noTime unix.Timespec
	events, errno := uintptr(0), unix.EINTR
	for errno == unix.EINTR {
		if wait {
			events, _, errno = unix.Syscall6(unix.SYS_IO_GETEVENTS, s.context, 1, 1, uintptr(unsafe.Pointer(&event)), 0, 0)
		} else {
			events, _, errno = unix.RawSyscall6(unix.SYS_IO_GETEVENTS, s.context, 0, 1, uintptr(unsafe.Pointer(&event)),
				uintptr(unsafe.Pointer(&noTime)), 0)
		}
	}
	if errno == 0 && event.result < 0 {
		errno = unix.Errno(-event.result)
	}
	if errno != 0 {
		return true, &fs.PathError{Op: "fdatasync", Path: s.path, Err: errno}
	}
	return events == 1, nil
}
