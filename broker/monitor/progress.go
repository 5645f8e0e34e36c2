package monitor

import (
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/broker/lite"
	"peregrine/broker/progress"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

// Progress is how far a group has consumed a topic. Its lag is what the group would get if it
// consumed now. Filters are not applied, so the counts include messages that it will skip.
type Progress struct {
	Subscription
	Ready    int64 // messages not yet delivered
	InFlight int64 // delivered, but not yet committed or acknowledged
	Queues   []progress.InQueue

	// LagAge and ReadyAge are the ages of the oldest unconsumed and the oldest undelivered message,
	// or 0 without one. They are valid if HasAges is set; see AddAges.
	LagAge, ReadyAge message.Millis
	HasAges          bool

	isLite     bool
	unattended int64 // the lag in lite topics to which no member subscribes
}

// Lag returns the number of unconsumed messages.
func (p *Progress) Lag() int64 { return p.Ready + p.InFlight }

// Progress returns the progress of the subscriptions that match, sorted by group and topic, and the
// number of those that it left out because of a limit. match may be nil. Groups without members are
// included.
func (m *Monitor) Progress(match func(Subscription) bool) (list []Progress, leftOut int) {
	pairs, total := m.o.Offsets.Pairs(pairsMax)
	if total > pairsMax {
		leftOut = total - len(pairs)
	}
	// at has the index in list of each retry subscription. POP can have two retry topics for one
	// subscription, and their queues go into one element.
	at := map[Subscription]int{}
	// Divide queuesMax among the accounts. A group is charged nothing for a queue in which it has
	// no offset, so one tenant could otherwise use up the limit with topics of very many queues.
	visited := account.Shares{Limit: queuesMax, Generous: true}
	for _, pair := range pairs {
		sub, exists := m.subscription(pair.Group, pair.Topic)
		topic := m.o.Topics.Find(pair.Topic)
		if !exists || topic == nil {
			continue
		}
		isWanted := match == nil || match(sub)
		isLite := !sub.Retry && m.o.Groups.Find(sub.Group).LiteParent() == sub.Topic
		if !isWanted || isLite {
			continue
		}
		if !visited.Fits(pair.Owner(), 1) {
			leftOut++
			continue
		}
		i, known := at[sub]
		if !known {
			i = len(list)
			list = append(list, Progress{Subscription: sub})
			if sub.Retry {
				at[sub] = i
			}
		}
		visited.Add(pair.Owner(), int64(m.addQueues(&list[i], topic)))
	}
	ofLite, liteLeftOut := m.liteProgress(match)
	list = append(list, ofLite...)
	leftOut += liteLeftOut
	slices.SortFunc(list, func(a, b Progress) int { return a.compare(b.Subscription) })
	return list, leftOut
}

// addQueues adds the queues of a topic that consumers can read, and returns their number. It lists
// only those in which the group has an offset or a lag.
func (m *Monitor) addQueues(p *Progress, topic *topics.Topic) (visited int) {
	count := min(topic.Config().ReadQueueNums, topics.QueueNumsMax)
	for id := range message.QueueID(count) {
		q := m.o.Progress.InQueue(p.Group, topic, id)
		if !q.HasOffset && q.Lag() == 0 {
			continue
		}
		p.Ready += int64(q.End - q.Delivered)
		p.InFlight += q.InFlight
		p.Queues = append(p.Queues, q)
	}
	return int(count)
}

// liteProgress is Progress for the groups that consume lite topics. Each group gets one element
// with the sum over its lite topics, without queues or ages.
func (m *Monitor) liteProgress(match func(Subscription) bool) (list []Progress, leftOut int) {
	if !m.o.Lite.InUse() {
		return nil, 0
	}
	all, _, _ := m.o.Groups.Snapshot()
	visited := account.Shares{Limit: queuesMax, Generous: true}
	for _, g := range all {
		sub, exists := m.subscription(g.Name(), g.LiteParent())
		if !exists || (match != nil && !match(sub)) {
			continue
		}
		if !visited.Fits(g.Owner(), 1) {
			leftOut++
			continue
		}
		n := 0
		var unattended int64
		sum, err := m.o.Lite.Total(g, func(p lite.Progress) {
			n++
			if p.Unattended {
				unattended += p.Lag()
			}
		})
		visited.Add(g.Owner(), int64(n))
		if err != nil {
			leftOut++
			continue
		}
		list = append(list, Progress{Subscription: sub, Ready: int64(sum.End - sum.Delivered),
			InFlight: int64(sum.Delivered - sum.Committed), isLite: true, unattended: unattended})
	}
	return list, leftOut
}

// AddAges sets LagAge and ReadyAge in as many elements of list as agesTime allows, and returns the
// number of elements left without ages. Store times are cached, and each call starts where the last
// call ran out of time, so that repeated calls reach every element.
func (m *Monitor) AddAges(list []Progress) (leftOut int) {
	t := &m.times
	t.mu.Lock()
	defer t.mu.Unlock()
	t.deadline = time.Now().Add(agesTime)
	now, start := m.o.Store.Now(), t.resume
	for n := range list {
		i := (start + n) % len(list)
		if !t.setAges(&list[i], now) {
			if leftOut++; leftOut == 1 {
				t.resume = i
			}
		}
	}
	return leftOut
}

// storeTimes caches the store times of messages. The costly reads are those for a group that is far
// behind or offline, whose messages are no longer in memory. Such a group rarely changes its
// offsets, so the cache saves just those reads.
type storeTimes struct {
	mu           sync.Mutex // guards the rest, and is held during reads
	recent, aged map[position]message.Millis
	deadline     time.Time
	resume       int
}

type position struct {
	queue  *store.Queue
	offset message.QueueOffset
}

func (t *storeTimes) setAges(p *Progress, now message.Millis) bool {
	if len(p.Queues) == 0 && p.Lag() > 0 {
		// Only a lite group has a lag without queues. It gets no ages.
		return true
	}
	var ages [2]message.Millis
	for _, q := range p.Queues {
		for i, offset := range [2]message.QueueOffset{q.Committed, q.Delivered} {
			if offset == q.End {
				continue
			}
			stored, ok := t.at(position{q.Queue, offset})
			if !ok {
				return false
			}
			if stored >= 0 {
				ages[i] = max(ages[i], now-stored)
			}
		}
	}
	p.LagAge = ages[0]
	p.ReadyAge = ages[1]
	p.HasAges = true
	return true
}

// at returns the store time at p, or -1 if no record is readable. ok is false if that would need a
// read after the deadline.
func (t *storeTimes) at(p position) (stored message.Millis, ok bool) {
	if stored, ok = t.recent[p]; ok {
		return stored, true
	}
	if stored, ok = t.aged[p]; !ok {
		if time.Now().After(t.deadline) {
			return 0, false
		}
		if stored, _ = p.queue.StoreTimeAt(p.offset); stored < 0 {
			return stored, true
		}
	}
	if t.recent == nil || len(t.recent) == storeTimesMax {
		maps.DeleteFunc(t.recent, func(p position, _ message.Millis) bool { return p.queue.Gone() })
		t.aged = t.recent
		t.recent = map[position]message.Millis{}
	}
	t.recent[p] = stored
	return stored, true
}
