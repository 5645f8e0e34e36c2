package consumequeue

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// A queue that is built from the log alone puts each shifted record (format.IsShifted) at the
// offset that the record claims, and leaves a gap for the rejected send. The gap cannot be left out
// at once, because a peregrine master leaves real gaps. A slave would then have lower offsets than
// its master, and a group would skip messages after a failover.
//
// But when Apache RocketMQ restarts, it continues at the true end of its queue. So a new record
// that claims an offset below Max proves that as many gaps were not real. The queue is then
// renumbered: its last units move down over those gaps.
//
//	claimed by the records  0 1 3 4, and after the restart 4
//	units before            a b - c d
//	units after             a b c d e
//
// The units move in place, because there can be more than fit into memory. A crash in the middle
// can lose or repeat any of them. So a file names the queue meanwhile, and a start that finds the
// file rebuilds the queue from the log.

// renumberingPath returns the path of that file.
func (t *Table) renumberingPath() string { return filepath.Join(t.set.Root, "peregrine.renumbering") }

// Renumberings counts how often this run has moved units to lower offsets. A reader that must not
// miss a record has to find its position again when the count changes.
func (q *Queue) Renumberings() int64 { return q.renumberings.Load() }

// renumber makes the queue end at end, which is below Max, without losing a record. It changes
// nothing if the queue has too few gaps. The caller holds writeMu, which is released for a moment.
func (q *Queue) renumber(end message.QueueOffset) error {
	// Exclude other renumberings, which share the file. Also exclude Flush, which would take the
	// units up to the old end for synced.
	q.writeMu.Unlock()
	q.table.syncMu.Lock()
	defer q.table.syncMu.Unlock()
	q.writeMu.Lock()

	// The copy of a compaction topic has stored the present offsets, and cannot change them.
	if err := q.writePending(); err != nil || q.gone.Load() || q.HasArchive() {
		return err
	}
	missing := q.Max() - end
	from, err := q.SearchBack(q.Max(), func(u format.Unit) bool {
		if missing > 0 && isGap(u) {
			missing--
			return false
		}
		return missing == 0
	})
	// The offsets below Min count as gaps too, because the rejected send may be older than the log.
	if from -= missing; err != nil || from < 0 {
		return err
	}
	q.table.logger.Info("moving the messages of a shifted queue to lower offsets", "topic", q.topic, "queue", q.id, "from", from,
		"by", q.Max()-end, "hint", `see "Shifted queues" in docs/reference/takeover.md`)
	if err := q.moveUnits(from); err != nil {
		// Do not wrap err. Dispatch would wait for room on a full disk, but only a start can help.
		q.table.renumberErr.Store(new(fmt.Errorf("store: renumbering queue %s has failed; restart the broker: %v", q.name(), err)))
		return *q.table.renumberErr.Load()
	}
	return nil
}

// isGap reports whether u is a pre-blank unit that is no part of a batch record.
func isGap(u format.Unit) bool { return u.IsPreBlank() && !u.IsInner() }

// moveUnits durably removes all gaps from the offset to on, which may be below Min.
func (q *Queue) moveUnits(to message.QueueOffset) error {
	t := q.table
	at, end := max(to, q.Min()), q.Max()
	limit := q.FileLimit()

	// Hide the units while they move. Afterwards they must be read like the units of an earlier
	// run, because only ReadRecord gives a shifted record the offset of its unit.
	q.min.Store(int64(min(to, q.Min())))
	q.ringMu.Lock()
	q.max.Store(int64(to))
	q.ring.drop(&t.rings)
	q.firstOwn.Store(-1)
	q.ringMu.Unlock()
	q.renumberings.Add(1)
	q.firstUnit.Store(nil)
	q.synced = min(q.synced, to)

	err := sysio.ReplaceWith(t.fsys, t.renumberingPath(), sysio.FileMode, []byte(q.name()))
	if err == nil && to < q.FirstStored() {
		// The queue now begins in an earlier file, which is created like the file of a new queue.
		q.firstFile = -1
		q.deletedBelow.Store(0)
		err = q.fillGap(0, to)
	}
	for buf := make([]format.Unit, unitChunk); err == nil && at < end; {
		n, readErr := q.ReadRaw(buf, at, end)
		kept := slices.DeleteFunc(buf[:n], isGap)
		err = errors.Join(readErr, q.write(to, kept, len(kept)))
		at += message.QueueOffset(n)
		to += message.QueueOffset(len(kept))
	}
	if err != nil {
		return err
	}
	q.max.Store(int64(to))
	// The unit at the new end may begin a file, which ClearTail zeroes if it is the only file.
	changed := span{max(int64(q.synced)*format.UnitBytes, q.firstFile), int64(to+1) * format.UnitBytes}
	files := unsynced{queue: q, units: changed, ext: q.ext.dirty}
	return t.endRenumbering(errors.Join(q.ClearTail(limit), files.eachFile(sysio.File.Datasync), t.fsys.SyncDir(q.dir())))
}

// PurgeHalfRenumbered calls purge for the queue whose renumbering a crash has interrupted, if there
// is such a queue. purge must delete the queue's files, and arrange for its rebuild.
func (t *Table) PurgeHalfRenumbered(purge func(*Queue) error) error {
	name, err := sysio.ReadFile(t.fsys, t.renumberingPath())
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	for q := range t.Each {
		if q.name() == string(name) {
			// In a key-value store, only this sync makes the deletion durable.
			err = errors.Join(purge(q), t.fsys.SyncDir(t.set.QueueDir))
		}
	}
	return t.endRenumbering(err)
}

// endRenumbering durably removes the file that names the queue, unless there was a failure.
func (t *Table) endRenumbering(failure error) error {
	if failure != nil {
		return failure
	}
	return errors.Join(t.fsys.Remove(t.renumberingPath()), t.fsys.SyncDir(t.set.Root))
}

func (q *Queue) name() string { return fmt.Sprint(q.topic, "-", q.id) }
