package recovery

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// resetLog makes the log end at end, as datadir.ResetName requests. It leaves the directory as if a
// power cut had lost the rest, so that the remaining steps truncate the queues. It can be repeated.
func (r *recovery) resetLog(end message.PhyOffset) error {
	r.logger.Info("moving the end of the log to agree with the master", "end", int64(end))
	r.lay.Crashed = true
	// Drop the queues from the state file. Their saved next offsets would keep the offsets of the
	// truncated records reserved.
	if st, _ := datadir.ReadState(r.fsys, r.set.Root); st != nil {
		st.Running = true
		st.Queues = nil
		st.End = min(st.End, end)
		st.Checkpoint.LogicsPhysicalOffset = min(st.Checkpoint.LogicsPhysicalOffset, end)
		st.Corrupt = slices.DeleteFunc(st.Corrupt, func(c format.CorruptRange) bool { return c.Phy >= end })
		if err := datadir.WriteState(r.fsys, r.set.Root, st); err != nil {
			return err
		}
	}
	// Lower the checkpoint below the new end. It must not mark positions as durable at which the
	// master's records are about to be written.
	if r.lay.Checkpoint.LogicsPhysicalOffset >= end {
		last := max(end-1, 0)
		if err := r.dir.Checkpoint.LowerTo(last - last%message.PhyOffset(r.set.SegmentBytes)); err != nil {
			return err
		}
		r.lay.Checkpoint = r.dir.Checkpoint.Written()
	}
	inside := len(r.segments) > 0 && r.segments[0].Start <= end && end < r.segments.Last().End
	if len(r.segments) > 0 && r.segments.Last().End == end && r.hasRecords() {
		return nil
	}
	if !inside {
		return r.moveEmptyLog(end)
	}
	_, err := r.log.TruncateTo(end, true)
	// Release the mapping that TruncateTo has made. A later step of the recovery maps the file
	// again.
	r.log.Close()
	r.segments = r.log.Segments()
	return err
}

func (r *recovery) hasRecords() bool {
	sc := &format.Scanner{FS: r.fsys, Locate: r.segments.At}
	defer sc.Close()
	v, err := sc.Read(r.segments[0].Start)
	return err != nil || v == format.RecordValid || v == format.RecordCorrupt
}

// moveEmptyLog replaces the files of a log without records by one that begins at start.
func (r *recovery) moveEmptyLog(start message.PhyOffset) error {
	if (len(r.segments) > 0 && r.hasRecords()) || int64(start)%r.set.SegmentBytes != 0 {
		return fmt.Errorf("the file %s asks to truncate the commit log at offset %d, which is outside the log; remove the file",
			datadir.ResetName, start)
	}
	// The newest file goes first, so that a crash in between leaves no gap among the files.
	for _, f := range slices.Backward(r.segments) {
		if err := errors.Join(r.fsys.Remove(f.Path), r.fsys.SyncDir(filepath.Dir(f.Path))); err != nil {
			return err
		}
	}
	f := &format.Segment{Start: start, End: start + message.PhyOffset(r.set.SegmentBytes)}
	f.Path = format.DataPath(r.set.LogDir, int64(start))
	file, err := r.fsys.OpenFile(f.Path, os.O_RDWR|os.O_CREATE, sysio.FileMode)
	if err != nil {
		return err
	}
	if err := errors.Join(file.Truncate(r.set.SegmentBytes), file.Sync(), file.Close(), r.fsys.SyncDir(r.set.LogDir)); err != nil {
		return err
	}
	r.segments = format.Segments{f}
	r.log.Load(r.segments)
	return nil
}

// endsAtHole reports whether invalid data at pos ends the log, even if valid records follow. That
// is so where a replica's log may not have been synced: another replica can send the rest
// again, but could not fill a hole.
func (r *recovery) endsAtHole(pos message.PhyOffset) bool {
	return pos >= r.holesFrom && !slices.ContainsFunc(r.knownCorrupt, func(c format.CorruptRange) bool { return c.Phy >= pos })
}
