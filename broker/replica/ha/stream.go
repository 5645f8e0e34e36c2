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
	master   Upstream
	epochs   []Epoch // the master's
	verified func()  // called once, when the master's log is known to continue this one

	following bool              // verified has been called
	idle      int               // heartbeats that have arrived in place of the bytes to compare
	next      message.PhyOffset // of the next byte to arrive; -1 if the master chooses
	left      int               // bytes of the current packet that are yet to arrive
	pending   []byte            // the bytes from the end of the log to next
	confirm   message.PhyOffset // from the last header
	reported  message.PhyOffset // in the last report
	heard     time.Time         // of the last bytes from the master
	told      time.Time         // of the last report
	probed    bool              // the master sends probes, unlike Apache RocketMQ
	silence   time.Duration     // the sum of the timeouts of the reads since heard
	scratch   []byte
}

// run asks for the log from an offset on, and returns only with an error.
func (s *stream) run(from message.PhyOffset) error {
	s.next = from
	if from == 0 {
		s.next = -1
	}
	if err := s.report(from); err != nil {
		return err
	}
	// Notify the engine on the way out too. An error can follow an append, and a later promotion
	// waits until that record has been dispatched.
	defer s.notifyEngine()
	s.heard = time.Now()
	s.told = s.heard
	buf := make([]byte, bufferBytes)
	used := 0 // by an incomplete header from the last read
	for now := s.heard; ; {
		// The deadline ends the read when a report is due, so a slave needs no second goroutine.
		_ = s.conn.SetDeadline(now.Add(s.readTimeout()))
		n, err := s.conn.Read(buf[used:])
		now = time.Now()
		if err := s.noteRead(now, n, err); err != nil {
			return err
		}
		rest, err := s.receive(buf[:used+n])
		if err != nil {
			return err
		}
		if err := s.append(); err != nil {
			return err
		}
		used = copy(buf, rest)
		// The report comes before the engine's wake-ups, because the master's sends wait for it.
		if err := s.reportIfDue(now); err != nil {
			return err
		}
		s.notifyEngine()
	}
}

func (s *stream) silenceMax() time.Duration {
	return message.Millis(s.Config.HaHousekeepingInterval).Duration()
}

func (s *stream) probeWait() time.Duration { return max(s.probeInterval(), probeWaitMin) }

func (s *stream) readTimeout() time.Duration {
	timeout := min(message.Millis(s.Config.HaSendHeartbeatInterval).Duration(), s.silenceMax())
	if s.probed {
		return min(timeout, s.probeWait())
	}
	return timeout
}

// noteRead returns an error if the result of a read ends the connection.
func (s *stream) noteRead(now time.Time, n int, err error) error {
	switch {
	case n > 0:
		s.heard = now
		s.silence = 0
		s.lastRead.Store(now.UnixMilli())
		s.rate.add(now, n)
	case !errors.Is(err, os.ErrDeadlineExceeded):
		return err
	case now.Sub(s.heard) >= s.silenceMax():
		// A frozen or unreachable master closes no connection.
		return fmt.Errorf("the master has sent nothing for %v", s.silenceMax())
	case s.probed:
		// Give the connection up after several missed probes. After a network outage, TCP's
		// back-off could keep it silent for as long again as the outage has lasted. The silence is
		// the sum of the read timeouts and not a time on the clock, since probes may have arrived
		// while this process was frozen.
		s.silence += s.readTimeout()
		if s.silence >= missedProbesMax*s.probeWait() {
			return errNoProbes
		}
	}
	return nil
}

// reportIfDue reports the end of the log if it has moved, or as a heartbeat.
func (s *stream) reportIfDue(now time.Time) error {
	// A report acknowledges the master's sends. So report nothing until the overlap has been
	// compared, since this log might hold other records at the same offsets.
	if !s.following {
		return nil
	}
	// The end of the log is ahead of next while the padding of a file arrives, and a master closes
	// the connection of a slave that reports more than it was sent.
	end := min(s.Store.Wrote(), s.next)
	if end <= s.reported && now.Sub(s.told) < message.Millis(s.Config.HaSendHeartbeatInterval).Duration() {
		return nil
	}
	if err := s.awaitSync(end); err != nil {
		return err
	}
	s.told = now
	s.reported = end
	// Set a new deadline, since the append may have taken so long that the deadline of the read has
	// passed.
	_ = s.conn.SetWriteDeadline(time.Now().Add(s.silenceMax()))
	return s.report(end)
}

// awaitSync makes a report stand for bytes on the device: all of them under SYNC_FLUSH, and
// otherwise the changes that the master syncs too. After a power cut of all machines this replica
// may be elected or promoted, and what it lacks is then lost. A master that runs Apache RocketMQ
// without a controller expects a report at once, as from its own slaves.
func (s *stream) awaitSync(end message.PhyOffset) error {
	if !s.Engine.SyncFlush() {
		end = min(end, s.Store.CommitLog().RawSyncEnd())
	}
	isClassicApache := !bool(s.protocol()) && !s.master.Snapshots
	if isClassicApache || end <= s.Store.Flushed() {
		return nil
	}
	s.notifyEngine()
	return s.Engine.WaitDurable(end, time.Now().Add(message.Millis(s.Config.SyncFlushTimeout).Duration()))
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
			b = b[n:]
			s.left -= n
		case len(b) >= p.headerBytes():
			var h header
			if h, err = p.parseHeader(b); err == nil {
				err = s.takeHeader(h)
			}
			b = b[p.headerBytes():]
			s.left = h.length
		default:
			return b, nil
		}
	}
	return nil, err
}

func (s *stream) takeHeader(h header) error {
	if h.offset == probeOffset && bool(s.protocol()) {
		return s.echo(int64(h.confirm))
	}
	if h.offset < 0 {
		return nil // a heartbeat of Apache RocketMQ with an empty log
	}
	if err := s.checkOffset(h); err != nil {
		return err
	}
	// A master that is elected again begins an epoch without a new handshake.
	if last := lastOf(s.epochs); bool(s.protocol()) && h.epoch.Number > max(last.Number, 0) {
		// The list is saved, and a start would refuse a file that is out of order or too long.
		if h.epoch.Start < last.Start || len(s.epochs) >= EpochsMax {
			return fmt.Errorf("the master begins epoch %d at offset %d, which cannot follow epoch %d at offset %d",
				h.epoch.Number, h.epoch.Start, last.Number, last.Start)
		}
		s.epochs = append(s.epochs, h.epoch)
	}
	s.confirm = h.confirm
	s.checkVerified()
	return nil
}

// checkOffset fails unless a packet begins where it should. The first ones also decide where an
// empty log begins.
func (s *stream) checkOffset(h header) error {
	end := s.Store.Wrote()
	if s.next < 0 {
		s.next = h.offset
	}
	switch empty := end == s.Store.MinPhy(); {
	case h.offset != s.next && s.following:
		return fmt.Errorf("the master sends its commit log from offset %d, but this slave expected %d", h.offset, s.next)
	case h.offset > s.next:
		// The master starts after the requested offset, so it has deleted the records in between.
		// It sends its nearest offset to let the slave report that; see sender.position.
		return checkRange(s.next, h.offset, h.offset)
	case h.offset < s.next:
		return diverged("the master's log ends at %d, and this replica's at %d", h.offset, end)
	case s.following:
	case empty && h.offset == 1 && end == 0:
		// firstReport has asked for 1 to get the whole log. The missing byte is the top one of the
		// first record's size, and so 0 for a record under 16 MiB.
		s.pending = append(s.pending[:0], 0)
	case empty && h.offset == 1:
		return s.reset(s.master, 0)
	case empty && h.offset != end:
		// The master starts at another offset than this empty log. A record must be at the same
		// offset on every replica, so move the log there.
		return s.reset(s.master, h.offset)
	case h.length == 0 && h.offset < end:
		// Apache RocketMQ may begin with one heartbeat. A second one means that it has nothing
		// where this log has the overlap.
		s.idle++
		if s.idle > 1 {
			return diverged("the master's log has nothing at offset %d, and this replica's ends at %d", h.offset, end)
		}
	}
	return nil
}

// takeBytes adds b, the bytes that begin at s.next, to s.pending. It leaves out the bytes that are
// before the end of this log. At the start of a connection those are the overlap, which it compares
// with the log. Later they are the padding at the end of a file, which the log already covers.
func (s *stream) takeBytes(b []byte) error {
	if n := int(min(s.Store.Wrote()-s.next, message.PhyOffset(len(b)))); n > 0 {
		if !s.following {
			own, err := s.Store.CommitLog().ReadAtMost(nil, s.next, n)
			if err != nil {
				return err
			} else if !bytes.Equal(own, b[:n]) {
				return diverged("the two logs differ in the %d bytes from offset %d", n, s.next)
			}
		}
		b = b[n:]
		s.next += message.PhyOffset(n)
		s.checkVerified()
	}
	s.pending = append(s.pending, b...)
	s.next += message.PhyOffset(len(b))
	return nil
}

// checkVerified begins to acknowledge and append once the end of this log, which the slave has
// asked for again, has arrived and has been found equal.
func (s *stream) checkVerified() {
	if !s.following && s.next >= s.Store.Wrote() {
		s.following = true
		// Make a report due at once. The master does not count the slave's first report as an
		// acknowledgement, so it does not know yet what this slave has.
		s.reported = -1
		s.verified()
	}
}

// append moves the whole records of pending into the log, after saving their epochs.
func (s *stream) append() error {
	if !s.following {
		return nil
	}
	// Save the epochs before appending their records. If a crash comes in between, an epoch without
	// records is harmless. Records without their epoch would pass for records of the previous
	// master.
	if s.protocol() {
		if err := s.Epochs.Replace(upTo(s.epochs, s.next)); err != nil {
			return err
		}
	}
	n, err := s.Store.CommitLog().AppendRaw(s.pending)
	if n > 0 {
		rest := s.pending[min(n, len(s.pending)):] // n includes padding that has yet to arrive
		if cap(s.pending) > 4*bufferBytes && len(rest) < bufferBytes {
			s.pending = nil // one large record must not keep its memory for the life of the connection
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
		// Use the master's confirm offset only once this log is known to match the master's. Before
		// that, it could confirm records that the master does not have.
		gate.Confirm(min(s.confirm, end))
	}
}
