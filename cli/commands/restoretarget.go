package commands

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"peregrine/admin"
	"peregrine/broker/tables/attribute"
	"peregrine/internal/message"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/wire"
)

const (
	// restoreBatchBytes bounds a request, and so the time for which it keeps other sends waiting.
	restoreBatchBytes = 1 << 20
	// restoreRetriesMax bounds a request for a group, because each of its records waits for a sync.
	restoreRetriesMax = 32
	// restoreWait is how long a request is repeated, which is enough for a failover.
	restoreWait = 30 * time.Second
)

// apply opens the topic only when every broker name has all of it. Each step may be repeated.
func (r *topicRestore) apply(ctx context.Context) error {
	for _, step := range []func(context.Context, *restorePart) error{r.closeTopic, r.copyRecords, r.openTopic} {
		err := r.forEachPart(ctx, func(ctx context.Context, p *restorePart) error {
			if p.progress.IsOpen {
				return nil
			}
			return step(ctx, p)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// call sends a request to the master of a broker name, and repeats it during a failover.
func (r *topicRestore) call(ctx context.Context, p *restorePart, code wire.RequestCode, h any, body []byte) (*wire.Command, error) {
	var response *wire.Command
	err := r.within(max(r.timeout, restoreWait)).await(ctx, func(ctx context.Context) (err error) {
		response, err = r.Call(ctx, p.master, code, h, body)
		if admin.RejectedWith(err, wire.ResponseIllegalOperation) || admin.IsInvalid(err) {
			return fmt.Errorf("%w: %w", admin.ErrRefused, err)
		} else if err == nil {
			return nil
		}
		masters, _ := r.Brokers(ctx)
		if at := slices.IndexFunc(masters, func(b admin.Server) bool { return b.Name == p.master.Name }); at >= 0 {
			p.master = masters[at]
		}
		return err
	})
	return response, err
}

// send sends RESTORE_TOPIC, and sets p.progress.
func (r *topicRestore) send(ctx context.Context, p *restorePart, h wire.RestoreTopicRequestHeader, body []byte) error {
	n := p.saved.Counts
	h.Topic = r.topic
	h.Moment = p.moment.UnixMilli()
	h.Total = n.Messages + n.Timers + n.Transactions + n.Retries
	response, err := r.call(ctx, p, wire.RequestRestoreTopic, h, body)
	if err != nil {
		return err
	}
	p.progress = wire.RestoreTopicResponseHeader{}
	return admin.Malformed(p.master, wire.DecodeHeader(response, &p.progress))
}

// check asks once for each group too, so that a missing permission shows before any change.
func (r *topicRestore) check(ctx context.Context, p *restorePart) error {
	for _, group := range append([]string{""}, p.groups...) {
		if err := r.send(ctx, p, wire.RestoreTopicRequestHeader{DryRun: true, Bytes: p.saved.Counts.Bytes, Group: group}, nil); err != nil {
			return err
		}
	}
	if p.progress.IsOpen {
		return nil
	}
	if err := r.expectLastDeletion(p); err != nil {
		return err
	}
	return r.expectSameKind(ctx, p)
}

// expectLastDeletion fails if the backup lacks the deletion that the user most likely means.
func (r *topicRestore) expectLastDeletion(p *restorePart) error {
	if !r.until.IsZero() || p.progress.DeletedAt <= p.log.Newest().Moment().UnixMilli() {
		return nil
	}
	return fmt.Errorf(`%s has deleted topic %s again at %s, after the last backup; to undo that deletion, run "peregrine backup %s" `+
		"first; to undo the earlier deletion, pass --until %s", p.master.Name, r.topic, output.Time(p.progress.DeletedAt), r.from,
		output.Time(p.deletion.Time.UnixMilli()))
}

// expectSameKind fails if the topic has been created again, and cannot get its old attributes.
func (r *topicRestore) expectSameKind(ctx context.Context, p *restorePart) error {
	configs, err := r.TopicConfigs(ctx, []admin.Server{p.master}, r.topic)
	if err != nil || configs[p.master] == nil {
		return err
	}
	for _, change := range admin.AttributeDifference(configs[p.master].Attributes, p.saved.Config.Attributes) {
		key, _, _ := strings.Cut(change, "=")
		if definition, isKnown := attribute.TopicSet()[key]; isKnown && !definition.Changeable {
			return fmt.Errorf("topic %s exists on %s with another %s, which cannot be changed; delete the topic first", r.topic,
				p.master.Name, key)
		}
	}
	return nil
}

// closeTopic creates the topic with the permission none, so that no client sees it half restored.
func (r *topicRestore) closeTopic(ctx context.Context, p *restorePart) error {
	configs, err := r.TopicConfigs(ctx, []admin.Server{p.master}, r.topic)
	if err != nil {
		return err
	}
	existing := cmp.Or(configs[p.master], new(wire.TopicConfig))
	o := admin.TopicOptions{Perm: "none", Attributes: admin.AttributeDifference(existing.Attributes, p.saved.Config.Attributes)}
	if err := r.putTopic(ctx, p, o); err != nil {
		return err
	}
	return r.send(ctx, p, wire.RestoreTopicRequestHeader{}, nil)
}

func (r *topicRestore) openTopic(ctx context.Context, p *restorePart) error {
	return r.putTopic(ctx, p, admin.TopicOptions{})
}

func (r *topicRestore) putTopic(ctx context.Context, p *restorePart, o admin.TopicOptions) error {
	h, err := o.Request(p.saved.Config)
	if err == nil {
		_, err = r.call(ctx, p, wire.RequestUpdateAndCreateTopic, h, nil)
	}
	return err
}

// copyRecords sends the records that the broker lacks. The groups are moved before their retries
// come, because a group without offsets in the topic may not have retries of it.
func (r *topicRestore) copyRecords(ctx context.Context, p *restorePart) error {
	bar := output.NewProgress(r.stderr, "restoring on "+p.master.Name)
	defer bar.End()
	var h wire.RestoreTopicRequestHeader // of the records in body
	var body []byte
	var position, bytes, refused int64
	bytesMax := int(min(restoreBatchBytes, p.log.SegmentBytes(p.moment)/4)) // a request must fit into one log file
	flush := func() (err error) {
		if len(body) > 0 {
			err = r.send(ctx, p, h, body)
			refused += p.progress.Refused
			bar.Show(bytes, p.saved.Counts.Bytes)
		}
		body = body[:0]
		return err
	}
	add := func(group string, record *message.Record) (err error) {
		isFull := len(body)+record.Size() > bytesMax || (group != "" && position-h.Position == restoreRetriesMax)
		if isFull || group != h.Group {
			err = flush()
		}
		if len(body) == 0 {
			h = wire.RestoreTopicRequestHeader{Position: position, Group: group}
		}
		if position >= p.progress.Position {
			body = slices.Grow(body, record.Size())[:len(body)+record.Size()]
			record.EncodeTo(body[len(body)-record.Size():])
		}
		position++
		bytes += int64(record.Size())
		return err
	}
	for _, step := range []func() error{
		func() error { return p.saved.EachRecord(func(record *message.Record) error { return add("", record) }) }, flush,
		func() error { return r.moveGroups(ctx, p) },
		func() error { return p.saved.EachRetry(add) }, flush,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	if refused > 0 {
		r.note("warning: %s: left out %s, whose group is deleted or no longer selects them", p.master.Name,
			plural.Count(refused, "unacknowledged message"))
	}
	return nil
}

// moveGroups resets the offsets instead of committing them. A consumer that has kept running may
// have another position in its memory, and only a reset reaches that consumer.
func (r *topicRestore) moveGroups(ctx context.Context, p *restorePart) error {
	for _, group := range p.groups {
		for id, offset := range p.saved.Groups[group] {
			code := wire.RequestInvokeBrokerToResetOffset
			var h any = wire.ResetOffsetRequestHeader{Topic: r.topic, Group: group, QueueID: new(int32(id)), Offset: new(int64(offset))}
			if int32(id) >= p.saved.Config.ReadQueueNums { // no consumer reads this queue
				code = wire.RequestUpdateConsumerOffset
				h = wire.UpdateConsumerOffsetRequestHeader{Topic: r.topic, ConsumerGroup: group, QueueID: int32(id),
					CommitOffset: int64(offset)}
			}
			if _, err := r.call(ctx, p, code, h, nil); err != nil {
				return err
			}
		}
	}
	return nil
}
