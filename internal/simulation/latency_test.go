package simulation

import (
	"context"
	"hash/crc32"
	"math/rand/v2"
	"runtime"
	"runtime/metrics"
	"slices"
	"sort"
	"strings"
	"sync"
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

// One in sitesPerFocus of the places that take a lock share stallsPerFocus stalls.
const sitesPerFocus, stallsPerFocus = 16, 6

// latency gives out the delays of a run, and records when any was in progress. All other time is
// idle: nothing but the broker's own choice makes a request wait then. Promises about time are
// checked in idle time, so they are as exact with slow disks and links as without.
type latency struct {
	kinds []string // of paces

	// At a lock, one goroutine in yieldOneIn is held up. Only the changed runtime uses these, and
	// it runs one goroutine at a time.
	yieldOneIn int
	sites      map[uintptr]uint64 // by the address of a call; see lockSite
	focus      uint64             // see refocus
	stallsLeft int
	locks      int
	lastCount  time.Time // see watchProgress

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
	l := &latency{kinds: setup.list("latency"), yieldOneIn: setup.number("yield"), sites: map[uintptr]uint64{},
		random: rand.New(rand.NewPCG(uint64(setup.number("seed")), 3))}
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
	return slices.MaxFunc(append(others, first), time.Time.Compare)
}

func earliest(first time.Time, others ...time.Time) time.Time {
	return slices.MinFunc(append(others, first), time.Time.Compare)
}

// atLock now and then holds up a goroutine of the broker, as an operating system may. Most races
// need another goroutine to come between two of its critical sections.
func (l *latency) atLock(caller uintptr) {
	l.watchProgress()
	site := l.lockSite(caller)
	switch {
	case site == 0:
	case l.stallsLeft > 0 && (site*l.focus>>32)%sitesPerFocus == 0 && rand.IntN(2) == 0:
		l.stallsLeft--
		time.Sleep(l.next("stall"))
	case l.yieldOneIn > 0 && rand.IntN(l.yieldOneIn) == 0:
		// A request passes through several goroutines, so one turn would not let it overtake.
		for range 1 << rand.IntN(7) {
			runtime.Gosched()
		}
	}
}

// watchProgress ends a run whose goroutines keep each other busy, so that no time can pass.
func (l *latency) watchProgress() {
	const locksPerInstantMax = 1 << 22
	l.locks++
	if l.locks%locksPerInstantMax > 0 {
		return
	}
	if time.Now().Equal(l.lastCount) {
		panic("livelock: millions of locks were taken in one instant")
	}
	l.lastCount = time.Now()
}

// refocus chooses the places in the code at which the next few stalls happen. If they were spread
// over all places, the goroutine that should overtake would be held up as often as its rival.
func (l *latency) refocus() {
	if changedRuntime && slices.Contains(l.kinds, "stall") {
		l.focus = rand.Uint64() | 1
		l.stallsLeft = stallsPerFocus
	}
}

// lockSite returns a hash of the place that takes the lock, or 0 if that is not in the code under
// test. The simulated disk and network must not be held up, because a crash takes their state in
// one instant.
func (l *latency) lockSite(caller uintptr) uint64 {
	if site, known := l.sites[caller]; known {
		return site
	}
	frame, _ := runtime.CallersFrames([]uintptr{caller}).Next()
	path, ours := strings.CutPrefix(frame.Function, "peregrine/")
	isSimulated := strings.HasPrefix(path, "internal/sysio/") || strings.HasPrefix(path, "internal/simulation") ||
		strings.HasPrefix(path, "store/tiered/tiertest")
	l.sites[caller] = 0
	if ours && !isSimulated {
		// Unlike an address, the name keeps a saved script's schedule when other code changes.
		l.sites[caller] = uint64(crc32.ChecksumIEEE([]byte(path))) + 1
	}
	return l.sites[caller]
}

// delayDisk is called before and after each operation of p. A sync takes time on both sides of the
// instant at which it takes effect, so what is written meanwhile may or may not be covered.
func (n *node) delayDisk(p *process, e faultfs.Event) {
	if p.dead.Load() || e.Op&changesDisk == 0 {
		return
	}
	if hang := n.hang.Load(); hang != nil && changedRuntime {
		select {
		case <-(*hang).Done():
		case <-p.died:
		}
	}
	if e.Op&(faultfs.OpContentSync|faultfs.OpSyncDir) != 0 {
		time.Sleep(n.latency.next("disk"))
	}
}

// hangDisk lets all changes of the node's disk wait for a time.
func (n *node) hangDisk(d time.Duration) {
	n.releaseDisk()
	ctx, cancel := context.WithTimeout(context.Background(), d)
	n.endHang = cancel
	if n.process != nil {
		n.process.metFaultyDisk = true
	}
	n.hang.Store(&ctx)
}

func (n *node) releaseDisk() {
	if n.endHang != nil {
		n.endHang()
	}
}

func (n *node) hangs() bool {
	hang := n.hang.Load()
	return hang != nil && (*hang).Err() == nil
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
