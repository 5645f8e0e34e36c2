package pop

import (
	"sync"

	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/store"
)

// memoryShare divides memory among accounts, and by the same rule among groups and clients: each
// may hold as much as remains free.
type memoryShare struct {
	memory *budget.Pool

	mu      sync.Mutex // guards the fields below; only the lock of the ledger is taken under it
	groups  map[string]int64
	clients map[clients.ConnID]int64
}

// holder is whom memory is charged to. client may be 0.
type holder struct {
	account account.ID
	group   string
	client  clients.ConnID
}

// allows reports whether h may take n more bytes.
func (m *memoryShare) allows(h holder, n int64) bool {
	if m.memory.IsNearlyEmpty(n) {
		return true
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.allowsLocked(h, n)
}

// allowsLocked is allows for a caller that holds mu. A group may hold as much as remains free, and
// a single client a quarter of that.
func (m *memoryShare) allowsLocked(h holder, n int64) bool {
	// Among groups and clients, the free memory counts as at least the account's own room.
	// Otherwise a tenant's groups could not use that room once other tenants have filled the
	// ledger.
	room := m.memory.Room(h.account)
	free := max(m.memory.Limit()-m.memory.Used(), room) - n
	return n <= room && m.groups[h.group]+n <= free && 4*m.clients[h.client] <= free
}

// take adds n bytes if they are allowed.
func (m *memoryShare) take(h holder, n int64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.memory.IsNearlyEmpty(n) && !m.allowsLocked(h, n) {
		return false
	}
	m.addLocked(h, n)
	return true
}

// add changes the usage by n bytes, whatever the limit.
func (m *memoryShare) add(h holder, n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.addLocked(h, n)
}

func (m *memoryShare) addLocked(h holder, n int64) {
	m.memory.Add(h.account, n)
	count(&m.groups, h.group, n)
	if h.client != 0 {
		count(&m.clients, h.client, n)
	}
}

func (sub *subscription) hasRoom(n int64) bool { return sub.s.state.allows(sub.holder(), n) }

// hasRoomToContinue reports whether a group that is already consuming may take n more bytes. Unlike
// hasRoom, it allows a few deliveries beyond the group's share. Once the broker's tables have
// grown, the subscriptions alone can be above their share of the ledger. No ack would change that,
// and the group could never pop again.
func (sub *subscription) hasRoomToContinue(n int64) bool {
	if sub.hasRoom(n) {
		return true
	}
	return len(sub.timeouts) < deliveriesMin && sub.s.state.memory.FitsWithMargin(sub.account(), n, 0)
}

// count adds n to a counter and returns its value. The map holds no zeros.
func count[K comparable](m *map[K]int64, key K, n int64) int64 {
	if *m == nil {
		*m = map[K]int64{}
	}
	if n += (*m)[key]; n == 0 {
		delete(*m, key)
	} else {
		(*m)[key] = n
	}
	return n
}

// Result is the outcome of a pop. It must be released, and its owner must not wait for a client
// before that; see store.Views.
type Result struct {
	// Fetched is set if Peek has failed because it waits for the tier; see store.Pending.
	Fetched <-chan struct{}

	// Found reports that there are Messages, or for a notification (Request.Probe) that a pop would
	// find some.
	Found    bool
	Messages []Message
	// Rest is the number of messages that remain in the queues that were read.
	Rest int64

	views store.Views
	bytes int // of Messages
}

// ReleaseRecords releases the result, but keeps Messages. It is for a caller that has replaced the
// records that it still needs with copies.
func (res *Result) ReleaseRecords() { res.views.Release() }

// Release empties the result for reuse. Its views become invalid. Search calls it first.
func (res *Result) Release() {
	res.views.Release()
	clear(res.Messages)
	*res = Result{Messages: res.Messages[:0], views: res.views}
}

// recentSet remembers the latest messages that were retried early, while an earlier handle of
// theirs had not expired. Without it, an ack with such a handle would look like the repetition of a
// successful ack, and would report success.
type recentSet struct {
	mu       sync.Mutex // guards both generations; leaf
	new, old map[recentKey]struct{}
}

type recentKey struct {
	queue  uint64 // queue.serial
	offset message.QueueOffset
}

func (r *recentSet) add(key recentKey) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// When the new generation is full, drop the old generation as a whole. That bounds the memory
	// without tracking ages. Forgetting a key does little harm: an ack with the stale handle then
	// reports success, and has no effect.
	if r.new == nil || len(r.new) >= supersededMax {
		r.old = r.new
		r.new = map[recentKey]struct{}{}
	}
	r.new[key] = struct{}{}
}

func (r *recentSet) has(key recentKey) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, inNew := r.new[key]
	_, inOld := r.old[key]
	return inNew || inOld
}
