package pop

import (
	"strings"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/wire"
)

// start returns where a group begins to pop a queue (PopMessageProcessor.getInitOffset).
func (s *Service) start(group []byte, topic *topics.Topic, id message.QueueID, fromMin bool) message.QueueOffset {
	source := s.o.Store.LookupQueue(topic.NameBytes(), id)
	if source == nil {
		return 0 // it has never had a message, so all that come are new
	}

	if offset, ok := s.o.Offsets.Query(group, topic.NameBytes(), id); ok {
		return min(offset, source.Max())
	}
	if fromMin || s.o.Offsets.StartsAtFirst(group, topic.NameBytes(), id) {
		return source.First()
	}

	// As in Apache RocketMQ, a group that starts at the end still gets all of a young queue, and
	// the last message of any other.
	if s.config.Load().InitPopOffsetByCheckMsgInMem && s.startsInMemory(source) {
		return 0
	}
	return max(source.Max()-1, source.First())
}

// Begin gives a gRPC group its first offsets in those of some topics in which it has none. Its
// clients cannot choose a start, and would skip what was sent between the group's creation and
// their first receive. So a group that has never consumed starts no later than its creation. An
// older group starts an added topic at the present, since the topic may have years of history.
func (s *Service) Begin(by account.ID, group *groups.Group, subscriptions ...wire.SubscriptionData) error {
	since := group.Origin().Created
	if since == 0 || len(s.o.Offsets.TopicsOf(group.Name())) > 0 {
		since = s.o.Store.Now()
	}

	// Find all offsets before the first is stored. With an offset the group is no longer new, and
	// would read its other queues from their first message.
	starts := map[*topics.Topic][]message.QueueOffset{}
	for _, subscription := range subscriptions {
		topic := s.o.Topics.Find(subscription.Topic)
		if topic == nil || group.LiteParent() != "" || !s.o.Offsets.IsNew(group.NameBytes(), topic.NameBytes()) || starts[topic] != nil {
			continue
		}
		for id := range message.QueueID(min(topic.Config().ReadQueueNums, topics.QueueNumsMax)) {
			offset := s.start(group.NameBytes(), topic, id, strings.HasPrefix(topic.Name(), wire.RetryPrefix))
			if source := s.o.Store.LookupQueue(topic.NameBytes(), id); source != nil && offset > source.First() {
				first, err := source.FindTime(since, false)
				if err != nil {
					return err
				}
				offset = min(offset, first)
			}
			starts[topic] = append(starts[topic], offset)
		}
	}
	for topic, offsets := range starts {
		for id, offset := range offsets {
			s.o.Offsets.Begin(by, group, topic, message.QueueID(id), offset)
		}
	}
	return nil
}
