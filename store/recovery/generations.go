package recovery

import (
	"maps"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
)

// A topic that the original deleted leaves its records in the log, and tells nobody. When a topic of that name was made again, its
// queues count from 0 once more: the log then has two records of one queue with one offset, and the units name the newer. In a
// queue offsets and positions grow together, which tells them apart: a record that claims a place behind a unit, or that unit's own,
// and lies before the record of the unit, is of an earlier life. What recovery learns so is kept in the list of deleted topics.
// The original has a similar rule, by the position alone (ConsumeQueue.putMessagePositionInfo, 5.5.0).

// isSuperseded tells whether a record has no place in its queue at or behind its maximum, though its offset says so: it is of an
// earlier life, or it is the record of the newest unit, which the original has shifted.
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

// inferredTombstone is a deletion that records of an earlier life tell of: the one that the newest of them tells, and what those before it do.
type inferredTombstone struct {
	datadir.Tombstone
	before  datadir.Tombstone
	records int64
}

// inferTombstone notes that the topic was deleted after the record.
func (r *recovery) inferTombstone(q *consumequeue.Queue, v *message.View) {
	if r.inferred == nil {
		r.inferred = map[string]inferredTombstone{}
	}
	if d := r.inferred[q.Topic()]; d.At <= v.PhyOffset {
		r.inferred[q.Topic()] = inferredTombstone{datadir.Tombstone{At: v.PhyOffset + 1, Time: v.StoreTimestamp}, d.Tombstone, d.records + 1}
	}
}

// revertTombstone takes back what a record told whose head turned out to be damaged.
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

// topicsWithoutDir returns the topics that only the log knows: of no queue of theirs there was a folder. In a directory that has
// folders of other topics, or that lost its list of deleted ones, such a topic was deleted, or somebody took its queues away.
func (r *recovery) topicsWithoutDir() []string {
	if r.mode != fullScan || len(r.lay.Queues) == 0 && !r.lay.TombstonesLost {
		return nil
	}
	found := map[string]bool{}
	for i := range r.lay.Queues {
		found[r.lay.Queues[i].Topic] = true
	}
	lost := map[string]bool{}
	for q := range r.seen {
		if !found[q.Topic()] {
			lost[q.Topic()] = true
		}
	}
	return slices.Sorted(maps.Keys(lost))
}
