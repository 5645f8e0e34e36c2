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

// lowerDeleted moves deletions to the end that the log had when another broker cut it below them and appended. Of each file of the log in
// which one may lie it looks at all records; the log may be another one only where recovery looks at all of it anyway.
func (r *recovery) lowerDeleted() error {
	byFile := map[*format.Segment][]string{}
	for _, topic := range slices.Sorted(maps.Keys(r.lay.Deleted)) {
		d := r.lay.Deleted[topic]
		if d.Time <= 0 || d.At <= r.log.MinPhy() || len(r.segments) == 0 {
			continue
		}
		i := len(r.segments) - 1
		for ; i >= 0; i-- {
			f := r.segments[i]
			if f.Start >= d.At {
				continue
			}
			v, err := r.probe.Look(f.Start)
			if err != nil {
				return err
			}
			if v != format.RecordGood || r.probe.View.StoreTimestamp <= d.Time {
				break
			}
			r.lowerTo(topic, f.Start)
		}
		if i >= 0 {
			byFile[r.segments[i]] = append(byFile[r.segments[i]], topic)
		}
	}
	for _, f := range r.segments {
		if topics := byFile[f]; len(topics) > 0 {
			if err := r.lowerIn(f, topics); err != nil {
				return err
			}
		}
	}
	return nil
}

// lowerIn looks for the first record of f from which on all, up to its end or the place of the deletion, are younger than a deletion.
func (r *recovery) lowerIn(f *format.Segment, topics []string) error {
	sc := &format.LogScanner{FS: r.fsys, Locate: r.segments.At}
	defer sc.Close()
	oldest := r.lay.Deleted[topics[0]].Time
	for _, topic := range topics {
		oldest = min(oldest, r.lay.Deleted[topic].Time)
	}
	later := map[string]message.PhyOffset{}
	for pos := f.Start; pos < f.End; {
		v, err := sc.Look(pos)
		if err != nil {
			return err
		}
		if v != format.RecordGood && v != format.RecordDamaged {
			break
		}
		if time := sc.View.StoreTimestamp; time <= oldest {
			clear(later) // the clock of another broker was set back
		} else {
			for _, topic := range topics {
				d := r.lay.Deleted[topic]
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
		r.lowerTo(topic, pos)
	}
	return nil
}

func (r *recovery) lowerTo(topic string, pos message.PhyOffset) {
	d := r.lay.Deleted[topic]
	r.logger.Warn("another broker cut the log below the place where a topic was deleted; what it appended counts", "topic", topic, "deleted", int64(d.At), "cut", int64(pos))
	d.At = pos
	r.lay.Deleted[topic] = d
	r.dir.Tombstones.Set(topic, d)
	r.lowered = true
	for _, q := range r.queues.OfTopic(topic) {
		q.ReloadTombstone()
	}
}

// dropDeleted deletes what is left of queues whose topic was deleted while the broker was killed in the middle of it, or
// whose removal a power cut took back.
func (r *recovery) dropDeleted() error {
	for topic, mark := range r.lay.Deleted {
		for _, q := range r.queues.OfTopic(topic) {
			u, ok := q.LastUnit()
			if ok && u.Phy >= mark.At {
				continue // a later topic of the same name
			}
			if err := q.Purge(); err != nil {
				return err
			}
		}
	}
	// Names in consumequeue_ext may have come back alone.
	for _, d := range r.lay.Ext {
		if _, deleted := r.lay.Deleted[d.Topic]; !deleted {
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

// settleDeleted brings the list of deleted topics up to date, durably, before a unit is cut or an append gets a place: with topics
// that another broker deleted, and without places that the log does not have. What is appended there must count.
func (r *recovery) settleDeleted(end message.PhyOffset) error {
	marks, changed := maps.Clone(r.lay.Deleted), len(r.died) > 0 || r.lowered || r.lay.DeletedLost
	for topic, mark := range r.died {
		if mark.At > marks[topic].At {
			marks[topic] = mark.Deletion
			r.logger.Warn("a topic was deleted and made again: the log has older records with offsets that its queues gave out anew; those are not shown",
				"topic", topic, "before", int64(mark.At), "records", mark.records)
		}
	}
	for topic, mark := range marks {
		if mark.At > end {
			marks[topic], changed = datadir.Deletion{At: end, Time: mark.Time}, true
		}
	}
	if !changed {
		return nil
	}
	if r.lay.DeletedLost {
		r.saveDamaged() // forces a full scan if this recovery is interrupted
		if err := r.dir.Tombstones.SetAside(r.lay.DeletedDamaged); err != nil {
			return err
		}
	}
	if len(marks) > datadir.DeletedTopicsMax {
		r.logger.Warn("too many topics were deleted; messages of earlier ones may come back", "topics", len(marks), "most", datadir.DeletedTopicsMax)
		return nil
	}
	if err := r.dir.Tombstones.Replace(marks); err != nil {
		return err
	}
	r.queues.Each(func(q *consumequeue.Queue) bool {
		q.ReloadTombstone()
		return true
	})
	return nil
}
