package moved

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

const (
	// entriesPerRead bounds one read of the index.
	entriesPerRead = 256
	// recentEntriesMax is enough for the reads of dozens of consumers at a time.
	recentEntriesMax = 4096
)

// reader reads one open file.
type reader struct {
	s    *Store
	f    *File
	file sysio.File
}

func (s *Store) read(f *File, use func(reader) error) error {
	return s.withFile(f, func(file sysio.File) error { return use(reader{s, f, file}) })
}

// entries appends those of the entries with the numbers [from, to) that are intact.
func (r reader) entries(dst []Entry, from, to int64) ([]Entry, error) {
	b := make([]byte, max(min(to, r.f.entries)-from, 0)*entryBytes)
	if err := readFull(r.file, b, r.f.recordBytes+from*entryBytes); err != nil {
		return dst, err
	}
	for ; len(b) > 0; b, from = b[entryBytes:], from+1 {
		e, ok := decodeEntry(b)
		if ok && (e.Unit.IsInner() || int64(e.position)+int64(e.Unit.Size) <= r.f.recordBytes) {
			dst = append(dst, e)
		} else {
			r.reportCorrupt("entry", from)
		}
	}
	return dst, nil
}

func (r reader) reportCorrupt(attrs ...any) {
	r.s.o.ReportLoss(true, r.s.o.Logger.Warn, "skipping a corrupt moved message",
		slices.Concat([]any{"file", r.f.Path}, attrs, []any{"hint", "see docs/runbooks/corrupt-records.md"})...)
}

// deriveRuns computes the runs of a file from its entries. An entry has only the key of its queue,
// so the name comes from a record.
func (r reader) deriveRuns() ([]Run, error) {
	entries, err := r.entries(nil, 0, r.f.entries)
	names := map[uint64]*Name{}
	var record []byte
	var v message.View
	for i := 0; err == nil && i < len(entries); i++ {
		if names[entries[i].key] != nil {
			continue
		}
		if record, err = r.record(record[:0], &entries[i], &v); errors.Is(err, base.ErrNoRecord) {
			err = nil
		} else if err == nil {
			own := &Name{Topic: string(v.Topic), ID: v.QueueID}
			names[own.key()] = own
			for name := range v.LightOffsets() {
				light := &Name{Topic: string(name), IsLight: true}
				names[light.key()] = light
			}
		}
	}
	for i := range entries {
		entries[i].Queue = names[entries[i].key]
	}
	return runsOf(slices.DeleteFunc(entries, func(e Entry) bool { return e.Queue == nil })), err
}

// search returns the lowest i below n from which on isReached holds for all intact entries.
// numberOf returns the number of the entry at i.
func (r reader) search(n int64, numberOf func(i int64) (int64, error), isReached func(*Entry) bool) (int64, error) {
	low, high := int64(0), n
	var found []Entry
	for low < high {
		middle := low + (high-low)/2
		at := middle
		for found = found[:0]; at < high && len(found) == 0; at++ {
			number, err := numberOf(at)
			if err == nil {
				found, err = r.entries(found, number, number+1)
			}
			if err != nil {
				return 0, err
			}
		}
		if len(found) == 0 || isReached(&found[0]) {
			high = middle
		} else {
			low = at
		}
	}
	return low, nil
}

func sameNumber(i int64) (int64, error) { return i, nil }

func (r reader) numberInLogOrder(i int64) (int64, error) {
	var b [numberBytes]byte
	err := readFull(r.file, b[:], r.f.orderAt()+i*numberBytes)
	return int64(be.Uint32(b[:])), err
}

// ofQueue returns up to n entries of a queue, from an offset on.
func (r reader) ofQueue(key uint64, from message.QueueOffset, n int) (found []Entry, _ error) {
	at, err := r.search(r.f.entries, sameNumber, func(e *Entry) bool { return e.key > key || (e.key == key && e.Offset >= from) })
	for ; err == nil && len(found) == 0 && at < r.f.entries; at += int64(n) {
		found, err = r.entries(nil, at, at+int64(n))
	}
	return slices.DeleteFunc(found, func(e Entry) bool { return e.key != key }), err
}

// record appends the record of e to dst.
func (r reader) record(dst []byte, e *Entry, v *message.View) ([]byte, error) {
	if e.Unit.IsInner() {
		return dst, base.ErrNoRecord
	}
	b := slices.Grow(dst, int(e.Unit.Size))[:len(dst)+int(e.Unit.Size)]
	record := b[len(dst):]
	if err := readFull(r.file, record, int64(e.position)); err != nil {
		return dst, err
	}
	if checksum(record) != e.sum || message.ParseView(record, v) != nil {
		r.reportCorrupt("position", int64(e.Unit.Phy))
		return dst, fmt.Errorf("%w: the moved record is corrupt", base.ErrNoRecord)
	}
	return b, nil
}

// Find returns up to n entries of a queue with consecutive offsets, beginning with the first entry
// at or after from. It returns none if the queue has no such entry. Their Queue is nil.
func (s *Store) Find(queue Name, from message.QueueOffset, n int) ([]Entry, error) {
	s.filesMu.RLock()
	defer s.filesMu.RUnlock()
	return s.find(queue, from, min(n, entriesPerRead))
}

func (s *Store) find(queue Name, from message.QueueOffset, n int) (found []Entry, err error) {
	x := s.ExtentOf(queue)
	if from >= x.End {
		return nil, nil
	}
	// Later files have later offsets, so search for the first file with a result. A file without
	// any entry of the queue tells nothing, and the search then goes on to the next file.
	var foundIn *File
	for low, high := max(s.fileAt(x.FirstPhy), 0), s.fileAt(x.LastPhy)+1; low < high; {
		middle := low + (high-low)/2
		at, isBefore := middle, false
		var entries []Entry
		for ; at < high && len(entries) == 0 && !isBefore; at++ {
			if entries, isBefore, err = s.findIn(at, x, max(from, x.First), n); err != nil {
				return nil, err
			}
		}
		switch {
		case isBefore:
			low = at
		case len(entries) > 0 && entries[0].Offset == from:
			found, foundIn = entries, s.files[at-1]
			low = high
		case len(entries) > 0:
			found, foundIn = entries, s.files[at-1]
			high = middle
		default:
			high = middle
		}
	}
	for i := range found {
		if found[i].Offset != found[0].Offset+message.QueueOffset(i) {
			found = found[:i]
			break
		}
	}
	s.recent.add(foundIn, found)
	return found, nil
}

// findIn searches one file. isBefore says that the file serves the queue, but only before from.
func (s *Store) findIn(index int, x Extent, from message.QueueOffset, n int) (found []Entry, isBefore bool, err error) {
	isNotServed := func(e Entry) bool { return e.Unit.Phy < x.FirstPhy || e.Unit.Phy >= s.endOf(index) }
	err = s.read(s.files[index], func(r reader) error {
		found, err = r.ofQueue(x.key, from, n)
		if found = slices.DeleteFunc(found, isNotServed); len(found) > 0 || err != nil {
			return err
		}
		first, err := r.ofQueue(x.key, 0, 1)
		isBefore = len(slices.DeleteFunc(first, isNotServed)) > 0
		return err
	})
	return found, isBefore, err
}

// ReadRecord appends the record at an offset of a queue to dst, and decodes it into v. For any
// offset of a batch record, that is the whole record. The errors are ErrOutOfRange if there is no
// such record, ErrNoRecord if it is corrupt, or an I/O error.
func (s *Store) ReadRecord(dst []byte, queue Name, offset message.QueueOffset, v *message.View) (b []byte, err error) {
	s.filesMu.RLock()
	defer s.filesMu.RUnlock()
	f, e, err := s.entryAt(queue, offset)
	if err == nil && e.Unit.IsInner() {
		f, e, err = s.entryAt(queue, offset+e.Unit.After())
	}
	if err != nil {
		return dst, err
	}
	b = dst
	err = s.read(f, func(r reader) error {
		b, err = r.record(dst, &e, v)
		return err
	})
	return b, err
}

// entryAt requires filesMu.
func (s *Store) entryAt(queue Name, offset message.QueueOffset) (*File, Entry, error) {
	x := s.ExtentOf(queue)
	f, e := s.recent.get(x.key, offset)
	if i := s.fileAt(e.Unit.Phy); f != nil && i >= 0 && s.files[i] == f && e.Unit.Phy >= x.FirstPhy {
		return f, e, nil
	}
	found, err := s.find(queue, offset, 1)
	if err != nil {
		return nil, Entry{}, err
	}
	if len(found) == 0 || found[0].Offset != offset {
		return nil, Entry{}, base.ErrOutOfRange
	}
	return s.files[max(s.fileAt(found[0].Unit.Phy), 0)], found[0], nil
}

// Message is ReadRecord for a log offset. The record may belong to a deleted queue.
func (s *Store) Message(phy message.PhyOffset, v *message.View) (record []byte, err error) {
	s.filesMu.RLock()
	defer s.filesMu.RUnlock()
	i := s.fileAt(phy)
	if i < 0 {
		return nil, base.ErrOutOfRange
	}
	err = s.read(s.files[i], func(r reader) error {
		at, err := r.search(r.f.records, r.numberInLogOrder, func(e *Entry) bool { return e.Unit.Phy >= phy })
		var found []Entry
		if err == nil && at < r.f.records {
			if at, err = r.numberInLogOrder(at); err == nil {
				found, err = r.entries(nil, at, at+1)
			}
		}
		if err != nil {
			return err
		}
		if len(found) == 0 || found[0].Unit.Phy != phy {
			return base.ErrOutOfRange
		}
		record, err = r.record(nil, &found[0], v)
		return err
	})
	return record, err
}

// Entries returns the entries that a file serves, sorted by queue and offset. It leaves out those
// of deleted queues. It is for the goroutine that changes the files.
func (s *Store) Entries(f *File) (entries []Entry, _ error) {
	runs, err := s.Runs(f)
	if err != nil {
		return nil, err
	}
	names := map[uint64]*Name{}
	for i, r := range runs {
		if x := s.ExtentOf(r.Name); x.End > 0 && r.LastPhy >= x.FirstPhy {
			names[x.key] = &runs[i].Name
		}
	}
	err = s.read(f, func(r reader) (err error) {
		entries, err = r.entries(nil, 0, f.entries)
		return err
	})
	for i := range entries {
		entries[i].Queue = names[entries[i].key]
	}
	end := s.endOf(s.fileAt(f.Start))
	return slices.DeleteFunc(entries, func(e Entry) bool { return e.Queue == nil || e.Unit.Phy >= end }), err
}

// recentEntries has the results of the latest searches. A consumer first asks for some units and
// then for each of their records, which would otherwise need a search each.
type recentEntries struct {
	mu    sync.Mutex // leaf
	slots []recentEntry
}

type recentEntry struct {
	file *File
	Entry
}

func (c *recentEntries) slot(key uint64, offset message.QueueOffset) *recentEntry {
	if c.slots == nil {
		c.slots = make([]recentEntry, recentEntriesMax)
	}
	return &c.slots[(key+uint64(offset))%recentEntriesMax]
}

func (c *recentEntries) add(f *File, entries []Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range entries {
		*c.slot(e.key, e.Offset) = recentEntry{f, e}
	}
}

// get returns a nil file if it does not have the entry.
func (c *recentEntries) get(key uint64, offset message.QueueOffset) (*File, Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if slot := c.slot(key, offset); slot.key == key && slot.Offset == offset {
		return slot.file, slot.Entry
	}
	return nil, Entry{}
}
