package generator

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/internal/message"
)

// run is the state shared by the workers. While they are running, they modify only its atomics.
type run struct {
	opts       Options
	base       time.Time // time 0 of the run's clock; all ...Ns are nanoseconds since then
	baseMs     int64     // the same, in milliseconds since 1970
	boundaries []int64   // interval boundaries, one per second, realigned at the end of the warm-up
	warmNs     int64     // end of the warm-up
	targets    []*target
	groups     []*group
	readers    []int64    // by topic: how many groups read it
	preparing  sync.Mutex // lets one group at a time prepare its next pass

	id        uint32 // identifies this run in stamps
	neighbour *run   // see Options.IsNeighbour; usually nil

	// These belong to the caller of measure.
	report        *report.Report
	workers       []*worker // connected, and not started yet
	offsetsBefore int64     // see prepareBrokers
	startNs       int64     // when the load must begin, or 0 for at once

	// Totals that let the workers agree on when the drain is complete.
	sendersBusy     atomic.Int64
	owed            atomic.Int64 // deliveries of acknowledged messages that have not happened yet
	unacked         atomic.Bool  // some sends were not acknowledged
	unackedOverflow atomic.Bool
	readersLeft     atomic.Int64 // with unread backlog: the polls that pull, or the groups that pop
	doneNs          atomic.Int64 // when readersLeft reached 0
	limitNs         atomic.Int64 // when the first connection had sent its share of MessageLimit

	isCanceled atomic.Bool // by the user

	// endBoundary is the index in boundaries at which sending stops. It starts as the last index;
	// interrupt lowers it to one that no worker has reached.
	endBoundary atomic.Int64
}

func (r *run) nowNs() int64              { return int64(time.Since(r.base)) }
func (r *run) epochMs(nowNs int64) int64 { return r.baseMs + nowNs/1e6 }
func (r *run) timeOf(ns int64) time.Time { return r.base.Add(time.Duration(ns)) }
func (r *run) endNs() int64              { return r.boundaries[r.endBoundary.Load()] }

func (r *run) pullConnections() int         { return r.opts.Groups * r.opts.PullConnections }
func (r *run) streams() int                 { return 2 * r.opts.Connections }
func (r *run) isDelayed(stream uint32) bool { return int(stream) >= r.opts.Connections }

func (r *run) groupNames() (names []string) {
	for _, g := range r.groups {
		names = append(names, *g.name.Load())
	}
	return names
}

// owedMax returns how far the producers of a closed loop may be ahead of the consumers. Without
// that limit, the run would end with a backlog whose size depends only on its duration.
func (r *run) owedMax() int64 {
	o := &r.opts
	if o.Consumes != ConsumeArriving || o.Backlog > 0 || o.Delayed > 0 {
		return math.MaxInt64 // some deliveries are meant to be late
	}
	return int64(lagWindows*o.Connections*o.Inflight*o.Batch) * slices.Max(r.readers)
}

// streamOf returns the id of an ordered stream. Each connection has one for immediate and one for
// delayed messages.
func (r *run) streamOf(connection uint32, delayed bool) uint32 {
	if delayed {
		return connection + uint32(r.opts.Connections)
	}
	return connection
}

// fullUntilNs returns when the load has reached MessageLimit, the end of its backlog or the end of
// its duration. Until the first two have happened, it assumes the third. Other runs may call it.
func (r *run) fullUntilNs() int64 {
	return cmp.Or(r.limitNs.Load(), r.doneNs.Load(), r.startNs+int64(r.opts.Warmup+r.opts.Duration))
}

// measures reports whether the latency of a message that was due at intendedNs counts, however late
// the message arrives.
//
// hot: 0 allocs
func (r *run) measures(intendedNs int64) bool {
	return intendedNs >= r.warmNs && (r.neighbour == nil || intendedNs < r.neighbour.fullUntilNs())
}

// drainNs returns how long the workers wait after the last send. A canceled run does not wait for
// its delayed messages.
func (r *run) drainNs() int64 {
	if r.isCanceled.Load() {
		return int64(r.opts.Drain - r.opts.Delay)
	}
	return int64(r.opts.Drain)
}

// finishReader ends the run if nothing is left to read.
func (r *run) finishReader() {
	if r.readersLeft.Add(-1) == 0 {
		r.doneNs.Store(r.nowNs())
		r.interrupt()
	}
}

// plan computes the interval boundaries, starting at startNs.
func (r *run) plan(startNs int64) {
	r.boundaries = []int64{startNs}
	r.warmNs = startNs + int64(r.opts.Warmup)
	for at := startNs + int64(time.Second); at < r.warmNs; at += int64(time.Second) {
		r.boundaries = append(r.boundaries, at) // lets an interrupt end the warm-up
	}
	if r.opts.Warmup > 0 {
		r.boundaries = append(r.boundaries, r.warmNs)
	}
	end := r.warmNs + int64(r.opts.Duration)
	for at := r.warmNs + int64(time.Second); at < end && !r.opts.OmitsSeries; at += int64(time.Second) {
		r.boundaries = append(r.boundaries, at)
	}
	r.boundaries = append(r.boundaries, end)
	r.endBoundary.Store(int64(len(r.boundaries) - 1))
}

// interrupt stops sending at the first boundary that is safely ahead of all workers.
func (r *run) interrupt() {
	soonest := r.nowNs() + int64(200*time.Millisecond)
	for i, at := range r.boundaries {
		if at > soonest && int64(i) < r.endBoundary.Load() {
			r.endBoundary.Store(int64(i))
			return
		}
	}
}

func (o *Options) newInterval() *measure.Interval {
	return measure.NewInterval(o.Rate > 0, o.Consumes == ConsumeArriving, o.Consumes == ConsumeRepeatedly || o.Consumes == ConsumeOnce)
}

// outcome holds the totals of a finished run.
type outcome struct {
	whole    *measure.Interval // all measured counts and latencies, drain included
	warmup   *measure.Interval // counts before the measured part
	measured []report.SeriesPoint
	backlog  measure.Backlog
	phases   measure.PhaseLog

	windowNs       int64  // length of the measurement window
	ackedInWindow  uint64 // the basis of the rate
	ackedBytes     uint64 // body bytes acknowledged in the window
	ackedTotal     uint64 // messages acknowledged at any time
	receivedIn     uint64 // messages received in the window
	receivedBytes  uint64 // body bytes received in the window
	groups         []report.GroupResult
	lastResponseNs int64   // end of the run, including the drain
	lastArrivalNs  int64   // when a consumer last received a message that this run has sent
	cores          float64 // the generator's average CPU use, including the drain
	interrupted    bool

	generatorBusy float64 // the share of the window in which the busiest worker did not wait
	written, read uint64  // bytes on the load's connections in the window
	usage         brokerUsage
	slow, late    []measure.Span // of all workers
}

// load runs the workers and merges their intervals. log, if not nil, receives each interval.
func (r *run) load(ctx context.Context, log *histogramLog, seen *progress) (*outcome, error) {
	workers := r.workers
	r.workers = nil // each closes its own connections from now on
	stopUsage := r.watchUsage()
	stopFollowing := r.followMasters()
	cpuBefore, began := processCPU(), time.Now()
	r.plan(cmp.Or(r.startNs, r.nowNs()))
	unwatch := context.AfterFunc(ctx, func() {
		r.isCanceled.Store(true)
		r.interrupt()
	})
	defer unwatch()
	for _, w := range workers {
		go w.work()
	}

	stopPasses := r.startPasses()
	out, logErr := r.collect(workers, log, seen)
	passErr := stopPasses()
	out.cores = (processCPU() - cpuBefore).Seconds() / time.Since(began).Seconds()
	out.usage = stopUsage()
	stopFollowing()
	r.opts.cleanup.noteSent(out.mayBeStored())
	if r.opts.Pops() && r.opts.Groups > 0 {
		r.opts.cleanup.noteHeld(invisibleTime)
	} else if r.opts.Consumes == ConsumeArriving {
		r.opts.cleanup.noteHeld(longpollHoldMax)
	}
	out.windowNs = r.endNs() - r.warmNs
	for _, w := range workers {
		if w.err != nil {
			return nil, w.err
		}
		out.slow = append(out.slow, w.slow[:]...)
		out.late = append(out.late, w.late[:]...)
		out.lastResponseNs = max(out.lastResponseNs, w.lastResponseNs)
		out.lastArrivalNs = max(out.lastArrivalNs, w.lastArrivalNs)
		out.generatorBusy = max(out.generatorBusy, float64(w.busyNs)/float64(max(out.windowNs, 1)))
	}
	if passErr != nil {
		return nil, fmt.Errorf("preparing the next pass over the backlog: %w", passErr)
	}
	if logErr != nil {
		return nil, fmt.Errorf("histogram log: %w", logErr)
	}
	out.groups = groupResults(r, workers)
	out.interrupted = ctx.Err() != nil && r.doneNs.Load() == 0
	return out, nil
}

// startPasses runs repeatPasses for each group, if the run needs that.
func (r *run) startPasses() (stop func() error) {
	ctx, cancel := context.WithCancel(context.Background())
	var running errgroup.Group
	for _, g := range r.groups {
		if r.opts.Pops() && r.opts.Consumes == ConsumeRepeatedly {
			running.Go(func() error { return r.repeatPasses(ctx, g) })
		}
	}
	return func() error {
		cancel()
		return running.Wait()
	}
}

// collect merges the workers' intervals until all have finished. It goes on after an error of log,
// because a worker would otherwise block on its next interval.
func (r *run) collect(workers []*worker, log *histogramLog, seen *progress) (out *outcome, logErr error) {
	out = &outcome{whole: r.opts.newInterval(), warmup: r.opts.newInterval()}
	if r.opts.Consumes == ConsumeArriving {
		earlier := int64(0)
		for _, g := range r.groups {
			earlier += g.backlogSize()
		}
		out.backlog = measure.NewBacklog(earlier, r.opts.Delay)
	}
	out.phases = measure.NewPhaseLog(r.opts.Shape, r.warmNs, r.opts.newInterval())
	merged := r.opts.newInterval()
	for {
		merged.Reset()
		got := 0
		for _, w := range workers {
			iv, ok := <-w.full
			if !ok {
				continue // the worker has finished
			}
			got++
			merged.Merge(iv)
			iv.Reset()
			w.empty <- iv
		}
		if got == 0 {
			break
		}
		out.add(r, merged)
		if merged.Measured {
			seen.show(r.opts.Duration.Seconds(), out.measured[len(out.measured)-1])
		}
		if log != nil && logErr == nil {
			logErr = log.write(r, merged)
		}
	}
	seen.end()
	return out, logErr
}

// add accumulates an interval merged from all workers.
func (o *outcome) add(r *run, iv *measure.Interval) {
	o.ackedTotal += iv.Acked
	o.backlog.Add(iv)
	o.phases.Add(iv, o.backlog.Size())
	switch {
	case iv.Measured:
		o.ackedInWindow += iv.Acked
		o.ackedBytes += iv.AckedBytes
		o.receivedIn += iv.Received
		o.receivedBytes += iv.ReceivedBytes
		o.written += iv.Written
		o.read += iv.Read
		o.measured = append(o.measured, pointOf(r, iv, o.backlog.Size()))
		o.whole.Add(iv)
	case iv.StartNs < r.warmNs:
		o.warmup.Add(iv)
	default: // the drain counts for latencies but not for the rate
		o.whole.Add(iv)
	}
}

// mayBeStored returns the most messages that the run can have added. A send that failed, such as
// with FLUSH_DISK_TIMEOUT, may have stored its message.
func (o *outcome) mayBeStored() uint64 {
	return o.ackedTotal + o.warmup.Errors.Sum() + o.whole.Errors.Sum()
}

func pointOf(r *run, iv *measure.Interval, backlog int64) report.SeriesPoint {
	h := iv.Primary()
	p := report.SeriesPoint{
		Second: float64(iv.StartNs-r.warmNs) / 1e9, Length: float64(iv.EndNs-iv.StartNs) / 1e9,
		Acked: iv.Acked, Received: iv.Received, Offered: iv.Offered, Skipped: iv.Skipped, Errors: map[string]uint64{},
		Backlog: backlog, NetworkIn: iv.Written, NetworkOut: iv.Read,
		P50Ns: h.ValueAtPercentile(50), P99Ns: h.ValueAtPercentile(99), MaxNs: h.Max(),
	}
	for _, e := range iv.Errors.All() {
		p.Errors[measure.CodeName(e.Code)] += e.Count
	}
	return p
}

// startWorkers creates and connects the workers without running them.
func (r *run) startWorkers() ([]*worker, error) {
	o := &r.opts
	threads := min(o.Threads, o.Connections+r.pullConnections())
	r.sendersBusy.Store(int64(threads))
	var workers []*worker
	fail := func(err error) ([]*worker, error) {
		for _, w := range workers {
			w.disconnectAll()
		}
		return nil, err
	}
	for i := range threads {
		w, err := newWorker(r, i, threads)
		if err != nil {
			return fail(err)
		}
		workers = append(workers, w)
	}
	r.readersLeft.Store(r.countReaders(workers))
	if r.readersLeft.Load() == 0 && o.Connections == 0 {
		return fail(fmt.Errorf("topic %s has no messages; set --backlog", o.Topic))
	}
	for _, w := range workers {
		if err := w.connectAll(); err != nil {
			return fail(err)
		}
	}
	return workers, nil
}

func (r *run) countReaders(workers []*worker) (n int64) {
	if r.opts.Pops() {
		isEmpty := func(g *group) bool { return g.unread.Load() == 0 }
		return int64(len(slices.DeleteFunc(slices.Clone(r.groups), isEmpty)))
	}
	for _, w := range workers {
		for _, c := range w.consumers {
			n += int64(len(c.consumer.polls))
		}
	}
	return n
}

// localHost returns the local address used to reach remote, for message ids. Ids always use the
// IPv4 form, so an IPv6 address is reduced to its low bytes.
func localHost(remote netip.AddrPort) message.Host {
	ap := remote
	if probe, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(remote)); err == nil { // only a route lookup
		ap = probe.LocalAddr().(*net.UDPAddr).AddrPort()
		_ = probe.Close()
	}
	addr := ap.Addr().Unmap()
	if addr.Is6() {
		b := addr.As16()
		addr = netip.AddrFrom4([4]byte(b[12:]))
	}
	return message.HostOf(netip.AddrPortFrom(addr, ap.Port()))
}
