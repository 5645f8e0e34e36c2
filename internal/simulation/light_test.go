package simulation

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"peregrine/wire"
)

const (
	lightPrefix = "%LMQ%"
	lightNames  = "x y"
	lightReader = "light queue " // begins the name of a reader, for identify
)

// lightQueue is what is known about the deletions and the consumers of a light queue.
type lightQueue struct {
	attempted time.Time                 // the last one
	deleted   time.Time                 // the last one that was acknowledged, unless it may have been undone
	received  map[string]map[*sent]bool // by group
	// logBegin is the highest of the replicas at which it was consumed. A later master may still
	// have an expired file that the groups have passed.
	logBegin int64

	// newest has had the highest offset that was seen. It is nil if the offsets may have restarted.
	newest       *sent
	newestOffset int64
	newestAt     time.Time
}

// checkOffset fails if a message has an offset in a light queue that an earlier one has had. A
// consumer that remembers its position would skip it.
func (s *simulation) checkOffset(name string, m *sent, r record) {
	q := s.lightQueue(name)
	offset, ok := r.light[name]
	if !ok || m == nil {
		return
	}
	known := q.newest != nil && q.newest.isPlaced() && !q.newest.placed.After(q.newestAt)
	if known && m.at.After(q.newestAt) && offset <= q.newestOffset {
		s.fail("repeated offset", "%v has offset %d in light queue %s, after %v had %d", m, offset, name, q.newest, q.newestOffset)
	}
	if m.isPlaced() && m.at.After(s.lightsRestarted) && (!known || offset > q.newestOffset) {
		q.newest = m
		q.newestOffset = offset
		q.newestAt = time.Now()
	}
}

// mayRestartLights notes an event after which light queues may begin at offset 0 again.
func (o *model) mayRestartLights() {
	o.lightsRestarted = time.Now()
	for _, q := range o.lights {
		q.newest = nil
	}
}

func (o *model) lightQueue(name string) *lightQueue {
	if o.lights[name] == nil {
		o.lights[name] = &lightQueue{received: map[string]map[*sent]bool{}}
	}
	return o.lights[name]
}

func (s *simulation) deleteLight(st step) {
	s.up()
	if !s.node.cfg.EnableLmq {
		return
	}
	q := s.lightQueue(st.text("name"))
	r := s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: lightPrefix + st.text("name")}, nil)
	q.attempted = time.Now()
	s.mayRestartLights()
	if r.ok() {
		q.deleted = time.Now()
	}
}

func (s *simulation) auditLightQueues() (complaint string) {
	if !s.node.cfg.EnableLmq {
		return ""
	}
	for name := range strings.FieldsSeq(lightNames) {
		complaint = cmp.Or(s.auditLightQueue(name), complaint)
	}
	return complaint
}

func (s *simulation) auditLightQueue(name string) (complaint string) {
	q := s.lightQueue(name)
	list, complete := s.readQueue(lightPrefix+name, 0, "*")
	read := map[*sent]bool{}
	for _, r := range list {
		m := s.byID[r.id]
		if m == nil || !slices.Contains(m.light, name) {
			s.fail("foreign message", "light queue %s has %q, which was not sent to it", name, r.id)
		}
		s.checkOffset(name, m, r)
		if m.topic.deleted() || m.topic.unsettled {
			continue
		}
		s.identify(m.topic, r, lightReader+name)
		if read[m] && m.repeats == nil && !(m.pending != nil && s.trace.sawCorruption()) {
			s.fail("repeated message", "light queue %s has %v twice", name, m)
		}
		if m.isPlaced() && m.placed.Before(q.deleted) && m.repeats == nil {
			s.fail("deleted message", "light queue %s has %v from before its deletion", name, m)
		}
		read[m] = true
		m.features |= lightQueues
	}
	s.readLogBegin()
	if !complete {
		return s.unlessTierFails("light queue %s cannot be pulled", name)
	}

	for _, m := range s.messages {
		if read[m] || !s.entered(m, name) {
			continue
		}
		switch {
		case m.at.Before(q.attempted):
			s.allowed(lightDeleted)
		case s.outOfLog(m):
			s.allowed(lightOutOfLog)
		case m.expired == nil:
			complaint = s.unlessTierFails("light queue %s lacks %v", name, m)
		}
	}
	return complaint
}

// consumeLight lets a group take up to count messages from a light queue. The group that pops
// acknowledges them only with ack.
func (s *simulation) consumeLight(st step) {
	s.up()
	if s.node.cfg.EnableLmq {
		s.takeLight(st.text("name"), st.text("group"), st.number("count"), st.has("ack"))
		if q := s.lightQueue(st.text("name")); s.cluster != nil {
			s.readLogBegin()
			q.logBegin = max(q.logBegin, s.logBegin)
		}
	}
}

// takeLight reports whether it got anywhere.
func (s *simulation) takeLight(name, group string, count int, ack bool) (progress bool) {
	q := s.lightQueue(name)
	if q.received[group] == nil {
		q.received[group] = map[*sent]bool{}
	}
	receive := func(r record) {
		s.trace.printf("  %s gets %s from light queue %s", group, r.id, name)
		m := s.byID[r.id]
		if m != nil && s.isUsable(m.topic) {
			s.identify(m.topic, r, lightReader+name)
		}
		q.received[group][m] = true
		if group == pullGroup {
			s.checkOffset(name, m, r)
		}
	}
	if group == pullGroup {
		progress, _ = s.pullAndCommit(lightPrefix+name, 0, count, "*", func(r record) bool {
			receive(r)
			return true
		})
		return progress
	}

	r := s.call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: lightPrefix + name, QueueID: -1,
		MaxMsgNums: int32(count), InvisibleTime: 2000}, nil)
	if !r.ok() {
		return false
	}
	s.tickIfLater() // a message may have become due during the pop
	h := header[wire.PopMessageResponseHeader](s, r.Command)
	for _, record := range s.records(r.Body) {
		receive(record)
		if ack {
			s.call(wire.RequestAckMessage, new(ackHeader(group, record, h)), nil)
		}
	}
	return true
}

// drainLightQueues complains if a group has skipped a message that never left the log. That is how
// an offset that was used twice shows.
func (s *simulation) drainLightQueues() (complaint string) {
	if !s.node.cfg.EnableLmq {
		return ""
	}
	for name := range strings.FieldsSeq(lightNames) {
		q := s.lightQueue(name)
		for _, group := range slices.Sorted(maps.Keys(q.received)) {
			for s.takeLight(name, group, 32, true) {
			}
			s.readLogBegin()
			for _, m := range s.messages {
				owed := s.entered(m, name) && m.at.After(q.attempted) && !s.outOfLog(m) && m.expired == nil
				passed := m.wasDeleted != nil || (m.leftLog != nil && m.position < q.logBegin)
				if owed && !passed && !q.received[group][m] {
					complaint = fmt.Sprintf("group %s does not get %v from light queue %s", group, m, name)
				}
			}
		}
	}
	return complaint
}

// entered reports whether m has certainly entered a light queue.
func (s *simulation) entered(m *sent, name string) bool {
	return slices.Contains(m.light, name) && m.isPlaced() && !m.missedLight && s.isUsable(m.topic)
}
