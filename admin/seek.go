package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// SeekOptions say where a group is to continue.
type SeekOptions struct {
	To     Position
	Queue  int32 // an id, or AllQueues
	DryRun bool  // the plan will not be applied, so the group may be online on any broker
	// OnlyRetries leaves the offsets in the topics as they are. To must be the end.
	OnlyRetries bool
	// AddTopics allows topics that the group does not consume.
	AddTopics bool
}

// Move is a change of one offset.
type Move struct {
	Topic   string `json:"topic"`
	Broker  string `json:"broker"`
	Queue   int32  `json:"queue"`
	From    *int64 `json:"from"` // nil if the group had no offset
	To      int64  `json:"to"`
	Lag     int64  `json:"lag"` // afterwards
	Applied bool   `json:"applied"`

	queue Queue
}

func (c *Client) planMoves(ctx context.Context, brokers []Server, group string, list []string, o *SeekOptions) (moves []Move, err error) {
	for _, topic := range list {
		queues, err := c.ReadQueues(ctx, topic, o.Queue)
		if err != nil {
			return nil, err
		}
		planned, err := Each(queues, func(q Queue) (m Move, err error) {
			if !slices.Contains(brokers, q.Broker) {
				return m, fmt.Errorf(`group %s does not exist on %s; add it with "peregrine group create %s"`,
					group, q.Broker, shell.Word(group))
			}
			m = Move{Topic: topic, Broker: q.Broker.Name, Queue: q.ID, queue: q}
			if from, err := c.Committed(ctx, group, q); err != nil {
				return m, err
			} else if from != NoOffset {
				m.From = &from
			}
			m.To, err = c.Resolve(ctx, o.To, q)
			m.Lag = q.MaxOffset - m.To
			return m, err
		})
		if err != nil {
			return nil, err
		}
		moves = append(moves, planned...)
	}
	return moves, nil
}

// SeekPlan is a change of a group's offsets that has been checked, but not made.
type SeekPlan struct {
	Action  string   // what to confirm, in the imperative
	Brokers []Server // those that have the group
	// Moves and Effect, such as "skip 2 messages and repeat 0", are empty for a lite group.
	Moves  []Move
	Effect string
	// Remaining says how many retries the group will still get, and how to skip them. It may be "".
	Remaining string

	client *Client
	group  string
	resets map[Server]bool // by broker, whether it has useServerSideResetOffset
	skips  []string        // the topics for which Apply sends SKIP_RETRIES
	lite   *wire.ResetOffsetRequestHeader
}

// PlanSeek prepares to move a group in some topics or, without any, in all that it has consumed.
func (c *Client) PlanSeek(ctx context.Context, group string, topics []string, o *SeekOptions) (*SeekPlan, error) {
	if !o.DryRun {
		if err := c.Begin(ctx, OnEachBroker); err != nil {
			return nil, err
		}
	}
	brokers, table, err := c.FindGroup(ctx, group)
	if err != nil {
		return nil, err
	}
	p := &SeekPlan{client: c, group: group, Brokers: brokers}
	parent := wire.LiteParentOf(new(table[group][brokers[0]]))
	if parent != "" && (len(topics) == 0 || slices.Equal(topics, []string{parent})) {
		return p, p.planLite(parent, o)
	}

	if o.OnlyRetries && !o.skipsAll() {
		return nil, Usagef("retries can only be skipped all at once; pass --to end, without --queue")
	}
	rows, err := c.Lag(ctx, brokers, group)
	if err != nil {
		return nil, err
	}
	topics = slices.Compact(slices.Sorted(slices.Values(topics)))
	isForAll := len(topics) == 0
	if isForAll && c.hasHidden.Load() {
		return nil, fmt.Errorf("group %s also has topics that this user may not see; name the topics to reset", group)
	} else if isForAll {
		topics = topicsIn(rows)
	}
	if len(topics) == 0 && !o.OnlyRetries {
		return nil, fmt.Errorf("group %s has no offsets yet; name a topic", group)
	}
	if !o.OnlyRetries {
		p.Moves, err = c.planMoves(ctx, brokers, group, topics, o)
		if err = cmp.Or(err, p.checkConsumed(ctx, rows, topics, o.AddTopics || isForAll)); err != nil {
			return nil, err
		}
		p.Effect = effectOf(p.Moves)
	}
	if isForAll {
		topics = withRetriedTopics(topics, group, rows)
	}
	if err := p.planRetries(ctx, rows, topics, o); err != nil {
		return nil, err
	}
	p.Action = fmt.Sprintf("make group %s %s", group, p.Effect)
	return p, p.chooseRequests(ctx, o)
}

// checkConsumed fails for a topic that the group does not consume. Its offsets there would never
// move, so the group would lag for ever and hold the topic's messages on the disk. A group that
// consumes nothing yet may get any topic, because a seek is the way to choose where it starts.
func (p *SeekPlan) checkConsumed(ctx context.Context, rows []QueueLag, topics []string, allowsAny bool) error {
	members, err := p.client.Members(ctx, p.Brokers, p.group)
	consumed := topicsIn(rows)
	if err != nil || allowsAny || (len(members) == 0 && len(consumed) == 0 && !p.client.hasHidden.Load()) {
		return err
	}
	for _, topic := range topics {
		// rows lack the topics that the present members have dropped, so look at the moves too.
		isConsumed := strings.HasPrefix(topic, wire.RetryPrefix+p.group) || slices.Contains(consumed, topic) ||
			slices.ContainsFunc(p.Moves, func(m Move) bool { return m.Topic == topic && m.From != nil }) ||
			slices.ContainsFunc(members, func(m Member) bool { _, subscribes := m.Subscriptions[topic]; return subscribes })
		if !isConsumed {
			return Usagef("group %s does not consume topic %s; check the name, or add the topic with --add-topic", p.group, topic)
		}
	}
	return nil
}

// withRetriedTopics adds to topics each topic for which the group still has a POP retry topic, even
// if its members no longer consume the topic itself.
func withRetriedTopics(topics []string, group string, rows []QueueLag) []string {
	for _, row := range rows {
		topic, retry := wire.PopBaseTopic(group, row.Topic)
		if retry > 0 && !slices.Contains(topics, topic) {
			topics = append(topics, topic)
		}
	}
	return topics
}

// skipsAll reports whether the seek goes to the end of all queues, and so skips every message.
func (o *SeekOptions) skipsAll() bool {
	return o.To.fromEnd && o.To.offset == 0 && o.To.time.IsZero() && o.Queue == AllQueues
}

// planRetries plans to skip the group's waiting retries if the seek skips all messages. A backlog
// is most often skipped because its messages fail, and their retries would fail too. For any other
// position it is unclear which retries are meant, so they stay, and p.Remaining says so.
func (p *SeekPlan) planRetries(ctx context.Context, rows []QueueLag, topics []string, o *SeekOptions) error {
	scheduled, canSkip, err := p.client.ScheduledRetries(ctx, p.Brokers, p.group)
	if err != nil {
		return err
	}
	pullTopic := wire.RetryPrefix + p.group
	popped, pulled := int64(0), scheduled.Count
	for _, row := range rows {
		topic, retry := wire.PopBaseTopic(p.group, row.Topic)
		if retry > 0 && slices.Contains(topics, topic) {
			popped += row.Lag
		} else if row.Topic == pullTopic {
			pulled += row.Lag
		}
	}

	skipped, remaining := int64(0), popped+pulled
	if o.skipsAll() && canSkip {
		p.skips = slices.Clone(topics)
		skipped = popped
		// Push consumers have one retry topic for all their topics. Skip it only if the seek covers
		// all those topics, or names the retry topic itself.
		hasOtherTopics := slices.ContainsFunc(topicsIn(rows), func(topic string) bool { return !slices.Contains(topics, topic) })
		if (!hasOtherTopics && !p.client.hasHidden.Load()) || slices.Contains(topics, pullTopic) {
			p.skips = append(p.skips, pullTopic)
			skipped += pulled
		}
		remaining -= skipped
	}
	switch {
	case o.OnlyRetries && !canSkip:
		return fmt.Errorf("a broker of group %s cannot skip retries, which is a feature of peregrine; "+
			"name the group's retry topics instead", p.group)
	case o.OnlyRetries:
		p.Effect = "skip " + countRetries(skipped, scheduled.More)
	case skipped > 0:
		p.Effect += ", and skip " + countRetries(skipped, scheduled.More)
	}
	if remaining > 0 {
		p.Remaining = fmt.Sprintf(`group %s keeps %s; skip them with "peregrine group seek %[1]s --to end --only-retries", without a topic`,
			shell.Word(p.group), countRetries(remaining, scheduled.More))
	}
	return nil
}

func countRetries(n int64, mayBeMore bool) string {
	text := fmt.Sprintf("%d retries", n)
	if n == 1 {
		text = "1 retry"
	}
	if mayBeMore {
		return "at least " + text
	}
	return text
}

// ScheduledRetries counts the retries that push consumers have sent back and that are not due yet.
// They are not part of the lag. known is false if a broker does not report them, as Apache RocketMQ
// does not.
func (c *Client) ScheduledRetries(ctx context.Context, brokers []Server, group string) (sum wire.ScheduledRetries, known bool, _ error) {
	h := wire.GetConsumeStatsRequestHeader{ConsumerGroup: group, Topic: wire.RetryPrefix + group, Scheduled: true}
	known = true
	for _, b := range brokers {
		var stats wire.ConsumeStats
		if err := c.Get(ctx, b, wire.RequestGetConsumeStats, h, &stats); err != nil {
			return sum, false, err
		}
		if stats.Scheduled == nil {
			known = false
			continue
		}
		sum.Count += stats.Scheduled.Count
		sum.More = sum.More || stats.Scheduled.More
	}
	return sum, known, nil
}

// planLite is for a lite group, which has an offset in each lite topic and none in a queue.
func (p *SeekPlan) planLite(parent string, o *SeekOptions) error {
	p.lite = &wire.ResetOffsetRequestHeader{Topic: parent, Group: p.group, IsForce: true}
	namesOffset := o.To.time.IsZero() && o.To.offset != 0
	switch {
	case o.OnlyRetries:
		return Usagef("group %s consumes lite topics, in which a failed message is repeated in its place; it has no retries to skip",
			p.group)
	case o.DryRun || o.Queue != AllQueues || namesOffset:
		return Usagef("group %s consumes lite topics; reset it to beginning, end or a time, without --queue and --dry-run", p.group)
	case !o.To.time.IsZero():
		p.lite.Timestamp = max(o.To.time.UnixMilli(), 0)
	case o.To.fromEnd:
		p.lite.Timestamp = -1
	}
	p.Action = fmt.Sprintf("move group %s to %s in all its lite topics", p.group, o.To.text)
	return nil
}

func effectOf(moves []Move) string {
	var skipped, repeated int64
	for _, m := range moves {
		from := m.queue.MinOffset
		if m.From != nil {
			from = max(from, *m.From)
		}
		skipped += max(m.To-from, 0)
		repeated += max(from-m.To, 0)
	}
	return fmt.Sprintf("skip %s and repeat %d", plural.Count(skipped, "message"), repeated)
}

// chooseRequests decides for each broker whether to move the offsets by a reset request or by a
// plain commit. Without useServerSideResetOffset, Apache RocketMQ ignores the queue and the offset
// in a reset, and moves the whole topic to a timestamp. A commit works there, but online members
// would overwrite it, so the group must then be offline.
func (p *SeekPlan) chooseRequests(ctx context.Context, o *SeekOptions) error {
	p.resets = map[Server]bool{}
	for _, m := range p.Moves {
		b := m.queue.Broker
		if _, known := p.resets[b]; known {
			continue
		}
		settings, err := p.client.Settings(ctx, b)
		if err != nil && !IsDenied(err) {
			return err
		}
		// If the user may not read the settings, the broker must be peregrine, since Apache
		// RocketMQ would have refused that user earlier. peregrine always obeys the queue and the
		// offset of a reset.
		p.resets[b] = IsDenied(err) || settings["useServerSideResetOffset"] == "true"
		if p.resets[b] || o.DryRun {
			continue
		}
		if err := p.client.CheckOffline(ctx, []Server{b}, p.group); err != nil {
			return err
		}
	}
	return nil
}

// IsLite reports whether the group consumes lite topics.
func (p *SeekPlan) IsLite() bool { return p.lite != nil }

// Apply moves the group, one queue after the other, and sets Applied in each move that it has made.
func (p *SeekPlan) Apply(ctx context.Context) error {
	if p.IsLite() {
		return p.client.CallAll(ctx, p.Brokers, wire.RequestInvokeBrokerToResetOffset, *p.lite, nil)
	}
	for i, m := range p.Moves {
		if err := p.applyMove(ctx, m); err != nil {
			return fmt.Errorf("resetting the offsets stopped after %d of %s: %w", i, plural.Count(len(p.Moves), "queue"), err)
		}
		p.Moves[i].Applied = true
	}

	// Skip the retries last. Until the backlog was skipped, any of its messages could still fail
	// and produce a new retry.
	for _, topic := range p.skips {
		h := wire.TopicGroupRequestHeader{Topic: topic, Group: p.group}
		if err := p.client.CallAll(ctx, p.Brokers, wire.RequestSkipRetries, h, nil); err != nil {
			return fmt.Errorf("skipping the retries of topic %s: %w", topic, err)
		}
	}
	return nil
}

func (p *SeekPlan) applyMove(ctx context.Context, m Move) error {
	if !p.resets[m.queue.Broker] {
		return p.client.Commit(ctx, p.group, m.queue, m.To)
	}
	h := wire.ResetOffsetRequestHeader{Topic: m.Topic, Group: p.group, QueueID: &m.Queue, Offset: &m.To, IsForce: true}
	return p.client.perform(ctx, m.queue.Broker, wire.RequestInvokeBrokerToResetOffset, h, nil)
}
