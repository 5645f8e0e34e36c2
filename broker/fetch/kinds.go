package fetch

import (
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/store"
)

// This file holds all that the optional store kinds add to a pull, in one function for each.

// hiddenMessages handles a unit that does not lead to a record by itself. Of a batch record
// (queue.type=BatchCQ), all messages but the last have such a unit; the cursor then moves to the
// unit of the record. Any other one stands for a corrupt record.
//
// It returns how many messages the cursor's unit now has, which is 0 for one to skip. If more is
// false, the cursor has failed.
//
// hot: 0 allocs.
func (s *Service) hiddenMessages(r *Request, c *store.Cursor) (messages int, more bool) {
	if c.Unit().IsInner() {
		if r.selectsEach() {
			return 1, true // the filter applies to each message, so Views.Message takes the record apart
		}
		messages = c.Collapse()
		if messages == 0 {
			return 0, false
		}
	}
	if c.Unit().Hidden() {
		s.skipped.Add(1)
		return 0, true
	}
	return messages, true
}

// scanCompacted is the rest of scan for a queue with cleanup.policy=COMPACTION.
func (s *Service) scanCompacted(r *Request, mode store.ReadMode, res *Result) error {
	// Compaction leaves gaps, and the offsets before the first message are a gap like any other.
	if res.outOfRange(r, 0) {
		return nil
	}
	// A new slave is still fetching the older messages. What it lacks would look like a gap, and
	// the consumer would skip it. Scan turns this status into a referral to the master.
	if r.queue.Compacted().Incomplete() && s.slave.Load() {
		res.Status = StatusOffsetTooSmall
		res.Next = r.Offset
		return nil
	}
	// Pass 0 as the start of the memory window, so that no record counts as old. The units hold
	// positions in the compacted queue's own files, which say nothing about a record's age.
	return s.read(r, mode, 0, res)
}

// respondsAheadOfFetch reports whether a scan has made progress before it reached a message that
// is still being fetched, from the tier or the disk. It then responds at once, and the next pull
// waits for that message.
func respondsAheadOfFetch(r *Request, mode store.ReadMode, res *Result, err error) bool {
	return mode == store.Blocking && res.Next > r.Offset && store.Pending(err) != nil
}

// footprint is what a pull may leave or keep in the broker's memory. Its zero value is that of an
// ordinary topic and group.
type footprint struct {
	noQueue    bool // it may not create its queue in the store
	noPosition bool // its position is not recorded
	heldBytes  int  // what only the Request keeps alive
}

// lightBytes estimates the topic, group and queue that exist only while a light queue is read.
const lightBytes = 3 << 10

// footprintOf accounts for light message queues and their groups. There can be millions of them, so
// they get no entry in any table that would outlive the pull.
//
// hot: 0 allocs.
func footprintOf(topic *topics.Topic, group *groups.Group) footprint {
	if !topic.IsLight() && !group.IsLight() {
		return footprint{}
	}
	return footprint{noQueue: topic.IsLight(), noPosition: true, heldBytes: lightBytes}
}
