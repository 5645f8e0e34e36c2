package consumequeue

import (
	"cmp"
	"hash/maphash"
	"log/slog"
	"maps"
	"math/bits"
	"sync"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/moved"
)

// Table holds all queues of a store and the resources they share. Lookups of ordinary ids take no
// lock; creating a topic copies one shard.
type Table struct {
	fsys       sysio.FS
	set        base.Settings
	logger     *slog.Logger
	log        *commitlog.CommitLog
	tombstones *datadir.Tombstones
	checkpoint *datadir.Checkpoint
	losses     *datadir.Losses
	moved      *moved.Store // nil during recovery; see ServeMoved

	fdCache     *base.FileCache
	chunks      pool[[unitChunk * format.UnitBytes]byte] // for encoding and decoding
	unitBuffers pool[[ringUnitsMax]format.Unit]
	extBatches  pool[extBatch]
	hasExt      bool // consumequeue_ext may contain files
	extReadable bool // they have the configured size

	// expiredEnd is past the start of every record that Expire has hidden, or 0 without any.
	expiredEnd atomic.Int64

	// Set by recovery and read-only afterwards.
	corrupt      map[message.PhyOffset]bool // corrupt records in the middle of the log
	holes        []format.CorruptRange      // see SetHoles
	recoveredEnd message.PhyOffset

	seed     maphash.Seed
	shards   [queueShardCount]atomic.Pointer[map[string]*topicQueues]
	mu       sync.Mutex // serializes creation and removal
	lastKey  uint64     // the last Queue.key assigned; guarded by mu
	count    atomic.Int64
	removals atomic.Uint64

	syncMu      sync.Mutex // serializes Flush, Delete and renumber; taken before Queue.writeMu
	syncFailed  atomic.Bool
	lostWrites  atomic.Pointer[error] // a sysio.ErrWriteBack, with which each later Flush fails
	renumberErr atomic.Pointer[error] // fails all later appends, because a queue is half moved
	dirtyMu     sync.Mutex            // leaf lock
	dirtyQueues []*Queue

	prefetcher      *prefetcher
	prefetchBuffers pool[[prefetchedUnits]format.Unit]

	rings   ringBudget
	batches batchCache
}

// NewTable returns an empty table.
func NewTable(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog) *Table {
	t := &Table{
		fsys: env.FS, set: env.Settings, logger: env.Logger, log: log, tombstones: dir.Tombstones, losses: dir.Losses,
		fdCache: env.Files, hasExt: env.Settings.ExtWrite || dir.Layout.Ext != nil, extReadable: !dir.Layout.ExtWrongSize,
		corrupt: map[message.PhyOffset]bool{}, seed: maphash.MakeSeed(), checkpoint: dir.Checkpoint, prefetcher: newPrefetcher(),
	}
	t.rings.limit = cmp.Or(t.set.HotUnitsBytes, ringBudgetBytes)
	for i := range t.shards {
		t.shards[i].Store(&map[string]*topicQueues{})
	}
	return t
}

// ServeMoved makes the queues serve their moved records. It must precede all concurrent use.
func (t *Table) ServeMoved(records *moved.Store) { t.moved = records }

// Len returns the number of queues.
func (t *Table) Len() int { return int(t.count.Load()) }

// Removals returns how often queues have been removed from the table.
func (t *Table) Removals() uint64 { return t.removals.Load() }

// HasExt reports whether units may point into consumequeue_ext.
func (t *Table) HasExt() bool { return t.hasExt }

// newQueue is called with mu held.
func (t *Table) newQueue(topic string, id message.QueueID) *Queue {
	t.lastKey++
	q := &Queue{topic: topic, id: id, key: t.lastKey, table: t, firstFile: -1, startOffset: t.tombstones.QueueStart(topic)}
	if !format.TopicCanBeStored(topic) || id < 0 {
		q.seq.Disable()
	}
	q.firstOwn.Store(-1)
	return q
}

func (t *Table) shard(topic []byte) *atomic.Pointer[map[string]*topicQueues] {
	return &t.shards[maphash.Bytes(t.seed, topic)&(queueShardCount-1)]
}

// Lookup returns a queue, or nil if it does not exist.
//
// hot: 0 allocs, no locks
func (t *Table) Lookup(topic []byte, id message.QueueID) *Queue {
	tq := (*t.shard(topic).Load())[string(topic)]
	if tq == nil {
		return nil
	}
	return tq.get(id)
}

// Queue returns a queue, creating it in memory if necessary.
func (t *Table) Queue(topic string, id message.QueueID) *Queue {
	key := []byte(topic)
	if q := t.Lookup(key, id); q != nil {
		return q
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	shard := t.shard(key)
	topics := *shard.Load()
	tq := topics[topic]
	if tq == nil {
		grown := make(map[string]*topicQueues, len(topics)+1)
		maps.Copy(grown, topics)
		tq = &topicQueues{name: topic}
		grown[topic] = tq
		defer shard.Store(&grown)
	}
	q := tq.get(id)
	if q == nil {
		q = t.newQueue(tq.name, id)
		tq.put(q)
		t.count.Add(1)
	}
	return q
}

// Each iterates over all queues. It may miss queues created concurrently.
func (t *Table) Each(yield func(*Queue) bool) {
	for i := range t.shards {
		for _, tq := range *t.shards[i].Load() {
			if !tq.each(yield) {
				return
			}
		}
	}
}

// OfTopic returns the queues of a topic.
func (t *Table) OfTopic(topic string) (queues []*Queue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if tq := (*t.shard([]byte(topic)).Load())[topic]; tq != nil {
		tq.each(func(q *Queue) bool { queues = append(queues, q); return true })
	}
	return queues
}

// remove drops queues from the table. It copies each topic only once, since it blocks queue
// creation.
func (t *Table) remove(queues []*Queue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(queues) > 0 {
		// Count the removal after the table has changed, but before the unlock allows a new queue
		// of the same name to be created.
		defer t.removals.Add(1)
	}
	gone, of := map[*Queue]bool{}, map[string]bool{}
	for _, q := range queues {
		gone[q] = true
		of[q.topic] = true
	}
	for topic := range of {
		shard := t.shard([]byte(topic))
		topics := maps.Clone(*shard.Load())
		tq := topics[topic]
		if tq == nil {
			continue
		}
		delete(topics, topic)
		rest := &topicQueues{name: tq.name}
		tq.each(func(q *Queue) bool {
			if gone[q] {
				t.count.Add(-1)
				return true
			}
			rest.put(q)
			topics[topic] = rest
			return true
		})
		shard.Store(&topics)
	}
}

// topicQueues holds the queues of one topic. Adding one takes amortized constant time.
type topicQueues struct {
	name  string
	dense atomic.Pointer[[]atomic.Pointer[Queue]] // by id; holes are nil
	count int                                     // of queues; guarded by the table's mu

	// The ids that were too large for dense when they were added, and negative ones.
	mu    sync.RWMutex // leaf lock
	large map[message.QueueID]*Queue
	list  []*Queue // append-only, so that it can be iterated without the lock
}

func (tq *topicQueues) slots() []atomic.Pointer[Queue] {
	if d := tq.dense.Load(); d != nil {
		return *d
	}
	return nil
}

func (tq *topicQueues) get(id message.QueueID) *Queue {
	if slots := tq.slots(); uint(id) < uint(len(slots)) {
		if q := slots[id].Load(); q != nil {
			return q
		}
	}
	if id >= 0 && id < queueIDDenseMax {
		return nil
	}
	tq.mu.RLock()
	q := tq.large[id]
	tq.mu.RUnlock()
	return q
}

// put adds a queue. The caller holds the table's mu.
func (tq *topicQueues) put(q *Queue) {
	tq.count++
	if q.id >= 0 && int(q.id) < max(queueIDDenseMax, 4*tq.count) {
		if old := tq.slots(); int(q.id) >= len(old) {
			grown := make([]atomic.Pointer[Queue], 1<<bits.Len32(uint32(q.id)))
			for i := range old {
				grown[i].Store(old[i].Load())
			}
			tq.dense.Store(&grown)
		}
		tq.slots()[q.id].Store(q)
		return
	}
	tq.mu.Lock()
	defer tq.mu.Unlock()
	if tq.large == nil {
		tq.large = map[message.QueueID]*Queue{}
	}
	tq.large[q.id] = q
	tq.list = append(tq.list, q)
}

// each iterates over the topic's queues and returns false if yield did.
func (tq *topicQueues) each(yield func(*Queue) bool) bool {
	slots := tq.slots()
	for i := range slots {
		if q := slots[i].Load(); q != nil && !yield(q) {
			return false
		}
	}
	tq.mu.RLock()
	list := tq.list
	tq.mu.RUnlock()
	for _, q := range list {
		if !yield(q) {
			return false
		}
	}
	return true
}
