// Package timer delivers messages at any time that their producer chooses, and recalls them. Such a
// message is stored in queue 0 of rmq_sys_wheel_timer, as TimerMessageStore of Apache RocketMQ
// 5.5.0 expects it, and is copied to its real topic when it is due.
//
// # Storage
//
// The pending timers form a priority queue on disk. The follower copies each record of the timer
// queue into the memtable, a heap. A checkpoint writes that to an immutable sorted file, a run, and
// runs of similar size are merged. Delivery takes the smallest entry of the memtable and the runs.
// So memory and the number of files depend neither on the number of timers nor on their times, and
// a timer outlives the log file that it came from.
//
// # Durability
//
// The log is the source of truth. A checkpoint names the runs, the position in each, and how far
// the queue is copied. It is written after the log is synced, and retention keeps the records that
// it does not cover. After a crash those are copied again, and the log is scanned for deliveries
// since the checkpoint, so nothing is delivered twice. A delivered copy names its timer in the
// field for the prepared transaction offset, which no client can set.
//
// # Concurrency
//
// One goroutine follows the queue, delivers, and owns the state. Checkpoints and merges do their
// I/O in the background and pass their result back to it. Arrived, Stats and the admin bodies are
// safe for concurrent use.
package timer

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"sync"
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
	// SetFull, if not nil, is told whether the runs take so much of the disk that new timers must
	// be rejected. It must not block.
	SetFull func(full bool)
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
	dir    string
	target delay.Target

	// Owned by the goroutine of loop while that runs.
	memtable    memtable
	runs        []*run
	obsolete    []uint64 // runs whose files are yet to be deleted
	lastRunID   uint64
	copied      message.PhyOffset   // see state
	copiedTime  message.Millis      // store time of the last record that was copied
	logPosition message.PhyOffset   // see state
	deliveredTo message.PhyOffset   // all deliveries start before this log offset
	apache      apacheProgress      // see state
	startEnd    message.QueueOffset // end of the queue at Recover, with any reserved offsets
	following   *store.Queue        // the queue to which next and startEnd refer
	last        key                 // of the last entry that was taken and not cancelled
	hasState    bool                // the state file exists
	stateLost   bool                // it, or a run that it names, was unusable at Open
	recovered   bool                // Recover has succeeded
	scanned     bool                // the crash scan has finished
	ready       bool                // and the queue is copied up to startEnd
	dirty       bool                // something has changed since the last checkpoint began
	saving      bool
	savedAt     time.Time
	merges      int // in progress
	mergeAfter  time.Time

	// Likewise; see mirror.go.
	passive   bool              // the broker is a slave
	master    apacheProgress    // see state
	masterEnd message.PhyOffset // master depends on the log before this offset
	mark      *mirrored         // its end is the next logPosition

	// Its scratch space.
	units      [batchMax]store.Unit
	batch      [1]store.Message
	properties message.PropertyMap
	record     []byte
	text       []byte

	next      atomic.Int64 // state.Next
	savedNext atomic.Int64 // the same, in the state file
	overdue   atomic.Int64 // due time of the next entry if that has passed, or 0
	scanFrom  atomic.Int64 // the deliveries that the state file lacks are from here on; or noOffset
	counters  counters
	mirrored  atomic.Pointer[mirrored] // for the loop to take
	promoted  chan struct{}            // closed by Start; nil without Follow

	mu      sync.Mutex       // guards the next three; leaf
	pending map[string]int64 // timers by topic
	// The timers before queue offset doneNext that are due before doneDue are delivered.
	doneNext message.QueueOffset
	doneDue  message.Millis

	arrived  loop.Signal
	finished chan func() // from background tasks
	tasks    int         // running in the background; owned by loop
	loops    *loop.Group
}

// Open reads the checkpoint and makes retention keep the records that it does not cover. It
// changes nothing on disk.
func Open(o Options) (*Service, error) {
	s := &Service{
		opts: o, logger: o.Logger, dir: filepath.Join(o.Root, dirName), pending: map[string]int64{},
		passive: o.Slave,
		target:  delay.Target{Store: o.Store, Appender: o.Appender, ReadQueues: o.ReadQueues, Logger: o.Logger},
		arrived: loop.NewSignal(), finished: make(chan func(), runsMax), loops: loop.NewGroup(context.Background()),
	}
	if s.opts.MemtableBytes == 0 {
		s.opts.MemtableBytes = int(budget.Process().Timers / memtablesPerBudget)
	}
	if err := s.load(); err != nil {
		s.closeFiles()
		return nil, fmt.Errorf("reading the pending timers: %w", err)
	}
	s.scanFrom.Store(int64(s.logPosition))
	o.Store.RetainFrom(func() message.PhyOffset { return min(s.firstUnsaved(), message.PhyOffset(s.scanFrom.Load())) })
	return s, nil
}

const noOffset = math.MaxInt64

// queue returns the timer queue, or nil if there has never been a timer.
func (s *Service) queue() *store.Queue { return s.opts.Store.LookupQueue(timerTopic, 0) }

// firstUnsaved returns the offset of the first timer record that exists only in the log.
func (s *Service) firstUnsaved() message.PhyOffset {
	if q := s.queue(); q != nil {
		if next := max(message.QueueOffset(s.savedNext.Load()), q.Min()); next < q.Max() {
			u, err := q.UnitAt(next)
			if err != nil {
				return 0
			}
			return u.Phy
		}
	}
	return noOffset
}

// Recover reconciles the checkpoint with the log and with the files of Apache RocketMQ. Dispatch
// must have caught up, and nothing may have been appended since the store was opened.
func (s *Service) Recover() error {
	end, next := s.opts.Store.Wrote(), message.QueueOffset(s.next.Load())
	changed := s.copied > end || s.logPosition > end || s.master.To > end // the log was truncated or lost
	s.copied = min(s.copied, end)
	s.logPosition = min(s.logPosition, end)
	s.master.To = min(s.master.To, end)
	if q := s.queue(); q == nil {
		next = 0
	} else {
		s.startEnd = q.Next()
		if next != q.Min() {
			if u, err := q.UnitAt(next - 1); err != nil || u.Phy >= s.copied {
				next = q.Min() // follow skips the records before copied
			}
		}
	}
	changed = s.next.Swap(int64(next)) > int64(next) || changed
	s.savedNext.Store(int64(next))
	apacheRan, err := s.takeOver()
	if err != nil {
		return fmt.Errorf("reading the timer checkpoint of Apache RocketMQ: %w", err)
	}
	if apacheRan && s.apache.To > s.apache.From && !s.stateLost {
		s.logPosition, changed = end, true // its checkpoint tells what is delivered
	}
	s.recovered = true
	s.savedAt = time.Now()
	s.dirty = s.dirty || changed
	if changed {
		// After new appends, the next start could not tell that the old offsets are wrong.
		if err := s.save(); err != nil {
			s.logger.Error("saving timers failed; will retry", "err", err)
		}
	}
	return nil
}

// Start starts delivery.
func (s *Service) Start() {
	if s.promoted == nil {
		s.loops.Go(s.loop)
		return
	}
	close(s.promoted)
	s.Arrived()
}

// Stop stops delivery.
func (s *Service) Stop() { s.loops.Stop() }

// Close writes a checkpoint and closes the files. If it fails, nothing is lost.
func (s *Service) Close() error {
	defer s.closeFiles()
	if !s.recovered {
		return nil
	}
	s.recovered = false
	return s.save()
}

func (s *Service) closeFiles() {
	for _, r := range s.runs {
		if r.file != nil {
			_ = r.file.Close() // it is synced
		}
	}
	s.runs = nil
}

// Arrived signals that the timer queue has new units. It does not block.
//
// hot: 0 allocs.
func (s *Service) Arrived() { s.arrived.Notify() }

func (s *Service) stopping() bool { return s.loops.Stopping() }

// background runs task on a new goroutine, and then its result on that of loop.
func (s *Service) background(task func(context.Context) (finish func())) {
	s.tasks++
	s.loops.Go(func(ctx context.Context) { s.finished <- task(ctx) })
}

func (s *Service) finish(result func()) {
	s.tasks--
	result()
	if !s.stopping() {
		s.compact(false)
	}
}
