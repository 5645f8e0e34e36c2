package delay

import (
	"context"
	"errors"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// level is one delay level with its queue of the schedule topic.
type level struct {
	s    *Service
	id   message.QueueID // level - 1
	wait message.Millis  // the delay

	wake loop.Signal
	// asleep is set before run checks the queue for the last time and parks.
	asleep atomic.Bool

	mu        sync.Mutex          // guards next and known; held while a record is appended
	next      message.QueueOffset // written by run only, after Start
	known     bool                // the level has an entry in the file, or will get one
	published atomic.Int64        // next, for Stats

	// Owned by run.
	queue  *store.Queue
	units  [unitsPerRead]store.Unit
	record []byte
	batch  [1]store.Message
	retry  loop.Backoff
	// hasRead is set once the level has read a unit since the start; see skipDeleted.
	hasRead bool
	// hasLostAtStart means that the saved offset lies before the queue, and that nothing shows yet
	// that the offset was out of date; see correct.
	hasLostAtStart bool
	// hasCompared is set once a record has been compared with the level's delay. If they differ,
	// the units before changedBelow may have a time from another messageDelayLevel.
	hasCompared  bool
	changedBelow message.QueueOffset
	// After the clock was set back, the units before heldBelow are delivered by heldUntil.
	heldBelow message.QueueOffset
	heldUntil time.Time

	counters levelCounters
}

func newLevel(s *Service, id message.QueueID, wait message.Millis) *level {
	return &level{s: s, id: id, wait: wait, wake: loop.NewSignal(), retry: NewBackoff()}
}

// notify wakes run if it is parked.
func (l *level) notify() {
	// Dispatch calls this for every arrival. A level that is not parked needs no wake-up: it is
	// delivering, or sleeps for an earlier message. It then costs only the load.
	if l.asleep.Load() && l.asleep.CompareAndSwap(true, false) {
		l.wake.Notify()
	}
}

// open returns the level's queue, reopening it if it was deleted.
func (l *level) open() *store.Queue {
	if l.queue == nil || l.queue.Gone() {
		l.queue = l.s.opts.Store.Queue(message.ScheduleTopic, l.id)
	}
	return l.queue
}

// correct clamps the offset to the bounds of the queue (ScheduleMessageService.correctDelayOffset).
func (l *level) correct() {
	q := l.open()
	l.mu.Lock()
	defer l.mu.Unlock()

	// Retention may have passed the offset. Or a power cut has shortened the queue, and new
	// messages below the offset would be skipped.
	from := l.next
	to := min(max(from, q.First()), q.Max())
	if from == to {
		return
	}

	// Only a lone master that has stopped cleanly has an exact offset. Any other offset can lie
	// before messages that were delivered and have expired since. Retention itself reports the
	// pending messages that it deletes. But "peregrine repair" makes a crash look like a clean
	// stop, so leave the verdict to skipDeleted, after the replay has looked for copies.
	isExact := l.known && !l.s.opts.Crashed && !l.s.hadMaster.Load()
	if isExact && to > max(from, 0) {
		l.hasLostAtStart = true
		return
	}
	l.next = to
	l.published.Store(int64(to))
	l.s.follower.Changed()

	if !l.known {
		l.known = true // no offset was stored, so this is not a correction
		return
	}
	l.s.corrected.Add(1)
	l.s.logger.Warn("correcting delay offset outside its queue",
		"delayLevel", l.id+1, "stored", from, "corrected", to, "min", q.First(), "max", q.Max())
}

// run delivers until Stop.
func (l *level) run(ctx context.Context) {
	for ctx.Err() == nil {
		var sleep time.Duration
		var idle bool
		err := store.Await(ctx, func() (err error) {
			sleep, idle, err = l.deliverBatch()
			return err
		})

		switch {
		case ctx.Err() != nil:
		case err != nil:
			loop.Sleep(ctx, l.failed(err))
		case idle:
			l.park(ctx)
		case sleep == 0:
			runtime.Gosched() // see batchMax
		default:
			loop.Sleep(ctx, sleep)
		}
	}
}

// park sleeps until the queue has a unit at next or Stop was called.
func (l *level) park(ctx context.Context) {
	// Each level has its own buffer, so one large message must not stay in memory.
	if cap(l.record) > bufferKeepBytes {
		l.record = nil
	}

	l.asleep.Store(true)
	// Check again: a unit that arrived before asleep was set sent no wake-up.
	if l.queue.Max() > l.next || l.queue.Gone() {
		l.asleep.Store(false)
		return
	}
	loop.Wait(ctx, l.wake)
}

// deliverBatch delivers up to batchMax due messages. It returns how long to sleep, or idle at the
// end of the queue. An error means retry.
func (l *level) deliverBatch() (sleep time.Duration, idle bool, err error) {
	q := l.open()
	l.skipDeleted(q.First())
	if l.next >= q.Max() {
		return 0, true, nil
	}

	c := q.Cursor(l.next, l.next+message.QueueOffset(batchMax), l.units[:], store.Blocking)
	for c.Next() {
		l.skipDeleted(c.Offset()) // the tier can have a gap
		l.hasRead = true
		u := c.Unit()
		if u.IsPreBlank() {
			l.advance(l.next + 1) // a placeholder without a record
		} else {
			due, sleep, err := l.dueTime(q, u)
			if err != nil {
				return 0, false, err
			}
			if sleep > 0 {
				return sleep, false, nil // the later messages of the level are due later still
			}
			if err := l.deliver(q, u, due); err != nil {
				return 0, false, err
			}
		}
		if l.s.loops.Stopping() {
			break
		}
	}
	if c.Err() == nil {
		l.skipDeleted(c.Offset()) // a gap can follow the last moved message
	}
	return 0, false, c.Err()
}

// skipDeleted moves the offset up to first, the next one that can be read.
func (l *level) skipDeleted(first message.QueueOffset) {
	if l.next >= first {
		return
	}
	if l.hasRead {
		l.counters.expired.Add(uint64(first - l.next))
		// A queue also begins later if its first message was in a hole of the log. Recovery has
		// then decided whether that is a loss, and the store lists a forced deletion by itself.
		st := l.s.opts.Store
		st.Losses().Report(len(st.HolesFrom(0)) == 0, l.warn, "retention deleted delayed messages before they were due",
			"queue", l.id, "from", l.next, "to", first)
	} else {
		// The offset is still that of the start. After a restore, it can lie before messages that
		// were delivered and have expired from the tier since. The function correct could not see
		// that, because the broker starts before it has read the tier's manifest.
		l.s.corrected.Add(1)
		l.s.opts.Store.Losses().Report(l.hasLostAtStart, l.warn, "correcting delay offset outside its queue",
			"stored", l.next, "corrected", first)
	}
	l.advance(first)
}

// dueTime returns when the next unit is due and how long to sleep until then, capped at
// clockCheckInterval. An error means retry.
func (l *level) dueTime(q *store.Queue, u *store.Unit) (due message.Millis, sleep time.Duration, err error) {
	// A unit of the schedule topic has the due time in place of the tag, so the record is normally
	// not read until then.
	due = message.Millis(u.Tags)
	now := l.s.opts.Now()

	// There are exceptions. The unit may hold a tag hash, or the address of an unreadable ext unit;
	// taken for a time, either would make the message early. Or the time is more than a full delay
	// away, and the record must tell whether the level or the clock has changed. The first record
	// after a start also shows a smaller change of the level.
	noTime := due <= math.MaxInt32
	tooFar := due > now+l.wait && l.next >= l.heldBelow
	if noTime || tooFar || !l.hasCompared || l.next < l.changedBelow {
		var v message.View
		l.record, err = q.ReadRecord(l.record[:0], l.next, *u, &v)
		if IsLost(err) {
			return now, 0, nil // deliver skips it
		} else if err != nil {
			return 0, 0, err
		}
		l.hasCompared = true
		configured := message.Millis(l.s.opts.Levels.TagsCode(&v))
		if !noTime && due != configured && l.next >= l.changedBelow {
			l.changedBelow = q.Max()
			l.warn("messageDelayLevel has changed for waiting messages; they come after the shorter of the two delays",
				"oldDelayMs", due-v.StoreTimestamp, "newDelayMs", l.wait)
		}
		// The shorter delay also keeps the old messages from holding up the new messages.
		if noTime || configured < due {
			due = configured
		}
		if due > now+l.wait && l.next >= l.heldBelow {
			// The clock was set back. Apache RocketMQ delivers at once; here the queued messages
			// wait for at most one full delay from now.
			l.heldBelow = q.Max()
			l.heldUntil = time.Now().Add(time.Duration(l.wait) * time.Millisecond)
		}
	}

	sleep = time.Duration(min(due-now, message.Millis(clockCheckInterval.Milliseconds()))) * time.Millisecond
	if l.next < l.heldBelow {
		// heldUntil is on the monotonic clock, so further steps of the wall clock do not move it.
		sleep = min(sleep, time.Until(l.heldUntil))
	}
	return due, max(sleep, 0), nil
}

// deliver copies the message to its real topic and advances the offset. An error means retry.
func (l *level) deliver(q *store.Queue, u *store.Unit, due message.Millis) error {
	var v message.View
	var err error
	consumer := store.Consumer{Group: q.Topic(), Count: unitsPerRead, Waits: true}
	l.record, err = consumer.ReadRecord(q, l.record[:0], l.next, *u, &v)
	if IsLost(err) {
		return l.drop(u, err)
	} else if err != nil {
		return err
	}

	record, ok := Restore(&v)
	if !ok {
		return l.drop(u, ErrNoDestination)
	}

	if l.s.opts.IsSkipped(record.Topic, l.id, l.next) {
		l.advance(l.next + 1)
		return nil
	}

	// The topic must not be deleted between Deliver's check and its append.
	defer l.s.opts.Store.HoldDeletions()()
	m := &l.batch[0]
	*m = store.Message{Record: record}

	// The append and the move of the offset are one step under mu. A snapshot between them would
	// have a log position after the copy and an offset before it, and a crash would then repeat it.
	l.mu.Lock()
	defer l.mu.Unlock()
	l.s.follower.Changed()
	switch err = l.s.target.Deliver(l.batch[:], u.Phy); {
	case err == nil:
		l.counters.lateness.AddLateness(m.StoreTimestamp - due)
	case errors.Is(err, ErrUndeliverable):
		l.dropped(u, err)
	default:
		return err
	}
	l.move(l.next + 1)
	return nil
}

// drop skips a unit that can never be delivered, so that it does not block the level.
func (l *level) drop(u *store.Unit, cause error) error {
	l.dropped(u, cause)
	l.advance(l.next + 1)
	return nil
}

func (l *level) dropped(u *store.Unit, cause error) {
	l.counters.undeliverable.Add(1)
	l.s.opts.Store.Losses().Report(!errors.Is(cause, ErrTopicDeleted), l.warn, "skipping undeliverable delayed message",
		"position", u.Phy, "queue", l.id, "offset", l.next, "err", cause)
}

func (l *level) advance(to message.QueueOffset) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.move(to)
}

// move sets the offset. The caller holds mu.
func (l *level) move(to message.QueueOffset) {
	n := int64(to - l.next)
	l.next = to
	l.known = true
	l.retry.Reset()
	l.published.Store(int64(to))
	l.s.advanced(n)
}

// failed records a failure and returns the backoff.
func (l *level) failed(err error) time.Duration {
	l.counters.failures.Add(1)
	l.warn("delivering a delayed message failed; will retry", "offset", l.next, "err", err)
	return l.retry.Next()
}

// warn logs a warning about this level. The logger limits the rate.
func (l *level) warn(text string, args ...any) {
	l.s.logger.Warn(text, append(args, "delayLevel", l.id+1)...)
}
