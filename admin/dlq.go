package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// redriveGroup is the group whose offset in a dead letter queue marks the progress of redrives. The
// letters before that offset have been redriven or skipped. The letters from there on are pending,
// unless the broker has a mark for them; see wire.RequestMarkDeadLetter.
const redriveGroup = wire.RedriveGroup

// LetterQueue is a dead letter queue, and which of its letters are pending.
type LetterQueue struct {
	Queue
	first  int64          // the offset of the first pending letter
	marked map[int64]bool // the offsets of later letters that are handled
}

// DeadLetters returns the dead letter queues of a group. It returns none if the group has never had
// a dead letter.
func (c *Client) DeadLetters(ctx context.Context, group string) ([]*LetterQueue, error) {
	queues, err := c.Queues(ctx, wire.DLQPrefix+group)
	if errors.Is(err, ErrNoTopic) {
		_, _, err = c.FindGroup(ctx, group)
	}
	if err != nil {
		return nil, err
	}
	return Each(queues, func(q Queue) (*LetterQueue, error) {
		letters := &LetterQueue{Queue: q}
		return letters, c.readProgress(ctx, letters)
	})
}

// readProgress asks the broker which letters of q are handled.
func (c *Client) readProgress(ctx context.Context, q *LetterQueue) error {
	q.first = q.MinOffset
	q.marked = map[int64]bool{}
	h := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: redriveGroup, Topic: q.Topic, QueueID: q.ID, SetZeroIfNotFound: new(false)}
	response, err := c.Call(ctx, q.Broker, wire.RequestQueryConsumerOffset, h, nil)
	if RejectedWith(err, wire.ResponseQueryNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	var committed wire.OffsetResponseHeader
	var marks wire.DeadLetterMarks
	err = wire.DecodeHeader(response, &committed)
	if err == nil && len(response.Body) > 0 {
		err = json.Unmarshal(response.Body, &marks)
	}
	for _, offset := range marks.Offsets {
		q.marked[int64(offset)] = true
	}
	q.first = q.nextUnmarked(max(committed.Offset, q.MinOffset))
	return Malformed(q.Broker, err)
}

func (q *LetterQueue) nextUnmarked(offset int64) int64 {
	for q.marked[offset] {
		offset++
	}
	return offset
}

func (q *LetterQueue) isPending(offset int64) bool { return offset >= q.first && !q.marked[offset] }

// Pending returns the number of letters that are neither redriven nor skipped.
func (q *LetterQueue) Pending() int64 {
	n := max(q.MaxOffset-q.first, 0)
	for offset := range q.marked {
		if q.first <= offset && offset < q.MaxOffset {
			n--
		}
	}
	return n
}

// LetterFilter selects dead letters. The zero value selects all pending letters. A letter must pass
// each field that is set.
type LetterFilter struct {
	IDs           []string
	From, To      Position // in the dead letter queue, so a time is when the message became a letter
	Key, Tag, SQL string
	Count         int64 // only the oldest so many, unless it is 0
	All           bool  // also the letters that have been redriven or skipped
}

// IsPartial reports whether f can leave out a pending letter that is older than a selected letter.
func (f *LetterFilter) IsPartial() bool {
	return len(f.IDs) > 0 || cmp.Or(f.From.text, f.Key, f.Tag, f.SQL) != ""
}

// Letters are the dead letters of a group that a filter selects, among the letters that existed
// when SelectLetters was called.
type Letters struct {
	client       *Client
	group        string
	filter       LetterFilter
	subscription wire.SubscriptionData
	queues       []*LetterQueue
}

// SelectLetters checks a filter, and looks up the dead letter queues of a group.
func (c *Client) SelectLetters(ctx context.Context, group string, f LetterFilter) (*Letters, error) {
	if f.Count < 0 {
		return nil, Usagef("--count must not be negative")
	}
	subscription, err := NewFilter(wire.DLQPrefix+group, f.Tag, f.SQL)
	if err != nil {
		return nil, err
	}
	queues, err := c.DeadLetters(ctx, group)
	if err == nil && f.SQL != "" && len(queues) > 0 {
		err = c.CheckSQL(ctx, []Server{queues[0].Broker}, &subscription)
	}
	return &Letters{client: c, group: group, filter: f, subscription: subscription, queues: queues}, err
}

// Read calls handle for each letter, oldest first.
func (l *Letters) Read(ctx context.Context, handle func(*LetterQueue, *Record) error) error {
	f := &l.filter
	queueOf := map[*Cursor]*LetterQueue{}
	r := &Reader{Client: l.client, Group: ToolsGroup, Filter: l.subscription, Key: f.Key, Limit: f.Count}
	for _, q := range l.queues {
		from, err := l.client.Resolve(ctx, f.From, q.Queue)
		if err != nil {
			return err
		}
		if !f.All {
			from = max(from, q.first)
		}
		cursor := &Cursor{Queue: q.Queue, Next: from}
		queueOf[cursor] = q
		r.Cursors = append(r.Cursors, cursor)
	}
	if err := r.EndAt(ctx, f.To); err != nil {
		return err
	}
	r.match = func(c *Cursor, letter *Record) bool {
		hasID := len(f.IDs) == 0 || slices.Contains(f.IDs, letter.ID())
		return hasID && (f.All || queueOf[c].isPending(int64(letter.QueueOffset)))
	}
	r.Handle = func(c *Cursor, letter *Record) error { return handle(queueOf[c], letter) }
	return r.Read(ctx)
}

// Count returns the number of letters. It fails if an id of the filter names none of them.
func (l *Letters) Count(ctx context.Context) (n int64, _ error) {
	f := &l.filter
	if !f.IsPartial() && f.To.text == "" {
		for _, q := range l.queues {
			if f.All {
				n += q.MaxOffset - q.MinOffset
			} else {
				n += q.Pending()
			}
		}
		return min(n, cmp.Or(f.Count, n)), nil
	}
	missing := slices.Clone(f.IDs)
	err := l.Read(ctx, func(_ *LetterQueue, letter *Record) error {
		n++
		missing = slices.DeleteFunc(missing, func(id string) bool { return id == letter.ID() })
		return nil
	})
	if err != nil || len(missing) == 0 {
		return n, err
	}
	return 0, fmt.Errorf("group %s has no pending dead letter %q among the selected letters; "+
		`see "peregrine dlq list %s --all"; "dlq redrive --again" also sends a letter that was redriven or skipped before`,
		l.group, missing[0], shell.Word(l.group))
}

// errCannotMark is from a broker that has only the offset of redriveGroup, such as Apache RocketMQ.
var errCannotMark = errors.New("cannot mark a dead letter as handled while an older letter is pending; handle the older letters first")

// settle records that a letter is handled. The caller holds the lock of lockLetters.
func (l *Letters) settle(ctx context.Context, q *LetterQueue, letter *Record) error {
	offset := int64(letter.QueueOffset)
	if !q.isPending(offset) {
		return nil
	}
	// The offset must not pass an older letter that the filter has left out.
	if offset > q.first && l.filter.IsPartial() {
		h := wire.MarkDeadLetterRequestHeader{Group: l.group, QueueID: q.ID, Offset: offset}
		err := l.client.perform(ctx, q.Broker, wire.RequestMarkDeadLetter, h, nil)
		if IsUnsupported(err) {
			return fmt.Errorf("%s %w", q.Broker, errCannotMark)
		}
		q.marked[offset] = err == nil
		return err
	}
	q.first = q.nextUnmarked(offset + 1)
	return l.client.Commit(ctx, redriveGroup, q.Queue, q.first)
}

// Skip marks the letters as handled.
func (l *Letters) Skip(ctx context.Context, report func(LetterOutcome)) error {
	lock, err := l.client.lockLetters(ctx, l.queues)
	if err != nil {
		return err
	}
	defer lock.release(ctx)
	return l.Read(ctx, func(q *LetterQueue, letter *Record) error {
		if err := lock.renew(ctx); err != nil {
			return err
		}
		if err := l.settle(ctx, q, letter); err != nil {
			return err
		}
		report(outcomeOf(letter, "skipped", ""))
		return nil
	})
}

// OriginOf returns the topic that a dead letter was first sent to, or "".
func OriginOf(letter *Record) string {
	return cmp.Or(letter.Property(message.PropertyRetryTopic), letter.Property(message.PropertyDLQOriginTopic))
}

// LetterOutcome is what has been done with a dead letter. docs/reference/consumer-groups.md lists
// the outcomes.
type LetterOutcome struct {
	Broker  string              `json:"broker"`
	ID      string              `json:"id"`
	Offset  message.QueueOffset `json:"offset"`
	Outcome string              `json:"outcome"`
	To      string              `json:"to"` // the topic of the copy
}

func outcomeOf(letter *Record, outcome, to string) LetterOutcome {
	return LetterOutcome{Broker: letter.Broker.Name, ID: letter.ID(), Offset: letter.QueueOffset, Outcome: outcome, To: to}
}
