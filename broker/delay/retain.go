package delay

import (
	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

// backlogs lists the undelivered messages, also those of levels beyond the table.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	for _, q := range s.opts.Store.QueuesOf(message.ScheduleTopic) {
		next := message.QueueOffset(s.level(int(q.ID()) + 1).published.Load())
		if !yield(store.Backlog{Kind: store.BacklogDelayed, Queue: q, From: next}) {
			return
		}
	}
}

// A tier keeps delivered messages for longer than the log keeps their copies. If delayOffset.json
// were lost, they would all be delivered again. So with a tier, each log file has a record of the
// offsets.

// RecordIn makes a master with a tier append those records.
func (s *Service) RecordIn(log *statelog.Log) {
	st := s.opts.Store
	recorded := message.PhyOffset(-1) // the number of the last file that has one
	collect := func(write func([]statelog.Entry) error) error {
		file := st.Wrote() / message.PhyOffset(st.SegmentBytes())
		isNeeded := st.HasTier() && file != recorded && len(s.usedLevels()) > 0
		if !isNeeded || !s.follower.Leads() {
			return nil
		}
		if err := write([]statelog.Entry{{Table: statelog.Delays, Value: s.Body()}}); err != nil {
			return err
		}
		recorded = file
		return nil
	}
	log.Register(statelog.Delays, statelog.Table{Apply: statelog.Ignore, Collect: collect})
}

// RestoreFrom continues from the oldest of those records, if the file is lost. Dispatch must have
// caught up.
func (s *Service) RestoreFrom(log *statelog.Log) error {
	if !s.opts.Store.HasTier() || s.source == sysio.SourceMain {
		return nil
	}
	body, err := log.FirstValue(statelog.Delays)
	if err != nil || body == nil {
		return err
	}
	return s.Mirror(body, statelog.Nothing)
}
