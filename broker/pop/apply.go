package pop

import (
	"container/heap"
	"strings"
)

func (sub *subscription) applyAll(entries []entry) {
	for i := range entries {
		sub.apply(&entries[i])
	}
}

// apply changes the state in memory. It accepts any entry that parseRecord does. Call settle
// afterwards.
func (sub *subscription) apply(e *entry) {
	if sub.dropped {
		return
	}
	if e.op == opDrop {
		sub.forget()
		return
	}
	q := sub.queue(e.retry, e.id)
	if q == nil {
		missing := max(0, int(e.id)+1-len(sub.queues[e.retry]))
		q = &queue{retry: e.retry, id: e.id, committed: -1, serial: serials.Add(1)}
		sub.queues[e.retry] = append(sub.queues[e.retry], make([]*queue, missing)...)
		sub.queues[e.retry][e.id] = q
		sub.grown += queueBytes
	}
	sub.touch(q)
	switch e.op {
	case opSeek:
		sub.endAll(q)
		q.next = e.offset
		q.committed = -1
		q.serial = serials.Add(1)
	case opAdvance:
		for q.live > 0 && q.deliveries[0].offset < e.offset {
			sub.end(q.deliveries[0])
		}
		sub.endAcked(q)
		q.next = max(q.next, e.offset)
	case opSkip:
		q.next = max(q.next, e.offset)
	case opDeliver:
		sub.deliver(q, e)
	case opAck:
		if d := q.find(e.offset); d != nil && d.is(flagOrdered) {
			sub.unwatch(d)
			d.flags |= flagAcked
			sub.endAcked(q)
		} else if d != nil {
			sub.end(d)
		}
	case opAttempt:
		sub.setAttempt(q, e.attempt)
	}
}

func (sub *subscription) touch(q *queue) {
	if !q.touched {
		q.touched, sub.touched = true, append(sub.touched, q)
	}
}

func (sub *subscription) deliver(q *queue, e *entry) {
	d := q.find(e.offset)
	if d == nil {
		d = &delivery{queue: q, offset: e.offset, index: -1}
		q.insert(d)
		q.next = max(q.next, e.offset+1)
		sub.grown += deliveryBytes
		sub.s.counters.inFlight.Add(1)
	} else if d.is(flagOrdered) {
		sub.stampMin = max(sub.stampMin, d.popTime+1)
	}
	sub.unwatch(d)
	d.lease = e.lease
	if d.is(flagAcked) {
		return
	}
	heap.Push(&sub.timeouts, d)
	d.owner = e.owner
	if d.owner != 0 && count(&sub.owned, d.owner, 1) == 1 {
		sub.s.registry.addOwner(d.owner, sub)
	}
}

// unwatch takes d from the timeouts and from its owner.
func (sub *subscription) unwatch(d *delivery) {
	if d.index >= 0 {
		heap.Remove(&sub.timeouts, d.index)
	}
	if d.owner != 0 && count(&sub.owned, d.owner, -1) == 0 {
		sub.s.registry.removeOwner(d.owner, sub)
	}
	d.owner = 0
}

func (sub *subscription) end(d *delivery) {
	sub.unwatch(d)
	d.queue.remove(d)
	sub.grown -= deliveryBytes
	sub.s.counters.inFlight.Add(-1)
}

func (sub *subscription) endAll(q *queue) {
	for q.live > 0 {
		sub.end(q.deliveries[0])
	}
}

// endAcked ends the acknowledged deliveries at the start of the batch.
func (sub *subscription) endAcked(q *queue) {
	for batch := q.batch(); len(batch) > 0 && batch[0].is(flagAcked); batch = q.batch() {
		sub.end(batch[0])
	}
}

func (sub *subscription) setAttempt(q *queue, attempt string) {
	if q.attempt != "" {
		count(&sub.attempts, q.attempt, -1)
	}
	sub.grown += int64(len(attempt) - len(q.attempt))
	q.attempt = strings.Clone(attempt)
	if attempt != "" {
		count(&sub.attempts, q.attempt, 1)
	}
}

// forget removes the subscription from the service. Its held pops start over.
func (sub *subscription) forget() {
	for q := range sub.eachQueue {
		sub.endAll(q)
	}
	sub.s.state.add(sub.group, 0, -sub.bytes)

	// The caller still settles, which must neither commit offsets nor charge memory again.
	sub.dropped = true
	sub.touched = nil
	sub.grown = 0

	sub.alarm.stop()
	sub.s.registry.remove(sub)
	sub.s.file.markChanged()
	sub.waits.close()
}

// settle brings what is derived from the state up to date: committed offsets, ready queues, the
// memory account and the timer.
func (sub *subscription) settle() {
	s, now := sub.s, now()
	for _, q := range sub.touched {
		q.touched = false
		if q.attempt != "" && len(q.batch()) == 0 {
			sub.setAttempt(q, "")
		}
		if first := q.first(); first != q.committed && !sub.provisional &&
			s.o.Offsets.Commit(sub.groupName, sub.names[q.retry], q.id, first) {
			q.committed = first
		}
		if sub.hasWork(q, now) {
			sub.waits.mark(q.retry, q.id)
		}
	}
	if len(sub.touched) > 0 {
		s.file.markChanged()
	}
	sub.touched = sub.touched[:0]
	if sub.grown != 0 {
		s.state.add(sub.group, 0, sub.grown)
		sub.bytes, sub.grown = sub.bytes+sub.grown, 0
	}
	if len(sub.timeouts) > 0 {
		sub.alarm.set(sub.timeouts[0].due, sub)
	}
}
