package pop

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"peregrine/broker/filter"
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
	// The body of a new message is loaded after the lock is released; see loadBodies. A repeated
	// message may be one whose body could not be loaded then, and now needs a verdict.
	if got == taken && !fresh {
		got = p.load(m)
	}
	if got != taken {
		return got, nil
	}
	m.ReconsumeTimes = addCounts(m.View.ReconsumeTimes, repeats)

	// The client chooses the filter, and a costly one must not keep the lock for longer.
	if fresh && r.Filter != nil {
		cost := r.Filter.Cost(len(m.View.Properties))
		p.work -= cost / recordUnitBytes
		p.filterCost += cost
	}

	switch {
	case p.mode == store.NonBlocking && p.filterCost > filter.LoopCostMax:
		return p.dropUnreadable(store.ErrWouldBlock), nil
	case fresh && !p.sub.selects(r, q.retry, &m.View): // a repeated message was selected before
		return p.passOver(q, offset, &m.View), nil
	case r.Probe:
		p.found = true
		return left, nil
	case r.AttemptsMax > 0 && m.ReconsumeTimes >= r.AttemptsMax && !strings.HasPrefix(r.Topic, wire.DLQPrefix):
		got, err := p.moveToDeadLetters(m)
		// Log that the message was skipped. A filter's skip needs no record, but here a restart
		// would read the message again and store a second dead letter. If the message already has a
		// delivery, search.repeat logs an ack instead.
		if got == skipped && fresh {
			p.w.entries = append(p.w.entries, q.entry(opSkip, offset+1))
		}
		return got, err
	}

	// An event loop cannot give a message back in loadBodies, so it validates the body now.
	if p.mode == store.NonBlocking {
		if got := p.load(m); got != taken {
			return got, nil
		}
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

// moveToDeadLetters takes m, which has used its attempts, out of the result, and stores it in the
// dead letter queue.
func (p *search) moveToDeadLetters(m *Message) (outcome, *wire.Error) {
	if p.mode == store.NonBlocking { // the dead letter topic may have to be created
		return p.dropUnreadable(store.ErrWouldBlock), nil
	}
	if got := p.load(m); got != taken {
		return got, nil
	}
	defer p.res.dropLast()
	if err := p.sub.deadLetter(&m.View, m.ReconsumeTimes); err != nil {
		return left, err
	}
	p.countDeadLetter(len(m.Record))
	return skipped, nil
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

// read appends a message to the result, within the limits on the result's size. Its body may have
// yet to be loaded. earlier is the message's existing delivery if it is being repeated, and
// otherwise nil.
func (p *search) read(source *store.Queue, offset message.QueueOffset, u store.Unit, earlier *delivery) (*Message, outcome) {
	res := p.res
	if earlier.isCopied() {
		source, offset = p.sub.placeOf(earlier)
	}

	// The size is needed before the read, to see whether the record fits.
	u, err := res.views.Resolve(source, offset, u)
	if err != nil && !isMissing(err) {
		return nil, p.leave(err)
	}
	if u.Hidden() {
		return nil, missing
	}

	size := int(min(max(int64(u.Size), 0), p.sub.s.o.Store.SegmentBytes())) // a corrupt unit can claim any size
	p.full = !p.fits(size)
	if p.full {
		return nil, left
	}

	res.Messages = append(res.Messages, Message{})
	m := &res.Messages[len(res.Messages)-1]
	err = res.views.Message(source, offset, u, &m.Viewed)
	if err == nil && earlier.isCopied() {
		if err = m.Load(); err == nil {
			m.Record, err = p.sub.unwrap(earlier, &m.View)
		}
	}
	p.work -= recordUnits
	if p.mode == store.Blocking {
		p.work -= len(m.Record) / recordUnitBytes
	}
	m.size = size
	res.bytes += size
	if err != nil {
		return nil, p.dropUnreadable(err)
	}
	return m, taken
}

// fits reports whether the result can take a record of that size.
func (p *search) fits(size int) bool {
	res := p.res
	switch total := res.bytes + size; {
	case len(res.Messages) > 0 && total > min(resultBytesMax, cmp.Or(p.r.QuotaBytes, resultBytesMax)):
		// The first message is exempt from these limits, or a large message could never be popped.
	case p.r.RoomBytes > 0 && total > p.r.RoomBytes:
		p.needsRoom = size
	default:
		return true
	}
	return false
}

// awaitsRoom reports whether the search has ended at its first message, which exceeds
// Request.RoomBytes. The pop then searches again with room for that message, and must begin at the
// same place. Otherwise smaller messages elsewhere could be taken instead, every time.
func (p *search) awaitsRoom() bool { return p.needsRoom > 0 && len(p.res.Messages) == 0 }

// load reads the body of m, the last message of the result, or takes m out of the result.
func (p *search) load(m *Message) outcome {
	if err := m.Load(); err != nil {
		return p.dropUnreadable(err)
	}
	return taken
}

func (p *search) dropUnreadable(cause error) outcome {
	p.res.dropLast()
	if isMissing(cause) {
		return missing
	}
	return p.leave(cause)
}

// loadBodies completes the messages that a search has chosen and logged. It runs without the
// subscription's lock, so that reading and checking large bodies delays no other pop or ack.
//
// A message whose body cannot be read is given back. Its retry reads it again, and reports it as
// lost if it is corrupt. An ordered pop also gives back the later messages, which must not overtake
// it. The error is for a pop that has no message left.
func (s *Service) loadBodies(p *Poll) (rejection *wire.Error) {
	res := &p.Result
	var unsent []Handle
	loaded := 0
	for i := range res.Messages {
		m := &res.Messages[i]
		if p.Ordered && len(unsent) > 0 {
			unsent = append(unsent, m.Handle)
		} else if err := m.Load(); err == nil {
			res.Messages[loaded] = *m
			loaded++
		} else {
			unsent = append(unsent, m.Handle)
			if !isMissing(err) {
				rejection = readFailed(err)
			}
		}
	}
	if len(unsent) == 0 {
		return nil
	}
	s.GiveBack(p.Group, p.Topic, unsent, Unsent)
	res.Messages = slices.Delete(res.Messages, loaded, len(res.Messages))
	if loaded > 0 {
		return nil
	}
	res.Release()
	return rejection
}

// leave notes why a message cannot be read now.
func (p *search) leave(cause error) outcome {
	store.ChargeFetch(cause, p.r.Account)
	p.unread.note(cause)
	return left
}

// dropLast undoes a read.
func (res *Result) dropLast() {
	last := len(res.Messages) - 1
	res.bytes -= res.Messages[last].size
	res.Messages = slices.Delete(res.Messages, last, last+1)
	res.views.Unread()
}

// isMissing reports whether a message is deleted or corrupt, so that reading it again cannot help.
func isMissing(err error) bool {
	return errors.Is(err, store.ErrOutOfRange) || errors.Is(err, store.ErrNoRecord)
}
