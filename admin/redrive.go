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
	"peregrine/wire"
)

// RedriveOptions select dead letters, and say where their copies go.
type RedriveOptions struct {
	LetterFilter
	ToTopic bool     // to the source topic, and so to all its groups
	Trusted []string // source topics that a letter may name without proof
	DryRun  bool
}

// RedrivePlan is a redrive that has been checked. For each dead letter, Apply looks for a copy from
// an earlier run, sends a copy if there is none, and then records that the letter is handled. So it
// can be repeated after any failure.
type RedrivePlan struct {
	Action string // what to confirm, in the imperative

	client *Client
	RedriveOptions
	group   string
	letters *Letters
	report  func(LetterOutcome) error

	lock   *letterLock
	routes map[string][]Queue // the writable queues of source topics
	sent   int
	unsure bool // a search for an earlier copy has failed, and the user has been warned
}

// PlanRedrive prepares to deliver a group's dead letters again. It returns nil if there are none.
func (c *Client) PlanRedrive(ctx context.Context, group string, o RedriveOptions) (*RedrivePlan, error) {
	letters, err := c.SelectLetters(ctx, group, o.LetterFilter)
	if err != nil {
		return nil, err
	}
	n, err := letters.Count(ctx)
	if err != nil || n == 0 {
		return nil, err
	}

	r := &RedrivePlan{client: c, RedriveOptions: o, group: group, letters: letters, routes: map[string][]Queue{}}
	receivers := "that group"
	if o.ToTopic {
		receivers = "all groups of the source topics"
	}
	r.Action = fmt.Sprintf("deliver %s of group %s to %s", plural.Count(n, "dead letter"), group, receivers)
	return r, nil
}

// Apply redrives the letters, oldest first, and calls report for each. When the context reading is
// canceled or report fails, Apply finishes the present letter and stops. Canceling ctx interrupts
// the present letter too.
func (r *RedrivePlan) Apply(ctx, reading context.Context, report func(LetterOutcome) error) (err error) {
	r.report = report
	if !r.DryRun {
		r.lock, err = r.client.lockLetters(ctx, r.letters.queues)
		if err != nil {
			return err
		}
		defer r.lock.release(ctx)
	}
	err = r.letters.Read(reading, func(q *LetterQueue, letter *Record) error { return r.handle(ctx, q, letter) })
	if errors.Is(err, context.Canceled) {
		err = errors.New("interrupted; run the command again to continue")
	}
	if err != nil {
		return fmt.Errorf("after %s: %w", plural.Count(r.sent, "dead letter"), err)
	}
	return nil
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

func (r *RedrivePlan) handle(ctx context.Context, q *LetterQueue, letter *Record) error {
	deliver := r.sendToGroup
	if r.ToTopic {
		deliver = r.sendToTopic
	}
	outcome, to, err := deliver(ctx, letter)
	if err != nil {
		return fmt.Errorf(`dead letter %s stays pending until it is redriven or skipped: %w`, letter.ID(), err)
	}
	reportErr := r.report(outcomeOf(letter, outcome, to))
	if r.DryRun {
		return reportErr
	}
	err = r.letters.settle(ctx, q, letter)
	if errors.Is(err, errCannotMark) {
		// The copy is stored, and a later run finds it in the index and does not send it again.
		r.client.note("dead letter %s stays listed as pending: %v", letter.ID(), err)
		return reportErr
	}
	return cmp.Or(err, reportErr)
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
	h.Once = !r.All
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
	if !r.All {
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
	queues  []*LetterQueue
	renewed time.Time
	// withGroup are the queues whose broker has created redriveGroup itself, as peregrine does.
	withGroup []*LetterQueue
}

// lockLetters locks the queues, creates redriveGroup, and finds out which letters another run has
// handled meanwhile.
func (c *Client) lockLetters(ctx context.Context, queues []*LetterQueue) (*letterLock, error) {
	l := &letterLock{Client: c, id: ClientID(), queues: queues}
	err := l.renew(ctx)
	for _, q := range queues {
		if err == nil && !slices.Contains(l.withGroup, q) {
			err = c.PutGroup(ctx, q.Broker, wire.NewSubscriptionGroupConfig(redriveGroup))
		}
		if err == nil {
			err = c.readProgress(ctx, q)
		}
		if err == nil && q.Pending() > 0 {
			// If the offset of redriveGroup has been reset, the broker ignores the group's commits
			// until the group has pulled.
			r := &Reader{Client: c, Group: redriveGroup, batchMax: 1}
			err = r.pull(ctx, &Cursor{Queue: q.Queue}, q.first, 0).err
		}
	}
	if err != nil {
		l.release(ctx)
	}
	return l, err
}

func (l *letterLock) body(c *LetterQueue) []byte {
	return wire.EncodeBody(wire.LockBatchBody{ClientID: l.id, ConsumerGroup: redriveGroup,
		MQSet: []wire.MessageQueue{{BrokerName: c.Broker.Name, Topic: c.Topic, QueueID: c.ID}}})
}

func (l *letterLock) renew(ctx context.Context) error {
	if time.Since(l.renewed) < lockRenewal {
		return nil
	}
	l.renewed = time.Now()
	for _, c := range l.queues {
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
	for _, c := range l.queues {
		// Ignore an error, since the lock expires anyway.
		_, _ = l.Call(ctx, c.Broker, wire.RequestUnlockBatchMQ, nil, l.body(c))
	}
}
