package redelivery

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"peregrine/broker/delay"
	"peregrine/broker/fetch"
	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

// For example, the members "old" and "new" of group G pull topic T, and only "new" selects refunds.
//
//  1. A pull of "old" is about to pass over a refund. HandOver copies the refund to %RETRY%G_T,
//     which no pulling member reads.
//  2. Run finds the copy there, and moves it to a queue of %RETRY%G that "new" reads. A client does
//     not filter that topic, so in any other queue the refund would reach the listener of "old".
//  3. If "new" reads no such queue, Run gives %RETRY%G a queue for each member, and the copy waits.
//
// A rebalance can give that queue to "old", and a retry can land in any queue. A pull of %RETRY%G
// therefore hands over too, from step 1.

// HandOver copies the messages of a passage that only other members select. It returns the offset
// up to which the pull may go, once the copies are as safe as a send. The error says why that is
// not the end of the passage.
func (s *Service) HandOver(p fetch.Passage) (end message.QueueOffset, err error) {
	online := s.o.Clients.LookupGroup(p.Group.NameBytes())
	if online == nil {
		return p.From, notCopied(errors.New("the member has left"))
	}
	others := slices.DeleteFunc(online.Filters(p.Queue.Topic()), p.Filter.Equal)
	if len(others) == 0 && p.Member == nil {
		return p.To, nil
	}
	hasCopied := false
	for end = p.From; end < p.To; end++ {
		var v message.View
		var isForOthers bool
		isForOthers, err = readIfForOthers(p, others, end, &v)
		if err == nil && isForOthers {
			err = s.copyForOthers(p, online, &v)
			hasCopied = hasCopied || err == nil
		}
		if err != nil {
			break
		}
	}
	if hasCopied {
		if unsafe := s.o.Produce.Await(s.o.Store.Wrote()); unsafe != nil {
			return p.From, notCopied(unsafe)
		}
	}
	return end, err
}

// readIfForOthers reads the message at an offset, unless its tag shows that no other member wants
// it.
func readIfForOthers(p fetch.Passage, others []*filter.Matcher, offset message.QueueOffset, v *message.View) (bool, error) {
	u, err := p.Queue.UnitAt(offset)
	mayBeWanted := p.Member != nil || slices.ContainsFunc(others, func(f *filter.Matcher) bool { return f.Match(u.Tags) })
	if err == nil && !u.IsInner() && !mayBeWanted {
		return false, nil
	}
	if err == nil {
		err = readAt(p.Queue, offset, v)
	}
	if delay.IsLost(err) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	if _, own := p.FilterOf(v); own == nil || own.Parse() != nil || own.Selects(v) {
		return false, nil
	}
	if p.Member != nil {
		return belongsTo(p.Group.Name(), v), nil // some member has wanted it
	}
	return slices.ContainsFunc(others, func(f *filter.Matcher) bool { return f.Selects(v) }), nil
}

// copyForOthers lets the queue of some groups wait for the end of the deployment first. A copy
// would break the order of an orderly group, and a pull consumer reads no retry topic.
func (s *Service) copyForOthers(p fetch.Passage, online *clients.ConsumerGroup, v *message.View) error {
	group := p.Group.Name()
	topic, _ := p.FilterOf(v)
	readsRetries := s.o.Clients.RetryReaders(group).Pull || s.o.Pops.Active(group, topic)
	isOrderly := s.o.Locks.Held(group, message.SteadyNow())
	switch {
	case !s.o.IsMaster():
		return fetch.ErrNeedsMaster
	case (isOrderly || !readsRetries) && p.Member == nil && online.DividedFor() < queueWaitMax:
		s.o.Logger.Warn("a queue waits for a member that selects its next message", "group", group, "topic", topic, "queue", p.Queue.ID(),
			"hint", "give all members of the group the same filter")
		return wire.NewError(wire.ResponseSystemError, fmt.Sprintf("only another member of group %s selects the message at offset %d; "+
			"this queue waits up to %v for all members to have the same filter", names.Quote(group), v.QueueOffset, queueWaitMax))
	}
	c := &copying{by: p.Account, group: p.Group, source: topic, route: byPop, v: v}
	properties := c.properties()
	if properties == nil || !readsRetries || !s.canPop(group, topic) {
		return notCopied(s.storeUnreachable(c))
	}
	return notCopied(s.store(c, properties, false))
}

func notCopied(err error) error {
	if err == nil {
		return nil
	}
	return wire.NewError(wire.ResponseSystemError, "a message that only another member selects cannot be kept for it: "+err.Error())
}

const causeUnreachable = "the members of the group had different filters, and no member that selects the message could be reached"

// storeUnreachable makes a dead letter of a message that cannot reach a member that selects it.
func (s *Service) storeUnreachable(c *copying) error {
	s.o.Logger.Warn("storing a dead letter", "group", c.group.Name(), "topic", c.source, "id", c.v.ID(), "cause", causeUnreachable,
		"hint", "give all members the same filter, and then see peregrine dlq")
	c.route = asDeadLetter
	c.cause = causeUnreachable
	properties := c.properties()
	if properties == nil {
		properties = c.v.Properties
	}
	return s.store(c, properties, false)
}

// placing chooses the queues of %RETRY%G for the copies of one topic.
type placing struct {
	filters []*filter.Matcher // of all members
	readers map[message.QueueID]*filter.Matcher
	// A copy has waited since it was stored, but not before its queue was found to have copies.
	waited time.Duration
	now    message.Millis
}

var (
	errAwaitsReader = errors.New("no member that selects the message reads a retry queue yet")
	errUnreachable  = errors.New(causeUnreachable)
)

func (s *Service) placingOf(at stranded, waited time.Duration) placing {
	online := s.o.Clients.LookupGroup(at.group.NameBytes())
	if online == nil {
		return placing{}
	}
	return placing{online.Filters(at.popped), online.RetryQueueFilters(at.popped), waited, s.o.Store.Now()}
}

// queueFor returns a queue whose reader selects v.
func (p placing) queueFor(v *message.View) (message.QueueID, error) {
	isSelected := func(f *filter.Matcher) bool { return f.Selects(v) }
	isPassedOver := func(f *filter.Matcher) bool { return !f.Selects(v) }
	if !slices.ContainsFunc(p.filters, isPassedOver) {
		return 0, nil
	}
	queues := slices.DeleteFunc(slices.Sorted(maps.Keys(p.readers)), func(id message.QueueID) bool { return isPassedOver(p.readers[id]) })
	if len(queues) > 0 {
		return queues[int(v.QueueOffset)%len(queues)], nil
	}
	waitMax := memberWaitMax
	if slices.ContainsFunc(p.filters, isSelected) {
		waitMax = readerWaitMax
	}
	if min(p.waited, (p.now-v.StoreTimestamp).Duration()) < waitMax {
		return 0, errAwaitsReader
	}
	return 0, errUnreachable
}

// giveEachMemberARetryQueue takes effect when the clients have refreshed their routes.
func (s *Service) giveEachMemberARetryQueue(at stranded) error {
	group := at.group.Name()
	queues := min(len(s.o.Clients.ConsumerIDs(group)), clients.RetryQueuesMax)
	name := wire.RetryPrefix + group
	if topic := s.o.Topics.Find(name); topic == nil || int(topic.Config().ReadQueueNums) >= queues {
		return nil
	}
	by := s.o.Offsets.OwnerOf(group, at.queue.Topic())
	return s.o.Topics.Ensure(by, []topics.Required{{Name: name, QueueNums: int32(queues), Order: s.o.Topics.IsOrder(name)}}).OrNil()
}
