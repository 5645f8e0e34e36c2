// Package locks holds the queue locks of orderly consumers (RebalanceLockManager in Apache RocketMQ
// 5.5.0). The locks are advisory: pulls do not check them.
//
// A lock belongs to a client id and expires LiveTime after its last renewal. Unlike in Apache, it
// is also released when the connection that renewed it closes, so a crashed consumer does not block
// its queues for a minute; see Options.KeepOnClose.
//
// All methods are safe for concurrent use. Held may run on event loops. Locks are only in memory,
// unless a controller can replace the broker; see records.go.
package locks

import (
	"cmp"
	"container/list"
	"sync"
	"sync/atomic"

	"peregrine/broker/clients"
	"peregrine/broker/owners"
	"peregrine/broker/statefile"
	"peregrine/broker/statelog"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Options configure a Table.
type Options struct {
	// KeepOnClose keeps locks of closed connections until they expire, as in Apache RocketMQ.
	KeepOnClose bool
	// BytesMax bounds the memory of all locks. 0 selects a quarter of the budget for clients.
	BytesMax int64
}

// Table holds the locks of all groups.
type Table struct {
	groups sync.Map // name to *groupLocks; written under mu

	log  *statelog.Log // nil without Replicate
	file *statefile.File

	mu          sync.Mutex // guards the fields below
	keepOnClose bool
	unlogged    map[lockKey]bool // the locks whose owner has changed since the last batch
	generation  uint64           // counts changes of owners
	locks       map[lockKey]*entry
	held        map[clients.ConnID]*holder
	shares      account.Shares // estimated memory
	denied      uint64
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
	return &Table{keepOnClose: o.KeepOnClose, shares: account.Shares{Limit: cmp.Or(o.BytesMax, budget.Process().Clients/4)},
		locks: make(map[lockKey]*entry), held: make(map[clients.ConnID]*holder)}
}

func (l *lock) expired(now message.Millis) bool { return now-l.last > LiveTime }

func (e *entry) size() int64 {
	return int64(lockBytes + len(e.client) + len(e.key.group) + len(e.key.queue.Topic) + len(e.key.queue.BrokerName))
}

// Lock acquires or renews locks and returns the queues that were granted (tryLockBatch). A queue is
// denied if another client holds an unexpired lock on it. If the table is full, the connection that
// holds the most loses its locks; if that would be conn, its new locks are denied instead.
// A tenant is denied what exceeds its share, and so never takes a lock from another. overShare
// is the number of elements of queues that were denied for that reason.
func (t *Table) Lock(
	by account.ID, group, client string, queues []wire.MessageQueue, conn clients.ConnID, now message.Millis,
) (granted []wire.MessageQueue, overShare int) {
	granted = []wire.MessageQueue{}
	seen := make(map[wire.MessageQueue]bool)
	mayEvict := !by.IsTenant()
	for i, queue := range queues {
		if seen[queue] {
			continue
		}
		e := &entry{lock: lock{client, conn, now, by}, key: lockKey{group, queue}}
		t.mu.Lock() // for each queue, so that a long request does not delay others
		had, added := t.locks[e.key], e.size()
		if had != nil {
			added -= had.size()
		}
		renewal := had != nil && had.client == client
		available := renewal || (had == nil || had.expired(now)) && len(t.unlogged) < unloggedMax
		if available && mayEvict && !owners.Fits(&t.shares, by, added) {
			mayEvict = t.evictFor(conn, e.size()*int64(len(queues)-i))
		}
		if available && owners.Fits(&t.shares, by, added) {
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

// evictFor releases the locks of the largest holder if it has more than conn would have with wanted
// further bytes. The caller holds mu.
func (t *Table) evictFor(conn clients.ConnID, wanted int64) bool {
	if own := t.held[conn]; own != nil {
		wanted += own.bytes
	}
	var largest *holder
	for _, h := range t.held {
		if h.bytes > wanted {
			largest, wanted = h, h.bytes
		}
	}
	t.release(largest)
	return largest != nil
}

// Unlock releases those of the queues that the client holds (unlockBatch).
func (t *Table) Unlock(group, client string, queues []wire.MessageQueue) {
	for _, queue := range queues {
		t.mu.Lock()
		if e := t.locks[lockKey{group, queue}]; e != nil && e.client == client {
			t.remove(e)
			t.changed(e.key)
		}
		t.mu.Unlock()
	}
}

// ConnClosed releases the locks that were last renewed on conn.
func (t *Table) ConnClosed(conn clients.ConnID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.keepOnClose {
		t.release(t.held[conn])
	}
}

// KeepOnClose sets Options.KeepOnClose. A broker that stops closes all connections, and their
// clients must keep their locks on its successor.
func (t *Table) KeepOnClose() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.keepOnClose = true
}

// Held reports whether the group holds any lock, which means that it consumes in order (the
// negation of isLockAllExpired). It never waits for other methods.
func (t *Table) Held(group string, now message.Millis) bool {
	g := t.group(group)
	return g != nil && now-message.Millis(g.last.Load()) <= LiveTime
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
		if e.expired(now) && (t.log == nil || t.log.Leads()) {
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
	t.shares.Add(e.user, e.size())
	if had := t.locks[e.key]; had != nil {
		t.remove(had) // only now, so that Held stays true during a renewal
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
	t.shares.Add(e.user, -e.size())
}

// release deletes the locks of h, which may be nil. The caller holds mu.
func (t *Table) release(h *holder) {
	for h != nil && h.entries.Len() > 0 {
		e := h.entries.Front().Value.(*entry)
		t.remove(e)
		t.changed(e.key)
	}
}
