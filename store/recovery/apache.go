package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// apacheFilesBack is how far back Apache RocketMQ searches for a file to recover from
// (commitLogRecoverMaxNum).
const apacheFilesBack = 10

// apacheScanStarts holds the offsets from which Apache RocketMQ 5.5.0 would scan this log. Apache
// truncates at the first corruption it finds, so operators need to know this before switching back.
// Package inspect computes the same independently.
type apacheScanStarts struct {
	known        bool
	clean, crash message.PhyOffset // after a clean stop (CommitLog.recoverNormally), after a crash (recoverAbnormally)
}

// outcome describes how Apache would handle detectable corruption at phy.
func (o *apacheScanStarts) outcome(phy message.PhyOffset) string {
	switch {
	case phy >= o.clean:
		return "Apache RocketMQ truncates the log here on any start"
	case phy >= o.crash:
		return "Apache RocketMQ truncates the log here after a crash; after a clean shutdown it serves the record as is"
	}
	return "Apache RocketMQ does not scan this far back and serves the record as is"
}

// apacheOutcome describes how Apache would handle d, or returns "" if that cannot be determined.
func (r *recovery) apacheOutcome(d *suspect) string {
	if d.apacheIgnores {
		return "Apache RocketMQ does not detect this"
	}
	if !r.apache.known {
		if err := r.findApacheScanStarts(); err != nil {
			return ""
		}
	}
	return r.apache.outcome(d.Phy)
}

func (r *recovery) findApacheScanStarts() error {
	queuesEnd := message.PhyOffset(-1)
	r.queues.Each(func(q *consumequeue.Queue) bool {
		if u, ok := q.LastUnit(); ok {
			queuesEnd = max(queuesEnd, u.Phy+message.PhyOffset(u.Size))
		}
		return true
	})
	cp, view := &r.lay.Checkpoint, &r.probe.View
	var err error
	r.apache.clean, err = r.apacheStartSegment(func() bool { return view.PhyOffset <= queuesEnd })
	if err != nil {
		return err
	}
	r.apache.crash, err = r.apacheStartSegment(func() bool {
		if cp.LogicsPhysicalOffset > 0 {
			return view.PhyOffset <= cp.LogicsPhysicalOffset
		}
		return view.StoreTimestamp <= cp.LogicsMsgTimestamp
	})
	r.apache.known = err == nil
	return err
}

// apacheStartSegment returns the start of the newest file whose first record Apache accepts and
// fits approves, at most apacheFilesBack files back.
func (r *recovery) apacheStartSegment(fits func() bool) (message.PhyOffset, error) {
	files := r.segments
	for i := len(files) - 1; ; i-- {
		if i == 0 || i == len(files)-apacheFilesBack {
			return files[i].Start, nil
		}
		v, err := r.probe.Read(files[i].Start)
		if err != nil {
			return 0, err
		}
		isValidForApache := v == format.RecordValid || (v == format.RecordCorrupt && r.probe.ApacheIgnores)
		if isValidForApache && fits() {
			return files[i].Start, nil
		}
	}
}
