package commitlog

import (
	"context"
	"slices"
	"sync"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// PrefetchBytesMax bounds what all consumers together have fetched ahead. It is page cache, and
// small enough that the kernel need not evict a record before its consumer has read it.
const PrefetchBytesMax = 64 << 20

// prefetchBatchBytes is the cost of the reads that are started and awaited together, unless the
// Pacer limits reads. For a small read, putting a thread to sleep and waking it costs more
// than the read itself.
const prefetchBatchBytes = 8 * base.OperationBytes

// Range is the bytes [From, To) of the log.
type Range struct{ From, To message.PhyOffset }

// Bytes returns the length of r.
func (r Range) Bytes() int64 { return int64(r.To - r.From) }

// Contains reports whether all of other lies in r.
func (r Range) Contains(other Range) bool { return r.From <= other.From && other.To <= r.To }

// within returns the part of r that lies in block.
func (r Range) within(block Range) Range { return Range{max(r.From, block.From), min(r.To, block.To)} }

// Ends returns two parts of r, which have at least its first head and its last tail bytes. The
// parts extend to the boundaries of blocks. If all of r is fetched later, no block is then read
// twice.
func (r Range) Ends(head, tail message.PhyOffset) []Range {
	return []Range{{r.From, min(r.To, blockAt(r.From+head).To)}, {max(r.From, blockAt(r.To-tail).From), r.To}}
}

// cost returns the bytes of r, but at least base.OperationBytes. So a limit on the cost of reads
// also bounds the time of the disk.
func (r Range) cost() int64 { return max(r.Bytes(), base.OperationBytes) }

// Pacer returns the Pacer of the log's disk.
func (l *CommitLog) Pacer() *base.Pacer { return l.pacer }

// eachFileOf calls do with the part of r that each file holds. It omits what is not in the log.
func (l *CommitLog) eachFileOf(r Range, do func(file sysio.File, at, n int64)) {
	table := l.files.Load()
	from := max(r.From, l.MinPhy())
	to := min(r.To, l.Wrote())
	for f := table.at(from); f != nil && from < to; f = table.at(from) {
		at := int64(from - f.start)
		n := int64(min(to, f.end()) - from)
		if v := f.view.Load(); v != nil {
			do(v.file, at, n)
		} else if open, err := l.acquire(f); err == nil {
			do(open.File, at, n)
			l.fdCache.Release(open)
		}
		from = f.end()
	}
}

// Prefetch brings records into the page cache, with as many reads at a time as the Pacer allows. It
// stops at the latest after the record with which the cost of its reads reaches costMax, in bytes.
// It returns that cost and the number of records, which is at least 1 if there is any. readers is
// the number of queues that are being caught up.
//
// It returns when all reads have ended, or earlier if ctx ends. It reports no error: the reader of
// a record meets that error again, and knows what it means for its consumer.
func (l *CommitLog) Prefetch(ctx context.Context, records []Range, readers int, costMax int64) (fetched int, cost int64) {
	p := prefetch{log: l, ctx: ctx}
	readsBlocks := sharesBlocks(records, readers)
	for ; fetched < len(records) && p.cost < costMax; fetched++ {
		record := records[fetched]
		if readsBlocks && record.From-records[0].From > PrefetchBytesMax {
			// The blocks are for the other readers too. If this reader ran far ahead of them, the
			// kernel could evict the blocks before those readers arrive.
			break
		}
		for block := blockAt(record.From); block.From < record.To; block = blockAt(block.To) {
			if readsBlocks {
				p.add(block)
			} else {
				p.add(record.within(block))
			}
		}
	}
	p.startBatch()
	for _, done := range p.awaited {
		<-done
	}
	return fetched, p.cost
}

// sharesBlocks reports whether the block around each of the records probably has another record
// that is needed soon. It assumes that all readers need the log as densely as this reader does.
//
// For example, the records of a queue are 1 MiB apart. If only the 8 queues of its topic are
// behind, a needed record comes every 128 KiB, and reading whole blocks would waste bandwidth and
// page cache. If 200 such queues are behind, each block has a dozen needed records.
//
// The gap is the median, because a queue may get its records in bursts with long pauses between.
func sharesBlocks(records []Range, readers int) bool {
	nearGaps := 0
	for i := 1; i < len(records); i++ {
		gap := int64(records[i].From - records[i-1].To)
		if max(gap, -gap) < int64(readers)*blockBytes {
			nearGaps++
		}
	}
	return nearGaps >= len(records)/2
}

// prefetch is the state of one call of Prefetch.
type prefetch struct {
	log     *CommitLog
	ctx     context.Context
	last    Range           // the argument of the latest add
	awaited []chan struct{} // the reads that this call needs, including those of other calls
	cost    int64           // of those reads

	batch     []Range // the reads that this call has yet to start
	batchCost int64
}

// add arranges that r, which lies in one block, is read unless it is in the page cache.
func (p *prefetch) add(r Range) {
	if r == p.last || p.log.IsCached(r) {
		return
	}
	p.last = r
	p.cost += r.cost()

	// Many queues need the same block at about the same time. If each had its own read, the Pacer
	// would count one operation of the disk several times, and leave the disk partly idle.
	done, isShared := p.log.prefetches.LoadOrStore(r, make(chan struct{}))
	p.awaited = append(p.awaited, done.(chan struct{}))
	if isShared {
		return
	}
	p.batch = append(p.batch, r)
	p.batchCost += r.cost()
	if p.batchCost >= prefetchBatchBytes || p.log.pacer.LimitsReads() {
		p.startBatch()
	}
}

// startBatch waits for the Pacer, and returns when the reads are in flight.
func (p *prefetch) startBatch() {
	l, batch := p.log, p.batch
	if len(batch) == 0 {
		return
	}
	p.batch = nil
	p.batchCost = 0
	var bytes int64
	for _, r := range batch {
		bytes += r.Bytes()
	}
	end := l.pacer.BeginRead(p.ctx, len(batch), bytes)
	if end == nil {
		l.finishReads(batch)
		return
	}
	for _, r := range joinAdjacent(batch) {
		l.eachFileOf(r, sysio.StartRead)
	}
	go func() {
		defer l.finishReads(batch)
		defer end()
		// Wait for the last read first. When it has ended, most of the earlier reads have ended
		// too, so the thread usually sleeps only once.
		for _, r := range slices.Backward(batch) {
			if !l.IsCached(r) {
				l.eachFileOf(r, awaitPages)
			}
		}
	}()
}

// joinAdjacent lets the disk read consecutive blocks in one operation. The kernel joins only the
// pages of a single call.
func joinAdjacent(ranges []Range) (joined []Range) {
	for _, r := range ranges {
		if last := len(joined) - 1; last >= 0 && joined[last].To == r.From {
			joined[last].To = r.To
		} else {
			joined = append(joined, r)
		}
	}
	return joined
}

func (l *CommitLog) finishReads(batch []Range) {
	for _, r := range batch {
		done, _ := l.prefetches.LoadAndDelete(r)
		close(done.(chan struct{}))
	}
}

var prefetchBuffers = sync.Pool{New: func() any { return new([blockBytes]byte) }}

// awaitPages returns when the n bytes at an offset of file have been read from the disk.
func awaitPages(file sysio.File, at, n int64) {
	buf := prefetchBuffers.Get().(*[blockBytes]byte)
	defer prefetchBuffers.Put(buf)
	_, _ = file.ReadAt(buf[:n], at)
}
