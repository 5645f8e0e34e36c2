package tiered

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// lookup searches the indexes. It runs on a goroutine of the cache.
type lookup struct {
	s     *Service
	ctx   context.Context
	r     *manifestReader
	topic string // empty for all
	// head is the number of the newest key index in the local manifest.
	head  int64
	spans map[int64][]span // of the queues in question
}

// newLookup prepares a search in one topic, or in all if that is empty. Close its reader.
func (s *Service) newLookup(ctx context.Context, topic string) *lookup {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &lookup{s: s, ctx: ctx, r: s.reader(s.st.Floor), topic: topic, head: s.st.Indexes.head(), spans: spansOf(s.st.queuesOf(topic))}
}

// queuesOf returns the queues of a topic, or all if that is empty. The caller holds mu.
func (st *state) queuesOf(topic string) map[queueKey]*queueState {
	if topic == "" {
		return maps.Collect(st.eachQueue)
	}
	queues := map[queueKey]*queueState{}
	for id, qs := range st.Queues[topic] {
		queues[queueKey{topic, id}] = qs
	}
	return queues
}

// isLive reports whether an index may cover blocks that have not expired. If not, the garbage
// collection may already have deleted the index.
func (l *lookup) isLive(e *entry) bool { return covers(l.spans[e.object.Hours], e.object) }

// unlessCollected returns err, the result of reading an index or one of its blocks, or nil if the
// object is missing and has no unexpired block of the queues in question.
//
// isLive cannot tell that. A span also covers the rounds in which its queue had no message, and
// those may have been deleted before the queue's next message extended it. A block can also expire
// during the search.
func (l *lookup) unlessCollected(index *entry, err error) error {
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	l.s.mu.Lock()
	queues := l.s.st.queuesOf(l.topic)
	l.s.mu.Unlock()

	// Use a separate manifest reader and not l.r, because a query calls this function from several
	// goroutines at once.
	r := l.s.reader(0)
	defer r.Close()
	for _, qs := range queues {
		if qs.Keep == 0 || qs.Keep > index.number || qs.head() < index.base {
			continue
		}
		r.floor = qs.Keep
		e, failed := r.find(qs.head(), func(e *entry) bool { return e.number >= index.base })
		if failed != nil {
			return failed
		}
		if e != nil && e.base == index.base && e.object.Hours == index.object.Hours {
			return err
		}
	}
	return nil
}

// next returns the first key index after the manifest entry with the given number, or nil.
func (l *lookup) next(number int64) (*entry, error) {
	return l.r.find(l.head, func(e *entry) bool { return e.number > number })
}

// candidates reads one page of a key index from the tier, and returns the manifest numbers of the
// blocks that have a key with this hash, in ascending order.
func (l *lookup) candidates(index *entry, hash uint32) (numbers []int64, err error) {
	page, err := readPage(pageOf(hash, int64(index.End)), index.Size, func(offset, n int64) ([]byte, error) {
		return l.s.get(l.ctx, index.object.in(kindData), index.Offset+offset, n)
	})
	for ; len(page) > 0; page = page[keyBytes:] {
		number := index.base + int64(binary.BigEndian.Uint32(page[4:]))
		// In the manifest, an index comes after the blocks that it covers. So a higher number is
		// invalid, and could lead to an entry of another round.
		if binary.BigEndian.Uint32(page) == hash && number < index.number {
			numbers = append(numbers, number)
		}
	}
	return slices.Compact(numbers), l.unlessCollected(index, err)
}

// eachMessage calls visit for the records that consumers can still read in a block of an index.
func (l *lookup) eachMessage(index *entry, number int64, visit func(record []byte, v *message.View)) error {
	e, err := l.r.at(number)
	if e == nil || err != nil {
		return err
	}
	block, err := l.s.download(l.ctx, e)
	for i, v := 0, new(message.View); err == nil && i < len(block.records); i++ {
		// An object stays until all its queues have expired, so each record is checked.
		if message.ParseView(block.bytesOf(i), v) == nil && !v.IsFiller() && l.s.isReadable(v) {
			visit(block.bytesOf(i), v)
		}
	}
	return l.unlessCollected(index, err)
}

// isReadable reports whether a record has neither expired nor lost its queue.
func (s *Service) isReadable(v *message.View) bool {
	q := s.Store.LookupQueue(v.Topic, v.QueueID)
	if q == nil || q.Gone() || v.QueueOffset+v.Count() <= q.First() {
		return false
	}

	t, _ := q.Tier().(*queueTier)
	if t == nil {
		return false
	}

	// A record before Born belongs to a deleted queue of the same name.
	qs := t.state.Load()
	return qs != nil && int64(v.PhyOffset) >= qs.Born
}

// manifestKey is the key of the cache under which all lookups wait for the manifest.
type manifestKey struct{}

// awaitManifest returns the error for a lookup while the manifest, the local list of the tier's
// blocks, is incomplete. That is a store.PendingError, so the request waits for as long as a fetch
// may take. A consumer repeats a pull that has failed, but not a send-back, and its first
// send-backs come right after a restore or a promotion.
func (s *Service) awaitManifest() error {
	const pause = 20 * time.Millisecond
	_, err := s.cache.get(manifestKey{}, failureKept, func(ctx context.Context) (any, int, error) {
		for s.unsure.Load() {
			if !loop.Sleep(ctx, pause) {
				break
			}
		}
		return nil, 0, nil
	})
	return cmp.Or(err, errUnsure)
}

// Message implements store.Tier.
func (s *Service) Message(phy message.PhyOffset) ([]byte, error) {
	if s.unsure.Load() {
		return nil, s.awaitManifest()
	}
	value, err := s.cache.get(phy, resultKept, func(ctx context.Context) (any, int, error) {
		record, err := s.findMessage(ctx, phy)
		return record, len(record), err
	})
	if err != nil {
		return nil, err
	}

	// The result may be some seconds old, and its topic deleted since.
	var v message.View
	if record := value.([]byte); message.ParseView(record, &v) == nil && s.isReadable(&v) {
		return bytes.Clone(record), nil
	}
	return nil, store.ErrOutOfRange
}

func (s *Service) findMessage(ctx context.Context, phy message.PhyOffset) (found []byte, err error) {
	l := s.newLookup(ctx, "")
	defer l.r.Close()

	// A round has one index for each retention time, and the offset does not tell which has the
	// record.
	index, err := l.r.find(l.head, func(e *entry) bool { return e.object.To > int64(phy) })
	for ; err == nil && index != nil && index.object.From <= int64(phy); index, err = l.next(index.number) {
		if !l.isLive(index) {
			continue
		}
		numbers, err := l.candidates(index, positionHash(phy))
		for i := 0; i < len(numbers) && err == nil; i++ {
			err = l.eachMessage(index, numbers[i], func(record []byte, v *message.View) {
				// Other offsets can have the same hash.
				if v.PhyOffset == phy {
					found = bytes.Clone(record)
				}
			})
		}
		if found != nil || err != nil {
			return found, err
		}
	}
	return nil, err
}

// queryKey is the key of a query in the cache.
type queryKey struct {
	store.IndexQuery
	before   message.PhyOffset
	removals uint64 // so that no result outlives the deletion of a queue
}

// Query implements store.Tier.
func (s *Service) Query(q store.IndexQuery, before message.PhyOffset) (*store.IndexResult, error) {
	if s.unsure.Load() {
		return nil, errUnsure
	}

	// A query that can match nothing below the log does not wait for the tier, which may be down.
	s.mu.Lock()
	needed := false
	for _, qs := range s.st.Queues[q.Topic] {
		mayMatch := len(qs.Spans) > 0 && qs.Spans[0].From < int64(before) && qs.Latest >= q.Begin
		needed = needed || mayMatch
	}
	s.mu.Unlock()
	if !needed {
		return new(store.IndexResult), nil
	}

	value, err := s.cache.get(queryKey{q, before, s.Store.QueueRemovals()}, resultKept, func(ctx context.Context) (any, int, error) {
		l := s.newLookup(ctx, q.Topic)
		defer l.r.Close()
		run := &queryRun{lookup: l, q: q, before: before, deadline: time.Now().Add(queryTime)}
		if err := run.search(); err != nil {
			return nil, 0, err
		}
		result := run.result()
		return result, len(result.Body) + len(q.Key) + len(q.Topic), nil
	})
	result, _ := value.(*store.IndexResult)
	return result, err
}

type queryRun struct {
	*lookup
	q         store.IndexQuery
	before    message.PhyOffset
	deadline  time.Time
	found     []foundRecord // the newest so far, newest first
	blocks    int
	truncated bool
	// gapless is the log offset from which found has every match. It is 0 until a limit is met.
	gapless int64
}

type foundRecord struct {
	phy    message.PhyOffset
	record []byte
}

// search looks for the key in the tier's indexes, from the newest upload to the oldest. For a
// message id, the client derives Begin from the time in the id, so the message is soon after Begin.
// That search therefore goes forward, and ends at the first hit.
func (r *queryRun) search() error {
	forward := r.q.Kind == store.IndexUnique && r.q.Begin > 0
	index, err := r.r.find(r.head, func(e *entry) bool {
		if forward {
			return e.latest >= r.q.Begin
		}
		return e.object.From >= int64(r.before)
	})
	if !forward && err == nil {
		// find has returned the first index whose records are all at or after r.before, which the
		// local key index has answered for. The backward search begins with the index before it, or
		// with the newest index if find has returned none.
		number := r.head
		if index != nil {
			number = index.prev
		}
		index, err = r.r.at(number)
	}

	ended := func() bool { return index == nil || index.latest < r.q.Begin || index.object.From >= int64(r.before) }
	for err == nil && !ended() {
		if r.complete(index, forward) || r.late(index) {
			return nil
		}

		// Collect a batch of indexes to search. The number of steps is bounded too, so that walking
		// over a long series of expired indexes cannot overrun the deadline.
		var batch []*entry
		for steps := 0; err == nil && !ended() && len(batch) < queryWidth && steps < pageKeys; steps++ {
			if r.isLive(index) && index.Oldest <= r.q.End && index.Newest >= r.q.Begin {
				batch = append(batch, index)
			}
			if forward {
				index, err = r.next(index.number)
			} else {
				index, err = r.r.at(index.prev)
			}
		}
		err = cmp.Or(err, r.searchIndexes(batch))
	}
	return err
}

// complete reports whether the result is final, given the next index to search.
func (r *queryRun) complete(next *entry, forward bool) bool {
	n := len(r.found)
	if n == 0 {
		return false
	}
	// The indexes of one round cover the same part of the log, so the next one can have newer
	// records than the oldest of a full result.
	full := n >= r.q.Max || r.truncated
	return forward || (full && int64(r.found[n-1].phy) >= next.object.To)
}

// late reports whether a limit ends the search before it has finished with an index, and if so
// marks the result as truncated.
func (r *queryRun) late(unfinished *entry) bool {
	late := r.blocks >= queryBlocksMax || time.Now().After(r.deadline)
	if late {
		r.truncated = true
		r.gapless = max(r.gapless, unfinished.object.To)
	}
	return late
}

func (r *queryRun) searchIndexes(batch []*entry) error {
	// Each index costs two round trips and most have no hit, so they are read at once.
	var g errgroup.Group
	numbers := make([][]int64, len(batch))
	for i, index := range batch {
		g.Go(func() (err error) {
			numbers[i], err = r.candidates(index, uint32(r.q.Hash()))
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}

	for i, index := range batch {
		if n := len(r.found); n >= r.q.Max && int64(r.found[n-1].phy) >= index.object.To {
			// The result is full, and all records of this index are older than the oldest record in
			// the result.
			continue
		}
		for _, number := range slices.Backward(numbers[i]) {
			// One block is always read, so that a slow tier still gives a result.
			if r.blocks > 0 && r.late(index) {
				return nil
			}
			r.blocks++
			if err := r.eachMessage(index, number, r.add); err != nil {
				return err
			}
		}
	}
	return nil
}

func (r *queryRun) add(record []byte, v *message.View) {
	// Skip the records at or after r.before, which the local key index has already returned. Also
	// compare the key itself, because other keys can have the same hash.
	if v.PhyOffset >= r.before || !r.q.Matches(v) {
		return
	}

	// The blocks of a round are by queue, so records do not arrive in log order.
	i, _ := slices.BinarySearchFunc(r.found, v.PhyOffset, func(f foundRecord, phy message.PhyOffset) int { return cmp.Compare(phy, f.phy) })
	r.found = slices.Insert(r.found, i, foundRecord{v.PhyOffset, bytes.Clone(record)})

	// Reaching Max is what the client asked for. Only a cut by size is reported as truncation.
	size := 0
	for i, f := range r.found {
		size += len(f.record)
		if i == r.q.Max || size > r.q.BytesMax {
			r.truncated = r.truncated || i < r.q.Max
			r.gapless = max(r.gapless, int64(f.phy)+1)
			r.found = slices.Delete(r.found, i, len(r.found))
			return
		}
	}
}

func (r *queryRun) result() *store.IndexResult {
	if r.q.Before > 0 {
		// The next page starts at the oldest record of this page, and would skip any match that
		// the search has missed above that record.
		r.found = slices.DeleteFunc(r.found, func(f foundRecord) bool { return int64(f.phy) < r.gapless })
	}
	result := &store.IndexResult{Records: len(r.found), Truncated: r.truncated}
	for _, f := range slices.Backward(r.found) {
		result.Body = append(result.Body, f.record...)
	}
	return result
}
