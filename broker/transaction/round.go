package transaction

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

// round is one pass over the half queue, starting at the saved progress.
type round struct {
	*Service
	started   message.Millis
	halves    *store.Queue
	begin     message.QueueOffset // the saved progress
	from, at  message.QueueOffset // where the scan began, and where it is
	end       message.QueueOffset // later offsets are new messages or this round's copies
	fetched   message.QueueOffset // the end of the last prefetch
	ops       opOrder
	opBegin   message.QueueOffset
	units     units
	buf       []byte
	batch     []move
	size      int // bytes of batch
	early     bool
	asked     map[producerKey][]clients.Client // see producersOf
	askedSize int
}

// readFailures counts the rounds that have failed to read one half message. It belongs to the
// checker.
type readFailures struct {
	offset message.QueueOffset
	times  int
}

// add counts a failure and returns how many there were in a row at this offset.
func (f *readFailures) add(offset message.QueueOffset) (times int) {
	if f.offset != offset {
		*f = readFailures{offset: offset}
	}
	f.times++
	return f.times
}

// move is a half message that is about to be copied or discarded.
type move struct {
	half
	offset message.QueueOffset
	record message.Record
	id     identity
	kind   moveKind
	copied bool // record is in the half queue
}

type moveKind uint8

const (
	moveCheck moveKind = iota // copy, then ask its producer
	moveCarry                 // copy only
	moveDiscard
)

// Round runs one round of checks. again reports that a limit ended it and the next should follow at
// once. Only the checker, or a test that has not called Start, may call it.
func (s *Service) Round() (again bool) {
	r := &round{Service: s, started: s.o.Now()}
	if ok := r.prepare(); !ok {
		return false
	}
	r.askAboutDiscards()
	reached := r.run()
	progress := min(reached, s.cycle.firstWaiting)
	opProgress := r.ops.doneBelow(progress, r.opBegin)

	// The progress must not reach the disk before the copies and commits that justify it. A power
	// cut could otherwise leave an open transaction behind it, which no round would check.
	if progress > r.begin || opProgress > r.opBegin {
		if err := s.o.Log.Durable(s.o.Store.Wrote()); err != nil {
			s.o.Logger.Warn("progress of transaction checks not saved: syncing the log failed", "err", err)
			return false
		}
	}

	// A failure to write the file costs only a longer scan after a restart, so the round goes on.
	s.save(halfTopic, progress)
	s.save(opTopic, opProgress)
	if err := s.o.Progress.Persist(); err != nil {
		s.o.Logger.Error("saving the progress of transaction checks failed", "err", err)
	}

	s.ledger.mu.Lock()
	s.ledger.passed(progress, reached)
	s.ledger.accounts.reconcile(s.ledger.isClosed)
	s.ledger.mu.Unlock()

	r.endRound(progress, reached)
	return s.cycle.continued
}

// prepare writes all known outcomes to the op queue and then reads it.
func (r *round) prepare() bool {
	// The op messages must also be dispatched, or the round would not see them. So must the copies
	// of the last round.
	err := r.flushOps()
	if err == nil {
		err = r.o.CaughtUp(r.o.Store.Wrote(), time.Now().Add(dispatchWait))
	}
	if err != nil {
		if !r.loops.Stopping() { // a shutdown is no reason for a warning
			r.o.Logger.Warn("skipping a round of transaction checks", "err", err)
		}
		return false
	}

	r.halves = r.o.Store.LookupQueue(halfTopic, 0)
	if r.halves == nil || r.halves.Gone() {
		return false // there are no half messages
	}

	// The ledger has forgotten what is before floor, so a round must not go back there, whatever
	// the offset table says. Only this goroutine writes floor, so it reads it without the lock.
	r.begin = max(r.progressOf(halfTopic, r.halves), r.ledger.floor)
	r.from = r.cycle.resume(r.begin, r.halves)
	r.at = r.from
	r.end = min(r.cycle.end, r.halves.Max(), r.from+message.QueueOffset(windowMax))
	r.early = r.end < r.cycle.end
	r.units.queue = r.halves

	// Without all op messages, the round could not tell which of them are still needed.
	return r.readOps(false) == nil
}

// progressOf returns the saved offset, clamped to the queue, or its minimum if there is none.
func (s *Service) progressOf(topic []byte, q *store.Queue) message.QueueOffset {
	offset, ok := s.o.Progress.Query(groupBytes, topic, 0)
	if !ok {
		return q.First()
	}

	// Retention can pass the offset, and a queue that has lost its end can be shorter than it.
	return max(q.First(), min(offset, q.Max()))
}

// save puts the progress in a queue into the offset table.
func (s *Service) save(topic []byte, now message.QueueOffset) {
	// Write the offset only if it has changed, or every idle round would cause a save of the offset
	// table. A missing offset is written unless it would be 0. The start of the queue cannot stand
	// in for it, because that start moves back when a tier is switched on again, to half messages
	// whose op messages the progress has already passed.
	stored, ok := s.o.Progress.Query(groupBytes, topic, 0)
	isUnchanged := ok && stored == now
	isUnused := !ok && now == 0
	if isUnchanged || isUnused {
		return
	}
	s.o.Progress.Set(string(groupBytes), string(topic), 0, now)
}

// readOps marks the half messages that have an op entry. The ledger knows of every later decision,
// so only its rebuild reads the op messages in the tier. The error is one of the tier.
func (r *round) readOps(rebuild bool) error {
	q := r.o.Store.LookupQueue(opTopic, 0)
	if q == nil || q.Gone() {
		return nil
	}
	r.opBegin = r.progressOf(opTopic, q)
	r.ops.end = r.opBegin

	// Skip the op messages that are only in the tier, unless this is a rebuild that needs them.
	// They can name only half messages that have left the log too, so they are treated as if they
	// named the last of those.
	from := r.opBegin
	if inLog := r.firstInLog(q); from < inLog {
		if last := r.firstInLog(r.halves) - 1; !rebuild || last < r.begin {
			r.ops.add(inLog-1, last)
			from = inLog
		}
	}

	units := units{queue: q, consumer: &store.Consumer{Group: q.Topic(), Count: batchMax, Waits: true}}
	for op, end := from, q.Max(); op < end; op++ {
		if r.loops.Stopping() {
			return r.loops.Context().Err()
		}

		// A corrupt op message does not stop the round. At worst its transactions are checked
		// again.
		last := message.QueueOffset(-1)
		var v message.View
		var err error
		r.buf, err = r.readRecord(&units, r.buf[:0], op, end, &v)
		switch {
		case errors.Is(err, errTier):
			return err
		case err != nil:
			r.stats.corrupt.Add(1)
		default:
			if tag, _ := message.GetProperty(v.Properties, message.PropertyTags); string(tag) == opTag {
				last = r.mark(&v)
			}
		}
		r.ops.add(op, last)
	}
	return nil
}

// mark records that the half messages of an op message have ended. It returns the highest of their
// offsets, or -1 if all are before the progress or do not exist.
func (r *round) mark(op *message.View) (last message.QueueOffset) {
	// A power cut can keep an op message and lose the half messages that it names. Their offsets
	// then go to new transactions, which come after it in the log and must not count as ended.
	end, err := r.halves.Search(r.halves.Min(), r.halves.Max(), op.PhyOffset)
	if err != nil {
		end = r.halves.Max()
	}

	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()
	last = -1
	EachOp(op.Body, func(offset message.QueueOffset) {
		if r.begin <= offset && offset < end {
			r.ledger.close(offset)
			last = max(last, offset)
		}
	})
	return last
}

// run scans the half messages and returns how far it has got. All before that offset have ended,
// been discarded or been copied, or are waiting.
func (r *round) run() (reached message.QueueOffset) {
	for ; r.at < r.end; r.at++ {
		if r.loops.Stopping() {
			break
		}
		if r.o.Now()-r.started > roundTimeMax {
			r.early = true
			break
		}

		// Most transactions have ended, and their half messages need not be read.
		if r.marked(r.at) {
			continue
		}
		r.prefetch()
		if goOn := r.visit(); !goOn {
			break
		}
		if len(r.batch) >= batchMax || r.size >= batchBytesMax {
			if failed, ok := r.flush(); !ok {
				return failed
			}
		}
	}

	// However the loop has ended, the progress may pass the batch only once that is appended.
	if failed, ok := r.flush(); !ok {
		return failed
	}
	return r.at
}

func (r *round) marked(offset message.QueueOffset) bool {
	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()
	return r.ledger.isClosed(offset)
}

// prefetch reads the next open half messages from the disk together, unless the half message at
// r.at is in memory.
func (r *round) prefetch() {
	places := []store.Place{{Queue: r.halves, Offset: r.at}}
	if r.at < r.fetched || !places[0].NeedsPrefetch() {
		return
	}
	for offset := r.at + 1; offset < min(r.end, r.at+prefetchedOffsetsMax) && len(places) < batchMax; offset++ {
		if !r.marked(offset) {
			places = append(places, store.Place{Queue: r.halves, Offset: offset})
		}
	}
	fetched := r.o.Store.Prefetch(account.None, r.halves.Topic(), places)
	r.fetched = places[fetched-1].Offset + 1
}

// visit decides what happens to the half message at r.at. If it returns false, the round ends
// before that message.
func (r *round) visit() bool {
	m := move{offset: r.at}
	if found, stop := r.read(&m.half); !found {
		return !stop
	}
	m.props.Parse(m.Properties)
	m.id = m.identity()

	// Drop the half message of a deleted topic. A copy of it would be newer than the deletion, and
	// could be committed to a new topic of the same name.
	if r.topicDeleted(&m.half) {
		r.o.Logger.Info("dropping half message of deleted topic", m.logAttrs()...)
		r.drop(m.offset)
		return true
	}

	// This half message has a newer copy, which a round made before a crash. Close it now. If it
	// stayed open, it would still be there after the copy's transaction has ended.
	if !r.isCurrent(&m) {
		r.drop(m.offset)
		return true
	}

	// A message of unknown age is checked: an extra check is harmless, but waiting could last
	// forever.
	age, known := r.age(&m.half)
	immunity, own := m.immunity(r.settings.Load().TimeOut)
	if times, ok := r.checksSent[m.offset]; ok {
		m.setCheckTimes(times)
	}
	times, checked := m.checkTimes()
	if !known {
		age = r.o.Now() - r.storeTime(&m.half) // the transaction is at least as old as this copy
	}
	switch {
	case checked && times >= int64(r.settings.Load().CheckMax), age > r.settings.Load().ReservedTime:
		// The producer has had its checks, or the transaction has waited for as long as messages
		// are kept.
		m.kind = moveDiscard
		m.record = m.discarded(r.settings.Load().KeepsAsking)
	case known && own && age <= immunity:
		// The message sets its own immunity, which has not ended. That can take long, so the round
		// leaves the message waiting and goes on to the later messages. Apache RocketMQ counts each
		// such pass as a check, and so can discard the message without ever having checked it.
		r.wait(&m)
		return true
	case known && !checked && age <= immunity:
		return false // the remaining messages are younger
	case r.lacksProducer(&m.half):
		r.noteUnasked(&m.half)
		r.wait(&m)
		return true
	case checked || !r.mayCopy(&m):
		// Check the message without copying it, if it has been checked before or there is no room
		// for a copy. If each check made a copy, a producer that keeps answering "unknown" would
		// multiply what it has stored.
		r.checkInPlace(&m)
		r.wait(&m)
		return true
	default:
		m.countCheck()
		m.kind = moveCheck
		m.record = m.renewed()
	}

	r.add(&m)
	return true
}

func (r *round) add(m *move) {
	r.batch = append(r.batch, *m)
	r.size += m.record.Size()
}

func (r *round) isCurrent(m *move) bool {
	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()
	return r.ledger.isCurrent(m.id, m.offset)
}

// mayCopy reports whether there is room for a copy of m, on the disk and in ledger.newest. If a
// copy were missing from the ledger, its producer could no longer end the transaction through the
// first half message. The many transactions of one tenant could then keep other tenants from ending
// theirs.
func (r *round) mayCopy(m *move) bool {
	// The sender has been charged for the commit, but not for this copy.
	if r.o.HasRoom != nil && !r.o.HasRoom(int64(r.size)+int64(m.Size)) {
		return false
	}
	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()
	_, known := r.ledger.newest[m.id]
	return known || len(r.ledger.newest)+len(r.batch) < roundCopiesMax
}

// drop is leave for a caller that does not hold ledger.mu.
func (r *round) drop(offset message.QueueOffset) {
	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()
	r.leave(offset)
}

// leave closes a half message that was copied, discarded or dropped. The caller holds ledger.mu.
func (r *round) leave(offset message.QueueOffset) {
	// A closed half message normally needs no op entry, because the progress moves past it. But the
	// progress stops at the first waiting message. A later half message does need an op entry, or
	// the next start, or Apache RocketMQ, would take it for another open transaction.
	if offset > r.cycle.firstWaiting && !r.ledger.isClosed(offset) {
		r.addOp(offset)
	}
	r.ledger.close(offset)
}

// read reads the half message at r.at into new memory. A corrupt or deleted one is skipped. An I/O
// error stops the round, until readTriesMax is reached.
func (r *round) read(h *half) (found, stop bool) {
	_, err := r.readRecord(&r.units, nil, r.at, r.end, &h.View)
	if err == nil {
		return true, false
	}

	// The tier is unreachable. Keep the progress here, so that the transactions in the tier wait
	// until it works again, and jump ahead to the half messages that are still in the log.
	if errors.Is(err, errTier) {
		r.o.Logger.Warn("reading a half message from the tier failed; will retry", "offset", r.at, "err", err)
		r.stay(r.at)
		r.at = max(r.at, min(r.halves.Min(), r.end)-1)
		return false, false
	}

	// An I/O error may be temporary, so end the round and try again in the next. After readTriesMax
	// failures give the message up, since it must not block the checks of all others.
	if !isLost(err) {
		if times := r.unread.add(r.at); times < readTriesMax {
			r.o.Logger.Warn("reading a half message failed; will retry", "offset", r.at, "err", err)
			return false, true
		}
	}

	r.stats.corrupt.Add(1)
	// A corrupt or deleted record is reported where it is found, unless a power cut took it.
	r.o.Store.Losses().Report(!isLost(err), r.o.Logger.Error, "skipping corrupt or deleted half message; its transaction is lost",
		"offset", r.at, "err", err)
	r.drop(r.at)
	return false, false
}

// flush appends the batch and sends the checks. If ok is false, the round must end at progress.
func (r *round) flush() (progress message.QueueOffset, ok bool) {
	if len(r.batch) == 0 {
		return 0, true
	}
	defer r.clearBatch()

	// The topic is created on first use, and before appendBatch takes the ledger's lock.
	if slices.ContainsFunc(r.batch, func(m move) bool { return m.kind == moveDiscard }) {
		if rejection := r.o.DiscardTopic(); rejection != nil {
			r.o.Logger.Warn("transaction checks paused: creating the discard topic failed", "err", rejection)
			return r.batch[0].offset, false
		}
	}

	end, progress, ok := r.appendBatch()
	// A producer may respond at once, so the copy must be readable first. Copies that are not
	// confirmed in time are checked in the next round.
	readable := r.o.Log.Await(end) == nil
	for i := range r.batch {
		m := &r.batch[i]
		isCopiedCheck := m.copied && m.kind == moveCheck
		if isCopiedCheck && (!readable || !r.sendCheck(&m.half, &m.record)) {
			// The copy's properties already count this check, but no producer has received it.
			// Correct the count in memory.
			r.noteChecks(m.record.QueueOffset, 0)
		}
	}
	return progress, ok
}

// clearBatch empties the batch and lets go of its records.
func (r *round) clearBatch() {
	clear(r.batch)
	r.batch = r.batch[:0]
	r.size = 0
}

// appendBatch appends the moves whose transactions are still open and returns the end of the log.
// The other results are those of flush.
func (r *round) appendBatch() (end message.PhyOffset, progress message.QueueOffset, ok bool) {
	defer r.o.Store.HoldDeletions()()
	r.ledger.mu.Lock()
	defer r.ledger.mu.Unlock()

	// Check again for deleted topics. A topic may have been deleted since visit, and a copy
	// appended now would be newer than the deletion and so look valid.
	for i := range r.batch {
		if m := &r.batch[i]; r.topicDeleted(&m.half) {
			r.leave(m.offset)
		}
	}

	// A producer may have ended a transaction since visit, and a copy would open it again. The lock
	// is held until the copies are in the ledger, so that no decision comes in between.
	r.batch = slices.DeleteFunc(r.batch, func(m move) bool { return !r.ledger.isCurrent(m.id, m.offset) })
	if len(r.batch) == 0 {
		return 0, 0, true
	}

	messages := make([]store.Message, len(r.batch))
	for i := range r.batch {
		messages[i].Record = r.batch[i].record
		messages[i].Account = r.ledger.accounts.ownerOf(r.batch[i].offset)
		messages[i].Purpose = account.Checked
	}
	end, err := r.o.Log.Append(messages)
	if err != nil {
		r.o.Logger.Warn("transaction checks paused: copying half messages failed", "err", err)
		return 0, r.batch[0].offset, false
	}

	// The progress stops at the first failure. The copies after it are stored all the same, and the
	// ledger must know them.
	ok = true
	for i := range r.batch {
		m := &r.batch[i]
		stored := &messages[i]
		switch {
		case stored.Err != nil:
			if err := r.moveFailed(m, stored.Err); err != nil && ok {
				r.o.Logger.Warn("transaction checks paused: copying a half message failed", "offset", m.offset, "err", err)
				progress, ok = m.offset, false
			}
		case m.kind == moveDiscard:
			r.gaveUp(m)
		default:
			r.ledger.accounts.copied(m.offset, stored.QueueOffset)
			r.leave(m.offset)
			r.ledger.copied(m.id, stored.QueueOffset)
			m.record = stored.Record // with the offsets that the check must name
			m.copied = true
		}
	}
	return end, progress, ok
}

// gaveUp records a discard. The caller holds ledger.mu.
func (r *round) gaveUp(m *move) {
	if r.o.Duplicates != nil {
		r.o.Duplicates.Cancel(new(m.View.Record()))
	}
	owner := r.ledger.accounts.closed(m.offset)
	r.leave(m.offset)
	r.ledger.discarded.putFor(owner, m.id, false)
	r.ledger.discarded.keepAsking(m.id, &m.half, m.record.PreparedTransactionOffset)
	r.stats.discarded.Add(1)
	r.o.Logger.Warn("discarding undecided transaction",
		append(m.logAttrs(), "movedTo", string(discardTopic), "checksGoOn", m.record.PreparedTransactionOffset != 0)...)
}

// moveFailed handles a copy that the store rejected. If it can never be stored, for example because
// its properties have grown too long, the message is discarded unchanged so that it does not block
// the queue. An error means retry later.
func (r *round) moveFailed(m *move, err error) error {
	if !errors.Is(err, store.ErrTooLarge) && !errors.Is(err, store.ErrProperties) && !errors.Is(err, store.ErrBadTopic) {
		return err
	}
	if rejection := r.o.DiscardTopic(); rejection != nil {
		return rejection
	}

	// The record goes as it was stored, without what this round has added to its properties.
	whole := store.Message{Record: m.View.Record()}
	whole.Topic = discardTopic
	whole.QueueID = 0
	if failed := r.o.Log.Send(&whole, false); failed != nil {
		// If the record itself has no error, the log is only overloaded, and a later round tries
		// again. Otherwise the store has rejected this record too, and nothing more can be tried.
		if whole.Err == nil {
			return failed
		}
		r.stats.corrupt.Add(1)
		r.o.Store.Losses().Report(true, r.o.Logger.Error, "discarding a half message failed; its transaction is lost",
			"offset", m.offset, "err", failed)
		r.leave(m.offset)
		return nil
	}
	r.gaveUp(m)
	return nil
}

// opOrder determines which op messages are still needed. Each step pairs an op offset with the
// largest half offset referenced before it.
type opOrder struct {
	steps         []opStep
	stride, since int
	named         message.QueueOffset // largest so far
	end           message.QueueOffset // after the last one read
}

type opStep struct {
	next, named message.QueueOffset
}

// add records the next op message. last is the largest relevant half offset in it, or -1.
func (o *opOrder) add(op, last message.QueueOffset) {
	if o.stride == 0 {
		o.stride = 1
		o.named = -1
	}

	o.named = max(o.named, last)
	o.end = op + 1
	o.since++
	if o.since < o.stride {
		return
	}
	o.since = 0
	o.steps = append(o.steps, opStep{op + 1, o.named})
	if len(o.steps) < opStepsMax {
		return
	}

	// Keep every second step to bound the memory. A coarser answer only makes the next round read
	// some op messages again.
	for i := range opStepsMax / 2 {
		o.steps[i] = o.steps[2*i+1]
	}
	o.steps = o.steps[:opStepsMax/2]
	o.stride *= 2
}

// doneBelow returns the offset of the first op message that may refer to a half message at or after
// progress.
func (o *opOrder) doneBelow(progress, begin message.QueueOffset) message.QueueOffset {
	// There are no op messages, or all of them are about half messages before the progress.
	if o.end == 0 || o.named < progress {
		return max(o.end, begin)
	}

	// Transactions end in any order. An op message that names a later half message must be read
	// again after a restart, or that transaction would be open again.
	done := begin
	for _, s := range o.steps {
		if s.named >= progress {
			break
		}
		done = s.next
	}
	return done
}

// units reads a queue at increasing offsets. Unlike a bare cursor it continues after a gap or an
// error.
type units struct {
	queue    *store.Queue
	consumer *store.Consumer // set if every record is read, so that fetching ahead pays
	cursor   store.Cursor
	buf      [64]store.Unit
}

// at returns the unit at offset, which is before end.
func (u *units) at(offset, end message.QueueOffset) (store.Unit, error) {
	c := &u.cursor

	// The offset is usually in the cursor's buffer. After a long run of ended transactions, a new
	// cursor is cheaper than stepping there.
	for offset-c.Offset() <= message.QueueOffset(len(u.buf)) && c.Offset() < offset && c.Next() {
		if c.Offset() == offset {
			return *c.Unit(), nil
		}
	}

	*c = u.queue.Cursor(offset, end, u.buf[:], store.Blocking)
	if !c.Next() {
		return store.Unit{}, cmp.Or(c.Err(), store.ErrNoRecord)
	}
	if c.Offset() != offset {
		return store.Unit{}, store.ErrOutOfRange // the cursor has skipped a gap in the tier
	}
	return *c.Unit(), nil
}
