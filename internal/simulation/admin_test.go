package simulation

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"peregrine/wire"
)

func (o *model) name(name string) *topicName {
	if o.names[name] == nil {
		o.names[name] = &topicName{name: name, lastRead: map[int]feature{}}
	}
	return o.names[name]
}

// topic returns the topic that a step names, or nil if clients cannot use it.
func (o *model) topic(st step) *topic {
	if t := o.name(st.text("topic")).current; t != nil && o.isUsable(t) {
		return t
	}
	return nil
}

func (o *model) isUsable(t *topic) bool { return !t.deleted() && !t.unsettled }

// topics returns the usable topics, by name.
func (o *model) topics() (list []*topic) {
	for _, name := range slices.Sorted(maps.Keys(o.names)) {
		if t := o.names[name].current; t != nil && o.isUsable(t) {
			list = append(list, t)
		}
	}
	return list
}

// create takes topic, kind, queues, idempotent, lite and reserve, which is in hours. With filter,
// the group that pulls wants only the messages with that tag.
func (s *simulation) create(st step) {
	s.up()
	s.settleTopics()
	name := s.name(st.text("topic"))
	if name.current != nil || name.unsettled {
		return
	}
	t := &topic{topicName: name, queues: max(st.number("queues"), 1), byID: map[string]*sent{}, filter: st.text("filter")}
	var attributes []string
	switch st.text("kind") {
	case "batch":
		t.kind = batchQueues
		attributes = []string{"+queue.type=BatchCQ"}
	case "compaction":
		t.kind = compaction
		attributes = []string{"+cleanup.policy=COMPACTION"}
	}
	if st.has("idempotent") {
		t.idempotent = true
		attributes = append(attributes, windowAttribute())
	}
	if st.has("lite") {
		t.liteGroups = map[string]*liteGroup{}
		attributes = append(attributes, "+message.type=LITE")
	}
	name.current = t
	s.updateTopic(t, st, attributes)
}

// alter adds a queue to a topic, with grow, and sets its reserve time.
func (s *simulation) alter(st step) {
	s.up()
	t := s.topic(st)
	if t == nil {
		return
	}
	if st.has("grow") {
		t.queues = min(t.queues+1, 3)
	}
	s.updateTopic(t, st, nil)
}

func (s *simulation) updateTopic(t *topic, st step, attributes []string) {
	if t.kind != compaction {
		t.reserve = int64(st.number("reserve"))
		attributes = append(attributes, fmt.Sprint("+reserve.time=", t.reserve))
	}
	s.tick()
	r := s.call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: t.name, DefaultTopic: "TBW102", Perm: 6,
		ReadQueueNums: int32(t.queues), WriteQueueNums: int32(t.queues), TopicFilterType: "SINGLE_TAG",
		Attributes: new(strings.Join(attributes, ","))}, nil)
	s.changed(t.topicName, r)
}

func (s *simulation) delete(st step) {
	s.up()
	s.deleteTopic(s.name(st.text("topic")))
}

func (s *simulation) deleteTopic(name *topicName) {
	r := s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: name.name}, nil)
	s.changed(name, r)
	if r.ok() {
		name.current = nil
	}
}

func (s *simulation) changed(name *topicName, r response) {
	name.changed = time.Now()
	name.unsettled = !r.ok()
	s.checkRejection("topic "+name.name, r)
}

// checkRejection fails if a healthy broker has not made a change.
func (s *simulation) checkRejection(what string, r response) {
	if r.ok() || r.inDoubt() {
		return
	}
	// A broker serves before it has read the tier's list of objects.
	awaitsTier := time.Since(s.started) < recoveryTime && strings.Contains(string(r.Remark), "the tier is not up to date yet")
	if !s.conditions().mayReject && !s.syncFails && !awaitsTier {
		s.fail("rejected change", "the change of %s got code %d, %s", what, r.code, r.Remark)
	}
}

// auditTopics fails if a topic does not have its last configuration, or a deleted one is back.
func (s *simulation) auditTopics() (complaint string) {
	for _, text := range slices.Sorted(maps.Keys(s.names)) {
		name := s.names[text]
		if name.unsettled || isMadeBySendBack(text) {
			continue
		}
		config, r := topicConfig(s.call, text)
		switch t := name.current; {
		case !r.ok() || !s.onMaster():
			complaint = fmt.Sprintf("the configuration of topic %s cannot be read: code %d", text, r.code)
		case t == nil && config.TopicName != "":
			s.fail("lost change", "the deleted topic %s exists", text)
		case t != nil && shapeOf(config) != t.shape():
			s.fail("lost change", "topic %s is %+v, want %+v", text, shapeOf(config), t.shape())
		}
	}
	return complaint
}

// configShape is the part of a topic's configuration that the model follows.
type configShape struct {
	readQueues, writeQueues int
	batch, compacted        bool
	reserveTime             string // empty for a compaction topic
}

func shapeOf(config wire.TopicConfig) configShape {
	shape := configShape{readQueues: int(config.ReadQueueNums), writeQueues: int(config.WriteQueueNums),
		batch: config.Attributes["queue.type"] == "BatchCQ", compacted: config.Attributes["cleanup.policy"] == "COMPACTION"}
	if !shape.compacted {
		shape.reserveTime = config.Attributes["reserve.time"]
	}
	return shape
}

func (t *topic) shape() configShape {
	shape := configShape{readQueues: t.queues, writeQueues: t.queues, batch: t.kind == batchQueues, compacted: t.kind == compaction}
	if !shape.compacted {
		shape.reserveTime = fmt.Sprint(t.reserve)
	}
	return shape
}

// reset sets the group that pulls back to the start of a topic. It is then owed all messages again.
func (s *simulation) reset(st step) {
	s.up()
	t := s.topic(st)
	if t == nil || len(t.committed) == 0 { // until then the group may not exist
		return
	}
	r := resetOffsets(s.call, t.name)
	// A lone broker's crash can take a group that a pull has created.
	if !s.tierFails && (s.cluster != nil || r.code != wire.ResponseSubscriptionGroupNotExist) {
		s.checkRejection("the offsets of "+t.name, r)
	}
	for _, m := range t.messages {
		d := m.deliveries[pullGroup]
		switch {
		case d == nil:
		case r.ok():
			*d = delivery{group: pullGroup, changed: time.Now()}
		default:
			d.repeats = unanswered
		}
	}
}

func resetOffsets(call caller, topic string) response {
	return call(wire.RequestInvokeBrokerToResetOffset, &wire.ResetOffsetRequestHeader{Topic: topic, Group: pullGroup, IsForce: true}, nil)
}

// auditCommits fails if a replica does not know that a group has an offset. A consumer that took
// over the queue would start at its end.
func (s *simulation) auditCommits(t *topic) {
	for _, c := range t.committed {
		queue := c.queue
		r := s.call(wire.RequestQueryConsumerOffset, &wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: pullGroup, Topic: t.name,
			QueueID: int32(queue), SetZeroIfNotFound: new(false)}, nil)
		if r.code == wire.ResponseQueryNotFound && s.onMaster() {
			s.fail("lost change", "group %s has committed an offset in %s/%d, but has none", pullGroup, t.name, queue)
		}
	}
}

// settleTopics deletes the topics whose state is unknown, as an operator would repeat a command
// that has failed.
func (s *simulation) settleTopics() {
	for _, text := range slices.Sorted(maps.Keys(s.names)) {
		if name := s.names[text]; name.unsettled {
			s.trace.printf("(delete topic=%s)", text)
			s.deleteTopic(name)
		}
	}
}

var cleanings = map[string]wire.RequestCode{
	"queues": wire.RequestCleanExpiredConsumeQueue,
	"topics": wire.RequestCleanUnusedTopic,
	"log":    wire.RequestDeleteExpiredCommitLog,
}

// clean runs a command that removes what is no longer needed. Whether it succeeds or is refused, it
// changes nothing that the model insists on.
func (s *simulation) clean(st step) {
	s.up()
	s.call(cleanings[st.text("what")], nil, nil)
	if st.text("what") == "queues" {
		s.mayRestartLights()
	}
}
