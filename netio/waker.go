package netio

import (
	"context"
	"errors"
	"sync"

	"github.com/panjf2000/gnet/v2"
	"golang.org/x/sys/unix"
)

// waker wakes a gnet loop with one system call, avoiding the allocations of Execute. It is an
// eventfd that gnet treats as a connection. It has no slot, counts against no limit and is hidden
// from the Handler.
type waker struct {
	loop *Loop
	fd   int       // immutable; gnet owns a duplicate
	one  [8]byte   // the counter increment
	once sync.Once // closes fd
	gc   gnet.Conn // set in onOpen; used only on the loop
}

// notifier wakes a loop. It is the loop's *waker or, as a fallback, the *Loop itself.
type notifier interface{ notify() }

// notify schedules l.run through gnet, which allocates. It fails only after the engine has stopped,
// when Server.releaseLoops releases the remaining mail.
func (l *Loop) notify() {
	l.srv.gnetTasks.Add(1)
	_ = l.el.Execute(context.Background(), gnet.RunnableFunc(func(context.Context) error {
		l.srv.gnetTasks.Add(-1)
		l.run()
		l.yield()
		return nil
	}))
}

// notify makes the eventfd readable. It never blocks.
//
// hot: 0 allocs.
func (w *waker) notify() {
	for {
		switch _, err := unix.Write(w.fd, w.one[:]); err {
		case nil, unix.EAGAIN:
			return
		case unix.EINTR:
		default:
			w.loop.notify()
			return
		}
	}
}

// EventFD returns an eventfd that makes the loop run an iteration when the kernel signals it. ok is
// false if the loop has none. The descriptor is valid only during the present callback.
func (l *Loop) EventFD() (fd int, ok bool) {
	if w := l.poller.waker; w != nil {
		return w.fd, true
	}
	return 0, false
}

// close closes the eventfd. No notify may be in progress or follow.
func (w *waker) close() { w.once.Do(func() { _ = unix.Close(w.fd) }) }

// enroll starts registering the loop's waker and closes enrolled when the result is known. It runs
// on the loop when the first connection opens.
func (l *Loop) enroll(enrolled chan<- struct{}) {
	w, conn, err := newWaker(l)
	if err != nil {
		l.noWaker(err)
		close(enrolled)
		return
	}
	// Enroll completes on this loop, so its result must be awaited on another goroutine.
	l.srv.gnetTasks.Add(1)
	results, err := l.el.Enroll(gnet.NewContext(context.Background(), w), conn)
	if err != nil {
		l.srv.gnetTasks.Add(-1)
		_ = conn.Close() // gnet has not taken conn over, so close it here
		w.close()
		l.noWaker(err)
		close(enrolled)
		return
	}
	go func() {
		defer close(enrolled)
		defer l.srv.gnetTasks.Add(-1)
		var result gnet.RegisteredResult
		ended := false
		select {
		case result = <-results:
		case <-l.srv.done: // no result arrives if the loop exits first
			ended = true
		}
		// gnet swallows epoll errors, so only OnOpen proves success.
		if l.mail.opened(w) {
			return
		}
		w.close()
		if !ended {
			l.noWaker(result.Err)
		}
	}()
}

// noWaker logs that the loop falls back to Execute.
func (l *Loop) noWaker(err error) {
	if l.mail.isEnded() || errors.Is(err, errors.ErrUnsupported) {
		return // expected during shutdown and on other systems
	}
	if err == nil {
		err = errors.New("the network library gnet did not register the descriptor that wakes the event loop")
	}
	if suppressed, ok := l.srv.wakerLog.allow(); ok {
		l.srv.log.Warn("event loop waker is not available; using a slower fallback",
			"loop", l.Index, "err", err, "suppressed", suppressed)
	}
}

// opened reports whether gnet has ever opened w.
func (b *mailbox) opened(w *waker) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.waker == w
}

func (b *mailbox) isEnded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ended
}

// onOpen installs w as the loop's notifier. A drain already scheduled through Execute still runs.
func (w *waker) onOpen(gc gnet.Conn) gnet.Action {
	w.gc = gc
	b := &w.loop.mail
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ended {
		return gnet.Close
	}
	b.waker = w
	b.notifier = w
	w.loop.poller.waker = w
	return gnet.None
}

// onTraffic drains the mailbox. gnet resets the eventfd before run clears awake, so a post that
// sees awake cleared makes it readable again and no wake-up is lost.
//
// hot: 0 allocs.
func (w *waker) onTraffic() gnet.Action {
	_, _ = w.gc.Discard(-1)
	w.loop.run()
	w.loop.serve()
	return gnet.None
}

// onClose normally runs at shutdown. Otherwise it falls back to Execute and repeats any pending
// wake-up, which may have been lost with the eventfd.
func (w *waker) onClose(err error) {
	l := w.loop
	l.poller.waker = nil
	b := &l.mail
	b.mu.Lock()
	if b.ended || b.notifier != w {
		b.mu.Unlock()
		return
	}
	b.notifier = l
	due := b.awake
	if due {
		b.notifying.Add(1)
	}
	b.mu.Unlock()
	if due {
		l.notify()
		b.notifying.Done()
	}
	l.noWaker(err)
}

// closeMailboxes rejects further posts and waits for wake-ups in progress. It must run before the
// pollers and wakers close, or a late wake-up could write to a reused descriptor.
func (s *Server) closeMailboxes() {
	s.claimMu.Lock()
	s.mailboxesClosed = true
	s.claimMu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), enrollTimeout)
	defer cancel()
	for _, l := range s.loops {
		if l.enrolled == nil {
			continue
		}
		select {
		case <-l.enrolled: // gnet's loop now owns the duplicate and will close it
		case <-ctx.Done():
		}
	}
	for _, l := range s.loops {
		l.mail.mu.Lock()
		l.mail.ended = true
		l.mail.mu.Unlock()
		l.mail.notifying.Wait()
	}
}
