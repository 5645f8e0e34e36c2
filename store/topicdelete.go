package store

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/store/format"
)

// DeleteTopic deletes the queues of a topic with their files. Messages of the topic that are in the log already, dispatched
// or not, are in no queue any more, also after a start; those appended later count from offset 0. An append to a queue that
// was handed out before is refused with ErrQueueGone. A topic without queues is fine. After an error the topic takes
// no messages until the call was made again and succeeded.
func (s *Store) DeleteTopic(topic string) error {
	if !format.TopicCanBeStored(topic) || strings.ContainsAny(topic, "\n") {
		return nil // nothing can be stored in it
	}
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	queues := s.queues.OfTopic(topic)
	if len(queues) == 0 {
		return nil
	}
	mark, err := s.queues.Seal(queues)
	if err == nil {
		// Else a power cut could leave a log that ends before the mark, and whoever opens it next might append there.
		_, err = s.log.Sync(mark.At)
	}
	if err != nil {
		return fmt.Errorf("store: delete a topic: %w", err)
	}
	if err := s.dir.Tombstones.Add(topic, mark, s.MinPhy()); err != nil {
		return err // the queues still take the units of what was appended: the next start may find the topic as it was
	}
	return s.removeQueues(queues)
}

// CleanExpiredQueues is what an administrator asks for with code 306: queues of which every message has left the log are
// deleted with their files, and begin at offset 0 again (DefaultMessageStore.cleanExpiredConsumerQueue, 5.5.0). Queues that
// never had a message, that have one which is not dispatched yet, or whose topic keep wants to have, stay.
func (s *Store) CleanExpiredQueues(keep func(topic string) bool) (deleted int, err error) {
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	var expired []*Queue
	s.queues.Each(func(q *Queue) bool {
		if q.Max() > 0 && q.Min() == q.Max() && q.Next() == q.Max() && !keep(q.Topic()) {
			expired = append(expired, q)
		}
		return true
	})
	expired, err = s.queues.SealEmpty(expired)
	if err == nil && len(expired) > 0 {
		_, err = s.log.Sync(s.Wrote())
	}
	if err != nil {
		return 0, fmt.Errorf("store: delete expired queues: %w", err)
	}
	return len(expired), s.removeQueues(expired)
}

// Topics returns the topics that have a queue, sorted.
func (s *Store) Topics() []string {
	names := map[string]bool{}
	s.queues.Each(func(q *Queue) bool { names[q.Topic()] = true; return true })
	return slices.Sorted(maps.Keys(names))
}

// removeQueues deletes sealed queues and updates the state file. Otherwise recovery would miss them after a crash and scan the whole log.
func (s *Store) removeQueues(queues []*Queue) error {
	return s.queues.Delete(queues, func() { s.saveState(true) })
}
