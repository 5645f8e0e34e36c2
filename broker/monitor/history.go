package monitor

import (
	"context"
	"slices"
	"strings"
	"time"

	"peregrine/broker/stats"
	"peregrine/broker/tables/quota"
	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/wire"
)

// The tables cannot tell a burst, a rebalance or a failover from a fault: only the time for which a
// condition lasts can. So a master samples its groups a few times in each window, which is
// peregrine.diagnosisWindowMs. That costs nothing per message.

// history is the result of one sample, with what it has kept of the earlier ones. It does not
// change once it is published. Its times are on the clock of message.SteadyNow.
type history struct {
	began, at message.Millis // the first and the latest sample
	window    message.Millis
	groups    map[string]*groupHistory
	isFull    bool              // groups lacks some that have members, for lack of memory
	counters  map[counter]int64 // a copy of the statistics, whose limit bounds it

	forcedFiles int64          // the log files that a full disk has taken before their time
	forcedAt    message.Millis // when that number last grew, or longAgo
}

// longAgo is the time of what has not been seen.
const longAgo message.Millis = -1 << 60

// lasted reports whether a window has passed between since and the latest sample.
func (h *history) lasted(since message.Millis) bool { return h.at-since >= h.window }

type groupHistory struct {
	// attended is whether it had members, and changedAt the first sample that found it so. That is
	// longAgo for a group that has had none from the start.
	attended  bool
	changedAt message.Millis

	consumed   int64 // grows with each message that it finishes, in any topic
	consumedAt message.Millis
	retries    trend // its backlog is the failed messages that wait for another attempt
	scheduled  scheduled
	topics     map[Subscription]*topicHistory
	readings   map[string][]reading // by topic
	surplus    surplus
}

// topicHistory is the part of a groupHistory for one Subscription.
type topicHistory struct {
	trend   trend          // its backlog leaves out failed messages, and those that no member wants
	ready   int64          // as in Progress
	movedAt message.Millis // when a message was last delivered or consumed
	stalls  map[place]stall
	oldest  unread

	limit     quota.Usage // the rate that has most often made its consumers wait
	limitedAt message.Millis
}

// trend has the samples of the last window, and the one before those.
type trend []point

type point struct {
	at                message.Millis
	consumed, backlog int64
}

func (t trend) last() point { return t[len(t)-1] }

// with returns a new trend that ends with p.
func (t trend) with(p point, window message.Millis) trend {
	if len(t) > 0 && p.consumed < t.last().consumed {
		t = nil // after a seek, the earlier counts say nothing about a rate
	}
	for len(t) > 1 && p.at-t[1].at >= window {
		t = t[1:]
	}
	return append(slices.Clip(t), p)
}

// counts returns how many messages were added and consumed between the ends of t, and the time.
func (t trend) counts() (added, consumed int64, span message.Millis) {
	first, last := t[0], t.last()
	consumed = last.consumed - first.consumed
	return max(consumed+last.backlog-first.backlog, 0), consumed, last.at - first.at
}

// surplus is set while a group has more members than any of its topics has queues in the cluster.
type surplus struct {
	topic  string // the one with the most queues, or ""
	queues int
	since  message.Millis
}

// Run takes the samples until ctx ends. Call it when the broker becomes the master.
func (m *Monitor) Run(ctx context.Context) {
	var rest time.Duration
	for {
		step := time.Duration(m.window()/samplesPerWindow) * time.Millisecond
		pause := max(min(step, samplePollMax), rest)
		fellAsleep := time.Now()
		if !loop.Sleep(ctx, pause) {
			return
		}

		// No consumer can make progress while this master has no lease, or its process is frozen.
		began := time.Now()
		if !m.IsMaster() || began.Sub(fellAsleep) > pause+max(3*step, frozenMin) {
			m.history.Store(nil)
			continue
		}
		now := message.SteadyNow()
		if last := m.history.Load(); last == nil || now-last.at >= m.window()/samplesPerWindow {
			m.Sample(now)
		}
		rest = min(time.Since(began)*sampleRestFactor, sampleRestMax)
	}
}

func (m *Monitor) window() message.Millis { return message.Millis(m.Config().DiagnosisWindowMs) }

// Sample adds the present state of the groups to the history. now is from message.SteadyNow. Run
// calls it, and so may a test that cannot wait.
func (m *Monitor) Sample(now message.Millis) {
	m.sampling.Lock()
	defer m.sampling.Unlock()
	next := &history{began: now, at: now, window: m.window(), groups: map[string]*groupHistory{}, forcedAt: longAgo}
	next.forcedFiles = m.o.Store.Retention().Forced
	last := m.history.Load()
	if last == nil {
		last = &history{began: now, at: now, forcedFiles: next.forcedFiles, forcedAt: longAgo}
	}
	if now < last.at {
		return
	}
	next.began = last.began
	next.forcedAt = last.forcedAt
	if next.forcedFiles > last.forcedFiles {
		next.forcedAt = now
	}

	next.counters = make(map[counter]int64, len(last.counters))
	m.o.Stats.Each(func(kind stats.Kind, key string, value int64) { next.counters[counter{kind, key}] = value })

	s := &sampler{Monitor: m, next: next, elsewhere: map[string]int{}, logAge: m.logAge()}
	m.memory.SetUsed(s.sampleGroups(m.observe(nil), last))
	m.history.Store(next)
}

func (h *groupHistory) bytes() int64 {
	n := int64(historyBytes)
	for _, t := range h.topics {
		n += historyBytes + stallBytes*int64(len(t.stalls))
	}
	for _, list := range h.readings {
		n += int64(len(list) * (readingBytes + len(list[0].filter)))
	}
	return n
}

// sampler is one call of Sample.
type sampler struct {
	*Monitor
	next   *history
	logAge time.Duration

	elsewhere map[string]int // by topic, the readable queues of the other broker names, or -1
	// The time that this sample has spent on the name server, the ages of messages and the retries.
	routesTook, agesTook, scheduledTook time.Duration
}

// sampleGroups adds the groups that fit to s.next, and returns the bytes to charge. A group that
// does not fit gets only the findings that need no history.
//
// A broker can have thousands of abandoned groups. So groups with members come first, and the
// others fill at most half of the memory. The memory counts as full exactly if a group with members
// has been left out, which fires the alert.
func (s *sampler) sampleGroups(groups []*observed, last *history) (bytes int64) {
	memory := account.Shares{Limit: s.memory.Limit(), Generous: true}
	add := func(g *observed) (fits bool) {
		h := s.sampleGroup(g, last.groups[g.Name()])
		h.readings = s.readings(g, last, s.next.at)
		if !memory.Fits(g.Owner(), h.bytes()) {
			return false
		}
		memory.Add(g.Owner(), h.bytes())
		s.next.groups[g.Name()] = h
		return true
	}
	for _, g := range groups {
		if len(g.members) > 0 && !add(g) {
			s.next.isFull = true
		}
	}
	if s.next.isFull {
		return memory.Limit
	}
	for _, g := range groups {
		if len(g.members) == 0 && len(g.progress) > 0 && memory.Used() < memory.Limit/2 {
			add(g)
		}
	}
	return memory.Used()
}

func (s *sampler) sampleGroup(g *observed, last *groupHistory) *groupHistory {
	now := s.next.at
	if last == nil {
		last = &groupHistory{changedAt: longAgo, consumedAt: longAgo}
	}
	h := &groupHistory{attended: len(g.members) > 0, changedAt: last.changedAt, consumed: last.consumed, consumedAt: last.consumedAt,
		topics: make(map[Subscription]*topicHistory, len(g.progress))}
	if h.attended != last.attended {
		h.changedAt = now
	}

	var retries, working int64
	held := make([]holdings, len(g.progress))
	for i := range g.progress {
		p := &g.progress[i]
		held[i] = s.holdingsOf(g, p)
		before := last.topics[p.Subscription]
		t := s.sampleTopic(g, p, before, held[i])
		h.topics[p.Subscription] = t
		if before != nil {
			h.consumed += max(t.trend.last().consumed-before.trend.last().consumed, 0)
		}
		working += max(p.InFlight-held[i].postponed, 0)
		if p.Retry {
			retries += p.Lag()
		} else {
			retries += held[i].postponed
		}
	}
	if h.consumed > last.consumed {
		h.consumedAt = now
	}
	for i := range g.progress {
		sub := g.progress[i].Subscription
		h.topics[sub].stalls = s.sampleStalls(g, held[i].heads, last.topics[sub], h.consumed+working)
	}
	h.scheduled = s.sampleScheduled(g, last.scheduled)
	h.retries = last.retries.with(point{now, h.consumed, retries + h.scheduled.count}, s.next.window)
	h.surplus = s.sampleSurplus(g, last.surplus)
	return h
}

func (s *sampler) sampleTopic(g *observed, p *Progress, last *topicHistory, held holdings) *topicHistory {
	now := s.next.at
	if last == nil {
		last = &topicHistory{movedAt: longAgo, limitedAt: longAgo}
	}
	t := &topicHistory{ready: p.Ready, movedAt: last.movedAt, limitedAt: last.limitedAt}
	backlog := p.Lag() - held.postponed - p.unattended - last.skipped(held.heads)
	latest := point{at: now, consumed: s.consumed(p), backlog: max(backlog, 0)}
	t.trend = last.trend.with(latest, s.next.window)
	if len(last.trend) > 0 && (latest.consumed != last.trend.last().consumed || p.Ready < last.ready) {
		t.movedAt = now
	}
	if p.Ready > 0 {
		t.limit = s.limitOf(g, p.Topic)
	}
	if last.ready > 0 && t.limit.Delayed > 0 && t.limit.Delayed != last.limit.Delayed {
		t.limitedAt = now
	}
	t.oldest = s.oldestUnread(g, p, last.oldest)
	return t
}

// scheduled counts the retries that a pull consumer has sent back, and that are not yet due.
type scheduled struct {
	count    int64 // may be too low if there are many
	sentBack int64 // the group's send-backs when they were counted
	due      int64 // the messages that had reached its retry topic by then
	isKnown  bool
}

// leftAt estimates how many retries still wait at a later count, from what has come and gone.
func (s scheduled) leftAt(later scheduled) int64 {
	gone := (later.due - s.due) - (later.sentBack - s.sentBack)
	return s.count - max(gone, 0)
}

// sampleScheduled must read the pending delayed messages of all groups. So it passes over a group
// that had none and has sent none back since, and keeps the last count when it has no time left.
func (s *sampler) sampleScheduled(g *observed, last scheduled) scheduled {
	retryTopic := wire.RetryPrefix + g.Name()
	if len(g.members) == 0 || s.o.Topics.Find(retryTopic) == nil {
		return scheduled{}
	}
	next := scheduled{isKnown: true, due: s.valueOf(counter{stats.TopicPutNums, retryTopic})}
	for _, p := range g.progress {
		next.sentBack += s.valueOf(counter{stats.SendBackNums, p.Topic + "@" + p.Group})
	}
	if next == last || s.scheduledTook > scheduledTime {
		return last
	}
	began := time.Now()
	var isPartial bool
	next.count, isPartial = s.o.Delays.CountFor(retryTopic, began.Add(scheduledTimeEach))
	if isPartial { // a count that ran out of time must not look like a recovery
		next.count = max(next.count, last.leftAt(next))
	}
	s.scheduledTook += time.Since(began)
	return next
}

// consumed returns a number that grows by one with each message that the group finishes.
func (m *Monitor) consumed(p *Progress) (n int64) {
	// The offsets of lite topics go when those expire, so the deliveries are counted instead.
	if p.isLite {
		return m.valueOf(counter{stats.GroupGetNums, p.Topic + "@" + p.Group})
	}
	for _, q := range p.Queues {
		n += int64(q.End) - q.Lag()
	}
	return n
}

// limitOf returns the rate that has most often delayed reads, among those of a topic and of the
// members' users. Its Delayed is 0 if there is none.
func (m *Monitor) limitOf(g *observed, topic string) (limit quota.Usage) {
	if m.o.Quotas.Version() == 0 {
		return limit
	}
	seen := map[account.ID]bool{}
	for _, member := range g.members {
		user := member.Access.Account()
		if seen[user] {
			continue
		}
		seen[user] = true
		if own := m.o.Quotas.ConsumeLimit(user, topic); own.Delayed > limit.Delayed {
			limit = own
		}
	}
	return limit
}

// sampleSurplus compares the members with the queues of the whole cluster, which they divide.
func (s *sampler) sampleSurplus(g *observed, last surplus) surplus {
	if len(g.members) < 2 || g.online.Broadcasting() || g.LiteParent() != "" {
		return surplus{}
	}
	isGRPC := g.members[0].SDK != ""
	if isGRPC && !g.Config().ConsumeMessageOrderly {
		return surplus{} // any number of members can pop one queue
	}
	widest := surplus{since: s.next.at}
	for name := range g.online.Subscriptions() {
		if strings.HasPrefix(name, wire.RetryPrefix) {
			continue
		}
		topic := s.o.Topics.Find(name)
		var local int
		if topic != nil {
			local = int(topic.Config().ReadQueueNums)
		}
		isPopped := !isGRPC && s.o.Pops.Active(g.Name(), name)
		if local >= len(g.members) || topic.IsStatic() || isPopped {
			return surplus{}
		}
		elsewhere := s.queuesElsewhere(name)
		queues := local + elsewhere
		if elsewhere < 0 || queues >= len(g.members) {
			return surplus{}
		}
		if queues > widest.queues || (queues == widest.queues && name < widest.topic) {
			widest.topic = name
			widest.queues = queues
		}
	}
	if last.topic != "" {
		widest.since = last.since
	}
	return widest
}

// queuesElsewhere returns the readable queues of a topic on other broker names, or -1 if the name
// servers do not tell in time.
func (s *sampler) queuesElsewhere(topic string) int {
	if n, known := s.elsewhere[topic]; known {
		return n
	}
	if s.routesTook > routesTime {
		return -1
	}
	began := time.Now()
	route, err := s.o.Route(topic)
	s.routesTook += time.Since(began)
	n := 0
	for _, part := range route {
		if part.BrokerName != s.Config().BrokerName && part.Perm&wire.PermRead != 0 {
			n += int(max(part.ReadQueueNums, 0))
		}
	}
	if err != nil {
		n = -1
	}
	s.elsewhere[topic] = n
	return n
}
