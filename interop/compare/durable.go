package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"peregrine/bench/generator"
	"peregrine/internal/sysio"
)

// The names of the sides of "compare durable". The ratios are those of peregrineSyncName.
const (
	floorName          = "floor"
	loneName           = "lone-broker"
	syncSuffix         = "-sync"
	asyncSuffix        = "-async"
	peregrineSyncName  = peregrineName + syncSuffix
	peregrineAsyncName = peregrineName + asyncSuffix
	apacheSyncName     = apacheName + syncSuffix
	apacheAsyncName    = apacheName + asyncSuffix
)

const (
	// prefillMessages make peregrine's log reach the blocks that it has prewritten; see syncWarmup.
	prefillMessages = 20_000
	// resumeTime lets a JVM run the timers that have become due while it was suspended.
	resumeTime = 200 * time.Millisecond
)

// durableComparison measures what it costs to wait for the disk.
//
// peregrine starts each row with an empty store, because the images of the volumes are in memory.
// Apache needs a warm-up, so each of its brokers serves all rows with the same deployment.
type durableComparison struct {
	comparison        // its sides are those of the current row
	all               []*side
	localDir, volumes string // the parents of the sides' directories
}

func durableCommand(ctx context.Context, arguments []string) error {
	o := options{duration: 2 * time.Second, applicationDuration: 3 * time.Second, warm: 15 * time.Second, heap: "1g"}
	pflag.DurationVar(&o.tailDuration, "tail-duration", 7*time.Second, "length of one run of the row third, which must fill a log file")
	selected, err := o.parse(arguments, durableRows)
	if err != nil {
		return usageError{err}
	}
	if o.dir, err = os.MkdirTemp(o.dir, "peregrine-compare-"); err != nil {
		return err
	}
	defer os.RemoveAll(o.dir)
	if o.keep, err = filepath.Abs(o.dir); err != nil {
		return err
	}
	d := &durableComparison{comparison: comparison{options: o}, all: durableSides(&o), localDir: o.keep}
	if slices.ContainsFunc(selected, func(r *row) bool { return r.durable.deployment != onLocalDisk }) {
		if err := execute("sh", filepath.Join("interop", "prerequisites.sh"), "production"); err != nil {
			return err
		}
		if err := o.buildVolumeProgram(); err != nil {
			return err
		}
		if d.volumes, err = os.MkdirTemp(imageParent(d.localDir), "peregrine-compare-"); err != nil {
			return err
		}
		defer os.RemoveAll(d.volumes)
	}
	return d.run(ctx, selected)
}

// durableSides returns the sides in the order of the report. peregrine with SYNC_FLUSH is the last.
func durableSides(o *options) []*side {
	sides := []*side{
		{name: floorName, binary: o.binary, setup: syncFlush, isRelay: true},
		{name: loneName, binary: o.binary, setup: syncFlush},
	}
	addBothModes := func(name, binary string) {
		sides = append(sides, &side{name: name + asyncSuffix, binary: binary, setup: asyncFlush},
			&side{name: name + syncSuffix, binary: binary, setup: syncFlush})
	}
	if o.apache {
		addBothModes(apacheName, "")
	}
	if o.earlier != "" {
		addBothModes(earlierName, o.earlier)
	}
	addBothModes(peregrineName, o.binary)
	return sides
}

// run measures the rows and reports them. A row that fails does not stop the others.
func (d *durableComparison) run(ctx context.Context, selected []*row) (failures error) {
	defer stopAll(d.all)
	rep := &durableReport{conditions: d.describeConditions()}
	for _, s := range d.all {
		if s.name != loneName {
			rep.sides = append(rep.sides, s.name)
		}
	}
	began := time.Now()
	for i, r := range selected {
		if i > 0 && r.durable.deployment != selected[i-1].durable.deployment {
			stopAll(d.all)
		}
		medians, err := d.measureRow(ctx, r)
		rep.results = append(rep.results, durableResult{r, medians})
		if err != nil {
			fmt.Fprintf(os.Stderr, "%s failed: %.300v\n", r.name, err)
			failures = errors.Join(failures, fmt.Errorf("%s: %w", r.name, err))
		}
		if ctx.Err() != nil {
			break
		}
	}
	fmt.Fprintf(os.Stderr, "finished in %v\n\n", time.Since(began).Round(time.Second))
	fmt.Print(rep.markdown())
	return failures
}

func (d *durableComparison) describeConditions() string {
	text := fmt.Sprintf("- Medians of %d interleaved rounds of %v (deliveries and applications: %v; a third of the volume: %v) on %s.\n",
		d.rounds, d.duration, d.applicationDuration, d.tailDuration, sysio.Fingerprint(d.localDir))
	if d.apache {
		text += fmt.Sprintf("- Apache %s has a heap of %s, and a warm-up of %v for each kind of load.\n", apacheVersion, d.heap, d.warm)
	}
	if d.earlier != "" {
		text += fmt.Sprintf("- \"Earlier\" is %s.\n", filepath.Base(d.earlier))
	}
	return text
}

// measureRow returns the medians by the names of the sides, or nil if the rounds did not finish.
func (d *durableComparison) measureRow(ctx context.Context, r *row) (medians map[string]sample, err error) {
	var ofRow cleanup
	defer ofRow.undo()
	if err := d.prepareRow(ctx, r, &ofRow); err != nil {
		return nil, err
	}
	samples, err := d.interleave(r, func(s *side) (sample, error) { return d.measureRun(ctx, s, r, "") })
	if err != nil {
		return nil, err
	}
	medians = map[string]sample{}
	for i, s := range d.sides {
		m := medianOf(samples[i])
		medians[s.name] = m
		if m.hasFailed() && s.binary == d.binary {
			err = errors.Join(err, fmt.Errorf("%s: %s", s.name, strings.Join(m.problems, "; ")))
		}
	}
	if d.profiles != "" {
		_, failed := d.measureRun(ctx, d.sides[len(d.sides)-1], r, filepath.Join(d.profiles, r.name))
		err = errors.Join(err, failed)
	}
	return medians, err
}

// prepareRow starts the processes that the row needs, and leaves it to ofRow to stop them.
func (d *durableComparison) prepareRow(ctx context.Context, r *row, ofRow *cleanup) (err error) {
	d.dir = d.volumes
	if r.durable.deployment == onLocalDisk {
		d.dir = d.localDir
	}
	if r.isApplication() {
		if d.application, err = startApplication(r, d.dir); err != nil {
			return err
		}
		ofRow.later(func() error { return d.application.Stop(syscall.SIGKILL, drainMax) })
	}
	if r.durable.isFromStart {
		d.control = &side{name: "control", binary: d.binary, isVolumeControl: true}
		ofRow.later(d.control.stopStep)
		if err := d.control.start(ctx, &d.options, asyncFlush); err != nil {
			return fmt.Errorf("starting the control: %w", err)
		}
	}
	d.sides = slices.DeleteFunc(slices.Clone(d.all), func(s *side) bool { return !r.durable.hasSide(s.name) })
	for _, s := range d.sides {
		if !s.isApache() {
			ofRow.later(s.stopStep)
		}
		if r.startsEachRun(s) {
			continue
		}
		if err := d.whileRunning(s, r, func() error { return d.prepareSide(ctx, s, r) }); err != nil {
			defer s.stop()
			return sideError{s.name, fmt.Errorf("before the rounds: %w\n%s", err, s.logs())}
		}
	}
	return nil
}

// stopStep is stop in the form that a cleanup needs.
func (s *side) stopStep() error {
	s.stop()
	return nil
}

// startsEachRun reports whether each run of the row gets a new broker. A new Apache would be cold.
func (r *row) startsEachRun(s *side) bool { return r.durable.isFromStart && !s.isApache() }

// whileRunning resumes an Apache broker for the work, and suspends it afterwards. Replicas and the
// brokers of a Java application keep running, because their heartbeats would time out.
func (d *durableComparison) whileRunning(s *side, r *row, work func() error) error {
	if !s.isApache() || r.durable.deployment == onThreeNodes {
		return work()
	}
	if err := s.resume(); err != nil {
		return err
	}
	if err := work(); err != nil || r.isApplication() {
		return err
	}
	return s.suspend()
}

// prepareSide starts the broker unless it runs, and warms it up on a volume without limits.
func (d *durableComparison) prepareSide(ctx context.Context, s *side, r *row) error {
	if s.Broker == nil {
		if err := d.startSide(ctx, s, r); err != nil {
			return err
		}
	}
	if !s.isRelay {
		messages := prefillMessages
		o := producerLoad.options(s.Addr(), 0)
		if s.isApache() { // it needs only the topic, and cold replicas time out under a deep pipeline
			messages = o.Queues
		}
		if err := generator.Fill(ctx, o, messages); err != nil {
			return err
		}
	}
	if r.isApplication() {
		if err := prepareApplication(ctx, s, r); err != nil {
			return err
		}
	}
	if err := d.warmUp(ctx, s, r); err != nil {
		return err
	}
	return s.settle(ctx)
}

func (d *durableComparison) warmUp(ctx context.Context, s *side, r *row) error {
	duration := peregrineWarmup
	switch {
	case s.isApache() && r.isApplication():
		duration = max(duration, d.warm)
	case r.isApplication() && s == d.sides[0]:
		duration = max(duration, d.warm/3) // for the client's JVM, which otherwise warms up with Apache
	case s.isApache() && !s.warmed[durableWarmup]:
		s.warmed[durableWarmup] = true
		fmt.Fprintf(os.Stderr, "%-13s %-9s warms up for %v\n", r.name, s.name, 2*d.warm)
		for _, load := range apacheWarmupLoads {
			if _, err := d.measureGenerated(ctx, s, load, d.warm, ""); err != nil {
				return err
			}
		}
	}
	_, err := r.durable.measure(d, ctx, s, r, duration)
	return err
}

// startSide starts the side's server with an empty store.
func (d *durableComparison) startSide(ctx context.Context, s *side, r *row) error {
	deployment := r.durable.deployment
	s.stop()
	if err := s.createDir(&d.options, s.setup); err != nil {
		return err
	}
	s.needsGRPC = deployment == onLocalDisk
	s.settings = nil
	if deployment == onVolume {
		s.launcher = []string{"nice", "-n", liveNice}
	}
	if deployment != onLocalDisk {
		if err := s.mountEmptyVolume(ctx, &d.options, "ext4", lightImageBytes); err != nil {
			return err
		}
	}
	if r.startsEachRun(s) {
		s.settings = map[string]string{"mappedFileSizeCommitLog": fmt.Sprint(smallLogFileBytes)}
		// What a broker writes at its start must take as long as it does on a real volume.
		if err := s.volume.limit(standard); err != nil {
			return err
		}
	}
	switch {
	case s.isRelay:
		return s.startRelay(ctx)
	case deployment == onThreeNodes && s.name != loneName:
		return s.startReplicasOnVolume(ctx, &d.options)
	}
	return s.startBroker(ctx, &d.options)
}

// measureRun runs the row once under the volume's limits. It saves the broker's CPU profile in the
// directory profiles, unless that is empty.
func (d *durableComparison) measureRun(ctx context.Context, s *side, r *row, profiles string) (m sample, err error) {
	if r.startsEachRun(s) {
		if err := d.startSide(ctx, s, r); err != nil {
			return m, err
		}
	}
	duration := d.durationOf(r)
	if profiles != "" {
		if r.isApplication() {
			duration = applicationProfileTime
		}
		saved := make(chan error, 1)
		go func() { saved <- saveCPUProfile(s.http, profiles, duration) }()
		defer func() { err = errors.Join(err, <-saved) }()
	}
	err = d.whileRunning(s, r, func() (err error) {
		if err := s.volume.limit(r.durable.limitsOf(s)); err != nil {
			return err
		}
		jitBefore := s.jitCPU()
		before, beforeErr := s.cpu()
		if m, err = r.durable.measure(d, ctx, s, r, duration); err != nil {
			return err
		}
		after, afterErr := s.cpu()
		m.jit = s.jitShare(jitBefore, after-before)
		return errors.Join(beforeErr, afterErr, s.settle(ctx))
	})
	return m, err
}

// durationOf gives the rows with a fixed rate more time, because they have fewer messages.
func (d *durableComparison) durationOf(r *row) time.Duration {
	switch {
	case r.durable.isFromStart:
		return d.tailDuration
	case r.isApplication() || r.durable.deliveryRate > 0:
		return d.applicationDuration
	}
	return d.duration
}
