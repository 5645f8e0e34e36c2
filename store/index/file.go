package index

import (
	"cmp"
	"encoding/binary"
	"math"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// indexFile is one file of the index. Index.mu guards header and suspect.
type indexFile struct {
	name   string
	path   string
	header format.IndexHeader
	// suspect is set once a query has found corruption.
	suspect bool
}

// indexWriter writes the newest file through a mapping. It is owned by the indexer goroutine.
type indexWriter struct {
	geo     format.IndexGeometry
	file    sysio.File
	mapping sysio.Mapping
	data    []byte
	header  format.IndexHeader // published as indexFile.header once per Add
	synced  int32              // items below it are durable
	// allocated is the length of the prefix that has disk blocks. Writing past it could raise
	// SIGBUS.
	allocated int64
}

// openWriter maps a file and allocates its slots and its next items.
func (x *Index) openWriter(file sysio.File, header format.IndexHeader) (*indexWriter, error) {
	geo := x.geo
	w := &indexWriter{geo: geo, file: file, header: header, synced: header.Count}
	if err := file.Truncate(geo.FileBytes()); err != nil {
		return nil, err
	}
	if err := x.allocate(w, geo.ItemAt(int64(header.Count)+1)); err != nil {
		return nil, err
	}
	m, err := file.Map(geo.FileBytes())
	if err != nil {
		return nil, err
	}
	// Turn read-ahead off for the slots. It creates large folios (groups of pages), and each update
	// of a 4-byte slot would write a whole folio back. The items keep read-ahead, because they are
	// written sequentially.
	_ = m.AdviseRandom(0, geo.ItemAt(0))
	w.mapping = m
	w.data = m.Bytes()
	return w, nil
}

// allocate gives disk blocks to at least the first n bytes of w's file.
func (x *Index) allocate(w *indexWriter, n int64) error {
	to, used := base.AllocationEnd(n, x.geo.FileBytes()), w.allocated
	if used == 0 && w.header.Count > 1 {
		// A reopened file already has the blocks for its existing items, so they do not count
		// against the disk limit again.
		used = x.geo.ItemAt(int64(w.header.Count))
	}
	// Use the same threshold as sends. The index shares the queues' partition.
	limit := x.set.Current().Reject
	if _, err := limit.Check(x.fsys, x.set.QueueDir, to-used); err != nil {
		return err
	}
	err := w.file.Allocate(w.allocated, to-w.allocated)
	if sysio.IsNoSpace(err) {
		return base.DiskFull(x.fsys, w.file.Name(), limit, err)
	}
	if err == nil {
		w.allocated = to
	}
	return err
}

func (w *indexWriter) close() error {
	err := w.mapping.Unmap()
	return cmp.Or(err, w.file.Close())
}

// fits reports whether the file can take n more items.
func (w *indexWriter) fits(n int) bool { return int64(w.header.Count)+int64(n) <= w.geo.Items }

// add appends the items of one record.
//
// hot: 0 allocs
func (w *indexWriter) add(phy message.PhyOffset, stored message.Millis, hashes []int32) {
	h, be := &w.header, binary.BigEndian
	if h.Count <= 1 {
		h.BeginPhy = phy
		h.BeginTime = stored
	}
	seconds := int32(0)
	if d := (stored - h.BeginTime) / 1000; h.BeginTime > 0 && d > 0 {
		seconds = int32(min(d, math.MaxInt32))
	}
	for _, hash := range hashes {
		slot := w.data[w.geo.SlotAt(hash):][:format.IndexSlotBytes]
		prev := int32(be.Uint32(slot))
		if prev <= 0 || prev >= h.Count {
			prev = 0
			h.SlotsUsed++
		}
		it := format.IndexItem{Hash: hash, Phy: phy, Seconds: seconds, Prev: prev}
		it.Encode(w.data[w.geo.ItemAt(int64(h.Count)):][:format.IndexItemBytes])
		be.PutUint32(slot, uint32(h.Count))
		h.Count++
	}
	h.EndPhy = phy
	h.EndTime = stored
}

// writeHeader puts the header into the mapping.
func (w *indexWriter) writeHeader() { w.header.Encode(w.data) }

// sync makes everything added durable.
func (w *indexWriter) sync(pacer *base.Pacer) error {
	if w.synced == w.header.Count {
		return nil
	}
	from := w.geo.ItemAt(int64(w.synced))
	for _, part := range [][2]int64{{from, w.geo.ItemAt(int64(w.header.Count)) - from}, {0, w.geo.ItemAt(0)}} {
		// Avoid a TLB shootdown per synced page, as the commit log does.
		_ = w.mapping.Forget(part[0], part[1])
		if err := w.writeBack(pacer, part[0], part[1]); err != nil {
			return err
		}
		if err := w.mapping.SyncRange(part[0], part[1]); err != nil {
			return err
		}
	}
	w.synced = w.header.Count
	return nil
}

// writeBack writes the dirty pages among n bytes at off in small steps, if there are producers.
// Keys are spread over 20 MB of slots, so even light traffic dirties thousands of pages. Written at
// once, they would occupy a volume of 125 MB/s for 160 ms.
func (w *indexWriter) writeBack(pacer *base.Pacer, off, n int64) (err error) {
	began := time.Now()
	step := int64(asyncStepBytes)
	if pacer.SyncsAreAwaited() {
		step = base.OperationBytes
	}
	for end := off + n; off < end && err == nil; off += step {
		if !pacer.HasProducers() || time.Since(began) > pacedSyncMax {
			break
		}
		err = pacer.WriteBack(w.file, off, min(end-off, step))
	}
	return err
}
