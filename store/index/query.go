package index

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"io/fs"
	"math"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Kind selects the property that a query matches.
type Kind uint8

// Kinds of keys.
const (
	AnyKey Kind = iota // UNIQ_KEY, or one of KEYS
	Unique             // UNIQ_KEY
	Tag                // TAGS, which 5.5.0 indexes too
)

// Query selects the newest records of a topic that have a key.
type Query struct {
	Topic, Key string
	Kind       Kind
	Begin, End message.Millis // inclusive range of store times
	Max        int            // records
	BytesMax   int            // of all records together
	// Before, unless it is 0, asks for a page: the newest records before this log offset, without a
	// gap. The offset of the oldest record is then the Before of the next page.
	Before message.PhyOffset
	// SearchesMoved is for store.Store.Query. That search is too slow to be made for each message.
	SearchesMoved bool
}

// Result is the outcome of a Query.
type Result struct {
	Body     []byte // the records back to back, oldest first, each once
	Records  int
	LastTime message.Millis    // store time of the newest record in the index
	LastPhy  message.PhyOffset // its position
	// Reasons why records may be missing. Truncated: a limit ended the search. Recovering: Recover
	// has not finished. Corrupt: a corrupt item ended a chain.
	Truncated, Recovering, Corrupt bool
}

// queryCounters describe the queries since the start.
type queryCounters struct {
	mu    sync.Mutex // makes queries a single writer of times; leaf
	times stagetime.Stage
	items atomic.Uint64
}

func (c *queryCounters) add(r *queryRun, began time.Time) {
	c.items.Add(r.walked)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.times.Took(time.Since(began), 1)
}

// Query looks up a key. The files hold only hashes, so each candidate record is read and compared.
// It may wait for the disk. The result is nil if reading is disabled.
func (x *Index) Query(q Query) (*Result, error) { return x.QueryExcept(q, nil) }

// QueryExcept is Query without the records for which hidden, unless it is nil, returns true. Those
// do not count towards q.Max.
func (x *Index) QueryExcept(q Query, hidden func(*message.View) bool) (*Result, error) {
	if !x.reads {
		return nil, nil
	}
	x.mu.RLock()
	files := make([]indexFile, len(x.files))
	if x.ready {
		for i, f := range x.files {
			files[i] = *f
		}
	} else {
		files = nil
	}
	ready := x.ready
	x.mu.RUnlock()

	last := min(x.log.Confirmed(), cmp.Or(q.Before, math.MaxInt64))
	run := &queryRun{x: x, q: q, hidden: hidden, hash: q.Hash(), last: last, result: &Result{Recovering: !ready}}
	defer x.queries.add(run, time.Now())
	if n := len(files); n > 0 && (files[n-1].header.Count > 1 || n > 1) {
		run.result.LastTime = files[n-1].header.EndTime
		run.result.LastPhy = files[n-1].header.EndPhy
	}
	for i := len(files) - 1; i >= 0 && !run.done; i-- {
		f := &files[i]
		h := &f.header
		run.sorted = h.BeginTime <= h.EndTime && len(x.log.ClockSteps().Within(h.BeginPhy, h.EndPhy)) == 0
		isOutOfRange := run.sorted && (h.BeginTime > q.End || h.EndTime < q.Begin)
		if h.Count <= 1 || isOutOfRange || h.BeginPhy >= last {
			continue
		}
		broken, err := run.file(f)
		if err != nil {
			return nil, err
		}
		if broken {
			run.result.Corrupt = true
			x.markSuspect(f)
		}
	}
	run.finish()
	return run.result, nil
}

// Hash returns the value of KeyHasher.Hashes that the matching records have.
func (q *Query) Hash() int32 {
	h := message.JavaHashOn(message.JavaHash([]byte(q.Topic)), indexSeparator[:])
	if q.Kind == Tag {
		h = message.JavaHashOn(h, indexTagMark[:])
	}
	return format.IndexHash(message.JavaHashOn(h, []byte(q.Key)))
}

// Matches reports whether q selects a record.
func (q *Query) Matches(v *message.View) bool {
	if string(v.Topic) != q.Topic || v.StoreTimestamp < q.Begin || v.StoreTimestamp > q.End {
		return false
	}
	if q.Kind == Tag {
		tags, _ := message.GetProperty(v.Properties, message.PropertyTags)
		return string(tags) == q.Key
	}
	if uniq, _ := message.GetProperty(v.Properties, message.PropertyUniqKey); string(uniq) == q.Key {
		return true
	}
	if q.Kind == Unique {
		return false
	}
	keys, _ := message.GetProperty(v.Properties, message.PropertyKeys)
	for len(keys) > 0 {
		var key []byte
		if key, keys, _ = bytes.Cut(keys, []byte{message.KeySeparator}); string(key) == q.Key {
			return true
		}
	}
	return false
}

// queryRun is the state of one query.
type queryRun struct {
	x      *Index
	q      Query
	hidden func(*message.View) bool // may be nil
	hash   int32
	last   message.PhyOffset // upper bound for candidates, which removes duplicates
	result *Result
	done   bool // no older file can add anything
	sorted bool // the clock was not set back within the current file

	items, reads int    // charged against the limits
	walked       uint64 // items read
	found        []byte // records, newest first
	ends         []int  // of each in found
	window       itemWindow
	view         message.View
}

// file follows the key's chain in one file, newest first, and reports whether it met a corrupt
// item.
func (r *queryRun) file(f *indexFile) (broken bool, err error) {
	file, err := r.x.fsys.OpenFile(f.path, os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil // deleted meanwhile, with its records
	}
	if err != nil {
		return false, err
	}
	defer file.Close()
	var slot [format.IndexSlotBytes]byte
	at := r.x.geo.SlotAt(r.hash)
	r.x.mu.RLock()
	isInMemory := r.x.w != nil && r.x.w.path == f.path
	if isInMemory {
		copy(slot[:], r.x.w.slots[at:])
	}
	r.x.mu.RUnlock()
	if !isInMemory {
		_, err = file.ReadAt(slot[:], at)
	}
	if err != nil {
		return false, err
	}
	r.window = itemWindow{geo: r.x.geo, file: file, count: int64(f.header.Count), buf: r.window.buf}
	return r.chain(f, int64(int32(binary.BigEndian.Uint32(slot[:]))))
}

// chain visits item n of f and those that it leads to, and reports whether one was corrupt.
func (r *queryRun) chain(f *indexFile, n int64) (broken bool, err error) {
	for n != 0 && !r.done {
		if n >= r.window.count {
			// The item may have been added since the header was copied.
			r.window.count = r.x.countOf(f.name)
			if n >= r.window.count {
				// The link points past the last item, which is corruption. The exception is a count
				// of 0, which means that the file was deleted meanwhile.
				return r.window.count > 0, nil
			}
		}
		if n < 0 {
			return true, nil
		}
		r.items++
		if r.items > itemsPerQueryMax {
			r.result.Truncated = true
			r.done = true
			break
		}
		r.walked++
		it, err := r.window.item(n)
		if err != nil {
			return false, err
		}
		if !r.inChain(f, n, it) {
			return true, nil
		}
		if it.Phy < r.x.log.MinPhy() {
			// This item's record has expired. The chain goes back in time, so all further items
			// have expired too.
			r.done = true
			break
		}
		if it.Hash == r.hash && it.Phy < r.last {
			if tooOld, err := r.examine(f, n, it); tooOld || err != nil {
				return false, err
			}
		}
		n = int64(it.Prev)
	}
	return false, nil
}

// inChain reports whether it can be item n of the key's chain in f. A link must lead backwards, or
// a corrupt one could make a cycle.
func (r *queryRun) inChain(f *indexFile, n int64, it format.IndexItem) bool {
	sameSlot := it.Hash >= 0 && r.x.geo.SlotAt(it.Hash) == r.x.geo.SlotAt(r.hash)
	return it != (format.IndexItem{}) && sameSlot && it.Phy >= f.header.BeginPhy && int64(it.Prev) < n
}

// examine reads the record of item n, which has the key's hash, if its time may be in the range of
// the query. tooOld means that the rest of the chain is before that range.
func (r *queryRun) examine(f *indexFile, n int64, it format.IndexItem) (tooOld bool, err error) {
	// An item has its time in whole seconds.
	earliest := f.header.BeginTime + 1000*message.Millis(it.Seconds)
	latest := earliest + 999
	if !r.sorted && it.Seconds == 0 {
		// The clock was set back within this file. An item cannot express a time before the file's
		// BeginTime and has 0 seconds instead, so its record may be of any earlier time.
		earliest = 0
	}
	switch {
	case earliest > r.q.End && n != 1:
		// Skip an item that is too new. Item 1 is never judged by its own time, here or below,
		// because that time may be relative to the end of the previous file.
		return false, nil
	case latest < r.q.Begin && n != 1:
		return r.sorted, nil
	case (latest > r.q.End || earliest < r.q.Begin) && !r.inTime(it.Phy):
		r.items += itemsPerTimeRead
		r.last = it.Phy
		return false, nil
	}
	return false, r.candidate(it.Phy)
}

// inTime checks the exact store time of a record whose second straddles the query range. That is
// much cheaper than reading the record.
func (r *queryRun) inTime(phy message.PhyOffset) bool {
	stored, ok := r.x.storeTimeAt(phy)
	return ok && stored >= r.q.Begin && stored <= r.q.End
}

// countOf returns the current item count of a file, or 0 if it is gone.
func (x *Index) countOf(name string) int64 {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, f := range x.files {
		if f.name == name {
			return int64(f.header.Count)
		}
	}
	return 0
}

// candidate reads a record and keeps it if it matches.
func (r *queryRun) candidate(phy message.PhyOffset) error {
	r.last = phy
	r.reads++
	if r.reads > readsPerQueryMax {
		r.result.Truncated = true
		r.done = true
		return nil
	}
	b, err := r.x.log.ReadRecord(r.found, phy, &r.view)
	switch {
	case errors.Is(err, base.ErrNoRecord), errors.Is(err, base.ErrOutOfRange):
		// Skip a record that has expired or is corrupt. Corruption is reported by the readers of
		// its queue.
		return nil
	case err != nil:
		return err
	case !r.q.Matches(&r.view), r.hidden != nil && r.hidden(&r.view):
		r.found = b[:len(r.found)]
		return nil
	case len(b) > r.q.BytesMax:
		r.result.Truncated = true
		r.done = true
		return nil
	}
	r.found = b
	r.ends = append(r.ends, len(b))
	r.done = len(r.ends) >= r.q.Max
	return nil
}

// finish reverses the records so that the oldest comes first.
func (r *queryRun) finish() {
	r.result.Records = len(r.ends)
	r.result.Body = make([]byte, 0, len(r.found))
	for i := len(r.ends) - 1; i >= 0; i-- {
		from := 0
		if i > 0 {
			from = r.ends[i-1]
		}
		r.result.Body = append(r.result.Body, r.found[from:r.ends[i]]...)
	}
}

// itemWindow buffers items for a backward walk. It grows while the chain is dense, so a million
// items of a hot key take a few thousand reads.
type itemWindow struct {
	geo      format.IndexGeometry
	file     sysio.File
	count    int64 // items below it are complete
	from, to int64 // items in buf
	size     int64 // items of the next read
	buf      []byte
}

func (w *itemWindow) item(n int64) (format.IndexItem, error) {
	if n < w.from || n >= w.to {
		switch {
		case w.size == 0, n >= w.to, n < w.from-w.size:
			w.size = windowItemsMin
		default:
			w.size = min(2*w.size, windowItemsMax)
		}
		from := max(1, n+1-w.size)
		length := int((n + 1 - from) * format.IndexItemBytes)
		if cap(w.buf) < length {
			w.buf = make([]byte, length)
		}
		w.buf = w.buf[:length]
		w.from = 0
		w.to = 0
		if _, err := w.file.ReadAt(w.buf, w.geo.ItemAt(from)); err != nil {
			return format.IndexItem{}, err
		}
		w.from = from
		w.to = n + 1
	}
	return format.DecodeIndexItem(w.buf[(n-w.from)*format.IndexItemBytes:]), nil
}
