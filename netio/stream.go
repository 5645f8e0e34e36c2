package netio

import (
	"context"
	"net"
	"slices"
	"sync"

	"peregrine/internal/loop"
)

// streamDriver runs a Loop on the connections of a sysio.Network. One goroutine is the loop, and
// each connection has another that reads. As with gnet, all callbacks run on the loop.
type streamDriver struct {
	loop    *Loop
	running *loop.Group
	readers sync.WaitGroup
	mail    loop.Signal
	tasks   chan func()
	// open is used only on the loop. A map would make the order of the closes at a shutdown depend
	// on addresses, which no seed of the simulation fixes.
	open []*stream
}

func startStreamDriver(l *Loop) *streamDriver {
	d := &streamDriver{
		loop: l, running: loop.NewGroup(context.Background()), mail: loop.NewSignal(), tasks: make(chan func()),
	}
	l.mail.mu.Lock()
	l.mail.notifier = d
	l.mail.mu.Unlock()
	d.running.Go(d.run)
	return d
}

func (d *streamDriver) notify() { d.mail.Notify() }

func (d *streamDriver) run(ctx context.Context) {
	for {
		select {
		case task := <-d.tasks:
			task()
		case <-d.mail:
			d.loop.run()
		case <-ctx.Done():
			for _, s := range slices.Clone(d.open) {
				s.close(nil)
			}
			return
		}
		d.loop.yield()
	}
}

// do runs task on the loop and waits for it. It returns false if the loop has exited instead.
func (d *streamDriver) do(task func()) bool {
	done := make(chan struct{})
	select {
	case d.tasks <- func() { task(); close(done) }:
		<-done
		return true
	case <-d.running.Context().Done():
		return false
	}
}

func (d *streamDriver) enroll(conn net.Conn, c *Conn) bool {
	s := &stream{driver: d, socket: conn, conn: c, changed: loop.NewSignal()}
	return d.do(func() {
		d.open = append(d.open, s)
		d.loop.opened(c, s)
		d.readers.Go(s.read)
	})
}

func (d *streamDriver) Stop() error {
	d.running.Stop()
	d.readers.Wait()
	return nil
}

// stream implements socket. Its network accepts every write at once, so no output is ever pending.
type stream struct {
	driver  *streamDriver
	socket  net.Conn
	conn    *Conn
	changed loop.Signal // its pause may have ended
}

func (s *stream) read() {
	buf := make([]byte, readBufferBytes)
	for {
		n, err := s.socket.Read(buf)
		if served := s.deliver(buf[:n], err); !served || err != nil {
			return
		}
	}
}

// deliver passes the result of a read to the loop, once the connection is not paused. It returns
// false if the loop has exited instead.
func (s *stream) deliver(data []byte, err error) bool {
	for {
		isPaused := false
		served := s.driver.do(func() {
			hasInput := len(data) > 0 && s.conn.phase != phaseClosed
			isPaused = hasInput && s.conn.isPaused()
			if isPaused {
				return
			}
			if hasInput {
				s.driver.loop.readOutOfTurn(s.conn, data, readBufferBytes)
			}
			if err != nil {
				s.close(err)
			}
		})
		if !isPaused {
			return served
		}
		<-s.changed
	}
}

// close runs on the loop, and does nothing the second time.
func (s *stream) close(err error) {
	i := slices.Index(s.driver.open, s)
	if i < 0 {
		return
	}
	s.driver.open = slices.Delete(s.driver.open, i, i+1)
	_ = s.socket.Close()
	s.changed.Notify()
	s.driver.loop.srv.socketClosed(s.conn, err)
}

// Write closes the connection after an error, as gnet does.
func (s *stream) Write(b []byte) (int, error) {
	n, err := s.socket.Write(b)
	if err != nil {
		s.close(err)
	}
	return n, err
}

func (s *stream) Writev(parts [][]byte) (written int, err error) {
	for _, part := range parts {
		n, err := s.Write(part)
		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

func (*stream) OutboundBuffered() int { return 0 }
func (*stream) Fd() int               { return -1 }
