package consumequeue

import (
	"cmp"
	"context"
	"iter"
	"math/bits"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// window is a part of a queue whose records are fetched together; see prefetch.go.
type window struct {
	from, end message.QueueOffset
	records   int   // that match the consumer's filter
	bytes     int64 // see readPlan.bytes
	isLast    bool  // it has reached the end of the queue, or a unit that cannot be read
}

func (w window) has(offset message.QueueOffset) bool { return w.from <= offset && offset < w.end }

// fetchWindow brings the records from limits.from on into the page cache, up to limits.records and
// limits.bytes. The result includes the first offset even if that cannot be read, so that the
// consumer goes on to meet the error.
func (q *Queue) fetchWindow(ctx context.Context, tags TagFilter, limits window) window {
	w := window{from: limits.from, end: limits.from + 1, isLast: true}
	var records []commitlog.Range
	var offsets []message.QueueOffset
	for offset, u := range q.pacedUnits(ctx, w.from) {
		w.end = offset + 1
		if isWanted(u, tags) {
			records = append(records, rangeOf(u))
			offsets = append(offsets, offset)
		}
		isFull := len(records) >= min(max(limits.records, 1), windowRecordsMax)
		if isFull || w.end-w.from >= windowUnitsMax {
			w.isLast = false
			break
		}
	}

	plan := newReadPlan(q.table.log)
	w.records = len(records)
	if first := slices.IndexFunc(records, plan.isMissing); first >= 0 {
		missing := q.markNeighbours(ctx, tags, plan, records[first:])
		w.records = first + plan.fetch(ctx, missing, limits.bytes)
		w.bytes = plan.bytes
	}
	if w.records < len(records) {
		w.end = offsets[w.records-1] + 1
		w.isLast = false
	}
	return w
}

// fetchPlaces is the work of Table.Prefetch.
func (t *Table) fetchPlaces(ctx context.Context, places []Place) (fetched int) {
	records := make([]commitlog.Range, min(len(places), windowRecordsMax))
	for i := range records {
		p := places[i]
		if !p.isInLog() || p.Queue.readUnitsPaced(ctx, make([]format.Unit, 1), p.Offset) == 0 {
			continue
		}
		if u := p.Queue.recordUnitAt(p.Offset); isWanted(u, nil) {
			records[i] = rangeOf(u)
		}
	}
	return newReadPlan(t.log).fetch(ctx, records, windowBytesMax)
}

// recordUnitAt returns the unit of the record that holds a message, also for a message in a batch
// record. The unit is invalid if it cannot be read.
func (q *Queue) recordUnitAt(offset message.QueueOffset) format.Unit {
	u, _ := q.LogUnitAt(offset)
	if u.IsInner() {
		u, _ = q.LogUnitAt(offset + u.After())
	}
	return u
}

func isWanted(u format.Unit, tags TagFilter) bool {
	return u.Valid() && !u.Hidden() && (tags == nil || tags.Match(u.Tags))
}

// rangeOf returns where the record of u is. A corrupt unit can have any size and any offset.
func rangeOf(u format.Unit) commitlog.Range {
	from := min(u.Phy, 1<<62)
	return commitlog.Range{From: from, To: from + message.PhyOffset(min(u.Size, prefetchedRecordBytesMax))}
}

func (t *Table) isRecordCached(u format.Unit) bool {
	return !isWanted(u, nil) || t.log.IsCached(rangeOf(u))
}

// areUnitsCached reports whether a read of up to n units would not wait for the queue's file.
func (q *Queue) areUnitsCached(from message.QueueOffset, n int) bool {
	var first [1]format.Unit
	if _, inRing := q.Units(first[:], from); inRing || q.IsView() || from < q.Min() {
		return true
	}
	_, written := q.readPending(first[:], from, q.Max())
	key, at, n := q.locate(n, from, written)
	open, err := q.openExisting(key)
	if err != nil {
		return true // the read fails at once
	}
	defer q.table.fdCache.Release(open)
	return sysio.IsCached(open.File, at, int64(n)*format.UnitBytes)
}

// readUnitsPaced reads units, and first waits for the Pacer if they are on the disk. It returns 0
// at the end of the queue and after any error.
func (q *Queue) readUnitsPaced(ctx context.Context, dst []format.Unit, from message.QueueOffset) int {
	if !q.areUnitsCached(from, len(dst)) {
		end := q.table.log.Pacer().BeginRead(ctx, int64(len(dst))*format.UnitBytes)
		if end == nil {
			return 0
		}
		defer end()
	}
	n, _ := q.readBatch(dst, from, Blocking)
	return n
}

// pacedUnits iterates over the units from an offset on, until readUnitsPaced returns 0. Each read
// ends at a multiple of prefetchedUnits, so that successive windows share one read of the disk.
func (q *Queue) pacedUnits(ctx context.Context, from message.QueueOffset) iter.Seq2[message.QueueOffset, format.Unit] {
	return func(yield func(message.QueueOffset, format.Unit) bool) {
		buf := q.table.prefetchBuffers.get()
		defer q.table.prefetchBuffers.put(buf)
		for n := 1; n > 0; from += message.QueueOffset(n) {
			n = q.readUnitsPaced(ctx, buf[:prefetchedUnits-from%prefetchedUnits], from)
			for i, u := range buf[:n] {
				if !yield(from+message.QueueOffset(i), u) {
					return
				}
			}
		}
	}
}

// markNeighbours tells plan where the other records of the topic lie, and returns the prefix of
// records for which it has done so. A group that is behind in one queue is usually as far behind
// in the other queues of the topic, whose records lie in the same stretch of the log.
//
// For example, a topic with 8 queues has a tenth of the log, in records of 1 KiB. The records of
// one queue are 80 KiB apart, and each would take an operation. The records of the topic are only
// 10 KiB apart, so most can share an operation.
func (q *Queue) markNeighbours(ctx context.Context, tags TagFilter, plan *readPlan, records []commitlog.Range) []commitlog.Range {
	queues := q.table.OfTopic(q.topic)
	slices.SortFunc(queues, func(a, b *Queue) int { return cmp.Compare(a.id, b.id) })
	queues = queues[:min(len(queues), neighbourQueuesMax)]

	from := blockOf(records[0].From)
	isFar := func(r commitlog.Range) bool { return r.From < from || r.From >= from+neighbourBytesMax }
	near := records
	if i := slices.IndexFunc(records, isFar); i >= 0 {
		near = records[:i]
	}
	to := blockOf(near[len(near)-1].From) + blockBytes
	isSparse := int64(to-from) > int64(len(near)*len(queues))*sparseTopicGapBytes
	if len(near) < 2 || len(queues) < 2 || isSparse {
		return records
	}

	for _, neighbour := range queues {
		for _, u := range neighbour.pacedUnits(ctx, neighbour.offsetBefore(ctx, from)) {
			if !u.Valid() || u.Phy >= to {
				break
			}
			if isWanted(u, tags) && rangeOf(u).To > from {
				plan.mark(rangeOf(u))
			}
		}
	}
	return near
}

// offsetBefore returns an offset shortly before the first unit that points at or past phy. Unlike
// Search, it looks at the same units while the queue grows, so a repeated search finds them in the
// page cache.
func (q *Queue) offsetBefore(ctx context.Context, phy message.PhyOffset) message.QueueOffset {
	var found message.QueueOffset
	probe := make([]format.Unit, 1)
	for step := message.QueueOffset(1) << bits.Len64(uint64(q.Max())); step >= prefetchedUnits; step /= 2 {
		at := found + step
		if at <= q.Min() || (q.readUnitsPaced(ctx, probe, at) == 1 && probe[0].Phy < phy) {
			found = at
		}
	}
	return max(found, q.Min())
}

// The log is divided into blocks, and no read spans two. So the queues of a topic arrive at the
// same reads, wherever their windows begin.
const (
	blockBytes = commitlog.PrefetchBytesMax
	blockPages = blockBytes / sysio.PageSize
)

func blockOf(phy message.PhyOffset) message.PhyOffset { return phy - phy%blockBytes }

// pagesIn returns the first and the last page that r has in a block.
func pagesIn(block message.PhyOffset, r commitlog.Range) (first, last int) {
	return int(max(r.From-block, 0) / sysio.PageSize), int((min(r.To-block, blockBytes) - 1) / sysio.PageSize)
}

// readPlan turns records into reads of the log. It joins records whose gap costs less to read than
// another operation does.
type readPlan struct {
	log *commitlog.CommitLog
	// marked has a bit for each page of a block that holds a record which will be needed.
	marked map[message.PhyOffset]uint64
	reads  []commitlog.Range
	// bytes is the size of reads. A small read counts as base.OperationBytes, so that a limit on
	// bytes also bounds the time of the disk.
	bytes int64
}

func newReadPlan(log *commitlog.CommitLog) *readPlan {
	return &readPlan{log: log, marked: map[message.PhyOffset]uint64{}}
}

func (p *readPlan) isMissing(r commitlog.Range) bool { return !p.log.IsCached(r) }

func (p *readPlan) mark(r commitlog.Range) {
	for block := blockOf(r.From); block < r.To; block += blockBytes {
		first, last := pagesIn(block, r)
		p.marked[block] |= 1<<(last+1) - 1<<first
	}
}

// fetch reads as many of the records as reach bytesMax, and returns their number.
func (p *readPlan) fetch(ctx context.Context, records []commitlog.Range, bytesMax int64) (fetched int) {
	for i, total := 0, int64(0); i < len(records) && total < bytesMax; i++ {
		p.mark(records[i])
		total += records[i].Bytes()
	}
	for ; fetched < len(records) && p.bytes < bytesMax; fetched++ {
		if p.isMissing(records[fetched]) {
			p.add(records[fetched])
		}
	}
	p.log.Prefetch(ctx, p.reads)
	return fetched
}

// add adds the reads for a record. Each read also covers the marked pages that it can reach across
// small gaps. Other marked pages are left to the windows of their own queues.
func (p *readPlan) add(r commitlog.Range) {
	for block := blockOf(r.From); block < r.To; block += blockBytes {
		first, last := pagesIn(block, r)
		read := commitlog.Range{
			From: block + message.PhyOffset(p.extend(block, first, -1))*sysio.PageSize,
			To:   block + message.PhyOffset(p.extend(block, last, 1)+1)*sysio.PageSize,
		}
		if !slices.Contains(p.reads, read) {
			p.reads = append(p.reads, read)
			p.bytes += max(read.Bytes(), base.OperationBytes)
		}
	}
}

// extend returns the farthest marked page that can be joined to a page, in the direction 1 or -1.
func (p *readPlan) extend(block message.PhyOffset, page, direction int) int {
	marked := p.marked[block]
	gap := 0
	for next := page + direction; next >= 0 && next < blockPages && gap <= joinedGapPages; next += direction {
		gap++
		if marked&(1<<next) != 0 {
			page = next
			gap = 0
		}
	}
	return page
}
