package pop

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// outcome is what a pop did with a message.
type outcome uint8

const (
	taken   outcome = iota
	left            // for a later pop
	skipped         // by the filter, or moved to the dead letter queue
	missing         // deleted or corrupt
)

// take reads the message at offset, adds it to the result and lists its delivery, unless the filter
// skips it or it becomes a dead letter. earlier is the message's existing delivery if it is being
// repeated, and otherwise nil.
func (p *search) take(q *queue, offset message.QueueOffset, u store.Unit, repeats int32, earlier *delivery) (outcome, *wire.Error) {
	r := p.r
	fresh := earlier == nil
	m, got := p.read(q.source, offset, u, earlier)
	if got != taken {
		return got, nil
	}
	m.ReconsumeTimes = addCounts(m.View.ReconsumeTimes, repeats)

	// The client chooses the filter, and a costly one must not keep the lock for longer.
	if fresh && r.Filter != nil {
		p.work -= r.Filter.Cost(len(m.View.Properties)) / recordUnitBytes
	}

	switch {
	case fresh && !p.sub.selects(r, q.retry, &m.View): // a repeated message was selected before
		p.res.dropLast()
		return skipped, nil
	case r.Probe:
		p.found = true
		return left, nil
	case r.AttemptsMax > 0 && m.ReconsumeTimes >= r.AttemptsMax && !strings.HasPrefix(r.Topic, wire.DLQPrefix):
		if p.mode == store.NonBlocking { // the dead letter topic may have to be created
			p.res.dropLast()
			return p.leave(store.ErrWouldBlock), nil
		}
		err := p.sub.deadLetter(&m.View, m.ReconsumeTimes)
		size := len(m.Record)
		p.res.dropLast()
		if err != nil {
			return left, err
		}
		p.countDeadLetter(size)
		// Log that the message was skipped. A filter's skip needs no record, but here a restart
		// would read the message again and store a second dead letter. If the message already has a
		// delivery, search.repeat logs an ack instead.
		if fresh {
			p.w.entries = append(p.w.entries, q.entry(opSkip, offset+1))
		}
		return skipped, nil
	}

	// The entry has everything that a restart needs to accept the handle and to retry on time.
	e := q.entry(opDeliver, offset)
	e.popTime = p.popTime
	e.invisible = message.Millis(r.Invisible.Milliseconds())
	e.repeats = repeats
	e.due = e.popTime + e.invisible

	// Renewal is one distant due time, not a periodic change. Release brings it forward.
	if r.Owner != 0 {
		e.owner = r.Owner
		e.due = max(e.due, e.popTime+message.Millis(p.sub.s.config.Load().RenewMaxTimeMillis))
		e.flags = flagRenewed
	}
	if r.Ordered {
		e.flags |= flagOrdered
	}

	m.Handle = Handle{Retry: q.retry, Ordered: r.Ordered, QueueID: q.id, Offset: offset, PopTime: e.popTime, Invisible: e.invisible}
	p.w.entries = append(p.w.entries, e)
	return taken, nil
}

// countDeadLetter counts a message that a pop has moved to the dead letter queue. It ends the
// search once that has moved more than the pop could have delivered, so that the consumer's quota
// applies before the next search.
func (p *search) countDeadLetter(size int) {
	p.dead++
	p.deadBytes += size
	if p.dead > p.r.Count || (p.r.QuotaBytes > 0 && p.deadBytes > p.r.QuotaBytes) {
		p.work = 0
	}
}

// selects reports whether a record belongs to the request.
func (sub *subscription) selects(r *Request, retry uint8, v *message.View) bool {
	return sub.s.belongsTo(sub.subKey, retry, v) && (r.Filter == nil || r.Filter.MatchProperties(v.Properties))
}

// belongsTo reports whether a subscription may have a record of its topic or of a retry topic.
// Groups a, a_b and a_b_c share %RETRY%a_b_c, and must not receive each other's messages.
func (s *Service) belongsTo(key subKey, retry uint8, v *message.View) bool {
	hasTenants := s.config.Load().HasPolicies()
	if retry == 0 {
		return !hasTenants || !topics.IsForeignRetry(v)
	}
	// Do not deliver a retry from before the deletion of its topic. The retry topic is normally
	// deleted with the topic, but survives if its name is shared or if a crash interrupts the
	// deletion.
	if s.config.Load().ClearRetryTopicWhenDeleteTopic && s.o.Store.TopicDeletedAfter(key.topic, v.PhyOffset) {
		return false
	}
	if origin, ok := message.GetProperty(v.Properties, message.PropertyOriginGroup); ok {
		return string(origin) == key.group
	}
	if hasTenants && retry == 1 {
		return topics.IsUnnamedPopRetry(v)
	}
	// The record does not name its group. Accept it if it is in the retry topic to which new
	// retries go, since a copy may have had no room for the property; see copyOf. If the v1 retry
	// topic is no longer written to, accept the record only if that topic is not also the pull
	// retry topic of another group, such as %RETRY%a_b for group a_b.
	return retry != 1 || !s.config.Load().EnableRetryTopicV2 ||
		s.o.Groups.Find(strings.TrimPrefix(string(v.Topic), wire.RetryPrefix)) == nil
}

// read appends a record to the result, within the limits on the result's size. earlier is the
// message's existing delivery if it is being repeated, and otherwise nil.
func (p *search) read(source *store.Queue, offset message.QueueOffset, u store.Unit, earlier *delivery) (*Message, outcome) {
	res := p.res
	if earlier.isCopied() {
		source, offset = p.sub.placeOf(earlier)
	}

	// Resolving the unit of a batch may read the queue's file, and a large record takes long to
	// copy.
	if p.mode == store.NonBlocking && (u.IsInner() || int(u.Size) > resultBytesMax) {
		return nil, p.leave(store.ErrWouldBlock)
	}

	// The size is needed before the read, to reserve memory for it.
	u, err := p.reader.Resolve(source, offset, u)
	if err != nil && !isMissing(err) {
		return nil, p.leave(err)
	}
	if u.Hidden() {
		return nil, missing
	}

	// The size is clamped because a corrupt unit can claim any size. The first message of a result
	// is exempt from resultBytesMax, or a large message could never be popped.
	size := min(max(int64(u.Size), 0), p.sub.s.o.Store.SegmentBytes())
	p.full = len(res.Messages) > 0 && int64(res.bytes)+size > int64(min(resultBytesMax, cmp.Or(p.r.QuotaBytes, resultBytesMax)))
	if p.full {
		return nil, left
	}

	// If other pops hold all the memory, this one returns what it has, or waits for room.
	p.full = !res.budget.take(res.account, copies*size)
	if p.full {
		p.needs = copies * size
		return nil, left
	}

	dst := res.bufferFor(size)
	p.work -= recordUnits + int(size/recordUnitBytes)
	res.Messages = append(res.Messages, Message{})
	m := &res.Messages[len(res.Messages)-1]
	start := len(*dst)
	buf, err := p.readRecord(source, *dst, offset, u, &m.View)
	if err == nil && earlier.isCopied() {
		buf, err = p.sub.unwrap(buf[:start], earlier, &m.View)
	}
	if err != nil {
		res.Messages = res.Messages[:len(res.Messages)-1]
		res.budget.release(res.account, copies*size)
		if isMissing(err) {
			return nil, missing
		}
		return nil, p.leave(err)
	}

	*dst = buf
	m.Record = slices.Clip(buf[start:]) // an append to it must not overwrite the next record
	res.bytes += len(m.Record)
	res.reserved += copies * int64(len(m.Record))
	if spare := size - int64(len(m.Record)); spare > 0 { // size was only an upper bound
		res.budget.release(res.account, copies*spare)
	}
	return m, taken
}

func (p *search) readRecord(q *store.Queue, dst []byte, offset message.QueueOffset, u store.Unit, v *message.View) ([]byte, error) {
	if p.mode == store.NonBlocking {
		return q.ReadHotRecord(dst, offset, u, v)
	}
	return p.reader.Read(q, dst, offset, u, v)
}

// leave notes why a message cannot be read now.
func (p *search) leave(cause error) outcome {
	store.ChargeFetch(cause, p.r.Account)
	p.unread.note(cause)
	return left
}

// copies is how many times a record is in memory at most: in the result and in the response.
const copies = 2

// dropLast undoes a read.
func (res *Result) dropLast() {
	last := len(res.Messages) - 1
	size := len(res.Messages[last].Record)
	for _, buf := range slices.Backward(res.buffers) {
		if len(*buf) > 0 { // a failed or undone read may have left later buffers empty
			*buf = (*buf)[:len(*buf)-size]
			break
		}
	}
	res.Messages[last] = Message{}
	res.Messages = res.Messages[:last]
	res.bytes -= size
	res.reserved -= copies * int64(size)
	res.budget.release(res.account, copies*int64(size))
}

// isMissing reports whether a message is deleted or corrupt, so that reading it again cannot help.
func isMissing(err error) bool {
	return errors.Is(err, store.ErrOutOfRange) || errors.Is(err, store.ErrNoRecord)
}
