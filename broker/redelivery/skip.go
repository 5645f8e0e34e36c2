package redelivery

import (
	"maps"
	"slices"
	"strings"
	"time"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// A message that a push consumer has sent back waits in the schedule topic, for up to hours, and
// cannot be taken out. So a skip is recorded as offsets in the schedule topic, under the name of
// the retry topic in place of a group, and the delivery asks IsSkipped. They are replicated and
// saved like any offsets. No report shows them, since no such group exists.

var scheduleTopic = []byte(message.ScheduleTopic)

// SkipScheduled keeps the retries that wait for %RETRY%group from being delivered, and returns when
// that is durable.
func (s *Service) SkipScheduled(by account.ID, group *groups.Group) *wire.Error {
	ends := s.o.Delays.PendingEnds()
	if len(ends) == 0 {
		return nil
	}
	return s.o.Offsets.Assign(by, wire.RetryPrefix+group.Name(), message.ScheduleTopic, ends, group)
}

// IsSkipped is delay.Options.IsSkipped.
func (s *Service) IsSkipped(topic []byte, level message.QueueID, offset message.QueueOffset) bool {
	if !topics.HoldsCopies(topic) {
		return false
	}
	end, _ := s.o.Offsets.Query(topic, scheduleTopic, level)
	return offset < end
}

// CountScheduled counts the retries that wait for %RETRY%group.
func (s *Service) CountScheduled(group string) (n wire.ScheduledRetries) {
	if topic := wire.RetryPrefix + group; s.o.Topics.Find(topic) != nil {
		n.Count, n.More = s.o.Delays.CountFor(topic, time.Now().Add(countTime))
	}
	return n
}

// IsOnlyTopic reports whether a group consumes nothing but one topic, so that all in %RETRY%group
// is from there. A member can send a message back before its first commit in that topic.
func (s *Service) IsOnlyTopic(group, topic string) bool {
	consumed := s.o.Offsets.TopicsOf(group)
	if online := s.o.Clients.LookupGroup([]byte(group)); online != nil {
		consumed = slices.AppendSeq(consumed, maps.Keys(online.Subscriptions()))
	}
	isOther := func(name string) bool { return name != topic && !strings.HasPrefix(name, wire.RetryPrefix) }
	return slices.Contains(consumed, topic) && !slices.ContainsFunc(consumed, isOther)
}
