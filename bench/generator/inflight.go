package generator

import "math/bits"

// Opaques lie in [opaqueBase, opaqueBase + 1<<opaqueBits). They always have ten digits, so JSON
// frames can be patched in place.
const (
	opaqueBase = 1_000_000_000
	opaqueBits = 30
)

// These requests have fixed opaques, and no entry in the table of their connection.
const (
	opaqueGreeting  = 1 // a request that must succeed before the load can use a new connection
	opaqueUntracked = 2 // a heartbeat or a commit, of which only a failure counts
)

type requestKind uint8

const (
	requestSend requestKind = iota
	requestPoll             // a pull, a pop or a receive
	requestAck
)

// request is the state of a request in flight.
type request struct {
	intendedNs  int64  // scheduled send time; equals sentNs in a closed loop
	sentNs      int64  // when it was added to the send buffer
	sequence    uint64 // of its first message; for a poll, consumer.pass
	bytes       int32  // of its bodies
	queue       int32  // numbered as in target; for a consumer, the index in consumer.polls
	generation  uint32
	kind        requestKind
	waiting     bool
	hasMessages bool // its response has delivered messages
	delayed     bool // its messages carry a delay level
}

// inflight tracks a connection's pending requests. Responses may arrive in any order, so each
// opaque encodes a slot and a generation, which detects stale or unknown responses.
type inflight struct {
	slots    []request // grows up to capacity
	free     []uint32  // stack of free slots
	capacity int
	slotBits uint
}

func newInflight(capacity int) inflight {
	return inflight{capacity: capacity, slotBits: uint(bits.Len(uint(capacity - 1)))}
}

func (t *inflight) full() bool { return len(t.free) == 0 && len(t.slots) == t.capacity }

// add stores a request and returns its opaque. The table must not be full.
//
// hot: 0 allocs once the table has grown
func (t *inflight) add(what request) (opaque int32) {
	if len(t.free) == 0 {
		t.free = append(t.free, uint32(len(t.slots)))
		t.slots = append(t.slots, request{})
	}
	last := len(t.free) - 1
	slot := t.free[last]
	t.free = t.free[:last]
	r := &t.slots[slot]
	what.generation = r.generation + 1
	what.waiting = true
	*r = what
	return opaqueBase + int32((r.generation<<t.slotBits|slot)&(1<<opaqueBits-1))
}

// find returns the pending request with the given opaque, or nil. The result is valid until the
// next call of add.
//
// hot: 0 allocs
func (t *inflight) find(opaque int32) *request {
	n := uint32(opaque - opaqueBase)
	slot := n & (1<<t.slotBits - 1)
	if opaque < opaqueBase || n >= 1<<opaqueBits || int(slot) >= len(t.slots) {
		return nil
	}
	p := &t.slots[slot]
	generationMask := uint32(1)<<(opaqueBits-t.slotBits) - 1
	if !p.waiting || p.generation&generationMask != n>>t.slotBits {
		return nil
	}
	return p
}

// remove removes and returns the pending request with the given opaque, if any.
//
// hot: 0 allocs
func (t *inflight) remove(opaque int32) (r request, ok bool) {
	p := t.find(opaque)
	if p == nil {
		return request{}, false
	}
	p.waiting = false
	t.free = append(t.free, uint32(opaque-opaqueBase)&(1<<t.slotBits-1))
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
