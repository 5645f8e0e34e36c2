package timer

import (
	"bytes"
	"container/heap"
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"time"

	"peregrine/broker/delay"
	"peregrine/internal/message"
	"peregrine/store"
)

// loop follows the queue and delivers until Stop.
func (s *Service) loop(ctx context.Context) {
	alarm := time.NewTimer(time.Hour)
	defer alarm.Stop()
	s.compact(false) // every shutdown may add a run
	if s.passive {
		s.followMaster(alarm)
	}
	if !s.passive {
		s.scan(alarm)
	}
	retry := delay.NewBackoff()
	for ctx.Err() == nil {
		sleep, err := s.step()
		if err == nil {
			retry.Reset()
			s.wait(alarm, sleep, s.arrived)
			continue
		}
		s.counters.failures.Add(1)
		s.logger.Warn("delivering timer messages failed; will retry", "err", err)
		s.wait(alarm, retry.Next(), nil)
	}
	for s.tasks > 0 {
		s.finish(<-s.finished)
	}
}

// forever is a sleep that only an event ends.
const forever = time.Duration(-1)

// wait starts a checkpoint if one is needed. Then it sleeps until d has passed, a background task
// has finished, wake is ready or Stop is called.
func (s *Service) wait(alarm *time.Timer, d time.Duration, wake <-chan struct{}) {
	s.maintain()
	if d == 0 && len(s.finished) == 0 {
		runtime.Gosched()
		return
	}
	if d == forever && !s.dirty && len(s.runs) == 0 {
		alarm.Stop()
	} else if d == forever {
		alarm.Reset(tickInterval)
	} else {
		alarm.Reset(min(d, tickInterval))
	}
	select {
	case result := <-s.finished:
		s.finish(result)
	case <-alarm.C:
	case <-wake:
	case <-s.loops.Context().Done():
	}
}

func (s *Service) maintain() {
	periodic := time.Since(s.savedAt) >= checkpointInterval
	if periodic {
		s.compact(true)
	}
	// The crash scan starts at logPosition, so that must keep up with the log.
	far := s.scanned && (s.dirty || len(s.runs) > 0) && s.opts.Store.Wrote()-s.logPosition >= delay.ScanDistanceMax
	switch {
	case s.saving, len(s.runs) >= runsMax && s.memtable.Len() > 0:
	case s.full(), far, periodic && s.dirty:
		s.saveInBackground()
	}
	if periodic {
		s.savedAt = time.Now()
	}
}

func (s *Service) full() bool { return s.memtable.bytes >= s.opts.MemtableBytes }

// step copies and delivers one batch each, and returns how long there is nothing to do.
func (s *Service) step() (sleep time.Duration, err error) {
	more, followErr := s.follow()
	// Deliveries can make space in a full memtable, and no event would then wake the follower.
	if sleep, err = s.deliverDue(); more && !s.full() {
		sleep = 0
	}
	if sleep != 0 && cap(s.record) > bufferKeepBytes {
		s.record, s.batch[0] = nil, store.Message{}
		s.properties.Reset()
	}
	return sleep, errors.Join(followErr, err)
}

// scan is the crash scan. For each delivery that the checkpoint lacks, it adds an entry that
// cancels the timer.
func (s *Service) scan(alarm *time.Timer) {
	end := s.opts.Store.Wrote()
	from := max(s.logPosition, s.opts.Store.MinPhy())
	if len(s.runs) == 0 {
		from = max(from, s.firstUnsaved())
	}
	records := s.opts.Store.Records(from)
	confirmed := min(end, s.opts.Store.Confirmed())
	for !s.stopping() && records.Next(confirmed) {
		v := &records.View
		if !bytes.Contains(v.Properties, nameDequeue) {
			continue
		}
		// A producer can send the same properties, but a delivery is neither early nor elsewhere.
		k, ok := appendKey(s.text[:0], v.Properties, v.PreparedTransactionOffset, kindDelivered)
		s.text = k
		if !ok || v.StoreTimestamp < k.due() || !bytes.Equal(v.Topic, k.topic()) {
			continue
		}
		for s.full() && !s.stopping() {
			s.wait(alarm, tickInterval, nil)
		}
		if !s.stopping() {
			s.logPosition, s.deliveredTo = v.PhyOffset, v.PhyOffset+1
			s.add(k, nil)
		}
	}
	if err := records.Err(); err != nil {
		s.logger.Warn("scan for delivered timer messages failed; some may be delivered twice", "from", from, "end", end, "err", err)
	}
	s.scanned = !s.stopping()
	if s.scanned && s.deliveredTo == 0 {
		s.scanFrom.Store(noOffset)
	}
}

// follow copies a batch of records from the timer queue to the memtable, and reports whether
// more are waiting.
func (s *Service) follow() (more bool, err error) {
	q := s.queue()
	if q == nil {
		return false, nil
	}
	if s.following != nil && s.following != q { // the timer topic was deleted
		s.startEnd = 0
		s.next.Store(0)
		s.savedNext.Store(0)
	}
	s.following = q
	next := max(message.QueueOffset(s.next.Load()), q.Min())
	defer func() { s.next.Store(int64(next)) }()
	c := q.Cursor(next, next+batchMax, s.units[:], store.Blocking)
	for !s.full() && c.Next() {
		if u := c.Unit(); !u.Hidden() && u.Phy >= s.copied {
			if err := s.copyRecord(q, next, u); err != nil {
				return false, err
			}
		}
		next, s.dirty = next+1, true
	}
	return next < q.Max(), c.Err()
}

func (s *Service) copyRecord(q *store.Queue, offset message.QueueOffset, u *store.Unit) (err error) {
	var v message.View
	s.record, err = q.ReadRecord(s.record[:0], offset, *u, &v)
	if delay.IsLost(err) {
		s.skipped(u.Phy, err)
		return nil
	} else if err != nil {
		return err
	}
	s.copied, s.copiedTime = u.Phy+message.PhyOffset(v.Size), v.StoreTimestamp
	k, ok := appendKey(s.text[:0], v.Properties, u.Phy, kindTimer)
	s.text = k
	switch {
	case !ok:
		s.skipped(u.Phy, errors.New("the record has no valid TIMER_OUT_MS and REAL_TOPIC"))
	case !bytes.HasPrefix(k.topic(), []byte(revivePrefix)) && !s.deliveredElsewhere(k):
		s.add(k, s.record)
	}
	return nil
}

func (s *Service) add(k key, record []byte) {
	heap.Push(&s.memtable, newEntry(k, record))
	s.dirty = true
	if k.kind() == kindTimer {
		s.counters.enqueued.Add(1)
		s.count(k.topic(), 1)
	}
}

// horizon returns the time up to which timers may be delivered. While the follower lags, that is
// the store time of its last record, because a later one may be a recall.
func (s *Service) horizon(now message.Millis) message.Millis {
	q, next := s.queue(), message.QueueOffset(s.next.Load())
	s.ready = s.ready || q == nil || next >= min(s.startEnd, q.Max())
	if !s.ready {
		return -1
	}
	if q != nil && max(next, s.startEnd) < q.Next() {
		return min(now, s.copiedTime)
	}
	return now
}

// head returns the smallest entry, or nil. r is nil if it is in the memtable.
func (s *Service) head() (r *run, head entry, err error) {
	r, head, err = first(s.runs)
	if m := s.memtable.entries; err == nil && len(m) > 0 && (head == nil || compareEntries(m[0], head) < 0) {
		return nil, m[0], nil
	}
	return r, head, err
}

// deliverDue delivers a batch of due timers and returns how long it is until the next.
func (s *Service) deliverDue() (sleep time.Duration, err error) {
	now := s.opts.Now()
	horizon := s.horizon(now)
	for n := 0; ; n++ {
		r, head, err := s.head()
		if err != nil {
			return 0, err
		}
		if head == nil {
			s.overdue.Store(0)
			s.clearCounts()
			s.publishDone(math.MaxInt64)
			return forever, nil
		}
		due := head.key().due()
		if n == 0 || due > now {
			s.publishDone(due)
		}
		if due > now {
			s.overdue.Store(0)
			return time.Duration(min(due-now, message.Millis(tickInterval.Milliseconds()))) * time.Millisecond, nil
		}
		s.overdue.Store(int64(due))
		switch {
		case s.last.cancels(head.key()): // goes now, so that no checkpoint separates the two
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
	cancelled := s.last.cancels(k)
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
		s.last = append(s.last[:0], k...)
	case cancelled && k.kind() == kindTimer && s.last.kind() == kindRecall:
		s.counters.recalled.Add(1)
	}
	if k.kind() == kindTimer {
		s.count(k.topic(), -1)
	}
	s.dirty = true
	if r == nil {
		heap.Pop(&s.memtable)
	} else {
		r.next()
	}
	return nil
}

func (s *Service) readRecord(r *run, head entry, v *message.View) error {
	record := []byte(head[head.headBytes():])
	if r != nil {
		s.record = slices.Grow(s.record[:0], head.recordBytes())[:head.recordBytes()]
		if err := r.read(s.record, int64(head.headBytes())); err != nil {
			return err
		}
		if record = s.record; checksum(record) != head.recordCRC() {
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
	s.record, err = s.opts.Store.ReadRecord(s.record[:0], head.key().phy(), v)
	if err != nil || checksum(s.record) != head.recordCRC() {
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
	s.dirty = true // even after a failure, a checkpoint must release scanFrom
	record, ok := delay.Restore(v)
	if !ok {
		return delay.ErrNoDestination
	}
	s.properties.Parse(v.Properties)
	s.text = s.properties.SetNumber(nameEnqueue, int64(v.StoreTimestamp), s.text[:0])
	s.text = s.properties.SetNumber(nameDequeue, int64(s.opts.Now()), s.text)
	s.text = setProperties(&record, &s.properties, s.text)
	if len(record.Properties) > message.PropertiesBytesMax {
		record.Properties = v.Properties // Apache RocketMQ accepts timers that leave no space
	}
	record.PreparedTransactionOffset = k.phy()
	s.batch[0] = store.Message{Record: record}
	s.scanFrom.CompareAndSwap(noOffset, int64(s.opts.Store.Wrote()))
	defer s.opts.Store.HoldDeletions()()
	if err := s.target.Deliver(s.batch[:], k.phy()); err != nil {
		return err
	}
	s.deliveredTo = s.batch[0].PhyOffset + 1
	s.counters.lateness.AddLateness(s.batch[0].StoreTimestamp - k.due())
	return nil
}

func (s *Service) skipped(phy message.PhyOffset, cause error) {
	s.counters.undeliverable.Add(1)
	s.logger.Warn("skipping undeliverable timer message", "position", phy, "err", cause)
}
