package recovery

import (
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// No CRC covers the checkpoint. What it says too much would cost units: a scan begins behind records that lack theirs, and nothing in front
// of it is written once more. So a start believes it only where the log agrees; one that is not believed counts like one that is lost.

// validateCheckpoint forgets a checkpoint that cannot be right. st is the state file, nil if there is none.
func (r *recovery) validateCheckpoint(st *datadir.State) error {
	reason, err := r.checkpointProblem(st)
	if reason == "" || err != nil {
		return err
	}
	r.logger.Warn("the checkpoint is damaged: it is made anew out of the log", "file", r.checkpointPath(), "why", reason)
	r.lay.Checkpoint = format.Checkpoint{}
	return r.dir.Checkpoint.Replace(format.Checkpoint{})
}

func (r *recovery) checkpointPath() string { return filepath.Join(r.set.Root, format.CheckpointName) }

// checkpointProblem says why the checkpoint cannot be right, "" if it can.
func (r *recovery) checkpointProblem(st *datadir.State) (reason string, err error) {
	cp := &r.lay.Checkpoint
	newest := r.log.Now()
	known := message.PhyOffset(0)
	if st != nil {
		if st.Checkpoint == *cp {
			return "", nil
		}
		newest, known = max(newest, st.LastStore), st.Checkpoint.LogicsPhysicalOffset
	}
	if last := r.segments.Last(); last != nil { // the clock may have been set back since
		v, err := r.probe.Read(last.Start)
		if err != nil {
			return "", err
		}
		if v == format.RecordValid {
			newest = max(newest, r.probe.View.StoreTimestamp)
		}
	}
	for _, t := range []message.Millis{cp.PhysicMsgTimestamp, cp.LogicsMsgTimestamp, cp.IndexMsgTimestamp} {
		if t < 0 || t > newest {
			return "it has a time that was not yet", nil
		}
	}
	at := cp.LogicsPhysicalOffset
	switch {
	case at < 0:
		return "it has a negative position", nil
	case at == 0, at <= known, len(r.segments) > 0 && at < r.segments[0].Start:
		return "", nil // the file of such a record may have expired; and less than what was promised costs time only
	}
	if r.segments.At(at) == nil {
		return "no file of the log has the position that it names", nil
	}
	if v, err := r.probe.Read(at); v != format.RecordValid && v != format.RecordCorrupt || err != nil {
		return "no record begins at the position that it names", err
	}
	// The original writes time and position one after the other, so that they may be of two records.
	if st != nil && st.Running && st.Run == r.lay.Run && r.probe.View.StoreTimestamp != cp.LogicsMsgTimestamp {
		return "the record that it names has another time", nil
	}
	return "", nil
}

// clearFutureTimes forgets times that are later than all records: brokers of 5.3 and older begin where they say.
func (r *recovery) clearFutureTimes() error {
	if r.lastStoreTime == 0 {
		return nil // no record tells
	}
	cleared, err := r.dir.Checkpoint.ClearTimesAfter(r.lastStoreTime)
	if cleared {
		r.logger.Warn("the checkpoint names a time behind the newest record; forgotten", "file", r.checkpointPath(), "newest", int64(r.lastStoreTime))
	}
	return err
}
