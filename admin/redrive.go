package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// RedriveOptions select dead letters, and say where their copies go.
type RedriveOptions struct {
	IDs     []string // only the letters with these message ids
	Count   int64    // only so many, unless it is 0
	Again   bool     // also the letters that have been redriven or skipped
	ToTopic bool     // to the source topic, and so to all its groups
	Trusted []string // source topics that a letter may name without proof
	DryRun  bool
}

// RedrivePlan is a redrive that has been checked. For each dead letter, Apply looks for a copy from
// an earlier run, sends a copy if there is none, and then commits the offset of redriveGroup. So it
// can be repeated after any failure.
type RedrivePlan struct {
	Action string // what to confirm, in the imperative

	client *Client
	RedriveOptions
	group   string
	cursors []*Cursor
	report  func(LetterOutcome) error

	lock    *letterLock
	pending map[*Cursor]int64  // the offset of the first pending letter
	routes  map[string][]Queue // the writable queues of source topics
	sent    int
	unsure  bool // a search for an earlier copy has failed, and the user has been warned
}

// PlanRedrive prepares to deliver a group's dead letters again. It returns nil if there are none.
func (c *Client) PlanRedrive(ctx context.Context, group string, o RedriveOptions) (*RedrivePlan, error) {
	if o.Count < 0 {
		return nil, Usagef("--count must not be negative")
	}
	cursors, err := c.DeadLetters(ctx, group)
	if err != nil {
		return nil, err
	}
	n := Remaining(cursors)
	if o.Again {
		n = 0
		for _, cursor := range cursors {
			n += cursor.MaxOffset - cursor.MinOffset
		}
	}
	if n == 0 && len(o.IDs) == 0 {
		return nil, nil
	}

	r := &RedrivePlan{client: c, RedriveOptions: o, group: group, cursors: cursors, routes: map[string][]Queue{}}
	if err := r.findIDs(ctx, cursors); err != nil {
		return nil, err
	}

	receivers := "that group"
	if o.ToTopic {
		receivers = "all groups of the source topics"
	}
	n = min(n, cmp.Or(o.Count, int64(len(o.IDs)), n))
	r.Action = fmt.Sprintf("deliver %s of group %s to %s", plural.Count(n, "dead letter"), group, receivers)
	return r, nil
}

// Apply redrives the letters, oldest first, and calls report for each. When the context reading is
// canceled or report fails, Apply finishes the present letter and stops. Canceling ctx interrupts
// the present letter too.
func (r *RedrivePlan) Apply(ctx, reading context.Context, report func(LetterOutcome) error) (err error) {
	r.report = report
	cursors := r.cursors
	reader := &Reader{Client: r.client, Group: ToolsGroup, Cursors: cursors, Limit: r.Count}
	if !r.DryRun {
		r.lock, err = r.client.lockLetters(ctx, cursors)
		if err != nil {
			return err
		}
		defer r.lock.release(ctx)
		// Pull as redriveGroup. If that group's offset has been reset, the broker ignores its
		// commits until the group has pulled.
		reader.Group = redriveGroup
	}
	r.pending = map[*Cursor]int64{}
	for _, c := range cursors {
		r.pending[c] = c.Next
	}
	if r.Again {
		Rewind(cursors)
	}
	reader.Handle = func(c *Cursor, letter *Record) error { return r.handle(ctx, c, letter) }
	if err = reader.Read(reading); errors.Is(err, context.Canceled) {
		err = errors.New("interrupted; run the command again to continue")
	}
	if err != nil {
		return fmt.Errorf("after %s: %w", plural.Count(r.sent, "dead letter"), err)
	}
	return nil
}

func (r *RedrivePlan) selects(letter *Record) bool {
	return len(r.IDs) == 0 || slices.Contains(r.IDs, letter.ID())
}

// findIDs fails unless each --id names a letter that the run will reach.
func (r *RedrivePlan) findIDs(ctx context.Context, cursors []*Cursor) error {
	if len(r.IDs) == 0 {
		return nil
	}
	missing := slices.Clone(r.IDs)
	search := &Reader{Client: r.client, Group: ToolsGroup, Handle: func(_ *Cursor, letter *Record) error {
		missing = slices.DeleteFunc(missing, func(id string) bool { return id == letter.ID() })
		return nil
	}}
	for _, c := range cursors {
		search.Cursors = append(search.Cursors, new(*c))
	}
	if r.Again {
		Rewind(search.Cursors)
	}
	if err := search.Read(ctx); err != nil || len(missing) == 0 {
		return err
	}
	return fmt.Errorf("group %s has no pending dead letter %q; "+
		`see "peregrine dlq list %s --all", and pass --again if it was redriven or skipped before`,
		r.group, missing[0], shell.Word(r.group))
}

// destination returns a queue of the letter's source topic, and all brokers that may have a copy.
func (r *RedrivePlan) destination(ctx context.Context, letter *Record) (to Queue, brokers []Server, err error) {
	topic := OriginOf(letter)
	if topic == "" {
		return to, nil, errors.New("the dead letter has no property that names the topic from which it came")
	}
	if sender := letter.Property(message.PropertyUnverifiedSender); sender != "" && !slices.Contains(r.Trusted, topic) {
		return to, nil, fmt.Errorf("the dead letter was sent by user %q, who may not publish to %q and could have made it up; "+
			"if it is genuine, as the dead letters of orderly consumers are, pass --trust %[2]q", sender, topic)
	}
	if r.routes[topic] == nil {
		r.routes[topic], err = r.client.WriteQueues(ctx, topic)
		if err != nil {
			return to, nil, err
		}
	}
	// Letters without a sharding key share a queue, to keep their order.
	return queueFor(r.routes[topic], cmp.Or(letter.Property(message.PropertyShardingKey), r.group)), MastersOfQueues(r.routes[topic]), nil
}

// hasCopy reports whether an earlier run has sent the letter to the topic.
func (r *RedrivePlan) hasCopy(ctx context.Context, brokers []Server, topic string, letter *Record) (bool, error) {
	for _, b := range brokers {
		copies, err := r.client.query(ctx, b, newQuery(topic, letter.ID(), byID))
		// SYSTEM_ERROR means that the index is off or corrupt.
		if RejectedWith(err, wire.ResponseSystemError) || errors.Is(err, errIndexIncomplete) || errors.Is(err, errMoreMessages) {
			r.warnUnsure(err)
		} else if err != nil {
			return false, err
		}
		if slices.ContainsFunc(copies, func(m *Record) bool { return m.Property(message.PropertyRedrivenFrom) == letter.OffsetID() }) {
			return true, nil
		}
	}
	return false, nil
}

func (r *RedrivePlan) warnUnsure(cause error) {
	if !r.unsure {
		r.client.note("warning: dead letters that an interrupted run has sent may be sent twice: %v", cause)
	}
	r.unsure = true
}

func (r *RedrivePlan) handle(ctx context.Context, c *Cursor, letter *Record) error {
	if !r.selects(letter) {
		// This letter stays pending, so commit no later offset in its queue. That would mark the
		// letter as handled.
		r.pending[c] = NoOffset
		return nil
	}
	deliver := r.sendToGroup
	if r.ToTopic {
		deliver = r.sendToTopic
	}
	outcome, to, err := deliver(ctx, letter)
	if err != nil {
		return fmt.Errorf(`dead letter %s stays pending until it is redriven or skipped: %w`, letter.ID(), err)
	}
	reportErr := r.report(outcomeOf(letter, outcome, to))
	if next := int64(letter.QueueOffset) + 1; !r.DryRun && r.pending[c] != NoOffset && next > r.pending[c] {
		if err := r.client.Commit(ctx, redriveGroup, c.Queue, next); err != nil {
			return err
		}
	}
	return reportErr
}

// sendToGroup asks the letter's broker to deliver it to the group again. The broker itself looks
// for an earlier copy, and makes the new copy.
func (r *RedrivePlan) sendToGroup(ctx context.Context, letter *Record) (outcome, topic string, err error) {
	if !r.DryRun {
		if err := r.lock.renew(ctx); err != nil {
			return "", "", err
		}
	}
	h := redeliveryOf(r.group, letter)
	h.Once = !r.Again
	h.DryRun = r.DryRun
	result, err := r.client.redeliver(ctx, letter.Broker, h)
	if RejectedWith(err, wire.ResponseQueryNotFound) {
		r.warnUnsure(err)
		h.Once = false
		result, err = r.client.redeliver(ctx, letter.Broker, h)
	}
	switch {
	case err != nil:
		return "", "", err
	case result.Existed:
		return "already-sent", result.Topic, nil
	case r.DryRun:
		return "would-send", result.Topic, nil
	}
	r.sent++
	return "sent", result.Topic, nil
}

func (r *RedrivePlan) sendToTopic(ctx context.Context, letter *Record) (outcome, topic string, err error) {
	to, brokers, err := r.destination(ctx, letter)
	if err != nil {
		return "", "", err
	}
	if !r.Again {
		if copied, err := r.hasCopy(ctx, brokers, to.Topic, letter); err != nil || copied {
			return "already-sent", to.Topic, err
		}
	}
	if !letter.CheckCRC() {
		// Refuse a corrupt letter. Its copy would get a new, valid checksum, which would hide the
		// damage.
		return "", "", errors.New("the body of the dead letter is corrupt")
	}
	if r.DryRun {
		return "would-send", to.Topic, nil
	}
	if err := r.lock.renew(ctx); err != nil {
		return "", "", err
	}
	if _, err := r.client.Send(ctx, to, copyHeader(letter), letter.Body); err != nil {
		return "", "", err
	}
	r.sent++
	return "sent", to.Topic, nil
}

// copyHeader describes the copy of a letter, whose body stays compressed.
func copyHeader(letter *Record) wire.SendMessageHeader {
	text := message.AppendProperty(nil, message.PropertyUniqKey, letter.ID())
	text = message.AppendProperty(text, message.PropertyRedrivenFrom, letter.OffsetID())
	for name, value := range message.Properties(letter.Properties).All {
		isReplaced := string(name) == message.PropertyUniqKey || string(name) == message.PropertyRedrivenFrom
		if !isReplaced && !message.IsStaleProperty(name) {
			text = message.AppendProperty(text, name, value)
		}
	}
	return wire.SendMessageHeader{Properties: text, Flag: letter.Flag, BornTimestamp: int64(letter.BornTimestamp),
		SysFlag: letter.SysFlag & (message.SysFlagCompressed | message.SysFlagCompressionMask)}
}

// lockRenewal is how often the lock is renewed. It is far below the 60 s for which a broker keeps a
// lock, so that a slow request does not lose it.
const lockRenewal = 10 * time.Second

// letterLock keeps other runs away from dead letter queues.
type letterLock struct {
	*Client
	id      string
	cursors []*Cursor
	renewed time.Time
	// withGroup are the cursors whose broker has created redriveGroup itself, as peregrine does.
	withGroup []*Cursor
}

// lockLetters locks the queues, creates redriveGroup, and moves the cursors past the letters that
// another run has handled meanwhile.
func (c *Client) lockLetters(ctx context.Context, cursors []*Cursor) (*letterLock, error) {
	l := &letterLock{Client: c, id: ClientID(), cursors: cursors}
	err := l.renew(ctx)
	for _, cursor := range cursors {
		if err == nil && !slices.Contains(l.withGroup, cursor) {
			err = c.PutGroup(ctx, cursor.Broker, wire.NewSubscriptionGroupConfig(redriveGroup))
		}
		if err == nil {
			cursor.Next, err = c.firstPending(ctx, cursor.Queue)
		}
	}
	if err != nil {
		l.release(ctx)
	}
	return l, err
}

func (l *letterLock) body(c *Cursor) []byte {
	return wire.EncodeBody(wire.LockBatchBody{ClientID: l.id, ConsumerGroup: redriveGroup,
		MQSet: []wire.MessageQueue{{BrokerName: c.Broker.Name, Topic: c.Topic, QueueID: c.ID}}})
}

func (l *letterLock) renew(ctx context.Context) error {
	if time.Since(l.renewed) < lockRenewal {
		return nil
	}
	l.renewed = time.Now()
	for _, c := range l.cursors {
		response, err := l.Call(ctx, c.Broker, wire.RequestLockBatchMQ, nil, l.body(c))
		if err != nil {
			return err
		}
		var locked wire.LockBatchResponseBody
		if err := wire.DecodeBody(response.Body, &locked); err != nil {
			return Malformed(c.Broker, err)
		}
		if len(locked.LockOKMQSet) == 0 {
			return fmt.Errorf("another redrive holds the lock of %s; wait for it to end, "+
				"or for a minute if it was killed or lost its broker", c)
		}
		var h wire.RedriveLockResponseHeader
		if wire.DecodeHeader(response, &h) == nil && h.GroupExists && !slices.Contains(l.withGroup, c) {
			l.withGroup = append(l.withGroup, c)
		}
	}
	return nil
}

func (l *letterLock) release(ctx context.Context) {
	for _, c := range l.cursors {
		// Ignore an error, since the lock expires anyway.
		_, _ = l.Call(ctx, c.Broker, wire.RequestUnlockBatchMQ, nil, l.body(c))
	}
}
