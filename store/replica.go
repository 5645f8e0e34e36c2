package store

import (
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"path/filepath"
	"slices"
	"strings"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// StartsAsSlave reports whether the log may hold records that another broker has written.
func (s *Store) StartsAsSlave() bool { return s.set.StartsAsSlave }

// InstalledSnapshot returns the history of the snapshot that Open has installed, or "".
func (s *Store) InstalledSnapshot() string { return s.installed }

// Restored reports whether this is the first start after a restore from a backup.
func (s *Store) Restored() bool { return s.restored }

// outlivingDirs have what outlives the log: the next offsets of idle queues, and compacted
// messages.
var outlivingDirs = []string{format.QueueDirName, format.KVDirName, format.KVDirName + "/light", format.CompactionLogDirName}

func missingDirs(env base.Env) []string {
	return slices.DeleteFunc(slices.Clone(outlivingDirs), func(name string) bool {
		_, err := env.FS.Stat(filepath.Join(env.Settings.Root, name))
		return !errors.Is(err, fs.ErrNotExist)
	})
}

// FoundDirs lists the directories that the log cannot always rebuild, relative to the root, and
// whether each existed before Open.
func (s *Store) FoundDirs() iter.Seq2[string, bool] {
	return func(yield func(string, bool) bool) {
		for _, name := range outlivingDirs {
			if !yield(name, !slices.Contains(s.missingDirs, name)) {
				return
			}
		}
	}
}

// Reset durably requests that the log ends at end after the next Open, and rejects appends until
// then. end is a record boundary in the log, or, if the log is empty, the start of any file. Units
// and index items of the truncated records are removed, and their queue offsets are used again.
func (s *Store) Reset(end message.PhyOffset) error {
	first, wrote := s.MinPhy(), s.Wrote()
	movable := first == wrote && end >= 0 && int64(end)%s.set.SegmentBytes == 0
	if !movable && (end < first || end > wrote) {
		return fmt.Errorf("%w: the commit log has offsets %d to %d, so it cannot be truncated at %d", ErrOutOfRange, first, wrote, end)
	}
	s.log.RejectAppends()
	return datadir.WriteReset(s.fsys, s.set.Root, end)
}

// finishReset makes the result of Reset durable, before any record takes the place of a truncated
// one. The index is usually recovered later, but could then mistake its items for that record's.
func (s *Store) finishReset() error {
	if s.dir.Layout.Reset == nil {
		return nil
	}
	if s.index != nil && s.index.Writes() {
		if _, err := s.index.Recover(func() bool { return false }); err != nil {
			return err
		}
	}
	if err := errors.Join(s.queues.Flush(0), s.dir.Checkpoint.Save(true)); err != nil {
		return err
	}
	return datadir.RemoveReset(s.fsys, s.set.Root)
}

// resumeReplica sets the role and the offsets from which a recovered store continues.
func (s *Store) resumeReplica() {
	s.log.SetReplica(s.set.StartsAsSlave)
	if s.set.ConfirmedByPeers {
		// Only confirmed records are dispatched, so the log is confirmed at least up to the end of
		// the newest record with a unit. The confirm offset in the checkpoint is not used, because
		// it may be too old or too new.
		confirmed := s.report.RedispatchFrom
		if s.Restored() {
			// All replicas are restored from the same backup, so no master can take any of it back.
			confirmed = s.report.End
		}
		for q := range s.queues.Each {
			if u, ok := q.LastUnit(); ok {
				confirmed = max(confirmed, u.Phy+message.PhyOffset(u.Size))
			}
		}
		s.log.ResumeConfirmed(min(confirmed, s.report.End))
	}
	if s.set.StartsAsSlave {
		// A slave dispatches again from the checkpoint. If the master has deleted a topic and
		// created it again, the new topic's first records have offsets that the old queues already
		// cover. Recovery takes such records for dispatched, and only dispatch notices that their
		// queue has begun again.
		s.report.RedispatchFrom = min(s.report.RedispatchFrom, max(s.dir.Layout.Checkpoint.LogicsPhysicalOffset, s.report.From))
	}
}

// DeletedTopics returns the log offset at which each topic was last deleted, as far as that still
// matters. It includes the entries of a takeover; see datadir.IsTakeoverEntry.
func (s *Store) DeletedTopics() map[string]message.PhyOffset { return s.dir.Tombstones.Offsets() }

// DeletedSince reports whether truncating the log at an offset may cut off a topic's deletion.
func (s *Store) DeletedSince(offset message.PhyOffset) bool {
	// Ignore the entries of a takeover from Apache RocketMQ. A takeover has removed no queue, so
	// recovery can simply lower its entries to the new end of the log.
	return s.dir.Tombstones.Has(func(name string, t datadir.Tombstone) bool { return t.At >= offset && !datadir.IsTakeoverEntry(name) })
}

// PlaceholderSize is the size in the last unit of a queue that has never had a record in this log.
const PlaceholderSize = consumequeue.PlaceholderSize

// ContinueQueue makes a queue that has no record in this log continue at next, after the messages
// that another log or the tier has. Of several calls, the highest offset wins. It returns nil if
// the queue needs no such offset. The log must be dispatched as far as when next was read. The
// result is not durable until FlushQueues.
func (s *Store) ContinueQueue(topic string, id message.QueueID, next message.QueueOffset) (*Queue, error) {
	// A deletion between the check below and ContinueAt would leave a queue of a deleted topic.
	defer s.HoldDeletions()()

	// There is nothing to continue in two cases. A log that begins at 0 has all records of the
	// queue. And if the topic was deleted within this log, its queues start at 0 again.
	first := s.MinPhy()
	if next == 0 || first == 0 || s.TopicDeletedAfter(topic, first-1) {
		return nil, nil
	}
	q := s.Queue(topic, id)
	if q.Next() >= next {
		return nil, nil
	}

	// A queue that was continued before may be continued again. The tier and a snapshot can both
	// know its next offset, and whichever comes first may be outdated. Only a queue with a real
	// record is left alone, because a record brings its own offset.
	last, ok := q.LastUnit()
	isPlaceholder := ok && last.Size == PlaceholderSize && q.Next() == q.Max()
	if q.Next() > 0 && !isPlaceholder {
		return nil, nil
	}
	return q, q.ContinueAt(next, first)
}

// DeleteQueue deletes such a queue after the master has. It leaves no tombstone.
func (s *Store) DeleteQueue(q *Queue) error {
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	if q.Gone() {
		return nil
	}
	if _, err := s.queues.Seal([]*Queue{q}); err != nil {
		return fmt.Errorf("store: delete queue: %w", err)
	}
	return s.removeQueues([]*Queue{q}, noTombstone)
}

// DeleteTopicBefore applies a topic deletion that the master has made at or after log offset at.
// Queues with later records stay, because those may belong to a new topic of the same name.
func (s *Store) DeleteTopicBefore(topic string, at message.PhyOffset) error {
	if !format.TopicCanBeStored(topic) || strings.ContainsAny(topic, "\n") {
		return nil
	}
	s.deleteMu.Lock()
	defer s.deleteMu.Unlock()
	queues := slices.DeleteFunc(s.queues.OfTopic(topic), func(q *Queue) bool {
		u, ok := q.LastUnit()
		return !ok || u.Phy >= at
	})
	if len(queues) == 0 && !s.needsTombstoneWithoutQueues() {
		return nil
	}
	mark, err := s.queues.Seal(queues)
	if err == nil {
		_, err = s.log.Sync(at)
	}
	if err == nil && at > s.dir.Tombstones.StartOffset(topic) {
		err = s.addTombstone(topic, datadir.Tombstone{At: at, Time: mark.Time})
	}
	if err != nil {
		return fmt.Errorf("store: delete topic: %w", err)
	}
	return s.removeQueues(queues, noTombstone)
}
