package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// ToolsGroup exists on every broker. Reads that commit nothing use it, as in mqadmin.
	ToolsGroup = "TOOLS_CONSUMER"
	PullBatch  = 32
	pullHold   = 15 * time.Second
	// A pull that neither returns messages nor advances is repeated after stallPause, up to
	// stallsMax times unless the queue is followed.
	stallPause = 100 * time.Millisecond
	stallsMax  = 50
)

// heldBytesMax bounds the pulled responses whose messages have not been handled yet, since a topic
// can have thousands of queues. Further responses are discarded and pulled again later. It is a
// variable for tests.
var heldBytesMax = 32 << 20

// Cursor is the progress in one queue.
type Cursor struct {
	Queue
	Next    int64     // where the next pull starts
	pending []*Record // pulled but not yet handled
	bytes   int       // of the response that pending aliases

	first     message.Millis    // the store time of the next message, once peek has pulled it
	firstAt   message.PhyOffset // and its offset in the log
	discarded bool              // that message was dropped to save memory, and must be pulled again
}

// Position returns the offset before which every message has been handled or filtered out.
func (c *Cursor) Position() int64 {
	if len(c.pending) > 0 {
		return int64(c.pending[0].QueueOffset)
	}
	return c.Next
}

// CursorsAt returns a cursor for each queue, in the same order.
func (c *Client) CursorsAt(ctx context.Context, queues []Queue, from Position) ([]*Cursor, error) {
	return Each(queues, func(q Queue) (*Cursor, error) {
		next, err := c.Resolve(ctx, from, q)
		return &Cursor{Queue: q, Next: next}, err
	})
}

// Reader reads queues in order.
type Reader struct {
	*Client
	Group   string
	Filter  wire.SubscriptionData // the zero value matches everything
	Key     string                // if set, only the messages with this key match
	Cursors []*Cursor
	Limit   int64 // the number of messages after which to stop, or 0
	Handled int64
	// batchMax, if set, replaces PullBatch. It is 1 once responses have been discarded.
	batchMax int32
	// match, if set, must select a message too.
	match func(*Cursor, *Record) bool
	// Handle is called for each message. If it fails, the cursor stays before the message.
	Handle func(*Cursor, *Record) error
}

// EndAt makes Read stop before a position in each queue, unless that position was never set.
func (r *Reader) EndAt(ctx context.Context, to Position) error {
	if to.text == "" {
		return nil
	}
	_, err := Each(r.Cursors, func(c *Cursor) (_ struct{}, err error) {
		c.MaxOffset, err = r.Resolve(ctx, to, c.Queue)
		return struct{}{}, err
	})
	return err
}

// Full reports whether the reader has reached its Limit.
func (r *Reader) Full() bool { return r.Limit > 0 && r.Handled >= r.Limit }

// batch is the result of a pull.
type batch struct {
	cursor  *Cursor
	records []*Record
	next    int64
	bytes   int
	moved   bool // the broker has corrected the offset
	err     error
}

func (r *Reader) pull(ctx context.Context, c *Cursor, offset int64, hold time.Duration) batch {
	h := &wire.PullMessageHeader{ConsumerGroup: []byte(r.Group), Topic: []byte(c.Topic), QueueID: c.ID, QueueOffset: offset,
		MaxMsgNums: cmp.Or(r.batchMax, PullBatch), SysFlag: wire.PullSysFlagSubscription, SuspendTimeoutMillis: hold.Milliseconds(),
		Subscription: []byte(wire.SubscribeAll), ExpressionType: []byte(wire.ExpressionTag), BrokerName: []byte(c.Broker.Name)}
	if r.Filter.SubString != "" {
		h.Subscription = []byte(r.Filter.SubString)
		h.ExpressionType = []byte(r.Filter.ExpressionType)
	}
	if hold > 0 {
		h.SysFlag |= wire.PullSysFlagSuspend
	}
	response, err := r.do(ctx, c.Broker, client.Pull(h), hold)
	if err != nil {
		return batch{err: err}
	}
	b := batch{cursor: c, bytes: len(response.Body)}
	switch wire.ResponseCode(response.Code) {
	case wire.ResponseSuccess:
		b.records, err = parseRecords(c.Broker, response.Body)
		if err == nil {
			b.records, err = unpack(b.records, offset)
		}
		if err != nil {
			return batch{err: err}
		}
		for _, m := range b.records {
			m.moveToLightQueue(c.Topic)
		}
	case wire.ResponsePullOffsetMoved:
		b.moved = true
	case wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately:
	default:
		return batch{err: rejectionOf(c.Broker, response)}
	}
	var header wire.PullMessageResponseHeader
	b.err = Malformed(c.Broker, wire.DecodeHeader(response, &header))
	b.next = header.NextBeginOffset
	if b.err == nil && len(b.records) > 0 && b.next <= offset {
		return batch{err: Malformed(c.Broker, errors.New("the pull returned messages, but did not advance the queue offset"))}
	}
	// Drop fillers. Also compare the tags here, because the broker compares only their hashes.
	b.records = slices.DeleteFunc(b.records, func(m *Record) bool {
		lacksTag := len(r.Filter.TagsSet) > 0 && !slices.Contains(r.Filter.TagsSet, m.Property(message.PropertyTags))
		lacksKey := r.Key != "" && !message.HasKey(m.Properties, r.Key)
		return m.IsFiller() || lacksTag || lacksKey || (r.match != nil && !r.match(c, m))
	})
	madeNoProgress := b.next == offset && len(b.records) == 0
	if madeNoProgress && (!b.moved || hold > 0) {
		time.Sleep(stallPause)
	}
	return b
}

func (r *Reader) accept(b batch) {
	if c := b.cursor; b.moved && b.next != c.Next {
		r.note("warning: %s continues at offset %d instead of %d: messages have expired, or the offset was reset", c, b.next, c.Next)
	}
	b.cursor.pending = b.records
	b.cursor.Next = b.next
	b.cursor.bytes = b.bytes
}

// fill pulls until c has a pending message or is at the end that the queue had when it was looked
// up.
func (r *Reader) fill(ctx context.Context, c *Cursor) error {
	for stalls := 0; len(c.pending) == 0 && c.Next < c.MaxOffset; {
		b := r.pull(ctx, c, c.Next, 0)
		if b.err != nil {
			return b.err
		}
		if b.next <= c.Next {
			if stalls++; stalls > stallsMax {
				return fmt.Errorf("%s cannot be read at offset %d; see the broker's log", c, c.Next)
			}
		}
		b.records = slices.DeleteFunc(b.records, func(m *Record) bool { return int64(m.QueueOffset) >= c.MaxOffset })
		b.next = min(b.next, c.MaxOffset)
		r.accept(b)
	}
	return nil
}

func (r *Reader) handleFirst(c *Cursor) error {
	if err := r.Handle(c, c.pending[0]); err != nil {
		return err
	}
	// Clear the element, or the slice's array would keep the response in memory.
	c.pending[0] = nil
	c.pending = c.pending[1:]
	r.Handled++
	return nil
}

// Read handles the messages that the queues had when they were looked up, oldest first.
func (r *Reader) Read(ctx context.Context) error {
	active := slices.Clone(r.Cursors)
	for !r.Full() {
		if err := r.peek(ctx, active); err != nil {
			return err
		}
		active = slices.DeleteFunc(active, func(c *Cursor) bool { return len(c.pending) == 0 && !c.discarded })
		if len(active) == 0 || ctx.Err() != nil {
			return ctx.Err()
		}
		oldest := slices.MinFunc(active, compareFirst)
		oldest.discarded = false
		err := r.fill(ctx, oldest)
		if err == nil && len(oldest.pending) > 0 {
			err = r.handleFirst(oldest)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// compareFirst orders cursors by the store time of their next messages. Within a millisecond, the
// offset in the log decides. The messages of one lite topic can be in several queues, and must
// still come out in order.
func compareFirst(a, b *Cursor) int {
	return cmp.Or(cmp.Compare(a.first, b.first), cmp.Compare(a.Broker.Name, b.Broker.Name), cmp.Compare(a.firstAt, b.firstAt))
}

// peek pulls the next message of each cursor, and sets the cursor's first and firstAt. It keeps
// responses of up to heldBytesMax in total, and discards the rest.
func (r *Reader) peek(ctx context.Context, cursors []*Cursor) error {
	held := 0
	for _, c := range cursors {
		if c.discarded {
			continue
		}
		if err := r.fill(ctx, c); err != nil {
			return err
		}
		if len(c.pending) == 0 {
			continue
		}
		c.first = c.pending[0].StoreTimestamp
		c.firstAt = c.pending[0].PhyOffset
		if held+c.bytes <= heldBytesMax {
			held += c.bytes
		} else {
			c.Next = c.Position()
			c.pending = nil
			c.discarded = true
			r.batchMax = 1
		}
	}
	return nil
}

var errDiscarded = errors.New("the pull response was discarded to save memory")

// Follow continues after Read with messages as they arrive. It calls idle whenever it has handled a
// batch, and at least once a second.
func (r *Reader) Follow(ctx context.Context, idle func() error) error {
	var pulls sync.WaitGroup
	defer pulls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	batches := make(chan batch, len(r.Cursors))
	var held atomic.Int64
	start := func(c *Cursor) {
		offset := c.Next
		pulls.Go(func() {
			b := r.pull(ctx, c, offset, pullHold)
			if b.bytes > 0 && held.Add(int64(b.bytes)) > int64(heldBytesMax) {
				held.Add(-int64(b.bytes))
				b = batch{cursor: c, err: errDiscarded}
			}
			batches <- b
		})
	}
	for _, c := range r.Cursors {
		start(c)
	}
	for !r.Full() {
		if err := idle(); err != nil {
			return err
		}
		select {
		case <-time.After(time.Second):
		case b := <-batches:
			if held.Add(-int64(b.bytes)); b.err == errDiscarded {
				b = r.pull(ctx, b.cursor, b.cursor.Next, 0)
			}
			if b.err != nil {
				return b.err
			}
			for r.accept(b); len(b.cursor.pending) > 0 && !r.Full(); {
				if err := r.handleFirst(b.cursor); err != nil {
					return err
				}
			}
			if !r.Full() {
				start(b.cursor)
			}
		}
	}
	return nil
}
