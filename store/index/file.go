package index

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"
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

// indexWriter writes the newest file through a mapping. It is owned by the indexer goroutine, but
// queries read its slots under Index.mu.
//
// Keys are spread evenly over 20 MB of slots, so even light traffic would dirty all their pages
// within seconds. Each writeback of the kernel would then occupy a volume of 125 MB/s for 160 ms,
// and delay the sends. So the slots change only in memory, and reach the file when it is full or
// the indexer stops. After a crash, Recover derives them from the items.
type indexWriter struct {
	geo     format.IndexGeometry
	path    string
	file    sysio.File
	mapping sysio.Mapping
	data    []byte
	header  format.IndexHeader // published as indexFile.header once per Add
	synced  int32              // items below it are durable
	// writtenBack is the file offset up to which writeBackItems has passed the items to the device.
	writtenBack int64
	// slots is the current content of the file up to its first item, at the same offsets, but
	// without the header. It is not on Go's heap, where the collector would allow as much garbage
	// again.
	slots []byte
	// isStale has an element for each page of slots, which is set while the file's page differs.
	isStale []bool
	// hasSlotsInFile means that slots is a part of data after all, so that each sync must write
	// them; see base.Settings.IndexSlotsInFile.
	hasSlotsInFile bool
	// allocated is the length of the prefix that has disk blocks. Writing past it could raise
	// SIGBUS.
	allocated int64
}

// openWriter maps a file and allocates its slots and its next items.
func (x *Index) openWriter(file sysio.File, header format.IndexHeader) (*indexWriter, error) {
	geo := x.geo
	w := &indexWriter{geo: geo, path: file.Name(), file: file, header: header, synced: header.Count, hasSlotsInFile: x.set.IndexSlotsInFile}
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
	// Turn read-ahead off. It creates large folios (groups of pages), and the change of one item or
	// of the header would write a whole folio back.
	_ = m.AdviseRandom(0, geo.FileBytes())
	w.mapping = m
	w.data = m.Bytes()
	if err := w.loadSlots(); err != nil {
		return nil, errors.Join(err, w.unmap())
	}
	return w, nil
}

// loadSlots reads the slots of a file that has items. A page without a used slot takes no memory.
func (w *indexWriter) loadSlots() (err error) {
	size := int(w.geo.ItemAt(0))
	w.isStale = make([]bool, size/sysio.PageSize+1)
	if w.hasSlotsInFile {
		w.slots = w.data[:size]
		return nil
	}
	w.slots, err = sysio.MapMemory(size)
	page := make([]byte, sysio.PageSize)
	for at := 0; at < len(w.slots) && w.header.Count > 1 && err == nil; at += len(page) {
		page = page[:min(len(page), len(w.slots)-at)]
		if _, err = w.file.ReadAt(page, int64(at)); !base.AllZero(page) {
			copy(w.slots[at:], page)
		}
	}
	return err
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

func (w *indexWriter) unmap() error {
	if w.hasSlotsInFile {
		return w.mapping.Unmap()
	}
	return errors.Join(w.mapping.Unmap(), sysio.UnmapMemory(w.slots))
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
		at := w.geo.SlotAt(hash)
		slot := w.slots[at:][:format.IndexSlotBytes]
		w.isStale[at/sysio.PageSize] = true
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

// writeBackItems passes the full pages of items to the device, once they have sysio.WriteBackBytes.
// It does not wait for the device, because the log is far larger and sets the pace.
func (w *indexWriter) writeBackItems() {
	from := max(w.writtenBack, w.geo.ItemAt(int64(w.synced)))
	to := w.geo.ItemAt(int64(w.header.Count)) &^ (sysio.PageSize - 1)
	if to-from < sysio.WriteBackBytes {
		return
	}
	w.writtenBack = to
	_ = w.mapping.Forget(from, to-from)             // see syncPart
	_ = sysio.StartWriteback(w.file, from, to-from) // the next sync reports any error
}

// sync makes the items and the header durable and, with withSlots, the slots too.
func (w *indexWriter) sync(pacer *base.Pacer, withSlots bool) error {
	from, to := w.geo.ItemAt(int64(w.synced)), w.geo.ItemAt(int64(w.header.Count))
	headBytes := int64(format.IndexHeaderBytes)
	if (withSlots || w.hasSlotsInFile) && slices.Contains(w.isStale, true) {
		headBytes = w.geo.ItemAt(0)
	} else if from == to {
		return nil
	}
	for _, part := range [][2]int64{{from, to}, {0, headBytes}} {
		if err := w.syncPart(pacer, part[0], part[1]); err != nil {
			return err
		}
	}
	w.synced = w.header.Count
	return nil
}

// syncPart makes the file offsets [from, to) durable, with any stale slots among them. If there are
// producers, it dirties and writes the pages in small steps, so that their syncs can pass.
func (w *indexWriter) syncPart(pacer *base.Pacer, from, to int64) (err error) {
	began := time.Now()
	step := int64(asyncStepBytes)
	if pacer.SyncsAreAwaited() {
		step = base.OperationBytes
	}
	for at := from; at < to && err == nil; at += step {
		n := min(to-at, step)
		if to == w.geo.ItemAt(0) {
			err = w.writeSlots(at, at+n)
		}
		// Avoid a TLB shootdown per synced page, as the commit log does.
		_ = w.mapping.Forget(at, n)
		if err == nil && pacer.HasProducers() && time.Since(began) <= pacedSyncMax {
			err = pacer.WriteBack(w.file, at, n)
		}
	}
	if err != nil || from == to {
		return err
	}
	return w.mapping.SyncRange(from, to-from)
}

// writeSlots writes the stale pages among the file offsets [from, to). from is the start of a page.
func (w *indexWriter) writeSlots(from, to int64) error {
	for at := from; at < to; at += sysio.PageSize {
		isStale := w.isStale[at/sysio.PageSize]
		w.isStale[at/sysio.PageSize] = false // after an error, indexing stops
		if !isStale || w.hasSlotsInFile {
			continue
		}
		first := max(at, format.IndexHeaderBytes)
		if _, err := w.file.WriteAt(w.slots[first:min(at+sysio.PageSize, to)], first); err != nil {
			return err
		}
	}
	return nil
}
