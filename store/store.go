package store

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/batchqueue"
	"peregrine/store/commitlog"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
	"peregrine/store/kv"
	"peregrine/store/kvqueue"
	"peregrine/store/migrate/takeover"
	"peregrine/store/moved"
	"peregrine/store/recovery"
)

// Store is an open store directory. Its methods are safe for concurrent use.
type Store struct {
	fsys   sysio.FS
	set    base.Settings
	logger *slog.Logger
	intN   func(n int) int
	clocks atomic.Pointer[Clocks] // nil until a master has been asked

	fdCache *base.FileCache
	dir     *datadir.Dir
	log     *CommitLog
	queues  *consumequeue.Table
	moved   *moved.Store
	index   *Index // nil if disabled
	batches *batchqueue.Exporter
	cleaner *cleaner
	report  RecoveryReport
	forks   forks

	installed   string   // see InstalledSnapshot
	restored    bool     // see Restored
	missingDirs []string // see FoundDirs

	lightGzipEnd atomic.Int64 // see NoteGzip

	engine     kv.Engine
	kvQueues   *kvqueue.FS // nil if the queues are in files
	lightQueue atomic.Pointer[func(name []byte) *Queue]

	stateMu   sync.Mutex        // serializes writes of the state file
	savedStep format.ClockStep  // the newest in the state file; guarded by stateMu
	savedEnd  message.PhyOffset // of the log in the state file; guarded by stateMu
	lastState time.Time         // last periodic write; guarded by stateMu

	deleteMu sync.RWMutex // held exclusively to delete queues
	onDelete hooks[func([]*Queue) error]
	protect  hooks[func(topic string) error]
	awaited  hooks[func(topic string) bool] // see RetainTombstones

	isServing atomic.Bool // see BeginServing

	tier     atomic.Pointer[Tier]
	tierOff  atomic.Bool // see SetTierOff
	reserves reserveTimes

	// Results of the last disk check. Owned by tickLoop once Open has returned.
	diskFull, diskUnknown bool
	exceeded              base.DiskLimit // the limit that set diskFull
	deliveryCredit        int64          // see creditForDeliveries
	usedPct               atomic.Int64   // -1 if unknown
	roomEnd               atomic.Int64   // see Room
	diskBytes             atomic.Int64   // likewise
	indexSpace            indexSpace     // likewise
	shortOfSpace          atomic.Bool

	loops     *loop.Group // the tick and the cleaner
	closeOnce sync.Once
	closeErr  error
}

func open(
	fsys sysio.FS, set base.Settings, logger *slog.Logger, now func() message.Millis, progress func(RecoveryProgress),
) (*Store, error) {
	// Let the descriptor cache borrow the budget for connections until EndRecovery. Recovery visits
	// every queue several times, and no client is connected yet.
	files := budget.Files()
	env := base.NewEnv(fsys, set, logger, files.FileCache+files.Network)
	dir, err := datadir.Open(env, takeover.Planners...)
	if err != nil {
		return nil, err
	}
	s := &Store{fsys: fsys, set: env.Settings, logger: logger, fdCache: env.Files, dir: dir, loops: loop.NewGroup(context.Background())}
	s.log = commitlog.New(env, now)
	s.queues = consumequeue.NewTable(env, dir, s.log)
	s.batches, err = batchqueue.Open(env, dir.Layout, s.log, s.queues)
	if err == nil {
		s.report, err = recovery.Run(env, dir, s.log, s.queues, progress)
	}
	if err == nil {
		err = s.openMoved()
	}
	if err != nil {
		s.release()
		return nil, err
	}
	s.dir.Losses.Save()
	s.queues.SetHoles(s.HolesFrom(0))
	s.OnDelete(s.batches.Remove)
	s.OnDelete(s.forgetMoved)
	s.restored = dir.Layout.Restored
	s.resumeReplica()
	if err := s.openForks(); err != nil {
		logger.Warn("reading or writing "+datadir.ForksName+" or "+datadir.MasterSyncedName+" failed", "err", err,
			"hint", "after a power cut, check that the slaves follow their master")
	}
	// Record that the store is running before preallocation changes the log files, which a state
	// file of a clean shutdown would no longer match.
	if s.saveState(true) {
		// If the file stays, the next recovery is only more careful than it has to be.
		_ = s.fsys.Remove(filepath.Join(s.set.Root, datadir.PowerCutName))
	}
	recovered := index.LogState{End: s.report.End, Clean: s.report.Clean, FullScan: s.report.FullScan, Corrupt: s.report.Corrupt}
	s.index, err = index.New(env, dir, s.log, recovered)
	if err == nil {
		err = s.finishReset()
	}
	if err != nil {
		s.release()
		return nil, err
	}
	// Release the layout. It is out of date from here on, and takes much memory if there are many
	// queues.
	dir.Layout = nil
	s.cleaner = newCleaner(s)
	s.deliveryCredit = noCredit
	// A fast producer can cross both limits of a small disk between two ticks.
	s.log.OnAllocation = s.checkGrowth
	s.log.Prime()
	s.checkDisk()
	s.warnAboutDisk()
	s.log.Start()
	s.batches.Start(s.report.Clean && !s.report.HistoryUnknown())
	if set.TickEvery > 0 {
		s.loops.Go(s.tickLoop)
	}
	if set.Retention.Interval > 0 {
		s.loops.Go(s.cleaner.run)
	}
	return s, nil
}

// EndRecovery closes the descriptors that recovery has borrowed from the budget for connections.
// Call it once the log is dispatched again, before accepting clients.
func (s *Store) EndRecovery() { s.fdCache.SetLimit(budget.Files().FileCache) }

// BeginServing says that the tier and all services have recovered, so that the disk limit need not
// wait for the delay that retention has after a start.
func (s *Store) BeginServing() { s.isServing.Store(true) }

// tickLoop is the only caller of tick.
func (s *Store) tickLoop(ctx context.Context) {
	tick := time.NewTicker(s.set.TickEvery)
	defer tick.Stop()
	for loop.Wait(ctx, tick.C) {
		s.tick()
	}
}

func (s *Store) tick() {
	s.checkDisk()
	if s.log.Tick(s.log.HotWindow()) > 0 && s.cleaner.pending.Load() > 0 {
		s.cleaner.wake.Notify()
	}
	s.queues.SweepRings()
	s.queues.SweepStreams()
	s.dir.Losses.Save()
	s.updateCheckpoint()
	if err := s.dir.Checkpoint.Save(false); err != nil {
		s.logger.Warn("checkpoint write failed", "err", err)
	}
}

// Close rejects further appends, syncs everything, deletes preallocated files and releases the
// lock. Set clean if dispatch has reached the end of the log and nothing else has failed; if Close
// succeeds too, the next start skips recovery. The store and its slices must not be used
// afterwards. Repeated calls return the first result.
func (s *Store) Close(clean bool) error {
	s.closeOnce.Do(func() { s.closeErr = s.close(clean) })
	return s.closeErr
}

func (s *Store) close(clean bool) error {
	s.loops.Cancel()
	s.log.Stop()
	s.loops.Stop()
	s.batches.Stop()
	s.dir.Losses.Save()
	err := s.cleaner.finish()
	_, syncErr := s.log.Sync(s.log.Wrote())
	err = errors.Join(err, syncErr)
	err = errors.Join(err, s.FlushQueues(0))
	s.updateCheckpoint()
	err = errors.Join(err, s.dir.Checkpoint.Save(true), s.log.DropUnused())
	switch {
	case err != nil || !clean || s.queues.SyncFailed():
		s.logger.Warn("store not closed cleanly; the next start runs crash recovery", "err", err)
	case s.Confirmed() < s.Wrote():
		s.logger.Info("the log ends in unconfirmed records; the next start finds them by recovery", "confirmed", int64(s.Confirmed()))
	case !s.saveState(false):
		s.logger.Warn("the state file is incomplete; the next start runs crash recovery")
	default:
		if err = datadir.MarkStopped(s.fsys, s.set.Root); err == nil {
			s.batches.Suspend()
		}
	}
	s.release()
	return err
}

// release frees mappings, descriptors and locks. It writes nothing.
func (s *Store) release() {
	if s.cleaner != nil {
		s.cleaner.closeDeleted()
	}
	s.queues.StopPrefetch()
	s.log.Close()
	s.fdCache.CloseAll()
	if s.index != nil {
		s.index.Close()
	}
	s.dir.Close()
}
