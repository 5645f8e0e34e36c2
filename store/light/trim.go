package light

import (
	"cmp"

	"peregrine/store/kv"
)

// selectHeads examines up to headsPerStep queues, starting at from. It returns those for which
// selected is true, and the name at which to continue, or "" at the end.
func (s *Service) selectHeads(from string, selected func(head) bool) (heads map[string]head, next string, err error) {
	heads = map[string]head{}
	n := 0
	err = eachHead(s.db, from, func(name []byte, h head) bool {
		if n++; n > headsPerStep {
			next = string(name)
		} else if selected(h) {
			heads[string(name)] = h
		}
		return next == ""
	})
	return heads, next, err
}

// trim deletes some of the units whose records have expired, and reports whether there may be more.
// The caller holds follow.
func (s *Service) trim() (more bool, err error) {
	if s.trimFrom == "" {
		s.trimming = s.o.Store.MinPhy()
		if s.trimming == s.trimmed {
			return false, nil
		}
	}
	heads, next, err := s.selectHeads(s.trimFrom, func(h head) bool { return !h.empty() && h.first < s.trimming })
	if err == nil && (len(heads) > 0 || next == "") {
		err = s.write(s.position, func(b kv.Batch) error {
			for name, h := range heads {
				_, rest, err := split(s.db, name, h, s.trimming)
				if err != nil {
					return err
				}
				deleteUnits(b, name, h.min, rest.min)
				rest.put(b, name)
				heads[name] = rest
			}
			if next == "" {
				b.DeleteRange(trailKey(0), trailKey(s.trimming))
			}
			return nil
		})
	}
	if err != nil {
		return false, err
	}
	for name, h := range heads {
		s.publish(name, &change{head: h})
	}
	s.trimFrom = next
	if next == "" {
		s.trimmed = s.trimming
	}
	return next != "", nil
}

// DeleteExpired deletes the queues whose messages have all expired, and returns their names, also
// with an error. They restart at offset 0. s may be nil.
func (s *Service) DeleteExpired() (deleted map[string]bool, err error) {
	if s == nil {
		return nil, nil
	}
	deleted = map[string]bool{}
	for from, first := "", true; err == nil && (first || from != ""); first = false {
		from, err = s.deleteExpiredFrom(from, deleted)
	}
	return deleted, cmp.Or(err, s.db.Flush())
}

func (s *Service) deleteExpiredFrom(from string, deleted map[string]bool) (next string, err error) {
	s.follow.Lock()
	defer s.follow.Unlock()
	minPhy := s.o.Store.MinPhy()
	heads, next, err := s.selectHeads(from, func(h head) bool { return h.empty() || h.last < minPhy })
	if err != nil || len(heads) == 0 {
		return next, err
	}
	// The batch is filled only if the database accepts it, so memory cannot get ahead of that.
	err = s.write(s.position, func(b kv.Batch) error {
		for name, h := range heads {
			if len(s.forget([]string{name}, (*queue).restart)) > 0 {
				deleteUnits(b, name, h.min, h.max)
				head{}.put(b, name)
				deleted[name] = true
			}
		}
		return nil
	})
	return next, err
}

// restart makes the next append get offset 0, unless a message is on its way. The caller holds mu.
func (q *queue) restart() bool {
	idle := q.pins == 0 && (!q.assigning || q.next == q.max)
	if idle {
		q.next = 0
	}
	return idle
}
