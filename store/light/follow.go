package light

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
	"peregrine/store/kv"
)

// follower is the state of reading the log. Most records name no light queue and cause no write, so
// read runs ahead of position.applied.
type follower struct {
	position                   // as written to the database
	at       message.PhyOffset // the next record; at least applied.end
	read     mark              // the last record before at
	trail    message.PhyOffset // of the newest mark in the trail
	dirty    bool              // written since the last flush
	records  *commitlog.Reader // nil while there is nothing to read
	trimmer  trimmer
}

// change holds the new units of one queue.
type change struct {
	head
	offsets []message.QueueOffset
	units   []format.Unit
}

// run follows the log and retention until ctx ends.
func (s *Service) run(ctx context.Context) {
	tick := time.NewTicker(tickInterval)
	defer tick.Stop()
	for flushed := time.Now(); ; {
		unitsBefore := s.units.Load()
		more, err := s.stepAndTrim()
		if err == nil && time.Since(flushed) >= flushInterval {
			flushed = time.Now()
			err = s.flush()
		}
		s.report(err)

		wake := s.wake
		switch {
		case err != nil:
			// Retry only at the next tick. Otherwise every append would repeat the failure.
			wake = nil
		case more:
			// Go on at once, but through the wait below, so that a backlog cannot delay Close.
			s.Wake()
		case s.units.Load() == unitsBefore:
			// The step has added no unit, so the current traffic is for ordinary topics only. Sleep
			// for a moment instead of waking up for each append.
			time.Sleep(rest)
		}
		if !loop.WaitEither(ctx, wake, tick.C) {
			return
		}
	}
}

// stepAndTrim does a bounded amount of each, so that neither starves the other or the callers that
// wait for follow. It reports whether work is left.
func (s *Service) stepAndTrim() (more bool, err error) {
	s.follow.Lock()
	defer s.follow.Unlock()
	moreLog, err := s.step()
	if err != nil {
		return moreLog, err
	}
	moreExpired, err := s.trim()
	return moreLog || moreExpired, err
}

// report publishes the result of a step, and logs only a change between success and failure.
func (s *Service) report(err error) {
	if err == nil {
		if s.failure.Swap(nil) != nil {
			s.o.Logger.Info("light message queues resumed")
		}
	} else if s.failure.Swap(&err) == nil {
		s.o.Logger.Error("light message queues paused; rejecting their sends", "err", err)
	}
}

// CatchUp applies the log as far as it is confirmed. s may be nil.
func (s *Service) CatchUp() error {
	if !s.Active() {
		return nil
	}
	return s.catchUp()
}

func (s *Service) catchUp() error {
	s.follow.Lock()
	defer s.follow.Unlock()

	// The end is fixed first, so that a steady stream of appends cannot keep the caller here.
	for end := s.o.Store.Confirmed(); s.at < end; {
		if _, err := s.step(); err != nil {
			return fmt.Errorf("light message queues: %w", err)
		}
	}
	return nil
}

// flush makes what is applied durable.
func (s *Service) flush() (err error) {
	s.follow.Lock()

	// Records without light queues have caused no write. Their position is saved too, or a start
	// would read them again and retention would have to keep them.
	if s.read != s.applied {
		err = s.write(position{s.read, s.deletion}, func(kv.Batch) error { return nil })
	}
	at, dirty := s.at, s.dirty
	s.follow.Unlock()

	// The flush waits for the disk, so it runs without s.follow, and the log can be applied
	// meanwhile.
	if err == nil && dirty {
		err = s.db.Flush()
	}

	s.follow.Lock()
	defer s.follow.Unlock()

	// Retention calls flush too, through retainFrom, and the later of two concurrent calls may
	// finish first. s.durable must not go back.
	if err == nil && int64(at) >= s.durable.Load() {
		s.durable.Store(int64(at))

		// If s.at has moved during the flush, the new writes may not be durable, so the database
		// stays dirty.
		s.dirty = s.dirty && s.at != at
	}
	return err
}

// retainFrom keeps the records that a crash would have to apply again.
func (s *Service) retainFrom() message.PhyOffset {
	if !s.Active() {
		return store.Unlimited
	}
	// The error is ignored here, because run also flushes and reports failures. s.durable then just
	// stays where it was.
	_ = s.flush()
	return message.PhyOffset(s.durable.Load())
}

// write writes a batch together with the position. The caller of it and of the functions below
// holds follow.
func (s *Service) write(p position, fill func(kv.Batch) error) error {
	extendsTrail := s.trailDue(p.applied)

	// One batch is atomic, so a crash leaves no unit without the position that covers it.
	err := s.db.Write(func(b kv.Batch) error {
		p.put(b)
		if extendsTrail {
			b.Set(trailKey(p.applied.end), p.applied.appendTo(nil))
		}
		return fill(b)
	})
	if err != nil {
		return err
	}

	// Memory changes only after the write has succeeded, so that a failed step can be repeated.
	s.position = p
	s.dirty = true
	if extendsTrail {
		s.trail = p.applied.end
	}
	return nil
}

// trailDue reports whether m is far enough from the newest mark of the trail to join it.
func (s *Service) trailDue(m mark) bool {
	return int64(m.end-s.trail) >= min(trailBytesMax, s.o.Store.SegmentBytes()/4)
}

// step applies one block of the log, and reports whether more is confirmed. After an error it can
// be repeated.
func (s *Service) step() (more bool, err error) {
	end := s.o.Store.Confirmed()

	// A full disk can force retention past records that are not applied.
	s.at = max(s.at, s.o.Store.MinPhy())
	if s.at < end {
		err = s.applyBlock(end)
	} else {
		// Release the reader, so that an idle follower keeps no buffer.
		s.records = nil
	}
	s.reached.Store(int64(s.at))
	return s.at < end, err
}

// applyBlock applies the records of one block of the log, with one write to the database.
func (s *Service) applyBlock(end message.PhyOffset) error {
	if s.records == nil {
		s.records = s.o.Store.Records(s.at)
		s.records.Unreadable = func(from, to message.PhyOffset) {
			s.o.Store.Losses().Report(true, s.o.Logger.Warn, "light queues skip an unreadable part of the log", "from", from, "to", to)
		}
	}
	// Move the reader back to s.at. It can be further on if applying the last block failed.
	s.records.MoveTo(s.at)
	if err := s.records.ReadBlock(end); err != nil {
		return err
	}

	changes := map[string]*change{}
	var last []byte
	var lastAt message.PhyOffset
	for s.records.NextInBlock() {
		v := &s.records.View

		// This test is all that an ordinary record costs.
		if message.MentionsLightQueues(v.Properties) || message.IsLightName(v.Topic) {
			ended := s.ended(v, changes)
			if len(ended) > 0 && last != nil {
				// This record deletes a queue, and a deletion is written to the database at once.
				// The changes collected so far must be written before it. So end the block here;
				// this record begins the next block.
				s.records.MoveTo(v.PhyOffset)
				break
			}
			if err := s.delete(ended, markOf(s.records.Record(), v.PhyOffset)); err != nil {
				return err
			}
			s.collect(v, changes)
		}
		last, lastAt = s.records.Record(), v.PhyOffset
	}
	// The block had no record, only bytes that the reader skips.
	if last == nil {
		s.at = s.records.Offset()
		return nil
	}

	read := markOf(last, lastAt)

	// A block without light messages is written only if the trail needs its mark.
	if len(changes) > 0 || s.trailDue(read) {
		if err := s.write(position{read, s.deletion}, func(b kv.Batch) error { put(b, changes); return nil }); err != nil {
			return err
		}
	}

	// Consumers are told last, because they read the units from the database.
	s.at = s.records.Offset()
	s.read = read
	for name, c := range changes {
		s.publish(name, c)
	}
	return nil
}

// enters reports whether a record gets a unit in the light queues that it names.
func enters(v *message.View) bool {
	return format.EntersQueue(v.SysFlag) && message.FeedsLightQueues(v.Topic)
}

// current returns a queue's head with the changes so far.
func (s *Service) current(name []byte, changes map[string]*change) head {
	if c := changes[string(name)]; c != nil {
		return c.head
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queues.headOf(idOf(name))
}

// ended returns the queues that must be deleted before v is applied. Offsets also begin again
// without a deletion record, after DeleteExpired or a deletion by Apache RocketMQ.
func (s *Service) ended(v *message.View, changes map[string]*change) (names []string) {
	deletion := string(v.Topic) == message.LightDeletionTopic
	if !deletion && !enters(v) {
		return nil
	}
	for name, offset := range v.LightOffsets() {
		h := s.current(name, changes)
		// Offsets have begun again if the record has offset 0. For an empty queue, any offset below
		// its next offset shows that too. After a rebuild, such a queue may have got its next
		// offset from old files of Apache RocketMQ, although it has been deleted since.
		restarts := offset == 0 || (h.empty() && offset < h.max)
		if h.max > 0 && (deletion || restarts) {
			names = append(names, string(name))
		}
	}
	return names
}

// collect adds the units of v to changes.
func (s *Service) collect(v *message.View, changes map[string]*change) {
	if !enters(v) {
		return
	}
	u := format.Unit{Phy: v.PhyOffset, Size: v.Size, Tags: v.TagsCode()}
	for name, offset := range v.LightOffsets() {
		h := s.current(name, changes)
		// Apache RocketMQ stores a name as often as the producer has repeated it. One unit is
		// enough.
		repeated := offset < h.max || (!h.empty() && h.last == u.Phy)
		// No CRC covers the offset, and a corrupt high one would make all later records look
		// repeated.
		implausible := !h.empty() && offset-h.max > consumequeue.PreBlankUnitsMax
		if repeated || implausible {
			// Nothing is lost if the queue has this record already, or a later one. The name is
			// then repeated in the record, or the record is being applied again.
			if u.Phy > h.last {
				s.o.Store.Losses().Report(true, s.o.Logger.Warn, "skipping a record whose offset does not fit its light queue",
					"queue", string(name), "offset", offset, "max", h.max, "position", u.Phy)
			}
			continue
		}

		c := changes[string(name)]
		if c == nil {
			c = &change{head: h}
			changes[string(name)] = c
		}

		// An empty queue begins wherever its next record says, since the records before may have
		// expired.
		if c.empty() {
			c.min = offset
			c.first = u.Phy
		}
		c.max = offset + 1
		c.last = u.Phy
		c.offsets = append(c.offsets, offset)
		c.units = append(c.units, u)
	}
}

// put writes the changes in key order, in which a memtable takes them faster.
func put(b kv.Batch, changes map[string]*change) {
	names := slices.Sorted(maps.Keys(changes))
	value := make([]byte, format.UnitBytes)
	for _, name := range names {
		changes[name].put(b, name)
	}
	for _, name := range names {
		c := changes[name]
		for i, u := range c.units {
			format.EncodeUnit(value, u)
			b.Set(unitKey(name, c.offsets[i]), value)
		}
	}
}

// publish makes written units visible.
func (s *Service) publish(name string, c *change) {
	s.mu.Lock()
	s.queues.setHead(idOf(name), c.head)

	// Only a light queue with readers has a virtual queue. A later virtual queue starts from the
	// head.
	virtual := s.virtuals.Get(name)
	if virtual != nil {
		for i, u := range c.units {
			virtual.ExtendVirtual(c.offsets[i], u)
		}
		virtual.TrimVirtual(c.min)
	}
	s.mu.Unlock()
	s.units.Add(int64(len(c.units)))

	// The callback wakes held pulls, and runs without mu, which every send to a light queue needs.
	for i := 0; virtual != nil && s.o.Arrived != nil && i < len(c.units); i++ {
		s.o.Arrived(virtual, c.offsets[i], c.units[i:i+1])
	}
	if len(c.units) > 0 && s.o.LiteArrived != nil && s.Active() && message.IsLiteQueue(name) {
		s.o.LiteArrived(name)
	}
}

// delete deletes queues because of the record that cause identifies.
func (s *Service) delete(names []string, cause mark) error {
	if len(names) == 0 {
		return nil
	}
	if err := s.o.Store.ForgetLightQueues(names, cause.phy); err != nil {
		return err
	}

	// The record is being applied again, and the database already knows of a later deletion. Keep
	// that later mark.
	if cause.end < s.deletion.end {
		cause = s.deletion
	}

	// Save the position before this record, because the record's own units are not written yet.
	// After a crash the record is applied again, which does no harm.
	if err := s.write(position{s.read, cause}, func(b kv.Batch) error {
		for _, name := range names {
			h := s.current([]byte(name), nil)
			deleteUnits(b, name, h.min, h.max)
			head{}.put(b, name)
		}
		return nil
	}); err != nil {
		return err
	}
	s.forget(names, func(q *queue) bool { return true })
	return nil
}

// forget empties those of the queues in memory for which chosen, which runs under mu, is true, and
// returns their names.
func (s *Service) forget(names []string, chosen func(*queue) bool) (forgotten []string) {
	for _, name := range names {
		var virtual *store.Queue
		s.mu.Lock()
		if q := s.queues.find(idOf(name)); q != nil && chosen(q) {
			s.queues.setHead(idOf(name), head{})
			delete(s.deleted, idOf(name))

			// A new queue of this name starts at offset 0, so it must not be read through the
			// virtual queue of the deleted queue.
			virtual = s.virtuals.Delete(name)
			forgotten = append(forgotten, name)
		}
		s.mu.Unlock()
		if virtual == nil {
			continue
		}
		virtual.DeleteVirtual()
		if s.o.Deleted != nil {
			s.o.Deleted(virtual)
		}
	}
	return forgotten
}
