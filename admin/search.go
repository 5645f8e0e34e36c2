package admin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/plural"
)

// Limits of one search. Each queue gets an equal share of the pulls, but at least queuePullsMin.
const (
	searchQueuesMax   = 512
	searchPullsMax    = 256
	queuePullsMin     = 4
	searchBytesMax    = 32 << 20
	searchInflatedMax = 8 << 20 // a body that decompresses to more is searched as stored
	searchTimeMax     = 3 * time.Second
	// After each pull a search pauses for searchIdleFactor times as long, up to searchPauseMax.
	searchIdleFactor = 9
	searchPauseMax   = 10 * time.Millisecond
	// A queue is read backwards in windows that grow from windowMin to windowMax messages.
	windowMin, windowMax = 2, 512
)

// Visitor takes a message, which it must not keep, and reports whether it wants another.
type Visitor func(broker string, m *message.View) (more bool)

// Search selects messages in the queues of a topic. Without From and After, it reads backwards.
type Search struct {
	Topic, Tag, SQL string
	Text            string // that the body must contain, in any case
	Queue           int32  // or -1 for all
	Count           int    // the most messages that the Visitor wants
	From            string // a POSITION, as in "consume --from"
	Before, After   string // Older and Newer of an earlier result
	// Tail reads backwards from the end down to After, so that it keeps up with any rate.
	Tail   bool
	Stored string // of the earlier result of a Tail
}

// SearchResult says which part of each queue a search has covered.
type SearchResult struct {
	// Older and Newer are the bounds of the covered part, with an offset for each queue; see
	// addToBound. HasOlder and HasNewer say whether messages lie beyond those bounds.
	Older    string `json:"older"`
	Newer    string `json:"newer"`
	HasOlder bool   `json:"hasOlder"`
	HasNewer bool   `json:"hasNewer"`
	Examined int64  `json:"examined"` // the messages between the bounds
	Skipped  int64  `json:"skipped"`  // messages that a Tail search passed over to keep up
	// Stored is set by a Tail. It is a bound with the latest store time of each broker.
	Stored string `json:"stored,omitempty"`
	// Incomplete means that a limit has stopped the search. The next page goes on from there.
	Incomplete bool `json:"incomplete"`
}

// scan is the progress of a search in one queue.
type scan struct {
	Queue
	start, reached int64
	found          []*Record // in the direction of the search
	pulls          int       // that are left
}

// searcher is one run of a Search.
type searcher struct {
	Search
	reader *Reader
	// absent has the queues that the previous page of results covered, but that the topic's route
	// now lacks, each with its offset from Search.Before or Search.After. The next page keeps those
	// offsets, so that it can continue there when the queue's broker has returned.
	absent    map[queueName]int64
	stored    map[queueName]int64 // Search.Stored; each broker has only the queue id 0
	backwards bool
	bytes     int // pulled
	inflated  int // decompressed for Text
	deadline  time.Time
	result    SearchResult
}

// Search visits messages by their store time. It pulls one batch at a time, and commits nothing.
func (s *Session) Search(ctx context.Context, query Search, visit Visitor) (SearchResult, error) {
	r := &searcher{Search: query, reader: &Reader{Client: s.Client, Group: ToolsGroup}}
	r.backwards = query.Tail || (query.From == "" && query.After == "")
	queues, err := r.open(ctx)
	if err != nil {
		return r.result, err
	}
	scans, err := r.place(ctx, queues)
	if err != nil {
		return r.result, err
	}
	r.deadline = time.Now().Add(searchTimeMax)
	for _, q := range scans {
		if r.backwards {
			err = r.readBackwards(ctx, q)
		} else {
			q.found, q.reached, err = r.readRange(ctx, q, q.start, q.MaxOffset)
		}
		if err != nil {
			return r.result, err
		}
	}
	r.merge(scans, visit)
	r.summarize(scans)
	if r.Tail {
		r.result.Stored = r.latestStored(queues)
	}
	return r.result, nil
}

// open checks the search, and returns its queues.
func (r *searcher) open(ctx context.Context) ([]Queue, error) {
	filter, err := NewFilter(r.Topic, r.Tag, r.SQL)
	if err != nil {
		return nil, err
	}
	if r.Tag != "" && r.SQL != "" {
		return nil, Usagef("a tag and an SQL92 filter exclude each other")
	}
	r.reader.Filter = filter
	queues, err := r.reader.ReadQueues(ctx, r.Topic, r.Queue)
	switch {
	case err != nil:
		return nil, err
	case len(queues) > searchQueuesMax:
		return nil, Usagef("topic %s has more than %d queues; choose a broker or a queue", r.Topic, searchQueuesMax)
	case r.SQL != "":
		return queues, r.reader.CheckSQL(ctx, []Server{queues[0].Broker}, &filter)
	}
	return queues, nil
}

// place finds where the search starts in each queue.
func (r *searcher) place(ctx context.Context, queues []Queue) ([]*scan, error) {
	bound, err := parseBound(cmp.Or(r.After, r.Before))
	if err == nil {
		r.stored, err = parseBound(r.Stored)
	}
	if err != nil {
		return nil, err
	}
	r.absent = maps.Clone(bound)
	for _, q := range queues {
		delete(r.absent, queueName{q.Broker.Name, q.ID})
	}
	// If a broker is in the route without a queue, that queue is gone for good.
	for _, b := range MastersOfQueues(queues) {
		maps.DeleteFunc(r.absent, func(q queueName, _ int64) bool { return r.Tail && q.broker == b.Name })
	}
	var from Position
	if err := from.Set(cmp.Or(r.From, "end")); err != nil {
		return nil, Usagef("invalid start: %v", err)
	}
	return Each(queues, func(q Queue) (_ *scan, err error) {
		s := &scan{Queue: q, pulls: max(searchPullsMax/len(queues), queuePullsMin)}
		// A queue that the bound lacks was added after the earlier result, so all its messages
		// count as newer than the bound.
		s.start = min(max(bound[queueName{q.Broker.Name, q.ID}], q.MinOffset), q.MaxOffset)
		if r.Tail {
			s.MinOffset, err = r.firstUnseen(ctx, q, s.start)
			s.start = q.MaxOffset
		} else if len(bound) == 0 {
			s.start, err = r.reader.Resolve(ctx, from, q)
		}
		s.reached = s.start
		return s, err
	})
}

// firstUnseen returns the offset down to which a Tail reads. That is normally the offset that it
// has reached. But a topic that is deleted and created again begins at offset 0, and so can have
// new messages before that offset. Their store time gives them away.
func (r *searcher) firstUnseen(ctx context.Context, q Queue, reached int64) (int64, error) {
	seen := r.stored[queueName{broker: q.Broker.Name}]
	if seen == 0 || q.LastUpdateTimestamp <= seen {
		return reached, nil
	}
	first, err := r.reader.Resolve(ctx, Position{time: time.UnixMilli(seen + 1)}, q)
	return min(first, reached), err
}

// latestStored returns SearchResult.Stored.
func (r *searcher) latestStored(queues []Queue) string {
	for _, q := range queues {
		name := queueName{broker: q.Broker.Name}
		r.stored[name] = max(r.stored[name], q.LastUpdateTimestamp)
	}
	bound := url.Values{}
	for name, millis := range r.stored {
		addToBound(bound, name, millis)
	}
	return bound.Encode()
}

// readRange returns the matches from an offset on, and how far it has got. That is before end if
// it has met a limit or, going forwards, has found enough.
func (r *searcher) readRange(ctx context.Context, q *scan, at, end int64) (found []*Record, reached int64, _ error) {
	for at < end && (r.backwards || len(found) < r.Count) {
		if q.pulls == 0 || max(r.bytes, r.inflated) >= searchBytesMax || time.Now().After(r.deadline) {
			r.result.Incomplete = true
			break
		}
		q.pulls--
		began := time.Now()
		r.reader.batchMax = int32(min(end-at, PullBatch))
		b := r.reader.pull(ctx, &Cursor{Queue: q.Queue}, at, 0)
		if b.err != nil {
			return nil, at, b.err
		}
		r.bytes += b.bytes
		matches := slices.DeleteFunc(b.records, func(m *Record) bool { return int64(m.QueueOffset) >= end })
		matches, b.next = r.withText(matches, b.next)
		// Bound the matches, because one batch record can have thousands of messages. A backward
		// search loses none here, since its window has at most windowMax messages. A forward search
		// keeps at least Count+1, so that it knows the message with which its next page starts.
		found = append(found, matches[:min(len(matches), max(windowMax, r.Count+1))]...)
		at = min(max(b.next, at), end)
		loop.Sleep(ctx, min(searchIdleFactor*time.Since(began), searchPauseMax))
	}
	return found, at, nil
}

// withText keeps the records whose bodies contain Text. next is the offset after the records, and
// is normally returned as reached. A few bytes can decompress to megabytes, so withText stops once
// the search has decompressed searchBytesMax. reached is then the offset of the first record that
// it has not examined.
func (r *searcher) withText(records []*Record, next int64) (matches []*Record, reached int64) {
	if r.Text == "" {
		return records, next
	}
	text := bytes.ToLower([]byte(r.Text))
	for i, m := range records {
		if i > 0 && r.inflated >= searchBytesMax {
			return matches, int64(m.QueueOffset)
		}
		body, err := m.PlainBody(searchInflatedMax)
		if isCompressed := m.SysFlag&message.SysFlagCompressed != 0; isCompressed && err != nil {
			r.inflated += searchInflatedMax
		} else if isCompressed {
			r.inflated += len(body)
		}
		if bytes.Contains(bytes.ToLower(body), text) {
			matches = append(matches, m)
		}
	}
	return matches, next
}

// readBackwards reads a queue towards its start. A broker reads only forwards, so it reads one
// range of offsets (a window) after another, each before the last. A window that could not be read
// to its end is dropped, since it would leave a gap. The first window is small, so that it fits
// into the limits even with the largest messages.
func (r *searcher) readBackwards(ctx context.Context, q *scan) error {
	for window := int64(windowMin); q.reached > q.MinOffset && len(q.found) < r.Count; window = min(16*window, windowMax) {
		if r.Tag == "" && r.SQL == "" && r.Text == "" {
			window = min(window, int64(r.Count-len(q.found)))
		}
		from := max(q.reached-window, q.MinOffset)
		found, reached, err := r.readRange(ctx, q, from, q.reached)
		if err != nil || reached < q.reached {
			return err
		}
		slices.Reverse(found)
		q.found = append(q.found, found...)
		q.reached = from
	}
	return nil
}

// merge visits up to Count of the found messages, in the order of their store times. It always
// takes the first remaining message of a queue, and does not sort. Each queue is thus consumed in
// the order of its offsets, and pages have no gaps even if a broker's clock has been set back.
func (r *searcher) merge(scans []*scan, visit Visitor) {
	active := slices.Clone(scans)
	for range r.Count {
		active = slices.DeleteFunc(active, func(q *scan) bool { return len(q.found) == 0 })
		if len(active) == 0 {
			return
		}
		next := slices.MinFunc(active, func(a, b *scan) int {
			if r.backwards {
				return compareStored(b.found[0], a.found[0])
			}
			return compareStored(a.found[0], b.found[0])
		})
		m := next.found[0]
		next.found = next.found[1:]
		if !visit(m.Broker.Name, &m.View) {
			return
		}
	}
}

func compareStored(a, b *Record) int {
	return cmp.Or(cmp.Compare(a.StoreTimestamp, b.StoreTimestamp), cmp.Compare(a.Broker.Name, b.Broker.Name),
		cmp.Compare(a.PhyOffset, b.PhyOffset))
}

func (r *searcher) summarize(scans []*scan) {
	older, newer := url.Values{}, url.Values{}
	for _, q := range scans {
		if len(q.found) > 0 {
			// The messages that were found but not visited belong to the next page, so move the
			// bound back to the first of them.
			q.reached = int64(q.found[0].QueueOffset)
			if r.backwards {
				q.reached++
			}
		}
		low, high := min(q.start, q.reached), max(q.start, q.reached)
		addToBound(older, queueName{q.Broker.Name, q.ID}, low)
		addToBound(newer, queueName{q.Broker.Name, q.ID}, high)
		r.result.HasOlder = r.result.HasOlder || low > q.MinOffset
		r.result.HasNewer = r.result.HasNewer || high < q.MaxOffset
		r.result.Examined += high - low
		if r.Tail && r.After != "" {
			r.result.Skipped += low - q.MinOffset
		}
	}
	// Carry over the offsets of the queues that are missing from the route, as while their broker
	// restarts or fails over. Without them, a tail would repeat that broker's messages when it
	// returns, and older pages would omit them.
	for name, offset := range r.absent {
		addToBound(older, name, offset)
		addToBound(newer, name, offset)
	}
	if len(r.absent) > 0 {
		r.reader.note("messages may be missing: the topic's route now lacks %s", plural.Count(len(r.absent), "queue"))
	}
	r.result.Older = older.Encode()
	r.result.Newer = newer.Encode()
}

type queueName struct {
	broker string
	id     int32
}

// addToBound adds an offset to a bound, which has the form "broker-a=0-17.1-20.&broker-b=0-3.".
func addToBound(bound url.Values, q queueName, offset int64) {
	bound.Set(q.broker, fmt.Sprintf("%s%d-%d.", bound.Get(q.broker), q.id, offset))
}

var errBound = Usagef("the parameters before and after must come from an earlier result of the same search")

func parseBound(text string) (map[queueName]int64, error) {
	values, err := url.ParseQuery(text)
	bound := map[queueName]int64{}
	for name := range values {
		for item := range strings.SplitSeq(strings.TrimSuffix(values.Get(name), "."), ".") {
			idText, offsetText, _ := strings.Cut(item, "-")
			id, idErr := strconv.ParseUint(idText, 10, 31)
			offset, offsetErr := strconv.ParseUint(offsetText, 10, 63)
			err = cmp.Or(err, idErr, offsetErr)
			bound[queueName{name, int32(id)}] = int64(offset)
		}
	}
	if err != nil || len(bound) > 2*searchQueuesMax {
		return nil, errBound
	}
	return bound, nil
}

// FindKey visits up to count messages that q selects, newest first. before is empty, or the Older
// of an earlier result, which has the log offset of the last visited message of each broker.
func (s *Session) FindKey(ctx context.Context, q KeyQuery, before string, count int, visit Visitor) (result SearchResult, _ error) {
	route, err := s.Route(ctx, q.Topic)
	if err != nil {
		return result, err
	}
	bound, boundErr := url.ParseQuery(before)
	q.MaxNum = queryMax
	var scans []*scan
	for _, b := range BrokersOf(route) {
		q.Before, err = strconv.ParseInt(cmp.Or(bound.Get(b.Name), fmt.Sprint(int64(math.MaxInt64))), 10, 64)
		if err != nil || boundErr != nil || q.Before < 0 {
			return result, errBound
		}
		found, err := s.query(ctx, b, q)
		if err != nil && !errors.Is(err, errMoreMessages) {
			return result, err
		}
		result.HasOlder = result.HasOlder || err != nil
		scans = append(scans, &scan{found: found})
	}
	merger := &searcher{Search: Search{Count: count}, backwards: true}
	merger.merge(scans, func(broker string, m *message.View) bool {
		bound.Set(broker, fmt.Sprint(int64(m.PhyOffset)))
		return visit(broker, m)
	})
	result.Older = bound.Encode()
	result.HasOlder = result.HasOlder || slices.ContainsFunc(scans, func(q *scan) bool { return len(q.found) > 0 })
	return result, nil
}

// FindByOffsetID is FindByID for an offset id whose topic is unknown.
func (c *Client) FindByOffsetID(ctx context.Context, id string) ([]*Record, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	return c.viewAll(ctx, brokers, "", id)
}
