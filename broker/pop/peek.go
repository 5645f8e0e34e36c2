package pop

import (
	"strconv"

	"peregrine/broker/topics"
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
	res.budget = &s.results
	p := search{r: &Request{Count: count}, res: res, sub: &subscription{s: s}, work: scanUnitsMax}
	units := make([]store.Unit, CountMax)
	for retry := range uint8(3) {
		t := s.o.Topics.Find(RetryTopic(group, topic, retry))
		if t == nil {
			continue
		}
		for queueID := range message.QueueID(min(t.Config().ReadQueueNums, topics.QueueNumsMax)) {
			source := s.o.Store.LookupQueue(t.NameBytes(), queueID)
			if source == nil || retry == 0 && id != AnyQueue && id != queueID {
				continue
			}
			next, _, ok := s.Progress(group, t.Name(), queueID)
			if !ok {
				next, _ = s.o.Offsets.Query([]byte(group), t.NameBytes(), queueID)
			}
			next = max(next, source.First())
			c := source.Cursor(next, source.Max(), units, store.Blocking)
			for ; !p.done() && c.Next(); next++ {
				p.work, next = p.work-1, c.Offset()
				if !hasMessage(c.Unit()) {
					continue
				}
				if m, got := p.read(source, next, *c.Unit()); got == left && !p.full {
					break
				} else if m != nil && retry != 0 && !s.isRetryOf(group, retry, &m.View) {
					res.dropLast()
				} else if m != nil {
					m.Handle, m.ReconsumeTimes = Handle{Retry: retry, QueueID: queueID, Offset: next}, m.View.ReconsumeTimes
				}
			}
			if err := c.Err(); err != nil && !isMissing(err) {
				p.leave(err)
			}
			res.Rest += int64(max(0, source.Max()-next))
		}
	}
	return p.unread.failPeek(res)
}
