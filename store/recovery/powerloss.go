package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// sectorBytes is what a disk writes as a whole.
const sectorBytes = 512

// truncateUnsynced takes away the units of everything that is dispatched anew after a crash: those that name a record at or behind
// RedispatchFrom, and what a power cut made of them. They may be missing or torn (a unit does not always lie in one sector)
// or, after kill -9, whole but not durable, in a file whose name is not either. Dispatch would pass over them because they
// are there, and the checkpoint would then move past what the next power cut takes away. What lies in front of
// them was synced, with its names, before the checkpoint moved there.
func (r *recovery) truncateUnsynced() error {
	return r.eachQueue(r.truncateUnsyncedUnits)
}

// truncateUnsyncedUnits walks back from the end of the queue to the newest unit that can be trusted; so can all before it.
func (r *recovery) truncateUnsyncedUnits(q *consumequeue.Queue) error {
	buf := make([]format.Unit, batchUnits)
	perFile := r.set.UnitsPerFile()
	keep := q.Max()
	for keep > q.Min() {
		from := max(keep-batchUnits, q.Min(), (keep-1)-(keep-1)%perFile)
		n, err := q.ReadRaw(buf[:keep-from], from, keep)
		if err != nil {
			return err
		}
		for n > 0 {
			ordered := n < 2 || buf[n-2].IsPreBlank() || buf[n-2].Phy < buf[n-1].Phy
			ok, err := r.isDurable(q, from+message.QueueOffset(n-1), buf[n-1], ordered)
			if err != nil {
				return err
			}
			if ok {
				break
			}
			n--
		}
		if keep = from + message.QueueOffset(n); n > 0 {
			break
		}
	}
	if keep == q.Max() {
		return nil
	}
	return r.truncateQueue(q, keep)
}

// isDurable tells whether a unit was durable at the last checkpoint. One that lies in two sectors, of which one may have stayed
// behind, has to be confirmed by the record that it names; so has one that does not lie behind the unit before it, of which a
// start that failed may have cleared a part.
func (r *recovery) isDurable(q *consumequeue.Queue, offset message.QueueOffset, u format.Unit, ordered bool) (bool, error) {
	if !u.Valid() || u.IsPreBlank() || u.Phy >= r.durableTo {
		return false, nil
	}
	if ordered && !spansSectors(offset, r.set.QueueFileBytes) {
		return true, nil
	}
	if r.segments.At(u.Phy) == nil {
		return len(r.segments) > 0 && u.Phy < r.segments[0].Start, nil // its file was deleted when it was old enough
	}
	sc := &format.Scanner{FS: r.fsys, Locate: r.segments.At}
	defer sc.Close()
	v, err := sc.Read(u.Phy)
	if err != nil || v != format.RecordValid && v != format.RecordCorrupt {
		return false, err
	}
	return sc.View.QueueOffset == offset && sc.View.QueueID == q.ID() && string(sc.View.Topic) == q.Topic() && sc.View.Size == u.Size &&
		storedTagsMatch(q, u, &sc.View), nil
}

// storedTagsMatch tells whether a unit's tags code, or the ext unit that it names, is that of the record. An ext unit that cannot be
// read proves nothing: then the rest of the unit has to do, and the message goes to whoever may want it.
func storedTagsMatch(q *consumequeue.Queue, u format.Unit, v *message.View) bool {
	if u.Tags.IsExtAddress() {
		ext, ok := q.ExtAt(format.ExtPosition(u.Tags))
		if !ok {
			return true
		}
		if ext.Stored != v.StoreTimestamp {
			return false
		}
		u.Tags = ext.Tags
	}
	return tagsMatch(q, u, v)
}
