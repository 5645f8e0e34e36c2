package commitlog

import (
	"encoding/binary"
	"math"
	"strconv"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Message is one element of an Append batch. Append does not retain the Record's slices. On success
// it sets QueueOffset, PhyOffset and StoreTimestamp.
type Message struct {
	message.Record
	// Queue assigns the queue offset. It is required and must belong to the Record's topic and
	// queue id.
	Queue *Sequence
	// Lifetime, if set in the first record of a run, is checked under the append lock.
	Lifetime *Lifetime
	// Joined places the record directly after the previous element, in the same file, as a batch
	// message requires. An element and those joined to it form a run, which succeeds or fails as a
	// whole.
	Joined bool
	// Accepted exempts a copy of a stored message from maxMessageSize, which may have been lowered.
	Accepted bool
	// Drains marks a record without which consumers could not work off a full disk, such as a
	// retry, a due message or a commit. It may pass the disk limit for sends, as far as
	// base.RoomPast allows for its Purpose.
	Drains bool
	// Urgent lets a small record of the broker's own pass that second limit too, so that a full
	// broker can still be administered. Such records share urgentBytesMax.
	Urgent bool
	// Settles marks the record of a send-back, an ack or a commit. The broker does not refuse it
	// because dispatch or the flusher lags. Append ignores it.
	Settles bool
	// Unawaited marks a record that is alone in its batch, and whose sync no client waits for.
	// Append ignores it.
	Unawaited bool
	// Count is the number of messages in a batch record, and otherwise 0. Its PropertiesSuffix must
	// end in InnerBase, and is modified.
	Count int16
	// Purpose and Account say who pays for the record, and how. Append ignores Account.
	Purpose account.Purpose
	Account account.ID
	// Light is nil unless the record is for light message queues; see SetLight.
	Light *LightOffsets
	// Err is the result. Append always sets it.
	Err error

	bytes    int   // size of the record
	runBytes int64 // first of a run: size of all its records
	runCount int   // first of a run: number of its records
}

// InnerBase is the property INNER_BASE with space for the queue offset that Append assigns.
const InnerBase = message.PropertyInnerBase + "\x01" + innerBaseValue

const innerBaseValue = "0000000000000000000\x02"

// Offsets returns the number of messages in m.
func (m *Message) Offsets() int64 { return max(1, int64(m.Count)) }

// priority says how far a record may pass the disk limit for sends.
type priority uint8

const (
	ordinary priority = iota
	retrying          // the copy of a failed message; see Message.Drains
	draining          // any other record with Message.Drains
	urgent            // see Message.Urgent
)

func (m *Message) priority() priority {
	switch {
	case m.Urgent:
		return urgent
	case m.Drains && (m.Purpose == account.SentBack || m.Purpose == account.Sent):
		return retrying
	case m.Drains:
		return draining
	}
	return ordinary
}

// Append writes a batch to the log under one acquisition of the append lock and returns the new end
// of the log. Each run succeeds or fails independently, and failures consume no offsets. The
// records are not durable until Sync and not visible to consumers until they are dispatched. Append
// blocks only if the allocator lags.
//
// hot: 0 allocs; the append lock, no other; no system call but the clock (Settings.Pwrite: one
// pwrite)
func (l *CommitLog) Append(batch []Message) message.PhyOffset {
	if len(batch) == 0 {
		return l.Wrote()
	}
	l.prepare(batch)
	l.lockForAppend()
	began := stagetime.Now()
	l.appending.Set(true, began)
	if now := l.now(); now >= l.lastStore {
		l.lastStore = now
	} else if l.lastStore-now > format.ClockStepMin {
		l.stepBack(now)
	}
	for i := 0; i < len(batch); i += batch[i].runCount {
		run := batch[i : i+batch[i].runCount]
		if run[0].Err != nil {
			continue
		}
		if l.replica.Load() {
			failRun(run, base.ErrRole)
			continue
		}
		if err := l.reserve(run[0].runBytes, run[0].priority()); err != nil {
			failRun(run, err)
			continue
		}
		// This check must come after reserve. reserve may release the lock, and another goroutine
		// may close the queue meanwhile.
		if err := l.checkCurrent(run); err != nil {
			failRun(run, err)
			continue
		}
		l.encode(run)
	}
	if l.usesPwrite.Load() {
		l.writePending(batch)
	}
	l.recent.add(l.Wrote(), began)
	end := l.publish()
	l.appending.End()
	l.mu.Unlock()
	return end
}

// AppendBusy returns how long appends have held the append lock. It does not wait for the lock.
func (l *CommitLog) AppendBusy() time.Duration { return l.appending.Total() }

// AppendTime is AppendBusy with the time in which appends have waited for the allocator.
func (l *CommitLog) AppendTime() time.Duration { return l.appending.Total() + l.awaitingSpace.Total() }

// stepBack makes store times follow a clock that was set back. The caller holds mu.
func (l *CommitLog) stepBack(now message.Millis) {
	l.logger.Warn("the clock is behind the newest record; store times follow the clock", "behindMs", int64(l.lastStore-now),
		"position", int64(l.pos))
	steps := l.AllClockSteps().With(format.ClockStep{Phy: l.pos, Before: l.lastStore})
	l.steps.Store(&steps)
	l.lastStore = now
}

// AddPastClockSteps adds those of steps that precede the log, which no scan can find.
func (l *CommitLog) AddPastClockSteps(steps format.ClockSteps) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := l.AllClockSteps()
	for _, step := range steps {
		if step.Phy <= l.MinPhy() {
			all = all.With(step)
		}
	}
	l.steps.Store(&all)
}

// AllClockSteps is ClockSteps with those whose log files have been deleted.
func (l *CommitLog) AllClockSteps() format.ClockSteps {
	if steps := l.steps.Load(); steps != nil {
		return *steps
	}
	return nil
}

// ClockSteps returns the places in the log at which store times go back. The result is read-only.
func (l *CommitLog) ClockSteps() format.ClockSteps {
	if steps := l.steps.Load(); steps != nil {
		return steps.Within(l.MinPhy(), math.MaxInt64)
	}
	return nil
}

// lockForAppend takes the append lock. It reads the clock only under contention.
//
// hot: 0 allocs.
func (l *CommitLog) lockForAppend() {
	if l.mu.TryLock() {
		return
	}
	began := time.Now()
	l.mu.Lock()
	l.lockWaits.Took(time.Since(began), 1)
}

// prepare computes sizes and runs and rejects invalid records, outside the lock.
func (l *CommitLog) prepare(batch []Message) {
	for i := 0; i < len(batch); {
		n := i
		first := &batch[i]
		var total int64
		var bad error
		for {
			m := &batch[n]
			m.Err = nil
			// Leave the property checksum out if it would make the properties too long. That can
			// happen to a copy of a message from another broker, which left no space for it.
			m.PropertyCRC = l.set.PropertyCRC
			if !m.PropertyCRC || m.PropertiesSize() > message.PropertiesBytesMax {
				m.PropertyCRC = false
				m.Terminate()
			}
			m.bytes = m.Size()
			total += int64(m.bytes)
			if err := l.check(m); err != nil && bad == nil {
				bad = err
			}
			if n++; n == len(batch) || !batch[n].Joined {
				break
			}
		}
		if bad == nil && total+message.BlankBytes > l.set.SegmentBytes {
			bad = base.ErrTooLarge
		}
		first.runBytes = total
		first.runCount = n - i
		if bad != nil {
			failRun(batch[i:n], bad)
		}
		i = n
	}
}

func (l *CommitLog) check(m *Message) error {
	switch {
	case m.Queue == nil:
		return base.ErrNoQueue
	case m.Queue.badTopic || len(m.Topic) > message.TopicBytesMaxV2:
		return base.ErrBadTopic
	case m.PropertiesSize() > message.PropertiesBytesMax:
		return base.ErrProperties
	case int64(m.bytes) > l.set.Current().RecordBytesMax && !m.Accepted:
		return base.ErrTooLarge
	}
	return nil
}

// checkCurrent fails if another client has made a run obsolete since it was validated; see
// CloseSequences and Lifetime. The caller holds mu.
//
// hot: 0 allocs.
func (l *CommitLog) checkCurrent(run []Message) error {
	life := run[0].Lifetime
	if anyClosed(run) || life.Ended() {
		return base.ErrQueueGone
	}
	if life != nil && life.Until != 0 && max(l.now(), l.lastStore) >= life.Until {
		return base.ErrTooLate
	}
	return nil
}

func anyClosed(run []Message) bool {
	for i := range run {
		if run[i].Queue.closed.Load() {
			return true
		}
	}
	return false
}

func failRun(run []Message, err error) {
	for i := range run {
		run[i].Err = err
	}
}

// reserve is reserveFile for records that are yet to be encoded.
func (l *CommitLog) reserve(n int64, rank priority) error {
	if err := l.reserveFile(n, rank); err != nil || !l.usesPwrite.Load() {
		return err
	}
	return l.reserveScratch(n)
}

// reserveFile ensures that n bytes and an end-of-file mark fit into allocated space at pos, rolling
// to the next file if necessary. The caller holds mu, which is released while waiting for the
// allocator.
func (l *CommitLog) reserveFile(n int64, rank priority) error {
	for {
		if p := l.gate.Load(); p != nil && !(l.mayPassLimit(rank) && l.isDiskLimit(*p)) {
			return *p
		}
		if l.cur != nil {
			at := int64(l.pos - l.cur.start)
			if at+n+message.BlankBytes <= l.cur.size {
				if at+n+message.BlankBytes <= l.cur.allocated.Load() {
					return nil
				}
				if err := l.awaitSpace(n, rank); err != nil {
					return err
				}
				continue
			}
		}
		if err := l.roll(n, rank); err != nil {
			return err
		}
	}
}

func (l *CommitLog) mayPassLimit(rank priority) bool {
	return rank == urgent || (rank == draining && !l.refusesDeliveries.Load()) || (rank == retrying && !l.refusesRetries.Load())
}

// hasSpace reports whether the space for the next n bytes is allocated. The caller holds mu.
func (l *CommitLog) hasSpace(n int64) bool {
	f, at := l.cur, int64(0)
	if f != nil {
		at = int64(l.pos - f.start)
		if at+n+message.BlankBytes > f.size {
			f, at = l.files.Load().at(f.end()), 0
		}
	} else {
		f = l.files.Load().at(l.pos)
	}
	return f != nil && at+n+message.BlankBytes <= f.allocated.Load()
}

// awaitSpace releases mu and waits for the allocator. Other appends may run meanwhile, so the
// caller must recheck its state.
func (l *CommitLog) awaitSpace(n int64, rank priority) error {
	if err := l.flushScratch(); err != nil {
		return err
	}
	if err := l.noSpaceCause(); err != nil && rank == ordinary {
		return err
	}
	progress := l.alloc.progressed()
	if l.hasSpace(n) {
		// The allocator has made room just before progressed was called, so no further signal would
		// come.
		return nil
	}
	from := l.pos
	if l.cur != nil && int64(l.cur.end()-from) < n+message.BlankBytes {
		from = l.cur.end()
	}
	needed := int64(from) + n + message.BlankBytes
	l.alloc.needed.Store(max(l.alloc.needed.Load(), needed))
	if rank >= retrying {
		l.alloc.retrying.Store(needed)
	}
	if rank >= draining {
		l.alloc.draining.Store(needed)
	}
	if rank == urgent {
		l.alloc.urgent.Store(needed)
	}
	l.publish()
	l.appending.End()
	l.awaitingSpace.Begin()
	l.mu.Unlock()
	err := l.alloc.wait(progress)
	l.mu.Lock()
	l.awaitingSpace.End()
	l.appending.Begin()
	if err == nil && rank != ordinary && !l.hasSpace(n) {
		// A record that may pass the disk limit waits for only one attempt of the allocator. If
		// there is still no space, fail with the allocator's error instead of waiting again.
		return l.noSpaceCause()
	}
	return err
}

// roll ends the current file and moves to the next, or waits if that cannot take n bytes yet. The
// caller holds mu.
func (l *CommitLog) roll(n int64, rank priority) error {
	nextStart := l.pos
	if l.cur != nil {
		nextStart = l.cur.end()
	}
	if !l.hasSpace(n) {
		return l.awaitSpace(n, rank)
	}
	next := l.files.Load().at(nextStart)
	v := next.view.Load()
	if v == nil {
		// A file after the write position has no mapping only during a shutdown.
		return base.ErrNotReady
	}
	if l.cur != nil && l.pos < nextStart {
		if err := l.putBlank(); err != nil {
			return err
		}
	}
	l.cur = next
	l.curData = v.data
	l.pos = nextStart
	l.pendingAt = nextStart
	return nil
}

// putBlank writes the end-of-file mark at pos. reserve always leaves space for it.
func (l *CommitLog) putBlank() error {
	if l.usesPwrite.Load() {
		return l.writeBlank()
	}
	l.encodeBlank(l.curData[l.pos-l.cur.start:])
	return nil
}

func (l *CommitLog) encodeBlank(dst []byte) {
	magic := message.MagicBlank
	binary.BigEndian.PutUint32(dst, uint32(l.cur.end()-l.pos))
	binary.BigEndian.PutUint32(dst[4:], uint32(magic))
}

// encode writes a run into the reserved space at pos. The caller holds mu.
func (l *CommitLog) encode(run []Message) {
	if l.usesPwrite.Load() {
		l.encodeBuffered(run)
		return
	}
	for i := range run {
		m := &run[i]
		l.assignOffsets(m)
		at := int64(l.pos - l.cur.start)
		if m.EncodeTo(l.curData[at:at+int64(m.bytes)]) != m.bytes {
			panic("BUG: store: a record changed its size while it was appended")
		}
		l.pos += message.PhyOffset(m.bytes)
	}
}

// assignOffsets sets the log offset, store time and queue offset. PREPARED and ROLLBACK records
// consume no queue offset (CommitLog.assignOffset, 5.5.0). The caller holds mu.
func (l *CommitLog) assignOffsets(m *Message) {
	m.PhyOffset = l.pos
	m.StoreTimestamp = l.lastStore
	m.QueueOffset = 0
	if format.EntersQueue(m.SysFlag) {
		next := m.Queue.next.Load()
		m.QueueOffset = message.QueueOffset(next)
		m.Queue.next.Store(next + m.Offsets())
	}
	if m.Count > 0 {
		m.setInnerBase()
	}
	if m.Light != nil {
		m.assignLight()
	}
}

// setInnerBase fills in InnerBase, which can only shorten the record.
func (m *Message) setInnerBase() {
	suffix := m.PropertiesSuffix[:len(m.PropertiesSuffix)-len(innerBaseValue)]
	m.PropertiesSuffix = append(strconv.AppendInt(suffix, int64(m.QueueOffset), 10), message.PropertySeparator)
	m.bytes = m.Size()
}

// publish makes everything below pos readable and wakes the goroutines that work ahead. The caller
// holds mu.
func (l *CommitLog) publish() message.PhyOffset {
	end := int64(l.pos)
	if end == l.wrote.Load() {
		return l.pos
	}
	l.storeTime.Store(int64(l.lastStore))
	l.wrote.Store(end)
	if end >= l.prefaultAt.Load() {
		l.prefault.wake()
	}
	if end >= l.allocateAt.Load() {
		l.alloc.wake()
	}
	return l.pos
}
