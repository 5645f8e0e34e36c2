package offsets

import (
	"strings"

	"peregrine/broker/filter"
)

// Each pair remembers the last filter of its group, whose meaning is up to package progress. The
// filter is logged and saved with the time of activity.

// filterBytesMax bounds a saved filter. A longer filter is saved as none, which only keeps more
// messages.
const filterBytesMax = 4 << 10

// Filter returns the text of SetFilter, or "".
func (t *Table) Filter(group, topic string) string {
	p := t.find([]byte(group), []byte(topic))
	if p == nil {
		return ""
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.filter
}

// SetFilter saves the filter of a group that has offsets in a topic.
func (t *Table) SetFilter(group, topic, text string) {
	if len(text) > filterBytesMax {
		text = ""
	}
	if t.Filter(group, topic) != text {
		t.setFilter(topic+"@"+group, text, withinLimit)
	}
}

// setFilter does nothing if the pair, which key names as topic@group, has been removed.
func (t *Table) setFilter(key, text string, mode addMode) {
	topic, group, _ := strings.Cut(key, "@")
	t.mu.Lock()
	defer t.mu.Unlock()
	p, memory := t.groups[group][topic], t.memoryOf(group, topic)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if mode == withinLimit && !memory.Fits(p.owner, int64(len(text))) {
		text = ""
	}
	if text == p.filter {
		return
	}
	added := int64(len(text) - len(p.filter))
	p.filter = text
	p.bytes += added
	memory.Add(p.owner, added)
	t.file.Touch()
	if mode != logged {
		t.setActiveAt(p, t.now())
	}
}

// filtersByKey returns the filters by topic@group.
func (t *Table) filtersByKey() map[string]string {
	filters := map[string]string{}
	t.scan(func(p Pair) {
		p.offsets.mu.Lock()
		defer p.offsets.mu.Unlock()
		if p.offsets.filter != "" {
			filters[p.Topic+"@"+p.Group] = p.offsets.filter
		}
	})
	return filters
}

// pulledFilter is the filter that the pulls of a pair have had. A pull consumer that assigns its
// queues names its filter nowhere else.
type pulledFilter struct {
	matcher *filter.Matcher
	// isDivided means that the pulls have had different filters. It stays set, because a member
	// whose pulls are held says nothing for a long time.
	isDivided bool
	isNew     bool // since the last TakeFilters
}

// note takes the filter of a pull, or nil.
//
// hot: 0 allocs.
func (f *pulledFilter) note(m *filter.Matcher) {
	if m == nil {
		return
	}
	f.isNew = true
	if f.isDivided || m == f.matcher {
		return
	}
	f.isDivided = m.Bytes() > filterBytesMax || (f.matcher != nil && !(m.Covers(f.matcher) && f.matcher.Covers(m)))
	f.matcher = m
	if f.isDivided {
		f.matcher = nil
	}
}

// TakeFilters calls visit for the pairs that have been pulled since its last call. The matcher is
// nil if their pulls have had different filters.
func (t *Positions) TakeFilters(visit func(group, topic string, m *filter.Matcher)) {
	isNew := func(p Pair) bool {
		p.offsets.mu.Lock()
		defer p.offsets.mu.Unlock()
		return p.offsets.pulled.isNew
	}
	for _, p := range t.filter(isNew) {
		p.offsets.mu.Lock()
		p.offsets.pulled.isNew = false
		m := p.offsets.pulled.matcher
		p.offsets.mu.Unlock()
		visit(p.Group, p.Topic, m)
	}
}
