package simulation

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/wire"
)

const liteNames = "u v"

// liteGroup is what a group has received from the lite topics of a parent. The group "all" is a
// wildcard group, and "named" subscribes.
type liteGroup struct {
	received map[*sent]bool
	logBegin int64 // as in lightQueue
}

// consumeLite takes topic, group, count and ack.
func (s *simulation) consumeLite(st step) {
	s.up()
	if t := s.topic(st); t != nil && t.liteGroups != nil {
		s.takeLite(t, st.text("group"), st.number("count"), st.has("ack"))
	}
}

// joinLite repeats the subscriptions, as an SDK does, and creates the group if it is missing.
func (s *simulation) joinLite(t *topic, group string, wildcard bool) bool {
	body, _ := json.Marshal(map[string]any{"subscriptionSet": []any{map[string]any{
		"action": "COMPLETE_ADD", "clientId": "c", "group": group, "topic": t.name, "liteTopicSet": strings.Fields(liteNames)}}})
	if r := s.call(wire.RequestLiteSubscriptionCtl, nil, body); r.code != wire.ResponseInvalidParameter {
		return r.ok()
	}
	config := wire.NewSubscriptionGroupConfig(group)
	config.Attributes = map[string]string{"+lite.bind.topic": t.name}
	if wildcard {
		config.Attributes["+lite.sub.wildcard"] = "true"
	}
	return s.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(&config)).ok() &&
		s.call(wire.RequestLiteSubscriptionCtl, nil, body).ok()
}

// takeLite reports whether it got a message.
func (s *simulation) takeLite(t *topic, kind string, count int, ack bool) bool {
	if t.liteGroups[kind] == nil {
		t.liteGroups[kind] = &liteGroup{received: map[*sent]bool{}}
	}
	g := t.liteGroups[kind]
	group := "lite-" + kind + "-" + t.name
	if !s.joinLite(t, group, kind == "all") {
		return false
	}
	r := s.call(wire.RequestPopLiteMessage, &wire.PopLiteMessageRequestHeader{ClientID: "c", ConsumerGroup: group, Topic: t.name,
		MaxMsgNum: int32(count), InvisibleTime: 2000}, nil)
	var h wire.PopLiteMessageResponseHeader
	var list []record
	if r.ok() { // the next call reuses the response
		h = header[wire.PopLiteMessageResponseHeader](s, r.Command)
		list = s.records(slices.Clone(r.Body))
	}
	s.readLogBegin()
	g.logBegin = max(g.logBegin, s.logBegin)
	for _, got := range list {
		m, offset := s.receiveLite(t, g, group, got)
		if ack {
			s.call(wire.RequestAckMessage, &wire.AckMessageRequestHeader{ConsumerGroup: group, Topic: t.name,
				LiteTopic: m.lite, Offset: offset,
				ExtraInfo: fmt.Sprintf("0 %d %d %d 0 broker 0 %d", h.PopTime, h.InvisibleTime, h.ReviveQID, offset)}, nil)
		}
	}
	return len(list) > 0
}

// receiveLite fails if a record is from elsewhere, or has overtaken a message of its lite topic.
func (s *simulation) receiveLite(t *topic, g *liteGroup, group string, got record) (*sent, int64) {
	s.trace.printf("  %s gets %s at %v", group, got.id, got.light)
	s.identify(t, got, lightReader+"of group "+group)
	m := t.byID[got.id]
	offset, ok := got.light["$"+t.name+"$"+m.lite]
	if !ok {
		s.fail("foreign message", "group %s gets %v, which was sent to lite topic %q, from %v", group, m, m.lite, got.light)
	}
	g.received[m] = true
	m.features |= liteTopics
	for _, earlier := range t.messages {
		precedes := earlier.lite == m.lite && !earlier.unlocated && earlier.position < got.position
		// A message that may leave the log may have done so since the log's begin was read.
		if !precedes || earlier.leftLog != nil {
			continue
		}
		if s.owes(g, earlier) {
			s.fail("skipped message", "in lite topic %q, group %s gets %v at position %d before %v at position %d",
				m.lite, group, m, got.position, earlier, earlier.position)
		}
	}
	return m, offset
}

func (s *simulation) owes(g *liteGroup, m *sent) bool {
	if m.lite == "" || !m.isPlaced() || g.received[m] || m.expired != nil {
		return false
	}
	if m.wasDeleted != nil || (m.leftLog != nil && m.position < g.logBegin) {
		s.allowed(lightOutOfLog)
		return false
	}
	return true
}

// drainLiteTopics complains if a group has skipped a message that never left the log.
func (s *simulation) drainLiteTopics() (complaint string) {
	for _, t := range s.topics() {
		for _, kind := range slices.Sorted(maps.Keys(t.liteGroups)) {
			for s.takeLite(t, kind, 32, true) {
			}
			for _, m := range t.messages {
				if s.owes(t.liteGroups[kind], m) {
					complaint = fmt.Sprintf("lite group %s does not get %v from lite topic %s", kind, m, m.lite)
				}
			}
		}
	}
	return complaint
}
