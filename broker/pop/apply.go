package pop

import (
	"container/heap"
	"strings"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
)

func (sub *subscription) applyAll(entries []entry) {
	for i := range entries {
		sub.apply(&entries[i])
	}
}

// apply changes the state in memory. Requests and Recover both use it, which is why a replay gives
// the state that the broker had. It accepts any entry that parseRecord does, because a replay may
// start without the snapshot that the entries built on. Call settle afterwards.
func (sub *subscription) apply(e *entry) {
	if sub.dropped {
		return
	}
	switch e.op {
	case opDrop:
		sub.forget()
		return
	case opConfirm:
		sub.applyConfirm(e)
		return
	case opCopy:
		sub.applyCopy(e)
		return
	}
	q := sub.queue(e.retry, e.id)
	if q == nil {
		q = sub.addQueue(e.retry, e.id)
	}
	sub.touch(q)
	switch e.op {
	case opSeek:
		sub.endAll(q)
		q.next = e.offset
		q.committed = -1 // so that settle overwrites whatever the offset table has
		// Service.superseded is keyed by serial and offset. After a seek the same offsets can be
		// delivered again, and a new serial keeps the old keys from applying to them.
		q.serial = serials.Add(1)
		q.moved = NewMark()
	case opAdvance:
		q.moved = NewMark()
		for q.live > 0 && q.deliveries[0].offset < e.offset {
			sub.end(q.deliveries[0])
		}
		sub.endAcked(q) // the batch may now start with an acknowledged delivery
		q.next = max(q.next, e.offset)
	case opSkip:
		q.next = max(q.next, e.offset)
	case opDeliver:
		sub.deliver(q, e)
	case opAck:
		// An acknowledged ordered delivery is kept until all earlier deliveries of its batch are
		// acknowledged too. If an earlier delivery expires instead, this message is repeated after
		// the expired message, to keep the order.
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

func (sub *subscription) addQueue(retry uint8, id message.QueueID) *queue {
	q := &queue{retry: retry, id: id, committed: -1, serial: serials.Add(1)}
	missing := max(0, int(id)+1-len(sub.queues[retry]))
	sub.queues[retry] = append(sub.queues[retry], make([]*queue, missing)...)
	sub.queues[retry][id] = q
	sub.grown += queueBytes
	return q
}

// touch notes that q has changed, so that the next settle commits its offset and wakes a held pop
// if it has messages.
func (sub *subscription) touch(q *queue) {
	if !q.touched {
		q.touched = true
		sub.touched = append(sub.touched, q)
	}
}

// deliver applies an opDeliver: it adds the delivery of the entry's offset, or gives an existing
// delivery the entry's times and flags.
func (sub *subscription) deliver(q *queue, e *entry) {
	d := q.find(e.offset)
	if d == nil {
		d = &delivery{queue: q, offset: e.offset, index: -1}
		if e.isReplayed {
			if source := sub.s.o.Store.LookupQueue(sub.names[q.retry], q.id); source != nil && e.offset < source.First() {
				d.copyEnd = expiredBeforePop
			}
		}
		q.insert(d)
		q.next = max(q.next, e.offset+1)
		sub.grown += deliveryBytes
		sub.s.counters.inFlight.Add(1)
	} else if d.is(flagOrdered) {
		// An ordered message is repeated at the same offset. No later pop may revive the handle
		// that is being replaced.
		sub.stampMin = max(sub.stampMin, d.popTime+1)
	}

	sub.unwatch(d)
	d.lease = e.lease
	d.recipient = 0
	d.Excuse.Set(e.excused)
	if d.is(flagAcked) {
		// A snapshot or a takeover can bring an ordered delivery that is already acknowledged. It
		// cannot expire, and only waits for the acks of the earlier deliveries of its batch.
		return
	}
	heap.Push(&sub.timeouts, d)

	// The registry lists an owner once per subscription, from its first delivery until it is
	// released. A consumer that keeps up has no delivery between two messages, and would otherwise
	// take the registry's lock twice for each message.
	d.owner = e.owner
	if d.owner == 0 {
		return
	}
	if _, isListed := sub.owned[d.owner]; !isListed {
		sub.s.registry.addOwner(d.owner, sub)
	}
	sub.owned[d.owner]++
}

// unwatch removes d from the deliveries that can expire, and from the count of the connection for
// which it is renewed.
func (sub *subscription) unwatch(d *delivery) {
	if d.index >= 0 {
		heap.Remove(&sub.timeouts, int(d.index))
	}
	if d.owner != 0 {
		sub.owned[d.owner]--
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

// endAcked ends the acknowledged deliveries at the start of the queue's ordered deliveries. They
// were kept only because an earlier message was not acknowledged yet.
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

// forget removes the subscription and its deliveries from the service. Its held pops are woken, and
// look the subscription up again.
func (sub *subscription) forget() {
	for q := range sub.eachQueue {
		sub.endAll(q)
	}
	sub.s.state.add(sub.holder(), -sub.bytes)
	for owner := range sub.owned {
		sub.s.registry.removeOwner(owner, sub)
	}

	// The caller will still call settle. Clear its pending work, so that settle neither commits
	// offsets nor charges memory for a subscription that is gone.
	sub.dropped = true
	sub.touched = nil
	sub.grown = 0

	sub.alarm.stop()
	sub.registry.remove(sub)
	sub.s.follower.Changed()
	sub.waits.close()
}

// settle brings what is derived from the deliveries up to date: the committed offsets, the marks
// that wake held pops, the memory account, and the alarm for the next expiry. It is separate from
// apply so that it runs once for many entries, and not at all until Recover has the whole state.
func (sub *subscription) settle() {
	sub.settleQueues()

	// Setting the alarm is the only way in which a retry starts, also for the deliveries that
	// Recover has brought back.
	if len(sub.timeouts) > 0 {
		sub.alarm.set(sub.timeouts[0].due, sub)
	}
}

// settleQueues updates the committed offsets, the marks that wake held pops and the memory account,
// as settle does. It does not set the alarm for the next expiry.
func (sub *subscription) settleQueues() {
	now := sub.s.o.Store.Now()
	for _, q := range sub.touched {
		q.touched = false
		if q.attempt != "" && len(q.batch()) == 0 {
			sub.setAttempt(q, "") // there is nothing left to repeat
		}
		sub.commitOffset(q)

		// A queue is normally marked as ready when a message arrives. Mark it here too, because
		// nothing arrives when a pop has left messages behind or an ack has unblocked the queue,
		// and held pops would keep sleeping.
		if sub.hasWork(q, now) {
			sub.waits.mark(q.retry, q.id)
		}
	}
	if len(sub.touched) > 0 {
		sub.s.follower.Changed()
	}
	sub.touched = sub.touched[:0]

	// Logged entries cannot be rejected, so this ignores the limit. Pops check it beforehand.
	if sub.grown > 0 || sub.grown < -2*chargeStepBytes {
		steps := (sub.bytes + sub.grown + chargeStepBytes - 1) / chargeStepBytes
		change := steps*chargeStepBytes - sub.bytes
		sub.s.state.add(sub.holder(), change)
		sub.bytes += change
		sub.grown -= change
	}
}

// commitOffset puts the offset of the first unacknowledged message into the offset table.
func (sub *subscription) commitOffset(q *queue) {
	first := q.first()
	if first == q.committed || sub.provisional {
		return
	}

	// An ack can arrive between the deletion of the group or the topic and Prune. It must not leave
	// an offset, or a successor of the same name would start there and skip the messages before it.
	var needs []offsets.Named
	if sub.groupRef != nil { // it is nil until the first pop, or the end of the recovery
		needs = []offsets.Named{sub.groupRef, sub.topicRef}
	}

	// After a restart the table usually has this offset. A commit would make a group that has long
	// gone count as active again.
	if q.committed < 0 {
		if offset, ok := sub.s.o.Offsets.Query(sub.groupName, sub.names[q.retry], q.id); ok && offset == first {
			q.committed = first
			return
		}
	}

	// If the offset table is full, it rejects the commit. q.committed then keeps its old value, so
	// that the next settle tries again and the subscription is not forgotten as unused.
	if ok := sub.s.o.Offsets.Commit(sub.account(), sub.groupName, sub.names[q.retry], q.id, first, needs...); ok {
		q.committed = first
	}
}
