package topics

import (
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/stats"
	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Perm bits of a topic (PermName, 5.5.0).
const (
	PermInherit = wire.PermInherit
	PermWrite   = wire.PermWrite
	PermRead    = wire.PermRead
)

// Topic is one topic. It may be cached while Table.Version is unchanged. A deleted Topic remains
// safe to use but is no longer updated.
type Topic struct {
	name      string
	nameBytes []byte
	forbidden bool
	system    bool
	light     bool
	opener    QueueOpener
	extra     statefile.Extra // unknown JSON fields from the state file; immutable
	state     atomic.Pointer[topicState]
	lifetime  store.Lifetime         // ended under mu
	claimant  atomic.Pointer[string] // the namespace whose claim is being stored

	queues atomic.Pointer[[]atomic.Pointer[store.Queue]] // cache of handles; see cachedQueuesMax
	cached atomic.Int32                                  // handles in queues
	mu     sync.Mutex                                    // serialises growth of queues; before the lock of the queue table

	Traffic stats.Topic
}

// topicState is an immutable configuration with its encoded form. Caching that reduces a save of
// 30,000 topics from 290 ms to 56 ms (BenchmarkSaveOf30kTopics).
type topicState struct {
	config wire.TopicConfig
	owner  account.ID
	kind   Kind
	window message.Millis // see IdempotenceWindow
	hosted []hostedQueue
	text   []byte
}

func (t *Topic) setConfig(config wire.TopicConfig, owner account.ID) {
	const depth = 2 // below topicConfigTable
	t.state.Store(&topicState{config: config, owner: owner, kind: KindOf(&config), window: windowOf(&config),
		hosted: hostedQueues(config.Mapping), text: statefile.AppendPrettyAt(nil, owners.Encode(&config, t.extra, owner), depth)})
}

// Owner returns the account that the topic counts for. t may be nil.
//
// hot: 0 allocs.
func (t *Topic) Owner() account.ID {
	if t == nil {
		return account.None
	}
	return t.state.Load().owner
}

// Lifetime ends when the topic leaves the table, which precedes its tombstone. A record for the
// topic must carry it, also if it waits in a system queue, or it could reach a successor.
//
// hot: 0 allocs.
func (t *Topic) Lifetime() *store.Lifetime { return &t.lifetime }

func (t *Topic) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lifetime.End()
}

// Name returns the topic's name.
func (t *Topic) Name() string { return t.name }

// NameBytes returns the topic's name as bytes. They are shared and must not be changed.
//
// hot: 0 allocs.
func (t *Topic) NameBytes() []byte { return t.nameBytes }

// Config returns the current configuration. It is shared and must not be changed; a later update
// publishes another one.
//
// hot: 0 allocs.
func (t *Topic) Config() *wire.TopicConfig { return &t.state.Load().config }

// IsClosed reports whether the topic may neither be read nor written, as during its restore.
//
// hot: 0 allocs.
func (t *Topic) IsClosed() bool { return t.Config().Perm&(PermRead|PermWrite) == 0 }

// SendForbidden reports whether only the broker may write to this topic.
//
// hot: 0 allocs.
func (t *Topic) SendForbidden() bool { return t.forbidden }

// IsSystem is Table.IsSystem for this topic.
//
// hot: 0 allocs.
func (t *Topic) IsSystem() bool { return t.system }

// Queue returns the store's handle of a queue, or nil for a negative id. The caller checks id
// against the configuration.
//
// hot: 0 allocs after the first call for a queue.
func (t *Topic) Queue(id message.QueueID) *store.Queue {
	if known := t.queues.Load(); known != nil && uint32(id) < uint32(len(*known)) {
		if q := (*known)[id].Load(); q != nil && !q.Gone() {
			return q
		}
	}
	return t.openQueue(id)
}

func (t *Topic) openQueue(id message.QueueID) *store.Queue {
	if id < 0 {
		return nil
	}

	// Open the queue under the lock that also ends the topic's lifetime. So either the queue exists
	// before a deletion of the topic lists the queues to delete, or it is not created at all.
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lifetime.Ended() {
		return store.DeletedQueue()
	}
	q := t.opener.Queue(t.name, id)
	limit := cachedQueuesMax + 2*message.QueueID(t.cached.Load())
	if q == nil || id >= limit {
		return q
	}
	var known []atomic.Pointer[store.Queue]
	if p := t.queues.Load(); p != nil {
		known = *p
	}
	if int(id) >= len(known) {
		grown := make([]atomic.Pointer[store.Queue], min(2*id+1, limit))
		for i := range known {
			grown[i].Store(known[i].Load())
		}
		known = grown
		t.queues.Store(&grown)
	}
	if known[id].Swap(q) == nil {
		t.cached.Add(1)
	}
	return q
}
