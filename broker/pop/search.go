package pop

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/filter"
	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// search is the state of a pop. Each run looks through the ready queues once.
type search struct {
	r       *Request
	res     *Result
	mode    store.ReadMode
	arrival Mark // of the Poll

	// The outcome of the last run, which tells Park whether and for what to wait.
	sub       *subscription
	waits     *waitList
	found     bool // by a probe
	needsRoom int  // see Poll.NeedsRoom
	unread    unreadable

	dead, deadBytes int // see Poll.DeadLettered

	// Valid during one run.
	w            *scratch
	consumer     store.Consumer
	others       []*filter.Matcher // see findOthers
	now          message.Millis
	popTime      message.Millis
	work         int  // units left to examine
	filterCost   int  // see filter.LoopCostMax
	full         bool // no further record fits
	hasNextStart bool // see noteProgress
	blocked      bool // no other message may overtake the message that is being read from the disk
}

// run searches once and logs the deliveries. It requires sub.mu. Without a message, it leaves the
// result without a buffer, so that a held pop keeps no memory.
func (p *search) run() *wire.Error {
	p.beginRun()
	err := p.open()
	if err == nil {
		p.popTime = stamp(p.now, p.sub.stampMin)
		err = p.collect()
		err = cmp.Or(err, p.unread.err)
	}

	// An event loop has met a message that it cannot read without blocking. Discard what was
	// collected: nothing is applied yet, so a Blocking search can start over. Delivering only the
	// messages that are in memory would starve the queues whose messages are on the disk.
	if p.unread.wouldBlock {
		p.w.entries = p.w.entries[:0]
		p.res.Release()
		err = ErrWouldBlock
	}

	// This is step 1 of the package comment. What was collected before an error is delivered, but
	// nothing is unless commit accepts it: a message without a delivery would be popped again.
	if len(p.w.entries) > 0 {
		if err = p.sub.commit(p.w.entries...); err != nil {
			p.res.Release()
		}
	}

	// The search has cleared the ready mark of each queue that it read. Settle even without
	// entries, so that the queues that still have messages are marked again.
	p.sub.settle()
	return p.finish(err)
}

// finish ends one search of the queues, and completes its result. It returns err only if no message
// was found, since the messages that were taken must reach the client.
func (p *search) finish(err *wire.Error) *wire.Error {
	p.endRun()

	if len(p.res.Messages) == 0 || p.r.Probe {
		p.res.Release()
		p.res.Found = p.found
		return err
	}
	p.res.Found = true
	p.count()
	if p.sub.taken != nil {
		close(p.sub.taken)
		p.sub.taken = nil
	}
	return nil
}

// warnIfUnordered reports, once per subscription, a common mistake: order is a setting of the
// group, and a FIFO topic gives it only to a group that is created by subscribing to the topic.
func (p *search) warnIfUnordered() {
	sub := p.sub
	if sub.warned || p.r.Ordered || p.r.Probe || sub.topicRef.Config().Attributes["message.type"] != "FIFO" {
		return
	}
	sub.warned = true
	command := "mqadmin updateSubGroup -c " + sub.s.config.Load().BrokerClusterName + " -g " + sub.group + " -o true"
	sub.s.o.Logger.Warn("a FIFO topic is consumed out of order", "group", sub.group, "topic", sub.topic,
		"hint", "for gRPC consumers run: "+command+"; a Remoting consumer needs an orderly listener")
}

func (p *search) beginRun() {
	p.w = p.sub.s.scratches.Get().(*scratch)
	p.w.entries = p.w.entries[:0]
	p.now = p.sub.s.o.Store.Now()
	p.work = scanUnitsMax

	// An ordinary pop does not wait for the disk: it leaves the queue and is repeated later. A pop
	// of lite topics does wait. It holds no lock while it reads, and a repetition would go on to
	// another lite topic instead of using the records that were fetched for it.
	p.consumer = store.Consumer{Group: p.sub.group, Account: p.r.Account, Count: p.r.Count, Waits: p.r.IsLite()}
	p.findOthers()
	if tags := p.unitFilter().tags; tags != nil {
		p.consumer.Filter = tags
	}
	p.res.views.Mode = p.mode
	p.res.views.Reader.Consumer = &p.consumer
}

// endRun gives up the buffers, which a held pop must not keep.
func (p *search) endRun() {
	p.sub.s.scratches.Put(p.w)
	p.w = nil
	p.res.views.Reader = store.MessageReader{}
}

// count updates the traffic statistics.
func (p *search) count() {
	s := p.sub.s
	n := int64(len(p.res.Messages))
	var messages, bytes [3]int64
	for i := range p.res.Messages {
		m := &p.res.Messages[i]
		messages[m.Handle.Retry]++
		bytes[m.Handle.Retry] += int64(m.View.Size)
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

// open prepares the subscription for a pop. If the group has not popped for a while, it takes over
// the offsets that pull consumers or administrators have committed meanwhile. It also adds the
// queues that have become readable.
func (p *search) open() *wire.Error {
	sub := p.sub
	if !sub.active(p.now) || sub.lastPop == 0 {
		// The retry topics may hold messages from before the subscription existed, which no arrival
		// will announce.
		for retry := uint8(1); retry <= 2; retry++ {
			if err := p.openQueues(retry, sub.s.o.Topics.Lookup(sub.names[retry])); err != nil {
				return err
			}
		}

		// The group may have pulled meanwhile. This must precede the update of lastPop, after which
		// follow ignores a lower offset.
		for q := range sub.eachQueue {
			if err := sub.follow(q, p.now); err != nil {
				return err
			}
		}
	}

	p.warnIfUnordered()
	sub.lastPop = p.now
	return p.openQueues(0, sub.topicRef)
}

// openQueues gives each readable queue of a topic a position, so that a message which arrives after
// the first pop is never skipped.
func (p *search) openQueues(retry uint8, topic *topics.Topic) *wire.Error {
	sub := p.sub
	n := int32(0)
	if topic != nil && topic.Config().Perm&topics.PermRead != 0 {
		n = min(topic.Config().ReadQueueNums, topics.QueueNumsMax)
	}

	// A queue that is no longer readable keeps its state, so that its deliveries can still be
	// acknowledged or retried.
	known := sub.readable[retry]
	if n <= known {
		sub.readable[retry] = n
		return nil
	}

	if p.mode == store.NonBlocking { // start may read a queue's file
		p.leave(store.ErrWouldBlock)
		return ErrWouldBlock
	}

	if p.r.FromCreation && !p.r.Probe && len(sub.queues[0]) == 0 && retry == 0 {
		if err := sub.s.Begin(p.r.Account, sub.groupRef, wire.SubscriptionData{Topic: sub.topic}); err != nil {
			return readFailed(err)
		}
	}

	// The request's initMode applies only to a new group. A group that already has queues reads an
	// added queue from its first message, and so does every group in a retry topic, where skipping
	// a message would lose it. start can usually tell from the offset table that a group is not
	// new, but that table may have been too full to take the group's offsets.
	fromMin := p.r.FromMin || len(sub.queues[retry]) > 0 || strings.HasPrefix(topic.Name(), wire.RetryPrefix)
	var entries []entry
	for id := message.QueueID(known); id < message.QueueID(n); id++ {
		if q := sub.queue(retry, id); q != nil {
			sub.touch(q) // known from before; settle marks it if it has messages
		} else {
			offset := sub.s.start(sub.groupName, topic, id, fromMin)
			entries = append(entries, entry{op: opSeek, retry: retry, id: id, offset: offset})
		}
	}
	hasRoom := sub.hasRoomToContinue
	if isNew := retry == 0 && known == 0; isNew || len(entries) > addedQueuesMin {
		hasRoom = sub.hasRoom
	}
	if len(entries) > 0 && !hasRoom(queueBytes*int64(len(entries))) {
		return fullFor(sub.account(), errStateFull)
	}

	// The start is logged, or a restart would choose a later one and skip what came in between.
	err := sub.commit(entries...)
	if err == nil {
		sub.readable[retry] = n
	}
	return err
}

// done reports whether the run has enough, or has held the subscription's lock for long enough.
func (p *search) done() bool {
	isStopped := p.blocked || p.unread.wouldBlock
	return isStopped || p.found || p.full || p.work <= 0 || len(p.res.Messages) >= p.r.Count
}

// The orders in which a pop reads its topic and the retry topics, as values of Handle.Retry.
var topicFirst, topicLast = []uint8{0, 1, 2}, []uint8{1, 2, 0}

// collect reads messages from the topic and its retry topics into the result, and lists their
// deliveries in p.w.entries for the caller to commit.
func (p *search) collect() *wire.Error {
	sub := p.sub
	r := p.r

	// A client that has lost the response to an ordered pop sends the same attempt id again. The
	// batch that it never saw blocks its queues, so it gets that batch and nothing else.
	if r.Ordered && sub.attempts[r.AttemptID] > 0 {
		if err := p.repeatAttempt(); err != nil {
			return err
		}
		mustWait := p.needsRoom > 0 || p.unread.onDisk()
		if p.found || len(p.w.entries) > 0 || mustWait {
			return nil
		}
	}

	// Deliveries stay in memory until they end, so a group that does not acknowledge must be
	// stopped before it takes more.
	if !p.r.Probe && (!sub.hasRoomToContinue(deliveryBytes*int64(r.Count)) || sub.owned[r.Owner] >= ownedMax) {
		return fullFor(sub.account(), errStateFull)
	}

	byPriority := p.byPriority()
	start, retriesFirst := p.readOrder(byPriority)
	order := topicFirst
	if r.Ordered {
		// An ordered pop reads the retry topics first. Its own failures are repeated in place and
		// never go there. So the retry topics have only dead letters that were given back, and
		// messages that failed before the group became ordered. Both are older than the messages in
		// the topic itself.
		order = topicLast
	} else if p.sub.s.o.Store.IntN(100) < retriesFirst {
		// Some pops read the retry topics first, since a backlog in the topic would otherwise
		// starve the retries.
		order = topicLast
	}
	for _, retry := range order {
		// The retries of all queues may share queue 0, so the request's queue id does not apply.
		id := r.QueueID
		if retry != 0 {
			id = AnyQueue
		}
		goesFirst := byPriority || (r.Ordered && retry != 0)
		if err := p.readTopic(retry, id, start, goesFirst); err != nil {
			return err
		}
	}
	return nil
}

// repeatAttempt serves an ordered pop that the client has sent again, with the same attempt id,
// because it lost the response. It delivers the same messages again, and does not count that as an
// attempt.
//
// It leaves alone a batch that was taken by a pop which arrived later than this pop. In that case
// this pop is the one that the client has given up, on a connection whose end the broker has not
// noticed. Repeating the batch would invalidate the handles with which the client is working.
func (p *search) repeatAttempt() *wire.Error {
	r := p.r
	p.stampAfterAttempt()
	for q := range p.sub.eachQueue {
		isRequested := r.QueueID == AnyQueue || r.QueueID == q.id || q.retry != 0
		isLost := q.attempt == r.AttemptID && q.takenBy <= p.arrival
		if isLost && isRequested && !p.done() {
			if err := p.repeat(q, r.CountsRepeat); err != nil {
				return err
			}
		}
	}
	return nil
}

// stampAfterAttempt makes the handles of a repeated attempt differ from those of its lost response,
// even if both pops come in the same millisecond. Otherwise the end of the old connection would
// give back the messages with which the client is working.
func (p *search) stampAfterAttempt() {
	for q := range p.sub.eachQueue {
		if batch := q.batch(); q.attempt == p.r.AttemptID && len(batch) > 0 {
			p.popTime = stamp(p.popTime, batch[0].popTime+1)
		}
	}
}

// readOrder returns the queue id at which a pop begins to look for messages, or -1 for the highest
// queue first. It also returns the percentage of pops that read the retry topics before the topic.
func (p *search) readOrder(byPriority bool) (start, retriesFirst int) {
	c := p.sub.s.config.Load()
	switch {
	case !byPriority && p.now < p.sub.catchesUpUntil:
		// The group has a backlog on the disk. Go through its queues in order, so that a pop finds
		// the records that the previous pops have had fetched.
		return int(p.sub.catchesUpAt), c.PopFromRetryProbability
	case !byPriority:
		// A fixed start would starve the later queues while the first has a backlog.
		return p.sub.s.o.Store.IntN(int(max(p.sub.readable[0], 1))), c.PopFromRetryProbability
	case c.PriorityOrderAsc:
		return -1, c.PopFromRetryProbabilityForPriority // the highest queue has the highest priority
	}
	return 0, c.PopFromRetryProbabilityForPriority
}

// byPriority reports whether this pop reads the queues in the order of their priority. The group's
// priority.factor is the percentage of pops that do.
func (p *search) byPriority() bool {
	if p.sub.topicRef.Config().Attributes["message.type"] != "PRIORITY" {
		return false
	}
	factor, err := strconv.Atoi(p.sub.groupRef.Config().Attributes["priority.factor"])
	return err != nil || p.sub.s.o.Store.IntN(100) < factor
}

// readTopic reads ready queues; id and start are as for waitList.take. goesFirst means that the
// messages of each queue must precede those of the queues that the pop would read after it.
func (p *search) readTopic(retry uint8, id message.QueueID, start int, goesFirst bool) *wire.Error {
	sub := p.sub
	read := &p.w.read
	read.clear()
	for !p.done() {
		next := sub.waits.take(retry, id, start)
		if next < 0 {
			break
		}

		// A retry topic is created by the first retry, so its first arrival comes before its queue
		// is open. After a failure the mark goes back, for the next pop to try again.
		if retry != 0 && int32(next) >= sub.readable[retry] {
			if err := p.openQueues(retry, sub.s.o.Topics.Lookup(sub.names[retry])); err != nil {
				sub.waits.mark(retry, next)
				return err
			}
		}
		if int32(next) >= sub.readable[retry] {
			continue // openQueues marks it again if it becomes readable
		}

		// An arrival can mark a queue again during the run. A second read would take the same
		// messages, because the entries of the first are not applied yet.
		q := sub.queues[retry][next]
		var err *wire.Error
		if isNew := read.add(int(next)); isNew {
			restBefore := p.res.Rest
			err = p.readQueue(q)
			p.noteProgress(q, p.res.Rest-restBefore)
			p.blocked = goesFirst && p.unread.onDisk()
		}
		sub.touch(q) // settle marks it again if there is more
		if err != nil {
			return err
		}
	}
	return nil
}

// noteProgress follows the read of q, which has left rest messages. While the group catches up, the
// next search begins at the first queue that waits for the disk. Without such a queue it begins
// after the last queue that was read, unless one more pop can finish that queue.
func (p *search) noteProgress(q *queue, rest int64) {
	sub := p.sub
	if q.retry != 0 || p.hasNextStart || p.unread.wouldBlock {
		return
	}
	sub.catchesUpAt = q.id
	switch {
	case p.unread.onDisk():
		p.hasNextStart = true
		sub.catchesUpUntil = p.now + catchUpTime
	case p.awaitsRoom(): // the search is repeated for the message of q
	case rest == 0 || rest > int64(p.r.Count):
		sub.catchesUpAt = (q.id + 1) % message.QueueID(sub.readable[0])
	}
}

// readQueue takes messages from a queue that was marked as ready.
func (p *search) readQueue(q *queue) *wire.Error {
	sub := p.sub

	// Enough queues are being fetched. With a backlog in a thousand queues, each search would
	// otherwise ask the kernel about every queue, and fetch records long before they are needed.
	if p.unread.diskWaits >= diskWaitsMax && q.source != nil && len(q.batch()) == 0 {
		if _, isRecent := q.source.Units(p.w.units[:1], q.next); !isRecent {
			return nil
		}
	}

	// First apply a pending offset reset, and any offset that a pull consumer or an administrator
	// has committed, so that the read starts at the right offset.
	if offset, ok := sub.s.o.Offsets.TakeReset(sub.groupName, sub.names[q.retry], q.id); ok {
		if err := sub.seek(q, offset, p.now); err != nil {
			return err
		}
	}
	if err := sub.follow(q, p.now); err != nil {
		return err
	}

	// The ready mark is only a hint. For example, a new message also marks a queue that an
	// unacknowledged ordered batch blocks.
	if !sub.hasWork(q, p.now) {
		return nil
	}
	// The batch has expired, and no later message may overtake it.
	if len(q.batch()) > 0 {
		return p.repeat(q, true)
	}
	return p.readNew(q)
}

// readNew takes messages that were never delivered.
func (p *search) readNew(q *queue) (err *wire.Error) {
	r := p.r
	before := len(p.w.entries)

	// Retention may have deleted the messages at q.next.
	c := q.source.Cursor(max(q.next, q.source.First()), q.source.Max(), p.w.units[:], p.mode)
	c.ReadFor(&p.consumer)
	c.Expect(r.Count - len(p.res.Messages))

	next := c.Offset() // the first offset that is neither taken nor skipped
	units := p.unitFilter()
	for ; !p.done() && c.Next(); next++ {
		p.work--
		next = c.Offset() // offsets can have gaps
		if u := c.Unit(); units.admits(u) {
			var got outcome
			if got, err = p.take(q, next, *u, 0, nil); got == left {
				break
			}
		}
	}
	// If retention has overtaken the cursor, the next run starts at the new first message.
	if cause := c.Err(); cause != nil && !errors.Is(cause, store.ErrOutOfRange) {
		p.leave(cause)
	} else {
		next = q.source.AfterLastGap(next)
	}
	p.res.Rest += int64(max(0, q.source.Max()-next))

	switch added := p.w.entries[before:]; {
	case len(added) == 0:
		// Nothing was delivered, but the filter may have skipped messages. Move the position in
		// memory only. A log record is not needed, since the filter skips the same messages again
		// after a restart.
		q.next = max(q.next, next)
	case added[len(added)-1].offset != next-1:
		// A delivery moves the position only past itself, not past what was skipped after it.
		p.w.entries = append(p.w.entries, q.entry(opSkip, next))
	}
	p.setAttempt(q, before)
	return err
}

// setAttempt records an ordered pop's attempt id in q, so that a repetition of the request gets the
// same messages. It does nothing unless the pop has added entries for q, which begin at the index
// before.
func (p *search) setAttempt(q *queue, before int) {
	if !p.r.Ordered || len(p.w.entries) == before {
		return
	}
	q.takenBy = p.arrival
	if q.attempt != p.r.AttemptID {
		p.w.entries = append(p.w.entries, q.attemptEntry(p.r.AttemptID))
	}
}

// countsAgainst reports whether the expiry of d, one of the messages of an ordered pop, uses up an
// attempt. A consumer that fails the first message never gets to the others, which must not become
// dead letters with it. If the client makes the dead letters itself (AttemptsMax is 0), every
// message counts, as in Apache RocketMQ.
func (p *search) countsAgainst(d *delivery) bool {
	isFirst := d == d.queue.batch()[0]
	return d.countsAsAttempt() && (isFirst || p.r.AttemptsMax == 0)
}

// repeat delivers the messages of the queue's ordered pop again, from the first unacknowledged
// message on, including later messages that were acknowledged. Those that do not fit follow in
// later pops. counted says whether the repetition counts as an attempt.
func (p *search) repeat(q *queue, counted bool) (err *wire.Error) {
	if p.r.Probe {
		p.found = true
		return nil
	}
	if p.mode == store.NonBlocking { // these messages are older, and their units may be on disk
		p.leave(store.ErrWouldBlock)
		return nil
	}

	before := len(p.w.entries)
	batch := q.batch()
	results := len(p.res.Messages)
	for ; len(batch) > 0 && !p.done(); batch = batch[1:] {
		d := batch[0]

		// An acknowledged message is repeated only to follow an earlier repeated message. If all
		// earlier messages have become dead letters, skip it: their acks end its delivery too.
		if d.is(flagAcked) && len(p.res.Messages) == results {
			continue
		}
		repeats := d.repeats
		if counted && p.countsAgainst(d) {
			repeats++
		}

		got := missing
		if u, cause := p.sub.unit(&p.consumer, d); cause == nil {
			got, err = p.take(q, d.offset, u, repeats, d)
		} else if !isMissing(cause) {
			got = p.leave(cause)
		}
		if got == left {
			break
		}

		// A message that is gone, or is now a dead letter, must not block the queue any longer.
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

	// What did not fit becomes due and unacknowledged, so that it follows as soon as this part is
	// acknowledged. If this repetition does not count, neither does that of the rest.
	var rest []entry
	for _, d := range batch {
		e := d.entry(d.lease)
		e.due = min(e.due, p.now)
		e.flags &^= flagAcked | flagRenewed | flagSuspended
		if !counted || !p.countsAgainst(d) {
			e.flags |= flagSuspended
		}
		rest = append(rest, e)
	}

	// Put the entries for the rest of the batch first. They clear flagAcked, and an ack among the
	// other new entries would otherwise end the deliveries that still have that flag.
	p.w.entries = slices.Insert(p.w.entries, before, rest...)
	p.setAttempt(q, before)
	return err
}
