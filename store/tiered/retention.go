package tiered

import (
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/store"
)

// advance expires the blocks of a queue before its oldest block that is wanted. It runs on the
// goroutine that calls apply.
func (s *Service) advance(k queueKey, old *queueState, wanted func(*entry) bool) error {
	r := s.reader(old.Keep)
	defer r.Close()
	e, err := r.find(old.head(), wanted)
	if err != nil || (e != nil && e.number == old.Keep) {
		return err
	}

	qs := *old
	if e == nil {
		// Everything has expired. The state stays, because End is where the queue continues.
		qs.First = qs.End
		qs.Keep = 0
		qs.Expired = qs.Bytes
		qs.Spans = nil
	} else {
		qs.First = e.First
		qs.Keep = e.number
		qs.Expired = e.before
		qs.Until = e.latest
		qs.Spans = slices.DeleteFunc(slices.Clone(qs.Spans), func(p span) bool { return p.To <= e.object.From })
		qs.Spans[0].From = e.object.From
	}
	s.change(func() {
		// The search ran without mu, and a queue that was deleted meanwhile must not come back.
		if s.st.Queues[k.topic][k.id] == old {
			s.setQueue(k, &qs)
		}
	})
	return nil
}

// expireUpTo notes that the master's messages before end have expired, for a queue that has no
// unexpired block. The rounds with the last of those messages may have been deleted, while an older
// round stays for the sake of another topic. A manifest that was rebuilt from the remaining rounds
// would then let the queue continue at too low an offset.
func (s *Service) expireUpTo(k queueKey, born int64, end message.QueueOffset) {
	s.change(func() {
		old := s.st.Queues[k.topic][k.id]
		isSameQueue := old != nil && old.Born == born
		if !isSameQueue || old.Keep > 0 || old.End >= end {
			return
		}
		qs := *old
		qs.First = end
		qs.End = end
		s.setQueue(k, &qs)
	})
}

// reserveTime returns how long the tier keeps the messages of a topic.
func (s *Service) reserveTime(topic string) time.Duration {
	return s.Store.ReserveTime(topic, time.Duration(s.Config.TierReservedTime)*time.Hour)
}

// LongerReserveHours returns the longest reserve time with which a queue of a topic was last
// uploaded, or 0 unless that exceeds the default. A topic whose attributes are lost needs it, or
// the default would expire its messages.
func (s *Service) LongerReserveHours(topic string) (hours int64) {
	if s == nil {
		return 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, qs := range s.st.Queues[topic] {
		if n := len(qs.Spans); n > 0 && qs.Spans[n-1].Hours > s.Config.TierReservedTime {
			hours = max(hours, qs.Spans[n-1].Hours)
		}
	}
	return hours
}

// expire drops the blocks whose messages are all older than their topic's reserve time, up to the
// first that has a pending message.
func (s *Service) expire() error {
	var trims []store.Trim
	defer func() { s.Store.ReportTrims(trims) }()
	now := s.Now()
	var backlogs map[*store.Queue]message.QueueOffset // listed on first use
	for k, qs := range s.queues() {
		oldest := now - message.Millis(s.reserveTime(k.topic).Milliseconds())

		// Until shows without a read of the manifest that the first block is still wanted.
		if qs.Keep == 0 || qs.Until >= oldest {
			continue
		}
		q := s.Store.LookupQueue([]byte(k.topic), k.id)
		var from message.QueueOffset
		if q != nil {
			from = q.First()
		}

		if backlogs == nil {
			var err error
			if backlogs, err = s.Store.BacklogStarts(); err != nil {
				return err
			}
		}

		// Pending messages, such as delayed messages that are not due yet, normally hold expiry
		// back. They do not if the topic has its own reserve.time, which is a promise that older
		// messages are no longer served.
		pending, ok := backlogs[q]
		if !ok || s.Store.ReserveTime(k.topic, 0) > 0 {
			pending = noOffset
		}

		// The search needs a time that never falls from one block to the next. e.latest is the
		// highest store time so far, so it qualifies even if the clock was set back.
		if err := s.advance(k, qs, func(e *entry) bool { return e.latest >= oldest || e.End > pending }); err != nil {
			return err
		}

		// Messages that are still in the log stay readable, and are then not reported as lost.
		if q != nil && q.First() > from {
			trims = append(trims, store.Trim{Queue: q, From: from, To: q.First()})
		}
	}
	return nil
}

// trimManifest saves the state, and deletes the files of the local manifest that list only expired
// blocks.
func (s *Service) trimManifest() error {
	s.mu.Lock()
	floor := s.st.Entries
	for _, qs := range s.st.eachQueue {
		if qs.Keep > 0 {
			floor = min(floor, qs.Keep)
		}
	}
	old := s.st.Floor
	s.st.Floor = floor
	s.dirty = s.dirty || floor != old
	s.mu.Unlock()

	// Save the new floor before deleting files, so that the state on disk never needs a deleted
	// file.
	if err := s.save(); err != nil {
		return err
	}
	// Delete only below the previous floor, because a reader may still be using the state from
	// before this call.
	return s.manifest.deleteBelow(old)
}
