package consumequeue

import (
	"context"
	"hash/crc32"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
)

// This file decides when old records enter the page cache, and CommitLog.Prefetch decides
// which bytes are read for that. Prefetching only warms the cache. Each record is still read and
// validated by Queue.ReadRecord, so a wrong guess, an I/O error or a file that expires meanwhile
// can cost time, but cannot change what a consumer gets.
//
// A stream is the progress of one consumer in one queue. It is fetched in windows, one at a time.
// For example, a consumer pulls 32 messages at a time, which lie far apart, from offset 0:
//
//	the consumer reads   it finds     the window that starts
//	0                    a miss       0 to 31, for which it waits
//	32                   a miss       32 to 95, for which it waits; the stream is now sequential
//	32, again            the record   96 to 223, in the background
//	96                   the record   224 to 479, and so on, up to windowBytesMax
//
// So a tool that looks at a few messages causes no reading ahead, and a consumer that stops leaves
// at most two windows unread.
//
// These reads are not prefetched, and occupy a control worker or a cold reader:
//
//   - opening a file, the files of compaction topics, and queue units in a database;
//   - the first unit of a queue, which decides where a new group starts, between a clean start and
//     the next deletion of a log file;
//   - the first page of the log, for the broker's status, if the monitor's polling has not kept
//     that page in memory;
//   - a record that is missing again within 2 s of being fetched, for example because its read has
//     failed.

// Filter tells which records a consumer will skip, so that they need not be fetched. It must be
// safe for concurrent use.
type Filter interface {
	// Match reports whether a message with this tags code may be wanted.
	Match(code message.TagsCode) bool
	// IsSQL reports whether Rejects can ever return true.
	IsSQL() bool
	// Rejects reports whether a message with these encoded properties is certainly not wanted.
	Rejects(properties []byte) bool
}

// Consumer describes who reads a queue in the order of its offsets, so that the next records can be
// fetched ahead. A read for a Consumer does not wait for the disk. If its unit or record is not in
// memory, it starts to fetch that and returns a *PendingError. A read for a nil *Consumer waits,
// and fetches nothing ahead.
//
// Units that are in a database, and everything in an Archive, are read in the same way for both.
type Consumer struct {
	// Group and Conn tell the consumers of a queue apart. Conn is 0 if all members of the group
	// share one position. Group is retained.
	Group string
	Conn  uint64
	// Account gets a fair share of the disk.
	Account account.ID
	// Filter selects the records that the consumer will read, or is nil for all. It is retained.
	Filter Filter
	// Count is how many records the consumer wants now.
	Count int
	// Waits makes a read wait for its own record instead of returning a *PendingError. It is for a
	// goroutine that holds no lock, and must not queue behind the windows of other consumers.
	Waits bool

	// The consumer may read the offsets of cleared, in the queue clearedIn, without another look at
	// its stream. Otherwise all consumers would contend for prefetcher.mu at each record. Unless
	// isFetched is set, it must still check that each record is in the page cache.
	cleared   window
	clearedIn *Queue
	isFetched bool
}

// ReadRecord is Queue.ReadRecord for c.
func (c *Consumer) ReadRecord(q *Queue, dst []byte, offset message.QueueOffset, u format.Unit, v *message.View) ([]byte, error) {
	if c != nil && q.archiveOf(offset) == nil {
		if err := c.beforeRecord(q, offset, u); err != nil {
			return dst, err
		}
	}
	return q.ReadRecord(dst, offset, u, v)
}

func (c *Consumer) beforeRecord(q *Queue, offset message.QueueOffset, u format.Unit) error {
	isCleared := c.clearedIn == q && c.cleared.has(offset)
	if !isCleared {
		return q.table.prefetcher.beforeRead(c, q, offset, q.table.isRecordCached(u))
	}
	if c.isFetched || !isWanted(u, nil) || q.table.log.IsStillCached(rangeOf(u)) {
		return nil
	}
	return q.table.prefetcher.beforeRead(c, q, offset, false)
}

// UnitAt is Queue.UnitAt for c.
func (c *Consumer) UnitAt(q *Queue, offset message.QueueOffset) (format.Unit, error) {
	if _, err := c.beforeUnits(q, offset, 1); err != nil {
		return format.Unit{}, err
	}
	return q.UnitAt(offset)
}

// beforeUnits returns how many of the wanted units from an offset on c may read now.
func (c *Consumer) beforeUnits(q *Queue, from message.QueueOffset, wanted int) (int, error) {
	if c == nil || q.archiveOf(from) != nil || q.areUnitsCached(from, wanted) {
		return wanted, nil
	}
	// A page of the wanted units is not in memory. The units before that page can still be read.
	isCached := q.areUnitsCached(from, 1)
	readable := 1
	for isCached && 2*readable < wanted && q.areUnitsCached(from, 2*readable) {
		readable *= 2
	}
	return readable, q.table.prefetcher.beforeRead(c, q, from, isCached)
}

// streamKey names its queue, because a light queue has a new *Queue for each request.
type streamKey struct {
	topic, group string
	id           message.QueueID
	conn         uint64
}

type stream struct {
	previous, newest window        // the last two that were fetched
	fetchedAt        time.Time     // when the newest window ended
	pending          *PendingError // of the window that is being fetched, or nil
	isSequential     bool          // the newest window continues the previous window
}

// prefetcher holds the streams of all queues.
type prefetcher struct {
	fetches   *account.Slots     // windows that are being fetched or wait for admission
	admission *account.Semaphore // admits windows to the disk
	// groupAdmissions lets only one window of a group wait for admission. A group with a thousand
	// queues would otherwise put a thousand windows ahead of the next group of the same account.
	groupAdmissions [256]loop.Mutex
	streamCount     atomic.Int64 // len(streams)
	finished        atomic.Int64 // the streams whose newest window has reached the end of their queue

	mu      sync.Mutex // guards the rest
	loops   *loop.Group
	streams map[streamKey]*stream
	bytes   int64 // of the windows in streams, and of those that are being fetched ahead
}

func newPrefetcher() *prefetcher {
	return &prefetcher{
		fetches: account.NewSlots(account.Shares{Limit: fetchesMax}), admission: account.NewSemaphore(fetchesAtOnce),
		loops: loop.NewGroup(context.Background()), streams: map[streamKey]*stream{},
	}
}

// beforeRead is called before c reads the unit or the record at offset. It returns a *PendingError
// if c must repeat the read later.
func (p *prefetcher) beforeRead(c *Consumer, q *Queue, offset message.QueueOffset, isCached bool) error {
	c.cleared = window{from: offset, end: offset + message.QueueOffset(c.Count)}
	c.clearedIn = q
	c.isFetched = false
	if isCached && p.streamCount.Load() == 0 {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	key := streamKey{topic: q.topic, group: c.Group, id: q.id, conn: c.Conn}
	s := p.streams[key]
	if p.loops.Stopping() || (s == nil && isCached) {
		return nil
	}
	if s == nil {
		s = p.addStream(key)
	}

	// If a record is missing although it has just been fetched, fetching it again would probably
	// not help: its read has failed, or the file system does not use the page cache. The consumer
	// then reads the record itself, so that it gets the record or the error.
	for _, w := range []window{s.previous, s.newest} {
		if w.has(offset) && time.Since(s.fetchedAt) < fetchTrusted {
			c.cleared = w
			c.isFetched = true
		}
	}
	if c.isFetched || (isCached && !s.isFetching(offset)) {
		p.fetchAhead(s, c, q, offset)
		return nil
	}
	if s.pending == nil {
		p.fetchMissing(s, c, q, offset)
	}
	switch {
	case c.Waits:
		return nil
	case s.pending == nil:
		// No window could be started, because the consumer's account has too many. Let the consumer
		// ask again after a pause.
		pending, end := newDiskPending()
		time.AfterFunc(fetchRetry, end)
		return pending
	}
	return s.pending
}

func newDiskPending() (pending *PendingError, end func()) {
	ctx, cancel := context.WithCancel(context.Background())
	return &PendingError{Done: ctx.Done(), DiskRead: ctx}, cancel
}

// isFetching reports whether a consumer that is faster than the disk has reached the window that is
// being fetched. The consumer then waits for the whole window. Otherwise it would take the few
// records that have arrived, and pay for a search and a response each time.
//
// That does not apply if the newest window found all its records in memory. The next window
// probably will too, but it may be admitted only after the reads of many other groups.
func (s *stream) isFetching(offset message.QueueOffset) bool {
	return s.pending != nil && s.newest.bytes > 0 && s.continuesAt(offset)
}

func (s *stream) continuesAt(offset message.QueueOffset) bool {
	return s.newest.end > 0 && offset >= s.newest.end && offset < s.newest.end+windowUnitsMax
}

// addStream requires p.mu.
func (p *prefetcher) addStream(key streamKey) *stream {
	if len(p.streams) >= streamsMax {
		p.forget(0)
	}
	s := new(stream)
	p.streams[key] = s
	p.streamCount.Add(1)
	return s
}

// forget removes the streams that have fetched nothing for some time. It requires p.mu.
func (p *prefetcher) forget(idle time.Duration) {
	for key, s := range p.streams {
		if s.pending == nil && time.Since(s.fetchedAt) >= idle {
			p.bytes -= s.previous.bytes + s.newest.bytes
			p.finished.Add(-s.newest.countIfLast())
			delete(p.streams, key)
		}
	}
	p.streamCount.Store(int64(len(p.streams)))
}

// fetchMissing starts the window that c needs now. It requires p.mu.
func (p *prefetcher) fetchMissing(s *stream, c *Consumer, q *Queue, offset message.QueueOffset) {
	s.isSequential = s.continuesAt(offset)
	records := c.Count
	if s.isSequential {
		records = max(records, 2*s.newest.records)
	}
	// The consumer reads these records at once, so they get a window even if the budget is used up.
	p.start(s, *c, q, window{from: offset, records: records, bytes: max(p.share(), windowBytesMin)})
}

// fetchAhead starts the next window once c has reached the newest window. It requires p.mu.
func (p *prefetcher) fetchAhead(s *stream, c *Consumer, q *Queue, offset message.QueueOffset) {
	isDue := s.isSequential && s.pending == nil && offset >= s.newest.from
	if isDue && !s.newest.isLast && p.share() >= windowBytesMin {
		p.start(s, *c, q, window{from: max(offset, s.newest.end), records: 2 * s.newest.records, bytes: p.share()})
	}
}

// share returns the bytes for a new window. They are a part of what is left of the budget, so
// windows shrink as more consumers catch up. It requires p.mu.
func (p *prefetcher) share() int64 {
	return min((commitlog.PrefetchBytesMax-p.bytes)/16, windowBytesMax)
}

// start fetches a window of at most the records and bytes of limits, unless the account of c has
// too many windows. It requires p.mu.
func (p *prefetcher) start(s *stream, c Consumer, q *Queue, limits window) {
	if !p.fetches.Take(c.Account, 1) {
		return
	}
	pending, end := newDiskPending()
	s.pending = pending
	p.bytes += limits.bytes - s.previous.bytes
	s.previous = window{}
	p.loops.Go(func(ctx context.Context) {
		defer end()
		defer p.fetches.Add(c.Account, -1)
		var fetched window
		p.whenAdmitted(c.Account, c.Group, func() { fetched = q.fetchWindow(ctx, &c, limits) })
		// The consumer takes the rest of this queue with its next read, so the window needs no
		// budget. A group that goes through many short queues would otherwise use the budget up,
		// and then get windows of only a few records.
		if fetched.isLast && fetched.records <= c.Count {
			fetched.bytes = 0
		}

		p.mu.Lock()
		defer p.mu.Unlock()
		p.bytes += fetched.bytes - limits.bytes
		p.finished.Add(fetched.countIfLast() - s.newest.countIfLast())
		s.previous = s.newest
		s.newest = fetched
		s.fetchedAt = time.Now()
		s.pending = nil
	})
}

// whenAdmitted calls fetch once the group is admitted to the disk, unless the store is closing.
func (p *prefetcher) whenAdmitted(by account.ID, group string, fetch func()) {
	groupAdmission := &p.groupAdmissions[uint8(crc32.ChecksumIEEE([]byte(group)))]
	groupAdmission.Lock()
	release := p.admission.Acquire(by, nil)
	groupAdmission.Unlock()
	defer release()
	if !p.loops.Stopping() {
		fetch()
	}
}

// Place is where a message is stored. Queue may be nil, for a queue that no longer exists.
type Place struct {
	Queue  *Queue
	Offset message.QueueOffset
}

func (p Place) isInLog() bool { return p.Queue != nil && p.Queue.archiveOf(p.Offset) == nil }

// NeedsPrefetch reports whether reading the message would wait for a queue's file or for the log.
func (p Place) NeedsPrefetch() bool {
	if !p.isInLog() {
		return false
	}
	if !p.Queue.areUnitsCached(p.Offset, 1) {
		return true
	}
	return !p.Queue.table.isRecordCached(p.Queue.recordUnitAt(p.Offset))
}

// Prefetch brings scattered messages into the page cache together, and waits for that. It is for
// retries and transaction checks, which know their messages but do not read a queue in order. The
// caller should hold no lock.
//
// It returns how many of the places, from the first on, it has fetched: as many as fit a window,
// and at least one if there is any. The caller then reads these messages without asking
// NeedsPrefetch again, and so meets any error itself.
func (t *Table) Prefetch(by account.ID, group string, places []Place) (fetched int) {
	p := t.prefetcher
	fetched = len(places)
	done := make(chan struct{})
	p.mu.Lock()
	if p.loops.Stopping() {
		p.mu.Unlock()
		return fetched
	}
	// The fetch runs in p.loops and not on this goroutine, so that StopPrefetch waits for it.
	p.loops.Go(func(ctx context.Context) {
		defer close(done)
		p.whenAdmitted(by, group, func() { fetched = t.fetchPlaces(ctx, places) })
	})
	p.mu.Unlock()
	<-done
	return fetched
}

// SweepStreams returns the budget of consumers that have stopped or caught up. Call it once a
// second.
func (t *Table) SweepStreams() {
	p := t.prefetcher
	p.mu.Lock()
	defer p.mu.Unlock()
	p.forget(streamIdleMax)
}

// StopPrefetch waits for the reads that are in flight, and starts no further ones.
func (t *Table) StopPrefetch() {
	p := t.prefetcher
	p.mu.Lock()
	p.loops.Cancel()
	p.mu.Unlock()
	p.loops.Stop()
}
