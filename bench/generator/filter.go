package generator

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/broker/filter"
	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// isSQL reports whether Filter is an SQL92 expression. Any other filter is a list of tags, such as
// "TagA || TagB".
func (o *Options) isSQL() bool {
	for tag := range strings.SplitSeq(o.Filter, "||") {
		if strings.ContainsAny(strings.TrimSpace(tag), " =<>()'") {
			return true
		}
	}
	return false
}

// subscription returns the consumers' subscription to a topic.
func (o *Options) subscription(topic string) (wire.SubscriptionData, error) {
	if o.isSQL() {
		return wire.BuildSubscription(topic, o.Filter, wire.ExpressionSQL92)
	}
	return wire.BuildSubscription(topic, o.Filter, filter.ExpressionTag)
}

// checkFilter compiles Filter, and works out which of the run's own messages match it.
func (o *Options) checkFilter() error {
	data, err := o.subscription(o.Topic)
	if err != nil {
		return fmt.Errorf("--filter %q: %w", o.Filter, err)
	}
	matcher := filter.Compile(&data)
	if invalid := matcher.Parse(); invalid != nil {
		return fmt.Errorf("--filter %q: %w", o.Filter, invalid)
	}
	data.SubVersion = time.Now().UnixMilli() // a broker ignores a subscription that is no newer than the last
	o.expression = data
	o.matcher = &matcher
	o.selected = nil
	if matcher.All() || o.Consumes != ConsumeArriving {
		return nil
	}
	// The list has two periods, so that selectionOf can begin it at any phase.
	spec := o.frameSpec(&target{})
	for n := range uint64(2 * requests.Amounts) {
		o.selected = append(o.selected, matcher.MatchProperties(spec.Properties(requests.AmountOf(n))))
	}
	if o.selected.Count(0, requests.Amounts) == 0 {
		return fmt.Errorf("--filter %q: no message would match; the messages have the tag %q (--tags), and the property %s from 0 to %d",
			o.Filter, o.Tags, requests.AmountProperty, requests.Amounts-1)
	}
	return nil
}

// SelectionOf returns the sequence numbers of a stream in a queue that the consumers must receive.
func (o *Options) SelectionOf(queue int, stream uint32) measure.Selection {
	if o.selected == nil {
		return nil
	}
	return o.selected[requests.PhaseOf(queue, stream):][:requests.Amounts]
}

// expectFilter fails if the broker would reject the filter. It asks as the Java client does at its
// start (MQClientInstance.checkClientInBroker). The gRPC SDKs do not ask, and need no setting.
func expectFilter(c *Control, o *Options) error {
	if !o.isSQL() {
		return nil
	}
	body := wire.EncodeBody(wire.CheckClientConfigBody{ClientID: o.Group, Group: o.Group, SubscriptionData: &o.expression})
	res, err := c.do(client.Request{Code: wire.RequestCheckClientConfig, Body: body}, controlTimeout)
	if err == nil && res.Code != 0 {
		err = fmt.Errorf("%w; for an SQL92 --filter, set enablePropertyFilter=true in the broker's configuration, or else filter by a tag",
			responseError(c.addr, res))
	}
	return err
}

// surveyBacklog reads the backlog without a filter, to learn which offsets the consumers must
// receive. Any producer may have sent those messages, so nothing but their properties can tell.
func (r *run) surveyBacklog(ctx context.Context, notes io.Writer) error {
	if r.opts.matcher.All() || r.opts.Consumes == ConsumeArriving {
		return nil
	}
	fmt.Fprintln(notes, "reading the backlog once without the filter, to learn which messages match; that puts them in the page cache")
	matches := uint64(0)
	for _, t := range r.targets {
		t.selected = make([]measure.Selection, len(t.ends))
		for queue := range t.ends {
			if err := r.surveyQueue(ctx, t, queue); err != nil {
				return err
			}
			matches += t.selected[queue].Count(0, uint64(t.ends[queue]-t.begins[queue]))
		}
	}
	if matches == 0 {
		return fmt.Errorf("--filter %q: no message of the backlog matches; change the filter, or --tags and --topic", r.opts.Filter)
	}
	return nil
}

func (r *run) surveyQueue(ctx context.Context, t *target, queue int) error {
	begin, end := t.begins[queue], t.ends[queue]
	t.selected[queue] = make(measure.Selection, end-begin)
	h := &wire.PullMessageHeader{ConsumerGroup: []byte(*r.groups[0].name.Load()), Topic: []byte(t.topicOf(queue)), QueueID: t.idOf(queue),
		QueueOffset: begin, MaxMsgNums: pullBatchMax, SysFlag: wire.PullSysFlagSubscription, Subscription: []byte("*")}
	var v message.View
	for h.QueueOffset < end {
		res, err := t.control.do(client.Pull(h), changeTimeout)
		if ctx.Err() != nil {
			return ErrInterrupted
		}
		if err != nil {
			return err
		}
		if res.Code != 0 || len(res.Body) == 0 {
			return responseError("reading the backlog", res)
		}
		for body := res.Body; len(body) > 0 && h.QueueOffset < end; body = body[v.Size:] {
			if err := message.ParseView(body, &v); err != nil || int64(v.QueueOffset) != h.QueueOffset {
				return errors.Join(fmt.Errorf("the backlog lacks offset %d in queue %d of %s", h.QueueOffset, h.QueueID, h.Topic), err)
			}
			t.selected[queue][h.QueueOffset-begin] = r.opts.matcher.MatchProperties(v.Properties)
			h.QueueOffset++
		}
	}
	return nil
}
