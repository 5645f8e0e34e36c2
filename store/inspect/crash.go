package inspect

import (
	"slices"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// A crash leaves inconsistencies in all that was not synced, and the next start resolves them. The
// checks do not know of that: they report a fault, and excuse turns it into a note if it lies in
// what the crash could have affected. The checkpoint is the boundary. The same damage before it, or
// after a clean shutdown, remains a fault.

// LastRun describes the last run of peregrine on a directory.
type LastRun struct {
	// PowerCut means that it has crashed, and that its unsynced writes may be lost or torn.
	PowerCut bool
	// Restored means that the directory comes from a restore, and its first start has not finished.
	Restored bool
}

// crashed reports whether peregrine's last run has ended without a clean shutdown. A restored
// directory is recovered in the same way.
func (v *verifier) crashed() bool {
	return v.o.LastRun != nil && (v.d.Abort || v.o.LastRun.Restored) && !v.d.Held
}

func (v *verifier) powerCut() bool { return v.crashed() && v.o.LastRun.PowerCut }

// unsynced reports whether the checkpoint makes no promise about a log offset. That includes its
// own: after a recovery has lowered it, it is the first record to dispatch again.
func (v *verifier) unsynced(position int64) bool {
	return position >= int64(v.d.Checkpoint.LogicsPhysicalOffset)
}

// lostByPowerCut reports whether a power cut, this one or an earlier, explains damage to the log.
func (v *verifier) lostByPowerCut(position int64) bool {
	if v.powerCut() && v.unsynced(position) {
		return true
	}
	known, _ := format.CorruptRangeAt(v.o.Known, message.PhyOffset(position))
	return isHole(known)
}

// isHole reports whether an earlier power cut has taken c from the log.
func isHole(c format.CorruptRange) bool { return c.Kind == format.CorruptUnsynced }

// endsInHole reports whether no record has yet followed a hole, which recovery has kept because the
// mark at the end of its file survived.
func (v *verifier) endsInHole() bool {
	return slices.ContainsFunc(v.o.Known, func(c format.CorruptRange) bool { return isHole(c) && c.Phy == v.end })
}

// excuse makes f a note if the way in which the last run has ended explains it.
func (v *verifier) excuse(f *Finding) {
	if f.Level == Fault && v.o.LastRun != nil && v.isExplained(f) {
		f.Level = Note
		f.What += " (left by a crash or a full disk)"
	}
}

func (v *verifier) isExplained(f *Finding) bool {
	switch f.Kind {
	case KindLogCorrupt, KindRecord, KindApache:
		return v.lostByPowerCut(f.Position)
	case KindLogTail:
		return (v.crashed() && v.unsynced(f.Position)) || v.endsInHole()
	case KindCheckpoint:
		// The checkpoint file is not synced until the first checkpoint is saved, so a crash before
		// that can leave it missing or short.
		if f.incomplete {
			return v.powerCut() || (v.crashed() && len(v.d.Log) == 0)
		}
		return f.Position > int64(v.end) && v.endsInHole()
	case KindLogFile, KindQueueFile, KindExtFile:
		// A power cut can leave a file short or missing. Excusing that hides no loss: if the file
		// had held synced data, the other checks would report that data as missing.
		return f.incomplete && v.powerCut()
	case KindUnit, KindStrayUnit, KindQueueAhead, KindUnitOrder:
		return v.powerCut() && v.unitIsUnsynced(f)
	case KindHole:
		// Offsets that have no record get placeholders when the queue's next record is dispatched.
		// Their records may have expired, or a power cut may have taken them, even long ago and on
		// another machine: a log that was restored from a tier keeps no list of its holes.
		return v.crashed() && v.unitIsUnsynced(f)
	case KindOffset:
		return f.incomplete && v.crashed() && v.unitIsUnsynced(f)
	case KindIndexFile, KindIndexChain:
		return f.incomplete || v.indexIsUnsynced(f.File)
	case KindIndexItem:
		// A full index file can be synced before the records that it points to. So after a power
		// cut, even a synced file can have items for records that were lost.
		return v.indexIsUnsynced(f.File) || (v.powerCut() && v.unsynced(f.Position))
	}
	return false
}

// unitIsUnsynced reports whether the first unit of f comes after those that the checkpoint covers.
func (v *verifier) unitIsUnsynced(f *Finding) bool {
	if f.Queue == nil || f.Offset == nil {
		return false
	}
	q := v.queues[f.Topic][message.QueueID(*f.Queue)]
	return q != nil && *f.Offset >= int64(q.synced)
}

// syncedIndex returns the index files that the next start trusts. After a crash it rebuilds the
// others as far as necessary. It does so in the background, so they can still be torn after a
// second crash that was only a kill.
func (v *verifier) syncedIndex() []*IndexFile {
	files := v.d.Index
	if !v.crashed() {
		return files
	}
	for i, f := range files {
		isEmpty := f.Slots == 0 || f.Header.Count <= 1
		if i == len(files)-1 || isEmpty || f.Header.EndTime > v.d.Checkpoint.IndexMsgTimestamp {
			return files[:i]
		}
	}
	return files
}

func (v *verifier) indexIsUnsynced(name string) bool {
	return slices.ContainsFunc(v.d.Index[len(v.syncedIndex()):], func(f *IndexFile) bool { return f.Name == name })
}

// indexResumesAt returns the log offset from which the next start of peregrine adds missing keys.
// The index follows the log, and pauses on a full disk, so it can be behind after any stop.
func (v *verifier) indexResumesAt() (from message.PhyOffset) {
	for _, f := range v.syncedIndex() {
		if f.Header.Count > 1 {
			from = max(from, f.Header.EndPhy+1)
		}
	}
	return from
}

// isLeftOver reports whether q belongs to a topic whose deletion a crash or a full disk has
// interrupted. The deletion is recorded first, and the next start removes the queue.
func (v *verifier) isLeftOver(q *Queue) (bool, error) {
	at, deleted := v.d.deletions[q.Topic]
	if !deleted || v.o.LastRun == nil || v.d.Held {
		return false, nil
	}
	u, err := v.lastUnit(q)
	return u.Valid() && u.Phy < at.before, err
}
