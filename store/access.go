package store

import (
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
)

// Recovery returns what Open found and did.
func (s *Store) Recovery() RecoveryReport { return s.report }

// CommitLog returns the log, which implements flush.Log.
func (s *Store) CommitLog() *CommitLog { return s.log }

// Index returns the index, nil when it is switched off.
func (s *Store) Index() *Index { return s.index }

// SegmentBytes is the length of the log's files: the file of position p ends at (p/SegmentBytes+1)*SegmentBytes.
func (s *Store) SegmentBytes() int64 { return s.set.SegmentBytes }

// Append is CommitLog.Append.
// hot: see there
func (s *Store) Append(batch []Message) message.PhyOffset { return s.log.Append(batch) }

// Refusal returns why appends are refused now (ErrDiskFull, ErrSyncFailed, ErrShutdown), nil when they are not.
func (s *Store) Refusal() error { return s.log.AppendError() }

// RefuseAppends refuses all further appends with ErrShutdown. Reading goes on.
func (s *Store) RefuseAppends() { s.log.RejectAppends() }

// Wrote, Flushed, Confirmed and MinPhy are the log's positions, see CommitLog.
func (s *Store) Wrote() message.PhyOffset { return s.log.Wrote() }

func (s *Store) Flushed() message.PhyOffset { return s.log.Flushed() }

func (s *Store) Confirmed() message.PhyOffset { return s.log.Confirmed() }

func (s *Store) MinPhy() message.PhyOffset { return s.log.MinPhy() }

// Slice, ReadAt and IsHot read the log, see CommitLog.
func (s *Store) Slice(phy message.PhyOffset, n int) []byte { return s.log.Slice(phy, n) }

func (s *Store) ReadAt(b []byte, phy message.PhyOffset) (int, error) { return s.log.ReadAt(b, phy) }

func (s *Store) IsHot(phy message.PhyOffset) bool { return s.log.IsHot(phy) }

// LookupQueue returns a queue, nil if it was never seen. Any goroutine.
// hot: 0 allocs, no locks
func (s *Store) LookupQueue(topic []byte, id message.QueueID) *Queue {
	return s.queues.Lookup(topic, id)
}

// Queue returns a queue and makes it, in memory, if it was never seen. Any goroutine.
func (s *Store) Queue(topic string, id message.QueueID) *Queue {
	return s.queues.Queue(topic, id)
}

// Queues calls yield with every queue until it returns false, in no order. Queues made meanwhile may be missed.
func (s *Store) Queues(yield func(*Queue) bool) { s.queues.Each(yield) }

// LastStoreTime returns the store time of the newest record, or 0. It never decreases.
//
// hot: 0 allocs, no locks
func (s *Store) LastStoreTime() message.Millis { return s.log.LastStoreTime() }

// OldestStoreTime returns the store time of the first record, or -1. It may wait for the disk.
func (s *Store) OldestStoreTime() message.Millis { return s.log.OldestStoreTime() }

// ReadRecord reads and validates the record at phy; see CommitLog.ReadRecord.
func (s *Store) ReadRecord(dst []byte, phy message.PhyOffset, v *message.View) ([]byte, error) {
	return s.log.ReadRecord(dst, phy, v)
}

// Health returns why messages cannot be stored durably, or nil; see CommitLog.Health.
func (s *Store) Health() error { return s.log.Health() }

// Fail rejects all further appends with ErrSyncFailed, wrapping err.
func (s *Store) Fail(err error) { s.log.Fail(err) }

// SetDispatchError rejects appends until it is called with nil.
func (s *Store) SetDispatchError(err error) { s.log.SetDispatchError(err) }

// Warm returns the statistics of the prewriter.
func (s *Store) Warm() WarmStats { return s.log.Warm() }

// AddStageTimes adds the latencies of append lock contention and of prefaulting to the histograms.
func (s *Store) AddStageTimes(lockWaits, populate *stagetime.Times) {
	s.log.AddStageTimes(lockWaits, populate)
}

// FlushQueues syncs the queues with at least leastPages dirty pages (0: all); see consumequeue.Table.Flush. After a failure SaveCheckpoint fails for the rest of the run.
func (s *Store) FlushQueues(leastPages int) error { return s.queues.Flush(leastPages) }

// CorruptionCount returns the number of corrupt records and units that readers have found since Open.
func (s *Store) DamageNoted() int64 { return s.queues.CorruptionCount() }
