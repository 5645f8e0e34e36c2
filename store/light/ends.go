package light

import (
	"maps"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/kv"
)

// The log gives a replica the light queues that still have messages. Of the others it needs only
// the next offsets, which a snapshot brings.

// EachEnd calls visit with the next offset of every queue, and returns its first error. It holds no
// lock meanwhile. s may be nil.
func (s *Service) EachEnd(visit func(name string, next message.QueueOffset) error) error {
	if !s.Active() {
		return nil
	}
	if err := s.CatchUp(); err != nil {
		return err
	}
	for from, more := "", true; more; more = from != "" {
		heads, next, err := s.selectHeads(from, func(head) bool { return true })
		if err != nil {
			return err
		}
		for name, h := range heads {
			if err := visit(name, h.max); err != nil {
				return err
			}
		}
		from = next
	}
	return nil
}

// Continue makes those of the queues that have had no message here begin at the given offsets. It
// is for a slave or a lost database, and not durable until Flush. s may be nil.
func (s *Service) Continue(next map[string]message.QueueOffset) error {
	// A log that begins at 0 has the whole history.
	if s == nil || s.o.Store.MinPhy() == 0 {
		return nil
	}
	// The parents are still unknown, because the tables of the snapshot are installed later.
	if slices.ContainsFunc(slices.Collect(maps.Keys(next)), message.IsLiteQueue[string]) {
		if err := s.Activate(0); err != nil {
			return err
		}
	}
	if !s.Active() {
		return nil
	}
	if err := s.CatchUp(); err != nil {
		return err
	}
	s.follow.Lock()
	defer s.follow.Unlock()
	changes := map[string]*change{}
	for name, offset := range next {
		if s.current([]byte(name), nil).max == 0 {
			changes[name] = &change{head: head{min: offset, max: offset}}
		}
	}
	if err := s.write(s.position, func(b kv.Batch) error { put(b, changes); return nil }); err != nil {
		return err
	}

	// A virtual queue, the store.Queue through which consumers read a light queue, cannot jump to a
	// later offset. So delete the virtual queue; its readers then get a new virtual queue that
	// starts at the new head.
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, c := range changes {
		s.queues.setHead(idOf(name), c.head)
		if virtual := s.virtuals.Delete(name); virtual != nil {
			virtual.DeleteVirtual()
		}
	}
	return nil
}

// Flush makes the queues durable as they are now. s may be nil.
func (s *Service) Flush() error {
	if !s.Active() {
		return nil
	}
	// Flush the database directly. Service.flush skips the flush if it takes the database for
	// clean, and it can overlook a write that has not moved the position, such as that of Continue.
	return s.db.Flush()
}
