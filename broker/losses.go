package broker

import (
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// GroupSeries is one value of a metric by group.
type GroupSeries struct {
	Group string
	Value float64
}

// GroupStats holds the metrics of groups that have a problem. Deleted groups are not listed.
type GroupStats struct {
	Lost      []GroupSeries // messages that retention deleted before they were consumed
	Conflicts []GroupSeries // distinct subscriptions within a group, if there are several
}

// GroupStats computes the metrics.
func (b *Broker) GroupStats() GroupStats {
	s := GroupStats{Lost: b.losses.series()}
	for _, c := range b.clients.Conflicting() {
		if b.hasGroup(c.Group) {
			s.Conflicts = append(s.Conflicts, GroupSeries{c.Group, float64(c.Subscriptions)})
		}
	}
	return s
}

func (b *Broker) hasGroup(name string) bool { return b.groups.Find(name) != nil }

// losses counts, per group, the messages that retention deleted before they were consumed. Only
// queues for which the group has a committed offset count.
type losses struct {
	offsets *offsets.Table
	exists  func(group string) bool
	// skips reports whether the messages that have gone were unwanted.
	skips  func(group, topic string) bool
	logger *slog.Logger
	now    func() time.Time

	mu     sync.Mutex // guards the rest; leaf
	groups map[string]*groupLoss
	total  uint64
}

type groupLoss struct {
	lost     uint64
	logged   uint64    // the part of lost that has been logged
	loggedAt time.Time // zero if never
}

func newLosses(table *offsets.Table, exists func(group string) bool, skips func(group, topic string) bool, logger *slog.Logger) *losses {
	return &losses{offsets: table, exists: exists, skips: skips, logger: logger, now: time.Now, groups: map[string]*groupLoss{}}
}

// trimmed is called when messages have expired.
func (l *losses) trimmed(_ message.PhyOffset, trims []store.Trim) {
	if len(trims) == 0 {
		return
	}
	// Build the map from topics to groups in one pass. Searching the offset table once per topic
	// would take minutes with 10,000 topics.
	groupsOf := map[string][]string{}
	pairs, _ := l.offsets.Pairs(math.MaxInt)
	for _, p := range pairs {
		// The offset of the transaction checks lags behind messages that have ended.
		if wire.IsConsumerGroup(p.Group) {
			groupsOf[p.Topic] = append(groupsOf[p.Topic], p.Group)
		}
	}
	lost := map[string]uint64{}
	for _, t := range trims {
		if t.Queue.Compacted() != nil {
			continue
		}
		topic := t.Queue.Topic()
		for _, group := range groupsOf[topic] {
			offset, ok := l.offsets.Query([]byte(group), []byte(topic), t.Queue.ID())
			if ok && offset < t.To && !l.skips(group, topic) {
				lost[group] += uint64(t.To - max(offset, t.From))
			}
		}
	}
	l.count(lost)
	// Forget the deleted groups here too. Otherwise only reading the metrics would do that, and a
	// broker whose metrics are never read would keep them forever.
	l.dropDeleted()
}

// count adds the losses and logs them, at most once per group and lossRepeatInterval.
func (l *losses) count(lost map[string]uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now, lines := l.now(), 0
	for _, group := range slices.Sorted(maps.Keys(lost)) {
		l.total += lost[group]
		g := l.groups[group]
		if g == nil {
			g = &groupLoss{}
			l.groups[group] = g
		}
		g.lost += lost[group]
		if lines == lossLinesMax || (!g.loggedAt.IsZero() && now.Sub(g.loggedAt) < lossRepeatInterval) {
			continue
		}
		lines++
		l.logger.Warn("retention deleted unconsumed messages", "group", group,
			"messages", g.lost-g.logged, "sinceStart", g.lost)
		g.logged = g.lost
		g.loggedAt = now
	}
}

func (l *losses) dropDeleted() {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.groups, func(group string, _ *groupLoss) bool { return !l.exists(group) })
}

// series returns the losses of the existing groups, by name.
func (l *losses) series() (series []GroupSeries) {
	l.dropDeleted()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, group := range slices.Sorted(maps.Keys(l.groups)) {
		series = append(series, GroupSeries{Group: group, Value: float64(l.groups[group].lost)})
	}
	return series
}

func (l *losses) sum() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.total
}
