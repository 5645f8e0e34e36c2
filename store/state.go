package store

import (
	"fmt"
	"path/filepath"
	"time"

	"peregrine/internal/message"
)

// saveState replaces the state file. It is an aid, not a need: when it cannot be written, an older one must not speak for
// this run, and the next start looks at more.
func (s *Store) saveState(running bool) {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	s.saveStateLocked(running)
}

// saveStateNowAndThen is saveState of a running store, not more often than every stateInterval.
func (s *Store) saveStateNowAndThen() {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	if now := time.Now(); now.Sub(s.lastState) >= stateInterval {
		s.lastState = now
		s.saveStateLocked(true)
	}
}

func (s *Store) saveStateLocked(running bool) {
	path := filepath.Join(s.set.root, stateName)
	st, err := s.stateOf(running)
	if err == nil {
		err = WriteState(s.fsys, s.set.root, st)
	}
	if err == nil {
		return
	}
	s.logger.Warn("the state file cannot be written; the next start will take longer", "file", path, "error", err)
	if err := s.fsys.Remove(path); err == nil {
		_ = s.fsys.SyncDir(s.set.root)
	}
}

// stateOf collects what the state file says about the store now.
func (s *Store) stateOf(running bool) (*savedState, error) {
	st := &savedState{
		running: running, boot: bootID(s.fsys), run: s.dir.Run,
		minPhy: s.log.MinPhy(), end: s.log.Wrote(), lastStore: s.log.LastStoreTime(),
		segmentBytes: s.set.segmentBytes, queueFileBytes: s.set.queueFileBytes,
		checkpoint: s.dir.Checkpoint.now(), damagedCount: s.report.DamagedCount, damaged: s.report.Damaged,
	}
	if s.DamageNoted() > 0 {
		st.running, st.run = true, 0
	}
	var err error
	s.queues.each(func(q *Queue) bool {
		var saved savedQueue
		if saved, err = q.Snapshot(running); err == nil {
			st.queues = append(st.queues, saved)
		}
		return err == nil
	})
	if err == nil && !running {
		st.tail, err = tailSum(s.fsys, s.log.Segments(), st.end)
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
	s.dir.Checkpoint.setLogics(storeTime, phy)
	s.dir.Checkpoint.setPhysic(s.log.FlushedStoreTime())
	if err := s.dir.Checkpoint.save(true); err != nil {
		return err
	}
	s.saveStateNowAndThen()
	return nil
}
