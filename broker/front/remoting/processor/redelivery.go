package processor

import (
	"errors"
	"fmt"
	"time"

	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// redeliver serves REDELIVER. Its user must be allowed to change the group and to read the message.
func (s *service) redeliver(r *Request, h wire.RedeliverRequestHeader) wire.Reply {
	// Authorize the topic before reading the message, or the errors of the read would tell an
	// unauthorized user what is in the topic. The record is authorized below as well, because it
	// can belong to a group that the name of its topic does not show.
	reading := r.Access.For(acl.Sub | acl.Get)
	if err := reading.AuthorizeNames(nil, h.Topic); err != nil {
		return err.Reply()
	}
	if s.Topics.Retirement() == wire.Retired {
		return topics.ErrRetired.Reply()
	}
	// A message that has just been sent may not be in its queue yet, and would look expired. If the
	// wait fails, the read says that the message is missing.
	const dispatchWaitMax = 5 * time.Second
	if q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(h.QueueID)); q != nil && message.QueueOffset(h.Offset) >= q.Max() {
		_ = s.Engine.WaitDispatched(s.Store.Confirmed(), time.Now().Add(dispatchWaitMax))
	}
	var v message.View
	if err := s.Redelivery.Read(&h, &v); err != nil {
		return r.rejectedOrUnreadable(err)
	}
	if err := reading.Authorize(acl.Record(&v)); err != nil {
		return err.Reply()
	}
	r.Access.Note(fmt.Sprintf("topic=%s queue=%d offset=%d", h.Topic, h.QueueID, h.Offset))

	result, err := s.Redelivery.Redeliver(r.Access.Account(), &h, &v)
	r.Delay = s.Produce.Delay(r.Access.Account())
	if err != nil && r.awaits(err) {
		return r.unreadable(err)
	} else if err != nil {
		return wire.ReplyOf(err)
	}
	return success(result, nil)
}

func (r *Request) rejectedOrUnreadable(err error) wire.Reply {
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return rejection.Reply()
	}
	return r.unreadable(err)
}

// markDeadLetter serves MARK_DEAD_LETTER.
func (s *service) markDeadLetter(r *Request, h wire.MarkDeadLetterRequestHeader) wire.Reply {
	name, letter := wire.DLQPrefix+h.Group, message.QueueOffset(h.Offset)
	topic, q := s.Topics.Find(name), s.Store.LookupQueue([]byte(name), 0)
	redrive := s.Groups.Find(wire.RedriveGroup)
	switch {
	case h.QueueID != 0:
		return failure(wire.ResponseInvalidParameter, "only dead letters in queue 0 can be marked; handle the older letters first")
	case topic == nil || q == nil || letter < 0 || letter >= q.Max():
		return failure(wire.ResponseNoMessage, fmt.Sprintf("group %s has no dead letter at offset %d", names.Quote(h.Group), h.Offset))
	case redrive == nil:
		return failure(wire.ResponseSubscriptionGroupNotExist, wire.RedriveGroup+" does not exist; lock the dead letter queue first")
	}
	// The marks are reported together with the offset of the redrive group, so it needs an offset.
	s.Offsets.CommitIfNone(r.adminAccount(), redrive, topic, 0)
	handled, _ := s.Offsets.Query(redrive.NameBytes(), topic.NameBytes(), 0)
	r.Access.Note(fmt.Sprintf("offset=%d", h.Offset))
	return replyOf(s.Offsets.Mark(r.adminAccount(), topic, letter, max(handled, q.First())))
}

// marksBody returns the body for the response to a query that has found an offset, or nil.
func (s *service) marksBody(h *wire.QueryConsumerOffsetRequestHeader, offset message.QueueOffset) []byte {
	if h.ConsumerGroup != wire.RedriveGroup || h.QueueID != 0 {
		return nil
	}
	marked := s.Offsets.Marked(h.Topic, offset)
	if len(marked) == 0 {
		return nil
	}
	return jsonReply(wire.DeadLetterMarks{Offsets: marked}).Body
}

// skipRetries serves SKIP_RETRIES.
func (s *service) skipRetries(r *Request, h wire.TopicGroupRequestHeader) wire.Reply {
	group := s.Groups.Find(h.Group)
	if group == nil {
		return failure(wire.ResponseSubscriptionGroupNotExist, "Group "+names.Quote(h.Group)+" does not exist")
	}
	rejection := s.skipRetriesOf(r, group, h.Topic)
	return s.replyToChange(r, rejection, "retries skipped by an administrator", "topic", names.Quote(h.Topic), "group", h.Group)
}

// skipBacklogsRetries precedes a reset of a whole topic to its end. An operator skips a backlog
// most often because its messages fail. Apache RocketMQ would go on delivering their retries.
func (s *service) skipBacklogsRetries(r *Request, group *groups.Group, topic string) *wire.Error {
	if rejection := s.skipRetriesOf(r, group, topic); rejection != nil {
		return rejection
	}
	if !s.Redelivery.IsOnlyTopic(group.Name(), topic) {
		// Leave %RETRY%group alone, because it also holds the retries of the group's other topics.
		return nil
	}
	return s.skipRetriesOf(r, group, wire.RetryPrefix+group.Name())
}

// skipRetriesOf does what wire.RequestSkipRetries describes.
func (s *service) skipRetriesOf(r *Request, group *groups.Group, topic string) *wire.Error {
	name := group.Name()
	retryTopics := []string{wire.PopRetryTopic(name, topic, 1), wire.PopRetryTopic(name, topic, 2)}
	if topic == wire.RetryPrefix+name && s.Topics.Find(topic) != nil {
		// Skip the retries that are still scheduled first. Otherwise they could become due after
		// the offsets have moved to the end, and be delivered after all.
		if rejection := s.Redelivery.SkipScheduled(r.adminAccount(), group); rejection != nil {
			return rejection
		}
		retryTopics = []string{topic}
	}
	for _, retryTopic := range retryTopics {
		if t := s.Topics.Find(retryTopic); t != nil {
			if rejection := s.skipToEnd(r, group, t); rejection != nil {
				return rejection
			}
		}
	}
	return nil
}

func (s *service) skipToEnd(r *Request, group *groups.Group, topic *topics.Topic) *wire.Error {
	ends := map[message.QueueID]message.QueueOffset{}
	for _, q := range s.Store.QueuesOf(topic.Name()) {
		// Reset only the queues that have a backlog. A reset stays pending until its queue is read,
		// and an idle retry queue may never be read.
		if committed, _ := s.Offsets.Query(group.NameBytes(), topic.NameBytes(), q.ID()); committed < q.Max() {
			ends[q.ID()] = q.Max()
		}
	}
	if len(ends) == 0 {
		return nil
	}
	return s.moveGroup(r, group, topic, ends)
}
