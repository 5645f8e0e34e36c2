package timer

import (
	"encoding/binary"
	"fmt"

	"peregrine/internal/message"
)

// Mirror takes the response body for GET_TIMER_CHECK_POINT of a master that is Apache RocketMQ,
// whose deliveries do not name their timers. The log must be dispatched up to where the master's
// ended after that response.
func (s *Service) Mirror(body []byte) error {
	if len(body) < 32 {
		return fmt.Errorf("a timer checkpoint of %d bytes", len(body))
	}
	q := s.queue()
	if q == nil {
		return nil
	}
	be := binary.BigEndian
	next := message.QueueOffset(min(be.Uint64(body[16:]), be.Uint64(body[24:])))
	progress := apacheProgress{ReadTime: message.Millis(be.Uint64(body)), QueueOffset: next}

	// The checkpoint says nothing about the timers that the master had not copied, whatever their
	// times. Entries have log offsets, so its queue offset is converted to one.
	if last := min(next, q.Max()) - 1; last >= q.Min() {
		u, err := q.UnitAt(last)
		if err != nil {
			return err
		}
		progress.To = u.Phy + 1
	} else if next >= q.Min() {
		progress.To = s.opts.Store.MinPhy() // it had copied all that retention has deleted here
	}
	s.mirrored.Store(&progress) // a promotion waits for the caller, so that must not wait for the disk under mu
	s.Arrived()
	return nil
}

// deliveredElsewhere reports whether another broker has delivered an entry.
func (s *Service) deliveredElsewhere(k key) bool {
	return s.apache.delivered(k) || s.master.delivered(k)
}
