package consumequeue

import (
	"math/bits"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// ringUnitBytes is the size of a Unit in memory.
const ringUnitBytes = 24

// unitRing holds the newest units of one queue, [end-count, end). The last pending of them are not
// in a file yet. The slot of offset o is o & (len-1).
type unitRing struct {
	units   []format.Unit // length 0 or a power of two from ringUnitsMin to ringUnitsMax
	count   int
	pending int
	end     message.QueueOffset
	active  bool // counted in ringBudget.active
}

// ringBudget bounds the bytes of all rings. Any ring may grow while less than half is used. Beyond
// that a ring grows only to an equal share, and beyond three quarters it shrinks to that share, so
// that the first busy queues do not leave the later ones with a write per message.
type ringBudget struct {
	limit  int64
	used   atomic.Int64
	active atomic.Int64 // queues that have or want a ring
}

func (b *ringBudget) reserve(units int) bool {
	n := int64(units) * ringUnitBytes
	if b.used.Add(n) > b.limit && n > 0 {
		b.used.Add(-n)
		return false
	}
	return true
}

// nearlyFull reports whether idle and large rings should give up memory.
func (b *ringBudget) nearlyFull() bool { return b.used.Load() > b.limit/4*3 }

// sizeFor returns the size that a ring of size units should have in order to hold want units.
func (b *ringBudget) sizeFor(size, want int) int {
	wanted := max(size, min(max(1<<bits.Len(uint(want-1)), ringUnitsMin), ringUnitsMax))
	if b.used.Load() <= b.limit/2 {
		return wanted
	}
	share := b.limit / ringUnitBytes / b.active.Load()
	allowed := max(1<<bits.Len64(uint64(share))/2, ringUnitsMin)
	if !b.nearlyFull() {
		allowed = max(allowed, size)
	}
	return min(wanted, allowed)
}

// resize changes the capacity if the budget allows it, and keeps the newest units. size must cover
// the pending ones.
func (r *unitRing) resize(size int, budget *ringBudget) {
	if !budget.reserve(size - len(r.units)) {
		return
	}
	units := make([]format.Unit, size)
	r.count = min(r.count, size)
	for o := r.end - message.QueueOffset(r.count); o < r.end; o++ {
		units[int(o)&(size-1)] = r.units[int(o)&(len(r.units)-1)]
	}
	r.units = units
}

// push appends units starting at offset first. It overwrites the oldest units, and after a gap it
// discards all of them, so those must have been written.
func (r *unitRing) push(first message.QueueOffset, units []format.Unit) {
	if first != r.end {
		r.count = 0
	}
	r.end = first + message.QueueOffset(len(units))
	units = units[max(0, len(units)-len(r.units)):]
	if len(units) == 0 {
		return
	}
	n := copy(r.units[(int(r.end)-len(units))&(len(r.units)-1):], units)
	copy(r.units, units[n:])
	r.count = min(r.count+len(units), len(r.units))
}

// copyTo fills dst from the ring. ok is false if from precedes its oldest unit.
func (r *unitRing) copyTo(dst []format.Unit, from message.QueueOffset) (n int, ok bool) {
	if from < r.end-message.QueueOffset(r.count) {
		return 0, false
	}
	n = int(min(int64(r.end-from), int64(len(dst))))
	if n <= 0 {
		return 0, true
	}
	at := int(from) & (len(r.units) - 1)
	k := copy(dst[:n], r.units[at:])
	copy(dst[k:n], r.units)
	return n, true
}

// drop frees the ring and discards its pending units.
func (r *unitRing) drop(budget *ringBudget) {
	budget.reserve(-len(r.units))
	if r.active {
		budget.active.Add(-1)
	}
	*r = unitRing{end: r.end}
}

// makeRoom prepares the ring for n more pending units, writing the present ones if necessary, and
// reports whether they fit. If not, nothing is pending. The caller holds writeMu.
//
// hot: 0 allocs once the ring has its size
func (q *Queue) makeRoom(n int) (fits bool, err error) {
	r, budget := &q.ring, &q.table.rings
	if !r.active {
		r.active = true
		budget.active.Add(1)
	}
	size := budget.sizeFor(len(r.units), r.count+n)
	if size < len(r.units) {
		if err := q.writePending(); err != nil {
			return false, err
		}
	}
	q.resizeRing(size)
	if r.pending+n > len(r.units) {
		err = q.writePending()
	}
	return n <= len(r.units), err
}

// makeRoomInMemory is makeRoom, but returns false instead of writing.
//
// hot: 0 allocs once the ring has its size
func (q *Queue) makeRoomInMemory(n int) (fits bool) {
	r := &q.ring
	if !r.active {
		return false
	}
	size := q.table.rings.sizeFor(len(r.units), r.count+n)
	if size < len(r.units) {
		return false
	}
	q.resizeRing(size)
	return r.pending+n <= len(r.units)
}

func (q *Queue) resizeRing(size int) {
	if size != len(q.ring.units) {
		q.ringMu.Lock()
		q.ring.resize(size, &q.table.rings)
		q.ringMu.Unlock()
	}
}

// WritePending writes the units that are only in memory, without syncing them.
func (q *Queue) WritePending() error {
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	return q.writePending()
}

// writePending is WritePending for a caller that holds writeMu.
func (q *Queue) writePending() error {
	r := &q.ring
	if r.pending == 0 {
		return nil
	}
	units := q.table.unitBuffers.get()
	defer q.table.unitBuffers.put(units)
	first := q.written()
	n, _ := r.copyTo(units[:], first)
	if err := q.writeWithExt(first, units[:n]); err != nil {
		return err
	}
	q.ringMu.Lock()
	r.pending = 0
	q.ringMu.Unlock()
	return nil
}

// written returns the end of the units in the files. The caller holds writeMu or ringMu.
func (q *Queue) written() message.QueueOffset { return q.Max() - message.QueueOffset(q.ring.pending) }

// readPending copies units of [from, end) if the first one is pending. Otherwise it returns 0 and
// where a read of the files must stop.
//
// hot: 0 allocs, the queue's ring lock
func (q *Queue) readPending(dst []format.Unit, from, end message.QueueOffset) (n int, stop message.QueueOffset) {
	q.ringMu.Lock()
	defer q.ringMu.Unlock()
	if q.ring.pending == 0 {
		return 0, end
	}
	if from >= q.written() && from < end {
		n, _ = q.ring.copyTo(dst[:min(int64(len(dst)), int64(end-from))], from)
	}
	return n, min(end, q.written())
}

// SweepRings frees idle rings without pending units if the budget is nearly exhausted. Call it once
// a second.
func (t *Table) SweepRings() {
	if !t.rings.nearlyFull() {
		return
	}
	t.Each(func(q *Queue) bool {
		if !q.writeMu.TryLock() {
			return true
		}
		q.idle = min(q.idle+1, ringIdleTicks)
		if q.idle == ringIdleTicks && q.ring.pending == 0 {
			q.ringMu.Lock()
			q.ring.drop(&t.rings)
			q.ringMu.Unlock()
		}
		q.writeMu.Unlock()
		return true
	})
}
