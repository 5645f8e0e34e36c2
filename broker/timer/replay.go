package timer

import (
	"bytes"
	"context"
	"time"

	"peregrine/broker/state/statelog"
	"peregrine/internal/loop"
	"peregrine/internal/message"
)

// Until the service leads, which is at a start and on a slave, it delivers nothing. It copies the
// timer queue as a master does, because timers outlive the log. For each delivery in the log,
// replay adds an entry that cancels the timer, and dropEnded then removes both.

// replay implements statelog.Machine.
type replay Service

// Resume skips the part of the log that cannot contain a delivery. A timer is never delivered
// early. So if no pending timer has been due yet, Resume skips everything up to the first timer
// record that has not been copied.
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

// Apply looks at one record of the log. If it is the delivery of a timer, Apply adds an entry that
// cancels the pending timer, so that this broker does not deliver it again.
func (p *replay) Apply(ctx context.Context, r *statelog.Record) error {
	if !bytes.Contains(r.View.Properties, nameDequeue) {
		return nil // most records end here, without being parsed
	}

	// The entries may outgrow the memtable, and then wait for a checkpoint.
	for !(*Service)(p).addDelivery(r.View) {
		if !loop.Wait(ctx, p.room) {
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

	// If the master skips a timer, for example because its entry is corrupt, the log does not show
	// that, and a slave would keep the timer forever. But the master delivers in order. So it is
	// done with the timers that were sent before this delivered timer and were due at least
	// overtakenBy earlier.
	if s.isSlave && namesATimer(v) && !s.follower.HasHole(k.phy(), v.PhyOffset) {
		s.overtaken.To = k.phy()
		s.overtaken.ReadTime = k.due() - overtakenBy
	}
	return true
}

// namesATimer reports whether v.PreparedTransactionOffset can only be the offset of a timer. A
// committed transaction and a delayed message store the offset of their source in the same field,
// and their producer could give them the properties of a timer's delivery.
func namesATimer(v *message.View) bool {
	_, hasLevel := message.GetProperty(v.Properties, message.PropertyDelay)
	return !hasLevel && v.SysFlag&message.SysFlagTransactionMask == 0
}

// dropEnded runs in place of deliverDue on a slave, and on a master that is still reading its log.
// It removes a batch of the entries that a master is done with, such as delivered and recalled
// timers. It stops at the first timer that may be pending, so that a promotion loses none.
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
		// Keep the entry of a delivery until its timer has been copied. If the entry were dropped
		// earlier, nothing would cancel the timer.
		return k.phy() < s.copier.copied || isAllCopied
	case s.deliveredElsewhere(k):
		return true
	case k.due() > horizon:
		return false
	case k.kind() != kindTimer:
		// The entry is a recall. Taking it makes it cancel its timer, which comes next in the
		// order.
		return true
	}
	// Only a slave drops the timer of a deleted topic here. A master that is starting leaves it to
	// deliverDue, which skips it with a warning.
	isSkipped := s.isSlave && s.opts.Store.TopicDeletedAfter(string(k.topic()), k.phy())
	return isSkipped || s.pending.recalls.cancels(k) || k.isIn(&s.overtaken)
}
