package monitor

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/stats"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// A group can fail without a lag: its filter may select nothing, or all its messages may become
// dead letters. So a report also says what has happened to the messages of each topic. Wherever
// those facts do not show that the group works, the report lists a doubt, which is weaker than a
// finding but keeps it from saying that all is well.

// counter names an item of the broker's statistics.
type counter struct {
	kind stats.Kind
	key  string
}

func (m *Monitor) valueOf(c counter) int64 {
	if item := m.o.Stats.Find(c.kind, c.key); item != nil {
		return item.Value()
	}
	return 0
}

// totals counts the messages of one group and topic since the start of the broker.
type totals struct{ arrived, delivered, failed, dead int64 }

func totalsOf(group, topic string, valueOf func(counter) int64) totals {
	ofGroup := func(kind stats.Kind, popRetry uint8) int64 {
		return valueOf(counter{kind, wire.PopRetryTopic(group, topic, popRetry) + "@" + group})
	}
	return totals{
		arrived:   valueOf(counter{stats.TopicPutNums, topic}),
		delivered: ofGroup(stats.GroupGetNums, 0),
		failed:    ofGroup(stats.SendBackNums, 0) + ofGroup(stats.GroupGetNums, 1) + ofGroup(stats.GroupGetNums, 2),
		dead:      ofGroup(stats.DeadLetterNums, 0),
	}
}

// reading is a snapshot of the traffic counters of one group and topic, with the group's filter at
// that time. The difference of two readings is the traffic between them.
type reading struct {
	totals
	at     message.Millis
	filter string
}

// readings returns, by topic, snapshots of the group's traffic counters: those of the last
// diagnosis window in which anything happened, and the snapshot before that window. The window
// stands still while a topic is quiet, so the fate of a few test messages can still be seen when
// someone asks ten minutes later.
func (m *Monitor) readings(g *observed, last *history, now message.Millis) map[string][]reading {
	byTopic := map[string][]reading{}
	for _, topic := range g.topicNames() {
		latest := reading{totalsOf(g.Name(), topic, m.valueOf), now, m.Filter(g.Name(), topic)}
		if len(latest.filter) > filterBytesMax {
			latest.filter = latest.filter[:filterBytesMax] + "…"
		}
		list := []reading{latest}
		if past := last.groups[g.Name()]; past != nil && latest.continues(past.readings[topic]) {
			list = past.readings[topic]
		} else if last.counters != nil {
			// The subscription is new since the last sample. Start from the counters of that
			// sample, so that the messages in between are counted too.
			list[0].totals = totalsOf(g.Name(), topic, func(c counter) int64 { return min(last.counters[c], m.valueOf(c)) })
			list[0].at = last.at
		}
		if latest.totals != list[len(list)-1].totals {
			for len(list) > 1 && now-list[1].at >= last.window {
				list = list[1:]
			}
			list = slices.Concat(list, []reading{latest})
		}
		byTopic[topic] = list
	}
	return byTopic
}

// continues reports whether r can be compared with the earlier readings. It cannot after the filter
// has changed, or after a deletion has reset the totals.
func (r reading) continues(earlier []reading) bool {
	if len(earlier) == 0 {
		return false
	}
	last := earlier[len(earlier)-1]
	wasReset := r.arrived < last.arrived || r.delivered < last.delivered || r.dead < last.dead
	return !wasReset && (r.filter == "" || r.filter == last.filter)
}

// topicNames returns the topics that a group subscribes to or has offsets in, without retry topics.
func (g *observed) topicNames() (names []string) {
	if g.online != nil {
		names = slices.Collect(maps.Keys(g.online.Subscriptions()))
	}
	for _, p := range g.progress {
		names = append(names, p.Topic)
	}
	slices.Sort(names)
	names = slices.DeleteFunc(slices.Compact(names), g.hidesTopic)
	return slices.DeleteFunc(names, func(name string) bool { return strings.HasPrefix(name, wire.RetryPrefix) })
}

// checkTraffic adds to the report how many messages of each topic have arrived, were delivered and
// became dead letters. It also looks for the faults that cause no lag, such as messages that all
// fail.
func (d *examination) checkTraffic() {
	now := max(message.SteadyNow(), d.history.at)
	byTopic := d.readings(d.observed, d.history, now)
	for _, topic := range slices.Sorted(maps.Keys(byTopic)) {
		list := byTopic[topic]
		first, last := list[0], list[len(list)-1]
		t := diagnosis.Traffic{Topic: topic, Broker: d.broker, Filter: last.filter, Seconds: int64(now-first.at+999) / 1000,
			Arrived: last.arrived - first.arrived, Delivered: last.delivered - first.delivered, DeadLetters: last.dead - first.dead,
			Quiet: len(list) == 1 || d.history.lasted(last.at), Missing: d.Topic(topic) == nil}
		d.report.Traffic = append(d.report.Traffic, t)
		d.checkQueueCounts(topic)
		d.checkDeadLetters(t)

		hasOffsets := d.past.topics[Subscription{Group: d.Name(), Topic: topic}] != nil
		switch failed := last.failed - first.failed; {
		case d.isBroadcasting() || d.report.Unsampled:
		case t.Delivered > 0 && !hasOffsets:
			d.doubt("messages of topic %s were delivered, but no committed offset has been seen", topic)
		case t.Quiet:
		case failed > t.Delivered/retriesDivisor:
			d.doubt("messages of topic %s failed, or were not acknowledged in time", topic)
		case t.Delivered > t.Arrived*3/2:
			d.mayRepeat = true
			d.doubt("far more messages of topic %s were delivered than arrived, so the group is catching up or repeats messages", topic)
		}
	}
}

// checkDeadLetters adds a doubt if messages of a topic have become dead letters. It also adds a
// finding if they are a large part of the deliveries, and so more than a busy group normally has.
func (d *examination) checkDeadLetters(t diagnosis.Traffic) {
	if t.DeadLetters == 0 || d.report.DeadLetters == 0 {
		return
	}
	d.doubt("%s of topic %s went to the dead letter queue", plural.Count(t.DeadLetters, "message"), t.Topic)
	areMany := t.DeadLetters >= max(retriesMin, t.Delivered/retriesDivisor)
	areAll := t.Delivered >= deadLettersMin && t.DeadLetters >= t.Delivered
	if areMany || areAll {
		d.add(diagnosis.Finding{Cause: diagnosis.PilingRetries, Heading: "Messages become dead letters", Topic: t.Topic, Text: fmt.Sprintf(
			`Messages become dead letters: in the last %s, %d messages of topic %s were delivered by %s and %d became dead letters; `+
				`find out why they fail or are not acknowledged in time, then bring them back with "peregrine dlq redrive %s".`,
			seconds(t.Seconds), t.Delivered, t.Topic, d.broker, t.DeadLetters, shell.Word(d.Name()))})
	}
}

// checkQueueCounts adds a finding if a topic has fewer read queues than queues with messages, as
// when writeQueueNums exceeds readQueueNums. Consumers never learn of the extra queues, and their
// messages do not show as lag.
func (d *examination) checkQueueCounts(name string) {
	topic := d.Topic(name)
	if subscribes, _ := d.o.Clients.Subscribes(d.Name(), name); !subscribes || topic == nil {
		return
	}
	config := topic.Config()
	needed := config.WriteQueueNums
	evidence := fmt.Sprintf("producers write to %d", needed)
	for id, offset := range d.o.Offsets.Of(d.Name(), name) {
		if int32(id) < max(needed, config.ReadQueueNums) {
			continue
		}
		if q := d.o.Store.LookupQueue(topic.NameBytes(), id); q != nil && max(offset, q.First()) < q.Max() {
			needed = int32(id) + 1
			evidence = fmt.Sprintf("the group has unread messages in queue %d", id)
		}
	}
	if needed > config.ReadQueueNums {
		d.add(diagnosis.Finding{Cause: diagnosis.Disabled, Heading: "Some queues cannot be read", Topic: name, Text: fmt.Sprintf(
			`Some queues cannot be read: topic %s has %s on %s, but %s; `+
				`let consumers read all with "peregrine topic update %s --queues %d --broker %s".`,
			name, plural.Count(config.ReadQueueNums, "read queue"), d.broker, evidence, shell.Word(name), needed, shell.Word(d.broker))})
	}
}

// doubt adds a reason why the report cannot say that the group works.
func (d *examination) doubt(format string, args ...any) {
	if len(d.report.Doubts) < findingsPerCauseMax {
		d.report.Doubts = append(d.report.Doubts, fmt.Sprintf(format, args...))
	}
}

// doubtProgress adds a doubt, which keeps the report from saying that all is well, for a lag or an
// unmoving offset that has not lasted long enough for a finding. t may be nil.
func (d *examination) doubtProgress(p *Progress, t *topicHistory) {
	var consumed int64
	if t != nil {
		_, consumed, _ = t.trend.counts()
		for _, st := range t.stalls {
			if st.isWanted && d.history.at-st.since >= d.history.window/3 {
				d.doubt("an offset of topic %s on %s stands still", p.Topic, d.broker)
				return
			}
		}
	}
	if p.Lag() > consumed/2 && !p.Retry {
		d.doubt("the group has lately finished %s of topic %s on %s, and has a lag of %d there",
			plural.Count(consumed, "message"), p.Topic, d.broker, p.Lag())
	}
}
