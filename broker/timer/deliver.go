package timer

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"peregrine/broker/delay"
	"peregrine/internal/message"
	"peregrine/store"
)

// deliverDue delivers a batch of due timers and returns how long it is until the next. It is step 3
// of "Why a timer is never early" in the package comment.
func (s *Service) deliverDue() (sleep time.Duration, err error) {
	// The clock is read again for each batch, however long the last sleep was meant to be.
	now := s.opts.Now()

	// Wait for an append that is in progress. It may hold a recall that has passed the check of its
	// deadline, but has no queue offset yet. horizon would overlook that recall, and the timer
	// would be delivered.
	s.opts.Store.CommitLog().AwaitAppend()
	horizon := s.copier.horizon(s.queue(), now)
	for n := 0; ; n++ {
		r, head, err := s.pending.head()
		if err != nil {
			return 0, err
		}

		if head == nil {
			s.pending.recalls.passed(horizon)
			s.counters.overdue.Store(0)
			s.published.clearCounts()
			s.published.setDone(s.copier.position(), math.MaxInt64)
			return forever, nil
		}

		// Slaves that poll learn the progress at the start of each batch and at the end of a
		// backlog. Doing it for every timer would take a lock each time.
		due := head.key().due()
		s.pending.recalls.passed(min(due, horizon))
		if n == 0 || due > now {
			s.published.setDone(s.copier.position(), due)
		}

		// No timer gets past here before its time, and all other entries are due later still. The
		// cap keeps a distant time from overflowing the duration.
		if due > now {
			s.counters.overdue.Store(0)
			left := max(due-s.opts.Now(), 0) // the batch has taken time, which must not make this timer late
			return time.Duration(min(left, message.Millis(tickInterval.Milliseconds()))) * time.Millisecond, nil
		}

		s.counters.overdue.Store(int64(due))
		switch {
		case s.pending.last.cancels(head.key()):
			// The head is cancelled by the entry that was taken last. Take it now, whatever the
			// horizon and the size of the batch. pending.last is not saved, so if a checkpoint came
			// between the two entries, a restart would deliver the cancelled timer.
		case due > horizon:
			return forever, nil // its recall may be on the way; the copier has to catch up
		case n >= batchMax:
			// The batch is complete. Let the copier run, and then continue without a sleep.
			return 0, nil
		}
		if err := s.take(r, head, s.deliver); err != nil {
			return 0, err
		}
	}
}

// take removes head, the smallest entry, from the pending timers. r is the file that has the entry,
// or nil if it is in memory. Unless the entry is cancelled, its record is first passed to use,
// which may be nil. After an error the entry is still there.
func (s *Service) take(r *run, head entry, use func(key, *message.View) error) error {
	k := head.key()
	if k.kind() == kindSecond {
		s.takeSecond(r, head)
		return nil
	}
	var err error
	recalled := s.pending.recalls.cancels(k)
	cancelled := recalled || s.pending.last.cancels(k)

	// use gets recalls as well as timers, because HandOver must roll both. It does not get an entry
	// of kindDelivered, which the replay has added and which has no record.
	isDone := cancelled || k.kind() == kindDelivered || s.deliveredElsewhere(k)
	if use != nil && !isDone {
		var v message.View
		if err = s.readRecord(r, head, &v); err == nil {
			err = use(k, &v)
		}

		// A timer that can never be delivered is dropped, or it would block all later ones.
		if errors.Is(err, delay.ErrUndeliverable) {
			s.skipped(k.phy(), err)
		} else if err != nil {
			return err
		}
	}

	// A cancelled entry does not replace last, so one recall cancels all copies of its timer.
	switch {
	case !cancelled && (err == nil || k.kind() == kindRecall):
		// Remember the entry, so that it can cancel those that follow. A timer that was skipped as
		// corrupt is not remembered, or it would cancel an intact copy of itself. A recall works
		// even with a corrupt record, since only its key is needed.
		s.pending.last = append(s.pending.last[:0], k...)
	case recalled, cancelled && k.kind() == kindTimer && s.pending.last.kind() == kindRecall:
		s.counters.recalled.Add(1)
	}

	if k.kind() == kindTimer {
		s.published.count(k.topic(), -1)
	}
	s.follower.Changed()
	s.pending.removeHead(r)
	return nil
}

// readRecord parses the record of the entry that head has returned. v is valid until the next read.
func (s *Service) readRecord(r *run, head entry, v *message.View) error {
	// An entry of the memtable is complete. Of one in a run, only the header and key are read and
	// checked so far.
	record := []byte(head[head.headBytes():])
	if r != nil {
		s.buf.record = slices.Grow(s.buf.record[:0], head.recordBytes())[:head.recordBytes()]
		if err := r.read(s.buf.record, int64(head.headBytes())); err != nil {
			return err
		}
		record = s.buf.record
		if checksum(record) != head.recordCRC() {
			return s.readOriginal(r, head, v)
		}
	}
	if err := message.ParseView(record, v); err != nil {
		return fmt.Errorf("%w: %w", delay.ErrUndeliverable, err)
	}
	return nil
}

// readOriginal reads the record of a corrupt entry from the log.
func (s *Service) readOriginal(r *run, head entry, v *message.View) (err error) {
	s.buf.record, err = s.opts.Store.ReadRecord(s.buf.record[:0], head.key().phy(), v)

	// Retention may have deleted the record, or a truncated log may have another at its offset.
	if err != nil || checksum(s.buf.record) != head.recordCRC() {
		return fmt.Errorf("%w: the timer's entry at position %d of %s is corrupt", delay.ErrUndeliverable, r.at, r.name)
	}
	s.logger.Warn("timer entry is corrupt; using the record in the log", "file", r.name, "position", r.at)
	return nil
}

// deliver copies a timer to its real topic (TimerMessageStore.convert).
func (s *Service) deliver(k key, v *message.View) error {
	if k.kind() != kindTimer {
		return nil // a recall has its effect through pendingSet.last
	}
	record, ok := delay.Restore(v)
	if !ok {
		return delay.ErrNoDestination
	}

	// Apache RocketMQ adds these two properties. The replay knows a delivery by the second.
	s.buf.properties.Parse(v.Properties)
	s.buf.text = s.buf.properties.SetNumber(nameEnqueue, int64(v.StoreTimestamp), s.buf.text[:0])
	s.buf.text = s.buf.properties.SetNumber(nameDequeue, int64(s.opts.Now()), s.buf.text)
	s.buf.text = markServed(&s.buf.properties, s.buf.text)
	s.buf.text = setProperties(&record, &s.buf.properties, s.buf.text)
	if len(record.Properties) > message.PropertiesBytesMax {
		// A timer that Apache RocketMQ has accepted may have no room for the two properties.
		// Deliver it without them.
		record.Properties = v.Properties
	}

	s.buf.batch[0] = store.Message{Record: record}

	// Tell the follower before the append, so that retention keeps the delivered copy from the
	// moment that it exists. Until the next checkpoint, that copy is the only evidence that the
	// timer was delivered.
	s.follower.Changed()

	// The topic must not be deleted between Deliver's check and its append.
	defer s.opts.Store.HoldDeletions()()
	if err := s.target.Deliver(s.buf.batch[:], k.phy()); err != nil {
		return err
	}
	s.counters.lateness.AddLateness(s.buf.batch[0].StoreTimestamp - k.due())
	return nil
}

func (s *Service) skipped(phy message.PhyOffset, cause error) {
	s.counters.undeliverable.Add(1)
	s.opts.Store.Losses().Report(!errors.Is(cause, delay.ErrTopicDeleted), s.logger.Warn, "skipping undeliverable timer message",
		"position", phy, "err", cause)
}
