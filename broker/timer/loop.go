package timer

import (
	"context"
	"errors"
	"runtime"
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/statelog"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// loop is the delivery goroutine. It follows the queue and delivers until Stop.
func (s *Service) loop(ctx context.Context) {
	alarm := time.NewTimer(time.Hour)
	defer alarm.Stop()

	// Every shutdown may add a run, so a broker that runs only briefly must merge too.
	s.compact(false)

	// A slave stays in followMaster until it is promoted or stopped. Nothing is delivered before
	// the scan has found what the last run, or the old master, has delivered already.
	if s.slave.passive {
		s.followMaster(alarm)
	}
	if !s.slave.passive {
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

		// Arrivals do not end this pause, or each new timer would repeat the failing attempt.
		s.counters.failures.Add(1)
		s.logger.Warn("delivering timer messages failed; will retry", "err", err)
		s.wait(alarm, retry.Next(), nil)
	}

	// Close needs the results of the tasks, such as the files that they have opened.
	for s.tasks.running > 0 {
		s.finish(<-s.tasks.finished)
	}
}

// forever is a sleep that only an event ends.
const forever = time.Duration(-1)

// wait starts a checkpoint if one is needed. Then it sleeps until d has passed, a background task
// has finished, wake is ready or Stop is called.
func (s *Service) wait(alarm *time.Timer, d time.Duration, wake <-chan struct{}) {
	s.maintain()
	s.counters.unwritten.Store(s.pending.unwrittenBytes())

	// There is more work. Yield, so that a backlog of timers does not starve the event loops.
	if d == 0 && len(s.tasks.finished)+len(s.listings) == 0 {
		runtime.Gosched()
		return
	}

	switch {
	case d == forever && !s.saves.dirty && len(s.pending.runs) == 0:
		alarm.Stop() // a broker without timers never wakes for them
	case d == forever:
		alarm.Reset(tickInterval) // maintain still has checkpoints or runs to look after
	default:
		alarm.Reset(min(d, tickInterval)) // the alarm does not follow a step of the wall clock
	}
	select {
	case result := <-s.tasks.finished:
		s.finish(result)
	case reply := <-s.listings:
		reply <- s.newListing()
	case <-alarm.C:
	case <-wake:
	case <-s.loops.Context().Done():
	}
}

// maintain starts the checkpoints and merges that are due.
func (s *Service) maintain() {
	periodic := s.saves.intervalOver()
	if periodic {
		s.compact(true)
	}
	if s.mayCheckpoint() && (s.pending.full() || s.scanTooLong() || periodic && s.saves.dirty) {
		s.saveInBackground()
	}

	// The interval starts again even without a checkpoint, or every call would compact.
	if periodic {
		s.saves.savedAt = time.Now()
	}
}

// mayCheckpoint reports whether a checkpoint can start. One must not overtake another, and none may
// add a run at the limit. A full memtable then pauses the follower, and the timers wait in the log.
func (s *Service) mayCheckpoint() bool {
	tooManyRuns := len(s.pending.runs) >= runsMax && s.pending.memtable.Len() > 0
	return !s.saves.saving && !tooManyRuns
}

// scanTooLong reports whether a crash scan would have too much to read. It starts at logPosition,
// so while there are timers that must keep up with the log, even if they have not changed.
func (s *Service) scanTooLong() bool {
	inUse := s.saves.dirty || len(s.pending.runs) > 0
	return s.deliveries.scanned && inUse && s.opts.Store.Wrote()-s.deliveries.logPosition >= statelog.ReadBytesMax
}

// step copies and delivers one batch each, and returns how long there is nothing to do.
func (s *Service) step() (sleep time.Duration, err error) {
	// A failure to copy does not stop the delivery of what is copied.
	more, followErr := s.follow()
	sleep, err = s.deliverDue()

	// This is asked after the deliveries. They can make space in a full memtable, and no event
	// would then wake the follower.
	if more && !s.pending.full() {
		sleep = 0
	}
	if sleep != 0 {
		s.buf.trim()
	}
	return sleep, errors.Join(followErr, err)
}

// tasks runs file I/O in the background, so that delivery does not wait for it. A task leaves the
// state of the delivery goroutine alone, except for the atomic follower.savedNext. It returns a
// function that changes that state, which the delivery goroutine receives from finished and calls;
// that is why the state needs no lock. tasks belongs to that goroutine.
type tasks struct {
	running  int
	finished chan func()
}

func (t *tasks) start(loops *loop.Group, task func(context.Context) (result func())) {
	t.running++
	loops.Go(func(ctx context.Context) { t.finished <- task(ctx) })
}

// apply calls a result that was received from finished.
func (t *tasks) apply(result func()) {
	t.running--
	result()
}

// finish applies the result of a task. That may have added a run, which may complete a tier.
func (s *Service) finish(result func()) {
	s.tasks.apply(result)
	if !s.loops.Stopping() {
		s.compact(false)
	}
}

// buffers is the memory that the delivery goroutine reuses from one timer to the next.
type buffers struct {
	record     []byte // the record that was read last
	text       []byte // a key, or new properties
	properties message.PropertyMap
	batch      [1]store.Message
}

// trim frees the buffer of a large message. The other fields refer to it, and would keep it alive.
func (b *buffers) trim() {
	if cap(b.record) > bufferKeepBytes {
		b.record = nil
		b.batch[0] = store.Message{}
		b.properties.Reset()
	}
}
