// Package locks holds the queue locks of orderly consumers (RebalanceLockManager in Apache RocketMQ
// 5.5.0). The locks are advisory: pulls do not check them.
//
// A lock belongs to a client id and expires LiveTime after its last renewal. Unlike in Apache, it
// is also released when the connection that renewed it closes, so a crashed consumer does not block
// its queues for a minute; see Options.KeepOnClose.
//
// All methods are safe for concurrent use. Locks are not persisted.
package locks

import (
	"slices"
	"sync"

	"peregrine/broker/clients"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Options configure a Table.
type Options struct {
	// KeepOnClose keeps locks of closed connections until they expire, as in Apache RocketMQ.
	KeepOnClose bool
}

// Table holds the locks of all groups.
type Table struct {
	keepOnClose bool

	mu     sync.Mutex // guards the fields below
	groups map[string]map[wire.MessageQueue]lock
	held   map[clients.ConnID]map[lockKey]struct{} // the locks that each connection renewed last
	count  int
	denied uint64
}

// lock is one entry. An expired one stays until it is replaced or Scan removes it.
type lock struct {
	client string
	conn   clients.ConnID // of the last request
	last   message.Millis
}

type lockKey struct {
	group string
	queue wire.MessageQueue
}

// New returns an empty table.
func New(o Options) *Table {
	return &Table{keepOnClose: o.KeepOnClose, groups: make(map[string]map[wire.MessageQueue]lock),
		held: make(map[clients.ConnID]map[lockKey]struct{})}
}

func (l *lock) expired(now message.Millis) bool { return now-l.last > LiveTime }

// Lock acquires or renews locks and returns the queues that were granted (tryLockBatch). A queue is
// denied if another client holds an unexpired lock on it or LocksMax is reached.
func (t *Table) Lock(group, client string, queues []wire.MessageQueue, conn clients.ConnID, now message.Millis) []wire.MessageQueue {
	granted := make([]wire.MessageQueue, 0, len(queues))
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, queue := range queues {
		had, taken := t.groups[group][queue]
		if taken && had.client != client && !had.expired(now) || !taken && t.count >= LocksMax {
			t.denied++
			continue
		}
		t.put(group, queue, lock{client: client, conn: conn, last: now})
		if !slices.Contains(granted, queue) {
			granted = append(granted, queue)
		}
	}
	return granted
}

// Unlock releases those of the queues that the client holds (unlockBatch).
func (t *Table) Unlock(group, client string, queues []wire.MessageQueue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, queue := range queues {
		if had, taken := t.groups[group][queue]; taken && had.client == client {
			t.remove(lockKey{group, queue})
		}
	}
}

// ConnClosed releases the locks that were last renewed on conn.
func (t *Table) ConnClosed(conn clients.ConnID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.keepOnClose {
		for p := range t.held[conn] {
			t.remove(p)
		}
	}
	delete(t.held, conn)
}

// Held reports whether the group holds any lock, which means that it consumes in order (the
// negation of isLockAllExpired).
func (t *Table) Held(group string, now message.Millis) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, l := range t.groups[group] {
		if !l.expired(now) {
			return true
		}
	}
	return false
}

// Scan removes expired locks. Call it at least once per LiveTime.
func (t *Table) Scan(now message.Millis) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for group, queues := range t.groups {
		for queue, l := range queues {
			if l.expired(now) {
				t.remove(lockKey{group, queue})
			}
		}
	}
}

// Counts returns the number of locks, including expired ones, and the total number of queues
// denied.
func (t *Table) Counts() (locks int, denied uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.count, t.denied
}

// put adds a lock to both maps. The caller holds mu.
func (t *Table) put(group string, queue wire.MessageQueue, l lock) {
	p := lockKey{group, queue}
	queues := t.groups[group]
	if queues == nil {
		queues = make(map[wire.MessageQueue]lock)
		t.groups[group] = queues
	}
	if had, taken := queues[queue]; taken {
		t.unindex(had.conn, p)
	} else {
		t.count++
	}
	queues[queue] = l
	if t.held[l.conn] == nil {
		t.held[l.conn] = make(map[lockKey]struct{})
	}
	t.held[l.conn][p] = struct{}{}
}

// remove deletes a lock from both maps. The caller holds mu.
func (t *Table) remove(p lockKey) {
	queues := t.groups[p.group]
	had, taken := queues[p.queue]
	if !taken {
		return
	}
	t.unindex(had.conn, p)
	delete(queues, p.queue)
	t.count--
	if len(queues) == 0 {
		delete(t.groups, p.group)
	}
}

func (t *Table) unindex(conn clients.ConnID, p lockKey) {
	delete(t.held[conn], p)
	if len(t.held[conn]) == 0 {
		delete(t.held, conn)
	}
}
