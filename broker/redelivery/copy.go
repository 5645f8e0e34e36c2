package redelivery

import (
	"slices"
	"strings"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// route is a way in which a group can get a copy.
type route uint8

const (
	byPull route = iota
	byPop
	byLiteTopic
	asDeadLetter // for a retry that can take no other
)

// copying is one message on its way to one group.
type copying struct {
	by     account.ID
	group  *groups.Group
	source string // the topic to which the message was sent
	route  route
	queue  message.QueueID
	v      *message.View
	cause  string // why it is a dead letter, if no consumer has failed it
	// isFresh is set for a redelivery, which has all its attempts again. A moved retry has not.
	isFresh bool
}

// pops reports whether the group has lately popped any topic.
func (s *Service) pops(group string) bool {
	return slices.ContainsFunc(s.o.Offsets.TopicsOf(group), func(topic string) bool { return s.o.Pops.Active(group, topic) })
}

// canPop reports whether a group can have a POP retry topic for a topic.
func (s *Service) canPop(group, topic string) bool {
	t := s.o.Topics.Find(topic)
	return t != nil && !t.IsSystem() && topics.CheckName(wire.PopRetryTopic(group, topic, 1)) == nil
}

// topicOf returns the name of the topic that stores the copy.
func (s *Service) topicOf(c *copying) string {
	switch name := c.group.Name(); {
	case c.route == byPull:
		return wire.RetryPrefix + name
	case c.route == byLiteTopic:
		return message.LiteRedeliveryTopic
	case c.route == asDeadLetter:
		return wire.DLQPrefix + name
	case s.o.Config.Get().EnableRetryTopicV2:
		return wire.PopRetryTopic(name, c.source, 2)
	default:
		return wire.PopRetryTopic(name, c.source, 1)
	}
}

// properties returns those of the copy, or nil if they do not fit into a record.
func (c *copying) properties() []byte {
	var p message.PropertyMap
	for name, value := range message.Properties(c.v.Properties).All {
		if !message.IsStaleProperty(name) {
			p.Set(name, value)
		}
	}
	set := func(name, value string) { p.Set([]byte(name), []byte(value)) }
	set(message.PropertyUniqKey, c.v.ID()) // the application goes on seeing the same id
	set(message.PropertyRetryTopic, c.source)
	if c.isFresh {
		set(message.PropertyRedrivenFrom, c.v.OffsetID())
	}
	if c.cause != "" {
		set(message.PropertyDeadCause, c.cause)
	}
	p.Delete(message.PropertyPopReturns)

	// ORIGIN_GROUP is set only for a POP retry topic or a lite topic. Other groups can read those
	// queues too, and skip the records that name another group. In %RETRY%G the property would do
	// harm: it would make the record pass for a POP retry of a group with a shorter name, since
	// %RETRY%a_b is also the POP retry topic of group a for topic b.
	p.Delete(message.PropertyOriginGroup)
	if c.route == byPop || c.route == byLiteTopic {
		set(message.PropertyOriginGroup, c.group.Name())
	}
	if c.route == byLiteTopic {
		set(message.PropertyRealTopic, c.source) // it names the parent, and decides who may see the record
	}
	text := p.AppendTo(nil)
	if len(text) > message.PropertiesBytesMax-growthBytes {
		return nil
	}
	return text
}

// store appends the copy. With wait, it returns when a send would be acknowledged.
func (s *Service) store(c *copying, properties []byte, wait bool) error {
	m := store.Message{Record: c.v.Record(), Account: c.by, Purpose: account.SentBack}
	m.Topic = []byte(s.topicOf(c))
	m.QueueID = c.queue
	m.Properties = properties
	if c.isFresh {
		m.ReconsumeTimes = 0
	}
	m.Lifetime = c.group.Lifetime()
	if c.route == byLiteTopic {
		return s.o.Produce.Send(&m, wait)
	}
	topic, rejection := s.createTopic(c)
	if rejection != nil {
		return rejection
	}

	// Check again that the group exists. A group is deleted before its retry topics, so createTopic
	// may just have brought back the topic of a deleted group. A new group of the same name would
	// then get the copy.
	if c.group.Lifetime().Ended() {
		return wire.NewError(wire.ResponseSubscriptionGroupNotExist, "group "+c.group.Name()+" has just been deleted")
	}
	m.Lifetime = topic.Lifetime()

	// Give the group an offset in the retry queue if it has none. Without an offset the copy would
	// not count as lag, and a Java client that starts at a timestamp would begin after the copy.
	if c.route == byPull || c.route == byPop {
		s.o.Offsets.CommitIfNone(c.by, c.group, topic, m.QueueID)
	}
	return s.o.Produce.Send(&m, wait)
}

func (s *Service) createTopic(c *copying) (*topics.Topic, *wire.Error) {
	name := s.topicOf(c)
	existing := s.o.Topics.Find(name)
	switch {
	case existing != nil && existing.Config().ReadQueueNums > 0:
		return existing, nil
	case c.route == asDeadLetter:
		return s.o.Topics.CreateDeadLetterTopic(c.by, c.group.Name())
	case c.route == byPop:
		return s.o.Topics.CreatePopRetryTopic(c.by, name, 1)
	}
	return s.o.Topics.CreateRetryTopic(c.by, c.group.Name(), 1, false, false)
}

// belongsTo reports whether a retry or a dead letter is one of the group's own.
func belongsTo(group string, v *message.View) bool {
	if owner, _, isPopped := topics.PopRetryOf(v); isPopped {
		return string(owner) == group
	}
	name := strings.TrimPrefix(string(v.Topic), wire.RetryPrefix)
	return string(v.Topic) == wire.DLQPrefix+group || (name == group && !topics.IsUnnamedPopRetry(v))
}
