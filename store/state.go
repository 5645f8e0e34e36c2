package store

import (
	"fmt"
	"path/filepath"
	"time"

	"peregrine/internal/message"
	"peregrine/store/datadir"
)

// saveState replaces the state file. It is an aid, not a need: when it cannot be written, an older one must not speak for
// this run, and the next start looks at more.
func (s *Store) saveState(running bool) {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	s.saveStateLocked(running)
}

// saveStateThrottled is saveState of a running store, not more often than every stateInterval.
func (s *Store) saveStateThrottled() {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	if now := time.Now(); now.Sub(s.lastState) >= stateInterval {
		s.lastState = now
		s.saveStateLocked(true)
	}
}

func (s *Store) saveStateLocked(running bool) {
	path := filepath.Join(s.set.Root, datadir.StateName)
	st, err := s.stateOf(running)
	if err == nil {
		err = datadir.WriteState(s.fsys, s.set.Root, st)
	}
	if err == nil {
		return
	}
	s.logger.Warn("the state file cannot be written; the next start will take longer", "file", path, "error", err)
	if err := s.fsys.Remove(path); err == nil {
		_ = s.fsys.SyncDir(s.set.Root)
	}
}

// stateOf collects what the state file says about the store now.
func (s *Store) stateOf(running bool) (*datadir.State, error) {
	st := &datadir.State{
		Running: running, Boot: datadir.BootID(s.fsys), Run: s.dir.Run,
		MinPhy: s.log.MinPhy(), End: s.log.Wrote(), LastStore: s.log.LastStoreTime(),
		SegmentBytes: s.set.SegmentBytes, QueueFileBytes: s.set.QueueFileBytes,
		Checkpoint: s.dir.Checkpoint.Written(), CorruptCount: s.report.DamagedCount, Corrupt: s.report.Damaged,
	}
	if s.DamageNoted() > 0 {
		st.Running, st.Run = true, 0
	}
	var err error
	s.queues.Each(func(q *Queue) bool {
		var saved datadir.QueueState
		if saved, err = q.Snapshot(running); err == nil {
			st.Queues = append(st.Queues, saved)
		}
		return err == nil
	})
	if err == nil && !running {
		st.TailCRC, err = datadir.TailChecksum(s.fsys, s.log.Segments(), st.End)
	}
	return st, err
}

// SaveCheckpoint stores, durably, the newest record whose unit is durable like those of all records before it: where it
// begins and its store time. The next start after a crash begins its scan in the file of phy. Take the mark before
// FlushQueues(0) and call this after it. Positions only move forward.
func (s *Store) SaveCheckpoint(storeTime message.Millis, phy message.PhyOffset) error {
	if s.queues.SyncFailed() {
		return fmt.Errorf("store: checkpoint: %w", ErrSyncFailed)
	}
	s.dir.Checkpoint.SetLogics(storeTime, phy)
	s.dir.Checkpoint.SetPhysic(s.log.FlushedStoreTime())
	if err := s.dir.Checkpoint.Save(true); err != nil {
		return err
	}
	s.saveStateThrottled()
	return nil
}
