package recovery

import (
	"peregrine/store/consumequeue"
	"peregrine/store/internal/base"
)

// extendShortExtFiles restores the length of short ext files, with which Apache RocketMQ would not
// start. It does so only if ext files are enabled.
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

// warnLostExt logs the queues that point into missing ext files. The affected messages match every
// tag filter but are otherwise intact.
func (r *recovery) warnLostExt() error {
	if r.lay.ExtWrongSize {
		return nil // the layout check has already warned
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
			r.logger.Warn("consumequeue_ext files are missing; tag filtering is left to consumers", "hint",
				"peregrine dump --repair --yes rebuilds the queue", "topic", q.Topic(), "queue", int32(q.ID()), "units", n, "first", file)
		}
		return err
	}
	if r.mode != cleanShutdown {
		return r.eachQueue(check)
	}
	return r.parallel(len(r.extQueues), func(i int) error { return check(r.extQueues[i]) })
}
