package simulation

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// patience is how long a healthy broker gets to deliver what is due. It covers a few rounds of
	// transaction checks, and the longest pauses between retries.
	patience = 200 * time.Second
	// lookups is the number of messages per topic that an audit also looks up by key, id and time.
	lookups = 4

	auditGroup = "audit"

	missingAfterCrash = "it was missing after a crash"
)

// eventually repeats look until it has no complaint, and fails with the last one.
func (s *simulation) eventually(kind string, look func() (complaint string)) {
	// A crash in the middle would undo what has just been read. It comes after the audit instead.
	// In a cluster, look checks that its master is still in office.
	if s.cluster == nil {
		defer s.node.countdown.Store(s.node.countdown.Swap(0))
	}
	began := time.Now()
	for pause := 100 * time.Millisecond; ; pause = min(2*pause, 15*time.Second) {
		s.up()
		s.settle()
		complaint := "the client does not reach the master"
		if s.onMaster() && (!s.isTroubled() || s.findsMaster(s.node)) {
			complaint = look()
		}
		if complaint == "" && s.onMaster() {
			return
		}
		if s.isTroubled() {
			s.cluster.refreshRoute()
			if time.Since(began) > outageMax {
				s.endFaults()
			}
		}
		if time.Since(began) > patience {
			s.fail(kind, "%s", complaint)
		}
		s.sleep(pause)
	}
}

// audit reads everything and compares it with the model. pick selects the messages to look up.
func (s *simulation) audit(st step) {
	s.eventually("missing message", func() (complaint string) {
		complaint = cmp.Or(s.auditTopics(), s.auditSettings())
		for _, t := range s.topics() {
			if s.cluster != nil {
				s.auditCommits(t)
			}
			for queue := range t.queues {
				complaint = cmp.Or(s.auditQueue(t, queue, st.number("pick")), complaint)
			}
		}
		return cmp.Or(complaint, s.auditLightQueues(), s.auditDeleted(st))
	})
}

type pulled struct {
	records []record
	next    int64
	end     bool
}

// pull makes one pull. ok is false if that has failed.
func (s *simulation) pull(group, topic string, queue int, from int64, count int, tags string) (got pulled, ok bool) {
	r := s.do(client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte(group), Topic: []byte(topic), QueueID: int32(queue),
		QueueOffset: from, MaxMsgNums: int32(count), SysFlag: wire.PullSysFlagSubscription, Subscription: []byte(tags)}))
	switch r.code {
	case wire.ResponseSuccess, wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately, wire.ResponsePullOffsetMoved:
		got.next = header[wire.PullMessageResponseHeader](s, r.Command).NextBeginOffset
		got.end = r.code == wire.ResponsePullNotFound
		got.records = s.records(r.Body)
		s.tickIfLater()
		return got, true
	case wire.ResponseTopicNotExist:
		return pulled{next: from, end: true}, isMadeBySendBack(topic)
	}
	return got, false
}

func (s *simulation) tickIfLater() {
	if time.Now().After(s.now) {
		s.tick()
	}
}

// readQueue pulls a queue to its end, or to the first failure.
func (s *simulation) readQueue(topic string, queue int, tags string) (list []record, complete bool) {
	for from := int64(0); ; {
		got, ok := s.pull(auditGroup, topic, queue, from, 32, tags)
		list = append(list, got.records...)
		if !ok || got.end {
			return list, ok
		}
		if got.next <= from {
			s.fail("stuck pull", "a pull of %s/%d at %d leads to %d", topic, queue, from, got.next)
		}
		from = got.next
	}
}

func (s *simulation) readLogBegin() {
	r := s.call(wire.RequestGetBrokerRuntimeInfo, nil, nil)
	if r.inDoubt() {
		return
	}
	var info wire.KVTable
	err := wire.DecodeBody(r.Body, &info)
	begin, notNumber := strconv.ParseInt(info.Table["commitLogMinOffset"], 10, 64)
	if err != nil || notNumber != nil {
		s.fail("bad response", "the runtime information has code %d and the body %q", r.code, r.Body)
	}
	if s.cluster == nil {
		s.setLogBegin(begin)
	} else {
		s.logBegin = begin // another replica may have deleted what this one has
	}
	s.tick()
}

// identify returns the message that a reader has got from t, and fails if that must not be read.
func (s *simulation) identify(t *topic, r record, reader string) *sent {
	m := t.byID[r.id]
	switch {
	case m == nil && s.byID[r.id] != nil && s.byID[r.id].topic.name == t.name:
		s.fail("deleted message", "%s gets %s at %s/%d offset %d, which was sent to a deleted topic",
			reader, r.id, t.name, r.queue, r.offset)
	case m == nil:
		s.fail("foreign message", "%s gets %q from %s, to which it was not sent", reader, r.id, t.name)
	case m.never == missingAfterCrash && r.handle != "":
		// A power cut can take a record and keep its later copy in a POP retry topic.
	case m.never == missingAfterCrash && strings.HasPrefix(reader, lightReader) && s.trace.sawCorruption():
		// Recovery skips from a lost page to a record that it can trust. A light queue may have
		// kept the unit of an intact record in between.
	case m.never != "":
		s.fail("forbidden message", "%s gets %v, although %s", reader, m, m.never)
	case !m.isReleased() || m.pending != nil && m.pending.kind == transactions && m.pending.told.IsZero():
		s.fail("early message", "%s gets %v before it is due or committed", reader, m)
	case !bytes.Equal(r.body, m.body) || r.key != m.key || r.tag != m.tag:
		s.fail("changed message", "%s gets %v with key %q, tag %q and body %q", reader, m, r.key, r.tag, r.body)
	}
	return m
}

// found enters that a message was read from its queue.
func (s *simulation) found(m *sent, r record) {
	p := m.pending
	hasOtherOffset := m.isPlaced() && r.offset != m.offset
	isPastFirstCopy := p != nil && p.below > 0 && r.offset >= p.below
	switch {
	case r.queue != m.queue:
		s.fail("moved message", "%v is in queue %d", m, r.queue)
	case hasOtherOffset || isPastFirstCopy:
		if p != nil && p.kind != transactions && s.trace.sawCorruption() {
			m.repeats = corruptCopy
		}
		if m.repeats == nil && isPastFirstCopy {
			s.fail("repeated message", "%v is at offset %d, although it has entered its queue before offset %d", m, r.offset, p.below)
		}
		if m.repeats == nil {
			s.fail("repeated message", "%v is also at offset %d, position %d", m, r.offset, r.position)
		}
		s.allowed(m.repeats)
		return
	case !m.isPlaced():
		s.place(m, r.offset, r.position)
		m.survived()
	}
	if m.unlocated {
		m.unlocated = false
		m.position = r.position
	}
	m.stored = r.stored
	m.oldest = min(m.oldest, r.stored)

	cfg := s.node.cfg
	for f, met := range map[feature]bool{
		batchQueues: m.topic.kind == batchQueues,
		compaction:  m.topic.kind == compaction && cfg.EnableCompaction,
		grpcCalls:   m.overGRPC,
		pebble:      cfg.KVQueues(),
		tier:        cfg.Tier != "" && s.uploaded.covers(m.placed),
	} {
		if met {
			m.features |= f
		}
	}
	if p != nil {
		m.features |= p.kind
	}
}

// auditQueue fails at once for a message that was in the queue and is not. It only complains about
// one that the broker has yet to deliver.
func (s *simulation) auditQueue(t *topic, queue, pick int) (complaint string) {
	list, complete := s.readQueue(t.name, queue, "*")
	read := map[*sent]record{}
	for i, r := range list {
		m := s.identify(t, r, "a pull")
		if i > 0 && r.offset <= list[i-1].offset {
			s.fail("repeated offset", "%s/%d has %s at offset %d after %s at %d",
				t.name, queue, r.id, r.offset, list[i-1].id, list[i-1].offset)
		}
		s.found(m, r)
		s.meetPredecessor(m)
		read[m] = r
	}
	s.readLogBegin()
	if !complete || !s.onMaster() {
		return s.unlessTierFails("%s/%d cannot be pulled", t.name, queue)
	}

	end := int64(0)
	if len(list) > 0 {
		end = list[len(list)-1].offset + 1
	}
	for _, m := range t.messages {
		if _, ok := read[m]; ok {
			s.checkUnexpired(m)
		} else if m.queue == queue && m.never == "" && m.isReleased() {
			complaint = cmp.Or(s.explainAbsence(m, end), complaint)
		}
	}
	return cmp.Or(complaint, s.auditTags(t, queue, list), s.auditLookups(t, queue, list, read, pick))
}

func (s *simulation) unlessTierFails(format string, args ...any) string {
	if s.tierFails || s.conditions().exhausted() {
		return ""
	}
	return fmt.Sprintf(format, args...)
}

func (s *simulation) meetPredecessor(m *sent) {
	both := m.topic.lastRead[m.queue] | m.features
	for _, pair := range exclusive {
		if both.has(pair) && !m.metExclusive {
			for name := range pair.pairs() {
				s.outcome.Meetings[name]++
			}
			m.metExclusive = true
		}
	}
	m.topic.lastRead[m.queue] = m.features
}

// checkUnexpired fails if m is served long after its reserve time. A tier keeps whole blocks, and
// after a step back a younger message may precede m, so it is lenient with those.
func (s *simulation) checkUnexpired(m *sent) {
	if s.isOverdue(m) {
		s.fail("expired message", "%v is served at %d ms, although it was stored at %d ms and its reserve time is %d h",
			m, s.wall, m.stored, m.topic.reserve)
	}
}

func (s *simulation) isOverdue(m *sent) bool {
	if s.tierUsed || s.stepped || !m.isPlaced() {
		return false
	}
	hasExpired := m.expired != nil && m.topic.reserve > 0 && m.stored.reached(s.wall.add(-2*slack), m.topic.reserve)
	hadTimeToNotice := s.saved.covers(m.expiredAt) && s.saved.covers(m.topic.changed) && s.saved.covers(s.started)
	return hasExpired && hadTimeToNotice
}

// explainAbsence judges a message that a complete read of its queue has not returned.
func (s *simulation) explainAbsence(m *sent, end int64) (complaint string) {
	why := m.whyGone(s.conditions(), s.outOfLog(m))
	if why == nil && s.isSuperseded(m) {
		why = superseded
	}
	owedTo := s.keptInQueueFor(m)
	switch {
	case why != nil && owedTo == "":
	case m.isPlaced() && s.conditions().mayReject && m.offset >= end:
		// Dispatch waits for space.
		return s.unlessTierFails("%v does not become visible", m)
	case m.isPlaced() && why != nil:
		s.fail("lost message", "%v is not in its queue, although group %s is owed it; the log begins at %d", m, owedTo, s.logBegin)
	case m.isPlaced():
		s.fail("lost message", "%v is not in its queue; the log begins at %d", m, s.logBegin)
	case m.doubt != nil:
		why = m.doubt
		// A send that a crash has undone must stay undone.
		if m.pending == nil && m.at.Before(s.started) {
			m.never = missingAfterCrash
		}
	case s.isDue(m):
		return fmt.Sprintf("%v is due, but is not delivered", m)
	default:
		return ""
	}
	if !m.counted {
		m.counted = true
		s.allowed(why)
	}
	return ""
}

// isSuperseded reports whether a later message of a compaction topic has the key of m.
func (s *simulation) isSuperseded(m *sent) bool {
	return m.topic.kind == compaction && slices.ContainsFunc(m.topic.messages, func(later *sent) bool {
		if later == m || later.key != m.key || later.queue != m.queue || later.never != "" || !later.isReleased() {
			return false
		}
		if !later.isPlaced() {
			// It may have replaced m, and then have become unreadable before it was seen.
			return later.waived
		}
		return !m.isPlaced() || later.offset > m.offset || later.repeats != nil
	})
}

// isDue reports whether the broker is able and obliged to deliver a pending message now.
func (s *simulation) isDue(m *sent) bool { return !s.conditions().mayReject && s.isTimeFor(m) }

// isTimeFor is isDue for a broker whose disk has room.
func (s *simulation) isTimeFor(m *sent) bool {
	p := m.pending
	c := s.conditions()
	switch {
	case p.kind == timers:
		return s.wall >= p.due
	case c.tierOn() && c.tierFails:
		return false // it, or one before it, may have to wait for the tier
	case p.kind == transactions && !p.ended.IsZero():
		return true
	case p.kind == transactions && s.producerAway:
		return false
	}
	// After a step back, the broker may wait for a time that it has recorded.
	return s.wall >= max(s.wallMax, p.levelDue)
}

// auditTags reads a queue again through a filter, which relies on the hashes in the units.
func (s *simulation) auditTags(t *topic, queue int, all []record) (complaint string) {
	began := time.Now()
	filtered, complete := s.readQueue(t.name, queue, "t0")
	if !complete || time.Now().After(began) {
		return ""
	}
	for _, r := range all {
		if r.tag == "t0" && !slices.ContainsFunc(filtered, func(f record) bool { return f.offset == r.offset }) {
			return fmt.Sprintf("a pull by tag skips %v", t.byID[r.id])
		}
	}
	return ""
}
