// Package compaction keeps the last message of each key in topics with cleanup.policy=COMPACTION,
// in the files of Apache RocketMQ 5.5.0 (CompactionLog, SparseConsumeQueue).
//
// Such a topic has ordinary queues, so dispatch, recovery and replication need not know its policy.
// One goroutine follows them and appends their records to a copy, which is the queue's
// consumequeue.Archive: consumers read the copy as far as it goes, and the ordinary queue after
// that. Retention keeps what is not copied yet. From time to time the same goroutine rewrites a
// copy without the records that have been superseded.
//
// # Crashes
//
//   - Only records that are durable in the log are copied, so a crash never leaves the copy ahead.
//   - A record is synced before its unit is written, and the unit before the copy counts as longer.
//     Only the units of the last write can be torn, and their records are still in the log.
//   - A pass writes and syncs <start>.new files beside the old files, then the file
//     peregrine.intent, and then renames the new files. A start completes the renames if it finds
//     the intent, and otherwise removes the new files.
//   - A start removes the trailing records that are not those of the queue, because the log was
//     truncated or Apache RocketMQ deleted the topic. A replica then marks the copy incomplete,
//     and fetches what is missing from its master.
//
// Tests with a whole broker are in broker/compaction_test.go and in internal/simulation.
package compaction

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Options are the dependencies of a Service. All but the last are required.
type Options struct {
	FS     sysio.FS
	Config *config.Config
	Store  *store.Store
	Logger *slog.Logger
	Now    func() message.Millis
	// Replica is set if the broker can be a slave. If its compacted copy of a queue then lacks
	// messages, the copy is marked incomplete, and Service.Complete fetches those messages from the
	// master.
	Replica bool
	// UnservedEnd returns the offset after the last message of q in tiered storage, if that storage
	// is switched off and so cannot be read. Otherwise it returns 0.
	UnservedEnd func(q *store.Queue) message.QueueOffset
}

// Service copies and compacts the queues of all compaction topics. It has a goroutine only once
// there is such a topic. Call Open, Set for each topic, Recover and Close, in that order; Set may
// also be called later.
type Service struct {
	Options
	logRoot, queueRoot   string
	logBytes, queueBytes int64 // of new files
	// keysMax is how many message keys one compaction pass may hold in memory.
	keysMax int

	counts counters
	loops  *loop.Group // stopping it also ends a pass

	mu     sync.Mutex      // leaf; guards the fields below
	topics map[string]bool // the compaction topics
	// unserved has the topics with cleanup.policy=COMPACTION while enableCompaction=false.
	unserved  map[string]bool
	stored    map[string]bool            // topics that may have files
	logs      map[*store.Queue]*queueLog // by pointer, so that a recreated queue gets a new copy
	recovered bool                       // Recover has succeeded, so the copies may be changed
	launched  bool                       // the goroutine has been started
}

// counters are read by Stats, which describes them.
type counters struct {
	passes, removed, failures atomic.Int64
}

// Open lists the topics that have compaction files, and registers the service with the store:
// retention then keeps the records that are not yet copied to those files, and deleting a queue
// deletes its files. Open changes nothing on disk.
func Open(o Options) (*Service, error) {
	s, err := newService(o)
	if err == nil {
		o.Store.RetainFrom(s.firstUncopied)
		o.Store.OnDelete(s.remove)
		o.Store.Protect(s.protect)
	}
	return s, err
}

func newService(o Options) (*Service, error) {
	root := o.Config.StorePathRootDir
	s := &Service{
		Options:   o,
		logRoot:   filepath.Join(root, format.CompactionLogDirName),
		queueRoot: filepath.Join(root, format.CompactionQueueDirName),
		keysMax:   int(min(o.Config.MaxOffsetMapSize, budget.TotalMemory()/keysMemoryShare) / keyBytes),
		loops:     loop.NewGroup(context.Background()),
		topics:    map[string]bool{},
		unserved:  map[string]bool{},
		stored:    map[string]bool{},
		logs:      map[*store.Queue]*queueLog{},
	}
	s.logBytes, s.queueBytes = fileBytes(o.Config)

	entries, err := base.ReadDirIfExists(o.FS, s.logRoot)
	if err != nil {
		return nil, fmt.Errorf("compaction: %w", err)
	}
	for _, e := range entries {
		if e.Dir {
			s.stored[e.Name] = true
		}
	}
	return s, nil
}

// HasCopy reports whether the compaction log directory has anything for a topic.
func (s *Service) HasCopy(topic string) bool {
	entries, _ := base.ReadDirIfExists(s.FS, filepath.Join(s.logRoot, topic))
	return len(entries) > 0
}

// hasMessages reports whether the files of a topic have a readable unit.
func (s *Service) hasMessages(topic string) bool {
	queues, _ := base.ReadDirIfExists(s.FS, filepath.Join(s.queueRoot, topic))
	for _, q := range queues {
		dir := filepath.Join(s.queueRoot, topic, q.Name)
		files, _ := base.ReadDirIfExists(s.FS, dir)
		for _, e := range files {
			if f, _ := format.LoadBatchFile(s.FS, filepath.Join(dir, e.Name)); f.Units > 0 {
				return s.HasCopy(topic)
			}
		}
	}
	return false
}

// Set tells whether a topic has cleanup.policy=COMPACTION. It blocks only if the topic has files
// that are not loaded yet. With enableCompaction=false no topic is compacted.
func (s *Service) Set(topic string, compacted bool) {
	s.mu.Lock()

	// A topic can get the policy while it has compacted files from an earlier time. Load those
	// files at once, because until then its consumers cannot see the messages that exist only
	// there.
	isKnown := s.topics[topic] || s.unserved[topic]
	hasFiles := s.recovered && s.stored[topic]
	load := compacted && hasFiles && !isKnown
	delete(s.topics, topic)
	delete(s.unserved, topic)
	if compacted && !s.Config.EnableCompaction {
		s.unserved[topic] = true
	} else if compacted {
		s.topics[topic] = true
		s.stored[topic] = true
		s.launch()
	}
	s.mu.Unlock()

	if load {
		if err := s.loadTopic(topic); err != nil {
			s.Logger.Error("loading a compaction topic failed; will retry", "topic", topic, "err", err)
		}
	}
}

// Recover loads the compacted copies of the queues and starts the service. It must precede the
// first append. complete says that Set has been called for every compaction topic, so that the
// files of any other topic may be those of a deleted topic.
func (s *Service) Recover(complete bool) (err error) {
	s.mu.Lock()
	stored := slices.Sorted(maps.Keys(s.stored))
	topics := maps.Clone(s.topics)
	unserved := maps.Clone(s.unserved)
	s.mu.Unlock()

	for _, topic := range stored {
		used := slices.ContainsFunc(s.Store.QueuesOf(topic), func(q *store.Queue) bool { return q.Next() > 0 })
		if err := s.checkLog(topic, s.Store.Wrote() == 0); err != nil {
			return err
		}
		switch {
		case topics[topic]:
			err = s.loadTopic(topic)
		case !s.HasCopy(topic):
			// Only an empty directory is left.
		case unserved[topic]:
			s.Logger.Warn("not serving the compaction files of a topic", "topic", topic, "hint", "set enableCompaction=true")
			err = s.loadTopic(topic)
		case complete && !used:
			// The topic is not configured for compaction and its queues have never had a message,
			// so these files belong to a deleted topic. Apache RocketMQ leaves such files behind.
			s.Logger.Info("removing the compaction files of a deleted topic", "topic", topic)
			err = errors.Join(base.RemoveAll(s.FS, filepath.Join(s.logRoot, topic)),
				base.RemoveAll(s.FS, filepath.Join(s.queueRoot, topic)))
		default:
			// The topic's configuration may be lost or changed by mistake, and these files may be
			// the only copy of its messages.
			s.Logger.Warn("ignoring the compaction files of a topic", "topic", topic,
				"hint", "they are served with cleanup.policy=COMPACTION and enableCompaction=true")
		}
		if err != nil {
			return fmt.Errorf("compaction: topic %s: %w", topic, err)
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.recovered = true
	s.launch()
	return nil
}

// loadTopic loads the compacted copies of a topic's queues from disk. With enableCompaction=false
// it only repairs their files, and does not serve them.
func (s *Service) loadTopic(topic string) error {
	dir := filepath.Join(s.logRoot, topic)
	entries, err := base.ReadDirIfExists(s.FS, dir)
	for _, e := range entries {
		if id, bad := strconv.ParseInt(e.Name, 10, 32); bad == nil && id >= 0 && e.Dir {
			// The queue is created if necessary, since only the copy may be left.
			err = cmp.Or(err, s.loadQueue(s.Store.Queue(topic, message.QueueID(id))))
		} else if filepath.Ext(e.Name) == deletedSuffix {
			// A crash has interrupted queueLog.remove after its rename.
			err = cmp.Or(err, base.RemoveAll(s.FS, filepath.Join(dir, e.Name)))
		}
	}
	return err
}

func (s *Service) loadQueue(q *store.Queue) error {
	if !s.Config.EnableCompaction {
		s.recoverUnserved(q)
		return nil
	}
	// Service.with loads the copy before it calls the function, so the function has nothing to do.
	return s.with(q, func(*queueLog) error { return nil })
}

// launch starts the goroutine if it is needed. The caller holds mu.
func (s *Service) launch() {
	mayLaunch := s.recovered && !s.launched
	if !mayLaunch || len(s.topics) == 0 || s.loops.Stopping() {
		return
	}
	s.launched = true
	s.loops.Go(s.run)
}

// run copies new records to the compaction files, and compacts the files that are due, until ctx
// ends.
func (s *Service) run(ctx context.Context) {
	tick := time.NewTicker(min(copyInterval, time.Duration(s.Config.CompactionScheduleInternal)*time.Millisecond))
	defer tick.Stop()
	for failing := false; loop.Wait(ctx, tick.C); {
		// Copy before compacting, because retention cannot delete log files until their records are
		// copied.
		err := cmp.Or(s.copyAll(ctx), s.each((*queueLog).compactIfDue))
		if ctx.Err() != nil {
			// Close has interrupted the pass, so its error is no failure.
			return
		}
		if err != nil {
			s.counts.failures.Add(1)
		}

		// A lasting failure would otherwise be logged at every tick.
		if err != nil && !failing {
			s.Logger.Error("compaction failed; will retry", "err", err, "hint", "retention keeps the log until its records are copied")
		}
		failing = err != nil
	}
}

// copyAll copies the new records of all queues. It waits for a tier without holding a lock.
func (s *Service) copyAll(ctx context.Context) error {
	return store.Await(ctx, func() error { return s.each((*queueLog).catchUp) })
}

// Close abandons a running compaction pass, and copies the remaining records from the log to the
// compaction files, because Apache RocketMQ serves only those files. Call it after dispatch has
// stopped. After an error, the next start copies what is missing.
func (s *Service) Close() error {
	s.mu.Lock()
	recovered := s.recovered
	closed := s.loops.Stopping()
	// Cancel under mu, so that Set cannot launch the goroutine while Stop below is waiting.
	s.loops.Cancel()
	s.mu.Unlock()
	if closed || !recovered {
		// Before Recover has succeeded, the files may not agree with the log and must not be
		// extended.
		return nil
	}
	s.loops.Stop()
	return s.each((*queueLog).catchUp)
}

// Topics returns the names of the compaction topics, sorted.
func (s *Service) Topics() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.topics))
}

// queues returns the queues of all compaction topics that have had a message.
func (s *Service) queues() []*store.Queue {
	return slices.DeleteFunc(s.queuesOf(s.Topics()), func(q *store.Queue) bool { return q.Max() == 0 })
}

func (s *Service) queuesOf(topics []string) (queues []*store.Queue) {
	s.mu.Lock()

	// The copy of a deleted queue is forgotten only when the queue is gone. Until then its deleted
	// flag keeps the goroutine from creating the files again.
	maps.DeleteFunc(s.logs, func(q *store.Queue, _ *queueLog) bool { return q.Gone() })
	s.mu.Unlock()
	for _, topic := range topics {
		queues = append(queues, s.Store.QueuesOf(topic)...)
	}
	return queues
}

// each calls do for the compacted copy of every queue, and returns the first error.
func (s *Service) each(do func(*queueLog) error) (err error) {
	for _, q := range s.queues() {
		// One failing queue must not keep the others from being copied.
		err = cmp.Or(err, s.with(q, do))
	}
	return err
}

// logOf returns the compacted copy of q, whose files may not be loaded yet. It does no I/O.
func (s *Service) logOf(q *store.Queue) *queueLog {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.logs[q] == nil {
		name := filepath.Join(q.Topic(), strconv.Itoa(int(q.ID())))
		s.logs[q] = &queueLog{s: s, q: q, logDir: filepath.Join(s.logRoot, name), queueDir: filepath.Join(s.queueRoot, name)}
	}
	return s.logs[q]
}

// with loads the compacted copy of q if necessary, and calls do while it holds the copy's writeMu.
// It does nothing if q is deleted.
func (s *Service) with(q *store.Queue, do func(*queueLog) error) (err error) {
	l := s.logOf(q)
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	if l.deleted.Load() || q.Gone() {
		return nil
	}

	// A copy is loaded at its first use. If loading fails, the queue gets no archive, and the next
	// call tries again.
	if !q.HasArchive() {
		err = l.load()
	}

	// Finish a replacement of the files that has failed earlier. Its intent file may be on disk,
	// and the next start would then put the new files in place, and lose whatever is appended to
	// the old files.
	if err == nil && l.replacement != nil {
		err = l.replace()
	}
	if err == nil {
		err = do(l)
	}

	// Deleting the queue makes a running pass fail on purpose, so that error is not reported.
	if err != nil && !l.deleted.Load() {
		return fmt.Errorf("%s: %w", l.logDir, err)
	}
	return nil
}

// firstUncopied returns the log offset of the oldest dispatched record that is not yet in the
// compaction files. Retention keeps the log from there on.
func (s *Service) firstUncopied() message.PhyOffset {
	first := message.PhyOffset(math.MaxInt64)
	for _, q := range s.queues() {
		for offset := max(s.logOf(q).copied(), q.Min()); offset < q.Max(); offset++ {
			u, err := q.LogUnitAt(offset)
			if err != nil {
				// The record may be anywhere, so retention must keep the whole log.
				return 0
			}

			// A hidden unit has no record to copy.
			if !u.Hidden() {
				first = min(first, u.Phy)
				break
			}
		}
	}
	return first
}

// remove deletes the compaction files of queues that are being deleted.
func (s *Service) remove(queues []*store.Queue) error {
	for _, q := range queues {
		s.mu.Lock()

		// Check for files and not for the policy. A topic that is no longer compacted may still
		// have files, which a new topic of the same name must not inherit.
		stored := s.stored[q.Topic()]
		s.mu.Unlock()
		if !stored {
			continue
		}
		if err := s.logOf(q).remove(); err != nil {
			return fmt.Errorf("compaction: delete queue: %w", err)
		}
	}
	return nil
}

// Stats describes all compaction topics together.
type Stats struct {
	Messages   int64 `metric:"compaction_messages" help:"messages in the files of compaction topics"`
	Bytes      int64 `metric:"compaction_bytes" help:"size of the messages in the files of compaction topics"`
	Behind     int64 `metric:"compaction_behind_messages" help:"messages of compaction topics that are not copied yet; retention waits for them"`
	Incomplete int64 `metric:"compaction_incomplete_queues" help:"queues of compaction topics whose older messages this replica has yet to fetch"`
	Passes     int64 `metric:"compaction_passes_total" help:"times that a queue was compacted"`
	Removed    int64 `metric:"compaction_removed_total" help:"messages removed by compaction"`
	Failures   int64 `metric:"compaction_failures_total" help:"failed attempts to copy or compact"`
}

// Stats returns a snapshot for metrics.
func (s *Service) Stats() Stats {
	stats := Stats{Passes: s.counts.passes.Load(), Removed: s.counts.removed.Load(), Failures: s.counts.failures.Load()}
	for _, q := range s.queues() {
		l := s.logOf(q)
		// Read the backlog before the counts. If a copy is written in between, the counts then
		// include every message that the backlog no longer shows.
		stats.Behind += int64(max(0, q.Max()-max(l.copied(), l.firstSource())))
		stats.Messages += l.messages.Load()
		stats.Bytes += l.bytes.Load()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// Go through s.logs and not s.queues, because the copy of a queue that is still empty can be
	// incomplete too.
	for _, l := range s.logs {
		if l.incomplete.Load() {
			stats.Incomplete++
		}
	}
	return stats
}
