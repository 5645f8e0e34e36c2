package recovery

import (
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/format"
)

// apacheFilesBack is how many files the recovery of the original walks back to find a beginning (commitLogRecoverMaxNum).
const apacheFilesBack = 10

// apacheScanStarts is where a start of the original (5.5.0) would begin to scan the log as this start found it: it cuts the log at the first
// damage that it meets from there on. Package inspect finds the same for dump --verify, without this code.
type apacheScanStarts struct {
	known        bool
	clean, crash message.PhyOffset // after a clean stop (CommitLog.recoverNormally), after a crash (recoverAbnormally)
}

// outcome says what the original makes of damage that it can notice.
func (o *apacheScanStarts) outcome(phy message.PhyOffset) string {
	switch {
	case phy >= o.clean:
		return "every start of the original cuts the log here"
	case phy >= o.crash:
		return "a start of the original after a crash cuts the log here; after a clean stop it serves the record as it is"
	}
	return "no start of the original looks here; it serves the record as it is"
}

// apacheOutcome says what the original makes of damage, "" where that cannot be found out.
func (r *recovery) apacheOutcome(d *suspect) string {
	if d.apacheIgnores {
		return "the original does not notice it"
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

// apacheStartSegment returns the start of the newest file whose first record is good and fits, at most apacheFilesBack files back.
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
		if (v == format.RecordValid || v == format.RecordCorrupt && r.probe.ApacheIgnores) && fits() {
			return files[i].Start, nil
		}
	}
}
