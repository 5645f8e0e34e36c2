package delay

import (
	"bytes"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// countDelivered is the crash scan. It advances the offsets past messages whose copies are in the
// log but are not counted in delayOffset.json. A copy has the same properties as its source. It is
// compared only with the next message of its level, so a message is skipped only if its own copy
// exists. It returns the log offset of the first such copy, or noOffset.
func (s *Service) countDelivered() (firstCopy message.PhyOffset) {
	end := s.opts.Store.Confirmed()
	from := s.searchFrom(end)
	if from >= end {
		return noOffset
	}

	search := &copySearch{s: s, first: noOffset}
	records := s.opts.Store.Records(from)
	for !s.loops.Stopping() && records.Next(end) {
		search.visit(&records.View)
	}

	// Repeating a few messages is better than delivering none.
	if err := records.Err(); err != nil && !s.loops.Stopping() {
		s.logger.Warn("scan for delivered delayed messages failed; some may be delivered twice", "from", from, "end", end, "err", err)
	}
	if n := s.found.Load(); n > 0 {
		s.logger.Info("skipping delayed messages that were delivered before the crash", "messages", n, "from", from, "end", end)
	}
	return search.first
}

// searchFrom returns the first offset at which an uncounted copy can be: after both the saved
// position and the oldest due message. If no message is due, it returns end.
func (s *Service) searchFrom(end message.PhyOffset) message.PhyOffset {
	// A copy comes after its source in the log. A level whose next message was never due has no
	// uncounted copy, so a broker with only distant messages scans nothing.
	from := end
	for _, l := range s.levels {
		q := l.open()
		if l.next < q.Min() {
			from = 0 // the message is in the tier, and so before the whole log
		} else if unit, err := q.LogUnitAt(l.next); err == nil && l.mayBeDelivered(unit) {
			from = min(from, unit.Phy)
		}
	}
	return max(from, message.PhyOffset(s.position.Load()), s.opts.Store.MinPhy())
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

// copySearch holds the buffers of the crash scan.
type copySearch struct {
	s      *Service
	copied *message.View
	source []byte
	first  message.PhyOffset // of the copies that were found
}

// visit counts a record if it is the copy of a level's next message.
func (c *copySearch) visit(v *message.View) {
	c.copied = v

	// A copy keeps REAL_TOPIC and DELAY, which tell it from other records and name its level. Its
	// source has them too, but is in the schedule topic.
	text := c.copied.Properties
	if !bytes.Contains(text, nameRealTopic) || string(c.copied.Topic) == message.ScheduleTopic {
		return
	}
	value, _ := message.GetProperty(text, message.PropertyDelay)
	number, ok := message.ParseInt32(value)
	if !ok || number < 1 || int(number) > len(c.s.levels) {
		return
	}

	if c.s.opts.Store.TopicDeletedAfter(string(c.copied.Topic), c.copied.PhyOffset) {
		return // its source is skipped too
	}

	// A level delivers in order, so its copies come in the order of its queue.
	l := c.s.levels[number-1]
	if c.isCopyOfNext(l) {
		l.advance(l.next + 1)
		c.s.found.Add(1)
		c.first = min(c.first, v.PhyOffset)
	}
}

// isCopyOfNext compares the record in c.copied with the next message of l.
func (c *copySearch) isCopyOfNext(l *level) bool {
	q := l.open()
	for l.next < q.Max() {
		var v message.View
		unit, err := c.readNext(l, &v)

		var record message.Record
		deliverable := false
		if err == nil {
			record, deliverable = Restore(&v)
			deliverable = deliverable && !c.s.opts.Store.TopicDeletedAfter(string(record.Topic), unit.Phy)
		}

		// Delivery skips such a message without a copy. The scan must pass it too, or it would
		// match none of the level's later copies.
		if IsLost(err) || err == nil && !deliverable {
			l.advance(l.next + 1)
			continue
		}
		return err == nil && isCopy(&record, c.copied)
	}
	return false
}

// readNext reads the next message of l. It waits for the tier until Stop, because a scan that went
// on without the message would have it delivered again.
func (c *copySearch) readNext(l *level, v *message.View) (unit store.Unit, err error) {
	ctx := c.s.loops.Context()
	read := func() (err error) {
		unit, err = l.queue.UnitAt(l.next)
		if err != nil {
			return err
		}
		if unit.IsPreBlank() {
			return store.ErrNoRecord
		}
		c.source, err = l.queue.ReadRecord(c.source[:0], l.next, unit, v)
		return err
	}
	for {
		err = store.Await(ctx, read)
		tierHasFailed := err != nil && !IsLost(err) && l.next < l.queue.Min()
		if !tierHasFailed || ctx.Err() != nil {
			return unit, err
		}
		loop.Sleep(ctx, l.failed(err))
	}
}

// isCopy reports whether v is the delivery of source. A wrong match would lose a message, so it
// compares more than UNIQ_KEY. The queue may differ, but REAL_QID is in the properties.
func isCopy(source *message.Record, v *message.View) bool {
	return bytes.Equal(source.Topic, v.Topic) && sameProperties(source.Properties, v.Properties) &&
		source.BornTimestamp == v.BornTimestamp && source.BornHost == v.BornHost && source.BodyCRC == v.BodyCRC &&
		source.ReconsumeTimes == v.ReconsumeTimes && source.Flag == v.Flag
}

// sameProperties compares the properties of a message and its copy, except for those that an append
// writes.
func sameProperties(source, copied []byte) bool {
	written := []string{message.PropertyInnerMultiDispatch, message.PropertyInnerMultiQueueOffset, message.PropertyCRC32}
	return bytes.Equal(source, copied) ||
		bytes.Equal(message.AppendPropertiesWithout(nil, source, written...), message.AppendPropertiesWithout(nil, copied, written...))
}
