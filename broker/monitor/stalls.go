package monitor

import (
	"cmp"
	"fmt"
	"slices"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/store"
	"peregrine/wire"
)

// place identifies where a message is: a queue by topic and id, or a lite topic by its name in lite
// and its parent in topic.
type place struct {
	topic, lite string
	id          message.QueueID
}

// head is the first unfinished message of a queue that a member is working on. If it stays the same
// for long, it is holding up the queue.
type head struct {
	place
	queue  *store.Queue // nil for a lite topic
	offset message.QueueOffset
	end    message.QueueOffset // of what has been delivered
	behind int64               // the later messages in the queue
	// own is how many messages in flight cannot count as consumed until this first message is
	// finished, including that message.
	own      int64
	member   string // "" if it is not known
	attempts int32  // its deliveries by POP; 0 if the client retries it by itself
	ordered  bool
	pulled   bool
	unheard  bool // no pull of that message has reached this master
}

// holdings describes the unfinished messages that the members of a group have received of one
// topic.
type holdings struct {
	heads []head
	// postponed counts the POP deliveries that a consumer has failed by choosing a new invisible
	// time; see pop.Holding.
	postponed int64
}

func (m *Monitor) holdingsOf(g *observed, p *Progress) (h holdings) {
	if p.isLite {
		for _, b := range m.o.Lite.OpenBatches(g.Group, liteHeadsMax) {
			h.heads = append(h.heads, head{place: place{topic: p.Topic, lite: b.LiteTopic}, offset: b.Offset, own: b.Messages,
				member: b.ClientID, attempts: b.Attempts, ordered: true})
		}
		return h
	}
	for _, q := range p.Queues {
		if q.Lag() == 0 || q.Queue == nil {
			continue
		}
		first := head{place: place{topic: q.Queue.Topic(), id: q.ID}, queue: q.Queue, offset: q.Committed, end: q.Delivered,
			behind: q.Lag() - 1, own: q.InFlight}
		popped, isPopped := m.o.Pops.Holding(p.Group, first.topic, q.ID)
		if !isPopped {
			if m.describePulled(g, &first) {
				h.heads = append(h.heads, first)
			}
			continue
		}
		h.postponed += popped.Postponed
		if popped.Offset < 0 {
			continue
		}
		first.offset = popped.Offset
		first.member = g.memberOn(func(conn clients.ConnID) bool { return conn == popped.Owner })
		first.attempts = popped.Attempts
		first.ordered = popped.Ordered
		if !popped.Ordered {
			first.own = 1
		}
		h.heads = append(h.heads, first)
	}
	return h
}

// describePulled fills in h, the first unfinished message of a queue that has no POP deliveries. It
// reports whether that message is to be watched for a stall: a pull consumer has the message, or
// should have asked for it.
func (m *Monitor) describePulled(g *observed, h *head) bool {
	if len(g.members) == 0 || g.members[0].SDK != "" {
		return false
	}
	reader, _, hasPulled := m.o.Pulled.Reader(g.NameBytes(), []byte(h.topic), h.id)
	h.pulled = true
	h.member = g.memberOn(func(conn clients.ConnID) bool { return hasPulled && uint32(conn) == reader })

	queue := wire.MessageQueue{Topic: h.topic, BrokerName: m.Config().BrokerName, QueueID: int32(h.id)}
	if owner := m.o.Locks.Owner(g.Name(), queue, message.SteadyNow()); owner != "" {
		h.ordered = true
		h.member = owner
		// The lock's owner is no longer a member, as after a crash. The next member must wait until
		// the lock expires, so the message is not what holds up the queue.
		if !slices.ContainsFunc(g.members, func(c clients.Member) bool { return c.ID == owner }) {
			return false
		}
	}
	if hasPulled && (h.ordered || h.end > h.offset) {
		return h.end > h.offset || g.filterOf(*h) != nil
	}

	// Either no member has taken the queue, or its member has stopped pulling, as a client does
	// while its buffer is full.
	h.unheard = true
	h.end = h.queue.Max()
	return g.online.Subscription([]byte(h.topic)) != nil && !m.o.Pops.Active(g.Name(), h.topic)
}

// stall records for how long the samples have found the same head, which is the first unfinished
// message of a queue. If that lasts for a diagnosis window, the message may be reported as stuck.
type stall struct {
	offset  message.QueueOffset // that of the head
	member  string
	unheard bool
	since   message.Millis
	// overtaken is the value of groupHistory.consumed at which the members will have finished as
	// many messages as they had in flight, apart from the head, when the stall began. Until then,
	// the head may simply be waiting in a client's buffer behind those messages.
	overtaken int64
	// stoodStill is set once the whole group has finished nothing for a window of this stall. The
	// head then stays stuck when an operator frees another queue. Overtaken may never be reached in
	// that case, because it counts the messages behind the heads of all blocked queues.
	stoodStill bool

	// A pull consumer need not commit the messages that its filter skips, so its offset can stand
	// still at a message that it does not want. suspect is the first offset from the head on that
	// is not known to be skipped by the filter.
	suspect    message.QueueOffset
	isWanted   bool // suspect passes the filter, and has been delivered
	isSkipping bool // the last search has found nothing that passes it
}

// sampleStalls records for each head, the first unfinished message of a queue, since when it has
// stayed the same. It continues the stalls in last, the previous sample, which may be nil. allDone
// is the value that groupHistory.consumed will have when all messages now in flight are finished.
// standsStill says that the group has finished no message for a window.
func (s *sampler) sampleStalls(g *observed, heads []head, last *topicHistory, allDone int64, standsStill bool) map[place]stall {
	if len(heads) == 0 || len(g.members) == 0 {
		return nil
	}
	if last == nil {
		last = new(topicHistory)
	}
	stalls := make(map[place]stall, len(heads))
	for _, h := range heads {
		fresh := stall{offset: h.offset, member: h.member, unheard: h.unheard, since: s.next.at,
			overtaken: allDone - h.own, suspect: h.offset}
		matcher := g.filterOf(h)
		fresh.isWanted = matcher == nil
		st, known := last.stalls[h.place]
		switch {
		case !known || !st.continues(h):
			st = fresh
		case !st.isWanted:
			// No message that passes the filter had been delivered at the last sample. Search on,
			// and time the stall from now, since such a message may have only just arrived.
			suspect, found := firstMatch(h.queue, st.suspect, h.queue.Max(), matcher)
			fresh.suspect = suspect
			fresh.isWanted = found && suspect < h.end
			fresh.isSkipping = !found
			st = fresh
		}
		st.stoodStill = st.stoodStill || (standsStill && s.next.lasted(st.since))
		stalls[h.place] = st
	}
	return stalls
}

// continues reports whether the head h is still the stalled message. For a pull, the member must be
// the same too, so that a member which takes a queue over gets the full time again. For POP the
// member does not matter, because an ordered message may fail on one member after the other.
func (st stall) continues(h head) bool {
	return st.offset == h.offset && st.unheard == h.unheard && (!h.pulled || st.member == h.member)
}

// skipped returns the total lag of the queues in which the members' filter has matched no message.
// That lag is no backlog, since the members will skip it.
func (t *topicHistory) skipped(heads []head) (n int64) {
	for _, h := range heads {
		if st := t.stalls[h.place]; st.isSkipping && st.continues(h) {
			n += h.behind + 1
		}
	}
	return n
}

// filterOf returns the filter of the group's pull consumers for the queue of h, or nil if there is
// none. With a filter, the group's offset may stand still at a message that no member wants.
func (g *observed) filterOf(h head) *filter.Matcher {
	if !h.pulled {
		return nil
	}
	if s := g.online.Subscription([]byte(h.topic)); s != nil && !s.Matcher.All() {
		return &s.Matcher
	}
	return nil
}

// firstMatch returns the offset of the first message in [from, end) that passes a filter, which may
// be nil. It checks a limited number of messages. If it finds none, it returns the offset at which
// the next search should continue.
func firstMatch(q *store.Queue, from, end message.QueueOffset, matcher *filter.Matcher) (_ message.QueueOffset, found bool) {
	if matcher == nil {
		return from, true
	}
	count := message.QueueOffset(tagScanMax)
	if matcher.IsSQL() {
		count = recordScanMax
	}
	var reader store.MessageReader
	var v message.View
	for end = min(end, from+count); from < end; from++ {
		u, err := q.UnitAt(from)
		if err != nil || u.Hidden() || !matcher.Match(u.Tags) {
			continue
		}
		if _, err := reader.Read(q, nil, from, u, &v); err == nil && matcher.MatchProperties(v.Properties) {
			return from, true
		}
	}
	return from, false
}

// stuck is a message that has been the first unfinished message of its queue for at least a
// diagnosis window.
type stuck struct {
	head
	since message.Millis
}

// stuckHeads returns the messages that hold up the queues of a topic, the oldest stall first.
func (d *examination) stuckHeads(p *Progress, t *topicHistory) (list []stuck) {
	if len(t.stalls) == 0 {
		return nil
	}
	for _, h := range d.holdingsOf(d.observed, p).heads {
		st, known := t.stalls[h.place]
		if !known || !st.continues(h) || !st.isWanted || !d.history.lasted(st.since) {
			continue
		}
		// If no member has pulled the message, wait for a second window, because clients take up to
		// a window to find a new master. Also wait while a quota has recently delayed their pulls.
		if h.unheard && !(d.history.lasted(st.since+d.history.window) && d.history.lasted(t.limitedAt)) {
			continue
		}
		if st.stoodStill || d.past.consumed >= st.overtaken || h.attempts > 1 {
			h.behind -= int64(st.suspect - h.offset)
			h.offset = st.suspect
			list = append(list, stuck{h, st.since})
		}
	}
	slices.SortStableFunc(list, func(a, b stuck) int { return cmp.Compare(a.since, b.since) })
	return list
}

// checkStalls reports whether a message holds up a queue of the topic.
func (d *examination) checkStalls(p *Progress, t *topicHistory) bool {
	list := d.stuckHeads(p, t)
	if len(list) == 0 {
		return false
	}
	h := list[0]
	f := diagnosis.Finding{Cause: diagnosis.HangingMessage, Topic: p.Topic, Member: h.member, Seconds: d.secondsSince(h.since)}
	f.Message = d.describe(h.place, h.offset)
	f.Blockers = d.blockersAmong(list)
	holder := "a member"
	stack := fmt.Sprintf(`find it with "peregrine group members %s" and look at its threads`, shell.Word(d.Name()))
	if h.member != "" {
		holder = "member " + h.member
		stack = fmt.Sprintf(`see what the member does with "peregrine group stack %s %s"`, shell.Word(d.Name()), shell.Word(h.member))
	}
	what := d.nameOf(f.Message)
	lasted := seconds(f.Seconds)
	var others string
	if h.behind > 0 && (h.ordered || h.pulled) {
		others = ", with " + plural.Count(h.behind, "message") + " behind it"
	}
	if len(list) > 1 {
		others += ", and the same holds in " + plural.Count(len(list)-1, "other queue")
	}

	switch {
	case h.ordered && h.attempts > 1:
		f.Cause = diagnosis.BlockedFIFO
		f.Text = fmt.Sprintf("A message blocks a FIFO queue: %s has been delivered %d times in %s or more%s; "+
			"it fails or is not acknowledged in time, so fix the consumer, or %s.", what, h.attempts, lasted, others, d.skipAdvice(h.head))
	case h.ordered:
		// A push consumer retries a FIFO message by itself, without telling the broker. So the text
		// must allow for both a message that keeps failing and a listener that hangs.
		f.Cause = diagnosis.BlockedFIFO
		f.Text = fmt.Sprintf("A message blocks a FIFO queue: %s has kept failing, or has not finished or not committed, %s for %s%s; "+
			"%s and fix it, or %s.", holder, what, lasted, others, stack, d.skipAdvice(h.head))
	case h.unheard:
		f.Heading = "No member pulls a queue"
		f.Text = fmt.Sprintf("No member pulls this queue: %s has not been asked for in %s%s; check that all members have the same "+
			"allocation strategy, and that no member is paused or has a full buffer.", what, lasted, others)
	case h.pulled:
		f.Text = fmt.Sprintf("An offset stands still: %s has not finished or not committed %s for %s%s; %s. If no listener is busy, "+
			"check that the application commits, and that all members have the same allocation strategy. "+
			"A restart repeats all that is not committed.", holder, what, lasted, others, stack)
	default:
		f.Text = fmt.Sprintf("An offset stands still: %s has not finished or not acknowledged %s for %s%s; %s.",
			holder, what, lasted, others, stack)
	}
	d.add(f)
	return true
}

// isMovable reports whether a stuck message may be moved to the dead letters. It must block an
// ordered queue, and a member must have tried it. That is not known while the members have not
// followed the last reset of the queue, because they may still be working on an earlier message.
// A lite topic is not moved by a reset of a queue.
func (d *examination) isMovable(h head) bool {
	awaitsMember := h.pulled && d.o.Offsets.ResetPending(d.NameBytes(), []byte(h.topic), h.id)
	return h.ordered && h.lite == "" && !h.unheard && !awaitsMember
}

func (d *examination) blockersAmong(list []stuck) (blockers []diagnosis.Message) {
	for _, h := range list {
		if len(blockers) < blockersMax && d.isMovable(h.head) {
			blockers = append(blockers, *d.describe(h.place, h.offset))
		}
	}
	return blockers
}

// Blocks reports whether the diagnosis of a group now has a message among its blockers.
func (m *Monitor) Blocks(group, topic string, queue int32, offset int64) bool {
	wanted := diagnosis.Message{Topic: topic, Queue: queue, Offset: offset}
	for _, g := range m.observe(func(name, _ string) bool { return name != group }) {
		for _, f := range m.examine(g, false).Findings {
			if slices.Contains(f.Blockers, wanted) {
				return true
			}
		}
	}
	return false
}

func (d *examination) skipAdvice(h head) string {
	if h.lite != "" {
		return fmt.Sprintf(`let it become a dead letter sooner with "peregrine group update %s --retries 1", `+
			`restart that member so that it learns the limit, and set the limit back afterwards`, shell.Word(d.Name()))
	}
	skip := fmt.Sprintf(`skip the message with "peregrine group seek %s %s --broker %s --queue %d --to %d"`,
		shell.Word(d.Name()), shell.Word(h.topic), shell.Word(d.broker), h.id, h.offset+1)
	if !d.isMovable(h) {
		return skip
	}
	return fmt.Sprintf(`move the blocking messages to the dead letters with "peregrine group unblock %s", or %s`,
		shell.Word(d.Name()), skip)
}
