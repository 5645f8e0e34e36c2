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
	"time"
	"unsafe"

	"peregrine/internal/account"
	"peregrine/internal/buffer"
	"peregrine/internal/linked"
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

	// Dispatch serves all tenants, so it does only so much for one account's pulls of a queue. It
	// applies filters to matchesPerCall units, and matchesPerUnit more for each that has arrived.
	// The other pulls are woken, and look for themselves in the time of their own account.
	matchesPerCall = 2048
	matchesPerUnit = 16
	// More than wakesMax are left to a goroutine, which wakes that many in each wakeInterval. All
	// at once would fill the mailboxes of the loops ahead of other clients' mail.
	wakesMax     = 1024
	wakeInterval = time.Millisecond

	// spareListsMax bounds the empty lists that a stripe keeps.
	spareListsMax = 256
)

// Filter selects, by tags code, the messages that wake a held pull. A nil Filter matches all.
type Filter interface {
	Match(code message.TagsCode) bool
}

// Held is a waiting pull. The owner sets the fields before Park and must not change them until Park
// returns false, Remove returns true, or Wake is called.
type Held struct {
	Queue   *store.Queue
	Offset  message.QueueOffset // the queue offset that the pull waits for
	Filter  Filter
	Account account.ID
	// NeedsResponse marks a pull for WakeNeedingResponse.
	NeedsResponse bool
	// Wake is called once, with no lock held, when the table releases the Held. It must not block.
	Wake  func(*Held)
	Owner any // for use by Wake
	// Unfiltered is set before Wake if Filter was not asked, so that no new message may match.
	Unfiltered bool

	// Guarded by the stripe's mutex.
	list    *waitList // nil unless it is parked
	element linked.Element[*Held]

	nextTaken *Held // see takenPulls
}

// waitList has the pulls of one account for one queue, oldest first.
type waitList struct {
	account    account.ID
	pulls      linked.List[*Held]
	next       *waitList // of the same queue
	isDetached bool      // it belongs to wakeGradually, and no longer to its queue
}

type stripe struct {
	mu     sync.Mutex
	queues map[*store.Queue]*waitList
	spare  buffer.Spares[waitList]
	_      [24]byte // keeps neighbouring mutexes off one cache line
}

// hot: 0 allocs once there are spare lists.
func (s *stripe) listFor(h *Held) *waitList {
	first := s.queues[h.Queue]
	for l := first; l != nil; l = l.next {
		if l.account == h.Account {
			return l
		}
	}
	l := s.spare.Take()
	l.account = h.Account
	l.next = first
	s.queues[h.Queue] = l
	return l
}

// detach takes l away from q.
func (s *stripe) detach(q *store.Queue, l *waitList) {
	switch before := s.queues[q]; {
	case before != l:
		for before.next != l {
			before = before.next
		}
		before.next = l.next
	case l.next != nil:
		s.queues[q] = l.next
	default:
		delete(s.queues, q)
	}
	l.next = nil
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
		t.stripes[i].queues = make(map[*store.Queue]*waitList)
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
	h.Unfiltered = false
	h.element.Value = h
	h.list = s.listFor(h)
	h.list.pulls.PushBack(&h.element)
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
	if h.list == nil {
		return false
	}
	t.unlink(s, h)
	return true
}

// unlink requires s.mu to be held.
func (t *Table) unlink(s *stripe, h *Held) {
	l := h.list
	h.list = nil
	h.element.Remove()
	t.held.Add(-1)
	if l.pulls.Len() > 0 || l.isDetached {
		return
	}
	s.detach(h.Queue, l)
	s.spare.Put(l, spareListsMax)
}

// takenPulls have left the table, and are woken once the stripe is unlocked. A linked.List would
// escape to the heap.
type takenPulls struct{ first, last *Held }

func (t *Table) take(s *stripe, h *Held, into *takenPulls) {
	t.unlink(s, h)
	if into.last == nil {
		into.first = h
	} else {
		into.last.nextTaken = h
	}
	into.last = h
}

// wake counts each pull before its client can learn of it.
func (p takenPulls) wake(count *atomic.Uint64) {
	for h := p.first; h != nil; {
		following := h.nextTaken
		h.nextTaken = nil
		count.Add(1)
		h.Wake(h)
		h = following
	}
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
	var taken takenPulls
	s.mu.Lock()
	for l := s.queues[q]; l != nil; {
		following := l.next
		if l.pulls.Len() > wakesMax {
			s.detach(q, l)
			l.isDetached = true
			go t.wakeGradually(s, l)
		} else {
			t.takeInterested(s, l, first, units, &taken)
		}
		l = following
	}
	s.mu.Unlock()
	taken.wake(&t.woken)
}

// hot: 0 allocs.
func (t *Table) takeInterested(s *stripe, l *waitList, first message.QueueOffset, units []store.Unit, into *takenPulls) {
	end := first + message.QueueOffset(len(units))
	matchesLeft := matchesPerCall + matchesPerUnit*len(units)
	for e := l.pulls.Front(); e != nil; {
		h := e.Value
		e = e.Next()
		if h.Filter != nil && h.Offset < end {
			matchesLeft -= len(units)
			h.Unfiltered = matchesLeft < 0
		}
		if h.Unfiltered || interested(h, first, units) {
			t.take(s, h, into)
		}
	}
}

// wakeGradually empties a detached list. Its pulls can still be removed meanwhile.
func (t *Table) wakeGradually(s *stripe, l *waitList) {
	for {
		var taken takenPulls
		s.mu.Lock()
		for range min(l.pulls.Len(), wakesMax) {
			h := l.pulls.Front().Value
			h.Unfiltered = true
			t.take(s, h, &taken)
		}
		isEmpty := l.pulls.Len() == 0
		s.mu.Unlock()
		taken.wake(&t.woken)
		if isEmpty {
			return
		}
		time.Sleep(wakeInterval)
	}
}

// Wake wakes every pull that waits for q, unless that is under way.
func (t *Table) Wake(q *store.Queue) {
	s := t.stripeOf(q)
	var taken takenPulls
	s.mu.Lock()
	for l := s.queues[q]; l != nil; l = s.queues[q] {
		t.take(s, l.pulls.Front().Value, &taken)
	}
	s.mu.Unlock()
	var uncounted atomic.Uint64
	taken.wake(&uncounted)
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

// WakeNeedingResponse wakes the pulls whose clients would not notice that the broker has stopped.
func (t *Table) WakeNeedingResponse() {
	for i := range t.stripes {
		s := &t.stripes[i]
		var marked []*Held
		s.mu.Lock()
		for _, first := range s.queues {
			for l := first; l != nil; l = l.next {
				marked = l.appendNeedingResponse(marked)
			}
		}
		var taken takenPulls
		for _, h := range marked {
			t.take(s, h, &taken)
		}
		s.mu.Unlock()
		taken.wake(new(atomic.Uint64))
	}
}

func (l *waitList) appendNeedingResponse(to []*Held) []*Held {
	for e := l.pulls.Front(); e != nil; e = e.Next() {
		if e.Value.NeedsResponse {
			to = append(to, e.Value)
		}
	}
	return to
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
