package delay

import (
	"maps"
	"slices"

	"peregrine/internal/message"
	"peregrine/store"
)

// Progress returns a value that changes whenever a slave should get a new Body. ok is false while
// the offsets are not known, and if there has never been a delayed message.
func (s *Service) Progress() (changes uint64, ok bool) {
	for _, l := range s.levels {
		ok = ok || s.opts.Store.LookupQueue([]byte(message.ScheduleTopic), l.id) != nil
	}
	return s.changes.Load(), ok && s.counted.Load()
}

// HasHadMessages reports whether any level has ever had a message.
func (s *Service) HasHadMessages() bool {
	return slices.ContainsFunc(s.opts.Store.QueuesOf(message.ScheduleTopic), func(q *store.Queue) bool { return q.Next() > 0 })
}

// CatchUpWith is Mirror for an earlier Body of this log. It does nothing if the file that Open has
// read is newer.
func (s *Service) CatchUpWith(body []byte) error {
	l, _, err := parse(body)
	if err != nil || l.LogPosition == nil || int64(*l.LogPosition) <= s.position.Load() {
		return err
	}
	return s.Mirror(body)
}

// Mirror takes over and saves the offsets of a slave's master, given as the response body of
// GET_ALL_DELAY_OFFSET. The log must be durable up to where the master's ended at the time. The
// service must not be started yet; when it is, it finds the later deliveries in the log.
func (s *Service) Mirror(body []byte) error {
	l, extra, err := parse(body)
	if err != nil {
		return err
	}
	if l.LogPosition == nil {
		l.LogPosition = new(message.PhyOffset(0)) // Apache RocketMQ's copies can be anywhere
	}

	s.persistMu.Lock()
	defer s.persistMu.Unlock()

	// The master's position moves with every message of any topic, which is no reason to write the
	// file each time. An older position is safe, and only makes the scan longer.
	saved := s.position.Load()
	ahead := int64(*l.LogPosition) - saved
	positionServes := saved >= 0 && ahead >= 0 && ahead < ScanDistanceMax
	if maps.Equal(l.OffsetTable, s.snapshot().layout.OffsetTable) && positionServes {
		return nil
	}

	s.adopt(l)
	shot := &snapshot{layout: l, extra: extra, generation: s.changes.Add(1)}
	return s.file.Save(shot.generation, func() ([]byte, uint64) { return shot.encode(true), shot.generation })
}
