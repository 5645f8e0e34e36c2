package store

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
)

// saveState replaces the state file, and reports whether the file is complete.
func (s *Store) saveState(running bool) bool {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	return s.saveStateLocked(running)
}

// saveStateThrottled saves the running state at most once per stateInterval.
func (s *Store) saveStateThrottled() {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	if now := time.Now(); now.Sub(s.lastState) >= stateInterval {
		s.lastState = now
		s.saveStateLocked(true)
	}
}

// saveStateAfterDeletion takes deleted queues out of the state file. Otherwise recovery would miss
// them after a crash, and scan the whole log. The file lists every queue, so it is left as it is if
// recovery can tell from a tombstone that the file is older than the deletion.
func (s *Store) saveStateAfterDeletion(tombstone message.PhyOffset) {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	if tombstone < s.savedEnd {
		s.saveStateLocked(true)
	}
}

// saveClockSteps saves new clock steps. Recovery finds only those after the checkpoint by itself.
func (s *Store) saveClockSteps() {
	s.stateMu.Lock()
	defer s.stateMu.Unlock()
	if steps := s.log.ClockSteps(); len(steps) > 0 && steps[len(steps)-1] != s.savedStep {
		s.savedStep = steps[len(steps)-1]
		s.saveStateLocked(true)
	}
}

func (s *Store) saveStateLocked(running bool) (isComplete bool) {
	path := filepath.Join(s.set.Root, datadir.StateName)
	st, err := s.stateOf(running)
	s.savedEnd = st.End
	// A full disk has no room for a second file, but the old file still has its blocks. If a crash
	// tears the write, the checksum fails, which is no worse than a missing file.
	overwrite := func() error {
		return errors.Join(base.WriteSynced(s.fsys, path, string(st.Encode())), s.fsys.SyncDir(s.set.Root))
	}
	if err == nil && datadir.WriteState(s.fsys, s.set.Root, st) != nil {
		err = overwrite()
	}
	if err == nil {
		return true
	}
	s.logger.Warn("state file write failed; the next start will be slower", "file", path, "err", err)

	// New queues may have made the state too long for those blocks. A crash recovery finds the ends
	// of the queues by itself, so keep only the queues whose next offset is not in their files.
	st.Running = true
	st.Queues = slices.DeleteFunc(st.Queues, func(q datadir.QueueState) bool { return q.Next == q.Max })
	if overwrite() != nil && s.fsys.Remove(path) == nil {
		_ = s.fsys.SyncDir(s.set.Root)
	}
	return false
}

// stateOf snapshots the store for the state file.
func (s *Store) stateOf(running bool) (*datadir.State, error) {
	st := &datadir.State{
		Running: running, Boot: datadir.BootID(s.fsys), Run: s.dir.Run,
		MinPhy: s.log.MinPhy(), End: s.log.Wrote(), LastStore: s.log.LastStoreTime(),
		SegmentBytes: s.set.SegmentBytes, QueueFileBytes: s.set.QueueFileBytes,
		Checkpoint: s.dir.Checkpoint.Written(), CorruptCount: s.report.CorruptCount, Corrupt: s.report.Corrupt,
		ClockSteps: s.log.AllClockSteps(), AllPropertyCRCs: s.set.RequirePropertyCRC, SplitLog: s.set.SplitLog(),
	}
	var err error
	s.queues.Each(func(q *Queue) bool {
		var saved datadir.QueueState
		if saved, err = q.Snapshot(running); err == nil && (saved.FirstFile >= 0 || saved.Next > 0) {
			st.Queues = append(st.Queues, saved)
		}
		return err == nil
	})
	if err == nil && !running {
		st.TailCRC, err = datadir.TailChecksum(s.fsys, s.log.Segments(), st.End)
	}
	return st, err
}

// SaveCheckpoint durably records that the record at phy and all earlier ones have durable units.
// Crash recovery scans from there. Callers choose the record, then call FlushQueues(0), then
// SaveCheckpoint. The checkpoint never moves backwards.
func (s *Store) SaveCheckpoint(storeTime message.Millis, phy message.PhyOffset) error {
	if s.queues.SyncFailed() {
		return fmt.Errorf("store: checkpoint: %w", ErrSyncFailed)
	}
	s.saveClockSteps()
	s.dir.Checkpoint.SetLogics(storeTime, phy)
	s.updateCheckpoint()
	if err := s.dir.Checkpoint.Save(true); err != nil {
		return err
	}
	s.saveStateThrottled()
	return nil
}

// updateCheckpoint sets the fields that follow the log, in memory.
func (s *Store) updateCheckpoint() {
	s.dir.Checkpoint.SetPhysic(s.log.FlushedStoreTime())
	if s.set.ConfirmedByPeers {
		s.dir.Checkpoint.SetConfirmed(s.Confirmed())
	}
}
