package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/wire"
)

type redriveOptions struct {
	ids, trusted           []string
	count                  int64
	toTopic, again, dryRun bool
}

func (a *app) redriveCommand() *cobra.Command {
	var o redriveOptions
	cmd := a.command("redrive GROUP", "Deliver the pending dead letters of a group again", func(ctx context.Context, args []string) error {
		return (&redrive{app: a, redriveOptions: o, group: args[0], routes: map[string][]queue{}}).run(ctx)
	})
	cmd.Long = "Copy the pending dead letters of a group to its retry topic, oldest first, so that only this group\n" +
		"receives them. A copy keeps the message id and has a fresh retry count.\n\n" +
		"A letter stays pending until the broker has acknowledged its copy, and is not sent if the broker's\n" +
		"index already has a copy. So the command can be run again after any failure."
	flags := cmd.Flags()
	flags.BoolVar(&o.toTopic, "to-topic", false, "send to the source topic, and so to all its groups; for gRPC, pull and orderly consumers")
	flags.StringArrayVar(&o.trusted, "trust", nil, "with --to-topic, also send what a consumer only claims to be from `TOPIC`; repeatable")
	flags.StringArrayVar(&o.ids, "id", nil, "redrive only the letter with this `ID`; repeatable")
	flags.Int64VarP(&o.count, "count", "c", 0, "redrive only the oldest `N` letters")
	flags.BoolVar(&o.again, "again", false, "also send letters that have been redriven or skipped")
	flags.BoolVar(&o.dryRun, "dry-run", false, "show what would be sent and change nothing")
	cmd.MarkFlagsMutuallyExclusive("id", "count")
	return a.destructive(cmd)
}

// redrive is one run of the command. For each letter it looks for an earlier copy, sends one, and
// then commits.
type redrive struct {
	*app
	redriveOptions
	group string

	lock    *letterLock
	pending map[*cursor]int64  // the offset of the first pending letter
	routes  map[string][]queue // the writable queues of source topics
	sent    int
	unsure  bool // a lookup has failed
}

func (r *redrive) run(ctx context.Context) error {
	if r.count < 0 {
		return usagef("--count must not be negative")
	}
	cursors, err := r.deadLetters(ctx, r.group)
	if err != nil {
		return err
	}
	n := remaining(cursors)
	if r.again {
		n = 0
		for _, c := range cursors {
			n += c.MaxOffset - c.MinOffset
		}
	}
	if n == 0 && len(r.ids) == 0 {
		if !r.json {
			r.note("group %s has no pending dead letters", r.group)
		}
		return nil
	}
	for _, c := range cursors {
		if err := r.checkRetryTopic(ctx, c); err != nil {
			return err
		}
	}
	if err := r.findIDs(ctx, cursors); err != nil {
		return err
	}
	reader := &reader{app: r.app, group: toolsGroup, cursors: cursors, limit: r.count}
	if !r.dryRun {
		receivers := "that group"
		if r.toTopic {
			receivers = "all groups of the source topics"
		}
		n = min(n, cmp.Or(r.count, int64(len(r.ids)), n))
		if err := r.confirm("deliver %s of group %s to %s", plural.Count(n, "dead letter"), r.group, receivers); err != nil {
			return err
		}
		r.lock, err = r.lockLetters(ctx, cursors)
		if err != nil {
			return err
		}
		defer r.lock.release(ctx)
		reader.group = redriveGroup // after a seek, the broker ignores commits until the group pulls
	}
	r.pending = map[*cursor]int64{}
	for _, c := range cursors {
		r.pending[c] = c.next
	}
	if r.again {
		rewind(cursors)
	}
	r.out.Table(outcomeColumns...)
	reader.handle = func(c *cursor, letter *record) error { return r.handle(ctx, c, letter) } // a signal lets it finish
	reading, stop := r.interruptible(ctx)
	defer stop()
	if err = reader.read(reading); errors.Is(err, context.Canceled) {
		err = errors.New("interrupted; run the command again to continue")
	}
	if err != nil {
		return fmt.Errorf("after %s: %w", plural.Count(r.sent, "dead letter"), err)
	}
	return nil
}

func (r *redrive) selects(letter *record) bool {
	return len(r.ids) == 0 || slices.Contains(r.ids, letter.id())
}

// findIDs fails unless each --id names a letter that the run will reach.
func (r *redrive) findIDs(ctx context.Context, cursors []*cursor) error {
	if len(r.ids) == 0 {
		return nil
	}
	missing := slices.Clone(r.ids)
	search := &reader{app: r.app, group: toolsGroup, handle: func(_ *cursor, letter *record) error {
		missing = slices.DeleteFunc(missing, func(id string) bool { return id == letter.id() })
		return nil
	}}
	for _, c := range cursors {
		search.cursors = append(search.cursors, new(*c))
	}
	if r.again {
		rewind(search.cursors)
	}
	if err := search.read(ctx); err != nil || len(missing) == 0 {
		return err
	}
	return fmt.Errorf(`group %s has no pending dead letter %q; see "peregrine dlq list %s --all" and --again`, r.group, missing[0], r.group)
}

// checkRetryTopic fails unless the group is known to read its retry topic. Only push consumers of
// the Remoting protocol do; copies for others would never be delivered.
func (r *redrive) checkRetryTopic(ctx context.Context, c *cursor) error {
	if r.toTopic || c.next >= c.MaxOffset && !r.again {
		return nil
	}
	retries := queue{broker: c.broker, topic: wire.RetryPrefix + r.group}
	offset, err := r.committed(ctx, r.group, retries)
	if err != nil || offset != noOffset {
		return err
	}
	members, err := r.members(ctx, []broker{c.broker}, r.group)
	if err != nil || len(members) > 0 && members[0].Subscriptions[retries.topic] != "" {
		return err
	}
	return fmt.Errorf("group %s does not read its retry topic on %s, as with gRPC and pull consumers; pass --to-topic",
		r.group, c.broker.name)
}

// destination returns the queue for the copy of a letter, and all brokers that may have a copy.
func (r *redrive) destination(ctx context.Context, letter *record) (to queue, brokers []broker, err error) {
	if !r.toTopic {
		return queue{broker: letter.broker, topic: wire.RetryPrefix + r.group}, []broker{letter.broker}, nil
	}
	topic := originOf(letter)
	if topic == "" {
		return to, nil, errors.New("it does not name its source topic")
	}
	if sender := letter.property(message.PropertyUnverifiedSender); sender != "" && !slices.Contains(r.trusted, topic) {
		return to, nil, fmt.Errorf("it was sent by user %q, who may not publish to %q and could have made it up; "+
			"if it is genuine, as the letters of orderly consumers are, pass --trust %[2]q", sender, topic)
	}
	if r.routes[topic] == nil {
		r.routes[topic], err = r.writeQueues(ctx, topic)
		if err != nil {
			return to, nil, err
		}
	}
	for _, q := range r.routes[topic] {
		brokers = append(brokers, q.broker)
	}
	// Letters without a sharding key share a queue, to keep their order.
	return queueFor(r.routes[topic], cmp.Or(letter.property(message.PropertyShardingKey), r.group)), mastersOf(brokers), nil
}

// hasCopy reports whether an earlier run has sent the letter to the topic.
func (r *redrive) hasCopy(ctx context.Context, brokers []broker, topic string, letter *record) (bool, error) {
	for _, b := range brokers {
		copies, err := r.query(ctx, b, topic, letter.id(), true)
		// SYSTEM_ERROR means that the index is off or corrupt.
		if rejectedWith(err, wire.ResponseSystemError) || errors.Is(err, errIndexIncomplete) {
			if !r.unsure {
				r.note("warning: letters that an interrupted run has sent may be sent twice: %v", err)
			}
			r.unsure = true
		} else if err != nil {
			return false, err
		}
		if slices.ContainsFunc(copies, func(m *record) bool { return m.property(message.PropertyRedrivenFrom) == letter.offsetID() }) {
			return true, nil
		}
	}
	return false, nil
}

func (r *redrive) handle(ctx context.Context, c *cursor, letter *record) error {
	if !r.selects(letter) {
		r.pending[c] = noOffset // nothing after a letter that stays pending may be committed
		return nil
	}
	outcome, to, err := r.deliver(ctx, letter)
	if err != nil {
		return fmt.Errorf(`dead letter %s stays pending until it is redriven or skipped: %w`, letter.id(), err)
	}
	r.printOutcome(letter, outcome, to)
	if next := int64(letter.QueueOffset) + 1; !r.dryRun && r.pending[c] != noOffset && next > r.pending[c] {
		if err := r.commit(ctx, redriveGroup, c.queue, next); err != nil {
			return err
		}
	}
	if outcome == outcomeReturned {
		return fmt.Errorf("the broker returned the copy to the dead letter queue, since group %s consumes in order; pass --to-topic",
			r.group)
	}
	return r.out.Flush()
}

const outcomeReturned = "returned"

func (r *redrive) deliver(ctx context.Context, letter *record) (outcome, topic string, err error) {
	to, brokers, err := r.destination(ctx, letter)
	if err != nil {
		return "", "", err
	}
	if !r.again {
		if copied, err := r.hasCopy(ctx, brokers, to.topic, letter); err != nil || copied {
			return "already-sent", to.topic, err
		}
	}
	if !letter.CheckCRC() { // the copy would get a valid checksum
		return "", "", errors.New("its body is corrupt")
	}
	if r.dryRun {
		return "would-send", to.topic, nil
	}
	if err := r.lock.renew(ctx); err != nil {
		return "", "", err
	}
	response, err := r.send(ctx, to, copyHeader(letter), letter.Body)
	if err != nil {
		return "", "", err
	}
	if !r.toTopic {
		// While a group holds queue locks, a broker diverts its retries to the dead letter queue
		// and reports success (SendMessageProcessor.handleRetryAndDLQ).
		// peregrine shows a record only under its own topic, so this finds just a diverted one.
		// Apache RocketMQ shows either.
		stored, err := r.view(ctx, to.broker, wire.DLQPrefix+r.group, response.MsgID)
		if err != nil {
			return "", "", err
		}
		if stored != nil && string(stored.Topic) != to.topic {
			return outcomeReturned, string(stored.Topic), nil
		}
	}
	r.sent++
	return "sent", to.topic, nil
}

// staleProperties describe a letter's earlier deliveries. On a copy they would delay it, make it a
// half message or spoil its checksum. So would those that start with TIMER_.
var staleProperties = []string{message.PropertyDelay, message.PropertyWait, message.PropertyRealTopic, message.PropertyRealQueueID,
	message.PropertyTransactionPrepared, message.PropertyTransactionCheckTimes, message.PropertyTranPreparedQueueOffset,
	message.PropertyReconsumeTime, message.PropertyMaxReconsumeTimes, message.PropertyConsumeStartTime, message.PropertyPopCK,
	message.PropertyFirstPopTime, message.PropertyStartDeliverTime, message.PropertyTimerEngine, message.PropertyCRC32,
	message.PropertyInnerMultiDispatch, message.PropertyInnerMultiQueueOffset, message.PropertyMinOffset, message.PropertyMaxOffset,
	message.PropertyUniqKey, message.PropertyRedrivenFrom}

// copyHeader describes the copy of a letter, whose body stays compressed.
func copyHeader(letter *record) wire.SendMessageHeader {
	text := message.AppendProperty(nil, message.PropertyUniqKey, letter.id())
	text = message.AppendProperty(text, message.PropertyRedrivenFrom, letter.offsetID())
	for it := message.Properties(letter.Properties); ; {
		name, value, ok := it.Next()
		if !ok {
			break
		}
		if !slices.Contains(staleProperties, string(name)) && !strings.HasPrefix(string(name), "TIMER_") {
			text = message.AppendProperty(text, name, value)
		}
	}
	return wire.SendMessageHeader{Properties: text, Flag: letter.Flag, BornTimestamp: int64(letter.BornTimestamp),
		SysFlag: letter.SysFlag & (message.SysFlagCompressed | message.SysFlagCompressionMask)}
}

// lockRenewal leaves time for a slow request within the 60 s for which a broker keeps a lock.
const lockRenewal = 10 * time.Second

// letterLock keeps other runs away from dead letter queues.
type letterLock struct {
	*cluster
	id      string
	cursors []*cursor
	renewed time.Time
}

// lockLetters locks the queues, creates redriveGroup, and moves the cursors past the letters that
// another run has handled meanwhile.
func (c *cluster) lockLetters(ctx context.Context, cursors []*cursor) (*letterLock, error) {
	l := &letterLock{cluster: c, id: clientID(), cursors: cursors}
	err := l.renew(ctx)
	for _, cursor := range cursors {
		if err == nil {
			err = c.putGroup(ctx, cursor.broker, wire.NewSubscriptionGroupConfig(redriveGroup))
		}
		if err == nil {
			cursor.next, err = c.firstPending(ctx, cursor.queue)
		}
	}
	if err != nil {
		l.release(ctx)
	}
	return l, err
}

func (l *letterLock) body(c *cursor) []byte {
	return wire.EncodeBody(wire.LockBatchBody{ClientID: l.id, ConsumerGroup: redriveGroup,
		MQSet: []wire.MessageQueue{{BrokerName: c.broker.name, Topic: c.topic, QueueID: c.id}}})
}

func (l *letterLock) renew(ctx context.Context) error {
	if time.Since(l.renewed) < lockRenewal {
		return nil
	}
	l.renewed = time.Now()
	for _, c := range l.cursors {
		response, err := l.call(ctx, c.broker, wire.RequestLockBatchMQ, nil, l.body(c))
		if err != nil {
			return err
		}
		var locked wire.LockBatchResponseBody
		if err := wire.DecodeBody(response.Body, &locked); err != nil {
			return malformed(c.broker, err)
		}
		if len(locked.LockOKMQSet) == 0 {
			return fmt.Errorf("another redrive is working on %s; wait for it, or for a minute if it was killed", c)
		}
	}
	return nil
}

func (l *letterLock) release(ctx context.Context) {
	for _, c := range l.cursors {
		_, _ = l.call(ctx, c.broker, wire.RequestUnlockBatchMQ, nil, l.body(c)) // it expires anyway
	}
}
