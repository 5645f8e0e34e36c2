package recovery

import (
	"peregrine/store/consumequeue"
	"peregrine/store/internal/base"
)

// extendShortExtFiles gives short ext files their length, without which the original does not start. Only where this program writes such files.
func (r *recovery) extendShortExtFiles() error {
	set := r.set
	for _, d := range r.lay.Ext {
		for _, f := range d.Files {
			if set.ExtWrite && f.Size < set.ExtFileBytes {
				if err := base.SetLength(r.fsys, f.Path, set.ExtFileBytes); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// warnLostExt says which queues name ext units in files that are gone. Their messages go to everybody; nothing else is wrong with them.
func (r *recovery) warnLostExt() error {
	if r.lay.ExtWrongSize {
		return nil // said already
	}
	there := map[string]bool{}
	for _, d := range r.lay.Ext {
		for _, f := range d.Files {
			there[f.Path] = f.Size > 0
		}
	}
	check := func(q *consumequeue.Queue) error {
		u, ok := q.LastUnit()
		if !ok || !u.Tags.IsExtAddress() {
			return nil
		}
		n, file, err := q.LostExtUnits(u, there)
		if n > 0 {
			r.logger.Warn("files in consumequeue_ext are gone: the broker does not filter by tags what a queue has in them, consumers do; "+
				"peregrine dump --repair --yes makes the queue again", "topic", q.Topic(), "queue", int32(q.ID()), "entries", n, "first", file)
		}
		return err
	}
	if r.mode != cleanShutdown {
		return r.eachQueue(check)
	}
	return r.parallel(len(r.extQueues), func(i int) error { return check(r.extQueues[i]) })
}
