package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"peregrine/wire"
)

// Three groups consume every topic: one pulls and commits offsets, one pops, and one pops in order.
const (
	pullGroup  = "pull"
	popGroup   = "pop"
	fifoGroup  = "fifo"
	retryTopic = "%RETRY%" + pullGroup
)

// delivery is what a group has done with a message.
type delivery struct {
	group    string
	received bool
	acked    time.Time  // when the ack or the commit of its offset was acknowledged
	hidden   wall       // until then it must not be popped again
	changed  time.Time  // by a request or, while it is in flight, by the broker
	first    wall       // the lowest reading of the clock since it was first popped
	repeats  *allowance // why it may come again although it is acknowledged or hidden
	// unlogged means that a change may not have reached the log, because the disk was full.
	unlogged time.Time
	// unsaved means that a crash has come before the state files had its last change. If the log
	// has a hole, the group resumes at the offsets in those.
	unsaved bool
	// forcedOut means that the disk limit may have left its copy in the retry topic to the tier.
	forcedOut bool
	// waived means that its copy in the retry topic may have been deleted.
	waived bool
	// isKept means that it is owed even if its record has expired; see reveal.
	isKept bool
}

func (d *delivery) isAcked() bool { return !d.acked.IsZero() }

func (s *simulation) delivery(m *sent, group string) *delivery {
	if m.deliveries[group] == nil {
		m.deliveries[group] = &delivery{group: group, first: s.clock()}
	}
	return m.deliveries[group]
}

// age follows a popped message while time passes. Its retry is a new record in a topic with the
// default retention.
func (d *delivery) age(o *model, c conditions) {
	if d.group == pullGroup {
		return
	}
	if o.wall >= d.hidden {
		d.hidden = 0
	}
	if !d.isAcked() {
		d.changed = o.now
	}
	if c.mayReject && !o.saved.covers(d.changed) {
		d.unlogged = o.now
	}
	d.first = min(d.first, o.wall)
	d.forcedOut = d.forcedOut || c.forcesOut()
	leftTier := d.forcedOut && d.first.reached(o.wall, c.cfg.TierReservedTime)
	if d.group == popGroup && (o.mayLosePending(d.first, c) || leftTier || d.first.reached(o.wall, c.defaultHours())) {
		d.waived = true
	}
}

func (d *delivery) crashed(o *model) {
	d.unsaved = d.unsaved || !o.saved.covers(d.changed)
	switch {
	case d.group == pullGroup && !o.saved.covers(d.changed):
		d.repeats = unsavedOffset
	case !d.unlogged.IsZero() && !o.saved.covers(d.unlogged):
		d.repeats = popOnFullDisk
	case d.group == popGroup && !d.isAcked() && d.hidden == 0:
		d.repeats = retriedTwice
	}
}

func (d *delivery) undoAfter(kept *watermark, why *allowance) {
	if !kept.covers(d.changed) {
		d.repeats = why
	}
}

// mayRepeatUnlogged is for the loss of the offsets' file. If that was saved right before a crash,
// it was the only place of the commits that the log had yet to get.
func (o *model) mayRepeatUnlogged() {
	for _, m := range o.messages {
		for _, d := range m.deliveries {
			if d.unsaved && d.repeats == nil {
				d.repeats = unsavedOffset
			}
		}
	}
}

// mayRepeatPops allows any popped message to come again.
func (o *model) mayRepeatPops(why *allowance) {
	for _, m := range o.messages {
		for _, d := range m.deliveries {
			if d.group != pullGroup {
				d.repeats = why
			}
		}
	}
}

// receive checks a message that a group has been given, and enters it.
func (s *simulation) receive(t *topic, group string, r record) (*sent, *delivery) {
	m := s.identify(t, r, "group "+group)
	if r.handle == "" {
		s.found(m, r)
	}
	d := s.delivery(m, group)
	s.trace.printf("  %s gets %s at %d", group, m.id, r.offset)
	if d.isAcked() || d.hidden > s.clock() {
		why := cmp.Or(d.repeats, m.repeats)
		if why == nil && d.unsaved && s.trace.sawCorruption() {
			why = popLogGap
		}
		if why == nil {
			s.fail("repeated delivery", "group %s gets %v again; acknowledged: %v", group, m, d.isAcked())
		}
		s.allowed(why)
	}
	if group != popGroup {
		// These groups have no copies waiting, so a repeat has used up its reason.
		d.repeats = nil
		d.acked = time.Time{}
		s.checkOrder(m, group)
	}
	if group == fifoGroup && d.received {
		repeatAfter(m)
	}
	if group != pullGroup && r.handle == "" {
		s.noteClaim(t, group, m.queue)
	}
	if m.waived && m.owedTo[group] {
		s.outcome.Counts[keptCount]++
	}
	d.received = true
	d.changed = time.Now()
	return m, d
}

// repeatAfter allows the ordered group to get again what follows m in its queue.
func repeatAfter(m *sent) {
	for _, later := range m.topic.messages {
		if d := later.deliveries[fifoGroup]; d != nil && later.queue == m.queue && later.offset > m.offset {
			d.repeats = orderedAgain
		}
	}
}

// checkOrder fails if a group that reads in order has skipped a message to get to m.
func (s *simulation) checkOrder(m *sent, group string) {
	for _, earlier := range m.topic.messages {
		precedes := earlier.queue == m.queue && earlier.isPlaced() && earlier.offset < m.offset
		if d := earlier.deliveries[group]; precedes && (d == nil || !d.received) && s.isOwed(earlier, group) {
			s.fail("skipped message", "group %s gets %v, but not %v before it", group, m, earlier)
		}
	}
}

// isOwed reports whether a group that goes on consuming must get m.
func (s *simulation) isOwed(m *sent, group string) bool {
	if d := m.deliveries[group]; d != nil && (d.isAcked() || d.waived) {
		return false
	} else if d != nil && d.isKept {
		return true
	}
	return m.isPlaced() && m.never == "" && m.isWantedBy(group) && (!m.waived || s.isKeptFor(m, group)) && !s.mayBeSuperseded(m)
}

// mayBeSuperseded reports whether a later message of a compaction topic may have the key of m.
func (s *simulation) mayBeSuperseded(m *sent) bool {
	return m.topic.kind == compaction && slices.ContainsFunc(m.topic.messages, func(later *sent) bool {
		rival := later != m && later.key == m.key && later.queue == m.queue && later.never == "" && later.isReleased()
		return rival && (!later.isPlaced() || !m.isPlaced() || later.offset > m.offset)
	})
}

// consume reads up to count messages from each queue of a topic, as a push consumer does. With
// fail, its listener fails them all; see failDelivery.
func (s *simulation) consume(st step) {
	s.up()
	if t := s.topic(st); t != nil {
		if st.has("fail") {
			s.readLogBegin() // to count the send-backs of moved messages
		}
		for queue := range t.queues {
			s.consumeQueue(t, queue, st)
		}
	}
}

// consumeQueue reports whether it has moved the group's offset.
func (s *simulation) consumeQueue(t *topic, queue int, st step) (moved bool) {
	t.noteConsumer(pullGroup)
	if t.filter != "" {
		defer s.joinWithFilter(t)()
	}
	var consumed []*delivery
	moved, committed := s.pullAndCommit(t.name, queue, st.number("count"), cmp.Or(t.filter, "*"), func(r record) bool {
		if st.has("fail") {
			m := s.identify(t, r, "group "+pullGroup)
			s.found(m, r)
			if !s.failDelivery(m, st) {
				return false
			}
		}
		_, d := s.receive(t, pullGroup, r)
		consumed = append(consumed, d)
		return true
	})
	if committed && !slices.ContainsFunc(t.committed, func(c firstCommit) bool { return c.queue == queue }) {
		t.committed = append(t.committed, firstCommit{queue, time.Now()})
	}
	if committed {
		s.noteClaim(t, pullGroup, queue)
	}
	for _, d := range consumed {
		d.acked = time.Now()
		if !committed {
			d.repeats = unanswered
		}
	}
	return moved
}

// pullAndCommit passes the messages from the group's offset on to consume, and commits the offset
// after them. If consume returns false, the group stays at that message.
func (s *simulation) pullAndCommit(topic string, queue, count int, tags string, consume func(record) bool) (moved, committed bool) {
	r := s.call(wire.RequestQueryConsumerOffset,
		&wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: pullGroup, Topic: topic, QueueID: int32(queue)}, nil)
	var from int64
	switch r.code {
	case wire.ResponseSuccess:
		from = header[wire.OffsetResponseHeader](s, r.Command).Offset
	case wire.ResponseQueryNotFound:
	default:
		return false, false
	}
	got, ok := s.pull(pullGroup, topic, queue, from, count, tags)
	if !ok {
		return false, false
	}
	for _, r := range got.records {
		// A batch record is returned whole. A light queue returns the offsets of the parent topics.
		if isNew := r.offset >= from || r.topic != topic; isNew && !consume(r) {
			got.next = r.offset
			break
		}
	}
	r = s.call(wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: pullGroup, Topic: topic, QueueID: int32(queue), CommitOffset: got.next}, nil)
	return got.next != from, r.ok()
}

// handle is a popped message that the client has not acknowledged.
type handle struct {
	message  *sent
	delivery *delivery
	header   wire.AckMessageRequestHeader
	receipt  string // takes its place for a message that has come over gRPC
	expires  wall
}

// pop takes topic, group, count, and for, which is the invisible time. With ack, it acknowledges
// all at once. With grpc, the group uses that protocol until its next pop, and for these messages.
func (s *simulation) pop(st step) {
	s.up()
	t := s.topic(st)
	if t == nil {
		return
	}
	s.receivesOverGRPC[st.text("group")] = s.overGRPC(st)
	popped := s.popTopic(t, st.text("group"), st.number("count"), st.duration("for"))
	if st.has("ack") {
		for _, h := range popped {
			s.acknowledge(h)
		}
	}
}

func (s *simulation) popTopic(t *topic, group string, count int, invisible time.Duration) (popped []*handle) {
	t.noteConsumer(group)
	if s.receivesOverGRPC[group] {
		return s.receiveOverGRPC(t, group, count, invisible)
	}
	r := s.call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: t.name, QueueID: -1,
		MaxMsgNums: int32(count), InvisibleTime: invisible.Milliseconds(), Order: group == fifoGroup}, nil)
	if !s.hasPopped(t, group, r) {
		return nil
	}
	h := header[wire.PopMessageResponseHeader](s, r.Command)
	for _, record := range s.records(r.Body) {
		m, d := s.receive(t, group, record)
		m.features |= pops
		d.hidden = wall(h.PopTime + h.InvisibleTime)
		popped = append(popped, &handle{message: m, delivery: d, header: ackHeader(group, record, h), expires: d.hidden})
	}
	s.handles = append(s.handles, popped...)
	return popped
}

// hasPopped enters the response to a pop, and reports whether it has messages.
func (s *simulation) hasPopped(t *topic, group string, r response) bool {
	if r.inDoubt() {
		for _, m := range t.messages {
			s.delivery(m, group) // any of them may be in flight now
		}
	}
	if r.ok() {
		s.tick()
	}
	return r.ok()
}

// ackHeader builds a receipt handle as the Java client does (MQClientAPIImpl.processPopResponse).
func ackHeader(group string, r record, h wire.PopMessageResponseHeader) wire.AckMessageRequestHeader {
	ack := wire.AckMessageRequestHeader{ConsumerGroup: group, Topic: r.topic, QueueID: int32(r.queue), Offset: r.offset,
		ExtraInfo: r.handle}
	if r.handle != "" {
		ack.Topic = wire.PopRetryTopic(group, r.topic, wire.PopRetryMarker(r.handle))
		return ack
	}
	_, start, _ := strings.Cut(";"+h.StartOffsetInfo, fmt.Sprintf(";0 %d ", r.queue))
	start, _, _ = strings.Cut(start, ";")
	ack.ExtraInfo = fmt.Sprintf("%s %d %d %d 0 %s %d %d", start, h.PopTime, h.InvisibleTime, h.ReviveQID, brokerName, r.queue, r.offset)
	return ack
}

// ack acknowledges count popped messages. Their handles may have expired, or be those of a deleted
// topic or of a pop that a crash has undone; then no other message may be affected.
func (s *simulation) ack(st step) {
	for range max(st.number("count"), 1) {
		s.up()
		if h := pick(st, s.handles, func(*handle) bool { return true }); h != nil {
			s.acknowledge(h)
		}
	}
}

func (s *simulation) acknowledge(h *handle) {
	s.handles = slices.DeleteFunc(s.handles, func(other *handle) bool { return other == h })
	var r response
	if h.receipt != "" {
		r = s.ackOverGRPC(h)
	} else {
		r = s.call(wire.RequestAckMessage, &h.header, nil)
	}
	s.trace.printf("  %s acknowledges %s: code %d", h.delivery.group, h.message.id, r.code)
	d := h.delivery
	d.changed = time.Now()
	switch {
	case r.ok() && d.hidden == h.expires && s.clock() < h.expires:
		d.acked = time.Now()
	case r.ok() || r.inDoubt():
		// An ack that is late still counts if the broker has not retried the message yet.
		d.waived = true
	}
}

// reveal ends all invisible times after their log files have been deleted. The messages must come
// again from their copies. Seeds do not use it, because a full disk may prevent a copy.
func (s *simulation) reveal(step) {
	s.up()
	for _, h := range s.handles {
		if h.message.position >= s.logBegin {
			s.fail("kept file", "the log still has %v, as of the last audit", h.message)
		}
		if r := s.hideOverRemoting(h, time.Millisecond); !r.ok() {
			s.fail("lost message", "the handle of %v gets code %d", h.message, r.code)
		}
		*h.delivery = delivery{group: h.delivery.group, received: true, first: s.clock(), changed: time.Now(), isKept: true}
	}
}

// hide changes the invisible time of a popped message.
func (s *simulation) hide(st step) {
	s.up()
	h := pick(st, s.handles, func(h *handle) bool { return h.delivery.group == popGroup && h.delivery.hidden == h.expires })
	if h == nil {
		return
	}
	change := s.hideOverRemoting
	if h.receipt != "" {
		change = s.hideOverGRPC
	}
	r := change(h, st.duration("for"))
	s.trace.printf("  %s: code %d", h.message.id, r.code)
	d := h.delivery
	d.changed = time.Now()
	if r.inDoubt() {
		d.hidden = 0
	} else if r.ok() {
		d.hidden = h.expires
	}
}

// hideOverRemoting changes the invisible time, and with it h.
func (s *simulation) hideOverRemoting(h *handle, invisible time.Duration) response {
	r := s.call(wire.RequestChangeMessageInvisibleTime, changeOf(h.header, invisible), nil)
	if !r.ok() {
		return r
	}
	changed := header[wire.ChangeInvisibleTimeResponseHeader](s, r.Command)
	h.header = changedHandle(h.header, changed)
	h.expires = wall(changed.PopTime + changed.InvisibleTime)
	return r
}

func changeOf(a wire.AckMessageRequestHeader, invisible time.Duration) *wire.ChangeInvisibleTimeRequestHeader {
	return &wire.ChangeInvisibleTimeRequestHeader{ConsumerGroup: a.ConsumerGroup, Topic: a.Topic, QueueID: a.QueueID,
		ExtraInfo: a.ExtraInfo, Offset: a.Offset, InvisibleTime: invisible.Milliseconds()}
}

func changedHandle(a wire.AckMessageRequestHeader, changed wire.ChangeInvisibleTimeResponseHeader) wire.AckMessageRequestHeader {
	fields := strings.Fields(a.ExtraInfo)
	a.ExtraInfo = fmt.Sprintf("%d %d %d %d %s", a.Offset, changed.PopTime, changed.InvisibleTime, changed.ReviveQID,
		strings.Join(fields[4:], " "))
	return a
}

// drain lets each group consume until it has acknowledged all that it is owed.
func (s *simulation) drain() {
	s.trace.printf("(drain)")
	s.eventually("unconsumed message", func() (missing string) {
		for _, t := range s.topics() {
			for _, group := range s.groupsOf(t) {
				for s.consumeAll(t, group) {
				}
				s.tick()
				for _, m := range t.messages {
					if s.isOwed(m, group) {
						missing = fmt.Sprintf("group %s does not get %v", group, m)
					}
				}
			}
		}
		return cmp.Or(missing, s.drainLightQueues(), s.drainLiteTopics())
	})
}

// groupsOf returns the groups that have consumed from any topic.
func (s *simulation) groupsOf(t *topic) (groups []string) {
	for _, group := range []string{pullGroup, popGroup, fifoGroup} {
		used := slices.ContainsFunc(s.messages, func(m *sent) bool { return m.deliveries[group] != nil })
		if used && t.name != deadLetterTopic && (t.name != retryTopic || group == pullGroup) {
			groups = append(groups, group)
		}
	}
	return groups
}

// consumeAll makes one round of requests, and reports whether it got anywhere.
func (s *simulation) consumeAll(t *topic, group string) (progress bool) {
	if group == pullGroup {
		for queue := range t.queues {
			progress = s.consumeQueue(t, queue, step{"consume", "count=32"}) || progress
		}
		return progress
	}
	popped := s.popTopic(t, group, 32, time.Minute)
	for _, h := range popped {
		s.acknowledge(h)
	}
	return len(popped) > 0
}
