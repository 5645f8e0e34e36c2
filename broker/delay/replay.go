package delay

import (
	"bytes"
	"context"

	"peregrine/broker/state/statelog"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// replay moves the offsets past the messages whose copies are in the log. It implements
// statelog.Machine.
type replay struct {
	*Service

	// mu guards the fields below and, until the levels run, theirs. It is not held during a wait
	// for the tier, since a promotion needs it.
	mu     loop.Mutex
	source []byte
	rewind message.PhyOffset // see Mirror; statelog.Nothing if there is no need
}

// Resume skips to the oldest due message, since a copy comes after its source. So a master with
// only distant messages reads nothing.
func (p *replay) Resume(_ context.Context, position, end message.PhyOffset) message.PhyOffset {
	p.mu.Lock()
	defer p.mu.Unlock()
	position = min(position, p.rewind)
	p.rewind = statelog.Nothing
	from := statelog.Nothing
	if position >= end {
		return from
	}
	for _, l := range p.usedLevels() {
		q := l.open()
		if l.next < q.Min() {
			from = 0 // the message is in the tier, and so before the whole log
			continue
		}
		if l.next >= q.Max() {
			continue
		}
		unit, err := q.LogUnitAt(l.next)
		// A broker that has followed a master must always look for copies. That master may have had
		// shorter delays, so it may have delivered a message that is not due here yet.
		if err != nil || p.hadMaster.Load() || l.mayBeDelivered(unit) {
			from = min(from, unit.Phy)
			p.passSkipped(l)
		}
	}
	return max(from, position)
}

// passSkipped moves a slave past the messages that its master skips as undeliverable. The slave
// would otherwise wait for the copy of a later message, which may never come, and the skipped
// messages would hold back retention. They must be in the log: a message in the tier looks lost to
// a new replica until that replica has the tier's manifest.
func (p *replay) passSkipped(l *level) {
	if !p.isSlave.Load() {
		return
	}
	if offset, _, _ := p.nextDeliverable(l); offset > l.next {
		l.advance(offset)
	}
}

// Apply waits for the tier, because going on without a message would have it delivered again.
func (p *replay) Apply(ctx context.Context, r *statelog.Record) error {
	v := r.View

	// A copy keeps REAL_TOPIC and DELAY, which tell it from other records and name its level. Its
	// source has them too, but is in the schedule topic.
	if !bytes.Contains(v.Properties, nameRealTopic) || string(v.Topic) == message.ScheduleTopic {
		return nil
	}
	value, _ := message.GetProperty(v.Properties, message.PropertyDelay)
	number, ok := message.ParseInt32(value)
	if !ok || number < 1 || p.opts.Store.LookupQueue(scheduleTopic, message.QueueID(number-1)) == nil {
		return nil
	}
	l := p.level(int(number))
	return store.Await(ctx, func() error { return p.applyCopy(l, v) })
}

func (p *replay) applyCopy(l *level, v *message.View) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	l.hasLostAtStart = false // the level has delivered something since its offset was saved
	offset, found := p.findNamed(l, v)
	if !found && !p.opts.Store.TopicDeletedAfter(string(v.Topic), v.PhyOffset) {
		// A level delivers in order, so it is enough to compare with its next message.
		at, next, err := p.nextDeliverable(l)
		if err != nil {
			return err
		}
		offset = at
		found = next != nil && isCopy(next, v)
	}
	if found {
		l.advance(offset + 1)
		if !p.isSlave.Load() {
			p.found.Add(1)
		}
	}
	return nil
}

// findNamed returns the offset of the pending message that v names, if that is in the log. The
// messages before it are done too, even those that the master has skipped for reasons of its own.
func (p *replay) findNamed(l *level, v *message.View) (offset message.QueueOffset, found bool) {
	q := l.open()
	named := v.PreparedTransactionOffset
	if named == 0 {
		return 0, false
	}
	// If the level's next message is in the tier, next stays zero, which is before every offset in
	// the log.
	var next store.Unit
	if l.next >= q.Min() {
		next, _ = q.LogUnitAt(l.next)
	}
	if next.Phy >= named || p.follower.HasHole(next.Phy, v.PhyOffset) {
		return l.next, next.Phy == named
	}

	// Check that the named offset really is a message of this level. A committed transaction names
	// an offset in the same field, and its client can give it the properties of a delayed copy.
	offset, err := q.Search(max(l.next, q.Min()), q.Max(), named)
	if err != nil {
		return 0, false
	}
	unit, err := q.LogUnitAt(offset)
	return offset, err == nil && unit.Phy == named
}

// nextDeliverable returns the offset of the first pending message that delivery would not skip, and
// its copy if it can be read. An error is that of the tier.
func (p *replay) nextDeliverable(l *level) (at message.QueueOffset, _ *message.Record, _ error) {
	q := l.open()
	for at = max(l.next, q.First()); at < q.Max(); at++ {
		var v message.View
		unit, err := q.UnitAt(at)
		if err == nil && unit.IsPreBlank() {
			continue
		}
		if err == nil {
			p.source, err = q.ReadRecord(p.source[:0], at, unit, &v)
		}
		isInTier := at < q.Min() || store.Pending(err) != nil
		switch {
		case IsLost(err):
			continue
		case err != nil && isInTier:
			return at, nil, err
		case err != nil:
			return at, nil, nil
		}
		record, ok := Restore(&v)
		if ok && !p.opts.Store.TopicDeletedAfter(string(record.Topic), unit.Phy) {
			record.PreparedTransactionOffset = unit.Phy
			return at, &record, nil
		}
	}
	return at, nil, nil
}

// mayBeDelivered reports whether an earlier run can have found u, the next unit, to be due. That
// includes runs with another clock or a shorter level.
func (l *level) mayBeDelivered(u store.Unit) bool {
	due := message.Millis(u.Tags)
	stored, _ := l.queue.StoreTimeAt(l.next)
	latest, setBack := l.s.opts.Store.LatestTimeSince(u.Phy)

	// A copy would have a store time at or after due. That rules one out only if the clock has not
	// gone back since, and the level still has the delay with which due was computed.
	return setBack || due <= latest || due != stored+l.wait
}

// isCopy reports whether v is the delivery of source.
func isCopy(source *message.Record, v *message.View) bool {
	if v.PreparedTransactionOffset != 0 {
		return v.PreparedTransactionOffset == source.PreparedTransactionOffset
	}

	// A copy may name no source, as the copies of Apache RocketMQ do. A wrong match would lose a
	// message, so this compares more than UNIQ_KEY. The queue may differ, but REAL_QID is a
	// property.
	sameOrigin := source.BornTimestamp == v.BornTimestamp && source.BornHost == v.BornHost && source.ReconsumeTimes == v.ReconsumeTimes
	sameContent := source.BodyCRC == v.BodyCRC && source.Flag == v.Flag && bytes.Equal(source.Topic, v.Topic)
	return sameOrigin && sameContent && sameProperties(source.Properties, v.Properties)
}

// sameProperties compares the properties of a message and its copy, except for those that an append
// writes.
func sameProperties(source, copied []byte) bool {
	written := []string{message.PropertyInnerMultiDispatch, message.PropertyInnerMultiQueueOffset, message.PropertyCRC32}
	return bytes.Equal(source, copied) ||
		bytes.Equal(message.AppendPropertiesWithout(nil, source, written...), message.AppendPropertiesWithout(nil, copied, written...))
}
