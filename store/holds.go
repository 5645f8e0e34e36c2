package store

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"peregrine/internal/message"
)

// Hold is the part of the log that retention keeps for one consumer group, or for one kind of
// pending messages. Files are deleted in order, so a hold reaches from its oldest owed message to
// the end of the log.
type Hold struct {
	Kind  BacklogKind
	Group string // empty unless Kind is BacklogUnconsumed
	Topic string // of the oldest owed message
	From  message.PhyOffset
	Bytes int64
	// IsExpired says that the oldest owed message is older than fileReservedTime.
	IsExpired bool
	// StopsSendsIn is the time until the disk is full, if the hold goes on growing at its present
	// rate. It is negative if the hold does not grow, or if its messages expire before that.
	StopsSendsIn time.Duration
	// IsLarge says that the hold has taken a quarter of the space that it can take.
	IsLarge bool

	growth float64 // of Bytes, per second
}

// NeedsAttention reports whether the operator should hear of the hold. Every group that is a little
// behind has a hold, and most of those are harmless.
func (h Hold) NeedsAttention() bool { return h.IsExpired || h.IsLarge }

// Holder names the group or the kind of messages.
func (h Hold) Holder() string {
	if h.Group == "" {
		return "the backlog of " + h.Kind.String() + " messages"
	}
	return "group " + h.Group
}

// Remedy says how to end the hold.
func (h Hold) Remedy() string {
	if h.Group == "" {
		return "wait for those messages, or add disk space"
	}
	return `let the group catch up, skip its backlog with "peregrine group seek", remove it with "peregrine group delete", ` +
		"or add disk space"
}

// owed is the result of one look at all backlogs. It does not change once it is published.
type owed struct {
	at time.Time
	// unconsumedFrom is the log offset of the first unconsumed message, and anyFrom the offset of
	// the first owed message of any kind. Neither is beyond the dispatched log.
	unconsumedFrom, anyFrom message.PhyOffset
	holds                   []Hold // oldest first
}

// OldestHold returns the first of Holds, or the zero value.
func (r RetentionStats) OldestHold() Hold {
	if len(r.Holds) > 0 {
		return r.Holds[0]
	}
	return Hold{}
}

// OwedFrom returns the log offset before which the last pass of retention has found no owed
// message. A master tells its slaves; see SetOwedOnMaster.
func (s *Store) OwedFrom() message.PhyOffset { return s.cleaner.owed.Load().anyFrom }

// SetOwedOnMaster passes the master's OwedFrom to a slave. A slave learns of the consumers'
// progress from the log. Once its disk is full it cannot copy the log any more, so without this it
// would keep its files for groups that have long passed them, and never recover.
func (s *Store) SetOwedOnMaster(from message.PhyOffset) { s.cleaner.owedOnMaster.Store(int64(from)) }

// PassedOnMaster returns the offset of SetOwedOnMaster, or 0 on a master.
func (s *Store) PassedOnMaster() message.PhyOffset {
	if !s.log.IsReplica() {
		return 0
	}
	return message.PhyOffset(s.cleaner.owedOnMaster.Load())
}

// surveyOwed finds the oldest owed message of each group and of each kind of pending messages, and
// publishes the result. It reads one unit for each queue with a backlog. The caller holds passMu.
func (c *cleaner) surveyOwed() {
	next := &owed{at: time.Now(), unconsumedFrom: c.dispatched()}
	var backlogs []Backlog
	if c.s.log.OldestDeletable() != nil {
		backlogs = append(c.s.listUnconsumed(), c.s.listBacklogs()...)
	} else {
		next.unconsumedFrom = c.s.MinPhy() // no file can go, so spare the services the question
	}
	next.anyFrom = next.unconsumedFrom
	byHolder := map[Hold]Hold{}
	for _, b := range backlogs {
		from := c.s.firstOnlyInLog(b)
		if b.Kind == BacklogUnconsumed {
			from = max(from, c.s.PassedOnMaster())
			next.unconsumedFrom = min(next.unconsumedFrom, from)
		}
		next.anyFrom = min(next.anyFrom, from)
		// The newest file is never deleted anyway, and messages that can be copied hold nothing.
		if int64(from) >= int64(c.s.Wrote())/c.s.set.SegmentBytes*c.s.set.SegmentBytes || b.CopyForward != nil {
			continue
		}
		holder := Hold{Kind: b.Kind, Group: b.Group}
		if known, ok := byHolder[holder]; !ok || from < known.From {
			byHolder[holder] = Hold{Kind: b.Kind, Group: b.Group, Topic: b.Queue.Topic(), From: from}
		}
	}
	if !c.set().Forced {
		next.holds = slices.SortedFunc(maps.Values(byHolder), func(a, b Hold) int {
			return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Kind, b.Kind))
		})
		next.holds = next.holds[:min(len(next.holds), holdsMax)]
	}
	c.forecast(next, c.owed.Load())
	c.owed.Store(next)
	c.surveyTook = time.Since(next.at)
}

// forecast fills in how large the holds are and when they stop the sends, and gives the log the
// words for a rejected send. last is the result of the previous survey.
func (c *cleaner) forecast(next, last *owed) {
	disk, elapsed := c.disk(), next.at.Sub(last.at)
	for i := range next.holds {
		h := &next.holds[i]
		h.Bytes = int64(c.s.Wrote() - h.From)
		age := time.Duration(c.s.log.Now()-c.s.log.StoreTimeFrom(h.From)) * time.Millisecond
		h.IsExpired = age > c.set().Keep
		h.StopsSendsIn = -1
		if j := slices.IndexFunc(last.holds, func(old Hold) bool { return old.Holder() == h.Holder() }); j >= 0 && elapsed > 0 {
			// Average the rate over about growthWindow, since consumers commit in steps.
			old := last.holds[j]
			rate := float64(h.Bytes-old.Bytes) / elapsed.Seconds()
			h.growth = cmp.Or(old.growth, rate)
			h.growth += (rate - h.growth) * min(elapsed.Seconds()/growthWindow.Seconds(), 1)
		}
		if !c.set().ForcedUnlessOwed || !disk.known {
			continue
		}
		// The files before the hold will be deleted when their space is needed.
		room := max(disk.rejectRoom+int64(h.From-c.s.MinPhy())/c.s.set.SegmentBytes*c.s.set.SegmentBytes, 0)
		h.IsLarge = 3*h.Bytes >= room
		if seconds := float64(room) / max(h.growth, 0); room == 0 {
			h.StopsSendsIn = 0
		} else if seconds < (c.set().Keep - age).Seconds() {
			h.StopsSendsIn = time.Duration(seconds * float64(time.Second))
		}
	}
	c.s.log.SetHolder(c.explainRejection(next.holds))
}

// explainRejection returns what a producer is told about the oldest hold when the disk is full.
func (c *cleaner) explainRejection(holds []Hold) string {
	switch {
	case len(holds) == 0 || !c.set().ForcedUnlessOwed:
		return ""
	case c.set().HidesGroups:
		return `the log has messages that consumers are still owed; an administrator can see why with "peregrine health"`
	}
	return fmt.Sprintf("the log is kept for %s; %s", holds[0].Holder(), holds[0].Remedy())
}
