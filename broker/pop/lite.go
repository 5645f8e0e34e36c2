package pop

import (
	"cmp"
	"errors"
	"iter"
	"slices"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Lite decides what the consumers of lite topics get; see package lite. A subscription for each
// lite topic would take too much memory. This package still checks, holds and wakes their pops,
// reads the records, and stores dead letters. No event loop calls the methods.
type Lite interface {
	// Search adds messages to a pop's result through t. It returns the list in which the pop is to
	// wait if the result stays empty.
	Search(r *Request, t *Taker) (*Waiters, *wire.Error)
	Ack(group, parent string, h Handle) *wire.Error
	ChangeInvisible(group, parent string, h Handle, d time.Duration, suspend bool) (Handle, *wire.Error)
	// Locate returns the queue of a valid handle, its earlier deliveries and who has received it.
	Locate(group, parent string, h Handle) (source *store.Queue, history History, by account.ID, err *wire.Error)
	Confirm(group, parent string, h Handle)
	GiveBack(group, parent string, h Handle, why Cause)
	Release(owner clients.ConnID, why Cause, match func(parent string) bool)
	Doubt(owner clients.ConnID, since message.Millis)
	WakeAll()
}

// ServeLite must precede the first request for a lite topic.
func (s *Service) ServeLite(l Lite) { s.lite = l }

// LiteClient names a consumer of lite topics, within its user and group.
type LiteClient struct {
	ID string
	// Session is the client's session, whose end also ends this consumer. It is 0 for a client
	// behind a proxy of Apache RocketMQ.
	Session clients.ConnID
}

// IsLite reports whether r reads the lite topics of its Topic.
func (r *Request) IsLite() bool { return r.Lite.ID != "" }

func (h Handle) isLite() bool { return h.LiteTopic != "" }

// Waiters holds pops that wait for the same lite topics. The zero value is empty and not ready. It
// is safe for concurrent use.
type Waiters struct{ list waitList }

// SetReady says whether a search may find something. While it may, the pops are woken in turn.
func (w *Waiters) SetReady(ready bool) {
	if ready {
		w.list.mark(0, 0)
	} else {
		w.list.take(0, 0, 0)
	}
}

// WakeAll wakes the pops that wait now.
func (w *Waiters) WakeAll() { w.list.wakeAll() }

// Close wakes the pops that wait now, and from then on wakes each pop as soon as it tries to wait.
func (w *Waiters) Close() { w.list.close() }

// searchLite checks a pop of lite topics and searches once, as Service.attempt does for other
// topics. Package lite chooses the messages.
func (s *Service) searchLite(poll *Poll) *wire.Error {
	if !s.isMaster() {
		return errNotMaster
	}
	group, topic, err := s.check(poll.Account, poll.Group, poll.Topic, AnyQueue, false, false)
	p := &poll.search
	switch {
	case err != nil || s.ended(poll):
		return err
	case poll.Filter != nil && !poll.Filter.All():
		return wire.NewError(wire.ResponseSubscriptionParseFailed, "lite topics cannot be filtered; subscribe with *")
	case p.mode == store.NonBlocking:
		// The units of lite topics are in a database, and reading them may block an event loop.
		return ErrWouldBlock
	}
	p.sub = s.unregistered(poll.Account, group, topic)
	p.beginRun()
	waiters, err := s.lite.Search(p.r, (*Taker)(p))
	if waiters != nil {
		p.waits = &waiters.list
	}
	err = p.finish(cmp.Or(err, p.unread.err))
	// Drop the temporary subscription. A held pop would keep it in memory without being charged for
	// it.
	p.sub = nil
	return err
}

// unregistered returns a temporary subscription that is in no registry and has no deliveries. Lite
// topics use it to share the code for reading, statistics and dead letters.
func (s *Service) unregistered(by account.ID, group *groups.Group, topic *topics.Topic) *subscription {
	sub := s.newSubscription(subKey{group.Name(), topic.Name()})
	sub.groupRef = group
	sub.topicRef = topic
	sub.chargedTo.Store(by)
	return sub
}

// Taker lets package lite add messages to the result of one pop.
type Taker search

// Done reports whether the search must end.
func (t *Taker) Done() bool { return (*search)(t).done() || t.unread.err != nil }

// AwaitsRoom reports whether the search will be repeated for the message at which Take has stopped.
func (t *Taker) AwaitsRoom() bool { return (*search)(t).awaitsRoom() }

// Arrival orders the pops that have the same Request.AttemptID.
func (t *Taker) Arrival() Mark { return t.arrival }

// Found ends a notification (Request.Probe) with the answer that there is a message.
func (t *Taker) Found() { t.found = true }

// History describes the earlier deliveries of a message.
type History struct {
	Count int32 // those that count as attempts
	Acked bool  // it is repeated only to follow an earlier message
	// CopyEnd is the offset after the message's copy in CopyQueue, or 0 if it has none; see
	// copies.go.
	CopyEnd message.QueueOffset
}

// deliveryAt returns a delivery through which the message or its copy can be read.
func (h History) deliveryAt(source *store.Queue, offset message.QueueOffset) *delivery {
	return &delivery{queue: &queue{source: source}, offset: offset, copyEnd: h.CopyEnd}
}

// Take reads source from an offset on, until Done. The caller completes the handles of list, which
// is valid until the next call. The messages before first need no delivery: they are gone, or have
// used their attempts. lost counts those that are gone although source still has their units.
func (t *Taker) Take(
	source *store.Queue, from message.QueueOffset, historyOf func(message.QueueOffset) History,
) (list []Message, first message.QueueOffset, lost uint64) {
	p := (*search)(t)
	before := len(p.res.Messages)
	first = from
	for offset, u := range t.units(source, from, historyOf) {
		p.work--
		got := t.takeOne(source, offset, u, historyOf(offset), len(p.res.Messages) == before)
		if got == left {
			break
		}
		if len(p.res.Messages) > before {
			continue
		}
		first = offset + 1
		if got == missing && !u.Hidden() {
			lost++
		}
	}
	if len(p.res.Messages) == before {
		first = source.AfterLastGap(first)
	}
	return p.res.Messages[before:], first, lost
}

// units yields the queue units from which Take reads, until Done. If the first message has been
// copied out of an expired log file, it yields only the units of such copies, since source may by
// now begin much later.
func (t *Taker) units(
	source *store.Queue, from message.QueueOffset, historyOf func(message.QueueOffset) History,
) iter.Seq2[message.QueueOffset, store.Unit] {
	p := (*search)(t)
	return func(yield func(message.QueueOffset, store.Unit) bool) {
		for offset := from; historyOf(offset).CopyEnd > 0 && !t.Done(); offset++ {
			u, err := p.sub.unit(nil, historyOf(offset).deliveryAt(source, offset))
			if isMissing(err) {
				// The copy is gone. A filler unit is hidden, so takeOne treats the message as
				// missing.
				u = store.Unit{Tags: message.TagsCodeFiller}
			} else if err != nil {
				p.leave(err)
				return
			}
			if !yield(offset, u) {
				return
			}
		}
		if historyOf(from).CopyEnd > 0 {
			return
		}

		c := source.Cursor(from, source.Max(), p.w.units[:], store.Blocking)
		c.Expect(p.r.Count - len(p.res.Messages))
		for !t.Done() && c.Next() {
			if !yield(c.Offset(), *c.Unit()) {
				break
			}
		}
		if err := c.Err(); err != nil && !errors.Is(err, store.ErrOutOfRange) {
			p.leave(err)
		}
	}
}

func (t *Taker) takeOne(source *store.Queue, offset message.QueueOffset, u store.Unit, history History, isFirst bool) outcome {
	p := (*search)(t)
	// A message counts as missing if its parent topic was deleted after the message was stored. A
	// rebuild of the light queues can bring back the units of such messages, which do not belong to
	// a new parent of the same name.
	if u.Hidden() || p.sub.s.o.Store.TopicDeletedAfter(p.r.Topic, u.Phy) {
		return missing
	}
	var earlier *delivery
	if history.CopyEnd > 0 {
		earlier = history.deliveryAt(source, offset)
	}
	m, got := p.read(source, offset, u, earlier)
	if got == taken {
		got = p.load(m)
	}
	if got != taken {
		return got
	}
	if isForOtherGroup(&m.View, p.r.Group) {
		p.res.dropLast()
		return skipped
	}
	m.Handle = Handle{Ordered: true, Offset: offset}
	m.ReconsumeTimes = addCounts(m.View.ReconsumeTimes, history.Count)
	if p.r.AttemptsMax == 0 || m.ReconsumeTimes < p.r.AttemptsMax {
		return taken
	}
	defer p.res.dropLast()
	if !isFirst {
		// The message has used its attempts, but an earlier message of this result is still to be
		// acknowledged, so the group's offset cannot move past either. Leave the message for a
		// later pop. If it became a dead letter now, it would be read again and become a dead
		// letter twice.
		return left
	}
	if history.Acked {
		return skipped
	}
	p.unread.err = p.sub.deadLetter(&m.View, m.ReconsumeTimes)
	if p.unread.err != nil {
		return left
	}
	p.countDeadLetter(len(m.Record))
	return skipped
}

// isForOtherGroup reports whether v is a redelivery that is meant for another group. All groups
// that read a lite topic see its redeliveries, and must skip those of the others.
func isForOtherGroup(v *message.View, group string) bool {
	if string(v.Topic) != message.LiteRedeliveryTopic {
		return false
	}
	owner, _ := message.GetProperty(v.Properties, message.PropertyOriginGroup)
	return string(owner) != group
}

// Undo takes the last n messages out of the result.
func (t *Taker) Undo(n int) {
	for range n {
		t.res.dropLast()
	}
}

// ackEach is Ack for handles of which some are those of lite topics.
func (s *Service) ackEach(group, topic string, handles []Handle) []*wire.Error {
	errs := make([]*wire.Error, len(handles))
	for i, h := range handles {
		if h.isLite() {
			errs[i] = s.lite.Ack(group, topic, h)
			s.countLiteAck(errs[i])
		} else if failed := s.Ack(group, topic, handles[i:i+1]); failed != nil {
			errs[i] = failed[0]
		}
	}
	if cmp.Or(errs...) == nil {
		return nil
	}
	return errs
}

func (s *Service) countLiteAck(err *wire.Error) {
	switch err {
	case nil:
		s.counters.acked.Add(1)
	case ErrStaleHandle:
		s.counters.staleHandle.Add(1)
	}
}

// hot: 0 allocs.
func anyLite(handles []Handle) bool { return slices.ContainsFunc(handles, Handle.isLite) }

// deadLetterLite is deadLetterPopped for a lite topic.
func (s *Service) deadLetterLite(groupName, parent string, h Handle) (rejection *wire.Error, readErr error) {
	source, history, by, rejection := s.lite.Locate(groupName, parent, h)
	group := s.o.Groups.Find(groupName)
	topic := s.o.Topics.Find(parent)
	if rejection != nil || group == nil || topic == nil {
		return cmp.Or(rejection, ErrStaleHandle), nil
	}
	defer s.awaitCopier(by)()
	var v message.View
	sub := s.unregistered(by, group, topic)
	_, err := sub.readAgain(new(store.MessageReader), history.deliveryAt(source, h.Offset), &v)
	if isMissing(err) {
		s.counters.lost.Add(1)
	} else if err != nil {
		return nil, err
	} else if rejection := sub.deadLetter(&v, addCounts(v.ReconsumeTimes, history.Count)); rejection != nil {
		return rejection, nil
	}
	return s.lite.Ack(groupName, parent, h), nil
}
