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
		// The handle has expired, so the delivery may have ended with a retry and not with an ack.
		return false
	}

	// The offset still has a delivery. An ordered delivery stays after its ack until the earlier
	// messages of its batch are acknowledged, so h may be its handle. In any other case, a newer
	// handle has replaced h.
	if d := q.find(h.Offset); d != nil {
		return d.is(flagAcked) && d.popTime == h.PopTime && d.invisible == h.Invisible
	}
	// The delivery has ended before h expired. Either it was acknowledged, or its due time was
	// brought forward and it was retried. Service.superseded remembers the second case.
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

// ack acknowledges the deliveries of sub that the handles name. The caller has locked sub, and ack
// unlocks it. If sub is nil, all handles are stale.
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
			// First catch up with changes from outside POP: an offset that a pull consumer or an
			// administrator has committed, or the deletion of the queue. Such a change may have
			// ended the delivery. The ack also commits an offset, which would overwrite the other
			// offset before this package has seen it.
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

		// The ack could not be committed. Report the error for each handle whose delivery is still
		// open. The other handles keep the result that they already have.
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

		// As in Ack, first catch up with offsets that others have committed and with the deletion
		// of the queue, since either may have ended the delivery.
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
// handle. With suspend, the delivery does not count as an attempt. The first change of a delivery
// is free, and each further change is charged to the quota of the account by.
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

		// A consumer reports a failed message by changing its invisible time, so the first change
		// of a delivery is free. Each further change is a renewal, which the caller's quota must
		// admit and pay for.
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

// DeadLetter moves a delivered message to the group's dead letter queue and acknowledges it. It
// waits for a message that is only in the tier.
func (s *Service) DeadLetter(group, topic string, h Handle) (rejection *wire.Error) {
	attempt := s.deadLetterPopped
	if h.isLite() {
		attempt = s.deadLetterLite
	}
	// The wait holds no lock, so each attempt must look for the delivery again.
	err := store.AwaitFor(s.o.Offsets.OwnerOf(group, topic), func() (readErr error) {
		rejection, readErr = attempt(group, topic, h)
		return readErr
	})
	if err != nil {
		return readFailed(err)
	}
	return rejection
}

// deadLetterPopped is one attempt of DeadLetter. After readErr it has changed nothing.
func (s *Service) deadLetterPopped(group, topic string, h Handle) (rejection *wire.Error, readErr error) {
	// The message is read from the disk before the lock is taken, so that pops and acks go on.
	var place store.Place
	stale := s.withDelivery(subKey{group, topic}, h, store.Blocking, func(sub *subscription, d *delivery, _ message.Millis) *wire.Error {
		place = sub.place(d)
		return nil
	})
	if stale != nil {
		return stale, nil
	}
	owner := s.o.Offsets.OwnerOf(group, topic)
	if place.NeedsPrefetch() {
		s.o.Store.Prefetch(owner, group, []store.Place{place})
	}

	// As in expireRound, wait for a turn to copy before taking the subscription's lock, so that
	// pops and acks go on during the wait.
	defer s.awaitCopier(owner)()
	rejection = s.withDelivery(subKey{group, topic}, h, store.Blocking, func(sub *subscription, d *delivery, _ message.Millis) *wire.Error {
		var v message.View
		if _, err := sub.readAgain(new(store.MessageReader), d, &v); isMissing(err) {
			sub.noteLost(d)
		} else if err != nil {
			readErr = err
			return nil
		} else if err := sub.deadLetter(&v, addCounts(v.ReconsumeTimes, d.repeats)); err != nil {
			return err
		}

		// As for a retry, the ack follows the copy, so a crash between them loses nothing.
		return sub.commit(d.queue.entry(opAck, d.offset))
	})
	return rejection, readErr
}
