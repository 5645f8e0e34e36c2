package quota

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"

	"peregrine/internal/account"
	"peregrine/wire"
)

// Space is the disk, as store.Store reports it.
type Space interface {
	Room() (room, total int64)
	SetShortOfSpace(short bool)
}

// Disk keeps any one user from filling the disk, which would stop the sends of all others or delete
// their messages.
//
// Most of the disk is free for all. Of its last part, the reserve, a user may have written as much
// as still remains. The accounts are not durable: after a restart a user can take half of what is
// then left, which is still not the end.
//
// It is safe for concurrent use. A nil *Disk, that of a broker without policies, admits everything.
type Disk struct {
	space    Space
	isExempt func(account.ID) bool
	promised atomic.Int64 // bytes that the delivery of the waiting messages will take

	mu      sync.Mutex // guards the fields below; leaf
	holders map[account.ID]holding
}

// holding is what an account has written into the reserve.
type holding struct {
	bytes  int64
	state  int64 // the part of bytes that is in the state log
	copies int64 // the part that AdmitCopy has charged
}

// NewDisk returns a Disk. isExempt reports the administrators, and must not block.
func NewDisk(space Space, isExempt func(account.ID) bool) *Disk {
	return &Disk{space: space, isExempt: isExempt, holders: map[account.ID]holding{}}
}

// measure returns the bytes that are neither written nor promised, and the size of the reserve.
//
// hot: atomic loads only.
func (d *Disk) measure() (room, reserve int64) {
	room, total := d.space.Room()
	if total == 0 {
		return math.MaxInt64, 0
	}
	return room - max(d.promised.Load(), 0), min(total/reserveDivisor, reserveBytesMax)
}

// counts reports whether a write of n bytes is charged to id, and returns the room after it.
func (d *Disk) counts(id account.ID, n int64) (room int64, ok bool) {
	if d == nil {
		return 0, false
	}
	room, reserve := d.measure()
	return room - n, room-n < reserve && id.IsTenant() && !d.isExempt(id)
}

// Admit charges n bytes that a request of id is about to make the broker write, now or later. It
// returns SYSTEM_BUSY if that would exceed the account's share.
//
// hot: 0 allocs on success; atomic loads only until the reserve is reached.
func (d *Disk) Admit(id account.ID, n int64) *wire.Error {
	room, ok := d.counts(id, n)
	if !ok {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	if h.bytes+n > room {
		return shareExceeded(id, h.bytes, room+n)
	}
	h.bytes += n
	d.holders[id] = h
	return nil
}

// AdmitCopy is Admit for a retry or a dead letter that a consumer asks for. Only such copies count
// against it, so that a user whose sends are refused can still fail the messages that it has.
func (d *Disk) AdmitCopy(id account.ID, n int64) *wire.Error {
	room, ok := d.counts(id, n)
	if !ok {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	if h.copies+n > room {
		return shareExceeded(id, h.bytes, room+n)
	}
	h.bytes += n
	h.copies += n
	d.holders[id] = h
	return nil
}

func shareExceeded(id account.ID, held, room int64) *wire.Error {
	return wire.Busy(wire.CauseDiskShare, fmt.Sprintf("[QUOTA]the disk is nearly full and %v has used its share of the rest: "+
		"it has written %d bytes, and %d remain; add space or lower fileReservedTime", id, held, max(room, 0)))
}

// Promise sets n bytes aside for the delivery of a stored message that waits. Otherwise a user
// could store half a disk of timers, whose delivery would then fill the rest. A negative n reports
// a delivery. Either counts only until Review has measured the waiting messages themselves.
//
// hot: 0 allocs.
func (d *Disk) Promise(n int64) {
	if d != nil {
		d.promised.Add(n)
	}
}

// HasRoom reports whether n bytes fit before the reserve, for a write that can be done without.
func (d *Disk) HasRoom(n int64) bool {
	if d == nil {
		return true
	}
	room, reserve := d.measure()
	return room-n >= reserve
}

// AdmitChange is Admit for a request that may change a table, by a size that ChargeChange reports
// afterwards. Only such changes count against it, so that a user whose sends are refused can still
// commit offsets and lock queues. So can all users on a full disk.
func (d *Disk) AdmitChange(id account.ID) *wire.Error {
	room, ok := d.counts(id, 0)
	if !ok {
		return nil
	}
	_, reserve := d.measure()
	d.mu.Lock()
	defer d.mu.Unlock()
	if h := d.holders[id]; h.state > max(room, reserve/16) {
		return shareExceeded(id, h.bytes, room)
	}
	return nil
}

// ChargeChange charges n bytes of the state log.
func (d *Disk) ChargeChange(id account.ID, n int64) {
	if _, ok := d.counts(id, 0); !ok || n == 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	d.holders[id] = holding{bytes: h.bytes + n, state: h.state + n, copies: h.copies}
}

// Review gives back what retention has freed, and replaces the promises by the result of pending:
// the bytes that the delivery of all waiting messages will take. So neither a restart nor a
// rollback leaves them wrong. Call it about once a second, from one goroutine.
func (d *Disk) Review(pending func() int64) {
	before := d.promised.Load() // later promises are kept, since pending may miss their messages
	d.promised.Add(pending() - before)

	d.mu.Lock()
	defer d.mu.Unlock()
	room, reserve := d.measure()
	d.space.SetShortOfSpace(room < reserve)
	if room >= reserve {
		clear(d.holders)
		return
	}
	var charged int64
	for _, h := range d.holders {
		charged += h.bytes
	}
	// A record does not name its user, so freed space is credited to all in proportion.
	kept := min(float64(reserve-room)/float64(max(charged, 1)), 1)
	scale := func(n int64) int64 { return int64(float64(n) * kept) }
	for id, h := range d.holders {
		d.holders[id] = holding{bytes: scale(h.bytes), state: scale(h.state), copies: scale(h.copies)}
	}
}

// Holders returns the bytes of the reserve that each account has written.
func (d *Disk) Holders() map[account.ID]int64 {
	if d == nil {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	held := make(map[account.ID]int64, len(d.holders))
	for id, h := range d.holders {
		held[id] = h.bytes
	}
	return held
}
