package timer

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/broker/migrate/apachetimer"
	"peregrine/broker/state/statelog"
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
	Journal  statelog.Journal
	// ReadQueues returns the number of readable queues of a topic, or 0 if it is unknown.
	ReadQueues func(topic []byte) int32
	Logger     *slog.Logger
	Now        func() message.Millis
	// SetSpace, if not nil, is told how many bytes the files of pending timers take, and the limit
	// above which new timers must be rejected.
	SetSpace func(used, limit int64)
	// MemtableBytes is the size at which the new timers in memory are written to a sorted file, or
	// 0 for the default. Copying from the timer queue pauses if that memory fills up again before
	// the write has finished.
	MemtableBytes int
}

// Service delivers timer messages. Call Open, Recover, Follow on a slave, Start, Stop and Close in
// that order; Close may follow any of them.
type Service struct {
	opts   Options
	logger *slog.Logger
	target delay.Target
	dir    runDir

	follower *statelog.Follower

	// mu guards these, except for their atomic fields. The delivery goroutine holds it unless it
	// waits. Before that runs and after Stop they belong to the caller of Open, Recover, HandOver
	// and Close.
	mu      loop.Mutex
	pending pendingSet
	copier  copier
	saves   saves
	merges  mergeSchedule
	// apache says which timers Apache RocketMQ has delivered when it ran in this directory.
	apache apachetimer.Progress
	// master says which timers are done according to the master that this slave polls; see Mirror.
	master apachetimer.Progress
	// overtaken says which timers the master must have skipped, because it has delivered much later
	// timers; see addDelivery.
	overtaken apachetimer.Progress
	tasks     tasks
	buf       buffers
	recovered bool // Recover has succeeded, so the state may be saved
	isSlave   bool // Follow has been called
	delivers  bool // the whole log is applied

	// These are for all goroutines.
	published published
	intact    atomic.Bool
	mirrored  atomic.Pointer[apachetimer.Progress] // from Mirror to the delivery goroutine
	counters  counters
	arrived   loop.Signal
	room      loop.Signal          // the memtable is not full, for the replay
	listings  chan chan<- *listing // the requests of List
	loops     *loop.Group          // the delivery goroutine and its tasks
}

// Open reads the checkpoint and makes retention keep the records that it does not cover. It
// changes nothing on disk.
func Open(o Options) (*Service, error) {
	reportLoss := func(text string, attrs ...any) { o.Store.Losses().Report(true, o.Logger.Error, text, attrs...) }
	s := &Service{
		opts:      o,
		logger:    o.Logger,
		target:    delay.Target{Store: o.Store, Appender: o.Appender, ReadQueues: o.ReadQueues, Logger: o.Logger},
		dir:       runDir{fs: o.FS, path: filepath.Join(o.Root, dirName), reportLoss: reportLoss},
		tasks:     tasks{finished: make(chan func(), runsMax)},
		published: published{byTopic: map[string]int64{}, saved: map[string]int64{}},
		listings:  make(chan chan<- *listing, 1),
		room:      loop.NewSignal(),
		arrived:   loop.NewSignal(),
		loops:     loop.NewGroup(context.Background()),
	}
	s.pending.memtableBytesMax = cmp.Or(o.MemtableBytes, int(budget.Process().Caches().Timers/memtablesPerBudget))

	if err := s.load(); err != nil {
		s.pending.closeFiles()
		return nil, fmt.Errorf("reading the pending timers: %w", err)
	}

	s.follower = statelog.NewFollower(statelog.FollowerOptions{Name: "the timers", Machine: (*replay)(s), Journal: o.Journal,
		Logger: o.Logger, Capture: s.capture, Saved: s.saves.loaded, Interval: checkpointInterval})

	// Retention must keep two things that the checkpoint lacks. The follower keeps the records of
	// deliveries, and this function keeps the timer records that are not in a saved run yet.
	o.Store.RetainFrom(func() message.PhyOffset {
		return firstRecordFrom(s.queue(), message.QueueOffset(s.copier.savedNext.Load()))
	})
	o.Store.RetainTombstones(s.published.has)
	s.reportSpace()
	s.counters.unwritten.Store(s.pending.unwrittenBytes())
	return s, nil
}

// queue returns the timer queue, or nil if there has never been a timer.
func (s *Service) queue() *store.Queue { return s.opts.Store.LookupQueue(timerTopic, 0) }

// Recover reconciles the checkpoint with the log and with the files of Apache RocketMQ. Dispatch
// must have caught up, and nothing may have been appended since the store was opened. For wasAhead,
// see statelog.Follower.Recover.
func (s *Service) Recover() (wasAhead bool, err error) {
	// If the log was truncated or lost, the checkpoint has offsets beyond its end. New records will
	// get those offsets, and must not count as copied or applied.
	end := s.opts.Store.Wrote()
	wasAhead = max(s.copier.copied, s.saves.loaded, s.master.To) > end
	s.copier.copied = min(s.copier.copied, end)
	s.master.To = min(s.master.To, end)
	movedBack := s.copier.resume(s.queue())

	apacheRan, err := s.takeOver()
	if err != nil {
		return false, fmt.Errorf("reading the timer checkpoint of Apache RocketMQ: %w", err)
	}
	s.recovered = true
	switch {
	case apacheRan && s.apache.To > s.apache.From && !s.saves.stateLost:
		// Apache's checkpoint tells what is delivered, so nothing that it has written needs to be
		// read.
		s.follower.Restamp(end)
	case wasAhead || movedBack:
		s.follower.Restamp(min(s.saves.loaded, end))
	case s.saves.isOutdated:
		s.follower.Changed()
	}
	return wasAhead, nil
}

// Follow makes a slave keep its pending timers current as its log grows, without delivering any,
// until Start.
func (s *Service) Follow() {
	s.isSlave = true
	s.loops.Go(s.loop)
	s.follower.Follow()
}

// Start starts delivery, once the log has shown what the last run or the old master has delivered.
func (s *Service) Start() {
	if !s.isSlave {
		s.loops.Go(s.loop)
	}
	s.follower.LeadSoon(func(bool) {
		s.mu.Lock()
		defer s.mu.Unlock()

		// A promotion is like a start: any record so far may recall a timer, and is copied first.
		if q := s.queue(); q != nil && s.isSlave {
			s.copier.startEnd = q.Next()
			s.copier.ready = false
		}
		s.delivers = true
		s.Arrived()
	})
}

// Stop stops delivery.
func (s *Service) Stop() {
	s.loops.Cancel()
	s.follower.Stop()
	s.loops.Stop()
}

// Close writes a checkpoint and closes the files. If it fails, nothing is lost.
func (s *Service) Close() error {
	defer s.pending.closeFiles()

	// A state that was not reconciled with the log must not replace the checkpoint.
	if !s.recovered {
		return nil
	}
	s.recovered = false
	return s.follower.Save()
}

// Arrived signals that the timer queue has new units. It does not block.
//
// hot: 0 allocs.
func (s *Service) Arrived() { s.arrived.Notify() }
