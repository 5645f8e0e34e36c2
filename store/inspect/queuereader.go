package inspect

import (
	"container/list"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sort"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// Unit is an entry of a consume queue.
type Unit = format.Unit

// unitReader is an LRU cache of unit blocks, for a log scan that alternates between queues.
type unitReader struct {
	d          *Directory
	blocks     map[blockKey]*list.Element
	used       *list.List                     // of *unitBlock, most recently used first
	writtenEnd map[*Queue]message.QueueOffset // cached results of lastWritten
}

type blockKey struct {
	q     *Queue
	first message.QueueOffset
}

type unitBlock struct {
	key blockKey
	b   []byte // shorter than the block where the file ends
}

func (d *Directory) newUnitReader() *unitReader {
	return &unitReader{d: d, blocks: map[blockKey]*list.Element{}, used: list.New(), writtenEnd: map[*Queue]message.QueueOffset{}}
}

func (d *Directory) unitsPerFile() message.QueueOffset {
	return message.QueueOffset(max(d.QueueFileBytes/format.UnitBytes, 1))
}

// file returns the index of the file that holds an offset, -1 without one.
func (q *Queue) file(d *Directory, off message.QueueOffset) int {
	at := int64(off) * format.UnitBytes
	i := sort.Search(len(q.Files), func(i int) bool { return q.Files[i].Start > at }) - 1
	if i < 0 || at >= q.Files[i].Start+d.QueueFileBytes {
		return -1
	}
	return i
}

// nextFile returns the first offset at or after off that some file covers, or limit. Gaps between
// files can be huge.
func (q *Queue) nextFile(d *Directory, off, limit message.QueueOffset) message.QueueOffset {
	if q.file(d, off) >= 0 {
		return off
	}
	i := sort.Search(len(q.Files), func(i int) bool { return q.Files[i].Start >= int64(off)*format.UnitBytes })
	if i == len(q.Files) {
		return limit
	}
	return min(message.QueueOffset(q.Files[i].Start/format.UnitBytes), limit)
}

// at returns the unit at off, or a zero Unit if no file covers it.
func (r *unitReader) at(q *Queue, off message.QueueOffset) (Unit, error) {
	if off < 0 {
		return Unit{}, nil
	}
	inFile := off % r.d.unitsPerFile()
	first := off - inFile%blockUnits
	key := blockKey{q, first}
	e := r.blocks[key]
	if e == nil {
		b, err := r.load(q, first)
		if err != nil {
			return Unit{}, err
		}
		if len(r.blocks) >= blocksMax {
			oldest := r.used.Back()
			delete(r.blocks, oldest.Value.(*unitBlock).key)
			r.used.Remove(oldest)
		}
		e = r.used.PushFront(&unitBlock{key, b})
		r.blocks[key] = e
	} else {
		r.used.MoveToFront(e)
	}
	b := e.Value.(*unitBlock).b
	at := int64(off-first) * format.UnitBytes
	if at+format.UnitBytes > int64(len(b)) {
		return Unit{}, nil
	}
	return format.DecodeUnit(b[at:]), nil
}

// invalidate drops the block of an offset: a running broker may have written since it was read.
func (r *unitReader) invalidate(q *Queue, off message.QueueOffset) {
	key := blockKey{q, off - off%r.d.unitsPerFile()%blockUnits}
	if e := r.blocks[key]; e != nil {
		delete(r.blocks, key)
		r.used.Remove(e)
	}
}

// load reads the block that starts at first.
func (r *unitReader) load(q *Queue, first message.QueueOffset) ([]byte, error) {
	i := q.file(r.d, first)
	if i < 0 {
		return nil, nil
	}
	f, err := r.d.openQueueFile(q, i)
	if err != nil {
		return nil, sysio.IgnoreMissing(err)
	}
	defer f.Close()
	at := int64(first)*format.UnitBytes - q.Files[i].Start
	b := make([]byte, min(blockUnits*format.UnitBytes, r.d.QueueFileBytes-at))
	n, err := f.ReadAt(b, at)
	if err != nil && err != io.EOF {
		return nil, fmt.Errorf("read %s at byte %d: %w", q.Files[i].Name, at, err)
	}
	return b[:n], nil
}

// bounds returns the range of offsets that the queue's files cover.
func (q *Queue) bounds(d *Directory) (first, limit message.QueueOffset) {
	if len(q.Files) == 0 {
		return 0, 0
	}
	return message.QueueOffset(q.Files[0].Start / format.UnitBytes), message.QueueOffset(
		(q.Files[len(q.Files)-1].Start + d.QueueFileBytes) / format.UnitBytes)
}

// end finds the first unwritten offset by binary search, assuming no holes.
func (r *unitReader) end(q *Queue) (message.QueueOffset, error) {
	first, _ := q.bounds(r.d)
	perFile := r.d.unitsPerFile()
	for i := len(q.Files) - 1; i >= 0; i-- {
		start := message.QueueOffset(q.Files[i].Start / format.UnitBytes)
		var failed error
		n := sort.Search(int(perFile), func(n int) bool {
			u, err := r.at(q, start+message.QueueOffset(n))
			failed = errors.Join(failed, err)
			return !u.Valid()
		})
		if failed != nil || n > 0 {
			return start + message.QueueOffset(n), failed
		}
	}
	return first, nil
}

// lastWritten returns the offset after the last written unit, ignoring holes.
func (r *unitReader) lastWritten(q *Queue) (message.QueueOffset, error) {
	if end, known := r.writtenEnd[q]; known {
		return end, nil
	}
	first, _ := q.bounds(r.d)
	end := first
	for i := len(q.Files) - 1; i >= 0 && end == first; i-- {
		start := message.QueueOffset(q.Files[i].Start / format.UnitBytes)
		err := r.d.eachUnit(q, start, start+r.d.unitsPerFile(), true, func(off message.QueueOffset, u Unit) error {
			if u.Valid() {
				end = off + 1
			}
			return nil
		})
		if err != nil {
			return 0, err
		}
	}
	r.writtenEnd[q] = end
	return end, nil
}

// nextNonBlank returns the first unit at or after off that points to a record, and its offset or
// end.
func (r *unitReader) nextNonBlank(q *Queue, off, end message.QueueOffset) (Unit, message.QueueOffset, error) {
	for off = q.nextFile(r.d, off, end); off < end; off = q.nextFile(r.d, off+1, end) {
		u, err := r.at(q, off)
		if err != nil || (u.Valid() && !u.IsPreBlank()) {
			return u, off, err
		}
	}
	return Unit{}, end, nil
}

// lowerBound returns the offset of the first unit that points at or past phy.
func (r *unitReader) lowerBound(q *Queue, phy message.PhyOffset, end message.QueueOffset) (message.QueueOffset, error) {
	low, _ := q.bounds(r.d)
	high := end
	for low < high {
		mid := low + (high-low)/2
		u, at, err := r.nextNonBlank(q, mid, end)
		if err != nil {
			return 0, err
		}
		if at >= end || u.Phy >= phy {
			high = mid
		} else {
			low = at + 1
		}
	}
	_, at, err := r.nextNonBlank(q, low, end)
	return at, err
}

// eachUnit visits the units in [from, to), bypassing the cache and skipping missing files. If
// sparse is set, it may skip all but the first unit of empty space, which is most of a small queue.
func (d *Directory) eachUnit(q *Queue, from, to message.QueueOffset, sparse bool, visit func(message.QueueOffset, Unit) error) error {
	const chunk = 4 * blockUnits
	buf := make([]byte, chunk*format.UnitBytes)
	for from = q.nextFile(d, from, to); from < to; from = q.nextFile(d, from, to) {
		i := q.file(d, from)
		file, err := d.openQueueFile(q, i)
		if errors.Is(err, fs.ErrNotExist) {
			from += d.unitsPerFile() - from%d.unitsPerFile()
			continue
		}
		if err != nil {
			return err
		}
		stop := min(to, message.QueueOffset((q.Files[i].Start+d.QueueFileBytes)/format.UnitBytes))
		seeker, canSeek := file.(interface{ NextData(int64) (int64, error) })
		for from < stop && err == nil {
			n := min(chunk, int(stop-from))
			var m int
			m, err = file.ReadAt(buf[:n*format.UnitBytes], int64(from)*format.UnitBytes-q.Files[i].Start)
			if err == io.EOF {
				clear(buf[m : n*format.UnitBytes])
				err = nil
			}
			for k := 0; k < n && err == nil; k++ {
				err = visit(from+message.QueueOffset(k), format.DecodeUnit(buf[k*format.UnitBytes:]))
			}
			from += message.QueueOffset(n)
			if sparse && canSeek && err == nil && !format.DecodeUnit(buf[(n-1)*format.UnitBytes:]).Valid() {
				var data int64
				data, err = seeker.NextData(int64(from)*format.UnitBytes - q.Files[i].Start)
				from = max(from, min(stop, message.QueueOffset((q.Files[i].Start+min(data, d.QueueFileBytes))/format.UnitBytes)))
			}
		}
		file.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// locateUnit sets the queue, offset and file location of f.
func (d *Directory) locateUnit(f *Finding, q *Queue, off message.QueueOffset) *Finding {
	f.setMessage(q.Topic, q.ID, off)
	if i := q.file(d, off); i >= 0 && !q.Batch {
		f.File = q.Files[i].Name
		f.At = int64(off)*format.UnitBytes - q.Files[i].Start
	} else {
		f.File = q.Name
		f.At = 0
	}
	return f
}
