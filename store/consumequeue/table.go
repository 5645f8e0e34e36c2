package consumequeue

import (
	"hash/maphash"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Table holds all queues of a store and the resources they share. Lookups take no lock; creating a
// topic copies one shard.
type Table struct {
	fsys       sysio.FS
	set        base.Settings
	logger     *slog.Logger
	log        *commitlog.CommitLog
	tombstones *datadir.Tombstones
	onCorrupt  func()

	fdCache     *base.FileCache
	chunks      *chunkPool
	extBatches  *extBatchPool
	hasExt      bool // consumequeue_ext may contain files
	extReadable bool // they have the configured size

	// Set by recovery and read-only afterwards.
	corrupt      map[message.PhyOffset]bool // corrupt records in the middle of the log
	recoveredEnd message.PhyOffset

	seed    maphash.Seed
	shards  [queueShardCount]atomic.Pointer[map[string]*topicQueues]
	mu      sync.Mutex // serializes creation and removal
	lastKey uint64     // the last Queue.key assigned; guarded by mu
	count   atomic.Int64

	syncMu      sync.Mutex // serializes Flush and Delete; taken before Queue.writeMu
	syncFailed  atomic.Bool
	dirtyMu     sync.Mutex // leaf lock
	dirtyQueues []*Queue

	rings   ringBudget
	reports corruptionReports // corruption that readers found after recovery
}

// NewTable returns an empty table. onCorrupt is called once, on the reader's goroutine, when
// Queue.ReadRecord first finds corruption.
func NewTable(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog, onCorrupt func()) *Table {
	t := &Table{
		fsys: env.FS, set: env.Settings, logger: env.Logger, log: log, tombstones: dir.Tombstones, onCorrupt: onCorrupt,
		fdCache: env.Files, chunks: newChunkPool(), extBatches: newExtBatchPool(),
		hasExt: env.Settings.ExtWrite || dir.Layout.Ext != nil, extReadable: !dir.Layout.ExtWrongSize,
		corrupt: map[message.PhyOffset]bool{}, seed: maphash.MakeSeed(),
	}
	for i := range t.shards {
		t.shards[i].Store(&map[string]*topicQueues{})
	}
	return t
}

// Len returns the number of queues.
func (t *Table) Len() int { return int(t.count.Load()) }

// HasExt reports whether units may point into consumequeue_ext.
func (t *Table) HasExt() bool { return t.hasExt }

// newQueue is called with mu held.
func (t *Table) newQueue(topic string, id message.QueueID) *Queue {
	t.lastKey++
	q := &Queue{topic: topic, id: id, key: t.lastKey, table: t, firstFile: -1, startOffset: t.tombstones.StartOffset(topic)}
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
		for name, old := range topics {
			grown[name] = old
		}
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
	gone, of := map[*Queue]bool{}, map[string]bool{}
	for _, q := range queues {
		gone[q], of[q.topic] = true, true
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

// topicQueues holds the queues of one topic. Both collections are copy-on-write.
type topicQueues struct {
	name  string
	dense atomic.Pointer[[]*Queue]                   // by id; holes are nil
	large atomic.Pointer[map[message.QueueID]*Queue] // ids from queueIDDenseMax on, and negative ones
}

func (tq *topicQueues) get(id message.QueueID) *Queue {
	if id >= 0 && id < queueIDDenseMax {
		if d := tq.dense.Load(); d != nil && int(id) < len(*d) {
			return (*d)[id]
		}
		return nil
	}
	if m := tq.large.Load(); m != nil {
		return (*m)[id]
	}
	return nil
}

// put adds a queue. The caller holds the table's mu.
func (tq *topicQueues) put(q *Queue) {
	if q.id >= 0 && q.id < queueIDDenseMax {
		var old []*Queue
		if d := tq.dense.Load(); d != nil {
			old = *d
		}
		dense := make([]*Queue, max(len(old), int(q.id)+1))
		copy(dense, old)
		dense[q.id] = q
		tq.dense.Store(&dense)
		return
	}
	large := map[message.QueueID]*Queue{q.id: q}
	if m := tq.large.Load(); m != nil {
		for id, old := range *m {
			large[id] = old
		}
	}
	tq.large.Store(&large)
}

// each iterates over the topic's queues and returns false if yield did.
func (tq *topicQueues) each(yield func(*Queue) bool) bool {
	if d := tq.dense.Load(); d != nil {
		for _, q := range *d {
			if q != nil && !yield(q) {
				return false
			}
		}
	}
	if m := tq.large.Load(); m != nil {
		for _, q := range *m {
			if !yield(q) {
				return false
			}
		}
	}
	return true
}
