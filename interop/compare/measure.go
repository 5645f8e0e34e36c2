package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"strings"
	"syscall"
	"time"

	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	benchworkload "peregrine/bench/workload"
	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	drainMax        = 20 * time.Second
	dispatchWaitMax = 2 * time.Minute
	pollInterval    = 20 * time.Millisecond
	// A broker is idle once it uses at most idleCPUMax in an idleInterval. The wait for that ends
	// after idleWaitMax, because Apache polls its queues forever.
	idleInterval = 150 * time.Millisecond
	idleCPUMax   = 30 * time.Millisecond
	idleWaitMax  = 1500 * time.Millisecond
	// The JIT compiler is nearly done once it takes under warmJITShare of the CPU, in each of
	// warmSteps consecutive runs of a warmStep.
	warmStep     = 3 * time.Second
	warmSteps    = 3
	warmJITShare = 0.1
	// The warm-up for a row with few requests per second takes this many times the usual time,
	// because a JVM compiles a method only after thousands of calls. On a slow machine, the
	// compilers would otherwise still take cores from the broker during the rounds, and the row
	// would show rates and latencies that a warm Apache does not have.
	lowRateWarmFactor = 3
	// peregrineWarmup lets the first files and buffers be allocated.
	peregrineWarmup = 500 * time.Millisecond
)

// sample is one run of a row on one broker. Messages are those delivered if the row has consumers,
// and otherwise those sent.
type sample struct {
	cpu      float64 // µs per message
	rate     float64 // messages per second, until dispatch has caught up
	anon     float64 // RssAnon at the end, in MiB
	p50, p99 float64 // of the delivery, in ms; 0 without live consumers
	switches float64 // the server's thread switches per message; 0 except in application rows
	jit      float64 // share of the process's CPU time, not included in cpu
	problems []string
	// excused is the number of problems that RocketMQ's protocols allow: sends that the broker has
	// rejected as busy, which the client knows about, and messages that it has delivered again.
	excused int

	// Rows with a control have these. Neighbour rows have no cpu, and their rate is the
	// neighbour's.
	controlP50, controlP99 float64 // ms
	p50Ratio, p99Ratio     float64 // to the control of the same run

	// In rows on a volume, the latencies are the small application's, the rate is that of the load
	// beside it, and anon is the peak.
	slowest       float64 // delivery, in ms
	reads, readMB float64 // per second, as the device has served them
	writes        float64 // per second, likewise
	deleted       float64 // log files
	downtime      float64 // seconds
	seconds       float64 // of the measured period, which ends early with the backlog
	repeated      float64 // messages that a group has received again

	// Rows of the tail have these too.
	p999, controlP999, controlSlowest float64  // ms
	syncs                             float64  // of the log, per message
	amplification                     float64  // the bytes that the device has written, per byte of log
	spikes                            []string // the worst, each with what is known of its cause

	// Rows of "compare durable" have these too.
	deviceBytes    float64 // written, per message
	aloneP50       float64 // ms, without the neighbour
	bandwidthShare float64 // of the volume, that the neighbour's records take
	kernelCPU      float64 // µs per message, of all kernel threads of the machine
}

// fields returns all figures, by their names in a file of saved samples.
func (m *sample) fields() map[string]*float64 {
	return map[string]*float64{"cpu": &m.cpu, "rate": &m.rate, "anon": &m.anon, "p50": &m.p50, "p99": &m.p99, "switches": &m.switches,
		"jit": &m.jit, "controlP50": &m.controlP50, "controlP99": &m.controlP99, "p50Ratio": &m.p50Ratio, "p99Ratio": &m.p99Ratio,
		"slowest": &m.slowest, "reads": &m.reads, "readMB": &m.readMB, "writes": &m.writes,
		"deleted": &m.deleted, "downtime": &m.downtime, "seconds": &m.seconds, "repeated": &m.repeated,
		"p999": &m.p999, "controlP999": &m.controlP999, "controlSlowest": &m.controlSlowest, "syncs": &m.syncs,
		"amplification": &m.amplification, "deviceBytes": &m.deviceBytes, "aloneP50": &m.aloneP50,
		"bandwidthShare": &m.bandwidthShare, "kernelCPU": &m.kernelCPU}
}

// addProblems adds the problems of another run to those of m.
func (m *sample) addProblems(other sample) {
	m.problems = append(m.problems, other.problems...)
	m.excused += other.excused
}

// hasFailed reports whether the run has had a problem that is not excused.
func (m sample) hasFailed() bool { return len(m.problems) > m.excused }

// MarshalJSON writes the figures that are not 0, and the problems.
func (m sample) MarshalJSON() ([]byte, error) {
	figures := m.fields()
	maps.DeleteFunc(figures, func(_ string, value *float64) bool { return *value == 0 })
	return json.Marshal(struct {
		Figures  map[string]*float64
		Problems []string `json:",omitempty"`
	}{figures, m.problems})
}

func (m sample) describe(r *row) string {
	if r == startRow {
		return fmt.Sprintf("%.3f s to the first send", m.downtime)
	}
	if r.durable != nil {
		return m.describeDurable(r)
	}
	if r.isTail() {
		return m.describeTail()
	}
	if r.setup.isOnVolume() {
		return m.describeOnVolume()
	}
	if r.hasNeighbour() {
		return fmt.Sprintf("p50 %5.2f ms (control %.2f)  p99 %6.1f ms (%.1f)  %8.0f/s", m.p50, m.controlP50, m.p99, m.controlP99, m.rate)
	}
	return fmt.Sprintf("%7.2f µs %8.0f/s %5.0f MiB  p50 %5.2f ms  p99 %6.1f ms  %4.1f switches",
		m.cpu, m.rate, m.anon, m.p50, m.p99, m.switches)
}

// sideError is the failure of one broker, as opposed to a failure of the command.
type sideError struct {
	side string
	error
}

func (e sideError) Error() string { return e.side + ": " + e.error.Error() }

type comparison struct {
	options
	sides       []*side
	application *application // of the current row, if it has one
	suspendable []*side      // brokers of Apache that may be suspended while another side runs
	control     *side        // of the current row, if it has a gRPC neighbour or hasControlOnVolume
}

// measureRow returns the samples by side and round. It returns them with an error if peregrine's
// runs had problems or, since a fixed rate must give all brokers the same work, those of any side
// in an application row.
func (c *comparison) measureRow(ctx context.Context, r *row) (samples [][]sample, err error) {
	if r.isTail() {
		return c.measureTail(ctx, r)
	}
	if r.isApplication() {
		if c.application, err = startApplication(r, c.dir); err != nil {
			return nil, err
		}
		defer func() { _ = c.application.Stop(syscall.SIGKILL, drainMax) }()
	}
	if (r.hasNeighbour() && r.setup == withGRPC) || r.hasControlOnVolume() {
		c.control = &side{name: "control", binary: c.binary, isVolumeControl: r.hasControlOnVolume()}
		defer c.control.stop()
		if err := c.control.start(ctx, &c.options, withGRPC); err != nil {
			return nil, fmt.Errorf("starting the control: %w", err)
		}
	}
	if err := c.prepareSides(ctx, r); err != nil {
		return nil, err
	}
	if samples, err = c.measureRounds(ctx, r); err != nil {
		return nil, err
	}
	for i, s := range c.sides {
		for _, m := range samples[i] {
			if len(m.problems) > 0 && (r.isApplication() || i == len(c.sides)-1) {
				err = errors.Join(err, fmt.Errorf("%s: %s", s.name, strings.Join(m.problems, "; ")))
			}
		}
	}
	if c.profiles != "" && !r.isLong() {
		err = errors.Join(err, c.profile(ctx, r))
	}
	return samples, err
}

func (c *comparison) prepareSides(ctx context.Context, r *row) error {
	for _, s := range c.sides {
		if err := c.prepare(ctx, s, r); err != nil {
			s.stop()
			return sideError{s.name, fmt.Errorf("before the rounds: %w", err)}
		}
	}
	return nil
}

func (c *comparison) measureRounds(ctx context.Context, r *row) ([][]sample, error) {
	duration := c.duration
	if r.isApplication() || r.hasNeighbour() {
		duration = c.applicationDuration
	}
	return c.interleave(r, func(s *side) (sample, error) { return c.measure(ctx, s, r, duration) })
}

// interleave calls measure for each side in each round, and returns the samples by side and round.
func (c *comparison) interleave(r *row, measure func(*side) (sample, error)) ([][]sample, error) {
	samples := make([][]sample, len(c.sides))
	for round := range c.rounds {
		for i := range c.sides {
			if round%2 == 1 {
				i = len(c.sides) - 1 - i
			}
			s := c.sides[i]
			m, err := measure(s)
			if err != nil {
				defer s.stop()
				return nil, sideError{s.name, fmt.Errorf("%w\n%s", err, s.logs())}
			}
			fmt.Fprintf(os.Stderr, "%-13s %-9s %s  %s\n", r.name, s.name, m.describe(r), strings.Join(m.problems, "; "))
			samples[i] = append(samples[i], m)
		}
	}
	return samples, nil
}

// prepare starts the broker if necessary, and warms it up with the row's load.
func (c *comparison) prepare(ctx context.Context, s *side, r *row) (err error) {
	c.suspendOthers(s, r)
	if r == startRow { // each run starts the broker
		s.stop()
		return nil
	}
	if r.setup.isOnVolume() {
		return c.prepareOnVolume(ctx, s, r)
	}
	if !s.isApache() || s.Broker == nil || s.setup != r.setup {
		s.stop()
		if err := s.start(ctx, &c.options, r.setup); err != nil {
			return err
		}
		if r.setup.isSecured() {
			if err := createLoadUser(s.Addr()); err != nil {
				return err
			}
		}
	}
	switch {
	case r.isApplication():
		err = prepareApplication(ctx, s, r)
	case r.isGenerated():
		// Every queue gets its files now, however slow the broker is at creating them.
		o := r.options(s.Addr(), 0)
		err = generator.Fill(ctx, o, max(o.Backlog, o.Queues))
	}
	if err != nil {
		return err
	}
	if s.isApache() {
		return c.warmApache(ctx, s, r)
	}
	duration := peregrineWarmup
	if r.isApplication() && s == c.sides[0] {
		duration = c.warm / 3 // for the client's JVM, which otherwise warms up with Apache
	}
	_, err = c.measure(ctx, s, r, max(duration, peregrineWarmup))
	return err
}

// warmupOf returns how long Apache warms up with the load of a row, if that kind of load is new.
func (c *comparison) warmupOf(r *row) time.Duration {
	if r.isApplication() || r == largeGRPCRow || r == threeNodesRow {
		return lowRateWarmFactor * c.warm
	}
	return c.warm
}

// warmApache runs the row's load until the JIT compiler is nearly done. A kind of load that is new
// to this process runs for one to two times the warm-up time, and a variation of an earlier load
// for at most a quarter of the warm-up time.
func (c *comparison) warmApache(ctx context.Context, s *side, r *row) error {
	shortest, longest := c.warmupOf(r), 2*c.warmupOf(r)
	if s.warmed[r.kind()] {
		shortest, longest = 0, c.warmupOf(r)/4
	}
	s.warmed[r.kind()] = true
	var began time.Time
	for quietSteps := 0; ; {
		m, err := c.measure(ctx, s, r, warmStep)
		if err != nil {
			return err
		}
		if began.IsZero() {
			began = time.Now().Add(-warmStep) // the first step also waits for the clients to start
		}
		fmt.Fprintf(os.Stderr, "%-13s warm-up   %7.2f µs, and %.0f %% of the CPU for the JIT compiler\n", r.name, m.cpu, 100*m.jit)
		quietSteps++
		if m.jit >= warmJITShare {
			quietSteps = 0
		}
		isWarm := quietSteps >= warmSteps && time.Since(began) >= shortest
		if isWarm || time.Since(began) >= longest {
			return nil
		}
	}
}

// measure runs the row once. The CPU time runs from the first request until dispatch has caught up
// and the broker is idle, so it includes indexing and flushing.
func (c *comparison) measure(ctx context.Context, s *side, r *row, duration time.Duration) (m sample, err error) {
	c.suspendOthers(s, r)
	switch {
	case r.setup == volumeTakeover:
		return c.measureTakeover(ctx, s)
	case r.setup.isOnVolume():
		return c.runOnVolume(ctx, s, r.volumeLoad, smallRate, duration)
	case r == startRow:
		return c.measureStart(ctx, s)
	case r == backlogRow:
		m, err = c.measureBacklog(ctx, s, duration)
	case r.isApplication():
		m, err = c.measureApplication(ctx, s, r, duration)
	case r.hasNeighbour():
		m, err = c.measureNeighbour(ctx, s, r, duration)
	default:
		m, err = c.measureGenerated(ctx, s, r, duration, "")
	}
	if err != nil {
		return m, err
	}
	if r.setup.isReplicated() && !s.hasAllSlaves(ctx, s.Addr()) {
		m.problems = append(m.problems, "the broker is no longer the master of two slaves that are in sync")
	}
	anon, err := sysio.RssAnonOf(s.pid)
	m.anon = float64(anon) / (1 << 20)
	return m, errors.Join(err, ctx.Err())
}

// measureGenerated saves the broker's profiles in the directory profiles, unless that is empty.
func (c *comparison) measureGenerated(ctx context.Context, s *side, r *row, duration time.Duration, profiles string) (m sample, err error) {
	o := r.options(s.Addr(), duration)
	if o.Protocol == benchworkload.ProtocolGRPC {
		o.GRPCAddr = s.grpc
	}
	if profiles != "" {
		o.ProfileDir, o.ProfileHTTP = profiles, s.http
	}
	var began time.Time
	var before, jitBefore time.Duration
	var beforeErr error
	o.Started = func() {
		began, jitBefore = time.Now(), s.jitCPU()
		before, beforeErr = s.cpu()
	}
	rep, err := generator.Run(ctx, o, io.Discard)
	if err == nil {
		err = errors.Join(beforeErr, s.awaitDispatch(ctx, o.Security))
	}
	if err != nil {
		return m, err
	}
	elapsed := time.Since(began)
	if o.Consumes == generator.ConsumeOnce { // the run goes on to the end of the second in which its backlog has ended
		elapsed = time.Duration(rep.Seconds * float64(time.Second))
	}
	after, err := s.cpuWhenIdle()
	messages := m.addReport(rep)
	if messages == 0 {
		return m, errors.New(strings.Join(rep.Failures, "; "))
	}
	m.jit = s.jitShare(jitBefore, after-before)
	m.cpu, m.rate = (1-m.jit)*float64((after-before).Microseconds())/float64(messages), float64(messages)/elapsed.Seconds()
	m.seconds = elapsed.Seconds()
	if rep.Consume != nil && o.Rate > 0 {
		m.rate = rep.Consume.Rate // elapsed includes the query of dispatch, and a slow query would look like saturation
	}
	return m, err
}

// addReport takes the latencies and the problems of a run, and returns the number of its messages.
func (m *sample) addReport(rep *benchreport.Report) uint64 {
	messages := rep.Acked
	for _, e := range rep.Errors {
		m.problems = append(m.problems, fmt.Sprintf("%d failed with %s", e.Count, e.Name))
		if wire.ResponseCode(e.Code) == wire.ResponseSystemBusy {
			m.excused++
		}
	}
	if rep.Consume != nil {
		messages = 0
		for _, g := range rep.Consume.Groups {
			messages += g.Received + g.Foreign // a backlog comes from an earlier run
			if g.Lost+g.Duplicates+g.Corrupt > 0 {
				m.problems = append(m.problems, fmt.Sprintf("%d not received, %d duplicates, %d corrupt", g.Lost, g.Duplicates, g.Corrupt))
			}
			if g.Duplicates > 0 && g.Lost+g.Corrupt == 0 {
				m.excused++
			}
		}
		if l := rep.Consume.Delivery; l != nil {
			m.p50, m.p99 = float64(l.P50Ns)/1e6, float64(l.P99Ns)/1e6
			m.slowest = float64(l.MaxNs) / 1e6
		}
	}
	return messages
}

func (s *side) awaitDispatch(ctx context.Context, security client.Security) error {
	if s.isRelay { // it has no queues to dispatch to
		return nil
	}
	return await(ctx, "dispatch", dispatchWaitMax, func() (bool, error) { return isDispatched(ctx, s.Addr(), security) })
}

// isDispatched reports whether every record of the log is in its queue.
func isDispatched(ctx context.Context, addr string, security client.Security) (bool, error) {
	info, err := runtimeInfo(ctx, addr, security)
	return info["dispatchBehindBytes"] == "0", err
}

func runtimeInfo(ctx context.Context, addr string, security client.Security) (map[string]string, error) {
	c, err := security.Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	res, err := c.Do(client.Request{Code: wire.RequestGetBrokerRuntimeInfo}, drainMax)
	if err != nil {
		return nil, err
	}
	var info struct{ Table map[string]string }
	if err := json.Unmarshal(res.Body, &info); err != nil {
		return nil, fmt.Errorf("runtime info, code %d: %w", res.Code, err)
	}
	return info.Table, nil
}

// cpuWhenIdle waits for the brokers to become idle and returns their CPU time.
func (s *side) cpuWhenIdle() (time.Duration, error) {
	used, err := s.cpu()
	for began := time.Now(); err == nil && time.Since(began) < idleWaitMax; {
		before := used
		time.Sleep(idleInterval)
		if used, err = s.cpu(); used-before <= idleCPUMax {
			break
		}
	}
	return used, err
}

// diskReads returns the bytes that a process has read from block devices, or 0 if that is unknown.
func diskReads(pid int) (n int64) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	_, rest, _ := strings.Cut(string(text), "read_bytes:")
	_, _ = fmt.Sscan(rest, &n)
	return n
}

// await polls done. The pauses grow, since each poll costs the broker CPU time.
func await(ctx context.Context, what string, limit time.Duration, done func() (bool, error)) error {
	for began := time.Now(); time.Since(began) < limit; time.Sleep(max(pollInterval, time.Since(began)/10)) {
		if ok, err := done(); ok || err != nil || ctx.Err() != nil {
			return errors.Join(err, ctx.Err())
		}
	}
	return fmt.Errorf("%s did not finish within %v", what, limit)
}
