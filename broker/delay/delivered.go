package delay

import (
	"bytes"
	"errors"
	"io"
	"slices"

	"peregrine/internal/message"
	"peregrine/store"
)

// countDelivered is the crash scan. It advances the offsets past messages whose copies are in the
// log but are not counted in delayOffset.json. A copy has the same properties as its source. It is
// compared only with the next message of its level, so a message is skipped only if its own copy
// exists.
func (s *Service) countDelivered() {
	end := s.opts.Store.Confirmed()
	from := s.searchFrom(end)
	if from >= end {
		return
	}
	search := &copySearch{s: s}
	if err := search.run(from, end); err != nil && !s.stopping() {
		s.logger.Warn("scan for delivered delayed messages failed; some may be delivered twice", "from", from, "end", end, "err", err)
	}
	if n := s.found.Load(); n > 0 {
		s.logger.Info("skipping delayed messages that were delivered before the crash", "messages", n, "from", from, "end", end)
	}
}

// searchFrom returns the first offset at which an uncounted copy can be: after both the saved
// position and the oldest due message. If no message is due, it returns end.
func (s *Service) searchFrom(end message.PhyOffset) message.PhyOffset {
	from := end
	for _, l := range s.levels {
		if unit, err := l.open().UnitAt(l.next); err == nil && l.mayBeDelivered(unit) {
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
	return setBack || due <= latest || due != stored+l.wait
}

// copySearch holds the buffers of the crash scan.
type copySearch struct {
	s      *Service
	block  []byte
	copied message.View // in block
	source []byte
}

func (c *copySearch) run(at, end message.PhyOffset) error {
	segment := message.PhyOffset(c.s.opts.Store.SegmentBytes())
	for at < end && !c.s.stopping() {
		fileEnd := at - at%segment + segment
		n := int(min(scanBlockBytes, end-at, fileEnd-at))
		used, err := c.readBlock(at, n)
		if used == 0 && errors.Is(err, message.ErrTornTail) && n == scanBlockBytes {
			// The record is either longer than a block or corrupt. Read the rest of the segment to
			// find out.
			used, err = c.readBlock(at, int(min(end, fileEnd)-at))
		}
		switch {
		case used > 0:
			at += message.PhyOffset(used)
		case errors.Is(err, message.ErrBlank):
			at = fileEnd
		case errors.Is(err, message.ErrNoRecord), errors.Is(err, message.ErrCorrupt), errors.Is(err, message.ErrTornTail):
			at = c.skipCorrupt(at, fileEnd)
		default:
			return err
		}
	}
	return nil
}

// skipCorrupt returns the offset at which records resume after invalid bytes.
func (c *copySearch) skipCorrupt(at, fileEnd message.PhyOffset) message.PhyOffset {
	for _, d := range c.s.opts.Store.Recovery().Corrupt {
		if d.Phy == at && d.Bytes > 0 {
			return at + message.PhyOffset(d.Bytes)
		}
	}
	return fileEnd
}

// readBlock visits the complete records in the n bytes starting at at, and returns their total
// size. err is the reason it stopped early.
func (c *copySearch) readBlock(at message.PhyOffset, n int) (used int, err error) {
	if cap(c.block) < n {
		c.block = make([]byte, n)
	}
	got, err := c.s.opts.Store.ReadAt(c.block[:n], at)
	if got == 0 {
		if err == nil {
			err = io.ErrUnexpectedEOF
		}
		return 0, err
	}
	for b := c.block[:got]; len(b) > 0; b = b[c.copied.Size:] {
		if err = message.ParseView(b, &c.copied); err != nil {
			return used, err
		}
		c.visit()
		used += int(c.copied.Size)
	}
	return used, nil
}

// visit counts c.copied if it is the copy of a level's next message.
func (c *copySearch) visit() {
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
	l := c.s.levels[number-1]
	if c.isCopyOfNext(l) {
		l.advance(l.next + 1)
		c.s.found.Add(1)
	}
}

// isCopyOfNext compares the record in c.copied with the next message of l.
func (c *copySearch) isCopyOfNext(l *level) bool {
	q := l.open()
	for l.next < q.Max() {
		unit, err := q.UnitAt(l.next)
		if err != nil {
			return false
		}
		var v message.View
		c.source, err = q.ReadRecord(c.source[:0], l.next, unit, &v)
		var record message.Record
		deliverable := false
		if err == nil {
			record, deliverable = Restore(&v)
			deliverable = deliverable && !c.s.opts.Store.TopicDeletedAfter(string(record.Topic), unit.Phy)
		}
		if record.Terminate(); record.PropertiesSuffix != nil { // as the append did
			record.Properties = slices.Concat(record.Properties, record.PropertiesSuffix)
		}
		if unit.IsPreBlank() || errors.Is(err, store.ErrNoRecord) || err == nil && !deliverable {
			l.advance(l.next + 1) // it has no copy
			continue
		}
		k := &c.copied // its queue may differ, but REAL_QID is in the properties
		return err == nil && bytes.Equal(record.Topic, k.Topic) && bytes.Equal(record.Properties, k.Properties) &&
			record.BornTimestamp == k.BornTimestamp && record.BornHost == k.BornHost && record.BodyCRC == k.BodyCRC &&
			record.ReconsumeTimes == k.ReconsumeTimes && record.Flag == k.Flag
	}
	return false
}
