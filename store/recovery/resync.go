package recovery

import (
	"cmp"
	"container/heap"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/index"
	"peregrine/store/internal/base"
)

// Where records go on behind a damaged place of the log is not searched for: bodies can hold bytes that look like records.
// Somebody has to name the place, and the record there has to be the one that was meant. Those who may:
//
//   - the units of a queue, which are in the order of the log (nextByUnit)
//   - loose names: units behind a hole in a queue's files, and index items. Nothing says that these are in order, or of this log.
//   - the start of a file of the log

// unorderedRef is a unit behind a hole (q is not nil) or an index item.
type unorderedRef struct {
	phy    message.PhyOffset
	q      *consumequeue.Queue
	offset message.QueueOffset // of the unit
	size   int32               // that the unit says
	hash   int32               // of the item's key
}

// unorderedRefs holds, in the order of the log, all of them that name something in (from, to): a directory may have more than fit
// in memory.
type unorderedRefs struct {
	from, to message.PhyOffset
	list     []unorderedRef
}

// nextByUnorderedRef returns the first place behind pos and before limit where a loose name finds its record, -1 if there is none.
func (r *recovery) nextByUnorderedRef(pos, limit message.PhyOffset) (message.PhyOffset, error) {
	w := &r.unordered
	for pos < limit {
		if pos < w.from || pos >= w.to {
			if err := r.collectUnordered(pos, r.limit); err != nil {
				return -1, err
			}
		}
		i, _ := slices.BinarySearchFunc(w.list, pos+1, func(n unorderedRef, phy message.PhyOffset) int { return cmp.Compare(n.phy, phy) })
		for ; i < len(w.list) && w.list[i].phy < limit; i++ {
			if refMatches, err := r.refMatches(&w.list[i]); refMatches || err != nil {
				return w.list[i].phy, err
			}
		}
		if w.to >= limit {
			break
		}
		pos = w.to - 1
	}
	return -1, nil
}

// refMatches tells whether the record that a loose name means is there: whole, at its own position, in that place of its queue or with
// that key.
func (r *recovery) refMatches(n *unorderedRef) (bool, error) {
	v, err := r.probe.Read(n.phy)
	view := &r.probe.View
	if err != nil || v != format.RecordValid || !view.CheckCRC() {
		return false, err
	}
	if n.q != nil {
		return view.QueueOffset == n.offset && view.QueueID == n.q.ID() && view.Size == n.size && string(view.Topic) == n.q.Topic(), nil
	}
	hashes := r.keys.Hashes(&index.Record{Phy: n.phy, Topic: view.Topic, Properties: view.Properties})
	return slices.Contains(hashes, n.hash), nil
}

// collectUnordered collects what is named behind from and before to, the nearest unorderedRefsMax of it at least.
func (r *recovery) collectUnordered(from, to message.PhyOffset) error {
	w := &r.unordered
	w.from, w.to, w.list = from, to, w.list[:0]
	add := func(n unorderedRef) {
		if n.phy <= w.from || n.phy >= w.to {
			return
		}
		if w.list = append(w.list, n); len(w.list) >= 2*unorderedRefsMax {
			w.shorten()
		}
	}
	err := r.eachTail(func(q *consumequeue.Queue, offset message.QueueOffset, u format.Unit) {
		if !u.IsPreBlank() {
			add(unorderedRef{phy: u.Phy, q: q, offset: offset, size: u.Size})
		}
	})
	if err == nil {
		err = r.eachIndexItem(from, to, func(it format.IndexItem) { add(unorderedRef{phy: it.Phy, hash: it.Hash}) })
	}
	if err != nil {
		w.to = from // nothing is known
		return err
	}
	w.sort()
	return nil
}

func (w *unorderedRefs) sort() {
	slices.SortFunc(w.list, func(a, b unorderedRef) int { return cmp.Compare(a.phy, b.phy) })
}

// shorten keeps the nearest names. Those of one place stay together.
func (w *unorderedRefs) shorten() {
	w.sort()
	if w.to = w.list[unorderedRefsMax].phy; w.to <= w.list[0].phy {
		w.to = w.list[0].phy + 1
	}
	keep, _ := slices.BinarySearchFunc(w.list, w.to, func(n unorderedRef, phy message.PhyOffset) int { return cmp.Compare(n.phy, phy) })
	w.list = w.list[:min(keep, unorderedRefsMax)]
}

// eachIndexItem calls visit for the items of all index files that may name something behind from and before to. What a header says is
// believed where the file was durable as a whole; of the others all items are looked at.
func (r *recovery) eachIndexItem(from, to message.PhyOffset, visit func(format.IndexItem)) error {
	set := &r.set
	for i, f := range r.lay.Index {
		path := filepath.Join(set.IndexDir, f.Name)
		header, err := datadir.ReadIndexHeader(r.fsys, path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		durable := i < len(r.lay.Index)-1 && (!r.lay.Crashed || header.EndTime <= r.dir.Checkpoint.IndexTime())
		if durable && header.BeginPhy <= header.EndPhy && (header.EndPhy <= from || header.BeginPhy >= to) {
			continue
		}
		err = base.EachWritten(r.fsys, path, set.Index.ItemAt(1), set.Index.FileBytes(), format.IndexItemBytes, func(_ int64, b []byte) {
			if it := format.DecodeIndexItem(b); it != (format.IndexItem{}) {
				visit(it)
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// nextNonZero returns the first byte of the log in [pos, limit) that is not zero, -1 if there is none.
func (r *recovery) nextNonZero(pos, limit message.PhyOffset) (message.PhyOffset, error) {
	for pos < limit {
		f := r.segments.At(pos)
		if f == nil {
			break
		}
		at, err := base.FirstNonZero(r.fsys, f.Path, int64(pos-f.Start), int64(min(limit, f.End)-f.Start))
		if at >= 0 || err != nil {
			return f.Start + message.PhyOffset(at), err
		}
		pos = f.End
	}
	return -1, nil
}

// resync returns where records go on behind a place that cannot be stepped over by its own length: the nearest place that a queue
// entry, an index item or the start of a file names and that holds a good record; -1 if there is none before limit.
func (r *recovery) resync(pos, limit message.PhyOffset) (message.PhyOffset, error) {
	if again, err := r.nextByStateFile(pos, limit); again >= 0 || err != nil {
		return again, err
	}
	// The end of the log is the usual case: nothing but zeros.
	written, err := r.nextNonZero(pos, limit)
	if written < 0 || err != nil {
		return -1, err
	}
	pos = max(pos, written-4) // a record's length begins with zeros
	next, err := r.nextByUnit(pos, limit)
	if err != nil {
		return -1, err
	}
	if next >= 0 {
		limit = next
	}
	if unordered, err := r.nextByUnorderedRef(pos, limit); unordered >= 0 || err != nil {
		next, limit = unordered, unordered
		if err != nil {
			return -1, err
		}
	}
	for f := r.segments.At(pos); f != nil && f.End < limit; f = r.segments.At(f.End) {
		v, err := r.probe.Read(f.End)
		if err != nil {
			return -1, err
		}
		if v == format.RecordValid {
			return f.End, nil
		}
	}
	return next, nil
}

// nextByStateFile returns where an earlier start found that records go on behind the damage at pos, below limit; -1 if it knew of none.
// What named the place then may have been cut since, and be lost with the power.
func (r *recovery) nextByStateFile(pos, limit message.PhyOffset) (message.PhyOffset, error) {
	known := r.knownCorrupt
	i, found := slices.BinarySearchFunc(known, pos, func(d format.CorruptRange, pos message.PhyOffset) int { return cmp.Compare(d.Phy, pos) })
	if !found || pos+message.PhyOffset(known[i].Bytes) >= limit {
		return -1, nil
	}
	next := pos + message.PhyOffset(known[i].Bytes)
	if v, err := r.probe.Read(next); v != format.RecordValid || err != nil {
		return -1, err
	}
	return next, nil
}

// unitRef is the next unit of a queue behind a damaged place.
type unitRef struct {
	q      *consumequeue.Queue
	offset message.QueueOffset
	unit   format.Unit
}

type unitHeap []unitRef

func (h unitHeap) Len() int { return len(h) }

func (h unitHeap) Less(i, k int) bool { return h[i].unit.Phy < h[k].unit.Phy }

func (h unitHeap) Swap(i, k int) { h[i], h[k] = h[k], h[i] }

func (h *unitHeap) Push(x any) { *h = append(*h, x.(unitRef)) }

func (h *unitHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// nextByUnit returns the first good record behind pos and before limit that a queue entry names, -1 if there is none. It must
// say itself that it is what the entry means: bodies can hold bytes that look like records, so nothing is searched for.
func (r *recovery) nextByUnit(pos, limit message.PhyOffset) (message.PhyOffset, error) {
	var h unitHeap
	var failed error
	r.queues.Each(func(q *consumequeue.Queue) bool {
		var offset message.QueueOffset
		if offset, failed = q.Search(q.Min(), q.Max(), pos+1); failed != nil {
			return false
		}
		failed = r.pushNextUnit(&h, q, offset, limit)
		return failed == nil
	})
	for failed == nil && len(h) > 0 {
		n := heap.Pop(&h).(unitRef)
		v, err := r.probe.Read(n.unit.Phy)
		if err != nil {
			return 0, err
		}
		view := &r.probe.View
		if v == format.RecordValid && view.QueueOffset == n.offset && view.QueueID == n.q.ID() && view.Size == n.unit.Size && string(view.Topic) == n.q.Topic() {
			return n.unit.Phy, nil
		}
		failed = r.pushNextUnit(&h, n.q, n.offset+1, limit)
	}
	return -1, failed
}

// pushNextUnit adds the queue's first real unit at or behind offset, if it names something before limit.
func (r *recovery) pushNextUnit(h *unitHeap, q *consumequeue.Queue, offset message.QueueOffset, limit message.PhyOffset) error {
	for ; offset < q.Max(); offset++ {
		u, err := r.windows.at(q, offset)
		if err != nil {
			return err
		}
		if u.IsPreBlank() {
			continue
		}
		if u.Valid() && u.Phy < limit {
			heap.Push(h, unitRef{q, offset, u})
		}
		return nil
	}
	return nil
}
