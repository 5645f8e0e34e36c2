package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"peregrine/internal/sysio"
)

// The rows on a volume are set up as follows:
//
//   - A loop device with ext4 lies on top of the image that interop/volume serves. peregrine fills
//     the image once, with 203 interleaved topics of 8 queues. Each broker gets its own volume on
//     that image, and its writes go to a temporary overlay file. So every start finds the same
//     store, and an idle broker takes nothing from the budget of the other broker.
//   - Each broker starts in its own memory cgroup, a child of the command's. With cgroup v2, the
//     other processes of the command's cgroup must move to a further child, and move back at the
//     end.
//   - In production, neither the volume nor the clients take CPU time from the broker. So each
//     broker, the control and their small applications run with the nice value -15, the volume with
//     -5, and the client of a catch-up with 0. With SYNC_FLUSH the volume has -19, because each
//     send waits for it.
//   - Apache warms up on a volume without limits. With ASYNC_FLUSH it runs inside its proxy.
//   - What a broker has in memory after running for a while is read beforehand: the hash slots of
//     the index, and the ends of the active queues.

const (
	// warmRate is the small application's rate in a warm-up. At its usual rate, Apache's JIT
	// compiler would need minutes.
	warmRate = 3000
	// syncWarmup lets peregrine's log grow by 16 MiB, and reach the blocks that it has prewritten.
	// Until then each sync also commits the journal, which would make the row "alone" too slow.
	syncWarmup = 6 * time.Second
	// watchInterval is the time between two readings of RssAnon and of a load's progress.
	watchInterval = 10 * time.Millisecond
)

// volumeLoad describes a row on a volume. The small application runs in each of them.
type volumeLoad struct {
	limits   limits
	isSteady bool // see steadyTraffic
	expires  bool // log files expire during the steady traffic
}

// background is the load beside the small application, for one run.
type background interface {
	start(ctx context.Context)
	// progress returns the messages so far, and whether the load has none left.
	progress(ctx context.Context) (messages int64, isComplete bool, err error)
	// finish ends the load, and adds its findings to m.
	finish(ctx context.Context, m *sample) error
}

type noBackground struct{}

func (noBackground) start(context.Context)                         {}
func (noBackground) progress(context.Context) (int64, bool, error) { return 0, false, nil }
func (noBackground) finish(context.Context, *sample) error         { return nil }

func (c *comparison) newBackground(ctx context.Context, s *side, load volumeLoad, duration time.Duration) (background, error) {
	switch {
	case load.expires:
		return newSteadyTraffic(ctx, s, duration, c.expiringFiles())
	case load.isSteady:
		return newSteadyTraffic(ctx, s, duration, 0)
	}
	return noBackground{}, nil
}

// expiringFiles divides the full files of the log among the rounds.
func (o *options) expiringFiles() int { return int(o.logGB*1e9/logFileBytes) / o.longRounds }

// prepareOnVolume starts the broker unless it runs with the row's setup, and warms it up.
func (c *comparison) prepareOnVolume(ctx context.Context, s *side, r *row) error {
	if r.setup == volumeTakeover { // each run starts the broker
		return nil
	}
	if s.Broker == nil {
		if err := s.start(ctx, &c.options, r.setup); err != nil {
			return err
		}
		s.started = time.Now()
	}
	if r.isSteady {
		if err := s.cacheQueueEnds(); err != nil {
			return err
		}
	}
	if err := c.warmOnVolume(ctx, s, r); err != nil {
		return err
	}
	if r.expires {
		return sleepUntil(ctx, s.started.Add(retentionDelay))
	}
	return nil
}

// warmOnVolume runs the row's load without limits, if any part of the load is new to the process.
func (c *comparison) warmOnVolume(ctx context.Context, s *side, r *row) error {
	kind := fmt.Sprint("steady: ", r.isSteady)
	if s.warmed[kind] {
		return nil
	}
	s.warmed[kind] = true
	duration := peregrineWarmup
	if r.setup == volumeSync {
		duration = syncWarmup
	}
	if s.isApache() {
		duration = max(duration, c.warm)
		fmt.Fprintf(os.Stderr, "%-13s %-9s warms up for %v\n", r.name, s.name, duration)
	}
	if r.isSteady {
		duration = max(duration, allQueuesTime)
	}
	load := r.volumeLoad
	load.limits = unlimited
	load.expires = false
	_, err := c.runOnVolume(ctx, s, load, warmRate, duration)
	return err
}

// runOnVolume runs the small application at a rate, and the background load beside it.
func (c *comparison) runOnVolume(ctx context.Context, s *side, load volumeLoad, rate float64, duration time.Duration) (sample, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := errors.Join(s.cacheIndexSlots(), s.volume.limit(load.limits)); err != nil {
		return sample{}, err
	}
	defer s.volume.limit(unlimited) // after an error, limits would only slow the cleanup down
	beside, err := c.newBackground(ctx, s, load, duration)
	if err != nil {
		return sample{}, err
	}
	small := smallApplication{Addr: s.Addr(), Rate: rate, Duration: duration}
	m, err := small.measureWithControl(ctx, c.control, func() (m sample, err error) {
		if m, err = s.watch(ctx, beside, duration); err != nil {
			return m, err
		}
		err = beside.finish(ctx, &m)
		return m, err
	})
	if err != nil {
		return m, err
	}
	return m, s.settle(ctx)
}

// watch starts a load, and measures it and the broker for the duration or until it is complete.
func (s *side) watch(ctx context.Context, load background, duration time.Duration) (m sample, err error) {
	jitBefore := s.jitCPU()
	cpuBefore, cpuErr := s.cpu()
	before, deviceErr := s.served()
	first, _, err := load.progress(ctx)
	if err := errors.Join(cpuErr, deviceErr, err); err != nil {
		return m, err
	}
	began, last := time.Now(), first
	load.start(ctx)
	// The loop runs at least once, even if starting thousands of consumers has used up the time.
	var isComplete bool
	for isOver := false; !isOver; isOver = isComplete || time.Since(began) >= duration {
		time.Sleep(watchInterval)
		anon, anonErr := sysio.RssAnonOf(s.pid)
		m.anon = max(m.anon, float64(anon)/(1<<20))
		last, isComplete, err = load.progress(ctx)
		if err := errors.Join(ctx.Err(), anonErr, err); err != nil {
			return m, err
		}
	}
	seconds := time.Since(began).Seconds()
	after, deviceErr := s.served()
	cpuAfter, cpuErr := s.cpu()
	m.seconds = seconds
	m.rate = float64(last-first) / seconds
	m.setServed(before, after, seconds)
	m.jit = s.jitShare(jitBefore, cpuAfter-cpuBefore)
	m.cpu = (1 - m.jit) * float64((cpuAfter - cpuBefore).Microseconds()) / seconds / (m.rate + smallRate)
	return m, errors.Join(deviceErr, cpuErr)
}

func (m *sample) setServed(before, after served, seconds float64) {
	m.reads = (after.reads - before.reads) / seconds
	m.readMB = (after.readBytes - before.readBytes) / 1e6 / seconds
	m.writes = (after.writes - before.writes) / seconds
}

func (m sample) describeOnVolume() string {
	device := fmt.Sprintf("%5.0f reads/s %5.1f MB/s %4.0f writes/s", m.reads, m.readMB, m.writes)
	if m.downtime > 0 {
		return fmt.Sprintf("%.1f s to the first send  %s", m.downtime, device)
	}
	load := fmt.Sprintf("%6.0f/s", m.rate)
	if m.deleted > 0 {
		load += fmt.Sprintf(" (%.0f files deleted)", m.deleted)
	}
	latency := fmt.Sprintf("p50 %.2f  p99 %.1f  max %.0f ms", m.p50, m.p99, m.slowest)
	if m.controlP50 > 0 {
		latency += fmt.Sprintf(" (control %.2f, %.1f)", m.controlP50, m.controlP99)
	}
	return fmt.Sprintf("%s  %s  %s  %.1f µs  %.0f MiB", load, device, latency, m.cpu, m.anon)
}
