package store

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// TombstonesMax bounds the deleted topics that still have records in the log.
const TombstonesMax = datadir.TombstonesMax

// DeletedQueue returns a queue that is empty and gone, for a request whose topic has been deleted
// since it was looked up. Store.Queue would create one that nothing removes.
func DeletedQueue() *Queue { return consumequeue.Deleted }

// DeleteTopic deletes a topic's queues and their files. Its records stay in the log but never enter
// a queue again, even after a restart; a new topic of the same name starts at offset 0. Appends to
// an old Queue fail with ErrQueueGone. Deleting an unknown topic succeeds. After an error the topic
// rejects appends until a retry succeeds.
func (s *Store) DeleteTopic(topic string) error {
	if !format.TopicCanBeStored(topic) || strings.ContainsAny(topic, "\n") {
		// No record can have such a topic name, so there is nothing to delete.
		return nil
	}
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	// Wait for an append in progress. It may be storing the broker's first delayed message, and
	// then even a topic without queues needs a tombstone.
	s.log.AwaitAppend()
	queues := s.queues.OfTopic(topic)
	if len(queues) == 0 && !s.needsTombstoneWithoutQueues() {
		return nil
	}
	mark, err := s.queues.Seal(queues)
	if err == nil {
		// Make the log durable up to the tombstone. Otherwise a power loss could leave the log
		// ending before the tombstone, which would then hide the records of a new topic of this
		// name.
		_, err = s.log.Sync(mark.At)
	}
	if err != nil {
		return fmt.Errorf("store: delete topic: %w", err)
	}
	if err := s.addTombstone(topic, mark); err != nil {
		// Do not remove the queues. Without a saved tombstone the topic may exist again after a
		// restart, so its queues must go on accepting the units of records that are not dispatched
		// yet.
		return err
	}
	return s.removeQueues(queues, mark.At)
}

// FinishTakeover declares that all topics which have no queue and are not in listed were deleted
// before the takeover from Apache RocketMQ. It does nothing unless a takeover is unfinished.
func (s *Store) FinishTakeover(listed []string) error {
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	hasMessages := map[string]bool{}
	for _, topic := range listed {
		hasMessages[topic] = false
	}
	for q := range s.Queues {
		hasMessages[q.Topic()] = hasMessages[q.Topic()] || q.Next() > 0
	}
	return s.dir.Tombstones.FinishTakeover(hasMessages)
}

// addTombstone adds a tombstone and drops those that are obsolete. The topics of delayed and half
// messages in a tier are not known, so while it has any, all tombstones are kept until the list is
// full.
func (s *Store) addTombstone(topic string, mark datadir.Tombstone) error {
	none := func(string, datadir.Tombstone) bool { return false }
	obsolete := s.obsoleteTombstones()
	if s.defersInTier() {
		if err := s.dir.Tombstones.Add(topic, mark, none); !errors.Is(err, ErrTooManyDeleted) {
			return err
		}
		if s.mayBePendingInTier() {
			obsolete = none
		}
	}
	return s.dir.Tombstones.Add(topic, mark, obsolete)
}

// obsoleteTombstones returns a test for the tombstones whose records have expired. Timers outlive
// their records, and keep the tombstones of their topics. The messages in a tier outlive their
// records too, and only a tombstone tells the tier to drop those.
func (s *Store) obsoleteTombstones() func(string, datadir.Tombstone) bool {
	// Read the start of the log before asking the services. Every timer whose record is before that
	// offset is then already known to its service, and keeps its tombstone.
	passed := min(s.DurableMinPhy(), s.tombstonesKnown())
	awaited := s.awaited.all()
	// The moved files do not tell the topics of delayed and half messages, nor those of the records
	// of light queues.
	hasUnknownTopics := s.moved.HasLightQueues() ||
		slices.ContainsFunc(s.deferringQueues(), func(q *Queue) bool { return q.Moved().End > 0 })
	return func(topic string, old datadir.Tombstone) bool {
		if datadir.IsTakeoverEntry(topic) {
			// The entries of a takeover must all be dropped at the same time, so no service is
			// asked about them. If only some were left, a topic that exists could count as deleted.
			return old.At <= passed && old.At <= s.moved.Start()
		}
		mayBeMoved := old.At > s.moved.Start() && (hasUnknownTopics || s.moved.HasTopic(topic))
		return old.At <= passed && !mayBeMoved && !slices.ContainsFunc(awaited, func(has func(string) bool) bool { return has(topic) })
	}
}

// dropObsoleteTombstones is for a broker on which no further topic is deleted.
func (s *Store) dropObsoleteTombstones() error {
	// Check without deleteMu first. Deliveries of delayed and half messages wait for that lock, so
	// it is taken only when there is something to drop.
	if !s.dir.Tombstones.Has(s.obsoleteTombstones()) || s.defersInTier() {
		return nil
	}
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	obsolete := s.obsoleteTombstones()
	if s.defersInTier() {
		return nil
	}
	return s.dir.Tombstones.Drop(obsolete)
}

// RetainTombstones adds a function that reports whether a service has pending messages for a topic
// outside the log. They would reach a new topic of that name if its tombstone were dropped. The
// function must not block.
func (s *Store) RetainTombstones(hasPending func(topic string) bool) { s.awaited.add(hasPending) }

// mayBePendingInTier reports whether a delayed or half message may be waiting only in the tier.
func (s *Store) mayBePendingInTier() bool {
	for _, b := range s.listBacklogs() {
		q := b.Queue
		if b.Kind == BacklogPopped {
			continue
		}
		inLog, err := q.Search(q.Min(), q.Max(), s.MinPhy())
		if err != nil || max(b.From, q.First()) < inLog {
			return true
		}
	}
	return false
}

// needsTombstoneWithoutQueues reports whether a topic that has no queue may still have messages.
func (s *Store) needsTombstoneWithoutQueues() bool { return s.tierOff.Load() || s.hasDeferredRecords() }

// defersInTier reports whether a delayed or half message may be older than the log.
func (s *Store) defersInTier() bool {
	return slices.ContainsFunc(s.deferringQueues(), func(q *Queue) bool {
		if q.Tier() == nil {
			return false
		}
		inLog, err := q.Search(q.Min(), q.Max(), s.MinPhy())
		return err != nil || q.First() < inLog
	})
}

func (s *Store) deferringQueues() []*Queue {
	return append(s.queues.OfTopic(message.ScheduleTopic), s.queues.OfTopic(halfTopic)...)
}

func (s *Store) hasHadTimers() bool {
	q := s.LookupQueue([]byte(message.TimerTopic), 0)
	return q != nil && q.Next() > 0
}

// hasDeferredRecords reports whether there may be delayed, timer or half messages. They may be
// addressed to a topic that has no queue yet, which then needs a tombstone too.
func (s *Store) hasDeferredRecords() bool {
	return s.hasHadTimers() || slices.ContainsFunc(s.deferringQueues(), func(q *Queue) bool { return q.Next() > q.First() })
}

const halfTopic = message.HalfTopic

// TopicDeletedAfter reports whether topic was deleted after the record at phy was stored. Such a
// delayed or half message must not be delivered to a new topic of the same name.
func (s *Store) TopicDeletedAfter(topic string, phy message.PhyOffset) bool {
	return phy < s.dir.Tombstones.StartOffset(topic)
}

// TopicDeletionTime returns when a topic was last deleted, or 0 if it has no tombstone.
func (s *Store) TopicDeletionTime(topic string) message.Millis { return s.dir.Tombstones.Time(topic) }

// HoldDeletions postpones topic deletions until release is called, so that a result of
// TopicDeletedAfter stays valid during an append. It waits for a running deletion.
func (s *Store) HoldDeletions() (release func()) {
	s.deleteMu.RLock()
	return s.deleteMu.RUnlock
}

// TryHoldDeletions is HoldDeletions for an event loop. It fails instead of waiting.
func (s *Store) TryHoldDeletions() (release func(), ok bool) {
	if !s.deleteMu.TryRLock() {
		return nil, false
	}
	return s.deleteMu.RUnlock, true
}

// CopiedQueues returns the queues that have a pending message which was copied out of an expired
// file. They can look empty, but their deletion would end that delivery.
func (s *Store) CopiedQueues() map[*Queue]bool {
	copied := map[*Queue]bool{}
	for _, b := range s.listBacklogs() {
		if b.Origin != nil {
			copied[b.Origin] = true
		}
	}
	return copied
}

// CleanExpiredQueues deletes the queues whose messages have all expired; they restart at offset 0
// (request code 306, DefaultMessageStore.cleanExpiredConsumerQueue, 5.5.0). It skips queues that
// never had a message or have undispatched ones, and topics for which keep returns true. If one of
// the others is protected, it deletes nothing and returns an error that matches ErrProtected.
func (s *Store) CleanExpiredQueues(keep func(topic string) bool) (deleted []*Queue, err error) {
	copied := s.CopiedQueues()
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	var expired []*Queue
	for q := range s.queues.Each {
		isExpired := q.Max() > 0 && q.First() == q.Max() && q.Next() == q.Max()
		if isExpired && !copied[q] && !keep(q.Topic()) {
			expired = append(expired, q)
		}
	}
	topics := map[string]bool{}
	for _, q := range expired {
		topics[q.Topic()] = true
	}
	if err := s.CheckUnprotected(slices.Sorted(maps.Keys(topics))...); err != nil {
		return nil, err
	}

	expired, err = s.queues.SealEmpty(expired)
	if err == nil && len(expired) > 0 {
		_, err = s.log.Sync(s.Wrote())
	}
	if err != nil {
		return nil, fmt.Errorf("store: delete expired queues: %w", err)
	}
	return expired, s.removeQueues(expired, noTombstone)
}

// ErrProtected is matched by the error of a command that Protect has prevented.
var ErrProtected = errors.New("nothing was deleted")

// Protect adds a function that returns the reason, with a remedy, if a feature that is switched off
// may have messages of a topic. Its queues then only look expired or unused, and must keep their
// offsets. DeleteTopic does not ask, because its tombstone tells every feature of the deletion.
func (s *Store) Protect(reason func(topic string) error) { s.protect.add(reason) }

// CheckUnprotected returns an error that matches ErrProtected if one of the topics is protected.
func (s *Store) CheckUnprotected(topics ...string) error {
	for _, reason := range s.protect.all() {
		for _, topic := range topics {
			if err := reason(topic); err != nil {
				return fmt.Errorf("%w because of topic %.127q: %w", ErrProtected, topic, err)
			}
		}
	}
	return nil
}

// Topics returns the topics that have a queue, sorted.
func (s *Store) Topics() []string {
	names := map[string]bool{}
	s.queues.Each(func(q *Queue) bool { names[q.Topic()] = true; return true })
	return slices.Sorted(maps.Keys(names))
}

// OnDelete adds a function that durably removes what was derived from queues that are being
// deleted. It runs after their tombstone is saved and before they can have successors. Its error
// fails the deletion.
func (s *Store) OnDelete(remove func([]*Queue) error) { s.onDelete.add(remove) }

const noTombstone message.PhyOffset = -1

// removeQueues deletes sealed queues. tombstone is the offset of their topic's tombstone.
func (s *Store) removeQueues(queues []*Queue, tombstone message.PhyOffset) error {
	for _, remove := range s.onDelete.all() {
		if err := remove(queues); err != nil {
			return err
		}
	}
	return s.queues.Delete(queues, func() { s.saveStateAfterDeletion(tombstone) })
}
