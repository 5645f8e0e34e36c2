package light

import (
	"cmp"

	"peregrine/internal/message"
	"peregrine/store/kv"
)

// trimmer is the progress of deleting expired units. There can be millions of queues, so a pass
// over them takes many steps.
type trimmer struct {
	done message.PhyOffset // no unit points below it
	goal message.PhyOffset // of the pass in progress
	from string            // the queue at which that pass continues, or "" if there is none
}

// selectHeads examines up to headsPerStep queues, starting at from. It returns those for which
// selected is true, and the name at which to continue, or "" at the end.
func (s *Service) selectHeads(from string, selected func(head) bool) (heads map[string]head, next string, err error) {
	heads = map[string]head{}
	n := 0
	err = eachHead(s.db, from, func(name []byte, h head) bool {
		n++
		if n > headsPerStep {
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
	if s.trimmer.from == "" {
		// The goal stays fixed for a whole pass, so that it holds for every queue when the pass
		// ends.
		s.trimmer.goal = s.o.Store.DurableMinPhy()
		if s.trimmer.goal == s.trimmer.done {
			return false, nil
		}
	}

	heads, next, err := s.selectHeads(s.trimmer.from, func(h head) bool { return !h.empty() && h.first < s.trimmer.goal })
	if err == nil && (len(heads) > 0 || next == "") {
		err = s.write(s.position, func(b kv.Batch) error {
			for name, h := range heads {
				_, rest, err := split(s.db, name, h, s.trimmer.goal)
				if err != nil {
					return err
				}
				deleteUnits(b, name, h.min, rest.min)

				// The head stays even without units, so that the queue's offsets continue.
				rest.put(b, name)
				heads[name] = rest
			}
			if next == "" {
				// The pass is complete. Delete the marks below the start of the log, since no
				// rollback can go that far back.
				b.DeleteRange(trailKey(0), trailKey(s.trimmer.goal))
			}
			return nil
		})
	}
	if err != nil {
		return false, err
	}

	// Memory follows only after the write has succeeded, so that a failed step can be repeated.
	s.reportTrimmed(heads)
	for name, h := range heads {
		s.publish(name, &change{head: h})
	}
	s.trimmer.from = next
	if next == "" {
		s.trimmer.done = s.trimmer.goal
	}
	return next != "", nil
}

// reportTrimmed precedes the publication of trimmed heads, after which consumers move past the gap.
func (s *Service) reportTrimmed(heads map[string]head) {
	var removed []Range
	for name, h := range heads {
		if message.IsLiteQueue(name) {
			r := Range{Name: name, First: s.current([]byte(name), nil).min, End: h.min}
			if x := s.o.Store.MovedOfLight(name); x.End > r.First {
				r.End = min(r.End, max(x.First, r.First)) // the others are still there
			}
			removed = append(removed, r)
		}
	}
	if len(removed) > 0 && s.o.LiteTrimmed != nil {
		s.o.LiteTrimmed(removed)
	}
}

// DeleteExpired deletes the queues whose messages have all expired, and returns their names, also
// with an error. They restart at offset 0. Lite topics are left alone. s may be nil.
func (s *Service) DeleteExpired() (deleted map[string]bool, err error) {
	if s == nil || !s.o.Config.EnableLmq {
		return nil, nil
	}
	deleted = map[string]bool{}
	kept := map[string]bool{}
	for q := range s.o.Store.CopiedQueues() {
		kept[q.Topic()] = true
	}

	// Each call takes follow again, so that new messages are applied in between.
	for from, first := "", true; err == nil && (first || from != ""); first = false {
		from, err = s.deleteExpiredFrom(from, kept, deleted)
	}

	// These deletions are not in the log, so only the flush makes them survive a crash.
	return deleted, cmp.Or(err, s.db.Flush())
}

func (s *Service) deleteExpiredFrom(from string, kept, deleted map[string]bool) (next string, err error) {
	s.follow.Lock()
	defer s.follow.Unlock()
	minPhy := s.o.Store.DurableMinPhy()
	heads, next, err := s.selectHeads(from, func(h head) bool { return h.empty() || h.last < minPhy })
	if err != nil || len(heads) == 0 {
		return next, err
	}
	// The queues are removed from memory inside the callback, which runs only if the database
	// accepts a write. So a refused write leaves memory unchanged too.
	err = s.write(s.position, func(b kv.Batch) error {
		for name, h := range heads {
			mayGo := !message.IsLiteQueue(name) && !kept[name] && s.o.Store.MovedOfLight(name).End == 0
			if mayGo && len(s.forget([]string{name}, (*queue).restart)) > 0 {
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
	idle := q.isIdle()
	if idle {
		q.next = 0
	}
	return idle
}

// isIdle reports whether no message is on its way. A pin is an append in progress, and next is
// ahead of max while a record is appended but not applied. The caller holds mu.
func (q *queue) isIdle() bool { return q.pins == 0 && (!q.assigning || q.next == q.max) }
