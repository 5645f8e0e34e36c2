package timer

import (
	"encoding/binary"
	"fmt"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

// A slave copies the timer queue to its runs as a master does, because timers outlive the log. It
// delivers nothing, and drops what the master's checkpoint calls delivered. When it is promoted,
// the crash scan finds the deliveries since.

// slave is the state for following a master. It belongs to the delivery goroutine, except for the
// last two fields.
type slave struct {
	passive   bool              // the broker is a slave
	master    apacheProgress    // state.Master
	masterEnd message.PhyOffset // master depends on the log before this offset
	mark      *mirrored         // an earlier checkpoint, whose end is the next logPosition

	mirrored atomic.Pointer[mirrored] // the latest checkpoint, from Mirror to the delivery goroutine
	promoted chan struct{}            // closed by Start; nil without Follow
}

func (sl *slave) isPromoted() bool {
	select {
	case <-sl.promoted:
		return true
	default:
		return false
	}
}

// advanceMark takes a new checkpoint of the master, and returns the offset at which a crash scan
// may start from now on, if that has moved.
//
// The master's checkpoint has no log position, so one is derived from two checkpoints. Suppose that
// at the first, the log ended at 900 with a record stored at 12:00:01. A timer is never early, so
// every delivery before 900 was due by 12:00:01. Once a checkpoint says that all up to 12:00:01 is
// delivered, those timers are dropped anyway, and the scan need not read the log before 900.
func (sl *slave) advanceMark(m *mirrored) (logPosition message.PhyOffset, moved bool) {
	if sl.mark != nil && m.readTime >= sl.mark.endTime {
		logPosition, moved = sl.mark.end, true
		sl.mark = nil
	}

	// A mark stays until it is passed. If each checkpoint replaced it, a master that lags would
	// never pass one.
	if sl.mark == nil {
		sl.mark = m
	}
	return logPosition, moved
}

// mirrored is a checkpoint of the master.
type mirrored struct {
	readTime message.Millis
	next     message.QueueOffset
	end      message.PhyOffset // the log is dispatched up to here, which covers the checkpoint
	endTime  message.Millis    // no record before end is later
}

// Progress returns a value that changes whenever a slave should get a new CheckpointBody. ok is
// false if there has never been a timer.
func (s *Service) Progress() (changes uint64, ok bool) {
	// A timer is counted once when it is copied, and twice when it has left, for whatever reason.
	st := s.Stats()
	return 2*st.Enqueued - uint64(st.Pending), s.queue() != nil
}

// Follow starts the service on a slave. Start then begins delivery.
func (s *Service) Follow() {
	s.slave.promoted = make(chan struct{})

	// A slave does not hold back retention for a scan that only a promotion needs.
	s.deliveries.release()
	s.loops.Go(s.loop)
}

// Mirror passes on the master's response body for GET_TIMER_CHECK_POINT. The log must be dispatched
// up to end, where the master's ended after that response. It does not block.
func (s *Service) Mirror(body []byte, end message.PhyOffset) error {
	if len(body) < 32 {
		return fmt.Errorf("a timer checkpoint of %d bytes", len(body))
	}
	be := binary.BigEndian

	// A newer checkpoint says all that an older one did, so one that is not taken yet is replaced.
	s.slave.mirrored.Store(&mirrored{
		readTime: message.Millis(be.Uint64(body)),
		next:     message.QueueOffset(min(be.Uint64(body[16:]), be.Uint64(body[24:]))),
		end:      end,
		endTime:  s.opts.Store.LastStoreTime(),
	})
	s.Arrived()
	return nil
}

// followMaster runs until Start or Stop.
func (s *Service) followMaster(alarm *time.Timer) {
	for !s.loops.Stopping() {
		// A promotion is like a restart after a crash: the queue is copied up to its present end,
		// and the log is scanned, before anything is delivered.
		if s.slave.isPromoted() {
			if q := s.queue(); q != nil {
				s.follower.startEnd = q.Next()
			}
			s.slave.passive = false
			s.deliveries.retain()
			return
		}

		more, err := s.follow()
		if err == nil {
			var moreToDrop bool
			moreToDrop, err = s.dropDelivered()
			more = more && !s.pending.full() || moreToDrop
		}

		switch {
		case err != nil:
			s.logger.Warn("following the master's timers failed; will retry", "err", err)
			s.wait(alarm, tickInterval, s.slave.promoted)
		case more:
			s.wait(alarm, 0, nil)
		default:
			s.wait(alarm, forever, s.arrived)
		}
	}
}

// dropDelivered removes a batch of the timers that the master is done with, and reports whether
// there are more.
func (s *Service) dropDelivered() (more bool, err error) {
	q := s.queue()
	if m := s.slave.mirrored.Swap(nil); m != nil && q != nil {
		if err := s.adoptCheckpoint(q, m); err != nil {
			return false, err
		}
	}

	for range batchMax {
		r, head, err := s.pending.head()
		if err != nil || head == nil {
			return false, err
		}
		// The slave's own clock plays no part. A timer stays until the master is done with it, so
		// that a promotion loses none.
		if !s.slave.master.delivered(head.key()) && !s.pending.last.cancels(head.key()) {
			return false, nil
		}
		if err := s.take(r, head, nil); err != nil { // take does not read such an entry
			return false, err
		}
	}
	return true, nil
}

// adoptCheckpoint makes m the master's progress.
func (s *Service) adoptCheckpoint(q *store.Queue, m *mirrored) error {
	// The checkpoint says nothing about the timers that the master had not copied, whatever their
	// times. Entries have log offsets, so its queue offset is converted to one.
	progress := apacheProgress{ReadTime: m.readTime, QueueOffset: m.next}
	if last := min(m.next, q.Max()) - 1; last >= q.Min() {
		u, err := q.UnitAt(last)
		if err != nil {
			return err
		}
		progress.To = u.Phy + 1
	} else if m.next >= q.Min() {
		progress.To = s.opts.Store.MinPhy() // it had copied all that retention has deleted here
	}
	s.slave.master = progress
	s.slave.masterEnd = m.end

	if position, moved := s.slave.advanceMark(m); moved {
		s.deliveries.logPosition = position
		if len(s.pending.runs) > 0 { // without runs, the scan finds its own start
			s.saves.markDirty()
		}
	}
	return nil
}

// deliveredElsewhere reports whether another broker has delivered an entry.
func (s *Service) deliveredElsewhere(k key) bool {
	return s.apache.delivered(k) || s.slave.master.delivered(k)
}
