package store

import (
	"fmt"
	"time"

	"peregrine/internal/message"
)

// dispatchWaitMax is how long ReadMessage waits for a record to reach its queue.
const dispatchWaitMax = 5 * time.Second

// ReadMessage is ReadRecord for an offset that a peer supplied. Bytes inside a message body can
// look like a record, so it returns ErrNoRecord unless the record's queue has a unit that points to
// phy. If that unit is still to come, it calls caughtUp, which blocks until every record before end
// is dispatched. v aliases the result. A record that has left the log is looked up among the
// moved records, and then in the tier.
func (s *Store) ReadMessage(
	phy message.PhyOffset, v *message.View, caughtUp func(end message.PhyOffset, deadline time.Time) error,
) ([]byte, error) {
	// A send with WAIT=false gets its offset before its record is confirmed, and its producer may
	// commit the transaction at once. After a timeout, ReadRecord rejects the offset.
	if phy >= s.Confirmed() && phy < s.Wrote() {
		_ = caughtUp(phy+1, time.Now().Add(dispatchWaitMax))
	}
	record, err := s.ReadRecord(nil, phy, v)
	if err != nil && phy < s.MinPhy() {
		if record, err = s.moved.Message(phy, v); err == nil && s.isHidden(v) {
			return nil, errNotQueued
		} else if err == nil {
			return record, nil
		}
	}
	if tier := s.tier.Load(); err != nil && tier != nil && phy < s.MinPhy() {
		if record, err = (*tier).Message(phy); err != nil {
			return nil, err
		}
		return record, message.ParseView(record, v)
	}
	if err != nil {
		return nil, err
	}
	// Never return a record of the state log. It is no message, and it can contain users and
	// policies.
	if string(v.Topic) == message.StateLogTopic {
		return nil, errNotQueued
	}
	q := s.LookupQueue(v.Topic, v.QueueID)
	if q == nil || q.Gone() {
		return nil, errNotQueued
	}
	offset := v.QueueOffset + v.Count() - 1
	if offset >= q.Max() && offset < q.Next() {
		if err := caughtUp(phy+message.PhyOffset(v.Size), time.Now().Add(dispatchWaitMax)); err != nil {
			return nil, err
		}
	}
	offset, found, err := q.FindUnit(phy, offset)
	if err != nil {
		return nil, err
	}
	if !found || offset < q.First() || v.IsFiller() {
		return nil, errNotQueued
	}
	return record, nil
}

var errNotQueued = fmt.Errorf("%w: no consume queue refers to this commit log offset", ErrNoRecord)
