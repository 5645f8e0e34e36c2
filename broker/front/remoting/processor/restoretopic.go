package processor

import (
	"errors"
	"fmt"
	"time"

	"peregrine/broker/produce"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

const (
	// restoredOffsetMax keeps the position of a unit in its queue's files from overflowing.
	restoredOffsetMax = 1 << 50
	// restoreDispatchWait is how long a request waits for its messages to reach their queues.
	restoreDispatchWait = 3 * time.Second
)

func refuseRestore(format string, args ...any) *wire.Error {
	return wire.NewError(wire.ResponseIllegalOperation, fmt.Sprintf(format, args...))
}

// restoreTopic serves RESTORE_TOPIC. The progress is stored after the records, in the same log. So
// a crash in between loses nothing. The repeated request then passes over the messages, because
// their queue offsets are taken, but stores its timers and retries a second time.
func (s *service) restoreTopic(r *Request, h wire.RestoreTopicRequestHeader) wire.Reply {
	// The user sends in place of the producers, and so needs their permission too.
	if rejection := r.Access.For(acl.Pub).Authorize(acl.Topic([]byte(h.Topic))); rejection != nil {
		return rejection.Reply()
	}
	// The request of a command that was killed may still run when the next command asks.
	s.restoring.Lock()
	defer s.restoring.Unlock()
	topic := s.Topics.Find(h.Topic)
	progress, rejection := s.checkRestore(r, &h, topic)
	switch {
	case rejection != nil:
		return rejection.Reply()
	case h.DryRun || progress.IsOpen:
		progress.DeletedAt = int64(s.Store.TopicDeletionTime(h.Topic))
		return success(progress, nil)
	case topic == nil || !topic.IsClosed():
		return refuseRestore("topic %s must exist with the permission none while it is restored", h.Topic).Reply()
	case h.Position < 0 || h.Position > progress.Position:
		return refuseRestore("the broker has only %d records of topic %s; run the command again", progress.Position, h.Topic).Reply()
	}

	records, rejection := parseRestored(r.Cmd.Body, &h)
	if rejection != nil {
		return rejection.Reply()
	}
	records = records[min(progress.Position-h.Position, int64(len(records))):]
	var err error
	if h.Group == "" {
		err = s.appendRestored(r.adminAccount(), topic, records)
	} else {
		progress.Refused, err = s.redeliverRestored(r.adminAccount(), h.Group, records)
	}
	if err != nil {
		return wire.ReplyOf(err)
	}
	progress.Position += int64(len(records))
	saved := offsets.Restore{Moment: h.Moment, Total: h.Total, Position: progress.Position}
	if rejection := s.Offsets.SetRestore(r.adminAccount(), topic, saved); rejection != nil {
		return rejection.Reply()
	}
	// The groups are moved next, which works only within what their queues show.
	if err := s.Engine.WaitDispatched(s.Store.Wrote(), time.Now().Add(restoreDispatchWait)); err != nil {
		return failure(wire.ResponseSystemBusy, "the restored messages are not in their queues yet: "+err.Error())
	}
	return success(progress, nil)
}

// checkRestore returns how far the restore of h has got, or why it cannot go on. topic may be nil.
func (s *service) checkRestore(
	r *Request, h *wire.RestoreTopicRequestHeader, topic *topics.Topic,
) (progress wire.RestoreTopicResponseHeader, _ *wire.Error) {
	saved, hasBegun := s.Offsets.RestoreOf(h.Topic)
	isSame := hasBegun && topic != nil && saved.Moment == h.Moment && saved.Total == h.Total
	switch {
	case s.Topics.IsSystem(h.Topic) || topics.SendForbidden(h.Topic):
		return progress, refuseRestore("topic %s belongs to the broker", h.Topic)
	case s.Topics.Retirement() == wire.Retired:
		return progress, topics.ErrRetired
	case isSame && topic.IsClosed():
		progress.Position = saved.Position
	case isSame && saved.Position == saved.Total:
		return wire.RestoreTopicResponseHeader{Position: saved.Position, IsOpen: true}, nil
	case hasBegun && saved.Position < saved.Total:
		return progress, refuseRestore("topic %s has a part of an earlier restore, which was to another moment, or after which the topic "+
			"was opened; delete the topic first", h.Topic)
	case topic != nil && s.hasMessages(r, topic):
		return progress, refuseRestore("topic %s already has messages, perhaps because a producer has created it again; "+
			"export them and delete the topic first, as in docs/runbooks/deleted-topic.md", h.Topic)
	}

	// Beyond the spare bytes, retention would delete the messages of other topics to make room.
	room, total := s.Store.Room()
	if h.DryRun && total == 0 {
		room = s.Store.SpareBytes()
	}
	needed := int64(float64(h.Bytes) * (1 - float64(progress.Position)/float64(max(h.Total, 1))))
	if h.DryRun && room != 0 && room < needed {
		return progress, refuseRestore("the disk is too full: topic %s needs %d bytes, and there is room for %d; "+
			"free some space first, as in docs/runbooks/full-disk.md", h.Topic, needed, max(room, 0))
	}
	return progress, nil
}

// hasMessages also counts the messages that have expired, since they have used their offsets.
func (s *service) hasMessages(r *Request, topic *topics.Topic) bool {
	for _, q := range s.Store.QueuesOf(topic.Name()) {
		if q.Next() > 0 {
			return true
		}
	}
	pending, _ := s.countUnlisted(r, topic.Name(), 0)
	return pending["timer message"]+pending["delayed message"]+pending["half message"] > 0
}

// parseRestored returns the records of a request, if all of them are for its topic.
func parseRestored(body []byte, h *wire.RestoreTopicRequestHeader) (records []message.View, _ *wire.Error) {
	for len(body) > 0 {
		var v message.View
		if err := message.ParseView(body, &v); err != nil || !v.CheckCRC() {
			return nil, refuseRestore("record %d is corrupt", h.Position+int64(len(records)))
		}
		destination := v.Topic
		if h.Group != "" {
			destination = topics.SourceOf(&v)
		} else if name := string(v.Topic); v.QueueID == 0 && (name == message.TimerTopic || name == topics.HalfTopic) {
			destination, _ = message.GetProperty(v.Properties, message.PropertyRealTopic)
		}
		transaction := v.SysFlag & message.SysFlagTransactionMask
		takesOneOffset := !v.IsBatch() && (transaction == 0 || transaction == message.SysFlagTransactionCommit)
		hasPlace := 0 <= v.QueueID && v.QueueID < topics.QueueNumsMax && 0 <= v.QueueOffset && v.QueueOffset < restoredOffsetMax
		if string(destination) != h.Topic || !takesOneOffset || !hasPlace {
			return nil, refuseRestore("record %d is no message of topic %s", h.Position+int64(len(records)), h.Topic)
		}
		records, body = append(records, v), body[v.Size:]
	}
	return records, nil
}

// appendRestored stores the records all together or not at all. Only this function appends to the
// queues of a closed topic until its timers are back, so each message gets its offset.
func (s *service) appendRestored(by account.ID, topic *topics.Topic, records []message.View) error {
	var batch []store.Message
	next := map[message.QueueID]message.QueueOffset{}
	for i := range records {
		v := &records[i]
		if string(v.Topic) == topic.Name() {
			q := topic.Queue(v.QueueID)
			if _, isKnown := next[v.QueueID]; !isKnown {
				// A queue does not begin at 0 if retention had deleted its first messages.
				if q.Next() == 0 {
					q.RaiseNext(v.QueueOffset)
				}
				next[v.QueueID] = q.Next()
			}
			if v.QueueOffset < next[v.QueueID] {
				continue
			} else if v.QueueOffset > next[v.QueueID] {
				return refuseRestore("queue %d of topic %s ends at %d and not at %d; delete the topic, and run the command again",
					v.QueueID, topic.Name(), next[v.QueueID], v.QueueOffset)
			}
			next[v.QueueID]++
		}
		m := store.Message{Record: v.Record(), Lifetime: topic.Lifetime(), Account: by, Purpose: account.Sent, Joined: len(batch) > 0}
		// The light message queues have outlived the topic, and would get the message twice.
		if message.MentionsLightQueues(m.Properties) {
			m.Properties = message.AppendPropertiesWithout(nil, m.Properties, message.PropertyInnerMultiDispatch)
		}
		batch = append(batch, m)
	}
	if len(batch) == 0 {
		return nil
	}
	if _, err := s.Produce.Append(batch); err != nil {
		return err
	} else if batch[0].Err != nil {
		return produce.StoreError(batch[0].Err)
	}
	return nil
}

// redeliverRestored counts the messages that the group can never get, and goes on after them.
func (s *service) redeliverRestored(by account.ID, group string, records []message.View) (refused int64, _ error) {
	for i := range records {
		_, err := s.Redelivery.Redeliver(by, &wire.RedeliverRequestHeader{Group: group}, &records[i])
		rejection, isRejection := errors.AsType[*wire.Error](err)
		if isRejection && (rejection.Code == wire.ResponseInvalidParameter || rejection.Code == wire.ResponseSubscriptionGroupNotExist) {
			refused++
		} else if err != nil {
			return refused, err
		}
	}
	return refused, nil
}
