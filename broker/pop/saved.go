package pop

import (
	"errors"

	"peregrine/internal/message"
	"peregrine/store"
)

// RecoverToRead is Recover for a store from a backup that is only read. It appends nothing and sets
// no alarm, so the deliveries stay as they were at the end of the log.
func (s *Service) RecoverToRead() error {
	if err := s.follower.CatchUp(); err != nil {
		return err
	}
	t, _ := s.replay.finish()
	s.each(func(sub *subscription) { sub.resume(t, s.o.Store.Now(), false) })
	return nil
}

// Continuation returns the offset from which a group must read a queue again, if it also gets the
// messages of EachUnacknowledged. The committed offset can be far lower, because one message that
// keeps failing holds it back. ok is false if the group does not pop the queue.
func (s *Service) Continuation(group, topic string, id message.QueueID) (_ message.QueueOffset, ok bool) {
	sub, q := s.lockQueue(group, topic, id)
	if sub == nil {
		return 0, false
	}
	defer sub.mu.Unlock()
	if q == nil {
		return 0, false
	}
	// The messages of an ordered pop must come again in their place.
	for d := range q.each {
		if d.is(flagOrdered) {
			return d.offset, true
		}
	}
	return q.next, true
}

// EachUnacknowledged visits the messages that a group has popped from a topic or from its retry
// topics and has not acknowledged, except for those of ordered pops.
func (s *Service) EachUnacknowledged(group, topic string, visit func(*message.View) error) error {
	sub := s.lock(subKey{group, topic}, false)
	if sub == nil {
		return nil
	}
	defer sub.mu.Unlock()
	var reader store.MessageReader
	var v message.View
	for q := range sub.eachQueue {
		for d := range q.each {
			if d.is(flagOrdered) {
				continue
			}
			_, err := sub.readAgain(&reader, d, &v)
			if err == nil {
				err = visit(&v)
			}
			if err != nil && !errors.Is(err, store.ErrNoRecord) && !errors.Is(err, store.ErrOutOfRange) {
				return err
			}
		}
	}
	return nil
}
