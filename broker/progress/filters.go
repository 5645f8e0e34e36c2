package progress

import (
	"strings"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/internal/message"
	"peregrine/store"
)

// A message that a group's filter does not select is not owed. The filter is saved with the
// group's offsets, so it also applies while the group has no member, after a restart and on a
// slave. Its text is the type of the expression, a colon and the expression, or "" for no filter.

// SaveFilters saves the filters of the groups that have members, or have had members that pulled
// since the last call. Call it every few seconds on a master.
func (t *Tracker) SaveFilters() {
	t.Pulled.TakeFilters(func(group, topic string, m *filter.Matcher) {
		if online := t.Clients.LookupGroup([]byte(group)); online != nil && online.Subscriptions()[topic] != nil {
			return // the heartbeats tell of all members
		}
		text := ""
		if m != nil && !m.All() {
			if expressionType, expression := m.Expression(); expression != "" {
				text = expressionType + ":" + expression
			}
		}
		t.Offsets.SetFilter(group, topic, text)
	})
	all, _, _ := t.Groups.Snapshot()
	for _, g := range all {
		online := t.Clients.LookupGroup(g.NameBytes())
		if online == nil {
			continue
		}
		for topic, s := range online.Subscriptions() {
			t.Offsets.SetFilter(g.Name(), topic, filterText(online, s))
		}
	}
}

// filterText counts members that disagree as wanting every message.
func filterText(online *clients.ConsumerGroup, s *filter.Subscription) string {
	if s.Matcher.All() || online.IsDivided() || online.Broadcasting() {
		return ""
	}
	return s.ExpressionType + ":" + s.SubString
}

// filterOf returns the filter of a group for a topic, or nil if the group may want every message.
func (t *Tracker) filterOf(group, topic string) *filter.Matcher {
	text, _ := t.Offsets.Interest(group, topic)
	if online := t.Clients.LookupGroup([]byte(group)); online != nil && online.Subscriptions()[topic] != nil {
		text = filterText(online, online.Subscriptions()[topic])
	}
	expressionType, expression, hasFilter := strings.Cut(text, ":")
	if !hasFilter {
		return nil
	}
	// A filter with a mistake selects nothing, and the corrected consumer will want the messages.
	matcher, rejection := t.Filters.Lookup([]byte(expressionType), []byte(expression))
	if rejection != nil || matcher.Parse() != nil {
		return nil
	}
	return matcher
}

// selector returns the function for store.Backlog.Selects. matcher may be nil.
func selector(q *store.Queue, matcher *filter.Matcher) func(message.QueueOffset, store.Unit) bool {
	if matcher == nil {
		return nil
	}
	var reader store.MessageReader
	var record []byte
	return func(offset message.QueueOffset, u store.Unit) bool {
		// The unit of a batch record does not have the tags of its messages.
		if u.IsInner() || (!matcher.IsSQL() && matcher.Match(u.Tags)) {
			return true
		}
		if !matcher.IsSQL() {
			return false
		}
		var v message.View
		var err error
		record, err = reader.Read(q, record[:0], offset, u, &v)
		return err != nil || matcher.MatchProperties(v.Properties)
	}
}
