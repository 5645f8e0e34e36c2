package consumequeue

import (
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// ringUnitBytes is the size of a Unit in memory.
const ringUnitBytes = 24

// unitRing holds the newest units of one queue, [end-count, end). The slot of offset o is o &
// (len-1). Not safe for more than one goroutine; Queue.ringMu guards it.
type unitRing struct {
	units []format.Unit // length 0 or a power of two from ringUnitsMin to ringUnitsMax
	count int
	end   message.QueueOffset
}

// ringBudget bounds the bytes of all rings.
type ringBudget struct {
	limit int64
	used  atomic.Int64
}

func (b *ringBudget) reserve(units int) bool {
	n := int64(units) * ringUnitBytes
	if b.used.Add(n) > b.limit {
		b.used.Add(-n)
		return false
	}
	return true
}

func (b *ringBudget) release(units int) { b.used.Add(-int64(units) * ringUnitBytes) }

// nearlyFull reports whether idle rings should be freed.
func (b *ringBudget) nearlyFull() bool { return b.used.Load() > b.limit/4*3 }

// push appends units starting at offset first. After a gap it discards the older ones.
func (r *unitRing) push(first message.QueueOffset, units []format.Unit, budget *ringBudget) {
	if len(units) > ringUnitsMax {
		first += message.QueueOffset(len(units) - ringUnitsMax)
		units = units[len(units)-ringUnitsMax:]
		r.count = 0
	}
	if first != r.end {
		r.count = 0
	}
	r.grow(r.count+len(units), budget)
	if len(r.units) == 0 {
		r.count, r.end = 0, first+message.QueueOffset(len(units))
		return
	}
	if len(units) > len(r.units) {
		first += message.QueueOffset(len(units) - len(r.units))
		units = units[len(units)-len(r.units):]
	}
	mask := len(r.units) - 1
	at := int(first) & mask
	n := copy(r.units[at:], units)
	copy(r.units, units[n:])
	r.end = first + message.QueueOffset(len(units))
	r.count = min(r.count+len(units), len(r.units))
}

// grow enlarges the ring towards want units, within ringUnitsMax and the budget.
func (r *unitRing) grow(want int, budget *ringBudget) {
	size := max(len(r.units), ringUnitsMin)
	for size < want && size < ringUnitsMax {
		size *= 2
	}
	for ; size > len(r.units); size /= 2 {
		if size < ringUnitsMin {
			return
		}
		if !budget.reserve(size - len(r.units)) {
			continue
		}
		grown := make([]format.Unit, size)
		for o := r.end - message.QueueOffset(r.count); o < r.end; o++ {
			grown[int(o)&(size-1)] = r.units[int(o)&(len(r.units)-1)]
		}
		r.units = grown
		return
	}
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

// drop frees the ring.
func (r *unitRing) drop(budget *ringBudget) {
	budget.release(len(r.units))
	r.units, r.count = nil, 0
}

// SweepRings frees idle rings if the budget is nearly exhausted. Call it once a second.
func (t *Table) SweepRings() {
	if !t.rings.nearlyFull() {
		return
	}
	t.Each(func(q *Queue) bool {
		q.ringMu.Lock()
		if len(q.ring.units) > 0 {
			if q.idle++; q.idle >= ringIdleTicks {
				q.ring.drop(&t.rings)
				q.idle = 0
			}
		}
		q.ringMu.Unlock()
		return true
	})
}
