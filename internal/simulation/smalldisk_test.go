package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"time"

	"peregrine/wire"
)

// With capacity, the first step of a script gives each node a disk of so many KiB, which the
// broker's own files fill. No step enlarges that disk, so only retention can end an outage.

const (
	deadLetterTopic = wire.DLQPrefix + pullGroup
	// probeTopic gets the sends that show progress. No group consumes it.
	probeTopic = "P"
	// smallDiskUsed stands for the usage of a small disk in the model. The disk limit may be at
	// work at any time.
	smallDiskUsed = 87

	diskFullText = "store: disk full"
)

// probes take more than the space between the two disk limits. So on a disk that was full, they
// cannot all succeed unless retention frees files.
var probes = step{"flood", "topics=" + probeTopic, "size=3500", "percent=12"}

func (s *simulation) hasSmallDisk() bool { return s.node.capacity < diskBytes }

// addDeadLetters lets the model follow the dead letters of the group that pulls. They are owed to
// the operator, who never comes.
func (s *simulation) addDeadLetters() {
	t := &topic{topicName: s.name(deadLetterTopic), queues: 1, byID: map[string]*sent{}}
	t.current = t
	s.noteClaim(t, wire.RedriveGroup, 0)
}

// traceDisks explains a failure: it says what takes the space of each disk.
func (s *simulation) traceDisks() {
	for _, n := range s.nodes() {
		disk := n.disk.Kill() // a copy, which has no latency
		entries, _ := disk.ReadDir(root)
		for _, e := range entries {
			before, _ := disk.DiskUsage(root)
			removeAll(disk, path.Join(root, e.Name))
			after, _ := disk.DiskUsage(root)
			s.trace.printf("(%s has %d KiB in %s)", n.name, (before.Used-after.Used)>>10, e.Name)
		}
	}
}

// flood sends to the topics of a list in turn, until the disk stays full. Only a catch-up ends the
// time during which sends may be rejected. It takes size and level as send does, and stops early
// after the share of the disk that percent gives.
func (s *simulation) flood(st step) {
	const rejectionsMax = 3
	s.up()
	s.allowFullDisk()
	rejections := 0
	for i := 0; i < s.countOf(st) && rejections < rejectionsMax; i++ {
		if s.sendsOne(st, i) {
			rejections = 0
			s.sleep(5 * time.Millisecond)
		} else {
			rejections++
			s.sleep(1500 * time.Millisecond) // retention looks at the disk once a second
		}
	}
	if rejections == rejectionsMax && s.trace.takeDiskFull() {
		s.outcome.Counts[filledDisks]++
	}
}

func (s *simulation) allowFullDisk() {
	if s.cluster != nil && !s.mayBeFull {
		s.beginTrouble(false) // a master with a full disk may be replaced
	}
	s.mayBeFull = true
}

// stream is like flood, but at a pace that retention can follow, and for a disk on which little is
// owed. So it does not allow a rejection. Retention may wait some seconds for a service to save its
// state, and the space between the two disk limits must last for that long.
func (s *simulation) stream(st step) {
	for i := range s.countOf(st) {
		s.sendsOne(st, i)
		s.sleep(400 * time.Millisecond)
	}
}

// countOf returns the number of messages of a flood or a stream.
func (s *simulation) countOf(st step) int {
	return int(s.node.capacity) / 100 * st.number("percent") / st.number("size")
}

// sendsOne sends the message of a flood or a stream that has an index, and reports whether it was
// acknowledged.
func (s *simulation) sendsOne(st step, index int) bool {
	topics := st.list("topics")
	before := len(s.messages)
	s.send(step{"send", "topic=" + topics[index%len(topics)], "queue=" + strconv.Itoa(index/len(topics)), "key=filler",
		"size=" + st.text("size"), "level=" + st.text("level")})
	return len(s.messages) > before && s.messages[before].result != nil
}

// catchUp checks progress. The consumers work again, and no operator helps. Within the time of
// patience, each group must have got all that is due for it, and sends must be accepted again.
func (s *simulation) catchUp(step) {
	if !s.hasSmallDisk() {
		return
	}
	if s.cluster != nil {
		s.endFaults()
	}
	s.allowFullDisk() // the probes may outrun retention
	probesLeft := s.countOf(probes)
	s.eventually("no progress", func() (complaint string) {
		complaint = s.consumeOwed()
		s.create(step{"create", "topic=" + probeTopic})
		for ; probesLeft > 0; probesLeft-- {
			if !s.sendsOne(probes, probesLeft) {
				return cmp.Or(complaint, "the groups have got all messages, but sends are still rejected")
			}
			s.sleep(20 * time.Millisecond)
		}
		return complaint
	})
	s.sleep(2 * time.Second) // retention frees the space of the probes
	s.mayBeFull = false
}

// consumeOwed lets each group consume the topics that it has used, and names a message that is
// still missing. The group that pulls stays away from a topic once its filter there is saved.
func (s *simulation) consumeOwed() (missing string) {
	for _, t := range s.topics() {
		for _, group := range slices.Sorted(maps.Keys(t.consumers)) {
			if group == pullGroup && s.hasSavedFilter(t) {
				continue
			}
			s.consumeUntilIdle(t, group)
			for _, m := range t.messages {
				if s.isOwed(m, group) || s.awaitsDelivery(m, group) {
					missing = fmt.Sprintf("group %s does not get %v", group, m)
				}
			}
		}
	}
	return cmp.Or(missing, s.drainLightQueues())
}

// consumeUntilIdle stands in for long polling: a pop that waits for the tier gets no message.
func (s *simulation) consumeUntilIdle(t *topic, group string) {
	for progress := true; progress; {
		if progress = s.consumeAll(t, group); !progress && s.tierUsed {
			s.sleep(100 * time.Millisecond)
			progress = s.consumeAll(t, group)
		}
	}
	s.tick()
}

// awaitsDelivery reports whether a group is owed a pending message that the broker has yet to put
// into its queue, although its time has come. Short delays count before that, because floods use
// them, and their messages would fill the disk again after the catch-up.
func (s *simulation) awaitsDelivery(m *sent, group string) bool {
	switch {
	case m.pending == nil || m.isPlaced() || m.never != "":
		return false
	case !m.isReleased():
		return m.pending.kind == delays && m.pending.delay < time.Minute
	}
	return m.doubt == nil && s.isKeptFor(m, group) && s.isTimeFor(m)
}

// failDelivery does what a push consumer does when its listener fails: it sends the message back,
// for a retry after level, or with dead as a dead letter. It reports false if the broker has not
// taken the message, which the consumer must then keep.
func (s *simulation) failDelivery(m *sent, st step) (isSettled bool) {
	to, level := s.name(retryTopic).current, st.number("level")
	if st.has("dead") || m.topic == to {
		to, level = s.name(deadLetterTopic).current, -1
	}
	// The model tells messages apart by their ids, so each can have only one copy in a topic.
	if earlier := to.byID[m.id]; m.inBatch || earlier != nil && earlier.never == "" {
		return true
	}
	isKept := s.isKeptFor(m, pullGroup)
	r := s.sendCopyBack(m, to, level)
	switch {
	case r.ok() && m.position < s.logBegin:
		s.outcome.Counts[movedSendBacks]++
	case r.ok() || r.inDoubt():
	case bytes.Contains(r.Remark, []byte(diskFullText)):
		s.outcome.Counts[rejectedSendBacks]++
	case isKept && !s.conditions().tierMayFail:
		s.fail("rejected retry", "the send-back of %v got code %d, %s", m, r.code, r.Remark)
	}
	return r.ok()
}

// unsubscribe ends what the group that pulls is owed on a topic, as "peregrine group unsubscribe"
// does. That must work on a full disk too.
func (s *simulation) unsubscribe(st step) {
	s.up()
	t := s.topic(st)
	if t == nil || !t.consumers[pullGroup] {
		return
	}
	s.forgetClaimsOf(t, pullGroup)
	s.eventually("rejected change", func() (complaint string) {
		r := s.call(wire.RequestUnsubscribeGroup, &wire.TopicGroupRequestHeader{Topic: t.name, Group: pullGroup}, nil)
		// A crash can take the group, or its first offset.
		hasNothingToEnd := r.code == wire.ResponseQueryNotFound || r.code == wire.ResponseSubscriptionGroupNotExist
		if !r.ok() && !hasNothingToEnd {
			return fmt.Sprintf("the unsubscription from %s gets code %d", t.name, r.code)
		}
		return ""
	})
	delete(t.consumers, pullGroup)
	s.outcome.Counts[unsubscriptions]++
}
