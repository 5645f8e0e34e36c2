package dispatch

import (
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
)

// NoRecord is Mark.Newest of a dispatcher that has read no record yet.
const NoRecord message.PhyOffset = -1

// Mark is a log offset together with the last record before it.
type Mark struct {
	Pos       message.PhyOffset // exclusive
	Newest    message.PhyOffset // start of the newest record below Pos, NoRecord if none was read since the start
	StoreTime message.Millis    // of that record
}

// progress tracks submitted and completed batches. The low-water mark is the start of the oldest
// incomplete batch, or the reader's position if there is none. It never decreases, because a new
// batch starts at or after the last submitted position.
type progress struct {
	low atomic.Int64 // lowMark.Pos, for lock-free reads

	mu      sync.Mutex // guards everything below
	read    Mark       // everything before it was submitted
	lowMark Mark
	pending []pendingRing // by shard
	waiters []progressWaiter
	ended   error // set when the dispatcher has exited
}

// pendingRing holds the start marks of a shard's incomplete batches, oldest first.
type pendingRing struct {
	marks [batchesPerShard]Mark
	head  int
	count int
}

type progressWaiter struct {
	target message.PhyOffset
	result chan error // capacity 1; gets exactly one value
}

func newProgress(shards int) *progress { return &progress{pending: make([]pendingRing, shards)} }

// begin sets the initial offset.
func (p *progress) begin(from message.PhyOffset) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.read = Mark{Pos: from, Newest: NoRecord}
	p.lowMark = p.read
	p.low.Store(int64(from))
}

// submit records one batch or nil per shard, covering the log up to read. It must be called before
// the shards receive them.
func (p *progress) submit(batches []*batch, read Mark) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, b := range batches {
		if b != nil {
			ring := &p.pending[i]
			ring.marks[(ring.head+ring.count)%batchesPerShard] = b.before
			ring.count++
		}
	}
	p.read = read
	p.updateLow()
}

// done records that a shard has completed its oldest batch.
func (p *progress) done(shard int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	ring := &p.pending[shard]
	ring.head = (ring.head + 1) % batchesPerShard
	ring.count--
	p.updateLow()
}

// updateLow recomputes the low-water mark and releases waiters. The caller holds mu.
func (p *progress) updateLow() {
	low := p.read
	for i := range p.pending {
		if ring := &p.pending[i]; ring.count > 0 && ring.marks[ring.head].Pos < low.Pos {
			low = ring.marks[ring.head]
		}
	}
	if low.Pos < p.lowMark.Pos {
		panic("BUG: dispatch: the low-water mark decreased")
	}
	p.lowMark = low
	p.low.Store(int64(low.Pos))
	for i := len(p.waiters) - 1; i >= 0; i-- {
		if w := p.waiters[i]; w.target <= low.Pos {
			p.removeWaiter(i)
			w.result <- nil
		}
	}
}

// mark returns the low-water mark with its record.
func (p *progress) mark() Mark {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.lowMark
}

// wait blocks until the low-water mark reaches target. A zero deadline means no limit.
func (p *progress) wait(target message.PhyOffset, deadline time.Time) error {
	p.mu.Lock()
	if p.lowMark.Pos >= target || p.ended != nil {
		defer p.mu.Unlock()
		if p.lowMark.Pos >= target {
			return nil
		}
		return p.ended
	}
	w := progressWaiter{target: target, result: make(chan error, 1)}
	p.waiters = append(p.waiters, w)
	p.mu.Unlock()

	var expired <-chan time.Time
	if !deadline.IsZero() {
		expired = time.After(time.Until(deadline))
	}
	select {
	case err := <-w.result:
		return err
	case <-expired:
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range p.waiters {
		if p.waiters[i].result == w.result {
			p.removeWaiter(i)
			return ErrTimeout
		}
	}
	return <-w.result
}

func (p *progress) removeWaiter(i int) {
	last := len(p.waiters) - 1
	p.waiters[i] = p.waiters[last]
	p.waiters[last] = progressWaiter{}
	p.waiters = p.waiters[:last]
}

// end fails all current and future waiters whose target has not been reached.
func (p *progress) end(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ended == nil {
		p.ended = err
	}
	for _, w := range p.waiters {
		w.result <- p.ended
	}
	clear(p.waiters)
	p.waiters = p.waiters[:0]
}
