package progress

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/store"
)

// A message that a group's filter does not select is not owed. The filter is saved with the
// group's offsets, so it also applies while the group has no member, after a restart and on a
// slave. Its text is the type of the expression, a colon and the expression, or "" for no filter.
// While the members differ, it is the texts of all their filters, each behind severalMark.

const severalMark = "\x01"

func textOf(m *filter.Matcher) string {
	if m == nil || m.All() {
		return ""
	}
	if expressionType, expression := m.Expression(); expression != "" {
		return expressionType + ":" + expression
	}
	return ""
}

// matcherOf is the inverse of textOf. It returns nil for a text that is no filter.
func (t *Tracker) matcherOf(text string) *filter.Matcher {
	expressionType, expression, _ := strings.Cut(cmp.Or(text, "TAG:*"), ":")
	if matcher, rejection := t.Filters.Lookup([]byte(expressionType), []byte(expression)); rejection == nil {
		return matcher
	}
	return nil
}

// SavedFilters implements clients.Options.SavedFilters.
func (t *Tracker) SavedFilters(group, topic string) (filters []*filter.Matcher) {
	saved, _ := t.Offsets.Interest(group, topic)
	texts, isSeveral := strings.CutPrefix(saved, severalMark)
	if !isSeveral {
		return nil
	}
	for text := range strings.SplitSeq(texts, severalMark) {
		if matcher := t.matcherOf(text); matcher != nil {
			filters = append(filters, matcher)
		}
	}
	return filters
}

// SaveFilters saves the filters of the groups that have members, or have had members that pulled
// since the last call. Call it every few seconds on a master.
func (t *Tracker) SaveFilters() {
	t.Pulled.TakeFilters(func(group, topic string, m *filter.Matcher) {
		if online := t.Clients.LookupGroup([]byte(group)); online != nil && online.Subscriptions()[topic] != nil {
			return // the heartbeats tell of all members
		}
		// The last pulls of members that have just left must not replace their filters.
		if saved, _ := t.Offsets.Interest(group, topic); !strings.HasPrefix(saved, severalMark) {
			t.Offsets.SetFilter(group, topic, textOf(m))
		}
	})
	all, _, _ := t.Groups.Snapshot()
	for _, g := range all {
		if online := t.Clients.LookupGroup(g.NameBytes()); online != nil {
			for topic := range online.Subscriptions() {
				t.Offsets.SetFilter(g.Name(), topic, t.filterText(g.Name(), topic))
			}
		}
	}
}

// filterText returns the text of what a group's members select in a topic. That is the saved text
// if the members have not said enough to replace it.
func (t *Tracker) filterText(group, topic string) string {
	saved, _ := t.Offsets.Interest(group, topic)
	online := t.Clients.LookupGroup([]byte(group))
	if online == nil {
		return saved
	}
	subscription := online.Subscriptions()[topic]
	switch {
	case subscription == nil, strings.HasPrefix(saved, severalMark) && online.HasUndeclaredMember():
		return saved
	case online.Broadcasting():
		return ""
	}
	// A gRPC consumer declares a new filter only minutes after it has begun to use that filter.
	used := t.Pops.MemberFilters(group, topic)
	if !online.MayDiffer() && !slices.ContainsFunc(used, func(m *filter.Matcher) bool { return !m.Equal(&subscription.Matcher) }) {
		return textOf(&subscription.Matcher)
	}
	texts := map[string]bool{}
	for _, m := range append(online.Filters(topic), used...) {
		texts[textOf(m)] = true
	}
	if len(texts) < 2 {
		return ""
	}
	return severalMark + strings.Join(slices.Sorted(maps.Keys(texts)), severalMark)
}

// filterOf returns the filter of a group for a topic, or nil if the group may want every message.
func (t *Tracker) filterOf(group, topic string) *filter.Matcher {
	text := t.filterText(group, topic)
	if text == "" || strings.HasPrefix(text, severalMark) {
		return nil
	}
	// A filter with a mistake selects nothing, and the corrected consumer will want the messages.
	if matcher := t.matcherOf(text); matcher != nil && matcher.Parse() == nil {
		return matcher
	}
	return nil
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
