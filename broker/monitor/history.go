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

// The broker's present state cannot tell a harmless burst, rebalance or failover from a fault. The
// difference is how long the condition lasts. So a master samples its groups a few times in each
// window, whose length is peregrine.diagnosisWindowMs. Sampling costs nothing per message.

// history is what the diagnosis remembers about the consumer groups: the result of the latest
// sample, with what it has kept of the earlier samples. It does not change once it is published.
// Its times are on the clock of message.SteadyNow.
type history struct {
	began, at message.Millis // the first and the latest sample
	window    message.Millis
	groups    map[string]*groupHistory
	isFull    bool              // some groups with members were left out for lack of memory
	counters  map[counter]int64 // a copy of the statistics, which have their own size limit

	forcedFiles int64          // how many log files were deleted early because the disk was full
	forcedAt    message.Millis // when that number last grew, or longAgo
}

// longAgo stands for the time of an event that no sample has seen.
const longAgo message.Millis = -1 << 60

// lasted reports whether a whole diagnosis window has passed between since and the latest sample,
// so that a condition that began at since is old enough for a finding.
func (h *history) lasted(since message.Millis) bool { return h.at-since >= h.window }

type groupHistory struct {
	// attended says whether the group had members at this sample. changedAt is the time of the
	// sample at which attended last changed. It is longAgo for a group that has had no members
	// since the first sample.
	attended  bool
	changedAt message.Millis

	// consumed grows with each message that the group finishes, in any topic.
	consumed   int64
	consumedAt message.Millis
	// retries tracks, as its backlog, the failed messages that wait for another attempt.
	retries   trend
	scheduled scheduled
	topics    map[Subscription]*topicHistory
	readings  map[string][]reading // by topic
	surplus   surplus
}

// topicHistory is the part of a groupHistory for one Subscription.
type topicHistory struct {
	// trend tracks the consumed messages and the backlog. The backlog leaves out failed messages
	// that wait for a retry, and messages that no member wants.
	trend   trend
	ready   int64          // Progress.Ready at this sample
	movedAt message.Millis // when a message was last delivered or consumed
	stalls  map[place]stall
	oldest  unread

	limit     quota.Usage // the rate limit that has most often delayed its consumers
	limitedAt message.Millis
}

// trend is the course of a group's consumed messages and backlog, with one point for each sample of
// the last diagnosis window, oldest first. It also keeps the last sample before the window, so that
// it can span a whole window.
type trend []point

type point struct {
	at                message.Millis
	consumed, backlog int64
}

func (t trend) last() point { return t[len(t)-1] }

// with returns a new trend that ends with p.
func (t trend) with(p point, window message.Millis) trend {
	if len(t) > 0 && p.consumed < t.last().consumed {
		// The count has gone down, as after a seek to an earlier offset. Start a new trend, since a
		// rate across the seek would be meaningless.
		t = nil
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
	topic  string // the group's topic with the most queues, or "" without a surplus
	queues int
	since  message.Millis
}

// Run samples the state of the consumer groups a few times in each diagnosis window, until ctx
// ends. From the samples, a diagnosis learns how long a condition has lasted. Call Run when the
// broker becomes the master.
func (m *Monitor) Run(ctx context.Context) {
	var rest time.Duration
	for {
		step := time.Duration(m.window()/samplesPerWindow) * time.Millisecond
		pause := max(min(step, samplePollMax), rest)
		fellAsleep := time.Now()
		if !loop.Sleep(ctx, pause) {
			return
		}

		// Discard the history if this broker is not serving as the master, or if the sleep took far
		// too long because the process was frozen. No consumer could make progress in that time,
		// and the history would blame the consumers for it.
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

// sampler holds the state of one call of Sample: the history that is being built, and the time that
// the costly steps have used so far.
type sampler struct {
	*Monitor
	next   *history
	logAge time.Duration

	elsewhere map[string]int // by topic, the cached result of queuesElsewhere
	// The time that this sample has spent on the name server, the ages of messages and the retries.
	routesTook, agesTook, scheduledTook time.Duration
}

// sampleGroups adds the groups that fit into the memory limit to s.next, and returns the bytes to
// charge. A group that does not fit gets only the findings that need no history.
//
// A broker can have thousands of abandoned groups. So groups with members come first, and groups
// without members are added only while less than half of the memory is used. The result equals the
// limit exactly if a group with members has been left out, so that the alert for full memory fires
// only then.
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
		h.topics[sub].stalls = s.sampleStalls(g, held[i].heads, last.topics[sub], h.consumed+working, s.next.lasted(h.consumedAt))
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

// scheduled counts the messages that a group's pull consumers have sent back for a retry, and that
// still wait as delayed messages.
type scheduled struct {
	count int64 // may be too low if there are many
	// sentBack is how many messages the group had sent back in total when count was taken.
	sentBack int64
	// due is how many messages had reached the group's retry topic by the same time.
	due     int64
	isKnown bool
}

// leftAt estimates how many of the retries in s still wait at the time of later. It subtracts the
// retries that have become due since, less the new send-backs.
func (s scheduled) leftAt(later scheduled) int64 {
	gone := (later.due - s.due) - (later.sentBack - s.sentBack)
	return s.count - max(gone, 0)
}

// sampleScheduled counts the group's retries that are not yet due. That is costly, because it reads
// the pending delayed messages of all groups. So it returns last if the group had no such retries
// and its counters are unchanged, or if this sample has used up its time for counting.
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
	if isPartial {
		// The count ran out of time and may be too low. Use the estimate if that is higher, so that
		// the retries do not seem to have gone away.
		next.count = max(next.count, last.leftAt(next))
	}
	s.scheduledTook += time.Since(began)
	return next
}

// consumed returns a number that grows by one with each message that the group finishes.
func (m *Monitor) consumed(p *Progress) (n int64) {
	// A lite topic's offsets are deleted when it expires, so a sum of offsets could shrink. Count
	// the deliveries instead.
	if p.isLite {
		return m.valueOf(counter{stats.GroupGetNums, p.Topic + "@" + p.Group})
	}
	for _, q := range p.Queues {
		n += int64(q.End) - q.Lag()
	}
	return n
}

// limitOf returns the rate limit that has most often delayed reads, among the quotas of the topic
// and of the members' users. Its Delayed is 0 if there is no such limit.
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

// sampleSurplus finds out whether the group has more members than queues, which leaves some members
// idle. It counts the queues of the whole cluster, since the members divide all of them among
// themselves.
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
