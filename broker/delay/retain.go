package delay

import (
	"math"

	"peregrine/internal/message"
	"peregrine/store"
)

// noOffset is beyond every log offset, so it makes retention keep nothing.
const noOffset = math.MaxInt64

// backlogs lists the undelivered messages, also those of levels beyond the table.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	for _, q := range s.opts.Store.QueuesOf(message.ScheduleTopic) {
		if !yield(store.Backlog{Kind: store.BacklogDelayed, Queue: q, From: s.nextOf(q.ID())}) {
			return
		}
	}
}

func (s *Service) nextOf(id message.QueueID) message.QueueOffset {
	if id >= 0 && int(id) < len(s.levels) {
		return message.QueueOffset(s.levels[id].published.Load())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.unknown[int(id)+1]
}

// retainUncounted keeps the log that a crash scan would read. A source can outlive its copy in the
// tier, and would then be delivered again.
func (s *Service) retainUncounted() message.PhyOffset {
	from := s.uncountedFrom.Load()
	if from != noOffset {
		s.saveNow.Notify()
	}
	return message.PhyOffset(from)
}

// releaseCounted lets retention pass the copies that a saved snapshot counts.
func (s *Service) releaseCounted(shot *snapshot) {
	// With all levels locked, no delivery is between its append and the change of its offset.
	for _, l := range s.levels {
		l.mu.Lock()
		defer l.mu.Unlock()
	}
	if s.changes.Load() == shot.generation {
		s.uncountedFrom.Store(noOffset)
	} else {
		s.uncountedFrom.Store(int64(shot.wrote))
	}
}
