package consumequeue

import (
	"sync"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
)

// Queue is one queue of one topic: the next offset for appends, and the ConsumeQueue that readers see. It exists in memory
// from the first mention on, in files from its first unit on.
type Queue struct {
	topic string
	id    message.QueueID
	key   uint64 // identifies this Queue object in the descriptor cache
	table *Table

	seq commitlog.Sequence
	// max publishes the end of the visible units, after they are in the file and in the ring.
	max atomic.Int64
	// firstOwn is the first unit that this run has written, -1 while there is none.
	firstOwn atomic.Int64
	// min is the first unit whose record is still in the log.
	min atomic.Int64
	// gone says that the queue was deleted: nothing is stored in it any more, and asking the store again gives another one.
	gone atomic.Bool
	// deletedBelow publishes up to which byte files were deleted: no descriptor of them may stay in the cache.
	deletedBelow atomic.Int64
	// startOffset is where the log ended when the topic was deleted before: older records of this name are not the queue's.
	startOffset message.PhyOffset

	// writeMu makes AppendUnits and Flush exclusive per queue. Taken before ringMu, before CommitLog.mu.
	writeMu    sync.Mutex
	firstFile  int64               // start byte of the oldest file, -1 without files
	synced     message.QueueOffset // units below are durable, with the names of their files
	dirty      bool                // in Store.dirtyQueues
	dirChanged bool                // a file or directory was made since the last sync
	ext        queueExt

	// ringMu guards the two below. Short: a copy of units. Leaf.
	ringMu sync.Mutex
	ring   unitRing
	idle   uint8 // ticks since the last unit, saturating
}

// Topic and ID name the queue.
func (q *Queue) Topic() string { return q.topic }

// ID is the queue's number within its topic.
func (q *Queue) ID() message.QueueID { return q.id }

// Min is the first offset that can be read.
// hot: 0 allocs, no locks
func (q *Queue) Min() message.QueueOffset { return message.QueueOffset(q.min.Load()) }

// Max is the end of what can be read: the offset that the next visible message will have.
// hot: 0 allocs, no locks
func (q *Queue) Max() message.QueueOffset { return message.QueueOffset(q.max.Load()) }

// Next is the offset that the next append will get. It runs ahead of Max by what is not dispatched yet.
func (q *Queue) Next() message.QueueOffset { return q.seq.Next() }

// Sequence returns the value for Message.Queue that appends to this queue.
//
// hot: 0 allocs, no locks
func (q *Queue) Sequence() *commitlog.Sequence { return &q.seq }

// RaiseNext raises Next to at least next.
func (q *Queue) RaiseNext(next message.QueueOffset) {
	if q.Next() < next {
		q.table.log.RaiseNext(&q.seq, next)
	}
}

// Units copies units from offset from on out of memory and returns how many. hot is false when they are not in memory: ask
// ReadUnits. At or behind Max it is 0 and true. It reads no file. Any goroutine.
// hot: 0 allocs, the queue's ring lock
func (q *Queue) Units(dst []format.Unit, from message.QueueOffset) (n int, hot bool) {
	if from >= q.Max() {
		return 0, true
	}
	if from < q.Min() {
		return 0, false
	}
	q.ringMu.Lock()
	n, hot = q.ring.copyTo(dst, from)
	q.ringMu.Unlock()
	return n, hot
}

// Gone tells whether the queue was deleted. The store has, or makes, another one of its name then.
// hot: 0 allocs, no locks
func (q *Queue) Gone() bool { return q.gone.Load() }
