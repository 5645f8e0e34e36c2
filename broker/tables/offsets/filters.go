package offsets

import (
	"strings"

	"peregrine/broker/filter"
)

// interest is what a pair remembers about the messages that its group does not want. Its meaning is
// up to package progress. It is logged and saved with the time of activity.
type interest struct {
	filter string
	read   string // ends with a reset
	isAway bool   // see away.go
}

// An interest that is longer than these is saved as none, which only keeps more messages.
const (
	filterBytesMax = 4 << 10
	readBytesMax   = 64 << 10
)

const awaySuffix = "\x00away"

// encode returns the filter, and behind a zero byte the rest, if there is any.
func (i interest) encode() string {
	text := i.filter + "\x00" + i.read
	if i.isAway {
		return text + awaySuffix
	}
	return strings.TrimSuffix(text, "\x00")
}

func decodeInterest(text string) (i interest) {
	i.filter, text, _ = strings.Cut(text, "\x00")
	i.read, i.isAway = strings.CutSuffix(text, awaySuffix)
	return i
}

func (i interest) bytes() int64 { return int64(len(i.filter) + len(i.read)) }

// Interest returns the texts of SetFilter and SetRead. Each may be "".
func (t *Table) Interest(group, topic string) (filter, read string) {
	p := t.find([]byte(group), []byte(topic))
	if p == nil {
		return "", ""
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.interest.filter, p.interest.read
}

// SetFilter saves the filter of a group that has offsets in a topic.
func (t *Table) SetFilter(group, topic, text string) {
	if len(text) > filterBytesMax || strings.Contains(text, "\x00") {
		text = ""
	}
	if saved, _ := t.Interest(group, topic); saved != text {
		t.changeInterest(topic+"@"+group, withinLimit, func(i *interest) { i.filter = text })
	}
}

// SetRead saves what a group has read of a topic without committing it.
func (t *Table) SetRead(group, topic, text string) {
	if len(text) > readBytesMax {
		text = ""
	}
	if _, saved := t.Interest(group, topic); saved != text {
		t.changeInterest(topic+"@"+group, withinLimit, func(i *interest) { i.read = text })
	}
}

// loadInterest takes the result of interest.encode from the log or from the file.
func (t *Table) loadInterest(key, text string) {
	t.changeInterest(key, logged, func(i *interest) { *i = decodeInterest(text) })
}

// changeInterest does nothing if the pair, which key names as topic@group, has been removed.
func (t *Table) changeInterest(key string, mode addMode, change func(*interest)) {
	topic, group, _ := strings.Cut(key, "@")
	t.mu.Lock()
	defer t.mu.Unlock()
	p, memory := t.groups[group][topic], t.memoryOf(group, topic)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	next := p.interest
	change(&next)
	if added := next.bytes() - p.interest.bytes(); mode == withinLimit && added > 0 && !memory.Fits(p.owner, added) {
		next = interest{isAway: next.isAway}
	}
	if next == p.interest {
		return
	}
	added := next.bytes() - p.interest.bytes()
	p.interest = next
	p.bytes += added
	memory.Add(p.owner, added)
	t.file.Touch()
	if mode != logged {
		t.setActiveAt(p, t.now())
	}
}

// interestsByKey returns the encoded interests by topic@group.
func (t *Table) interestsByKey() map[string]string {
	interests := map[string]string{}
	t.scan(func(p Pair) {
		p.offsets.mu.Lock()
		defer p.offsets.mu.Unlock()
		if p.offsets.interest != (interest{}) {
			interests[p.Topic+"@"+p.Group] = p.offsets.interest.encode()
		}
	})
	return interests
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
