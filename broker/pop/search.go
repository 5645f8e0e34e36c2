package pop

import (
	"cmp"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// search is the state of a pop. Each run looks through the ready queues once.
type search struct {
	r     *Request
	res   *Result
	probe bool // stop at the first message and take none

	sub   *subscription
	found bool
	needs int64 // bytes that the result budget did not have

	unread unreadable

	hasTurn, needsTurn bool // see Request.Turn

	w       *scratch
	reader  store.MessageReader
	now     message.Millis
	popTime message.Millis
	work    int  // units left to examine
	full    bool // no further record fits
}

// run requires sub.mu. Without a message, it leaves the result without a buffer.
func (p *search) run() *wire.Error {
	sub := p.sub
	s := sub.s
	res := p.res
	p.w = scratches.Get().(*scratch)
	p.now = now()
	p.work = scanUnitsMax
	p.needs = 0
	p.full = false
	p.w.entries = p.w.entries[:0]
	res.budget = &s.results
	p.unread = unreadable{}
	err := p.open()
	if err == nil {
		p.popTime = stamp(p.now, sub.stampMin)
		err = cmp.Or(p.collect(), p.unread.err)
	}
	if len(p.w.entries) > 0 { // what was collected before an error is delivered
		if err = sub.commit(p.w.entries...); err != nil {
			res.Release()
		}
	}
	sub.settle()
	scratches.Put(p.w)
	p.reader = store.MessageReader{}
	p.w = nil
	if len(res.Messages) == 0 || p.probe {
		res.Release()
		return err
	}
	p.found = true
	p.count()
	return nil
}

// count updates the traffic statistics.
func (p *search) count() {
	s, n := p.sub.s, int64(len(p.res.Messages))
	var messages, bytes [3]int64
	for i := range p.res.Messages {
		m := &p.res.Messages[i]
		messages[m.Handle.Retry]++
		bytes[m.Handle.Retry] += int64(len(m.Record))
	}
	for retry := range uint8(len(messages)) {
		if messages[retry] > 0 {
			key := p.sub.statsKey(retry)
			s.o.Stats.Add(stats.GroupGetNums, key, messages[retry])
			s.o.Stats.Add(stats.GroupGetSize, key, bytes[retry])
		}
	}
	s.counters.delivered.Add(uint64(n))
	s.counters.brokerGets.Add(n)
	if !s.o.Topics.IsSystemName(p.sub.names[0]) {
		s.counters.userGets.Add(n)
	}
}

// open prepares the subscription for a pop: it follows the offsets after a pause, and adds the
// queues that have become readable.
func (p *search) open() *wire.Error {
	sub := p.sub
	if !sub.active(p.now) || sub.lastPop == 0 {
		for retry := uint8(1); retry <= 2; retry++ { // they may hold messages that were not announced
			if err := p.openQueues(retry, sub.s.o.Topics.Lookup(sub.names[retry])); err != nil {
				return err
			}
		}
		for q := range sub.eachQueue {
			if err := sub.follow(q, p.now); err != nil {
				return err
			}
		}
	}
	sub.lastPop = p.now
	return p.openQueues(0, sub.topicRef)
}

// openQueues gives each readable queue of a topic a position, so that a message which arrives after
// the first pop is never skipped.
func (p *search) openQueues(retry uint8, topic *topics.Topic) *wire.Error {
	sub, n := p.sub, int32(0)
	if topic != nil && topic.Config().Perm&topics.PermRead != 0 {
		n = min(topic.Config().ReadQueueNums, topics.QueueNumsMax)
	}
	known := sub.readable[retry]
	if n <= known {
		sub.readable[retry] = n
		return nil
	}
	fromMin := p.r.FromMin || len(sub.queues[retry]) > 0 || strings.HasPrefix(topic.Name(), topics.RetryPrefix)
	var entries []entry
	for id := message.QueueID(known); id < message.QueueID(n); id++ {
		if q := sub.queue(retry, id); q != nil {
			sub.touch(q)
		} else {
			entries = append(entries, entry{op: opSeek, retry: retry, id: id, offset: sub.s.start(sub.groupName, topic, id, fromMin)})
		}
	}
	if len(entries) > 0 && !sub.s.state.allows(sub.group, queueBytes*int64(len(entries))) {
		return errStateFull
	}
	err := sub.commit(entries...)
	if err == nil {
		sub.readable[retry] = n
	}
	return err
}

// start returns where a group begins to pop a queue (PopMessageProcessor.getInitOffset).
func (s *Service) start(group []byte, topic *topics.Topic, id message.QueueID, fromMin bool) message.QueueOffset {
	source := s.o.Store.LookupQueue(topic.NameBytes(), id)
	if source == nil {
		return 0
	}
	if offset, ok := s.o.Offsets.Query(group, topic.NameBytes(), id); ok {
		return min(offset, source.Max())
	}
	if fromMin {
		return source.First()
	}
	if s.config.Load().InitPopOffsetByCheckMsgInMem && s.startsInMemory(source) {
		return 0
	}
	return max(source.Max()-1, source.First())
}

func (p *search) done() bool {
	return p.found || p.full || p.work <= 0 || len(p.res.Messages) >= p.r.Count
}

// collect fills the result and the entries.
func (p *search) collect() *wire.Error {
	sub := p.sub
	r := p.r
	c := sub.s.config.Load()
	if r.Ordered && sub.attempts[r.AttemptID] > 0 {
		for q := range sub.eachQueue {
			if q.attempt == r.AttemptID && (r.QueueID == AnyQueue || r.QueueID == q.id) && !p.done() {
				if err := p.repeat(q, false); err != nil {
					return err
				}
			}
		}
		if p.found || len(p.w.entries) > 0 || p.needs > 0 {
			return nil
		}
	}
	if !p.probe && (!sub.s.state.allows(sub.group, deliveryBytes*int64(r.Count)) || sub.owned[r.Owner] >= ownedMax) {
		return errStateFull
	}
	start, retriesFirst := rand.IntN(int(max(sub.readable[0], 1))), c.PopFromRetryProbability
	if p.byPriority() {
		start, retriesFirst = 0, c.PopFromRetryProbabilityForPriority
		if c.PriorityOrderAsc {
			start = -1
		}
	}
	order := []uint8{0, 1, 2}
	if r.Ordered {
		order = order[:1]
	} else if rand.IntN(100) < retriesFirst {
		order = []uint8{1, 2, 0}
	}
	for _, retry := range order {
		id := r.QueueID
		if retry != 0 {
			id = AnyQueue
		}
		if err := p.readTopic(retry, id, start); err != nil {
			return err
		}
	}
	return nil
}

// byPriority reports whether this pop reads the queues in the order of their priority. The group's
// priority.factor is the percentage of pops that do.
func (p *search) byPriority() bool {
	if p.sub.topicRef.Config().Attributes["message.type"] != "PRIORITY" {
		return false
	}
	factor, err := strconv.Atoi(p.sub.groupRef.Config().Attributes["priority.factor"])
	return err != nil || rand.IntN(100) < factor
}

// readTopic reads ready queues; id and start are as for waitList.take.
func (p *search) readTopic(retry uint8, id message.QueueID, start int) *wire.Error {
	sub := p.sub
	var read bitSet
	for !p.done() {
		next := sub.waits.take(retry, id, start)
		if next < 0 {
			break
		}
		if retry != 0 && int32(next) >= sub.readable[retry] {
			if err := p.openQueues(retry, sub.s.o.Topics.Lookup(sub.names[retry])); err != nil {
				sub.waits.mark(retry, next)
				return err
			}
		}
		if int32(next) >= sub.readable[retry] {
			continue
		}
		q := sub.queues[retry][next]
		// A queue is read once per run, because its entries are not applied yet.
		var err *wire.Error
		if read.add(int(next)) {
			err = p.readQueue(q)
		}
		if sub.touch(q); err != nil { // settle marks it again if there is more
			return err
		}
	}
	return nil
}

func (p *search) readQueue(q *queue) *wire.Error {
	sub, r := p.sub, p.r
	if offset, ok := sub.s.o.Offsets.TakeReset(sub.groupName, sub.names[q.retry], q.id); ok {
		if err := sub.seek(q, offset, p.now); err != nil {
			return err
		}
	}
	if err := sub.follow(q, p.now); err != nil || !sub.hasWork(q, p.now) {
		return err
	}
	if len(q.batch()) > 0 {
		return p.repeat(q, true)
	}
	before := len(p.w.entries)
	c := q.source.Cursor(max(q.next, q.source.First()), q.source.Max(), p.w.units[:], store.Blocking)
	if r.Filter == nil || r.Filter.All() {
		c.Expect(r.Count - len(p.res.Messages))
	}
	var err *wire.Error
	next := c.Offset()
	units := sub.unitFilter(r.Filter)
	for ; !p.done() && c.Next(); next++ {
		p.work, next = p.work-1, c.Offset()
		if u := c.Unit(); units.admits(u) {
			var got outcome
			if got, err = p.take(q, next, *u, 0, true); got == left {
				break
			}
		}
	}
	if cause := c.Err(); cause != nil && !errors.Is(cause, store.ErrOutOfRange) {
		p.leave(cause)
	}
	p.res.Rest += int64(max(0, q.source.Max()-next))
	switch added := p.w.entries[before:]; {
	case len(added) == 0: // skipping is not worth a record: a restart repeats it
		q.next = max(q.next, next)
	case added[len(added)-1].offset != next-1:
		p.w.entries = append(p.w.entries, q.entry(opSkip, next))
	}
	p.setAttempt(q, before)
	return err
}

// setAttempt gives q the request's attempt id if there are entries from index before on.
func (p *search) setAttempt(q *queue, before int) {
	if p.r.Ordered && len(p.w.entries) > before && q.attempt != p.r.AttemptID {
		e := q.entry(opAttempt, 0)
		e.attempt = p.r.AttemptID
		p.w.entries = append(p.w.entries, e)
	}
}

// repeat delivers the batch again from its first unacknowledged message, including later ones that
// were acknowledged. The rest of the batch follows in later pops.
func (p *search) repeat(q *queue, counted bool) (err *wire.Error) {
	if p.probe {
		p.found = true
		return nil
	}
	before, batch := len(p.w.entries), q.batch()
	for ; len(batch) > 0 && !p.done(); batch = batch[1:] {
		d, got := batch[0], missing
		repeats := d.repeats
		if counted && !d.is(flagSuspended) {
			repeats++
		}
		if u, cause := p.sub.unit(d); cause == nil {
			got, err = p.take(q, d.offset, u, repeats, false)
		} else if !isMissing(cause) {
			got = p.leave(cause)
		}
		if got == left {
			break
		}
		if got == missing {
			p.sub.noteLost(d)
		}
		if got != taken {
			p.w.entries = append(p.w.entries, q.entry(opAck, d.offset))
		} else if counted {
			p.sub.s.counters.retried.Add(1)
		}
	}
	if len(p.w.entries) == before {
		return err
	}
	// These go first, so that an acknowledgement among the new entries does not end them.
	var rest []entry
	for _, d := range batch {
		l := d.lease
		l.due, l.flags = min(l.due, p.now), l.flags&^(flagAcked|flagRenewed)
		if !counted {
			l.flags |= flagSuspended
		}
		rest = append(rest, d.entry(l))
	}
	p.w.entries = slices.Insert(p.w.entries, before, rest...)
	p.setAttempt(q, before)
	return err
}
