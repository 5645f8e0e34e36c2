// Package locks holds the queue locks of orderly consumers (RebalanceLockManager in Apache RocketMQ
// 5.5.0). The locks are advisory: pulls do not check them.
//
// A lock belongs to a client id and expires LiveTime after its last renewal. A client goes on
// working for 30 s after a renewal and learns of no loss. So only its own unlock ends a lock early:
// a closed connection does not, nor a full table, a restart or a failover (see records.go).
//
// All methods are safe for concurrent use. Held may run on event loops.
package locks

import (
	"cmp"
	"container/list"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Options configure a Table.
type Options struct {
	// ReleaseOnClose frees the locks of a connection when that closes. The queues of a crashed
	// consumer move at once, but so do those of a live one whose connection was reset.
	ReleaseOnClose bool
	LiveTime       message.Millis  // 0 for the constant LiveTime
	Ledgers        *budget.Ledgers // optional
}

// Table holds the locks of all groups.
type Table struct {
	groups sync.Map // name to *groupLocks; written under mu

	log         *statelog.Log // nil without Replicate
	file        *statefile.File
	mayFailOver bool
	liveTime    message.Millis

	mu             sync.Mutex // guards the fields below
	releaseOnClose bool
	unlogged       map[lockKey]bool // the locks whose owner has changed since the last batch
	locks          map[lockKey]*entry
	held           map[clients.ConnID]*holder
	memory         *budget.Pool
	denied         uint64
}

// lock is the owner of a queue. An expired one stays until it is replaced or Scan removes it.
type lock struct {
	client string
	conn   clients.ConnID // of the last request
	last   message.Millis
	user   account.ID
}

type lockKey struct {
	group string
	queue wire.MessageQueue
}

type entry struct {
	lock
	key               lockKey
	inGroup, inHolder *list.Element
}

type groupLocks struct {
	entries list.List    // in order of renewal; guarded by Table.mu
	last    atomic.Int64 // time of the last entry
}

// holder lists the locks that one connection renewed last.
type holder struct {
	entries list.List
	bytes   int64
}

// New returns an empty table.
func New(o Options) *Table {
	return &Table{releaseOnClose: o.ReleaseOnClose, liveTime: cmp.Or(o.LiveTime, LiveTime), memory: o.Ledgers.Open(budget.Locks),
		locks: make(map[lockKey]*entry), held: make(map[clients.ConnID]*holder)}
}

func (t *Table) expired(e *entry, now message.Millis) bool { return now-e.last > t.liveTime }

func (e *entry) size() int64 {
	return int64(lockBytes + len(e.client) + len(e.key.group) + len(e.key.queue.Topic) + len(e.key.queue.BrokerName))
}

// Lock acquires or renews locks and returns the queues that were granted (tryLockBatch). A queue is
// denied if another client holds an unexpired lock on it. A full table takes no lock from
// anyone. Instead, a tenant is denied what exceeds its share, and any other connection what would
// give it more than remains free. overShare is the number of elements of queues that a tenant was
// denied for that reason.
func (t *Table) Lock(
	by account.ID, group, client string, queues []wire.MessageQueue, conn clients.ConnID, now message.Millis,
) (granted []wire.MessageQueue, overShare int) {
	granted = []wire.MessageQueue{}
	seen := make(map[wire.MessageQueue]bool)
	for _, queue := range queues {
		if seen[queue] {
			continue
		}
		e := &entry{lock: lock{client, conn, now, by}, key: lockKey{group, queue}}
		// Lock once for each queue, so that a request with many queues does not delay other
		// requests.
		t.mu.Lock()
		had, added := t.locks[e.key], e.size()
		if had != nil {
			added -= had.size()
		}
		renewal := had != nil && had.client == client
		available := renewal || ((had == nil || t.expired(had, now)) && len(t.unlogged) < unloggedMax)
		fits := t.memory.Fits(by, added) && (by.IsTenant() || t.leavesRoom(conn, added))
		if available && fits {
			t.put(e)
			if !renewal {
				t.changed(e.key)
			}
			granted = append(granted, queue)
			seen[queue] = true
		} else {
			t.denied++
			if available && by.IsTenant() {
				overShare++
			}
		}
		t.mu.Unlock()
	}
	return granted, overShare
}

// IsOwner reports whether a Lock of that client would be a renewal, which writes no record.
func (t *Table) IsOwner(group, client string, queue wire.MessageQueue) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.locks[lockKey{group, queue}]
	return e != nil && e.client == client
}

// Owner returns the client that has an unexpired lock on a queue, or "".
func (t *Table) Owner(group string, queue wire.MessageQueue, now message.Millis) string {
	if !t.Held(group, now) {
		return ""
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.locks[lockKey{group, queue}]; e != nil && !t.expired(e, now) {
		return e.client
	}
	return ""
}

// leavesRoom reports whether conn, with added further bytes, holds no more than remains free. One
// client that locks without end can then not keep the others from their queues. The caller holds
// mu.
func (t *Table) leavesRoom(conn clients.ConnID, added int64) bool {
	if added <= 0 {
		return true
	}
	held := added
	if own := t.held[conn]; own != nil {
		held += own.bytes
	}
	return held <= t.memory.Limit()-t.memory.Used()-added
}

// Unlock releases those of the queues that the client holds (unlockBatch). conn has sent the
// request.
func (t *Table) Unlock(group, client string, queues []wire.MessageQueue, conn clients.ConnID) {
	for _, queue := range queues {
		t.mu.Lock()

		// Ignore an unlock that comes through an older connection than the lock did; connection ids
		// only grow. It may have been delayed on a connection that the client has given up, while
		// the client has locked the queue again on a new connection and relies on that lock.
		if e := t.locks[lockKey{group, queue}]; e != nil && e.client == client && e.conn <= conn {
			t.remove(e)
			t.changed(e.key)
		}
		t.mu.Unlock()
	}
}

// ConnClosed releases the locks that were last renewed on conn, with Options.ReleaseOnClose.
func (t *Table) ConnClosed(conn clients.ConnID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.releaseOnClose {
		t.release(t.held[conn])
	}
}

// KeepOnClose clears Options.ReleaseOnClose. A broker that stops closes all connections, and their
// clients must keep their locks on its successor.
func (t *Table) KeepOnClose() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.releaseOnClose = false
}

// Held reports whether the group holds any lock, which means that it consumes in order (the
// negation of isLockAllExpired). It never waits for other methods.
func (t *Table) Held(group string, now message.Millis) bool {
	g := t.group(group)
	return g != nil && now-message.Millis(g.last.Load()) <= t.liveTime
}

func (t *Table) group(name string) *groupLocks {
	value, _ := t.groups.Load(name)
	g, _ := value.(*groupLocks)
	return g
}

// Scan removes expired locks. Call it at least once per LiveTime.
func (t *Table) Scan(now message.Millis) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.locks {
		// Renewals are not logged, so only the master knows what has expired.
		if t.expired(e, now) && (t.log == nil || t.log.Leads()) {
			t.remove(e)
			t.changed(e.key)
		}
	}
}

// Counts returns the number of locks, including expired ones, and the total number of queues
// denied.
func (t *Table) Counts() (locks int, denied uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.locks), t.denied
}

// put adds or replaces a lock. The caller holds mu.
func (t *Table) put(e *entry) {
	g, h := t.group(e.key.group), t.held[e.conn]
	if g == nil {
		g = new(groupLocks)
		t.groups.Store(e.key.group, g)
	}
	if h == nil {
		h = new(holder)
		t.held[e.conn] = h
	}
	e.inGroup = g.entries.PushBack(e)
	e.inHolder = h.entries.PushBack(e)
	g.last.Store(int64(e.last))
	h.bytes += e.size()
	t.memory.Add(e.user, e.size())
	if had := t.locks[e.key]; had != nil {
		// Remove the old entry only after the new entry is in place. Held takes no lock, and must
		// not see the group without any lock during a renewal.
		t.remove(had)
	}
	t.locks[e.key] = e
}

// remove deletes a lock. The caller holds mu.
func (t *Table) remove(e *entry) {
	delete(t.locks, e.key)
	g, h := t.group(e.key.group), t.held[e.conn]
	if g.entries.Remove(e.inGroup); g.entries.Len() == 0 {
		t.groups.Delete(e.key.group)
	} else {
		g.last.Store(int64(g.entries.Back().Value.(*entry).last))
	}
	if h.entries.Remove(e.inHolder); h.entries.Len() == 0 {
		delete(t.held, e.conn)
	}
	h.bytes -= e.size()
	t.memory.Add(e.user, -e.size())
}

// release deletes the locks of h, which may be nil. The caller holds mu.
func (t *Table) release(h *holder) {
	for h != nil && h.entries.Len() > 0 {
		e := h.entries.Front().Value.(*entry)
		t.remove(e)
		t.changed(e.key)
	}
}
