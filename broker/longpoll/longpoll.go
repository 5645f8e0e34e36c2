// Package longpoll holds pulls that found nothing and wait for a message in their queue.
//
// Clients see the behaviour of PullRequestHoldService in Apache RocketMQ 5.5.0, but nothing is
// polled. The dispatcher publishes a queue's maximum and then takes the waiters; a pull inserts
// itself and then reads the maximum again. Both use sequentially consistent atomics, so at least
// one sees the other and no wake-up is lost. Deadlines and closed connections are handled by the
// front end that owns the pull.
//
// The stripe mutexes are leaf locks and are never held during I/O.
package longpoll

import (
	"sync"
	"sync/atomic"
	"unsafe"

	"peregrine/internal/message"
	"peregrine/store"
)

const (
	// stripeCount is the number of mutexes, which keeps dispatch shards from contending. It must be
	// a power of two.
	stripeCount = 64

	// SkippedUnitsMax is the number of non-matching units after which a held pull is woken anyway,
	// so that its offset advances. One scan with the default maxFilterMessageSize covers 800 units.
	SkippedUnitsMax = 800
)

// Filter selects, by tags code, the messages that wake a held pull. A nil Filter matches all.
type Filter interface {
	Match(code message.TagsCode) bool
}

// Held is a waiting pull. The owner sets the fields before Park and must not change them until Park
// returns false, Remove returns true, or Wake is called.
type Held struct {
	Queue  *store.Queue
	Offset message.QueueOffset // the queue offset that the pull waits for
	Filter Filter
	// Wake is called once, with no lock held, when the table releases the Held. It must not block.
	Wake  func(*Held)
	Owner any // for use by Wake

	parked     bool // guarded by the stripe's mutex: still in the table
	next, prev *Held
}

type stripe struct {
	mu     sync.Mutex
	queues map[*store.Queue]*Held // head of the queue's list
	_      [40]byte               // keeps neighbouring mutexes off one cache line
}

// Table holds every parked pull of the broker. All methods may be called from any goroutine.
type Table struct {
	held    atomic.Int64 // parked pulls; read by Arrived without a lock
	woken   atomic.Uint64
	stripes [stripeCount]stripe
}

// New returns an empty table.
func New() *Table {
	t := &Table{}
	for i := range t.stripes {
		t.stripes[i].queues = make(map[*store.Queue]*Held)
	}
	return t
}

func (t *Table) stripeOf(q *store.Queue) *stripe {
	p := uintptr(unsafe.Pointer(q)) // only as a hash: heap objects do not move
	return &t.stripes[(p>>6^p>>13)&(stripeCount-1)]
}

// Park inserts h, which then belongs to the table until it is woken or removed. If the queue has
// already grown past h.Offset or is deleted, Park returns false and the caller runs the pull again.
func (t *Table) Park(h *Held) bool {
	s := t.stripeOf(h.Queue)
	s.mu.Lock()
	head := s.queues[h.Queue]
	h.prev = nil
	h.next = head
	h.parked = true
	if head != nil {
		head.prev = h
	}
	s.queues[h.Queue] = h
	t.held.Add(1) // publishes the insertion to Arrived before the maximum is read below
	s.mu.Unlock()
	if h.Queue.Max() <= h.Offset && !h.Queue.Gone() {
		return true
	}
	return !t.Remove(h) // if Remove fails, Arrived has taken h and will wake it
}

// Remove takes h out of the table. If it returns false, h was already taken and its Wake has been
// or will be called.
func (t *Table) Remove(h *Held) bool {
	s := t.stripeOf(h.Queue)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !h.parked {
		return false
	}
	t.unlink(s, h)
	return true
}

// unlink requires s.mu to be held.
func (t *Table) unlink(s *stripe, h *Held) {
	if h.prev != nil {
		h.prev.next = h.next
	} else if h.next != nil {
		s.queues[h.Queue] = h.next
	} else {
		delete(s.queues, h.Queue)
	}
	if h.next != nil {
		h.next.prev = h.prev
	}
	h.prev = nil
	h.next = nil
	h.parked = false
	t.held.Add(-1)
}

// Arrived wakes the pulls that match one of the units [first, first+len(units)) of q, or that lag
// by SkippedUnitsMax. Dispatch shards call it in queue order, after publishing q's maximum.
//
// hot: 0 allocs; one atomic load when nothing is held, else one stripe lock per batch of a queue.
func (t *Table) Arrived(q *store.Queue, first message.QueueOffset, units []store.Unit) {
	if t.held.Load() == 0 {
		return
	}
	s := t.stripeOf(q)
	var taken *Held // linked through next, and woken after the unlock
	s.mu.Lock()
	for h := s.queues[q]; h != nil; {
		following := h.next
		if interested(h, first, units) {
			t.unlink(s, h)
			h.next = taken
			taken = h
		}
		h = following
	}
	s.mu.Unlock()
	for taken != nil {
		h := taken
		taken = h.next
		h.next = nil
		t.woken.Add(1)
		h.Wake(h)
	}
}

// Wake wakes every pull that waits for q.
func (t *Table) Wake(q *store.Queue) {
	s := t.stripeOf(q)
	var woken *Held
	s.mu.Lock()
	for h := s.queues[q]; h != nil; h = s.queues[q] {
		t.unlink(s, h)
		h.next = woken
		woken = h
	}
	s.mu.Unlock()
	for h := woken; h != nil; {
		following := h.next
		h.next = nil
		h.Wake(h)
		h = following
	}
}

// WakeDeleted wakes every pull that waits for a deleted queue.
func (t *Table) WakeDeleted() {
	var deleted []*store.Queue
	for i := range t.stripes {
		s := &t.stripes[i]
		s.mu.Lock()
		for q := range s.queues {
			if q.Gone() {
				deleted = append(deleted, q)
			}
		}
		s.mu.Unlock()
	}
	for _, q := range deleted {
		t.Wake(q)
	}
}

func interested(h *Held, first message.QueueOffset, units []store.Unit) bool {
	end := first + message.QueueOffset(len(units))
	if end <= h.Offset {
		return false
	}
	if h.Filter == nil || end-h.Offset >= SkippedUnitsMax {
		return true
	}
	skip := max(0, int(h.Offset-first))
	for i := skip; i < len(units); i++ {
		if h.Filter.Match(units[i].Tags) {
			return true
		}
	}
	return false
}

// Held returns the number of parked pulls, and Woken the total woken by Arrived.
func (t *Table) Held() int64   { return t.held.Load() }
func (t *Table) Woken() uint64 { return t.woken.Load() }
