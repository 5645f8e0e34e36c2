package store

// mendExt gives short ext files their length, without which the original does not start. Only where this program writes such files.
func (r *recovery) mendExt() error {
	set := r.set
	for _, d := range r.lay.ext {
		for _, f := range d.files {
			if set.extWrite && f.size < set.extFileBytes {
				if err := setLength(r.fsys, f.path, set.extFileBytes); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// warnLostExt says which queues name ext units in files that are gone. Their messages go to everybody; nothing else is wrong with them.
func (r *recovery) warnLostExt() error {
	if r.lay.extForeign {
		return nil // said already
	}
	there := map[string]bool{}
	for _, d := range r.lay.ext {
		for _, f := range d.files {
			there[f.path] = f.size > 0
		}
	}
	look := func(q *Queue) error {
		u, ok := q.lastUnit()
		if !ok || !u.Tags.IsExtAddress() {
			return nil
		}
		n, file, err := q.lostExtUnits(u, there)
		if n > 0 {
			r.logger.Warn("files in consumequeue_ext are gone: the broker does not filter by tags what a queue has in them, consumers do; "+
				"peregrine dump --repair --yes makes the queue again", "topic", q.Topic(), "queue", int32(q.ID()), "entries", n, "first", file)
		}
		return err
	}
	if r.trust != trustAll {
		return r.eachQueue(look)
	}
	return r.parallel(len(r.extQueues), func(i int) error { return look(r.extQueues[i]) })
}
