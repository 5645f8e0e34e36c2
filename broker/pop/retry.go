package pop

import (
	"container/heap"
	"math"
	"strconv"
	"time"

	"peregrine/broker/stats"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// expire runs when the subscription's timer fires. It handles one round of deliveries that are due
// and sets the timer again.
func (sub *subscription) expire() {
	s := sub.s
	s.copiers <- struct{}{}
	defer func() { <-s.copiers }()
	sub.mu.Lock()
	defer sub.mu.Unlock()
	sub.alarm.clear()
	if sub.dropped || s.closed.Load() {
		return
	}
	if sub.orphaned() {
		sub.drop()
		return
	}
	if err := sub.retryDue(now()); err != nil {
		pause := sub.retryFailed(err)
		sub.settle()
		sub.alarm.clear()
		sub.alarm.set(now()+pause, sub)
		return
	}
	sub.settle()
}

// retryDue unblocks the queues of ordered deliveries that are due, and moves the others to the
// retry topic.
func (sub *subscription) retryDue(now message.Millis) (failure *wire.Error) {
	var (
		due     []*delivery
		retries []store.Message
		entries []entry
		target  *topics.Topic
		reader  store.MessageReader
	)
	for bytes := 0; len(sub.timeouts) > 0 && sub.timeouts[0].due <= now && bytes < resultBytesMax && failure == nil; {
		d := sub.timeouts[0]
		q := d.queue
		if failure = sub.follow(q, now); failure != nil || d.queue == nil {
			continue
		}
		if sub.unwatch(d); d.is(flagOrdered) {
			sub.touch(q)
			continue
		}
		defer sub.postpone(d, now)
		var v message.View
		err := sub.readAgain(&reader, d, &v)
		bytes += max(int(v.Size), resultBytesMax/entriesPerRecord)
		if isMissing(err) {
			sub.noteLost(d)
			entries = append(entries, q.entry(opAck, d.offset))
			continue
		}
		if err != nil {
			failure = readFailed(err)
		} else if target == nil {
			target, failure = sub.retryTopic()
		}
		if failure == nil {
			due, retries = append(due, d), append(retries, sub.retryOf(d, &v, target))
		}
	}
	if len(retries) > 0 {
		if err := sub.s.append(retries); err != nil {
			failure = rejectionOf(err)
		}
	}
	for i, d := range due {
		if q := d.queue; retries[i].Err == nil && q != nil {
			sub.s.counters.retried.Add(1)
			if entries = append(entries, q.entry(opAck, d.offset)); d.is(flagChanged) {
				sub.s.superseded.add(recentKey{q.serial, d.offset})
			}
		}
	}
	if err := sub.commit(entries...); err != nil {
		// The copies are stored. Keeping the deliveries would copy them again every second.
		sub.applyAll(entries)
		failure = err
	}
	return failure
}

// postpone puts d back into the timeouts, behind the other due ones, unless it has ended.
func (sub *subscription) postpone(d *delivery, now message.Millis) {
	if d.queue != nil {
		d.due = now
		heap.Push(&sub.timeouts, d)
	}
}

// retryTopic returns the topic for new retries, creating it if needed.
func (sub *subscription) retryTopic() (*topics.Topic, *wire.Error) {
	name := sub.names[1]
	if sub.s.config.Load().EnableRetryTopicV2 {
		name = sub.names[2]
	}
	t := sub.s.o.Topics.Lookup(name)
	if t == nil || t.Config().ReadQueueNums == 0 {
		var rejection *wire.Error
		if t, rejection = sub.s.o.Topics.CreatePopRetryTopic(string(name)); rejection != nil {
			return nil, rejection
		}
	}
	if t != sub.savedRetryTopic { // if a crash lost the topic, no pop would read its messages
		if err := sub.s.o.Topics.Save(); err != nil {
			return nil, wire.NewError(wire.ResponseSystemError, err.Error())
		}
		sub.savedRetryTopic = t
	}
	return t, nil
}

// retryOf returns the copy of an expired message for the retry topic
// (PopReviveService.reviveRetry). It aliases v.
func (sub *subscription) retryOf(d *delivery, v *message.View, target *topics.Topic) store.Message {
	var p message.PropertyMap
	p.Parse(v.Properties)
	p.Set([]byte(message.PropertyOriginGroup), sub.groupName)
	if v.ReconsumeTimes == 0 || p.Get(message.PropertyFirstPopTime) == nil {
		p.Set([]byte(message.PropertyFirstPopTime), strconv.AppendInt(nil, int64(d.popTime), 10))
	}
	times := addCounts(v.ReconsumeTimes, d.repeats)
	if !d.is(flagSuspended) {
		times = addCounts(times, 1)
	}
	return copyOf(v, &p, target, times)
}

// copyOf addresses v to queue 0 of a topic, with the properties p if they fit.
func copyOf(v *message.View, p *message.PropertyMap, target *topics.Topic, reconsumeTimes int32) store.Message {
	m := store.Message{Record: v.Record()}
	m.Topic = target.NameBytes()
	m.QueueID = 0
	m.ReconsumeTimes = reconsumeTimes
	m.Properties = p.AppendTo(nil)
	if len(m.Properties) > message.PropertiesBytesMax-2 { // see Record.Terminate
		m.Properties = message.AppendPropertiesWithout(nil, v.Properties, message.PropertyOriginGroup)
	}
	return m
}

// deadLetter stores a copy of v, which has been delivered reconsumeTimes times before, in the
// group's dead letter queue (AbstractSendMessageProcessor.consumerSendMsgBack).
func (sub *subscription) deadLetter(v *message.View, reconsumeTimes int32) *wire.Error {
	s := sub.s
	target, err := s.o.Topics.CreateDeadLetterTopic(sub.group)
	if err != nil {
		return wire.NewError(wire.ResponseSystemError, "cannot create the dead letter queue: "+err.Remark)
	}
	var p message.PropertyMap
	p.Parse(v.Properties)
	if p.Get(message.PropertyRetryTopic) == nil {
		p.Set([]byte(message.PropertyRetryTopic), sub.names[0])
	}
	if p.Get(message.PropertyOriginMessageID) == nil {
		p.Set([]byte(message.PropertyOriginMessageID), message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset))
	}
	if err := s.append([]store.Message{copyOf(v, &p, target, addCounts(reconsumeTimes, 1))}); err != nil {
		return rejectionOf(err)
	}
	s.counters.deadLettered.Add(1)
	s.o.Stats.Add(stats.SendBackNums, sub.statsKeys[0], 1)
	s.o.Stats.Add(stats.DeadLetterNums, sub.statsKeys[0], 1)
	return nil
}

// addCounts adds delivery counts without overflow. A producer can choose the first.
func addCounts(a, b int32) int32 { return int32(min(int64(max(a, 0))+int64(b), math.MaxInt32)) }

// unit returns the queue unit of a delivery.
func (sub *subscription) unit(d *delivery) (store.Unit, error) {
	source := sub.source(d.queue)
	if source == nil || source.Gone() {
		return store.Unit{}, store.ErrOutOfRange
	}
	u, err := source.UnitAt(d.offset)
	if err == nil && !hasMessage(&u) {
		err = store.ErrNoRecord
	}
	return u, err
}

// readAgain reads the record of a delivery into new memory.
func (sub *subscription) readAgain(reader *store.MessageReader, d *delivery, v *message.View) error {
	u, err := sub.unit(d)
	if err == nil {
		_, err = reader.Read(d.queue.source, nil, d.offset, u, v)
	}
	return err
}

func (sub *subscription) noteLost(d *delivery) {
	if compactedAway(d.queue.source) {
		return
	}
	sub.s.counters.lost.Add(1)
	sub.s.o.Logger.Warn("an unacknowledged POP message was deleted or is corrupt", "group", sub.group,
		"topic", string(sub.names[d.queue.retry]), "queue", int32(d.queue.id), "offset", int64(d.offset),
		"hint", "keep invisible times below fileReservedTime")
}

// alarm calls a subscription's expire on a new goroutine. The subscription's mu guards it.
type alarm struct {
	timer *time.Timer    // nil until it is first set
	due   message.Millis // 0 if it is not set
}

// set makes sub.expire run at due, unless it will earlier.
func (a *alarm) set(due message.Millis, sub *subscription) {
	// Ringing early only costs an empty round, so an ack need not move the timer.
	if a.due != 0 && a.due <= due {
		return
	}
	a.due = max(due, 1)

	// The timer does not follow a step of the clock, so it is never set far ahead.
	wait := min(time.Until(time.UnixMilli(int64(due))), time.Minute)
	if a.timer == nil {
		a.timer = time.AfterFunc(wait, sub.expire)
	} else {
		a.timer.Reset(wait)
	}
}

// clear makes the next set take effect, whatever its time.
func (a *alarm) clear() { a.due = 0 }

// stop cancels the alarm. A call of expire that has already begun still gets the lock afterwards.
func (a *alarm) stop() {
	if a.timer != nil {
		a.timer.Stop()
	}
}
