package offsets

import "strings"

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
func (t *Table) SetFilter(group, topic, filter string) {
	if len(filter) > filterBytesMax {
		filter = ""
	}
	if t.Filter(group, topic) != filter {
		t.setFilter(topic+"@"+group, filter, withinLimit)
	}
}

// setFilter does nothing if the pair, which key names as topic@group, has been removed.
func (t *Table) setFilter(key, filter string, mode addMode) {
	topic, group, _ := strings.Cut(key, "@")
	t.mu.Lock()
	defer t.mu.Unlock()
	p, memory := t.groups[group][topic], t.memoryOf(group, topic)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if mode == withinLimit && !memory.Fits(p.owner, int64(len(filter))) {
		filter = ""
	}
	if filter == p.filter {
		return
	}
	added := int64(len(filter) - len(p.filter))
	p.filter = filter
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
