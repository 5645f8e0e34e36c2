package bench

import "math/bits"

// Opaques lie in [opaqueBase, opaqueBase + 1<<opaqueBits). They always have ten digits, so JSON
// frames can be patched in place.
const (
	opaqueBase = 1_000_000_000
	opaqueBits = 30
)

// request is the state of a request in flight.
type request struct {
	intendedNs int64  // scheduled send time; equals sentNs in a closed loop
	sentNs     int64  // when it was added to the send buffer
	sequence   uint64 // of its first message
	bytes      int32  // of its bodies
	queue      int32  // queue id or, for a pull, index in puller.queues
	generation uint32
	waiting    bool
	delayed    bool // its messages carry a delay level
}

// inflight tracks a connection's pending requests. Responses may arrive in any order, so each
// opaque encodes a slot and a generation, which detects stale or unknown responses.
type inflight struct {
	slots    []request
	free     []uint32 // stack of free slots
	slotBits uint
}

func newInflight(capacity int) inflight {
	t := inflight{slots: make([]request, capacity), free: make([]uint32, capacity), slotBits: uint(bits.Len(uint(capacity - 1)))}
	for i := range t.free {
		t.free[i] = uint32(capacity - 1 - i)
	}
	return t
}

func (t *inflight) full() bool { return len(t.free) == 0 }

// add stores a request and returns its opaque. The table must not be full.
//
// hot: 0 allocs
func (t *inflight) add(what request) (opaque int32) {
	last := len(t.free) - 1
	slot := t.free[last]
	t.free = t.free[:last]
	r := &t.slots[slot]
	what.generation = r.generation + 1
	what.waiting = true
	*r = what
	return opaqueBase + int32((r.generation<<t.slotBits|slot)&(1<<opaqueBits-1))
}

// remove removes and returns the pending request with the given opaque, if any.
//
// hot: 0 allocs
func (t *inflight) remove(opaque int32) (r request, ok bool) {
	n := uint32(opaque - opaqueBase)
	slot := n & (1<<t.slotBits - 1)
	if opaque < opaqueBase || n >= 1<<opaqueBits || int(slot) >= len(t.slots) {
		return request{}, false
	}
	p := &t.slots[slot]
	generationMask := uint32(1)<<(opaqueBits-t.slotBits) - 1
	if !p.waiting || p.generation&generationMask != n>>t.slotBits {
		return request{}, false
	}
	p.waiting = false
	t.free = append(t.free, slot)
	return *p, true
}

// removeAll removes all pending requests and calls each for every one.
func (t *inflight) removeAll(each func(r request)) {
	for i := range t.slots {
		if p := &t.slots[i]; p.waiting {
			p.waiting = false
			t.free = append(t.free, uint32(i))
			each(*p)
		}
	}
}
