package recovery

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Apache RocketMQ removes its abort file only when every record has a durable unit, and its next
// start trusts the log up to the newest unit (CommitLog.recoverNormally, 5.5.0). A takeover does
// the same, because a full scan of a terabyte takes hours. Readers validate the old records.
//
// The checks in this file decide whether that trust is justified. They change nothing, so a full
// scan can follow, and they can run while Apache still does:
//
//   - No queue has a short file or a gap between its files.
//   - The newest unit of all queues points to a valid record, and no data follows that record.
//   - Each log file begins with a valid record, and the store times of those records do not go
//     back.
//   - The sizes in the units add up to the length of the last two log files. So every record in
//     those files has a unit.
//   - If peregrine ran before Apache, it stopped cleanly, knew of no corruption, and the log still
//     has what was then its end.

// takeoverPlan is the result of the checks.
type takeoverPlan struct {
	ends     []message.QueueOffset // by index in Layout.Queues
	starts   []message.PhyOffset   // likewise: the record at queue offset 0, or 0 if that is unknown
	last     message.PhyOffset     // the newest record
	lastTime message.Millis        // its store time
}

// planTakeover sets r.plan, or returns the reason for a full scan.
func (r *recovery) planTakeover() error {
	if err := r.checkKindOfStore(); err != nil {
		return err
	}
	if err := r.findNewestUnit(); err != nil {
		return err
	}
	if int64(r.plan.last-r.segments[0].Start) < r.set.ShortLogBytes {
		return errors.New("the commit log is short enough to be checked in full")
	}
	if err := r.checkEarlierRun(); err != nil {
		return err
	}
	if err := r.checkLogFiles(); err != nil {
		return err
	}
	return r.checkNewestUnits()
}

// checkKindOfStore rules out the directories whose queues are not served as Apache wrote them.
func (r *recovery) checkKindOfStore() error {
	batchTopics, err := base.ReadDirIfExists(r.fsys, filepath.Join(r.set.Root, format.BatchQueueDirName))
	switch {
	case len(r.segments) == 0:
		return errors.New("the store has no commit log files")
	case len(r.lay.Damaged) > 0, r.lay.TombstonesLost, r.lay.Reset != nil, r.set.Prepare != nil:
		return errors.New("the store directory needs a repair")
	case len(batchTopics) > 0, r.set.LightQueues, r.set.KVQueues, r.set.RequirePropertyCRC:
		return errors.New("batch topics, enableLmq, storeType=defaultRocksDB or forceVerifyPropCRC are in use")
	}
	return err
}

// findNewestUnit sets r.plan.ends, r.plan.starts and r.plan.last.
func (r *recovery) findNewestUnit() error {
	r.plan.ends = make([]message.QueueOffset, len(r.lay.Queues))
	r.plan.starts = make([]message.PhyOffset, len(r.lay.Queues))
	var newest atomic.Int64
	err := r.eachQueueDir(func(i int, units *unitReader) {
		r.plan.ends[i] = units.end()
		last := units.at(r.plan.ends[i] - 1).Phy
		// If the first unit is corrupt, it may point anywhere. Limit it to the last unit, so that
		// it cannot hide the whole queue.
		r.plan.starts[i] = min(units.at(0).Phy, last)
		raise(&newest, int64(last))
	})
	r.plan.last = message.PhyOffset(newest.Load())

	// If Apache is still running, go only as far as its checkpoint. The newest records may have
	// their units in queue files that were created after the directory was listed.
	if checkpoint := r.lay.Checkpoint.LogicsPhysicalOffset; r.lay.Crashed && checkpoint > 0 {
		r.plan.last = min(r.plan.last, checkpoint)
	}
	return err
}

// checkEarlierRun is for a directory that peregrine used before Apache. The tombstones and clock
// steps from then stay valid only if Apache has not truncated the log.
func (r *recovery) checkEarlierRun() error {
	st, err := datadir.ReadState(r.fsys, r.set.Root)
	if err != nil || (st == nil && len(r.lay.Tombstones) == 0) {
		return err
	}
	if st == nil || st.Running || st.CorruptCount > 0 {
		return errors.New("an earlier run of peregrine has crashed or met corruption")
	}
	sum, err := datadir.TailChecksum(r.fsys, r.segments, st.End)
	if err == nil && st.End > r.segments[0].Start && sum != st.TailCRC {
		return errors.New("the log was truncated since peregrine last ran")
	}
	return err
}

// checkLogFiles validates the first record of each file and the newest record, and that no record
// follows. It sets r.plan.lastTime.
func (r *recovery) checkLogFiles() error {
	var samples []message.PhyOffset
	for _, f := range r.segments {
		if f.Start < r.plan.last {
			samples = append(samples, f.Start)
		}
	}
	view := &r.probe.View
	for _, phy := range append(samples, r.plan.last) {
		status, err := r.probe.Read(phy)
		switch {
		case err != nil:
			return err
		case status != format.RecordValid:
			return fmt.Errorf("the record at %d is not valid: %s", phy, r.probe.Reason)
		case r.plan.lastTime-view.StoreTimestamp > format.ClockStepMin:
			return fmt.Errorf("the clock was set back before the record at %d", phy)
		}
		r.plan.lastTime = view.StoreTimestamp
	}
	if r.isRunning {
		return nil // more records may well follow
	}
	_, err := r.probe.Read(r.plan.last + message.PhyOffset(view.Size))
	if err == nil && !r.probe.Empty {
		return errors.New("the commit log has data after the last record that is in a consume queue")
	}
	return err
}

// checkNewestUnits verifies that each record in the last two log files has a unit. It does not read
// the records: their sizes are in the units, and must add up to the length of that part of the log.
// A missing or short queue leaves a remainder.
//
// So does a deleted topic. The units cannot tell that from damage, so it causes a full scan too.
func (r *recovery) checkNewestUnits() error {
	lastFile := r.segments.At(r.plan.last).Start
	from := max(lastFile-message.PhyOffset(r.set.SegmentBytes), r.segments[0].Start)
	var covered atomic.Int64
	err := r.eachQueueDir(func(_ int, units *unitReader) { covered.Add(units.bytesBetween(from, r.plan.last)) })
	remainder := r.plan.last - from - message.PhyOffset(covered.Load())
	if err != nil || (from == lastFile && remainder == 0) {
		return err
	}

	// The remainder must be exactly the end-of-file mark of the earlier file, since those are the
	// only bytes that may lack a unit.
	status, err := r.probe.Read(lastFile - remainder)
	isEndMark := status == format.RecordBlank && message.PhyOffset(r.probe.View.Size) == remainder
	if err == nil && !isEndMark {
		return errors.New("records in the last two log files are in no queue: a topic was deleted, or a queue is damaged")
	}
	return err
}

// takeoverEntries returns what a takeover adds to the tombstones, given the end of the log. If all
// queues of a topic have their first message in the log, Apache may have deleted a topic of the
// same name before. A rebuild must then not give the old records the offsets of the new records.
func (r *recovery) takeoverEntries(end message.PhyOffset) map[string]datadir.Tombstone {
	entries := map[string]datadir.Tombstone{datadir.TakeoverEnd: {At: end, Time: r.plan.lastTime}}
	for i, d := range r.lay.Queues {
		name := datadir.QueueStartPrefix + d.Topic
		if other, found := entries[name]; r.plan.ends[i] > 0 && (!found || r.plan.starts[i] < other.At) {
			entries[name] = datadir.Tombstone{At: r.plan.starts[i]}
		}
	}
	maps.DeleteFunc(entries, func(_ string, t datadir.Tombstone) bool { return t.At <= r.log.MinPhy() })
	return entries
}

// eachQueueDir calls visit, on a few goroutines, for each element of Layout.Queues that has files.
func (r *recovery) eachQueueDir(visit func(i int, units *unitReader)) error {
	return r.parallel(len(r.lay.Queues), func(i int) error {
		d := r.lay.Queues[i]
		if len(d.Files) == 0 {
			return nil
		}
		hasGap := len(datadir.ContiguousSuffix(d.Files, r.set.QueueFileBytes)) < len(d.Files)
		if hasGap || slices.ContainsFunc(d.Files, r.isShortQueueFile) {
			return fmt.Errorf("a file of queue %s-%d is missing or short", d.Topic, d.ID)
		}
		units := r.newUnitReader(d.Files, takeoverBlockUnits)
		visit(i, units)
		return units.err
	})
}

// unitReader reads a queue's files, which are contiguous and of equal size. Unlike a
// consumequeue.Queue, it opens them read-only.
type unitReader struct {
	fsys     sysio.FS
	files    []datadir.DataFile
	block    []byte
	from, to int64 // the bytes of the queue that are in block
	err      error // of the first read that failed
}

func (r *recovery) newUnitReader(files []datadir.DataFile, blockUnits int) *unitReader {
	return &unitReader{fsys: r.fsys, files: files, block: make([]byte, blockUnits*format.UnitBytes)}
}

// at returns the unit at offset. The unit is not valid outside the files, or after an error.
func (u *unitReader) at(offset message.QueueOffset) format.Unit {
	pos := int64(offset) * format.UnitBytes
	isInFiles := len(u.files) > 0 && pos >= u.files[0].Start && pos < u.files[0].Start+int64(len(u.files))*u.files[0].Size
	if !isInFiles || u.err != nil {
		return format.Unit{}
	}
	if pos < u.from || pos >= u.to {
		u.err = u.readBlock(pos)
		return u.at(offset)
	}
	return format.DecodeUnit(u.block[pos-u.from:])
}

func (u *unitReader) readBlock(pos int64) error {
	f := u.files[(pos-u.files[0].Start)/u.files[0].Size]
	file, err := u.fsys.OpenFile(f.Path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	// Turn read-ahead off, because it would fetch most of the file for these few reads.
	_ = file.AdviseRandom()
	u.from = pos - (pos-f.Start)%int64(len(u.block))
	u.to = min(u.from+int64(len(u.block)), f.Start+f.Size)
	_, err = file.ReadAt(u.block[:u.to-u.from], u.from-f.Start)
	return err
}

// end returns the offset after the last unit, by a binary search in the last file.
func (u *unitReader) end() message.QueueOffset {
	f := u.files[len(u.files)-1]
	first := message.QueueOffset(f.Start / format.UnitBytes)
	isFree := func(i int) bool { return !u.at(first + message.QueueOffset(i)).Valid() }
	return first + message.QueueOffset(sort.Search(int(f.Size/format.UnitBytes), isFree))
}

// bytesBetween returns the total size of the queue's records that begin in [from, to).
func (u *unitReader) bytesBetween(from, to message.PhyOffset) (total int64) {
	for offset := u.end() - 1; ; offset-- {
		unit := u.at(offset)
		if !unit.Valid() || unit.IsPreBlank() || unit.Phy < from {
			return total
		}
		if unit.Phy < to {
			total += int64(unit.Size)
		}
	}
}
