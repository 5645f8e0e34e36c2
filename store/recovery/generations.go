package recovery

import (
	"maps"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
)

// Apache RocketMQ deletes a topic without leaving a tombstone. If the topic is recreated, its
// queues restart at 0 and the log holds two generations of records with the same queue offsets; the
// units point to the newer one.
//
// Within a generation, queue offsets and log offsets increase together. So a record belongs to an
// older generation if a unit with the same or a lower queue offset points to a later record.
// Recovery turns that evidence into a tombstone. Apache has a similar rule based on log offsets
// alone (ConsumeQueue.putMessagePositionInfo, 5.5.0).

// isSuperseded reports whether v must not get a unit at its queue offset: either it belongs to an
// older generation, or the preceding unit already points to it because Apache shifted the units.
func (r *recovery) isSuperseded(q *consumequeue.Queue, v *message.View) (bool, error) {
	for o := min(v.QueueOffset, q.Max()) - 1; o >= q.Min(); o-- {
		u, err := r.windows.at(q, o)
		switch {
		case err != nil:
			return false, err
		case u.IsPreBlank():
			continue
		case !u.Valid() || u.Phy < v.PhyOffset:
			return false, nil
		}
		owned, err := pointsToOwnRecord(r.probe, q, u)
		if err != nil || !owned || u.Phy == v.PhyOffset {
			return owned, err
		}
		if r.probe.View.QueueOffset == o {
			r.inferTombstone(q, v)
			return true, nil
		}
		return false, nil
	}
	return false, nil
}

// inferredTombstone is a topic deletion deduced from records of an older generation. before is its
// value without the latest such record, for revertTombstone.
type inferredTombstone struct {
	datadir.Tombstone
	before  datadir.Tombstone
	records int64
}

// inferTombstone records that the topic was deleted after v was stored.
func (r *recovery) inferTombstone(q *consumequeue.Queue, v *message.View) {
	if r.inferred == nil {
		r.inferred = map[string]inferredTombstone{}
	}
	if d := r.inferred[q.Topic()]; d.At <= v.PhyOffset {
		r.inferred[q.Topic()] = inferredTombstone{datadir.Tombstone{At: v.PhyOffset + 1, Time: max(r.highestTime, r.steps.Latest())},
			d.Tombstone, d.records + 1}
	}
}

// revertTombstone undoes a topic deletion inferred from a record with a corrupt header.
func (r *recovery) revertTombstone(phy message.PhyOffset) {
	for topic, d := range r.inferred {
		switch {
		case d.At != phy+1:
		case d.before.At == 0:
			delete(r.inferred, topic)
		default:
			r.inferred[topic] = inferredTombstone{Tombstone: d.before, records: d.records - 1}
		}
	}
}

// topicsWithoutDir returns the topics that have records but no queue directory, which suggests that
// they were deleted. That is only meaningful after a full scan, and only if other topics have
// directories or the tombstones were lost.
func (r *recovery) topicsWithoutDir() []string {
	if r.mode != fullScan || len(r.lay.Queues) == 0 && !r.lay.TombstonesLost {
		return nil
	}
	found := map[string]bool{}
	for i := range r.lay.Queues {
		found[r.lay.Queues[i].Topic] = true
	}
	lost := map[string]bool{}
	for q := range r.seen.all {
		if !found[q.Topic()] {
			lost[q.Topic()] = true
		}
	}
	return slices.Sorted(maps.Keys(lost))
}
