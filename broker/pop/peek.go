package pop

import (
	"strconv"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Peek fills res with the messages that the group would pop next, without taking them or creating
// any state (PeekMessageProcessor). Their handles have only a position. Release res afterwards.
func (s *Service) Peek(group, topic string, id message.QueueID, count int, res *Result) *wire.Error {
	res.Release()
	if count < 1 || count > CountMax {
		return invalid("maxMsgNums must be between 1 and " + strconv.Itoa(CountMax))
	}
	if err := s.Check(group, topic, id); err != nil {
		return err
	}

	// The empty subscription only lets search.read reach the service. It is never registered.
	res.views.Mode = store.Blocking
	p := search{r: &Request{Count: count}, res: res, mode: store.Blocking, sub: &subscription{s: s}, work: scanUnitsMax}
	units := make([]store.Unit, CountMax)
	for retry := range uint8(3) {
		t := s.o.Topics.Find(wire.PopRetryTopic(group, topic, retry))
		if t == nil {
			continue
		}
		for queueID := range message.QueueID(min(t.Config().ReadQueueNums, topics.QueueNumsMax)) {
			source := s.o.Store.LookupQueue(t.NameBytes(), queueID)
			isOtherQueue := retry == 0 && id != AnyQueue && id != queueID
			if source == nil || isOtherQueue {
				continue
			}

			// The committed offset stays behind the messages in flight, which no pop would get.
			next, _, ok := s.Progress(group, t.Name(), queueID)
			if !ok {
				next, _ = s.o.Offsets.Query([]byte(group), t.NameBytes(), queueID)
			}
			p.peekQueue(subKey{group, topic}, source, Handle{Retry: retry, QueueID: queueID, Offset: next}, units)
		}
	}
	return p.unread.failPeek(res)
}

// peekQueue adds the messages of source from the position in from on, and counts the rest.
func (p *search) peekQueue(key subKey, source *store.Queue, from Handle, units []store.Unit) {
	next := max(from.Offset, source.First())
	c := source.Cursor(next, source.Max(), units, store.Blocking)
	for ; !p.done() && c.Next(); next++ {
		p.work--
		next = c.Offset() // offsets can have gaps
		if !hasMessage(c.Unit()) {
			continue
		}

		m, got := p.read(source, next, *c.Unit(), nil)
		if got == taken {
			got = p.load(m)
		}
		if got == left && !p.full {
			break // the queue cannot be read now, and the peek will fail
		}
		if got != taken {
			continue
		}
		if !p.sub.s.belongsTo(key, from.Retry, &m.View) {
			p.res.dropLast()
			continue
		}
		m.Handle = Handle{Retry: from.Retry, QueueID: from.QueueID, Offset: next}
		m.ReconsumeTimes = m.View.ReconsumeTimes
	}

	if err := c.Err(); err != nil && !isMissing(err) {
		p.leave(err)
	}
	p.res.Rest += int64(max(0, source.Max()-next))
}
