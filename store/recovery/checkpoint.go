package recovery

import (
	"math"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// The checkpoint has no CRC. If it pointed too far ahead, the scan would start after records that
// lack units and those messages would never be delivered. So it is used only if it is consistent
// with the log; otherwise it is treated as missing.

// validateCheckpoint resets an implausible checkpoint. st may be nil.
func (r *recovery) validateCheckpoint(st *datadir.State) error {
	reason, err := r.checkpointProblem(st, r.log.Now())
	if reason == "" || err != nil {
		return err
	}
	r.logger.Warn("checkpoint is corrupt; rebuilding it from the log", "file", r.checkpointPath(), "reason", reason)
	r.lay.Checkpoint = format.Checkpoint{}
	return r.dir.Checkpoint.Replace(format.Checkpoint{})
}

func (r *recovery) checkpointPath() string { return filepath.Join(r.set.Root, format.CheckpointName) }

// checkpointProblem returns why the checkpoint is implausible, or "".
func (r *recovery) checkpointProblem(st *datadir.State, now message.Millis) (reason string, err error) {
	cp := &r.lay.Checkpoint
	newest := now
	known := message.PhyOffset(0)
	if st != nil {
		// The state file has a copy of the checkpoint. If the two are equal, the checkpoint is
		// intact, because damage to one file cannot make it equal to the other.
		if st.Checkpoint == *cp {
			return "", nil
		}
		newest, known = max(newest, st.LastStore, r.steps.Latest()), st.Checkpoint.LogicsPhysicalOffset
	}
	// Also allow the store time of the last file's first record, because the clock may have been
	// set back since that was written.
	if last := r.segments.Last(); last != nil {
		v, err := r.probe.Read(last.Start)
		if err != nil {
			return "", err
		}
		if v == format.RecordValid {
			newest = max(newest, r.probe.View.StoreTimestamp)
		}
	}
	if v, err := r.probe.Read(cp.LogicsPhysicalOffset); err != nil {
		return "", err
	} else if v == format.RecordValid && r.probe.View.StoreTimestamp > now {
		// The checkpointed record is newer than the clock, so the clock was set back. No upper
		// bound is known here, and clearFutureTimes checks the timestamps after the scan.
		newest = math.MaxInt64
	}
	for _, t := range []message.Millis{cp.PhysicMsgTimestamp, cp.LogicsMsgTimestamp, cp.IndexMsgTimestamp} {
		if t < 0 || t > newest {
			return "timestamp out of range", nil
		}
	}
	at := cp.LogicsPhysicalOffset
	switch {
	case at < 0:
		return "negative position", nil
	case at == 0, at <= known, len(r.segments) > 0 && at < r.segments[0].Start:
		// Accept the position without reading its record, which may have expired. A checkpoint that
		// is too far back only makes the scan longer.
		return "", nil
	}
	if r.segments.At(at) == nil {
		return "position is outside the log", nil
	}
	if v, err := r.probe.Read(at); (v != format.RecordValid && v != format.RecordCorrupt) || err != nil {
		return "no record starts at its position", err
	}
	// Compare the timestamp with the record only if peregrine has written the checkpoint. Apache
	// RocketMQ updates the time and the offset separately, so they may belong to different records.
	isOurs := st != nil && st.Running && st.Run == r.lay.Run
	if isOurs && r.probe.View.StoreTimestamp != cp.LogicsMsgTimestamp {
		return "timestamp does not match the record at its position", nil
	}
	return "", nil
}

// clearFutureTimes resets checkpoint timestamps that are later than every record. Apache 5.3 and
// older choose their scan start by them.
func (r *recovery) clearFutureTimes() error {
	if r.lastStoreTime == 0 {
		// The scan has found no record to compare the timestamps with.
		return nil
	}
	cleared, err := r.dir.Checkpoint.ClearTimesAfter(max(r.highestTime, r.steps.Latest()))
	if cleared && r.lay.Reset == nil {
		r.logger.Warn("checkpoint timestamp is after the newest record; cleared",
			"file", r.checkpointPath(), "newest", int64(r.lastStoreTime))
	}
	return err
}
