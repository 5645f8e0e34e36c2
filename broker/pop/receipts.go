package pop

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/internal/message"
	"peregrine/store"
)

// A renewed delivery is invisible for hours, which is right only while a client has the message. A
// response that was written may still be lost, so the front end reports what has become of each:
//
//   - Confirm: the client has read it. That is logged with the client's Recipient.
//   - GiveBack, Doubt: the client lacks it, or may. The renewal ends.
//   - Release: the client is gone.
//
// A restart ends all sessions. Recover lets a confirmed delivery wait for its recipient, and Adopt
// renews it again when that is back. This needs a log that has lost no ack: a client does not
// repeat an ack that has succeeded, so its message would be renewed for hours and block an ordered
// queue. After a power cut or a failover, the delivery therefore ends with that wait.

// Cause is why deliveries become visible again before their invisible time has ended.
type Cause uint8

// The causes.
const (
	Unsent      Cause = iota // the response was not written completely
	Declined                 // the client has cancelled the call, has announced its end or is no longer admitted
	Unconfirmed              // the response may not have arrived
	Abandoned                // the client has vanished, perhaps because of the message
)

// Wait returns how long deliveries that are given back for this cause stay invisible, so that a
// client that has them after all can still acknowledge them.
func (c Cause) Wait() message.Millis {
	if c == Unconfirmed {
		return doubtWait
	}
	return 0
}

// IsExcuse reports whether the consumer is not known to have failed the messages, but may have seen
// them.
func (c Cause) IsExcuse() bool { return c == Declined || c == Unconfirmed }

// Excuse keeps a delivery from counting as an attempt. A message has only excusesMax of them, since
// one that crashes its consumer at once looks like a lost response, and must still become a dead
// letter. The zero value is not set.
type Excuse struct {
	isSet bool
	used  uint8
}

// Set says whether the present delivery is excused.
func (e *Excuse) Set(excused bool) {
	if excused && !e.isSet {
		e.used = min(e.used, excusesMax) + 1
	}
	e.isSet = excused
}

// IsSet reports whether the present delivery is excused.
func (e Excuse) IsSet() bool { return e.isSet }

// IsUsedUp reports whether the present delivery counts although it is excused.
func (e Excuse) IsUsedUp() bool { return e.isSet && e.used > excusesMax }

// countsAsAttempt reports whether the consumer may have failed d, which has expired.
func (d *delivery) countsAsAttempt() bool {
	return !d.is(flagAcked) && (!d.is(flagSuspended) || d.IsUsedUp())
}

// returned builds the entry that gives d back: its auto-renew ends, and it becomes visible at due
// at the latest. The subscription's alarm then retries it like any other expired delivery.
func (d *delivery) returned(due message.Millis, why Cause) entry {
	e := d.entry(d.lease)
	e.due = min(e.due, due)
	e.flags = e.flags&^flagRenewed | flagChanged
	e.excused = why.IsExcuse()
	if why != Abandoned {
		e.flags |= flagSuspended
	}
	return e
}

// noteArrival is called when d is acknowledged. If d is ordered and its arrival at the client was
// in doubt, noteArrival adds d to arrived, which the caller passes to prolongFollowers.
//
// hot: 0 allocs otherwise.
func (d *delivery) noteArrival(arrived map[*queue]message.QueueOffset) map[*queue]message.QueueOffset {
	if !d.IsSet() || !d.is(flagOrdered) {
		return arrived
	}
	if arrived == nil {
		arrived = map[*queue]message.QueueOffset{}
	}
	arrived[d.queue] = d.offset
	return arrived
}

// prolongFollowers is called after the acks of ordered deliveries whose arrival was in doubt. The
// acks show that the client has the response after all, and is working through the rest of the
// batch. So the later deliveries of the batch stay invisible for FollowerWait, and no other member
// gets the queue yet.
func (sub *subscription) prolongFollowers(arrived map[*queue]message.QueueOffset, now message.Millis) {
	if len(arrived) == 0 {
		return
	}
	var entries []entry
	for q := range sub.eachQueue {
		acked, ok := arrived[q]
		if !ok {
			continue
		}
		for _, d := range q.batch() {
			isInDoubt := d.IsSet() && !d.is(flagAcked|flagRenewed) && d.due > now
			if d.offset > acked && isInDoubt {
				e := d.entry(d.lease)
				e.due = max(d.due, now+FollowerWait)
				e.excused = true
				entries = append(entries, e)
			}
		}
	}
	sub.force(entries)
}

// Recipient identifies, in the POP log, the client that has received a delivery. It is never 0, and
// fits the field of a pop time, in which it is stored.
type Recipient uint64

// RecipientOf returns the Recipient of a client, by which the client gets its renewed deliveries
// back after a restart of the broker. It includes the boot of this machine. So no client gets them
// back after a power cut, which may have lost their acks, however many starts later.
func (s *Service) RecipientOf(user, clientID string) Recipient {
	sum := sha256.Sum256(appendText(appendText(appendText(nil, s.boot), user), clientID))
	return Recipient(binary.BigEndian.Uint64(sum[:])>>4 | 2)
}

func (d *delivery) confirmation(by Recipient) entry {
	e := d.queue.entry(opConfirm, d.offset)
	e.popTime = message.Millis(by)
	return e
}

// acksMissing is the entry with which noteUnlogged says that the log lacks acks. It is an opConfirm
// for the Recipient 1, which no client has.
var acksMissing = entry{op: opConfirm, lease: lease{popTime: 1}}

func (sub *subscription) applyConfirm(e *entry) {
	if e.popTime == acksMissing.popTime {
		sub.missesAcks = true
		return
	}
	if q := sub.queue(e.retry, e.id); q != nil {
		if d := q.find(e.offset); d != nil {
			d.recipient = Recipient(e.popTime)
			sub.hasConfirmed = true
			sub.touch(q)
		}
	}
}

// noteUnlogged is called after a change that was applied but not logged. If the subscription has
// confirmed deliveries, it logs acksMissing once, in the room that a full disk keeps for urgent
// records. Otherwise a restart would trust the log, and renew messages that have been acknowledged.
func (sub *subscription) noteUnlogged() {
	sub.unlogged = true
	if sub.hasConfirmed && !sub.missesAcks {
		sub.missesAcks = true
		// An error is ignored, since the next snapshot has this entry too.
		_ = sub.log([]entry{acksMissing})
	}
}

// IsSettled reports whether all deliveries that the handles name have ended, expired or changed. It
// returns false if it cannot tell without blocking.
//
// hot: 0 allocs.
func (s *Service) IsSettled(group, topic string, handles []Handle) bool {
	if anyLite(handles) {
		return false
	}
	sub, err := s.lockFor(subKey{group, topic}, store.NonBlocking)
	if sub == nil {
		return err == nil
	}
	defer sub.unlock()
	now := s.o.Store.Now()
	return !slices.ContainsFunc(handles, func(h Handle) bool { return sub.lookup(h, now) != nil })
}

// Confirm logs that the client by has received these auto-renewed deliveries, so that it can keep
// them after a restart of the broker. It ignores stale handles.
func (s *Service) Confirm(group, topic string, handles []Handle, by Recipient) {
	for _, h := range handles {
		if h.isLite() {
			s.lite.Confirm(group, topic, h)
		}
	}
	s.changeEach(subKey{group, topic}, handles, func(d *delivery, _ message.Millis) (entry, bool) {
		return d.confirmation(by), d.is(flagRenewed)
	})
}

// GiveBack makes deliveries visible after why.Wait. It ignores stale handles.
func (s *Service) GiveBack(group, topic string, handles []Handle, why Cause) {
	for _, h := range handles {
		if h.isLite() {
			s.lite.GiveBack(group, topic, h, why)
		}
	}
	s.changeEach(subKey{group, topic}, handles, func(d *delivery, now message.Millis) (entry, bool) {
		return d.returned(now+why.Wait(), why), true
	})
}

// changeEach commits the entries that change returns for the open deliveries, except lite ones.
func (s *Service) changeEach(key subKey, handles []Handle, change func(*delivery, message.Millis) (entry, bool)) {
	sub := s.lock(key, false)
	if sub == nil {
		return
	}
	defer sub.unlock()
	now := s.o.Store.Now()

	// As in Ack, first catch up with offsets that others have committed and with deleted queues. If
	// that fails, the next pop tries again.
	for _, h := range handles {
		if q := sub.queue(h.Retry, h.QueueID); q != nil {
			_ = sub.follow(q, now)
		}
	}
	var entries []entry
	for _, h := range handles {
		if h.isLite() {
			continue
		}
		if d := sub.lookup(h, now); d != nil {
			if e, ok := change(d, now); ok {
				entries = append(entries, e)
			}
		}
	}
	sub.force(entries)
}

// Release ends the renewal of owner's messages and makes them visible at once. Cancel its pops
// first.
func (s *Service) Release(owner clients.ConnID, why Cause) {
	s.ReleaseTopics(owner, why, func(string) bool { return true })
}

// ReleaseTopics is Release for the topics that match. match must not call the Service.
func (s *Service) ReleaseTopics(owner clients.ConnID, why Cause, match func(topic string) bool) {
	if s.lite != nil {
		s.lite.Release(owner, why, match)
	}
	for _, sub := range s.registry.ownedBy(owner) {
		if match(sub.topic) {
			sub.visit(func(sub *subscription) {
				sub.release(owner, 0, why)
				if sub.owned[owner] == 0 {
					delete(sub.owned, owner)
					s.registry.removeOwner(owner, sub)
				}
			})
		}
	}
}

// Doubt is called when the recent responses to the connection owner may have been lost. It ends the
// auto-renew of the messages that owner has popped within the given time. They become visible after
// doubtWait, unless the client acknowledges them first.
func (s *Service) Doubt(owner clients.ConnID, within time.Duration) {
	since := s.o.Store.Now() - message.Millis(within.Milliseconds())
	if s.lite != nil {
		s.lite.Doubt(owner, since)
	}
	for _, sub := range s.registry.ownedBy(owner) {
		sub.visit(func(sub *subscription) { sub.release(owner, since, Unconfirmed) })
	}
}

func (sub *subscription) release(owner clients.ConnID, since message.Millis, why Cause) {
	due := sub.s.o.Store.Now() + why.Wait()
	var entries []entry
	for _, d := range sub.timeouts {
		if d.owner == owner && d.popTime >= since {
			entries = append(entries, d.returned(due, why))
		}
	}
	sub.force(entries)
}

// hasAllAcks reports whether the log that this broker has recovered is the same log that it last
// wrote to, and so has every ack that succeeded. A power cut can lose acks too. That case needs no
// check here, because after a new boot no client has its former Recipient.
func (s *Service) hasAllAcks() bool {
	return s.boot != "" && !s.config.Load().StartsAsSlave() && !s.o.Store.Recovery().HistoryUnknown()
}

// RestartWait returns how long an auto-renewed delivery stays invisible after a restart or a
// failover. The time is longer if a client is confirmed to have the message, so that the client can
// reconnect.
func RestartWait(confirmed bool) message.Millis {
	if confirmed {
		return recipientWait
	}
	return unconfirmedWait
}

// suspendRenewals makes the auto-renewed deliveries of q expire soon after a restart. Their
// connections are gone, so no Release would ever end them, and they would stay invisible for hours.
// With mayAdopt, a delivery that a client is confirmed to have is renewed again if that client
// reconnects in time; see Adopt.
func (sub *subscription) suspendRenewals(q *queue, now message.Millis, mayAdopt bool) {
	for d := range q.each {
		if !d.is(flagRenewed) || d.is(flagAcked) {
			continue
		}
		by := d.recipient
		wait := RestartWait(by != 0)
		e := d.returned(now+wait, Unconfirmed)
		if by == 0 || !mayAdopt {
			sub.apply(&e)
			continue
		}

		// The delivery now expires after the wait, but keeps flagRenewed and its confirmation. If
		// the broker restarts again before the client is back, the client can still adopt the
		// delivery.
		e.flags |= flagRenewed
		sub.applyAll([]entry{e, d.confirmation(by)})
		sub.s.orphans.add(by, sub, d, now+wait)
	}
}

// Adopt is called when the client by has reconnected after a restart of the broker. It resumes the
// auto-renew of the deliveries that the client had, now for the connection owner.
// It reports whether any delivery was waiting for that client.
func (s *Service) Adopt(by Recipient, owner clients.ConnID) bool {
	waiting := s.orphans.take(by)
	for sub, list := range waiting {
		sub.visit(func(sub *subscription) { sub.adopt(list, by, owner) })
	}
	return len(waiting) > 0
}

func (sub *subscription) adopt(list []*delivery, by Recipient, owner clients.ConnID) {
	now := sub.s.o.Store.Now()
	var entries, confirmations []entry
	for _, d := range list {
		isHeld := d.queue != nil && d.recipient == by && d.index >= 0
		if !isHeld || d.due <= now {
			continue // it has ended, changed or expired meanwhile
		}
		e := d.entry(d.lease)
		e.owner = owner
		e.due = max(d.due, d.popTime+message.Millis(sub.s.config.Load().RenewMaxTimeMillis))
		e.flags &^= flagSuspended
		entries = append(entries, e)
		confirmations = append(confirmations, d.confirmation(by))
	}
	sub.force(append(entries, confirmations...))
}

// orphans are the auto-renewed deliveries from before a restart that wait for their clients to
// reconnect; see Adopt. It is safe for concurrent use.
type orphans struct {
	mu    sync.Mutex // leaf
	of    map[Recipient]map[*subscription][]*delivery
	until message.Millis
}

func (o *orphans) add(by Recipient, sub *subscription, d *delivery, until message.Millis) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.of == nil {
		o.of = map[Recipient]map[*subscription][]*delivery{}
	}
	if o.of[by] == nil {
		o.of[by] = map[*subscription][]*delivery{}
	}
	o.of[by][sub] = append(o.of[by][sub], d)
	o.until = until
}

func (o *orphans) take(by Recipient) map[*subscription][]*delivery {
	o.mu.Lock()
	defer o.mu.Unlock()
	taken := o.of[by]
	delete(o.of, by)
	return taken
}

func (o *orphans) forgetIfLate(now message.Millis) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if now > o.until {
		o.of = nil
	}
}
