package pop

import (
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// lookup returns the delivery that h identifies, if it is still invisible and unacknowledged.
func (sub *subscription) lookup(h Handle, now message.Millis) *delivery {
	q := sub.queue(h.Retry, h.QueueID)
	if q == nil {
		return nil
	}

	// A repeated or changed delivery has other times, so its earlier handles no longer match.
	d := q.find(h.Offset)
	if d == nil || d.popTime != h.PopTime || d.invisible != h.Invisible || d.is(flagOrdered) != h.Ordered {
		return nil
	}
	// The handle expires on time, however late the retry runs.
	if d.is(flagAcked) || d.due <= now {
		return nil
	}
	return d
}

// wasAcked reports whether h could be the unexpired handle of an acknowledged message. A client
// repeats an ack whose response it has lost, and that should succeed. Acknowledged messages are not
// remembered, so this rules out the other explanations.
func (sub *subscription) wasAcked(h Handle, now message.Millis) bool {
	q := sub.queue(h.Retry, h.QueueID)
	if q == nil || h.Offset < 0 || h.Offset >= q.next {
		return false // the message was never popped
	}
	if h.PopTime <= 0 || h.PopTime > now+stampLeadMax || h.Invisible > message.Millis(InvisibleMax.Milliseconds()) {
		return false // no pop gives out such a handle
	}
	if h.Invisible <= now-h.PopTime {
		return false // it has expired, so the message may have been retried instead
	}

	// Only an ordered delivery can exist and be acknowledged. Any other has a newer handle.
	if d := q.find(h.Offset); d != nil {
		return d.is(flagAcked) && d.popTime == h.PopTime && d.invisible == h.Invisible
	}
	// The delivery has ended before h expired: by an ack, or by a retry that was brought forward.
	return !sub.s.superseded.has(recentKey{q.serial, h.Offset})
}

// Ack acknowledges deliveries, with one log record for up to 1,024 of them. errs is nil if all
// succeeded, and otherwise has one element per handle. Acknowledging a message again succeeds while
// its handle has not expired.
func (s *Service) Ack(group, topic string, handles []Handle) (errs []*wire.Error) {
	if anyLite(handles) {
		return s.ackEach(group, topic, handles)
	}
	return s.ack(s.lock(subKey{group, topic}, false), handles)
}

// TryAck is Ack for an event loop, which must then wake the dispatcher. If ok is false, nothing has
// happened, and Ack must be called on a goroutine that may block.
//
// hot: 0 allocs on success.
func (s *Service) TryAck(group, topic string, handles []Handle) (errs []*wire.Error, ok bool) {
	if len(handles) > entriesPerRecord || anyLite(handles) {
		return nil, false
	}
	sub, err := s.lockFor(subKey{group, topic}, store.NonBlocking)
	if err != nil {
		return nil, false
	}
	return s.ack(sub, handles), true
}

// ack unlocks sub, which may be nil.
func (s *Service) ack(sub *subscription, handles []Handle) (errs []*wire.Error) {
	fail := func(i int, err *wire.Error) {
		if errs == nil {
			errs = make([]*wire.Error, len(handles))
		}
		errs[i] = err
		if err == ErrStaleHandle {
			s.counters.staleHandle.Add(1)
		}
	}

	// An ack creates no subscription: without one, no handle can be valid.
	if sub == nil {
		for i := range handles {
			fail(i, ErrStaleHandle)
		}
		return errs
	}
	defer sub.unlock()

	now := s.o.Store.Now()
	w := s.scratches.Get().(*scratch)
	defer s.scratches.Put(w)
	for from := 0; from < len(handles); from += entriesPerRecord {
		part := handles[from:min(from+entriesPerRecord, len(handles))]
		w.entries = w.entries[:0]
		var arrived map[*queue]message.QueueOffset
		var followed *queue
		var err *wire.Error
		for i, h := range part {
			// A foreign commit or a deletion may have ended the delivery, and the ack's own commit
			// would overwrite a foreign offset unseen.
			if q := sub.queue(h.Retry, h.QueueID); q != nil && q != followed && err == nil {
				followed = q
				err = sub.follow(q, now)
			}
			if d := sub.lookup(h, now); d != nil {
				arrived = d.noteArrival(arrived)
				w.entries = append(w.entries, d.queue.entry(opAck, d.offset))
			} else if !sub.wasAcked(h, now) {
				fail(from+i, ErrStaleHandle)
			}
		}

		// This is step 2 of the package comment.
		if err == nil {
			err = sub.commit(w.entries...)
		}
		if err == nil {
			s.counters.acked.Add(uint64(len(w.entries)))
			sub.prolongFollowers(arrived, now)
			continue
		}

		// Only the deliveries that are still there have failed. The other handles keep their
		// result.
		for i, h := range part {
			if sub.lookup(h, now) != nil {
				fail(from+i, err)
			}
		}
	}
	return errs
}

// withDelivery calls f with the delivery of h, under its subscription's lock.
func (s *Service) withDelivery(
	key subKey, h Handle, mode store.ReadMode, f func(*subscription, *delivery, message.Millis) *wire.Error,
) *wire.Error {
	sub, err := s.lockFor(key, mode)
	if err != nil {
		return err
	}
	if sub != nil {
		defer sub.unlock()
		now := s.o.Store.Now()

		// As in Ack, changes from outside come first.
		if q := sub.queue(h.Retry, h.QueueID); q != nil {
			if err := sub.follow(q, now); err != nil {
				return err
			}
		}
		if d := sub.lookup(h, now); d != nil {
			return f(sub, d, now)
		}
	}
	s.counters.staleHandle.Add(1)
	return ErrStaleHandle
}

// ChangeInvisible makes a message invisible for d from now, which may be 0, and returns its new
// handle. With suspend, the delivery is not counted. by pays for all changes but the first.
func (s *Service) ChangeInvisible(by account.ID, group, topic string, h Handle, d time.Duration, suspend bool) (Handle, *wire.Error) {
	return s.changeInvisible(by, subKey{group, topic}, h, d, suspend, store.Blocking)
}

// TryChangeInvisible is ChangeInvisible for an event loop, which must then wake the dispatcher. It
// may return ErrWouldBlock.
//
// hot: 0 allocs on success.
func (s *Service) TryChangeInvisible(by account.ID, group, topic string, h Handle, d time.Duration, suspend bool) (Handle, *wire.Error) {
	return s.changeInvisible(by, subKey{group, topic}, h, d, suspend, store.NonBlocking)
}

func (s *Service) changeInvisible(
	by account.ID, key subKey, h Handle, d time.Duration, suspend bool, mode store.ReadMode,
) (Handle, *wire.Error) {
	if d < 0 || d > InvisibleMax {
		return h, errInvisible
	}
	if h.isLite() {
		if mode == store.NonBlocking {
			return h, ErrWouldBlock
		}
		return s.lite.ChangeInvisible(key.group, key.topic, h, d, suspend)
	}
	err := s.withDelivery(key, h, mode, func(sub *subscription, old *delivery, now message.Millis) *wire.Error {
		// The pop time moves on even within one millisecond, so that the old handle becomes stale.
		// The client has now chosen the time itself, which ends a renewal.
		l := lease{
			popTime:   stamp(now, old.popTime+1),
			invisible: message.Millis(d.Milliseconds()),
			repeats:   old.repeats,
			flags:     old.flags&flagOrdered | flagChanged,
		}
		l.due = l.popTime + l.invisible
		if suspend {
			l.flags |= flagSuspended
		}

		// The first change is how a consumer fails a message, and is included in the delivery.
		e := old.entry(l)
		if old.is(flagChanged) && s.o.AdmitRenewal != nil {
			if err := s.o.AdmitRenewal(by); err != nil {
				return err
			}
			e.renewer = by
		}
		err := sub.commit(e)
		if err == nil {
			h.PopTime = l.popTime
			h.Invisible = l.invisible
		}
		return err
	})
	return h, err
}

// DeadLetter moves a delivered message to the group's dead letter queue and acknowledges it.
func (s *Service) DeadLetter(group, topic string, h Handle) *wire.Error {
	if h.isLite() {
		return s.deadLetterLite(group, topic, h)
	}
	// The message is read from the disk before the lock is taken, so that pops and acks go on.
	var place store.Place
	stale := s.withDelivery(subKey{group, topic}, h, store.Blocking, func(sub *subscription, d *delivery, _ message.Millis) *wire.Error {
		place = sub.place(d)
		return nil
	})
	if stale != nil {
		return stale
	}
	owner := s.o.Offsets.OwnerOf(group, topic)
	if place.NeedsPrefetch() {
		s.o.Store.Prefetch(owner, group, []store.Place{place})
	}

	// As in expireRound, the semaphore comes before the lock.
	defer s.awaitCopier(owner)()
	return s.withDelivery(subKey{group, topic}, h, store.Blocking, func(sub *subscription, d *delivery, _ message.Millis) *wire.Error {
		var v message.View
		if _, err := sub.readAgain(new(store.MessageReader), d, &v); isMissing(err) {
			sub.noteLost(d)
		} else if err != nil {
			store.ChargeFetch(err, sub.account())
			return readFailed(err)
		} else if err := sub.deadLetter(&v, addCounts(v.ReconsumeTimes, d.repeats)); err != nil {
			return err
		}

		// As for a retry, the ack follows the copy, so a crash between them loses nothing.
		return sub.commit(d.queue.entry(opAck, d.offset))
	})
}
