package recovery

import (
	"maps"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// An original that finds damage cuts the log there and appends anew, maybe past the place where a topic was deleted: records of a new
// life of the topic then lie in front of that place. They are younger than the deletion, and so is all that follows them; store times tell.

// lowerTombstones moves deletions to the end that the log had when another broker cut it below them and appended. Of each file of the log in
// which one may lie it looks at all records; the log may be another one only where recovery looks at all of it anyway.
func (r *recovery) lowerTombstones() error {
	byFile := map[*format.Segment][]string{}
	for _, topic := range slices.Sorted(maps.Keys(r.lay.Tombstones)) {
		d := r.lay.Tombstones[topic]
		if d.Time <= 0 || d.At <= r.log.MinPhy() || len(r.segments) == 0 {
			continue
		}
		i := len(r.segments) - 1
		for ; i >= 0; i-- {
			f := r.segments[i]
			if f.Start >= d.At {
				continue
			}
			v, err := r.probe.Read(f.Start)
			if err != nil {
				return err
			}
			if v != format.RecordValid || r.probe.View.StoreTimestamp <= d.Time {
				break
			}
			r.lowerTombstone(topic, f.Start)
		}
		if i >= 0 {
			byFile[r.segments[i]] = append(byFile[r.segments[i]], topic)
		}
	}
	for _, f := range r.segments {
		if topics := byFile[f]; len(topics) > 0 {
			if err := r.lowerTombstonesIn(f, topics); err != nil {
				return err
			}
		}
	}
	return nil
}

// lowerTombstonesIn looks for the first record of f from which on all, up to its end or the place of the deletion, are younger than a deletion.
func (r *recovery) lowerTombstonesIn(f *format.Segment, topics []string) error {
	sc := &format.Scanner{FS: r.fsys, Locate: r.segments.At}
	defer sc.Close()
	oldest := r.lay.Tombstones[topics[0]].Time
	for _, topic := range topics {
		oldest = min(oldest, r.lay.Tombstones[topic].Time)
	}
	later := map[string]message.PhyOffset{}
	for pos := f.Start; pos < f.End; {
		v, err := sc.Read(pos)
		if err != nil {
			return err
		}
		if v != format.RecordValid && v != format.RecordCorrupt {
			break
		}
		if time := sc.View.StoreTimestamp; time <= oldest {
			clear(later) // the clock of another broker was set back
		} else {
			for _, topic := range topics {
				d := r.lay.Tombstones[topic]
				_, is := later[topic]
				switch {
				case pos >= d.At:
				case time <= d.Time:
					delete(later, topic)
				case !is:
					later[topic] = pos
				}
			}
		}
		pos += message.PhyOffset(sc.View.Size)
	}
	for topic, pos := range later {
		r.lowerTombstone(topic, pos)
	}
	return nil
}

func (r *recovery) lowerTombstone(topic string, pos message.PhyOffset) {
	d := r.lay.Tombstones[topic]
	r.logger.Warn("another broker cut the log below the place where a topic was deleted; what it appended counts", "topic", topic, "deleted", int64(d.At), "cut", int64(pos))
	d.At = pos
	r.lay.Tombstones[topic] = d
	r.dir.Tombstones.Set(topic, d)
	r.tombstonesLowered = true
	for _, q := range r.queues.OfTopic(topic) {
		q.ReloadTombstone()
	}
}

// purgeDeletedQueues deletes what is left of queues whose topic was deleted while the broker was killed in the middle of it, or
// whose removal a power cut took back.
func (r *recovery) purgeDeletedQueues() error {
	for topic, tombstone := range r.lay.Tombstones {
		for _, q := range r.queues.OfTopic(topic) {
			u, ok := q.LastUnit()
			if ok && u.Phy >= tombstone.At {
				continue // a later topic of the same name
			}
			if err := q.Purge(); err != nil {
				return err
			}
		}
	}
	// Names in consumequeue_ext may have come back alone.
	for _, d := range r.lay.Ext {
		if _, deleted := r.lay.Tombstones[d.Topic]; !deleted {
			continue
		}
		if q := r.queues.Queue(d.Topic, d.ID); !q.HasFiles() {
			if err := q.Purge(); err != nil {
				return err
			}
		}
	}
	return nil
}

// saveTombstones brings the list of deleted topics up to date, durably, before a unit is cut or an append gets a place: with topics
// that another broker deleted, and without places that the log does not have. What is appended there must count.
func (r *recovery) saveTombstones(end message.PhyOffset) error {
	tombstones, changed := maps.Clone(r.lay.Tombstones), len(r.inferred) > 0 || r.tombstonesLowered || r.lay.TombstonesLost
	for topic, tombstone := range r.inferred {
		if tombstone.At > tombstones[topic].At {
			tombstones[topic] = tombstone.Tombstone
			r.logger.Warn("a topic was deleted and made again: the log has older records with offsets that its queues gave out anew; those are not shown",
				"topic", topic, "before", int64(tombstone.At), "records", tombstone.records)
		}
	}
	for topic, tombstone := range tombstones {
		if tombstone.At > end {
			tombstones[topic], changed = datadir.Tombstone{At: end, Time: tombstone.Time}, true
		}
	}
	if !changed {
		return nil
	}
	if r.lay.TombstonesLost {
		r.saveCorruptRanges() // forces a full scan if this recovery is interrupted
		if err := r.dir.Tombstones.Quarantine(r.lay.CorruptTombstoneFiles); err != nil {
			return err
		}
	}
	if len(tombstones) > datadir.TombstonesMax {
		r.logger.Warn("too many topics were deleted; messages of earlier ones may come back", "topics", len(tombstones), "most", datadir.TombstonesMax)
		return nil
	}
	if err := r.dir.Tombstones.Replace(tombstones); err != nil {
		return err
	}
	r.queues.Each(func(q *consumequeue.Queue) bool {
		q.ReloadTombstone()
		return true
	})
	return nil
}
