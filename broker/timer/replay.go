package timer

import (
	"bytes"
	"context"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
)

// Until the service leads, which is at a start and on a slave, it delivers nothing. It copies the
// timer queue as a master does, because timers outlive the log. For each delivery in the log,
// replay adds an entry that cancels the timer, and dropEnded then removes both.

// replay implements statelog.Machine.
type replay Service

// Resume skips the log that can have no delivery. A timer is never early, so that is all of it
// while none has been due, up to the first timer that is yet to be copied.
func (p *replay) Resume(_ context.Context, position, _ message.PhyOffset) message.PhyOffset {
	s := (*Service)(p)
	s.mu.Lock()
	defer s.mu.Unlock()
	_, head, err := s.pending.head()
	latest, setBack := s.opts.Store.LatestTimeSince(position)
	mayBeDelivered := head != nil && (setBack || head.key().due() <= latest)
	if err != nil || mayBeDelivered {
		return position
	}
	return max(position, firstRecordFrom(s.queue(), s.copier.position()))
}

// Apply takes note of a delivery.
func (p *replay) Apply(ctx context.Context, r *statelog.Record) error {
	if !bytes.Contains(r.View.Properties, nameDequeue) {
		return nil // most records end here, without being parsed
	}

	// The entries may outgrow the memtable, and then wait for a checkpoint.
	for !(*Service)(p).addDelivery(r.View) {
		select {
		case <-p.room:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (s *Service) addDelivery(v *message.View) (hadRoom bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pending.full() {
		return false
	}
	k, ok := appendKey(s.buf.text[:0], v.Properties, v.PreparedTransactionOffset, kindDelivered)
	s.buf.text = k

	// A producer can send the same properties to cancel someone else's timer. But a real delivery
	// is never early, and is in the timer's own topic.
	if !ok || v.StoreTimestamp < k.due() || !bytes.Equal(v.Topic, k.topic()) {
		return true
	}
	s.add(k, nil)
	s.Arrived()

	// A master that skips a timer, as one whose entry is corrupt, leaves no record. But it delivers
	// in order, so it is done with those that were both sent and due before this one.
	if s.isSlave && namesATimer(v) && !s.follower.HasHole(k.phy(), v.PhyOffset) {
		s.overtaken.To = k.phy()
		s.overtaken.ReadTime = k.due() - overtakenBy
	}
	return true
}

// namesATimer reports whether the source of v can only be a timer. A commit and a delayed copy name
// theirs in the same field, and their producer chooses their properties.
func namesATimer(v *message.View) bool {
	_, hasLevel := message.GetProperty(v.Properties, message.PropertyDelay)
	return !hasLevel && v.SysFlag&message.SysFlagTransactionMask == 0
}

// dropEnded takes the place of deliverDue. It removes a batch of the entries that a master is done
// with, and stops at the first timer that may be pending, so that a promotion loses none.
func (s *Service) dropEnded() (sleep time.Duration, err error) {
	// The time is that of the log. A slave's own clock plays no part.
	q := s.queue()
	horizon := s.copier.horizon(q, s.opts.Store.LastStoreTime())
	isAllCopied := q == nil || s.copier.position() >= q.Max()
	for n := 0; ; n++ {
		r, head, err := s.pending.head()
		if err != nil {
			return 0, err
		}
		if head == nil {
			s.pending.recalls.passed(horizon)
			return forever, nil
		}
		k := head.key()
		s.pending.recalls.passed(min(k.due(), horizon))
		switch {
		case s.pending.last.cancels(k): // at once, as in deliverDue
		case !s.hasEnded(k, horizon, isAllCopied):
			return forever, nil
		case n >= batchMax:
			return 0, nil
		}
		if err := s.take(r, head, nil); err != nil {
			return 0, err
		}
	}
}

func (s *Service) hasEnded(k key, horizon message.Millis, isAllCopied bool) bool {
	switch {
	case k.kind() == kindDelivered:
		return k.phy() < s.copier.copied || isAllCopied // it must meet its timer
	case s.deliveredElsewhere(k):
		return true
	case k.due() > horizon:
		return false
	case k.kind() != kindTimer:
		return true // a recall, whose timer follows
	}
	// A master that starts would rather skip such a timer itself, with a warning.
	isSkipped := s.isSlave && s.opts.Store.TopicDeletedAfter(string(k.topic()), k.phy())
	return isSkipped || s.pending.recalls.cancels(k) || k.isIn(&s.overtaken)
}
