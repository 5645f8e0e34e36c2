package broker

import (
	"time"

	"peregrine/internal/message"
)

// GroupSeries is one value of a metric by group, or by group and topic.
type GroupSeries struct {
	Group, Topic string // Topic is empty for a metric by group
	Value        float64
}

// GroupStats holds the per-group metrics. They are computed for each scrape, so deleted groups
// disappear.
type GroupStats struct {
	Lag       []GroupSeries // unconsumed messages, by group and topic
	Age       []GroupSeries // age of the oldest one in seconds, if there is one
	Lost      []GroupSeries // messages that retention deleted before they were consumed, by group
	Conflicts []GroupSeries // distinct subscriptions within a group, if there are several
	LeftOut   int           // series omitted because of groupSeriesMax or lagAgesTime
}

// GroupStats computes the metrics from the committed offsets. It may block on the disk.
func (b *Broker) GroupStats() GroupStats {
	var s GroupStats
	pairs, total := b.offsets.Pairs(lagPairsMax)
	s.LeftOut = total - len(pairs)
	if len(pairs) > groupSeriesMax {
		s.LeftOut += len(pairs) - groupSeriesMax
		pairs = pairs[:groupSeriesMax]
	}
	deadline := time.Now().Add(lagAgesTime)
	for _, pair := range pairs {
		lag, oldest, all := int64(0), message.Millis(-1), true
		pair.Each(func(id message.QueueID, offset message.QueueOffset) {
			q := b.store.LookupQueue([]byte(pair.Topic), id)
			if q == nil {
				return
			}
			offset = max(offset, q.Min())
			if offset >= q.Max() {
				return
			}
			unconsumed := int64(q.Max() - offset)
			if next, inFlight, ok := b.pops.Progress(pair.Group, pair.Topic, id); ok { // acknowledged out of order
				unconsumed = min(unconsumed, int64(q.Max()-next)+int64(inFlight))
			}
			lag += unconsumed
			if time.Now().After(deadline) {
				all = false
			} else if stored, _ := q.StoreTimeAt(offset); stored >= 0 && (oldest < 0 || stored < oldest) {
				oldest = stored
			}
		})
		s.Lag = append(s.Lag, GroupSeries{pair.Group, pair.Topic, float64(lag)})
		switch {
		case !all:
			s.LeftOut++
		case oldest >= 0:
			s.Age = append(s.Age, GroupSeries{pair.Group, pair.Topic, max(0, float64(now()-oldest)/1000)})
		}
	}
	lost, leftOut := b.losses.series(func(group string) bool { return b.groups.Find(group) != nil })
	s.Lost = lost
	s.LeftOut += leftOut
	conflicts := b.clients.Conflicting()
	for _, c := range conflicts[:min(len(conflicts), groupSeriesMax)] {
		s.Conflicts = append(s.Conflicts, GroupSeries{Group: c.Group, Value: float64(c.Subscriptions)})
	}
	s.LeftOut += len(conflicts) - len(s.Conflicts)
	return s
}
