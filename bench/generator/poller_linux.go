//go:build !portable

package generator

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// openDirect makes the writes to a file bypass the page cache.
const openDirect = unix.O_DIRECT

// event reports that a connection is ready.
type event unix.EpollEvent

func (e *event) index() int     { return int(e.Fd) }
func (e *event) writable() bool { return e.Events&unix.EPOLLOUT != 0 }
func (e *event) readable() bool { return e.Events&(unix.EPOLLIN|unix.EPOLLERR|unix.EPOLLHUP) != 0 }

// minimizeTimerSlack saves the calling thread about 50 us per wait. It is best effort.
func minimizeTimerSlack() { _ = unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0) }

// lowerThreadPriority gives the calling thread the highest nice value, which needs no privilege.
// The thread must be locked, and exit with its goroutine.
func lowerThreadPriority() { _ = unix.Setpriority(unix.PRIO_PROCESS, unix.Gettid(), 19) }

// poller is an epoll set with waits of nanosecond resolution. It belongs to one worker.
type poller struct {
	fd     int
	events [256]event
	coarse bool // no epoll_pwait2 (Linux < 5.11): wait whole milliseconds and spin for the rest
}

func newPoller() (*poller, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, err
	}
	return &poller{fd: fd}, nil
}

func (p *poller) close() { _ = unix.Close(p.fd) }

// add starts watching a new descriptor of c for reading and writing.
func (p *poller) add(c *conn) error { return p.control(unix.EPOLL_CTL_ADD, c, true) }

// watch sets whether c is watched for writing too.
func (p *poller) watch(c *conn, writable bool) error {
	return p.control(unix.EPOLL_CTL_MOD, c, writable)
}

func (p *poller) control(op int, c *conn, writable bool) error {
	ev := unix.EpollEvent{Events: unix.EPOLLIN, Fd: int32(c.index)}
	if writable {
		ev.Events |= unix.EPOLLOUT
	}
	return unix.EpollCtl(p.fd, op, c.fd, &ev)
}

// wait waits up to waitNs for events. On timeout it returns none and no error.
//
// hot: 0 allocs
func (p *poller) wait(waitNs int64) ([]event, error) {
	if !p.coarse {
		ts := unix.NsecToTimespec(max(waitNs, 0))
		// The pointers need no other protection: neither outlives the call.
		n, _, errno := unix.Syscall6(unix.SYS_EPOLL_PWAIT2, uintptr(p.fd), uintptr(unsafe.Pointer(&p.events[0])), uintptr(len(p.events)),
			uintptr(unsafe.Pointer(&ts)), 0, 0)
		switch errno {
		case 0:
			return p.events[:n], nil
		case unix.EINTR:
			return nil, nil
		case unix.ENOSYS, unix.EPERM: // old kernel or seccomp filter
			p.coarse = true
		default:
			return nil, errno
		}
	}
	n, err := unix.EpollWait(p.fd, (*[256]unix.EpollEvent)(unsafe.Pointer(&p.events))[:], int(waitNs/1e6))
	if err == unix.EINTR {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return p.events[:n], nil
}
