package ha

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"peregrine/internal/message"
)

// stream receives a master's packets. A packet can end anywhere, so a partial record waits in
// memory; the log holds only whole, valid records, and only those are reported.
type stream struct {
	*Slave
	conn     net.Conn
	epochs   []Epoch // the master's
	verified func()  // called once, when the master's log is known to continue this one

	following bool              // verified has been called
	idle      int               // heartbeats that have arrived in place of the bytes to compare
	from      message.PhyOffset // the first report
	next      message.PhyOffset // of the next byte to arrive; -1 if the master chooses
	left      int               // bytes of the current packet that are yet to arrive
	pending   []byte            // the bytes from the end of the log to next
	confirm   message.PhyOffset
	reported  message.PhyOffset
	scratch   []byte
}

// run asks for the log from an offset on, and returns only with an error.
func (s *stream) run(from message.PhyOffset) error {
	s.from, s.next = from, from
	if from == 0 {
		s.next = -1
	}
	if err := s.report(from); err != nil {
		return err
	}
	defer s.notifyEngine() // an error can follow an append, and a promotion waits for that record
	buf, used := make([]byte, bufferBytes), 0
	interval, silence := millis(s.Config.HaSendHeartbeatInterval), millis(s.Config.HaHousekeepingInterval)
	now := time.Now()
	for heard, told := now, now; ; {
		_ = s.conn.SetDeadline(now.Add(min(interval, silence)))
		n, err := s.conn.Read(buf[used:])
		if now = time.Now(); n > 0 {
			heard = now
			s.lastRead.Store(now.UnixMilli())
			s.rate.add(now, n)
		} else if !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		} else if now.Sub(heard) >= silence {
			return fmt.Errorf("the master has sent nothing for %v", silence)
		}
		rest, err := s.receive(buf[:used+n])
		if err == nil {
			err = s.append()
		}
		if err != nil {
			return err
		}
		used = copy(buf, rest)
		// The end of the log is ahead of next while the padding of a file arrives.
		if end := min(s.Store.Wrote(), s.next); s.following && (end > s.reported || now.Sub(told) >= interval) {
			told = now
			_ = s.conn.SetWriteDeadline(time.Now().Add(silence))
			if err := s.report(end); err != nil {
				return err
			}
			s.reported = end
		}
		s.notifyEngine()
	}
}

func (s *stream) report(end message.PhyOffset) error {
	s.scratch = s.protocol().appendReport(s.scratch[:0], end)
	s.lastWrite.Store(time.Now().UnixMilli())
	_, err := s.conn.Write(s.scratch)
	return err
}

// receive takes the packets out of b and returns an incomplete header at its end.
func (s *stream) receive(b []byte) (rest []byte, err error) {
	p := s.protocol()
	for err == nil {
		switch n := min(s.left, len(b)); {
		case n > 0:
			err = s.takeBytes(b[:n])
			b, s.left = b[n:], s.left-n
		case len(b) >= p.headerBytes():
			var h header
			if h, err = p.parseHeader(b); err == nil {
				err = s.takeHeader(h)
			}
			b, s.left = b[p.headerBytes():], h.length
		default:
			return b, nil
		}
	}
	return nil, err
}

func (s *stream) takeHeader(h header) error {
	if h.offset < 0 {
		return nil // a heartbeat of Apache RocketMQ with an empty log
	}
	end := s.Store.Wrote()
	if s.next < 0 {
		s.next = h.offset
	}
	switch empty := end == s.Store.MinPhy(); {
	case h.offset != s.next && s.following:
		return fmt.Errorf("the master sends offset %d, expected %d", h.offset, s.next)
	case h.offset > s.next:
		return checkRange(s.next, h.offset, h.offset)
	case h.offset < s.next:
		return diverged("it ends at %d, and this one at %d", h.offset, end)
	case s.following:
	case empty && h.offset == 1 && end == 0:
		s.pending = append(s.pending[:0], 0) // the first byte of a record under 16 MiB; see firstReport
	case empty && h.offset == 1:
		return s.reset(0)
	case empty && h.offset != end:
		return s.reset(h.offset)
	case h.length == 0 && h.offset < end:
		// Apache RocketMQ may begin with one heartbeat.
		s.idle++
		if s.idle > 1 {
			return diverged("it has nothing at offset %d, and this one ends at %d", h.offset, end)
		}
	}
	if last := lastOf(s.epochs); bool(s.protocol()) && h.epoch.Number > max(last.Number, 0) {
		if h.epoch.Start < last.Start || len(s.epochs) >= epochsMax {
			return fmt.Errorf("the master begins epoch %d at %d, after epoch %d at %d",
				h.epoch.Number, h.epoch.Start, last.Number, last.Start)
		}
		s.epochs = append(s.epochs, h.epoch)
	}
	s.confirm = h.confirm
	s.checkVerified()
	return nil
}

// takeBytes queues the bytes at s.next, except those before the end of the log. At first these are
// compared, and later they are the padding of a file.
func (s *stream) takeBytes(b []byte) error {
	if n := int(min(s.Store.Wrote()-s.next, message.PhyOffset(len(b)))); n > 0 {
		if !s.following {
			own, err := s.Store.CommitLog().ReadAtMost(nil, s.next, n)
			if err != nil {
				return err
			} else if !bytes.Equal(own, b[:n]) {
				return diverged("they differ in the %d bytes from offset %d", n, s.next)
			}
		}
		b, s.next = b[n:], s.next+message.PhyOffset(n)
		s.checkVerified()
	}
	s.pending, s.next = append(s.pending, b...), s.next+message.PhyOffset(len(b))
	return nil
}

func (s *stream) checkVerified() {
	if !s.following && s.next >= s.Store.Wrote() {
		s.following, s.reported = true, -1
		s.verified()
	}
}

// append moves the whole records of pending into the log, after saving their epochs.
func (s *stream) append() error {
	if !s.following {
		return nil
	}
	if s.protocol() {
		if err := s.Epochs.replace(upTo(s.epochs, s.next)); err != nil {
			return err
		}
	}
	n, err := s.Store.CommitLog().AppendRaw(s.pending, s.Visit)
	if n > 0 {
		rest := s.pending[min(n, len(s.pending)):]
		if cap(s.pending) > 4*bufferBytes && len(rest) < bufferBytes {
			s.pending = nil
		}
		s.pending = append(s.pending[:0], rest...)
	}
	return err
}

// notifyEngine has the new records synced and, as far as they are confirmed, dispatched.
func (s *stream) notifyEngine() {
	gate, end := s.Engine.Gate(), s.Store.Wrote()
	gate.Appended(end)
	if !s.protocol() {
		s.Engine.WakeDispatcher()
	} else if s.following {
		gate.Confirm(min(s.confirm, end))
	}
}
