//go:build !linux || portable

package generator

import "golang.org/x/sys/unix"

// openDirect is 0, because only Linux has O_DIRECT.
const openDirect = 0

// event reports that a connection is ready.
type event struct {
	conn  int
	flags int16
}

func (e *event) index() int     { return e.conn }
func (e *event) writable() bool { return e.flags&unix.POLLOUT != 0 }
func (e *event) readable() bool { return e.flags&(unix.POLLIN|unix.POLLERR|unix.POLLHUP) != 0 }

func minimizeTimerSlack() {}

// poller is the portable form of the epoll set, on poll(2). It waits whole milliseconds, so the
// worker spins for the rest.
type poller struct {
	conns  []*conn // by index
	fds    []unix.PollFd
	events []event
}

func newPoller() (*poller, error) { return &poller{}, nil }

func (p *poller) close() {}

func (p *poller) add(c *conn) error {
	for len(p.conns) <= c.index {
		p.conns = append(p.conns, nil)
		p.fds = append(p.fds, unix.PollFd{})
	}
	p.conns[c.index] = c
	return p.watch(c, true)
}

func (p *poller) watch(c *conn, writable bool) error {
	p.fds[c.index].Events = unix.POLLIN
	if writable {
		p.fds[c.index].Events |= unix.POLLOUT
	}
	return nil
}

func (p *poller) wait(waitNs int64) ([]event, error) {
	for i, c := range p.conns {
		p.fds[i].Fd = -1 // ignored
		if c != nil && c.state != connDown {
			p.fds[i].Fd = int32(c.fd)
		}
	}
	if _, err := unix.Poll(p.fds, int(max(waitNs, 0)/1e6)); err == unix.EINTR {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	p.events = p.events[:0]
	for i, fd := range p.fds {
		if fd.Revents != 0 {
			p.events = append(p.events, event{i, fd.Revents})
		}
	}
	return p.events, nil
}

// lowerThreadPriority does nothing, because only Linux has a nice value per thread.
func lowerThreadPriority() {}
