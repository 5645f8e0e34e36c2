package recovery

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// mode is how the previous run ended, which determines how much must be verified.
type mode uint8

const (
	// fullScan: the history of the directory is unknown. Every record is validated and compared
	// with its unit.
	fullScan mode = iota
	// powerLoss: peregrine crashed and the page cache was lost. Units are trusted only up to the
	// checkpoint.
	powerLoss
	// processCrash: peregrine was killed but the machine kept running, so every completed write is
	// still visible.
	processCrash
	// cleanShutdown: the directory is as peregrine closed it, but may lack its oldest files.
	cleanShutdown
	// takeover: Apache RocketMQ shut down cleanly, and the checks in takeover.go found no damage.
	takeover
)

// PredictFullScan returns why the next start would scan the whole log, or "". It adds to
// lay, and changes no file. A broker that isRunning is expected to stop cleanly.
func PredictFullScan(fsys sysio.FS, set base.Settings, lay *datadir.Layout, now message.Millis, isRunning bool) string {
	r := &recovery{fsys: fsys, set: set, lay: lay, isRunning: isRunning}
	for _, f := range lay.Log {
		r.segments = append(r.segments, f.Segment(set.SegmentBytes))
	}
	r.probe = r.newScanner(probeBlockBytes)
	defer r.probe.Close()
	st, err := datadir.ReadState(fsys, set.Root)
	if st != nil && len(lay.Suspended) > 0 {
		// The queues of batch topics are not in the layout until the start has resumed them.
		for _, q := range st.Queues {
			dir := filepath.Join(set.QueueDir, q.Topic, fmt.Sprint(q.ID, format.SuspendedSuffix))
			if slices.Contains(lay.Suspended, dir) {
				_ = lay.AddQueue(fsys, q.Topic, q.ID, dir) // after an error, the queue counts as changed
			}
		}
	}
	r.chooseMode(st, err)
	if r.mode == fullScan {
		return r.fullScanReason
	}
	if set.RequirePropertyCRC && !st.AllPropertyCRCs {
		return "forceVerifyPropCRC was turned on"
	}
	if r.saved == nil || isRunning {
		return ""
	}

	// After a crash, the start also depends on validateCheckpoint and escalateIfUnitsMissing.
	problem, _ := r.checkpointProblem(st, now)
	if problem != "" || lay.Checkpoint.LogicsPhysicalOffset == 0 {
		return "the checkpoint is missing or corrupt"
	}
	files := r.queueFiles()
	for saved := range r.savedQueues {
		units := r.newUnitReader(files[queueName{saved.Topic, saved.ID}], 1)
		if hasUnits(saved) && !units.at(saved.Max-1).Valid() {
			return fmt.Sprintf("queue %s-%d has lost ConsumeQueue entries", saved.Topic, saved.ID)
		}
	}
	return ""
}

// chooseMode sets r.mode, given the results of datadir.ReadState. It only reads.
func (r *recovery) chooseMode(st *datadir.State, err error) {
	r.mode = fullScan
	if st != nil {
		r.knownCorrupt = st.Corrupt
		r.steps = st.ClockSteps
	}
	r.powerCut = r.lay.Crashed && r.lay.Run != 0 && st.MayHaveLostWrites(r.fsys)
	gap := r.queueGap()
	var reason string
	switch {
	case err != nil:
		reason = err.Error()
	case r.lay.TombstonesLost:
		reason = "the list of deleted topics is corrupt or missing"
	case len(r.lay.Damaged) > 0:
		reason = "a queue file had the wrong length"
	case gap != "":
		reason = gap
	case r.lay.ApacheRanLast && r.lay.Crashed && st == nil:
		reason = "Apache RocketMQ did not stop cleanly"
	case st == nil:
		reason = "the file " + datadir.StateName + " is missing"
	case st.Running && st.Run == 0:
		reason = "the last run was interrupted in a recovery or a repair, or has asked for a full scan"
	case !st.Running:
		if reason = r.stateMismatch(st); reason == "" {
			r.mode = cleanShutdown
			return
		}
	case !r.lay.Crashed:
		// The state file says that peregrine was running, but the abort file is gone. A run of
		// peregrine that stops cleanly updates the state file first, so another broker has removed
		// the abort file.
		reason = "another broker closed the directory"
	case st.Run != r.lay.Run:
		reason = "another broker used the directory"
	case st.Boot != "" && st.Boot == datadir.BootID(r.fsys):
		// The machine has not restarted, so the page cache still has all that the process wrote.
		r.mode = processCrash
		r.saved = st
		return
	default:
		r.mode = powerLoss
		r.saved = st
		return
	}
	r.fullScanReason = reason
	if r.lay.ApacheRanLast && (!r.lay.Crashed || r.isRunning) {
		if err := r.planTakeover(); err != nil {
			r.fullScanReason = err.Error()
		} else {
			r.mode = takeover
		}
	}
}

// queueGap describes a gap between two files of a queue, or returns "". A queue is loaded only from
// its last gap on, so without a full scan consumers would skip all messages before the gap. A gap
// does not count if those messages have expired.
func (r *recovery) queueGap() string {
	for _, d := range r.lay.Queues {
		if files := datadir.ContiguousSuffix(d.Files, r.set.QueueFileBytes); len(files) < len(d.Files) {
			next := r.newUnitReader(files, 1).at(message.QueueOffset(files[0].Start / format.UnitBytes))
			if !next.Valid() || next.IsPreBlank() || next.Phy > r.minPhy() {
				return fmt.Sprintf("queue %s-%d lacks the file before %s", d.Topic, d.ID, filepath.Base(files[0].Path))
			}
		}
	}
	return ""
}

// queueName identifies a queue that may not be in the table.
type queueName struct {
	topic string
	id    message.QueueID
}

// savedQueues iterates over the queues in the state file of the crashed run, if it is trusted. It
// omits topics that were deleted after the file was written.
func (r *recovery) savedQueues(yield func(*datadir.QueueState) bool) {
	if r.saved == nil {
		return
	}
	for i := range r.saved.Queues {
		saved := &r.saved.Queues[i]
		if tombstone, deleted := r.lay.Tombstones[saved.Topic]; (!deleted || tombstone.At < r.saved.End) && !yield(saved) {
			return
		}
	}
}

// escalateIfUnitsMissing switches to fullScan if a queue is shorter than its saved durable end. No
// crash explains that, and a partial scan could reuse its offsets.
func (r *recovery) escalateIfUnitsMissing() {
	for saved := range r.savedQueues {
		q := r.queues.Lookup([]byte(saved.Topic), saved.ID)
		if saved.FirstFile >= 0 && (q == nil || q.Max() < saved.Max) {
			r.mode = fullScan
			r.fullScanReason = fmt.Sprintf("queue %s-%d has lost ConsumeQueue entries", saved.Topic, saved.ID)
			return
		}
	}
}

// stateMismatch returns how the directory differs from the state of a clean shutdown, or "". The
// oldest files of the log and of the queues may be missing, since operators delete them to free
// space.
func (r *recovery) stateMismatch(st *datadir.State) string {
	set := &r.set
	switch last := r.segments.Last(); {
	case st.SegmentBytes != set.SegmentBytes || st.QueueFileBytes != set.QueueFileBytes:
		return "file sizes changed"
	case st.Checkpoint != r.lay.Checkpoint:
		return "the checkpoint changed"
	case st.MinPhy > r.minPhy():
		return "the start offset of the log changed"
	case last == nil && st.End != 0, last != nil && (last.Start >= st.End || last.End < st.End):
		return "the end offset of the log changed"
	}
	if sum, err := datadir.TailChecksum(r.fsys, r.segments, st.End); err != nil {
		return err.Error()
	} else if sum != st.TailCRC {
		return "the end of the log changed"
	}
	// TailCRC covers only the bytes before the saved end of the log. So also check that no other
	// broker has appended after that end.
	if f := r.segments.At(st.End); f != nil {
		file, err := r.fsys.OpenFile(f.Path, os.O_RDONLY, 0)
		if err != nil {
			return err.Error()
		}
		n, err := base.DataLength(file, int64(st.End-f.Start), set.SegmentBytes)
		file.Close()
		if err != nil || n > 0 {
			return "data follows the end of the log"
		}
	}
	return r.queueMismatch(st)
}

// minPhy is CommitLog.MinPhy for the checks that also run without an open log.
func (r *recovery) minPhy() message.PhyOffset {
	if len(r.segments) == 0 {
		return 0
	}
	return r.segments[0].Start
}

// queueFiles returns the usable files of each queue that has any.
func (r *recovery) queueFiles() map[queueName][]datadir.DataFile {
	files := make(map[queueName][]datadir.DataFile, len(r.lay.Queues))
	for _, d := range r.lay.Queues {
		if len(d.Files) > 0 {
			files[queueName{d.Topic, d.ID}] = datadir.ContiguousSuffix(d.Files, r.set.QueueFileBytes)
		}
	}
	return files
}

func hasUnits(saved *datadir.QueueState) bool {
	return saved.FirstFile >= 0 && int64(saved.Max)*format.UnitBytes > saved.FirstFile
}

// queueMismatch is stateMismatch for the queues. It removes their deleted files from st.
func (r *recovery) queueMismatch(st *datadir.State) string {
	files := r.queueFiles()
	matched := 0
	var warnings []string
	for i := range st.Queues {
		saved := &st.Queues[i]
		own := files[queueName{saved.Topic, saved.ID}]
		hasExpired := !saved.Last.IsPreBlank() && saved.Last.Phy < r.minPhy()
		if saved.FirstFile < 0 || (own == nil && hasExpired) {
			saved.FirstFile = -1
			continue
		}
		if !r.queueFilesMatch(own, saved) {
			return fmt.Sprintf("the files of queue %s-%d changed", saved.Topic, saved.ID)
		}
		first := message.QueueOffset(own[0].Start / format.UnitBytes)
		if first > saved.Min && r.newUnitReader(own, 1).at(first).Phy > r.minPhy() {
			warnings = append(warnings, fmt.Sprintf("the files of queue %s-%d before offset %d were deleted", saved.Topic, saved.ID, first))
		}
		saved.FirstFile = own[0].Start
		saved.Min = max(saved.Min, first)
		matched++
	}
	err := r.parallel(len(st.Queues), func(i int) error {
		return r.checkQueueEnd(files[queueName{st.Queues[i].Topic, st.Queues[i].ID}], &st.Queues[i])
	})
	switch {
	case err != nil:
		return err.Error()
	case matched != len(files):
		return "queues were added"
	case len(warnings) > 0 && int64(st.End-r.minPhy()) < r.set.ShortLogBytes:
		return warnings[0] // the log may still have those messages, and is quick to scan
	}
	r.lay.Warnings = append(r.lay.Warnings, warnings...)
	return ""
}

func (r *recovery) queueFilesMatch(files []datadir.DataFile, q *datadir.QueueState) bool {
	if len(files) == 0 || slices.ContainsFunc(files, r.isShortQueueFile) {
		return false
	}
	end, last := int64(q.Max)*format.UnitBytes, files[len(files)-1].Start
	endsWithinFiles := end >= q.FirstFile && end <= last+r.set.QueueFileBytes
	reachesLastFile := end > last || last == q.FirstFile
	return files[0].Start >= q.FirstFile && endsWithinFiles && reachesLastFile
}

func (r *recovery) isShortQueueFile(f datadir.DataFile) bool { return f.Size != r.set.QueueFileBytes }

// checkQueueEnd verifies that the queue ends with the saved unit.
func (r *recovery) checkQueueEnd(files []datadir.DataFile, saved *datadir.QueueState) error {
	units := r.newUnitReader(files, unitWindowUnits)
	lastDiffers := hasUnits(saved) && units.at(saved.Max-1) != saved.Last
	if lastDiffers || units.at(saved.Max).Valid() {
		return cmp.Or(units.err, fmt.Errorf("the last ConsumeQueue entry of queue %s-%d changed", saved.Topic, saved.ID))
	}
	return units.err
}

// restore initializes the report and the queues from the state of a clean shutdown.
func (r *recovery) restore(st *datadir.State) error {
	// Even if the abort file exists, this was no crash. The shutdown had written the state file,
	// and may have been cut off just before removing the abort file.
	r.lay.Crashed = false
	r.report.Clean = true
	r.report.From = st.End
	r.report.End = st.End
	r.report.RedispatchFrom = st.End
	r.durableTo = st.End
	r.lastStoreTime = st.LastStore
	r.report.CorruptCount = st.CorruptCount
	r.report.Corrupt = st.Corrupt
	for i := range st.Corrupt {
		r.queues.MarkCorrupt(st.Corrupt[i].Phy)
	}
	needsFlush := false
	for i := range st.Queues {
		saved := &st.Queues[i]
		q := r.queues.Queue(saved.Topic, saved.ID)
		if saved.FirstFile < 0 && saved.Max > 0 && r.minPhy() > 0 {
			// The files of an expired queue were deleted. Keep its offsets, which groups have
			// committed.
			if err := q.ContinueAt(saved.Next, r.minPhy()); err != nil {
				return err
			}
			needsFlush = true
			continue
		}
		q.Restore(saved)
		if saved.Last.Tags.IsExtAddress() {
			r.extQueues = append(r.extQueues, q)
		}
	}
	if needsFlush {
		if err := r.queues.Flush(0); err != nil {
			return err
		}
	}
	for _, warning := range r.lay.Warnings[len(r.report.Warnings):] {
		r.dir.Losses.Report(true, r.logger.Warn, "store directory anomaly", "detail", warning,
			"hint", "peregrine dump --repair rebuilds the queue from the log")
	}
	if st.MinPhy == r.minPhy() {
		return nil
	}
	return r.correctMin()
}
