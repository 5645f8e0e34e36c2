package console

import (
	"cmp"
	"slices"
	"strings"

	"peregrine/broker/monitor"
	"peregrine/wire"
)

var trendView = view[series]{"trend", func(l *local) part[series] {
	topic := l.query.Get("topic")
	sum := l.console.trends.sum(l.query.Get("group"), func(s monitor.Subscription) bool {
		isInternal := l.view.IsSystem(s.Topic, "") || strings.HasPrefix(s.Topic, wire.RetryPrefix)
		switch {
		case topic != "" && s.Topic != topic:
			return false
		case s.Group != "":
			return !l.rights.hides(s.Group, s.Topic)
		}
		return l.rights.topic(s.Topic) && (topic != "" || !isInternal)
	})
	sum.Broker = l.name
	return part[series]{Items: []series{sum}}
}}

// Trend serves the lag and the rates of the last hour: of a group, of a topic and its groups, or of
// all that the user may see.
func Trend(r *Request) (any, error) {
	parts := trendView.gather(r)
	for _, p := range parts {
		if p.LacksRoom {
			r.note("%s lacks the memory to record all of this chart", p.Broker)
		}
		if len(p.Points) == 0 && len(parts) > 1 {
			r.note("%s is missing: it has just started, or its HTTP port is off", p.Broker)
		}
	}
	if missing := r.missingBrokers(); len(missing) > 0 {
		r.note("the charts lack %s for the whole hour, because each broker keeps its own history", strings.Join(missing, ", "))
	}
	return struct {
		Points []point  `json:"points"`
		Notes  []string `json:"notes,omitempty"`
	}{addUp(parts), r.allNotes()}, nil
}

// addUp returns the sums for the times that all brokers have, apart from those that have none. A
// partial sum would look like a drop of the lag.
func addUp(parts []series) []point {
	type sum struct {
		point
		brokers int
	}
	var all []sum
	brokers := 0
	for _, p := range parts {
		brokers += min(len(p.Points), 1)
		for _, one := range p.Points[max(len(p.Points)-slotsKept, 0):] {
			all = append(all, sum{one, 1})
		}
	}
	all = combine(all, func(a, b sum) int { return cmp.Compare(a.Time, b.Time) }, func(s *sum, other sum) {
		s.Lag += other.Lag
		s.In += other.In
		s.Consumed += other.Consumed
		s.brokers++
	})
	points := []point{}
	for _, s := range slices.DeleteFunc(all, func(s sum) bool { return s.brokers < brokers }) {
		points = append(points, s.point)
	}
	return points
}
