package store

import (
	"maps"
	"slices"

	"peregrine/internal/message"
)

// An original that finds damage cuts the log there and appends anew, maybe past the place where a topic was deleted: records of a new
// life of the topic then lie in front of that place. They are younger than the deletion, and so is all that follows them; store times tell.

// lowerDeleted moves deletions to the end that the log had when another broker cut it below them and appended. Of each file of the log in
// which one may lie it looks at all records; the log may be another one only where recovery looks at all of it anyway.
func (r *recovery) lowerDeleted() error {
	byFile := map[*Segment][]string{}
	for _, topic := range slices.Sorted(maps.Keys(r.lay.deleted)) {
		d := r.lay.deleted[topic]
		if d.time <= 0 || d.at <= r.log.MinPhy() || len(r.segments) == 0 {
			continue
		}
		i := len(r.segments) - 1
		for ; i >= 0; i-- {
			f := r.segments[i]
			if f.Start >= d.at {
				continue
			}
			v, err := r.probe.look(f.Start)
			if err != nil {
				return err
			}
			if v != recordGood || r.probe.view.StoreTimestamp <= d.time {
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
func (r *recovery) lowerIn(f *Segment, topics []string) error {
	sc := &logScanner{fsys: r.fsys, Locate: r.segments.At}
	defer sc.close()
	oldest := r.lay.deleted[topics[0]].time
	for _, topic := range topics {
		oldest = min(oldest, r.lay.deleted[topic].time)
	}
	later := map[string]message.PhyOffset{}
	for pos := f.Start; pos < f.End; {
		v, err := sc.look(pos)
		if err != nil {
			return err
		}
		if v != recordGood && v != recordDamaged {
			break
		}
		if time := sc.view.StoreTimestamp; time <= oldest {
			clear(later) // the clock of another broker was set back
		} else {
			for _, topic := range topics {
				d := r.lay.deleted[topic]
				_, is := later[topic]
				switch {
				case pos >= d.at:
				case time <= d.time:
					delete(later, topic)
				case !is:
					later[topic] = pos
				}
			}
		}
		pos += message.PhyOffset(sc.view.Size)
	}
	for topic, pos := range later {
		r.lowerTo(topic, pos)
	}
	return nil
}

func (r *recovery) lowerTo(topic string, pos message.PhyOffset) {
	d := r.lay.deleted[topic]
	r.logger.Warn("another broker cut the log below the place where a topic was deleted; what it appended counts", "topic", topic, "deleted", int64(d.at), "cut", int64(pos))
	d.at = pos
	r.lay.deleted[topic] = d
	r.dir.Tombstones.Set(topic, d)
	r.lowered = true
	for _, q := range r.queues.ofTopic(topic) {
		q.ReloadTombstone()
	}
}

// dropDeleted deletes what is left of queues whose topic was deleted while the broker was killed in the middle of it, or
// whose removal a power cut took back.
func (r *recovery) dropDeleted() error {
	for topic, mark := range r.lay.deleted {
		for _, q := range r.queues.ofTopic(topic) {
			u, ok := q.lastUnit()
			if ok && u.Phy >= mark.at {
				continue // a later topic of the same name
			}
			if err := q.Purge(); err != nil {
				return err
			}
		}
	}
	// Names in consumequeue_ext may have come back alone.
	for _, d := range r.lay.ext {
		if _, deleted := r.lay.deleted[d.topic]; !deleted {
			continue
		}
		if q := r.queues.Queue(d.topic, d.id); !q.HasFiles() {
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
	marks, changed := maps.Clone(r.lay.deleted), len(r.died) > 0 || r.lowered || r.lay.deletedLost
	for topic, mark := range r.died {
		if mark.at > marks[topic].at {
			marks[topic] = mark.deletion
			r.logger.Warn("a topic was deleted and made again: the log has older records with offsets that its queues gave out anew; those are not shown",
				"topic", topic, "before", int64(mark.at), "records", mark.records)
		}
	}
	for topic, mark := range marks {
		if mark.at > end {
			marks[topic], changed = deletion{at: end, time: mark.time}, true
		}
	}
	if !changed {
		return nil
	}
	if r.lay.deletedLost {
		r.saveDamaged() // forces a full scan if this recovery is interrupted
		if err := r.dir.Tombstones.SetAside(r.lay.deletedDamaged); err != nil {
			return err
		}
	}
	if len(marks) > deletedTopicsMax {
		r.logger.Warn("too many topics were deleted; messages of earlier ones may come back", "topics", len(marks), "most", deletedTopicsMax)
		return nil
	}
	if err := r.dir.Tombstones.Replace(marks); err != nil {
		return err
	}
	r.queues.each(func(q *Queue) bool {
		q.ReloadTombstone()
		return true
	})
	return nil
}
