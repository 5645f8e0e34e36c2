package pop

import (
	"container/heap"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"peregrine/broker/clients"
	"peregrine/broker/groups"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// subscription is the state of one group for one topic.
type subscription struct {
	s *Service
	subKey
	groupName []byte
	names     [3][]byte // of the topics, by Handle.Retry
	statsKeys [3][]byte
	waits     waitList

	mu sync.Mutex // guards the fields below

	dropped bool
	// provisional is set until the first pop. A notification does not say where a new group starts,
	// so its positions are neither logged nor committed.
	provisional bool
	unlogged    bool          // the log lacks changes that were made while the disk was full
	groupRef    *groups.Group // with topicRef, detects deletion and re-creation
	topicRef    *topics.Topic
	queues      [3][]*queue // by Handle.Retry and id; an element may be nil
	readable    [3]int32    // how many of them are open for pops
	timeouts    timeouts
	alarm       alarm // for the first of the timeouts
	owned       map[clients.ConnID]int64
	attempts    map[string]int64 // number of queues by attempt id
	lastPop     message.Millis
	stampMin    message.Millis // earliest pop time that repeats no handle

	savedRetryTopic *topics.Topic // known to be in topics.json

	// Work that apply leaves to settle.
	touched []*queue
	grown   int64 // bytes
	bytes   int64 // charged to Service.state
}

// lock returns a subscription with its mu held. It is nil if it does not exist and create is false.
func (s *Service) lock(key subKey, create bool) *subscription {
	for {
		sub := s.registry.find(key)
		if sub == nil && !create {
			return nil
		}
		if sub == nil {
			sub = s.registry.add(s.newSubscription(key))
		}

		sub.mu.Lock()
		if !sub.dropped {
			return sub
		}
		sub.mu.Unlock() // it was dropped while we waited, and may have a successor by now
	}
}

func (s *Service) newSubscription(key subKey) *subscription {
	// The names may be parts of a larger request, which the subscription must not keep alive.
	key = subKey{strings.Clone(key.group), strings.Clone(key.topic)}
	sub := &subscription{s: s, subKey: key, groupName: []byte(key.group), grown: subscriptionBytes}
	for retry := range uint8(len(sub.names)) {
		name := RetryTopic(key.group, key.topic, retry)
		sub.names[retry] = []byte(name)
		sub.statsKeys[retry] = []byte(name + "@" + key.group)
		sub.grown += 4 * int64(len(name))
	}
	return sub
}

// each calls visit for every subscription, with its mu held.
func (s *Service) each(visit func(*subscription)) {
	for _, sub := range s.registry.all() {
		sub.visit(visit)
	}
}

func (sub *subscription) visit(f func(*subscription)) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if !sub.dropped {
		f(sub)
	}
}

// queue returns a queue, or nil. The arguments may be anything.
func (sub *subscription) queue(retry uint8, id message.QueueID) *queue {
	if int(retry) < len(sub.queues) && id >= 0 && int(id) < len(sub.queues[retry]) {
		return sub.queues[retry][id]
	}
	return nil
}

func (sub *subscription) eachQueue(yield func(*queue) bool) {
	for _, list := range sub.queues {
		for _, q := range list {
			if q != nil && !yield(q) {
				return
			}
		}
	}
}

var logTopic = []byte(topics.PopLogTopic)

// scratch is the reusable memory of one operation.
type scratch struct {
	entries []entry
	body    []byte
	record  [1]store.Message
	units   [unitsPerRead]store.Unit
}

var scratches = sync.Pool{New: func() any { return new(scratch) }}

// commit logs entries and then applies them. After an error, a prefix of them may be in effect.
//
// While the disk is full it only applies them, so that consumers can drain the broker. A crash then
// goes back to the last snapshot, which repeats messages but loses none.
func (sub *subscription) commit(entries ...entry) *wire.Error {
	defer sub.settle()
	if sub.provisional {
		sub.applyAll(entries)
		return nil
	}
	for part := range slices.Chunk(entries, entriesPerRecord) {
		var err error
		if sub.unlogged { // or else a replay of part could pass a delivery that the log lacks
			err = sub.eachImagePart(sub.log)
		}
		if err == nil {
			err = sub.log(part)
		}
		if err != nil && !errors.Is(err, store.ErrDiskFull) {
			return rejectionOf(err)
		}
		sub.unlogged = err != nil
		sub.applyAll(part)
	}
	return nil
}

// log appends one record.
func (sub *subscription) log(entries []entry) error {
	w := scratches.Get().(*scratch)
	defer scratches.Put(w)
	w.body = appendRecord(w.body[:0], sub.subKey, entries)
	w.record[0] = store.Message{Record: message.Record{Topic: logTopic, Body: w.body, BodyCRC: message.BodyCRC(w.body),
		BornHost: sub.s.o.Host}}
	return sub.s.append(w.record[:])
}

func (sub *subscription) applyAll(entries []entry) {
	for i := range entries {
		sub.apply(&entries[i])
	}
}

// confirm ends the provisional state and forgets its positions.
func (sub *subscription) confirm() {
	for range sub.eachQueue {
		sub.grown -= queueBytes
	}
	sub.provisional = false
	sub.queues = [3][]*queue{}
	sub.readable = [3]int32{}
	sub.lastPop = 0
}

// append stores records, each of which reports its own error, and returns the first error.
func (s *Service) append(batch []store.Message) error {
	end, err := message.PhyOffset(0), error(store.ErrShutdown)
	if !s.closed.Load() {
		end, err = s.o.Appender.Append(batch)
	}
	for old := s.logged.Load(); old < int64(end) && !s.logged.CompareAndSwap(old, int64(end)); {
		old = s.logged.Load()
	}
	var first error
	for i := range batch {
		if err != nil {
			batch[i].Err = err
		}
		if first == nil {
			first = batch[i].Err
		}
	}
	return first
}

// rejectionOf converts an error of append.
func rejectionOf(err error) *wire.Error {
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return rejection
	}
	return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: "+err.Error())
}

// sync blocks until the log is durable up to end.
func (s *Service) sync(end message.PhyOffset) error {
	if s.o.Store.Flushed() >= end {
		return nil
	}
	return s.o.Appender.Durable(end)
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

func (sub *subscription) endAll(q *queue) {
	for q.live > 0 {
		sub.end(q.deliveries[0])
	}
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

// hasWork reports whether a pop may find something in q.
func (sub *subscription) hasWork(q *queue, now message.Millis) bool {
	if len(q.batch()) > 0 {
		return !q.blocked(now)
	}
	if c := sub.s.config.Load(); c.EnablePopMessageThreshold && int64(q.live) > c.PopInflightMessageThreshold {
		return false
	}
	source := sub.source(q)
	return source != nil && (source.Max() > q.next || source.Gone())
}

// source returns the store's queue, or nil if there is none yet.
func (sub *subscription) source(q *queue) *store.Queue {
	if q.source == nil {
		q.source = sub.s.o.Store.LookupQueue(sub.names[q.retry], q.id)
	}
	return q.source
}

// active reports whether the group pops this topic.
func (sub *subscription) active(now message.Millis) bool {
	return now-sub.lastPop < activeFor || sub.waits.count(AnyQueue, true) > 0
}

// follow adapts q to what has happened outside this package: its deletion, or a commit by a pull
// consumer or an administrator. A lower offset is ignored while the group pops, because a member
// that still pulls keeps committing its old position.
func (sub *subscription) follow(q *queue, now message.Millis) *wire.Error {
	if source := sub.source(q); source != nil && source.Gone() {
		err := sub.commit(q.entry(opSeek, 0))
		if err == nil {
			q.source = nil
			sub.source(q)
		}
		return err
	}
	offset, ok := sub.s.o.Offsets.Query(sub.groupName, sub.names[q.retry], q.id)
	if !ok || offset == q.committed || q.committed < 0 {
		return nil
	}
	switch offset = min(offset, sub.endOf(q)); {
	case offset > q.first():
		return sub.commitOver(q, q.entry(opAdvance, offset))
	case offset < q.first() && !sub.active(now):
		return sub.seek(q, offset, now)
	}
	return sub.commitOver(q)
}

// commitOver is commit, but also replaces an offset that someone else has committed.
func (sub *subscription) commitOver(q *queue, entries ...entry) *wire.Error {
	if err := sub.commit(entries...); err != nil {
		return err
	}
	q.committed = -1
	sub.touch(q)
	sub.settle()
	return nil
}

func (sub *subscription) endOf(q *queue) message.QueueOffset {
	if source := sub.source(q); source != nil {
		return source.Max()
	}
	return 0
}

func (sub *subscription) seek(q *queue, offset message.QueueOffset, now message.Millis) *wire.Error {
	sub.stampMin = max(sub.stampMin, now+1)
	return sub.commit(q.entry(opSeek, min(offset, sub.endOf(q))))
}

// orphaned reports whether the group or the topic has been deleted.
func (sub *subscription) orphaned() bool {
	return sub.topicRef != nil && (sub.s.o.Topics.Find(sub.topic) != sub.topicRef || sub.s.o.Groups.Find(sub.group) != sub.groupRef)
}

// drop forgets the subscription, even if that cannot be logged. A successor starts with a seek in
// each queue, and Recover drops a subscription whose topic is gone.
func (sub *subscription) drop() {
	if e := (entry{op: opDrop}); sub.commit(e) != nil {
		sub.apply(&e)
	}
}

// stamp returns a pop time that is at least lowest, unless the clock was set back.
func stamp(now, lowest message.Millis) message.Millis {
	if lowest > now && lowest-now <= stampLeadMax {
		return lowest
	}
	return now
}
