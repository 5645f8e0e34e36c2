package simulation

import (
	"cmp"
	"context"
	"math/rand/v2"
	"runtime"
	"runtime/metrics"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio/faultfs"
	"peregrine/store/tiered/objstore"
)

// pace is the distribution of one kind of delay. Delays are multiples of step, so that unrelated
// events often fall into the same instant, where the scheduler mixes them.
type pace struct {
	step, usual time.Duration
	// One in rarely takes up to long. That stays well below the timeouts of a cluster, since an
	// election needs a fault as its reason.
	rarely int
	long   time.Duration
}

var paces = map[string]pace{
	"disk":  {500 * time.Microsecond, 2 * time.Millisecond, 300, 100 * time.Millisecond},
	"link":  {250 * time.Microsecond, 500 * time.Microsecond, 500, 80 * time.Millisecond},
	"tier":  {time.Millisecond, 20 * time.Millisecond, 100, 500 * time.Millisecond},
	"stall": {250 * time.Microsecond, 2 * time.Millisecond, 2, 40 * time.Millisecond},
}

// latency gives out the delays of a run, and records when any was in progress. All other time is
// idle: nothing but the broker's own choice makes a request wait then. Promises about time are
// checked in idle time, so they are as exact with slow disks and links as without.
type latency struct {
	kinds    []string // of paces
	evicts   bool     // see node.evict
	coldPops atomic.Int64

	stalls

	mu     sync.Mutex // guards the rest
	random *rand.Rand
	spans  []span // in order, and disjoint
}

// span is a time during which delays were in progress.
type span struct {
	from, to time.Time
	before   time.Duration // the sum of the earlier spans
}

func newLatency(setup step) *latency {
	l := &latency{kinds: setup.list("latency"), stalls: newStalls(setup), random: rand.New(rand.NewPCG(uint64(setup.number("seed")), 3))}
	l.evicts = setup.has("evict")
	if !changedRuntime {
		l.kinds = slices.DeleteFunc(l.kinds, func(kind string) bool { return kind == "disk" })
	}
	onLock(l.atLock)
	return l
}

// next returns a delay that begins now, or 0 if the run has none of that kind.
func (l *latency) next(kind string) time.Duration {
	if !slices.Contains(l.kinds, kind) {
		return 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	p := paces[kind]
	most := p.usual
	if l.random.IntN(p.rarely) == 0 {
		most = p.long
	}
	d := time.Duration(l.random.Int64N(int64(most/p.step)+1)) * p.step
	l.record(time.Now(), time.Now().Add(d))
	return d
}

// recordRest counts the next moments as a delay of the disk. Before a read of old records, the
// store may leave the disk to the log's syncs for up to 20 ms (restMax in package base).
func (l *latency) recordRest() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.record(time.Now(), time.Now().Add(20*time.Millisecond))
}

// longest returns the most that next does.
func (l *latency) longest(kind string) time.Duration {
	if !slices.Contains(l.kinds, kind) {
		return 0
	}
	return paces[kind].long
}

func (l *latency) record(from, to time.Time) {
	if len(l.spans) == 0 {
		l.spans = append(l.spans, span{from: from, to: to})
		return
	}
	last := &l.spans[len(l.spans)-1]
	if from.After(last.to) {
		l.spans = append(l.spans, span{from, to, last.before + last.to.Sub(last.from)})
	} else {
		last.to = latest(last.to, to)
	}
}

// idle returns the time between two moments during which no delay was in progress.
func (l *latency) idle(from, to time.Time) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return to.Sub(from) - l.delayedBefore(to) + l.delayedBefore(from)
}

func (l *latency) delayedBefore(moment time.Time) time.Duration {
	i := sort.Search(len(l.spans), func(i int) bool { return l.spans[i].from.After(moment) })
	if i == 0 {
		return 0
	}
	s := l.spans[i-1]
	return s.before + earliest(s.to, moment).Sub(s.from)
}

// remaining returns for how long the delays that are in progress will last.
func (l *latency) remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.spans) == 0 {
		return 0
	}
	return time.Until(l.spans[len(l.spans)-1].to)
}

func latest(first time.Time, others ...time.Time) time.Time {
	for _, other := range others {
		if other.After(first) {
			first = other
		}
	}
	return first
}

func earliest(first time.Time, others ...time.Time) time.Time {
	return slices.MinFunc(append(others, first), time.Time.Compare)
}

const syncsDisk = faultfs.OpContentSync | faultfs.OpSyncDir

// delayDisk is called before and after each operation of p. A sync takes time on both sides of the
// instant at which it takes effect, so what is written meanwhile may or may not be covered.
func (n *node) delayDisk(p *process, e faultfs.Event) {
	if n.latency.evicts && !p.dead.Load() && !e.Done {
		n.evict(p, e)
	}
	if p.dead.Load() || e.Op&changesDisk == 0 {
		return
	}
	if h := n.hang.Load(); h != nil && h.Err() == nil && h.holds(e) {
		h.wait(p)
	}
	if e.Op&syncsDisk != 0 {
		time.Sleep(n.latency.next("disk"))
	}
	n.limitDisk(p, e)
	n.latency.mayStall(e.Path)
	if e.Done && e.Op&faultfs.OpContentSync != 0 {
		n.announceSave(e.Path)
	}
}

// evict simulates a machine that is very short of memory. The page cache is emptied whenever the
// broker looks at the disk's usage, which is at least once a second, and prefetching takes time.
func (n *node) evict(p *process, e faultfs.Event) {
	switch {
	case e.Op == faultfs.OpUsage:
		p.disk.Evict()
	case e.Op == faultfs.OpRead && isCalledBy("commitlog.awaitPages"):
		time.Sleep(n.latency.next("disk"))
	case e.Op == faultfs.OpCacheMiss && isCalledBy("pop.(*search)"):
		n.latency.coldPops.Add(1)
	}
}

// isCalledBy reports whether the name of a function on the stack contains name.
func isCalledBy(name string) bool {
	var stack [24]uintptr
	callers := stack[:runtime.Callers(2, stack[:])]
	// Lock only once, because watchProgress counts each lock.
	functionNames.mu.Lock()
	defer functionNames.mu.Unlock()
	return slices.ContainsFunc(callers, func(pc uintptr) bool { return strings.Contains(functionNames.at(pc), name) })
}

// nameCache saves the lookups of functions, which would take half of a run that reads many files.
type nameCache struct {
	mu    sync.Mutex
	names map[uintptr]string
}

var functionNames = nameCache{names: map[uintptr]string{}}

// at requires c.mu.
func (c *nameCache) at(pc uintptr) string {
	name, isKnown := c.names[pc]
	if !isKnown {
		frame, _ := runtime.CallersFrames([]uintptr{pc}).Next()
		name = frame.Function
		c.names[pc] = name
	}
	return name
}

func (n *node) announceSave(path string) {
	w := n.awaitedSave.Load()
	if w != nil && strings.Contains(path, w.at) && n.awaitedSave.CompareAndSwap(w, nil) {
		close(w.begun)
	}
}

// waitForSave returns when a lone broker has synced a file whose path contains path, or after for.
func (s *simulation) waitForSave(st step) {
	w := &stallWatch{st.text("path"), make(chan struct{})}
	s.node.awaitedSave.Store(w)
	select {
	case <-w.begun:
	case <-time.After(st.duration("for")):
	}
}

// hang is a time during which a part of a machine stands still. By default that is the disk.
type hang struct {
	context.Context // ends with it

	// syncs limits it to the syncs of the files whose paths contain this text. Whatever should wait
	// for them and does not has then all the time to get ahead, before a power cut shows that.
	syncs string
	// each, if set, lets those syncs go on, and take this long before and after their effect.
	each time.Duration
	// goroutine means that the disk works, and the next stall lasts for the whole time instead.
	goroutine bool
}

func (h *hang) holds(e faultfs.Event) bool {
	if !changedRuntime || h.goroutine {
		return false
	}
	return h.syncs == "" || e.Op&syncsDisk != 0 && strings.Contains(e.Path, h.syncs)
}

func (h *hang) wait(p *process) {
	select {
	case <-h.Done():
	case <-time.After(cmp.Or(h.each, time.Hour)):
	case <-p.died:
	}
}

// beginHang takes the arguments for, syncs, each and goroutine. The last needs a lone broker.
func (n *node) beginHang(st step) {
	n.releaseDisk()
	h := &hang{syncs: st.text("syncs"), each: st.duration("each"), goroutine: st.has("goroutine")}
	h.Context, n.endHang = context.WithTimeout(context.Background(), st.duration("for"))
	p := n.process
	if p != nil {
		p.metFaultyDisk = true
	}
	if h.goroutine {
		n.latency.longStall = func() { h.wait(p) }
	}
	n.hang.Store(h)
}

func (n *node) releaseDisk() {
	if n.endHang != nil {
		n.endHang()
	}
}

func (n *node) hangs() bool {
	h := n.hang.Load()
	return h != nil && h.Err() == nil
}

// slowObjects adds latency to an object store. A put takes effect halfway.
type slowObjects struct {
	objstore.Store
	latency *latency
}

func (o slowObjects) wait() { time.Sleep(o.latency.next("tier")) }

func (o slowObjects) Put(ctx context.Context, name string, data []byte) error {
	o.wait()
	defer o.wait()
	return o.Store.Put(ctx, name, data)
}

func (o slowObjects) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	defer o.wait()
	return o.Store.Get(ctx, name, offset, n)
}

func (o slowObjects) Delete(ctx context.Context, name string) error {
	o.wait()
	return o.Store.Delete(ctx, name)
}

// settle returns when the broker has done all that it can do without idle time passing. Clients
// that never pause could prevent that, so it gives up after a while.
func (s *simulation) settle() {
	const settleMax = time.Second
	synctest.Wait()
	for end := time.Now().Add(settleMax); s.node.latency.remaining() > 0 && time.Now().Before(end); synctest.Wait() {
		time.Sleep(s.node.latency.remaining())
	}
	s.tick()
}

// collectGarbage takes the place of the runtime's own collections, which would interrupt a
// goroutine at a point that depends on real time. These run while all goroutines wait.
func (s *simulation) collectGarbage() {
	const bytesPerCollection = 192 << 20
	if !changedRuntime {
		return
	}
	allocated := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(allocated)
	if total := allocated[0].Value.Uint64(); total > s.collectedAt+bytesPerCollection {
		s.collectedAt = total
		synctest.Wait()
		runtime.GC()
	}
}
