// Package tiered keeps a copy of the commit log and of the state files in an object store, the
// tier. Consumers read a queue from there below the first message in the log, each topic has its
// own retention time there, and Restore rebuilds a lost store from it.
//
// # Objects
//
// A round takes the next part of the log that is durable, confirmed and dispatched, sorts its
// records by queue into blocks, and uploads them in data objects, separately for each retention
// time. A commit object that lists the blocks follows. Once per interval, a snapshot of the state
// files is uploaded; the first round that has all the records it may refer to names it. See
// format.go. No object is ever rewritten, and the tier describes itself: the local manifest is
// derived from the commits, by the writer and by slaves alike.
//
// # One writer
//
// A master starts an epoch whenever it begins to write, and so does a restore. The epoch names the
// last earlier round that counts, so nothing that a former writer still commits has any effect. A
// writer lists the epochs before each commit and deletion, and stops if it is superseded.
//
// # Late requests
//
// A request that has failed may take effect at any later time, even after a restart or a restore.
//
//   - A claim has a lower number than any that is begun and completed after it; see bucket.claim.
//   - A commit is repeated with the same content, or else a new epoch leaves it out.
//   - Data and state objects mean nothing until a commit names them, and no name is used again.
//   - An object is deleted only when no later commit can refer to it.
//
// # Crashes
//
//   - Retention deletes a log file only when the saved manifest covers it.
//   - The manifest's entries are synced before the state file that counts them. A start reads the
//     later commits again.
//   - An object is deleted only if it is unused by a committed snapshot, which includes the first
//     offset of each queue.
//
// Most of its tests are broker/tier*_test.go and interop/storage/tier_full_test.go.
package tiered

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/internal/base"
	files "peregrine/store/snapshot"
	"peregrine/store/tiered/objstore"
)

// Options are the dependencies of a Service. All but the last group are required.
type Options struct {
	FS     sysio.FS
	Config *config.Config
	Store  *store.Store
	Logger *slog.Logger
	Now    func() message.Millis
	// Dispatched returns the offset before which every record is in its queue.
	Dispatched func() message.PhyOffset
	// Served reports whether consumers may read a topic from the tier. The records of the others
	// stay there only as long as they are in the log.
	Served func(topic string) bool

	// Copies, if not nil, lists the directories of the compacted queues.
	Copies iter.Seq[files.Dirs]
	// Compacted reports whether a topic has compaction files. Even if it is not Served, the tier
	// may have its messages from a time without compaction.
	Compacted func(topic string) bool
	// Objects replaces the store that Config names.
	Objects objstore.Store
}

// Service connects a store to its tier. Call Open, Recover, Follow or Lead or both, and Close, in
// that order. All methods do nothing on a nil Service.
type Service struct {
	Options
	*bucket
	root     string
	manifest manifest
	cache    *cache
	behind   bool // see HoldsLogOfOthers

	role   role
	saved  savedState
	writer writer // owned by run

	// unsure is set while the manifest may lack messages that have left the log. Reading those
	// fails, so that no consumer takes them for expired and skips them.
	unsure  atomic.Bool
	damaged atomic.Bool // a reader has found the manifest corrupt; the next pass rebuilds it
	// urgent is set if retention waits for an upload because the disk is full. The next pass then
	// uploads all that it can, without waiting for the interval.
	urgent     atomic.Bool
	readErrors atomic.Int64 // see Stats

	loops   *loop.Group     // run, the garbage collection and the fetches of the cache
	ctx     context.Context // that of loops
	started sync.Once       // of run, which a promoted slave keeps
	syncs   chan chan error // see Sync

	mu    sync.Mutex // guards the fields below; never held during I/O
	st    *state
	dirty bool  // st differs from the state file
	err   error // of the last pass
}

// role is what the broker has told the service about its role. It only changes from slave to
// master, and run polls it.
type role struct {
	elected     atomic.Bool  // the log gets no more records from another broker
	leading     atomic.Bool  // run uploads instead of following
	masterEpoch atomic.Int32 // stored before leading, so that an upload never sees an older one
}

// savedState describes the state file.
type savedState struct {
	mu       sync.Mutex   // serializes its writes; taken before Service.mu
	uploaded atomic.Int64 // the end of its rounds, up to which retention may delete the log
	at       atomic.Int64 // when it was written, in Unix nanoseconds
}

// Open returns nil if no tier is configured; see OpenSwitchedOff. The first time, and after the
// tier's location has changed, it makes sure that the tier is empty or belongs to the store, and
// fails if it cannot be reached. Otherwise it does not contact the tier.
func Open(o Options) (*Service, error) {
	root := o.Config.StorePathRootDir
	if o.Config.Tier == "" {
		return nil, nil
	}

	b, err := openBucket(o.FS, o.Config, o.Objects)
	if err != nil {
		return nil, b.describe(err)
	}
	s := &Service{Options: o, bucket: b, root: root, manifest: manifest{o.FS, filepath.Join(root, dirName)}, syncs: make(chan chan error)}
	s.st, err = readState(o.FS, root)
	if errors.Is(err, ErrCorrupt) {
		// The tier describes itself, so the store continues like one that has no state yet.
		o.Logger.Warn("rebuilding the manifest of the tier", "err", err)
	} else if err != nil {
		return nil, err
	}

	s.loops = loop.NewGroup(context.Background())
	s.ctx = s.loops.Context()
	if err := s.bind(); err != nil {
		s.loops.Stop()
		return nil, b.describe(err)
	}

	s.cache = newCache(s, memoryBytes())
	s.saved.uploaded.Store(s.st.Round.To)
	s.unsure.Store(s.st.Rebuilding)
	o.Store.CommitLog().AddPastClockSteps(s.st.Steps)
	o.Store.SetTier(s)
	o.Store.OnDelete(s.remove)
	return s, nil
}

// hasRecord reports whether the log has a record. The zero recordID is in every log.
func (s *Service) hasRecord(id recordID) (bool, error) {
	if id.Size > 0 && (id.At < int64(s.Store.MinPhy()) || id.At+id.Size > int64(s.Store.Wrote())) {
		return false, nil
	}
	return id.isIn(s.Store.ReadAt)
}

// contradicts reports whether the local log ends before the upload (round) r does, or has another
// record where r's last record is.
func (s *Service) contradicts(r *round) (bool, error) {
	own, err := s.hasRecord(r.Last)
	shorter := r.To > int64(s.Store.Wrote())
	// A record that has expired locally cannot be compared, and is no contradiction.
	differs := !own && r.Last.At >= int64(s.Store.MinPhy())
	return shorter || differs, err
}

// HoldsLogOfOthers reports whether Open has met the tier for the first time, with an empty log,
// and found uploads in it. s may be nil.
func (s *Service) HoldsLogOfOthers() bool { return s != nil && s.behind }

// Restored reports whether the store was restored and EndRestore has not been called since.
func (s *Service) Restored() bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.st.Restored
}

// EndRestore notes that the state files agree with the log. Call it after Recover, before any
// append.
func (s *Service) EndRestore() error {
	s.change(func() {
		s.st.Restored = false
	})
	return s.save()
}

// Recover connects the queues to the tier. Call it when the log is dispatched, before any append.
func (s *Service) Recover() error {
	if s == nil {
		return nil
	}
	if err := base.MakeDir(s.FS, s.manifest.dir); err != nil {
		return err
	}

	// A slave's truncation or a repair can have removed uploaded records. Their queue offsets will
	// be used again, so the manifest must not serve them.
	if other, err := s.contradicts(&s.st.Round); err != nil {
		return err
	} else if other {
		s.Logger.Warn("the log lacks records that were uploaded; rebuilding the manifest of the tier", "uploaded", s.st.Round.To)
		if err := s.forget(); err != nil {
			return err
		}
	}

	deleted := s.Store.DeletedTopics()
	s.mu.Lock()

	// An empty log that begins past 0 is that of a replica which copies only the end of its
	// master's.
	begin := s.Store.MinPhy()
	copiesOnlyEnd := s.Config.StartsAsSlave() && begin > 0 && begin == s.Store.Wrote()
	if copiesOnlyEnd && !s.st.Restored {
		s.st.Joined = true
		s.dirty = true
	}
	// A snapshot from the master has brought the next offsets of all queues, so they need not be
	// read from the tier.
	if s.st.Joined && s.Store.InstalledSnapshot() != "" {
		s.st.Joined = false
		s.dirty = true
	}
	// A crash may have interrupted the deletion of a topic before its queues were removed from the
	// manifest.
	s.dropDeleted(deleted)
	for k := range s.st.eachQueue {
		if q := s.Store.LookupQueue([]byte(k.topic), k.id); q != nil {
			s.attach(q)
		}
	}
	s.mu.Unlock()

	if err := s.pad(); err != nil {
		return err
	}

	// A lone broker takes sends as soon as it starts, so it cannot read the offsets in the
	// background.
	if !s.Config.StartsAsSlave() && !s.Promote() {
		if _, _, err := s.follow(); err != nil {
			return fmt.Errorf("this broker must read its queue offsets from the tier before it can be the master: %w", s.describe(err))
		}
	}

	s.refresh()
	return s.save()
}

// Promote notes that the store copies no more records, and reports whether every queue has its next
// offset. Until then nothing may be appended: a queue whose messages are all in the tier would
// begin again at 0 and lose them. After Follow, the offsets are read in the background.
func (s *Service) Promote() (ready bool) {
	if s == nil {
		return true
	}
	s.mu.Lock()
	ready = !s.st.Joined
	s.mu.Unlock()

	// The broker asks until it is ready, and only the first call warns.
	again := s.role.elected.Swap(true)
	if !again && !ready {
		s.Logger.Warn("reading the queue offsets from the tier before serving as master", "tier", s.Config.Tier)
	}
	return ready
}

// Follow keeps the manifest up to date with what the master uploads.
func (s *Service) Follow() {
	if s != nil {
		// The Follower flag is what allows this store to take the tier over after a promotion; see
		// mayLead.
		s.change(func() { s.st.Follower = true })
		s.refresh()
		s.started.Do(func() { s.loops.Go(s.run) })
	}
}

// Lead starts to upload. masterEpoch is that of the election, or 0 without a controller.
func (s *Service) Lead(masterEpoch int32) {
	if s != nil {
		s.role.masterEpoch.Store(masterEpoch)
		s.role.leading.Store(true)
		s.started.Do(func() { s.loops.Go(s.run) })
	}
}

// Sync makes a master upload now, or a slave look for its master's uploads, and returns the error
// of that. On a master, success means that the tier has the state files and the log as they were at
// the call.
func (s *Service) Sync(ctx context.Context) error {
	// The buffer lets run answer after the caller has given up. The request is sent once, and syncs
	// is nil from then on.
	done := make(chan error, 1)
	for syncs := s.syncs; ; syncs = nil {
		select {
		case syncs <- done:
		case err := <-done:
			return err
		case <-ctx.Done():
			return ctx.Err()
		case <-s.ctx.Done():
			return store.ErrShutdown
		}
	}
}

// Close stops the service. With upload, a master whose tier works first takes up to closeTimeout
// to upload the rest.
func (s *Service) Close(upload bool) error {
	if s == nil {
		return nil
	}

	// A tier that is already failing would only delay the shutdown.
	if upload && s.role.leading.Load() && s.Err() == nil {
		ctx, cancel := context.WithTimeout(s.ctx, closeTimeout)
		defer cancel()
		if err := s.Sync(ctx); err != nil {
			s.Logger.Warn("the tier lacks the end of the log; the next start uploads it", "err", err)
		}
	}

	// Close the cache first. Reads for clients start goroutines in s.loops, which must not happen
	// while Stop waits for that group.
	s.cache.close()
	s.loops.Stop()
	return s.save()
}

// Err returns why the last upload or, on a slave, the last look at the tier has failed.
func (s *Service) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// Uploaded implements store.Tier.
func (s *Service) Uploaded() message.PhyOffset { return message.PhyOffset(s.saved.uploaded.Load()) }

// GaplessFrom implements store.Tier.
func (s *Service) GaplessFrom() message.PhyOffset { return message.PhyOffset(s.last().Since) }

// TombstonesKnown implements store.Tier.
func (s *Service) TombstonesKnown() message.PhyOffset {
	snap := s.last().Snap
	if snap == nil {
		return 0
	}
	// A topic can be deleted after the snapshot without the log having grown. Its tombstone is then
	// exactly at Taken, so only the tombstones before Taken are known.
	return message.PhyOffset(snap.Taken - 1)
}

// UploadNow implements store.Tier. A slave has no say in when its master uploads.
func (s *Service) UploadNow() bool {
	s.urgent.Store(true)
	return (s.role.leading.Load() || !s.Config.StartsAsSlave()) && s.Err() == nil
}

// Holds implements store.Tier.
func (s *Service) Holds(q *store.Queue, from message.QueueOffset) bool {
	t, _ := q.Tier().(*queueTier)
	if t == nil {
		return false
	}
	qs := t.state.Load()
	return qs != nil && qs.Keep > 0 && qs.First <= from
}

func (s *Service) interval() time.Duration {
	return time.Duration(s.Config.TierIntervalMs) * time.Millisecond
}

// servedQueue returns a queue whose consumers may read the tier, or nil.
func (s *Service) servedQueue(topic string, id message.QueueID) *store.Queue {
	// LookupQueue would return a view for any light name, but such a queue has no records of its
	// own.
	if message.IsLightName(topic) || !s.Served(topic) {
		return nil
	}
	return s.Store.LookupQueue([]byte(topic), id)
}

// schedule decides when run next uploads or, on a slave, looks for new uploads. The zero times mean
// at once.
type schedule struct {
	due              time.Time // of the next whole pass
	retry            time.Time // after a failure, no pass begins before it unless Sync asks
	backoff          loop.Backoff
	leading, elected bool // the role for which the times were chosen
}

// run is the service's goroutine. Once per interval, a master uploads a snapshot and the log so
// far, which is called a whole pass. In between, it uploads whenever enough log for a round has
// accumulated. A slave only reads what its master has uploaded.
func (s *Service) run(ctx context.Context) {
	next := schedule{backoff: loop.Backoff{Min: pollInterval, Max: pauseMax}}
	var waiting chan error // of a call of Sync
	tick := time.NewTicker(min(pollInterval, s.interval()))
	defer tick.Stop()
	for {
		// After a change of role, make the next pass at once. A promotion may be waiting for that
		// pass, and must not wait for the interval or for the pause after a failure.
		if leading, elected := s.role.leading.Load(), s.role.elected.Load(); leading != next.leading || elected != next.elected {
			next = schedule{backoff: next.backoff, leading: leading, elected: elected}
		}

		if waiting != nil || !time.Now().Before(next.retry) {
			err := s.scheduledPass(&next, waiting != nil)
			if ctx.Err() != nil {
				return // a pass that Close has cut short is no failure of the tier
			}
			s.report(err)
			if waiting != nil {
				waiting <- err
			}
		}

		select {
		case waiting = <-s.syncs:
		case <-tick.C:
			waiting = nil
		case <-ctx.Done():
			return
		}
	}
}

// scheduledPass uploads or follows once, and updates next. The pass includes a snapshot (it is
// whole) if the interval has passed, if the disk is full, or if Sync has forced it.
func (s *Service) scheduledPass(next *schedule, forced bool) error {
	now := time.Now()
	urgent := s.urgent.Swap(false)
	whole := forced || urgent || !now.Before(next.due)
	if whole && next.leading {
		next.due = now.Add(s.interval())
	} else if whole {
		// A slave looks more often: its retention waits until it has seen the master's rounds.
		next.due = now.Add(min(s.interval(), pauseMax))
	}

	uploaded := s.Uploaded()
	err := s.describe(s.pass(next.leading, whole, forced))

	// The cleaner has asked for this upload because the disk is full, and sends may be rejected
	// until the cleaner runs again. So wake it now, but only if the upload has advanced. Otherwise
	// it would just ask for another upload at once.
	if urgent && s.Uploaded() > uploaded {
		s.Store.ResumeRetention()
	}
	if err == nil {
		next.backoff.Reset()
		return nil
	}
	// The retry is a whole pass, so that a failed snapshot does not wait for another interval.
	next.due = time.Time{}
	pause := next.backoff.Next()
	if s.unsure.Load() {
		pause = min(pause, unsurePauseMax)
	}
	next.retry = time.Now().Add(pause)
	return err
}

// pass uploads if lead is set, and otherwise reads what the master has uploaded. whole means that
// the interval has passed, so that a master also takes a snapshot; a slave does nothing without it.
// With wait, a master returns only when that snapshot is committed.
func (s *Service) pass(lead, whole, wait bool) (err error) {
	defer func() {
		err = s.noteDamage(err)
		s.refresh()
	}()

	// Readers only report a corrupt manifest. It is rebuilt here, because only this goroutine adds
	// to it. Resetting the epoch makes a master run takeOver again, which reads the rounds into the
	// empty manifest.
	if s.damaged.Swap(false) {
		s.Logger.Warn("the manifest of the tier is corrupt; rebuilding it")
		s.writer.epoch = 0
		if err := s.forget(); err != nil {
			return err
		}
	}

	switch {
	case lead:
		return s.write(whole, wait)
	case whole:
		_, _, err := s.follow()
		return err
	}
	return nil
}

// report logs a change between success and failure.
func (s *Service) report(err error) {
	s.mu.Lock()
	old := s.err
	s.err = err
	s.mu.Unlock()

	// Being superseded is logged even during another failure, because it needs an operator.
	if err != nil && (old == nil || errors.Is(err, errSuperseded) != errors.Is(old, errSuperseded)) {
		s.Logger.Error("tiering failed; will retry", "err", err, "hint", "retention keeps the log until it is uploaded or the disk is full")
	} else if err == nil && old != nil {
		s.Logger.Info("tiering works again")
	}
}

// Stats describes the tier.
type Stats struct {
	Enabled bool
	Failing bool `metric:"tier_failing" help:"1 if the last upload, or a slave's last look at the tier, has failed"`
	// BehindBytes is the log that is not in the tier, and BehindSince the store time of its first
	// record, or 0.
	BehindBytes int64 `metric:"tier_behind_bytes" help:"bytes of the log that are not in the tier"`
	BehindSince message.Millis
	// Gaps counts the times that log files were deleted before their upload, and GapBytes their
	// size.
	Gaps               int64 `metric:"tier_gaps_total" help:"times that log files were deleted before their upload"`
	GapBytes           int64 `metric:"tier_gap_bytes_total" help:"bytes of the log that were deleted before their upload"`
	Requests, Failures [len(Requests)]int64
	Sent               int64 `metric:"tier_sent_bytes_total" help:"bytes uploaded"`
	Received           int64 `metric:"tier_received_bytes_total" help:"bytes downloaded"`
	ReadErrors         int64 `metric:"tier_read_errors_total" help:"reads for clients that failed or found corrupt data"`
}

// Stats returns a snapshot for metrics. It may wait for the local disk.
func (s *Service) Stats() (stats Stats) {
	if s == nil {
		return stats
	}
	s.mu.Lock()
	last := s.st.Round
	failing := s.err != nil
	s.mu.Unlock()
	from := max(message.PhyOffset(last.To), s.Store.MinPhy())
	stats = Stats{Enabled: true, Failing: failing, BehindBytes: max(0, int64(s.Store.Wrote()-from)), Gaps: last.Gaps, GapBytes: last.Lost,
		Sent: s.sent.Load(), Received: s.received.Load(), ReadErrors: s.readErrors.Load()}

	// Count a gap that no round has recorded yet. Log files are deleted before their upload while
	// the tier is down, and no round can be committed until it is back. The alert must not wait
	// that long.
	lost := int64(from) - last.To
	hasGap := lost > 0 && last.Epoch > 0
	if hasGap && s.role.leading.Load() && !s.unsure.Load() {
		stats.Gaps++
		stats.GapBytes += lost
	}

	stats.BehindSince = max(0, s.Store.CommitLog().StoreTimeFrom(from))
	for op := range Requests {
		stats.Requests[op] = s.requests[op].Load()
		stats.Failures[op] = s.failures[op].Load()
	}
	return stats
}

// TopicBytes returns the size of each topic's unexpired blocks.
func (s *Service) TopicBytes() map[string]int64 {
	sizes := map[string]int64{}
	if s != nil {
		for k, qs := range s.queues() {
			sizes[k.topic] += qs.Bytes - qs.Expired
		}
	}
	return sizes
}
