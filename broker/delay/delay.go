// Package delay delivers messages that have a delay level. A message of level n waits in queue n-1
// of SCHEDULE_TOPIC_XXXX and is copied to its real topic when it is due. Behaviour and files match
// ScheduleMessageService of Apache RocketMQ 5.5.0, but nothing is polled.
//
// # Delivery
//
// Each level has its own goroutine. Its queue is ordered by delivery time, apart from changes of
// the level table or the clock, so it sleeps until the next unit is due or dispatch announces a new
// one. Messages are delivered in order. A temporary failure is retried with backoff; a message that
// can never be delivered is logged and skipped.
//
// # Durability
//
// delayOffset.json holds the next offset of each level, and the log offset from which copies are
// not yet counted (peregrineLogPosition, which Apache ignores). A copy names its source in the
// field for the prepared transaction offset, which no client can set. At a start and on a slave, a
// statelog.Follower passes the later copies to replay.go, so nothing is delivered twice.
//
// The file is saved every flushDelayOffsetInterval and at shutdown. The copies that it counts are
// synced first, because a power cut could otherwise keep the new offset and lose the message. If
// the file or its log offset is missing, the replay starts at the oldest message that is due. If a
// copy is in a corrupt range, no consumer can read it. Its message is then delivered again, and so
// are the later messages of its level since the last save.
//
// A message that waits for long may be read from the tier; see retain.go.
//
// # Concurrency
//
// The methods are safe for concurrent use. Lock order: replay.mu or Store.HoldDeletions, a level's
// mu, the store's locks. A level's mu is held while it appends a record.
package delay

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/dispatch"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Appender is the part of produce.Service that delivery needs.
type Appender interface {
	// Append sets Err in each record that is not stored. After an error, nothing was stored; retry
	// later.
	Append(batch []store.Message) (end message.PhyOffset, err error)
}

// Options are the dependencies and settings of a Service.
type Options struct {
	FS       sysio.FS
	Path     string // of delayOffset.json; its directory exists
	Store    *store.Store
	Appender Appender
	Journal  statelog.Journal
	Levels   dispatch.DelayLevels
	// ReadQueues returns the number of readable queues of a topic, or 0 if it is unknown.
	ReadQueues func(topic []byte) int32
	// IsSkipped reports whether an administrator has cancelled the message at an offset of a
	// level's queue, which is addressed to topic.
	IsSkipped func(topic []byte, level message.QueueID, offset message.QueueOffset) bool
	// PersistInterval is flushDelayOffsetInterval. VersionStep (delayOffsetUpdateVersionStep) is
	// the number of deliveries per data version.
	PersistInterval time.Duration
	VersionStep     int64
	Logger          *slog.Logger
	Now             func() message.Millis
	// Crashed is set if the previous run did not shut down cleanly.
	Crashed bool
}

// Service delivers delayed messages.
type Service struct {
	opts   Options
	logger *slog.Logger
	target Target
	levels []*level // by queue id

	follower  *statelog.Follower
	replay    replay
	isSlave   atomic.Bool
	hadMaster atomic.Bool // it stays set for the last round, after the promotion

	file      *statefile.File
	source    sysio.Source  // which copy of it was read; immutable after Open
	needsFile bool          // the file has no position; immutable after Open
	updates   atomic.Int64  // offset increments since the start
	corrected atomic.Uint64 // stored offsets that were outside their queue
	found     atomic.Uint64 // deliveries found at a start or a promotion

	mu      sync.Mutex // guards the rest; leaf
	version wire.DataVersion
	// unknown has the levels beyond the table, by number. They deliver nothing, but keep their
	// offsets, and so do not start over if they are configured again.
	unknown map[int]*level
	extra   statefile.Extra

	loops *loop.Group // the levels
}

// Open reads delayOffset.json. It changes nothing on disk and delivers nothing.
func Open(o Options) (*Service, error) {
	s := &Service{opts: o, logger: o.Logger, file: statefile.New(o.FS, o.Path, o.Logger), loops: loop.NewGroup(context.Background())}
	s.replay.Service = s
	s.replay.rewind = statelog.Nothing
	s.unknown = map[int]*level{}
	s.target = Target{Store: o.Store, Appender: o.Appender, ReadQueues: o.ReadQueues, Logger: o.Logger}

	for i, wait := range o.Levels {
		s.levels = append(s.levels, newLevel(s, message.QueueID(i), message.Millis(wait)))
	}
	position, isCurrent, err := s.load()
	if err != nil {
		return nil, err
	}
	s.follower = statelog.NewFollower(statelog.FollowerOptions{Name: "the delay offsets", Machine: &s.replay, Journal: o.Journal,
		Logger: o.Logger, Capture: s.capture, Saved: position, Interval: o.PersistInterval})
	s.needsFile = !isCurrent
	o.Store.RetainBacklogs(s.backlogs)
	return s, nil
}

// Levels returns the table of delay levels.
func (s *Service) Levels() dispatch.DelayLevels { return s.opts.Levels }

// Found reports which copy of delayOffset.json was read.
func (s *Service) Found() sysio.Source { return s.source }

// Recover is statelog.Follower.Recover.
func (s *Service) Recover() (wasAhead bool) { return s.follower.Recover() }

// Follow keeps the offsets of a slave level with its log, until Start.
func (s *Service) Follow() {
	s.isSlave.Store(true)
	s.hadMaster.Store(true)
	s.follower.Follow()
}

// Start starts delivery, once the rest of the log is read. Dispatch must have caught up.
func (s *Service) Start() {
	s.replay.mu.Lock()
	defer s.replay.mu.Unlock()
	s.isSlave.Store(false)
	for _, l := range s.levels {
		l.correct()
	}
	s.warnUnknown()
	s.follower.LeadSoon(func(bool) {
		if n := s.found.Load(); n > 0 {
			s.logger.Info("skipping delayed messages that were delivered before the crash", "messages", n)
		}
		if s.needsFile {
			s.follower.Changed()
			s.follower.SaveSoon()
		}
		for _, l := range s.levels {
			s.loops.Go(l.run)
		}
	})
}

// Stop stops delivery. Call Persist afterwards to save the offsets.
func (s *Service) Stop() {
	s.follower.Stop() // first, because it starts the levels
	s.loops.Stop()
}

// Arrived signals that a schedule queue has new units. It does not block.
//
// hot: one atomic load.
func (s *Service) Arrived(id message.QueueID) {
	if id >= 0 && int(id) < len(s.levels) {
		s.levels[id].notify()
	}
}

// level returns the level with a number, which may be beyond the table.
func (s *Service) level(number int) *level {
	if number >= 1 && number <= len(s.levels) {
		return s.levels[number-1]
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unknown[number] == nil {
		s.unknown[number] = newLevel(s, message.QueueID(number-1), 0)
	}
	return s.unknown[number]
}

// usedLevels returns the levels that have had a message.
func (s *Service) usedLevels() (levels []*level) {
	for _, q := range s.opts.Store.QueuesOf(message.ScheduleTopic) {
		if q.Next() > 0 {
			levels = append(levels, s.level(int(q.ID())+1))
		}
	}
	return levels
}

// warnUnknown logs messages at levels beyond the table. Apache RocketMQ does not deliver them
// either.
func (s *Service) warnUnknown() {
	for _, l := range s.usedLevels() {
		if q := l.open(); int(l.id) >= len(s.levels) && l.next < q.Max() {
			l.warn("delayed messages wait at a level that is not in messageDelayLevel", "maxMessages", q.Max()-max(l.next, q.First()))
		}
	}
}

// advanced records that an offset has advanced by n.
func (s *Service) advanced(n int64) {
	s.follower.Changed()

	// As in Apache RocketMQ, the data version grows once per step. n can be large, so this asks
	// whether a multiple was passed and not whether one was hit.
	step := max(s.opts.VersionStep, 1)
	if after := s.updates.Add(n); after/step != (after-n)/step {
		s.mu.Lock()
		s.version.Counter++
		s.version.Timestamp = int64(s.opts.Now())
		s.mu.Unlock()
	}
}

// Persist saves delayOffset.json; see statelog.Follower.Save.
func (s *Service) Persist() error { return s.follower.Save() }
