package quota

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"

	"peregrine/internal/account"
	"peregrine/internal/stagetime"
	"peregrine/store"
	"peregrine/wire"
)

// Space is the disk, as store.Store reports it.
type Space interface {
	Room() (room, total int64)
	SetShortOfSpace(short bool)
}

// Disk keeps any one user from filling the disk, which would stop the sends of all others. It
// admits everything while the disk limit can delete old files, since no send is stopped then.
//
// Most of the disk is free for all. Of its last part, the reserve, a user may have written as much
// as still remains. The accounts are not durable: after a restart a user can take half of what is
// then left, which is still not the end.
//
// It is safe for concurrent use. A nil *Disk, that of a broker without tenants, admits everything.
type Disk struct {
	space    Space
	isExempt func(account.ID) bool
	promised atomic.Int64 // bytes that the delivery of the waiting messages will take
	keys     waitingKeys

	mu      sync.Mutex // guards the fields below; leaf
	holders map[account.ID]holding
}

// share is one of the three parts of a holding. A user whose sends are refused must still be able
// to fail the messages that it has, and to commit offsets.
type share uint8

const (
	forMessages share = iota // includes the others
	forCopies                // the retries and dead letters that consumers ask for
	forState                 // the state log
)

// holding is the bytes that an account has written into the reserve, by share.
type holding [3]int64

func (h holding) plus(s share, n int64) holding {
	h[forMessages] += n
	if s != forMessages {
		h[s] += n
	}
	return h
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
	return room - max(d.promised.Load(), 0) - max(d.keys.bytes.Load(), 0), min(total/reserveDivisor, reserveBytesMax)
}

// counts reports whether a write of n bytes is charged to id, and returns the room after it.
func (d *Disk) counts(id account.ID, n int64) (room int64, ok bool) {
	if d == nil {
		return 0, false
	}
	room, reserve := d.measure()
	return room - n, room-n < reserve && id.IsTenant() && !d.isExempt(id)
}

// admit charges n bytes that a request of id is about to make the broker write, now or later. It
// returns SYSTEM_BUSY if that would exceed the share.
//
// hot: 0 allocs on success; atomic loads only until the reserve is reached.
func (d *Disk) admit(id account.ID, s share, n int64) *wire.Error {
	room, ok := d.counts(id, n)
	if !ok {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.holders[id]
	if h[s]+n > room {
		return shareExceeded(id, h[forMessages], room+n)
	}
	d.holders[id] = h.plus(s, n)
	return nil
}

// charge is admit for what cannot be refused.
func (d *Disk) charge(id account.ID, s share, n int64) {
	if _, ok := d.counts(id, 0); !ok {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.holders[id] = d.holders[id].plus(s, n)
}

func shareExceeded(id account.ID, held, room int64) *wire.Error {
	return wire.Busy(wire.CauseDiskShare, fmt.Sprintf("[QUOTA]the disk is nearly full and %v has used its share of the rest: "+
		"it has written %d bytes, and %d remain; add space or lower fileReservedTime", id, held, max(room, 0)))
}

// promise sets n bytes aside for the delivery of a stored message that waits. Otherwise a user
// could store half a disk of timers, whose delivery would then fill the rest. A negative n reports
// a delivery. Either counts only until Review has measured the waiting messages themselves.
// keyBytes goes to waitingKeys.
//
// hot: 0 allocs.
func (d *Disk) promise(n, keyBytes int64) {
	d.promised.Add(n)
	d.keys.add(keyBytes)
}

// waitingKeys is the index space that waiting messages with many keys will need beyond their
// Footprint. Measuring it would take reading them all, so it is counted as they come and go.
type waitingKeys struct {
	bytes  atomic.Int64
	recent atomic.Int64 // what was added in the current keysPeriod
	since  int64        // the start of the current keysPeriod; owned by review
}

func (k *waitingKeys) add(n int64) {
	k.bytes.Add(n)
	k.recent.Add(max(n, 0))
}

// review forgets the keys of messages that were rolled back or recalled, which no append shows.
// pending is the Footprint of all waiting messages.
func (k *waitingKeys) review(pending int64) {
	counted := k.bytes.Load()
	most := pending * store.IndexGrowthMax
	if now := stagetime.Now(); now-k.since > int64(keysPeriod) {
		k.since = now
		most = min(most, k.recent.Swap(0))
	}
	k.bytes.Add(max(min(counted, most), 0) - counted)
}

// HasRoom reports whether n bytes fit before the reserve, for a write that can be done without.
func (d *Disk) HasRoom(n int64) bool {
	if d == nil {
		return true
	}
	room, reserve := d.measure()
	return room-n >= reserve
}

// checkState returns SYSTEM_BUSY if id has used its share forState. Some of that is left on a full
// disk, so that consumers can drain it.
func (d *Disk) checkState(id account.ID) *wire.Error {
	room, ok := d.counts(id, 0)
	if !ok {
		return nil
	}
	_, reserve := d.measure()
	d.mu.Lock()
	defer d.mu.Unlock()
	if h := d.holders[id]; h[forState] > max(room, reserve/16) {
		return shareExceeded(id, h[forMessages], room)
	}
	return nil
}

// Review gives back what retention has freed, and replaces the promises by the result of pending:
// the bytes that the delivery of all waiting messages will take. So neither a restart nor a
// rollback leaves them wrong. Call it about once a second, from one goroutine.
func (d *Disk) Review(pending func() int64) {
	// Replace only the promises that were made before the measurement. Those made while pending
	// runs are kept, since it may miss their messages.
	before := d.promised.Load()
	promised := d.promised.Add(pending() - before)
	d.keys.review(promised)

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
		charged += h[forMessages]
	}
	// A record does not name its user, so freed space is credited to all in proportion.
	kept := min(float64(reserve-room)/float64(max(charged, 1)), 1)
	scale := func(n int64) int64 { return int64(float64(n) * kept) }
	for id, h := range d.holders {
		d.holders[id] = holding{scale(h[forMessages]), scale(h[forCopies]), scale(h[forState])}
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
		held[id] = h[forMessages]
	}
	return held
}
