package timer

import (
	"encoding/binary"
	"fmt"
	"time"

	"peregrine/internal/message"
)

// A slave copies the timer queue to its runs as a master does, because timers outlive the log. It
// delivers nothing, and drops what the master's checkpoint calls delivered. When it is promoted,
// the crash scan finds the deliveries since.

// mirrored is a checkpoint of the master.
type mirrored struct {
	readTime message.Millis
	next     message.QueueOffset
	end      message.PhyOffset // the log is dispatched up to here, which covers the checkpoint
	endTime  message.Millis    // no record before end is later
}

// Follow starts the service on a slave. Start then begins delivery.
func (s *Service) Follow() {
	s.promoted = make(chan struct{})
	s.scanFrom.Store(noOffset)
	s.loops.Go(s.loop)
}

// Mirror passes on the master's response body for GET_TIMER_CHECK_POINT. The log must be dispatched
// up to end, where the master's ended after that response. It does not block.
func (s *Service) Mirror(body []byte, end message.PhyOffset) error {
	if len(body) < 32 {
		return fmt.Errorf("a timer checkpoint of %d bytes", len(body))
	}
	be := binary.BigEndian
	s.mirrored.Store(&mirrored{readTime: message.Millis(be.Uint64(body)), end: end, endTime: s.opts.Store.LastStoreTime(),
		next: message.QueueOffset(min(be.Uint64(body[16:]), be.Uint64(body[24:])))})
	s.Arrived()
	return nil
}

// followMaster runs until Start or Stop.
func (s *Service) followMaster(alarm *time.Timer) {
	for !s.stopping() {
		select {
		case <-s.promoted:
			if q := s.queue(); q != nil {
				s.startEnd = q.Next()
			}
			s.passive = false
			s.scanFrom.Store(int64(s.logPosition))
			return
		default:
		}
		more, err := s.follow()
		if err == nil {
			var moreToDrop bool
			moreToDrop, err = s.dropDelivered()
			more = more && !s.full() || moreToDrop
		}
		switch {
		case err != nil:
			s.logger.Warn("following the master's timers failed; will retry", "err", err)
			s.wait(alarm, tickInterval, s.promoted)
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
	if m := s.mirrored.Swap(nil); m != nil && q != nil {
		progress := apacheProgress{ReadTime: m.readTime, QueueOffset: m.next}
		if last := min(m.next, q.Max()) - 1; last >= q.Min() {
			u, err := q.UnitAt(last)
			if err != nil {
				return false, err
			}
			progress.To = u.Phy + 1
		} else if m.next >= q.Min() {
			progress.To = s.opts.Store.MinPhy()
		}
		s.master, s.masterEnd = progress, m.end
		// A copy is stored no earlier than it is due, so this checkpoint covers those before mark.
		if s.mark != nil && m.readTime >= s.mark.endTime {
			s.logPosition, s.mark = s.mark.end, nil
			s.dirty = s.dirty || len(s.runs) > 0
		}
		if s.mark == nil {
			s.mark = m
		}
	}
	for range batchMax {
		r, head, err := s.head()
		if err != nil || head == nil || !s.master.delivered(head.key()) && !s.last.cancels(head.key()) {
			return false, err
		}
		if err := s.take(r, head, nil); err != nil {
			return false, err
		}
	}
	return true, nil
}

// deliveredElsewhere reports whether another broker has delivered an entry.
func (s *Service) deliveredElsewhere(k key) bool {
	return s.apache.delivered(k) || s.master.delivered(k)
}
