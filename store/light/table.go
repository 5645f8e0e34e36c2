package light

import (
	"hash/maphash"
	"slices"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
)

// queue is what is in memory of a light queue.
type queue struct {
	head // as far as the log is applied
	// next is the offset of the next append, once assigning is set. While the queue is pinned, it
	// belongs to the append lock.
	next      message.QueueOffset
	pins      int32  // appends that hold a pointer to next
	assigning bool   // this broker has appended to the queue, or was about to
	awaited   bool   // a tenant has been charged for it, and its first message is still to come
	owner     uint16 // an index into table.owners; 0 until it is charged or has a message
}

// id stands for a queue's name. It is a hash of 128 bits with secret seeds, so no two names can be
// expected or made to share one.
type id [2]uint64

var seeds = [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}

func idOf[Text string | []byte](name Text) id {
	return id{maphash.Bytes(seeds[0], []byte(name)), maphash.Bytes(seeds[1], []byte(name))}
}

// table holds the queues. It has no names and almost no pointers, which takes a third off its size
// and saves the garbage collector from scanning it. A queue keeps its address until it is dropped.
type table struct {
	slots  map[id]int32
	chunks []*[chunkQueues]queue
	free   []int32 // with those in slots, all slots below some number

	memory   *budget.Pool
	accounts Accounts // may be nil
	owners   []account.ID
}

// unknownOwner is the owner of a queue that no tenant has created since the start.
const unknownOwner = 1

func newTable(memory *budget.Pool, accounts Accounts) table {
	memory.SetUsed(0)
	return table{slots: map[id]int32{}, memory: memory, accounts: accounts, owners: make([]account.ID, unknownOwner+1)}
}

// numberOf returns the value of queue.owner for a tenant.
func (t *table) numberOf(owner account.ID) uint16 {
	if i := slices.Index(t.owners, owner); i >= 0 {
		return uint16(i)
	}
	if len(t.owners) == 1<<16 {
		return unknownOwner
	}
	t.owners = append(t.owners, owner)
	return uint16(len(t.owners) - 1)
}

func (t *table) len() int { return len(t.slots) }

func (t *table) at(slot int32) *queue { return &t.chunks[slot/chunkQueues][slot%chunkQueues] }

// find returns a queue, or nil.
func (t *table) find(key id) *queue {
	if slot, ok := t.slots[key]; ok {
		return t.at(slot)
	}
	return nil
}

// get returns a queue, adding it if necessary.
func (t *table) get(key id) *queue {
	if q := t.find(key); q != nil {
		return q
	}

	// Without a free slot, exactly the slots below len(t.slots) are in use.
	slot := int32(len(t.slots))
	if n := len(t.free); n > 0 {
		slot = t.free[n-1]
		t.free = t.free[:n-1]
	} else if int(slot) == len(t.chunks)*chunkQueues {
		// Chunks never move, because an append holds a pointer into a queue.
		t.chunks = append(t.chunks, new([chunkQueues]queue))
	}
	t.slots[key] = slot
	t.memory.Add(account.None, queueBytes)
	return t.at(slot)
}

func (t *table) headOf(key id) head {
	if q := t.find(key); q != nil {
		return q.head
	}
	return head{}
}

func (t *table) setHead(key id, h head) {
	q := t.get(key)
	q.head = h
	if h.max > 0 {
		q.awaited = false
		q.owner = max(q.owner, unknownOwner)
	}
	t.dropIfUnused(key, q)
}

// dropIfUnused frees the slot of a queue that has no offset to remember and no append in progress.
func (t *table) dropIfUnused(key id, q *queue) {
	hasNoOffset := q.max == 0 && q.next == 0
	isUnused := q.pins == 0 && hasNoOffset && !q.awaited
	if isUnused && t.find(key) == q {
		if q.owner != 0 && t.accounts != nil {
			t.accounts.Release(t.owners[q.owner])
		}
		*q = queue{}
		t.free = append(t.free, t.slots[key])
		delete(t.slots, key)
		t.memory.Add(account.None, -queueBytes)
	}
}
