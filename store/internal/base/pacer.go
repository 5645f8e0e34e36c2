package base

import (
	"context"
	"slices"
	"sync"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/sysio"
)

const (
	// OperationBytes is the transfer that costs a volume about as much as one more operation does.
	// Cloud volumes allow between 16 and 42 KB for each operation of their budget.
	OperationBytes = 32 << 10

	// readDepthMax is the depth while no producer waits for syncs. At a latency of 1 ms it allows
	// 32,000 small reads or 1 GB each second.
	readDepthMax = 32
	// A read that takes longer than slowRead has queued, at the volume or for a core. More bytes in
	// flight would then gain little, and delay the producers; see HasProducers. So while there are
	// producers, only slowReadBytesMax are admitted, which is 4 ms of a volume with 125 MB/s.
	slowRead         = 1500 * time.Microsecond
	slowReadBytesMax = 512 << 10
	// Beside reads, a sync should take targetFactor times its usual time, plus targetMargin.
	// Without the margin, the noise of a fast disk would count. A send waits for the rest of one
	// sync and then for its own, so its latency grows faster than this factor: by half at 1.25,
	// and to twice its value at 1.6. A lower factor would slow a catch-up for nothing, because its
	// use of the cores also slows syncs before any queue forms at the volume.
	targetFactor = 1.25
	targetMargin = 100 * time.Microsecond
	// depthGain is the part of the depth that is lost after a sync of twice that time.
	depthGain = 0.1
	// Below lightDepth, reads hardly delay a sync.
	lightDepth = 1.5
	// restMax keeps one read that has stalled from being followed by a long rest.
	restMax = 20 * time.Millisecond
	// syncsAwaitedFor is how long after a sync of the log another sync is expected.
	syncsAwaitedFor = 2 * time.Second
	// depthAppliesFor is how long after a sync the depth limits reads. The depth changes only with
	// syncs, so on a nearly idle broker it would need minutes to grow, while the disk stood unused.
	depthAppliesFor = 100 * time.Millisecond
)

// Pacer keeps background work from filling the disk's queue while producers may have to wait for
// it. A cloud volume serves its requests in order, so at 3,000 operations a second a sync that
// arrives behind 100 reads waits for 33 ms.
//
// The depth is how much may be read at a time, in operations; a large read counts once for each
// OperationBytes. No setting could give the right depth, which depends on the disk and on the other
// traffic. So the depth shrinks after each sync that reads have slowed, and grows after the other
// syncs. The depth is never below 1, so that a consumer of old messages never starves.
//
// A Pacer is safe for concurrent use.
type Pacer struct {
	firstInLine chan struct{} // capacity 1; held by the read that is admitted next
	changed     loop.Signal   // a read has ended, or the depth has changed
	writing     sync.Mutex    // held during WriteBack

	mu        sync.Mutex // guards the rest; leaf
	reads     []*pacedRead
	inFlight  float64 // the operations of reads
	depth     float64
	usualSync time.Duration // the mean time of a sync that reads have not delayed
	meanSync  time.Duration // that of all recent syncs
	lastSync  time.Time
	lastAsync time.Time // when a sync last ended for which no producer has waited
	lastRead  time.Time // when a read last ended
	restUntil time.Time // see endRead

	bytesInFlight int64 // of reads
	readsAreSlow  bool  // the last read took longer than slowRead
}

type pacedRead struct {
	began      time.Time
	operations float64
	bytes      int64
}

// NewPacer returns a Pacer for an idle disk.
func NewPacer() *Pacer {
	return &Pacer{firstInLine: make(chan struct{}, 1), changed: loop.NewSignal(), depth: 1}
}

// NoteSync reports that a sync of the log, for which producers have waited, has just ended.
//
// hot: 0 allocs
func (p *Pacer) NoteSync(began time.Time) {
	now := time.Now()
	took := now.Sub(began)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastSync = now
	p.meanSync = towards(p.meanSync, took, 128)

	// Learn the usual time of a sync when no reads are running, or too few to matter. The second
	// case is needed during a long catch-up: if a change in the live traffic makes syncs slower,
	// the depth falls below lightDepth, and the usual time is then measured again.
	isIdle := len(p.reads) == 0 && began.Sub(p.lastRead) > restMax
	if isIdle || p.depth < lightDepth {
		p.usualSync = towards(p.usualSync, took, 32)
		p.meanSync = p.usualSync
	}
	p.usualSync = min(p.usualSync, p.meanSync)

	// Change the depth in proportion to how far this sync was from the target, so that the mean
	// time of a sync settles at the target. With steps of equal size, the median would settle there
	// instead, and nearly half of the syncs could take far longer.
	target := targetFactor*float64(p.usualSync) + float64(targetMargin)
	headroom := max(1-float64(took)/target, -2)
	readsAreWaiting := len(p.firstInLine) > 0
	if (headroom < 0 && !isIdle) || (headroom > 0 && readsAreWaiting) {
		p.depth = min(max(p.depth*(1+depthGain*headroom), 1), readDepthMax)
		p.changed.Notify()
	}
}

// NoteAsyncSync reports that a sync of the log, for which no producer has waited, has just ended.
//
// hot: 0 allocs
func (p *Pacer) NoteAsyncSync() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastAsync = time.Now()
}

// ForgetProducers is for a shutdown, after the last sync of the log. The last checkpoint would
// otherwise be written slowly, for the sake of producers that have gone.
func (p *Pacer) ForgetProducers() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastSync = time.Time{}
	p.lastAsync = time.Time{}
}

// HasProducers reports whether the log has recently grown and been synced, in either flush mode.
//
// A long queue at the disk delays producers even with ASYNC_FLUSH. The first write to a page of the
// log updates the file's modification time. On ext4 that update waits while the journal is writing
// the inode, and the journal's writes wait behind all that is in the disk's queue.
func (p *Pacer) HasProducers() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.hasProducers()
}

func (p *Pacer) hasProducers() bool {
	return min(time.Since(p.lastSync), time.Since(p.lastAsync)) < syncsAwaitedFor
}

// towards adds a sample to a moving average of about n samples. It caps the sample, so that a
// single stall of the disk does not become the norm.
func towards(average, sample time.Duration, n int) time.Duration {
	if average == 0 {
		return sample
	}
	return average + (min(sample, 4*average)-average)/time.Duration(n)
}

// SyncsAreAwaited reports whether producers have recently waited for a sync of the log.
func (p *Pacer) SyncsAreAwaited() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.lastSync) < syncsAwaitedFor
}

// LimitsReads reports whether the depth applies now, so that each read should be small. The rare
// syncs of a broker without producers, as for consumer offsets, make that true only briefly.
func (p *Pacer) LimitsReads() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.depthApplies()
}

func (p *Pacer) depthApplies() bool { return time.Since(p.lastSync) < depthAppliesFor }

// BeginRead waits until the disk has room for some ranges with this many bytes in all, and returns
// the function to call when they have been read. Callers are admitted in order. It returns nil if
// ctx has ended.
func (p *Pacer) BeginRead(ctx context.Context, ranges int, bytes int64) (end func()) {
	p.firstInLine <- struct{}{}
	defer func() { <-p.firstInLine }()
	read := &pacedRead{operations: float64(max(bytes/OperationBytes, int64(ranges))), bytes: bytes}
	for ctx.Err() == nil {
		isAdmitted, rest := p.admit(read)
		if isAdmitted {
			return func() { p.endRead(read) }
		}
		if rest > 0 {
			time.Sleep(rest)
			continue
		}
		loop.Wait(ctx, p.changed)
	}
	return nil
}

func (p *Pacer) admit(read *pacedRead) (isAdmitted bool, rest time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	depth := float64(readDepthMax)
	if p.depthApplies() {
		depth = p.depth
	}
	isTooDeep := p.inFlight+read.operations > depth
	isTooLarge := p.readsAreSlow && p.hasProducers() && p.bytesInFlight+read.bytes > slowReadBytesMax
	rest = time.Until(p.restUntil)
	if rest > 0 || (len(p.reads) > 0 && (isTooDeep || isTooLarge)) {
		return false, rest
	}
	read.began = time.Now()
	p.reads = append(p.reads, read)
	p.inFlight += read.operations
	p.bytesInFlight += read.bytes
	return true, 0
}

func (p *Pacer) endRead(read *pacedRead) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	p.lastRead = now
	p.readsAreSlow = now.Sub(read.began) > slowRead
	// Large reads can use up a volume's bandwidth even one at a time. So a read that exceeds the
	// depth is followed by a rest: at a depth of 2, a read of 4 operations gets half of the time.
	if excess := read.operations/p.depth - 1; excess > 0 && p.depthApplies() {
		rest := time.Duration(excess * float64(now.Sub(read.began)))
		p.restUntil = now.Add(min(rest, restMax))
	}
	p.reads = slices.DeleteFunc(p.reads, func(other *pacedRead) bool { return other == read })
	p.inFlight -= read.operations
	p.bytesInFlight -= read.bytes
	p.changed.Notify()
}

// LongestRead returns for how long the oldest read in flight has lasted, or 0 without any.
func (p *Pacer) LongestRead() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.reads) == 0 {
		return 0
	}
	return time.Since(p.reads[0].began)
}

// WriteBack is sysio.WriteBack for one caller at a time. Call it for small ranges before a sync
// that would otherwise queue many pages at once. It does not wait for reads, so that a read which
// hangs cannot stop the checkpoint.
func (p *Pacer) WriteBack(file sysio.File, off, n int64) error {
	p.writing.Lock()
	defer p.writing.Unlock()
	return sysio.WriteBack(file, off, n)
}
