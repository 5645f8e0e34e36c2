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

// deliverDue delivers a batch of due timers and returns how long it is until the next.
func (s *Service) deliverDue() (sleep time.Duration, err error) {
	now := s.opts.Now()
	horizon := s.follower.horizon(s.queue(), now)
	for n := 0; ; n++ {
		r, head, err := s.pending.head()
		if err != nil {
			return 0, err
		}
		if head == nil {
			s.counters.overdue.Store(0)
			s.published.clearCounts()
			s.published.setDone(s.follower.position(), math.MaxInt64)
			return forever, nil
		}
		due := head.key().due()
		if n == 0 || due > now {
			s.published.setDone(s.follower.position(), due)
		}
		if due > now {
			s.counters.overdue.Store(0)
			return time.Duration(min(due-now, message.Millis(tickInterval.Milliseconds()))) * time.Millisecond, nil
		}
		s.counters.overdue.Store(int64(due))
		switch {
		case s.pending.last.cancels(head.key()): // goes now, so that no checkpoint separates the two
		case due > horizon:
			return forever, nil
		case n >= batchMax:
			return 0, nil
		}
		if err := s.take(r, head, s.deliver); err != nil {
			return 0, err
		}
	}
}

// take removes the entry that head has returned. Unless it is cancelled, its record is first passed
// to use. After an error the entry is still there.
func (s *Service) take(r *run, head entry, use func(key, *message.View) error) error {
	k := head.key()
	var err error
	cancelled := s.pending.last.cancels(k)
	if !cancelled && k.kind() != kindDelivered && !s.deliveredElsewhere(k) {
		var v message.View
		if err = s.readRecord(r, head, &v); err == nil {
			err = use(k, &v)
		}
		if errors.Is(err, delay.ErrUndeliverable) {
			s.skipped(k.phy(), err)
		} else if err != nil {
			return err
		}
	}
	switch {
	case !cancelled && (err == nil || k.kind() == kindRecall): // a corrupt timer must not cancel an intact copy
		s.pending.last = append(s.pending.last[:0], k...)
	case cancelled && k.kind() == kindTimer && s.pending.last.kind() == kindRecall:
		s.counters.recalled.Add(1)
	}
	if k.kind() == kindTimer {
		s.published.count(k.topic(), -1)
	}
	s.saves.markDirty()
	s.pending.removeHead(r)
	return nil
}

func (s *Service) readRecord(r *run, head entry, v *message.View) error {
	record := []byte(head[head.headBytes():])
	if r != nil {
		s.buf.record = slices.Grow(s.buf.record[:0], head.recordBytes())[:head.recordBytes()]
		if err := r.read(s.buf.record, int64(head.headBytes())); err != nil {
			return err
		}
		if record = s.buf.record; checksum(record) != head.recordCRC() {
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
	if err != nil || checksum(s.buf.record) != head.recordCRC() {
		return fmt.Errorf("%w: its entry at position %d of %s is corrupt", delay.ErrUndeliverable, r.at, r.name)
	}
	s.logger.Warn("timer entry is corrupt; using the record in the log", "file", r.name, "position", r.at)
	return nil
}

// deliver copies a timer to its real topic (TimerMessageStore.convert).
func (s *Service) deliver(k key, v *message.View) error {
	if k.kind() != kindTimer {
		return nil
	}
	s.saves.markDirty() // even after a failure, a checkpoint must release scanFrom
	record, ok := delay.Restore(v)
	if !ok {
		return delay.ErrNoDestination
	}
	s.buf.properties.Parse(v.Properties)
	s.buf.text = s.buf.properties.SetNumber(nameEnqueue, int64(v.StoreTimestamp), s.buf.text[:0])
	s.buf.text = s.buf.properties.SetNumber(nameDequeue, int64(s.opts.Now()), s.buf.text)
	s.buf.text = setProperties(&record, &s.buf.properties, s.buf.text)
	if len(record.Properties) > message.PropertiesBytesMax {
		record.Properties = v.Properties // Apache RocketMQ accepts timers that leave no space
	}
	record.PreparedTransactionOffset = k.phy()
	s.buf.batch[0] = store.Message{Record: record}
	s.deliveries.open(s.opts.Store.Wrote())
	defer s.opts.Store.HoldDeletions()()
	if err := s.target.Deliver(s.buf.batch[:], k.phy()); err != nil {
		return err
	}
	s.deliveries.delivered(s.buf.batch[0].PhyOffset)
	s.counters.lateness.AddLateness(s.buf.batch[0].StoreTimestamp - k.due())
	return nil
}

func (s *Service) skipped(phy message.PhyOffset, cause error) {
	s.counters.undeliverable.Add(1)
	s.logger.Warn("skipping undeliverable timer message", "position", phy, "err", cause)
}
