package timer

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"sync/atomic"
	"time"

	"peregrine/broker/delay"
	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// Options are the dependencies of a Service.
type Options struct {
	FS       sysio.FS
	Root     string // storePathRootDir
	Store    *store.Store
	Appender delay.Appender
	// ReadQueues returns the number of readable queues of a topic, or 0 if it is unknown.
	ReadQueues func(topic []byte) int32
	Logger     *slog.Logger
	Now        func() message.Millis
	// SetSpace, if not nil, is told the bytes of the runs, and above how many new timers must be
	// rejected.
	SetSpace func(used, limit int64)
	// Slave is set if the broker starts as a slave. Follow must then precede Start.
	Slave bool
	// MemtableBytes is the size at which the memtable is written to a run, or 0 for the default.
	// The follower pauses if it fills up again before that has finished.
	MemtableBytes int
}

// Service delivers timer messages. Call Open, Recover, Start, Stop and Close in that order; Close
// may follow any of them.
type Service struct {
	opts   Options
	logger *slog.Logger
	target delay.Target
	dir    runDir

	// The delivery goroutine owns these while it runs, except for their atomic fields. Before Start
	// and after Stop they belong to the caller of Open, Recover, HandOver and Close.
	pending    pendingSet
	follower   follower
	deliveries deliveryWindow
	saves      saveSchedule
	merges     mergeSchedule
	slave      slave
	apache     apacheProgress // see state
	tasks      tasks
	buf        buffers
	recovered  bool // Recover has succeeded, so Close may save

	// These are for all goroutines.
	published published
	intact    atomic.Bool
	counters  counters
	arrived   loop.Signal
	listings  chan chan<- *listing // the requests of List
	loops     *loop.Group          // the delivery goroutine and its tasks
}

// Open reads the checkpoint and makes retention keep the records that it does not cover. It
// changes nothing on disk.
func Open(o Options) (*Service, error) {
	s := &Service{
		opts:      o,
		logger:    o.Logger,
		target:    delay.Target{Store: o.Store, Appender: o.Appender, ReadQueues: o.ReadQueues, Logger: o.Logger},
		dir:       runDir{fs: o.FS, path: filepath.Join(o.Root, dirName), logger: o.Logger},
		slave:     slave{passive: o.Slave},
		tasks:     tasks{finished: make(chan func(), runsMax)},
		published: published{byTopic: map[string]int64{}, saved: map[string]int64{}},
		listings:  make(chan chan<- *listing, 1),
		arrived:   loop.NewSignal(),
		loops:     loop.NewGroup(context.Background()),
	}
	s.pending.memtableBytesMax = o.MemtableBytes
	if o.MemtableBytes == 0 {
		s.pending.memtableBytesMax = int(budget.Process().Caches().Timers / memtablesPerBudget)
	}

	if err := s.load(); err != nil {
		s.pending.closeFiles()
		return nil, fmt.Errorf("reading the pending timers: %w", err)
	}

	// Recovery needs two things from the log: the timers that are in no run yet, and the deliveries
	// that the checkpoint does not know.
	s.deliveries.retain()
	o.Store.RetainFrom(func() message.PhyOffset { return min(s.follower.firstUnsaved(s.queue()), s.deliveries.retainedFrom()) })
	o.Store.RetainTombstones(s.published.has)
	s.reportSpace()
	s.counters.unwritten.Store(s.pending.unwrittenBytes())
	return s, nil
}

// noOffset is beyond every log offset, so it makes retention keep nothing.
const noOffset = math.MaxInt64

// queue returns the timer queue, or nil if there has never been a timer.
func (s *Service) queue() *store.Queue { return s.opts.Store.LookupQueue(timerTopic, 0) }

// Recover reconciles the checkpoint with the log and with the files of Apache RocketMQ. Dispatch
// must have caught up, and nothing may have been appended since the store was opened.
func (s *Service) Recover() error {
	// If the log was truncated or lost, the checkpoint has offsets beyond its end. New records will
	// get those offsets, and must not count as copied or scanned.
	end := s.opts.Store.Wrote()
	changed := s.follower.copied > end || s.deliveries.logPosition > end || s.slave.master.To > end
	s.follower.copied = min(s.follower.copied, end)
	s.deliveries.logPosition = min(s.deliveries.logPosition, end)
	s.slave.master.To = min(s.slave.master.To, end)
	if movedBack := s.follower.resume(s.queue()); movedBack {
		changed = true
	}

	apacheRan, err := s.takeOver()
	if err != nil {
		return fmt.Errorf("reading the timer checkpoint of Apache RocketMQ: %w", err)
	}
	if apacheRan && s.apache.To > s.apache.From && !s.saves.stateLost {
		// Apache's checkpoint tells what is delivered, so all that it has written needs no scan.
		s.deliveries.logPosition = end
		changed = true
	}

	s.recovered = true
	s.saves.savedAt = time.Now()
	if changed {
		// Save at once. After new appends, the next start could not tell that the old offsets are
		// wrong.
		c := s.newCheckpoint()
		if !apacheRan {
			// It says no more than the last one, for which the log was durable. A replica could
			// not wait for that here, since nothing is confirmed before it has a role.
			c.wrote = 0
		}
		err := s.write(c)
		s.written(c, err)
		if err != nil {
			s.logger.Error("saving timers failed; will retry", "err", err)
		}
	}
	return nil
}

// Start starts delivery.
func (s *Service) Start() {
	if s.slave.promoted == nil {
		s.loops.Go(s.loop)
		return
	}

	// Follow has started the goroutine, which may be asleep. It takes over the new role itself.
	close(s.slave.promoted)
	s.Arrived()
}

// Stop stops delivery.
func (s *Service) Stop() { s.loops.Stop() }

// Close writes a checkpoint and closes the files. If it fails, nothing is lost.
func (s *Service) Close() error {
	defer s.pending.closeFiles()

	// A state that was not reconciled with the log must not replace the checkpoint.
	if !s.recovered {
		return nil
	}
	s.recovered = false
	return s.save()
}

// Arrived signals that the timer queue has new units. It does not block.
//
// hot: 0 allocs.
func (s *Service) Arrived() { s.arrived.Notify() }
