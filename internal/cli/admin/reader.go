package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// toolsGroup exists on every broker. Reads that commit nothing use it, as in mqadmin.
	toolsGroup = "TOOLS_CONSUMER"
	pullBatch  = 32
	pullHold   = 15 * time.Second
	// A pull that neither returns messages nor advances is repeated after stallPause, up to
	// stallsMax times unless the queue is followed.
	stallPause = 100 * time.Millisecond
	stallsMax  = 50
)

// cursor is the progress in one queue.
type cursor struct {
	queue
	next    int64     // where the next pull starts
	pending []*record // pulled but not yet handled
}

// position returns the offset before which every message has been handled or filtered out.
func (c *cursor) position() int64 {
	if len(c.pending) > 0 {
		return int64(c.pending[0].QueueOffset)
	}
	return c.next
}

// reader reads queues in order.
type reader struct {
	*app
	group   string
	filter  wire.SubscriptionData // the zero value matches everything
	cursors []*cursor
	limit   int64 // the number of messages after which to stop, or 0
	handled int64
	// handle is called for each message. If it fails, the cursor stays before the message.
	handle func(*cursor, *record) error
}

func (r *reader) full() bool { return r.limit > 0 && r.handled >= r.limit }

// batch is the result of a pull.
type batch struct {
	cursor  *cursor
	records []*record
	next    int64
	moved   bool // the broker has corrected the offset
	err     error
}

func (r *reader) pull(ctx context.Context, c *cursor, offset int64, hold time.Duration) batch {
	h := &wire.PullMessageHeader{ConsumerGroup: []byte(r.group), Topic: []byte(c.topic), QueueID: c.id, QueueOffset: offset,
		MaxMsgNums: pullBatch, SysFlag: wire.PullSysFlagSubscription, SuspendTimeoutMillis: hold.Milliseconds(),
		Subscription: []byte(wire.SubscribeAll), ExpressionType: []byte(wire.ExpressionTag), BrokerName: []byte(c.broker.name)}
	if r.filter.SubString != "" {
		h.Subscription, h.ExpressionType = []byte(r.filter.SubString), []byte(r.filter.ExpressionType)
	}
	if hold > 0 {
		h.SysFlag |= wire.PullSysFlagSuspend
	}
	response, err := r.do(ctx, c.broker, client.Pull(h), hold)
	if err != nil {
		return batch{err: err}
	}
	b := batch{cursor: c}
	switch wire.ResponseCode(response.Code) {
	case wire.ResponseSuccess:
		if b.records, err = parseRecords(c.broker, response.Body); err != nil {
			return batch{err: err}
		}
	case wire.ResponsePullOffsetMoved:
		b.moved = true
	case wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately:
	default:
		return batch{err: rejectionOf(c.broker, response)}
	}
	var header wire.PullMessageResponseHeader
	b.err = malformed(c.broker, wire.DecodeHeader(response, &header))
	b.next = header.NextBeginOffset
	b.records = slices.DeleteFunc(b.records, func(m *record) bool { // the broker compares only the hashes of tags
		return m.IsFiller() || len(r.filter.TagsSet) > 0 && !slices.Contains(r.filter.TagsSet, m.property(message.PropertyTags))
	})
	if b.next == offset && len(b.records) == 0 && !b.moved {
		time.Sleep(stallPause)
	}
	return b
}

func (r *reader) accept(b batch) {
	if c := b.cursor; b.moved && b.next != c.next {
		r.note("warning: %s continues at offset %d instead of %d: messages have expired, or the offset was reset", c, b.next, c.next)
	}
	b.cursor.pending, b.cursor.next = b.records, b.next
}

// fill pulls until c has a pending message or is at the end that the queue had when it was looked
// up.
func (r *reader) fill(ctx context.Context, c *cursor) error {
	for stalls := 0; len(c.pending) == 0 && c.next < c.MaxOffset; {
		b := r.pull(ctx, c, c.next, 0)
		if b.err != nil {
			return b.err
		}
		if b.next <= c.next {
			if stalls++; stalls > stallsMax {
				return fmt.Errorf("%s cannot be read at offset %d; see the broker's log", c, c.next)
			}
		}
		b.records = slices.DeleteFunc(b.records, func(m *record) bool { return int64(m.QueueOffset) >= c.MaxOffset })
		b.next = min(b.next, c.MaxOffset)
		r.accept(b)
	}
	return nil
}

func (r *reader) handleFirst(c *cursor) error {
	if err := r.handle(c, c.pending[0]); err != nil {
		return err
	}
	c.pending = c.pending[1:]
	r.handled++
	return nil
}

// read handles the messages that the queues had when they were looked up, oldest first.
func (r *reader) read(ctx context.Context) error {
	active := slices.Clone(r.cursors)
	for !r.full() {
		var oldest *cursor
		for _, c := range active {
			if err := r.fill(ctx, c); err != nil {
				return err
			}
			if len(c.pending) > 0 && (oldest == nil || c.pending[0].StoreTimestamp < oldest.pending[0].StoreTimestamp) {
				oldest = c
			}
		}
		if oldest == nil || ctx.Err() != nil {
			return ctx.Err()
		}
		active = slices.DeleteFunc(active, func(c *cursor) bool { return len(c.pending) == 0 })
		if err := r.handleFirst(oldest); err != nil {
			return err
		}
	}
	return nil
}

// follow continues after read with messages as they arrive. It calls idle whenever it has handled a
// batch, and at least once a second.
func (r *reader) follow(ctx context.Context, idle func() error) error {
	var pulls sync.WaitGroup
	defer pulls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	batches := make(chan batch, len(r.cursors))
	start := func(c *cursor) {
		offset := c.next
		pulls.Go(func() { batches <- r.pull(ctx, c, offset, pullHold) })
	}
	for _, c := range r.cursors {
		start(c)
	}
	for !r.full() {
		if err := idle(); err != nil {
			return err
		}
		select {
		case <-time.After(time.Second):
		case b := <-batches:
			if b.err != nil {
				return b.err
			}
			for r.accept(b); len(b.cursor.pending) > 0 && !r.full(); {
				if err := r.handleFirst(b.cursor); err != nil {
					return err
				}
			}
			if !r.full() {
				start(b.cursor)
			}
		}
	}
	return nil
}

// ignoreInterrupt returns nil if err is the result of a signal.
func ignoreInterrupt(err error) error {
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}
