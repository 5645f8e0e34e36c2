package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"peregrine/internal/sysio"
)

// draws is the command "compare draws", which measures random workloads or exact ones.
type draws struct {
	comparison
	seed      uint64
	workloads []workload
	report    drawsReport

	server server       // on which the sides run
	store  *filledStore // of that server
}

func (d *draws) parse(arguments []string) error {
	pflag.Uint64Var(&d.seed, "seed", uint64(time.Now().Unix()), "seed of the draws; the default is the current time")
	count := pflag.Int("count", 8, "number of workloads to draw")
	texts := pflag.StringArray("workload", nil, "run this workload, as key=value,..., instead of drawing; may be repeated. "+
		"The keys, with their defaults:"+workloadHelp())
	others := pflag.StringArray("side", nil, "also measure another peregrine, as NAME=BINARY; may be repeated")
	pflag.StringVar(&d.binary, "binary", filepath.Join("bin", "peregrine"), "the new build, which is also the control and fills the stores")
	pflag.BoolVar(&d.apache, "apache", true, "also measure Apache RocketMQ "+apacheVersion)
	pflag.IntVar(&d.rounds, "rounds", readmeRounds, "interleaved runs of each workload on each broker; the report has their medians")
	pflag.DurationVar(&d.duration, "duration", 4*time.Second, "length of one run")
	pflag.DurationVar(&d.warm, "warm", 2*time.Minute,
		"Apache's longest warm-up for each workload, which ends when its JIT compiler is done")
	pflag.StringVar(&d.heap, "heap", "4g", "heap size of Apache's broker")
	pflag.StringVar(&d.keep, "keep", filepath.Join(os.TempDir(), "peregrine-draws"), "directory for the filled stores and "+drawsFile)
	pflag.StringVar(&d.profiles, "profile", "", "save a CPU profile of the new build's last run of draw N in DIR/N; that costs some CPU")
	pflag.BoolVar(&d.write, "write", false, "publish the results against Apache in both READMEs, "+resultsFile+" and "+drawsChartFile)
	if err := pflag.CommandLine.Parse(arguments); err != nil {
		return err
	}
	if min(d.rounds, *count) < 1 || d.duration <= 0 || pflag.NArg() > 0 {
		return errors.New("expected only flags, and positive values of --rounds, --count and --duration; see --help")
	}
	if d.write && (!d.apache || len(*texts) > 0 || d.rounds < readmeRounds) {
		return errors.New("--write publishes three rounds of random draws against Apache; " +
			"leave out --workload, --rounds and --apache=false")
	}
	for _, text := range *texts {
		w, err := parseWorkload(text)
		if err != nil {
			return fmt.Errorf("--workload %s: %w", text, err)
		}
		d.workloads = append(d.workloads, w)
	}
	if len(d.workloads) == 0 {
		fmt.Printf("Drawn with --seed %d --count %d.\n", d.seed, *count)
		d.workloads = drawWorkloads(d.seed, *count)
	}
	for _, name := range []string{"binary", "apache", "duration", "warm", "heap", "keep"} {
		if flag := pflag.Lookup(name); flag.Changed {
			d.report.flags += fmt.Sprintf("--%s=%s ", name, flag.Value)
		}
	}
	return d.addSides(*others)
}

func (d *draws) addSides(others []string) error {
	if d.apache {
		d.sides = append(d.sides, &side{name: apacheName, needsGRPC: true})
	}
	taken := []string{"", apacheName, peregrineName, "control", "filler"}
	for _, other := range others {
		name, binary, _ := strings.Cut(other, "=")
		// The name becomes that of a directory, which is deleted in the end.
		isValid := !slices.Contains(taken, strings.Trim(name, ".")) && !strings.Contains(name, "/")
		if _, err := os.Stat(binary); err != nil || !isValid {
			return fmt.Errorf("--side %s: expected a unique name and an existing file, as in old=bin/old", other)
		}
		taken = append(taken, name)
		d.sides = append(d.sides, &side{name: name, binary: binary})
		d.report.flags += "--side " + other + " "
	}
	d.sides = append(d.sides, &side{name: peregrineName, binary: d.binary})
	return nil
}

func drawsCommand(ctx context.Context, arguments []string) (err error) {
	var d draws
	if err := d.parse(arguments); err != nil {
		return usageError{err}
	}
	if err := os.MkdirAll(d.keep, 0o755); err != nil {
		return err
	}
	// The eviction looks for a store's files in /proc, which has only resolved paths.
	if d.keep, err = output("realpath", d.keep); err != nil {
		return err
	}
	if d.dir, err = os.MkdirTemp(d.keep, "run-"); err != nil {
		return err
	}
	defer os.RemoveAll(d.dir)
	var host cleanup
	defer host.undo()
	if err := d.prepareHost(&host); err != nil {
		return err
	}
	d.control = &side{name: "control", binary: d.binary, isVolumeControl: true}
	defer d.control.stop()
	if err := d.control.start(ctx, &d.options, withGRPC); err != nil {
		return fmt.Errorf("starting the control: %w", err)
	}
	defer stopAll(d.sides)
	began := time.Now()
	err = d.measureAll(ctx)
	fmt.Fprintf(os.Stderr, "finished in %v; the samples are in %s\n\n",
		time.Since(began).Round(time.Second), filepath.Join(d.keep, drawsFile))
	fmt.Print(d.report.markdown())
	if d.write && err == nil {
		err = d.report.publish(fmt.Sprintf("Seed %d, %d × %v, on %s.", d.seed, d.rounds, d.duration, sysio.Fingerprint(d.dir)))
	}
	return errors.Join(err, d.report.failure())
}

// runOrder puts the workloads with the same server together, so that its brokers start only once.
// Among them the live workloads come last, because their messages would lengthen the backlogs.
func runOrder(workloads []workload) []workload {
	rank := func(w workload) int {
		first := slices.IndexFunc(workloads, func(other workload) bool { return other.server == w.server })
		if w.lag == "live" {
			return 2*first + 1
		}
		return 2 * first
	}
	return slices.SortedStableFunc(slices.Values(workloads), func(a, b workload) int { return rank(a) - rank(b) })
}

func (d *draws) measureAll(ctx context.Context) error {
	file, err := os.OpenFile(filepath.Join(d.keep, drawsFile), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer file.Close()
	for i, w := range runOrder(d.workloads) {
		fmt.Fprintf(os.Stderr, "%s draw %d of %d: %s\n", time.Now().Format(time.TimeOnly), i+1, len(d.workloads), w)
		res := d.measureDraw(ctx, i+1, w)
		if ctx.Err() != nil {
			return fmt.Errorf("interrupted in draw %d of %d; the report has only the earlier draws", i+1, len(d.workloads))
		}
		d.report.results = append(d.report.results, res)
		if err := json.NewEncoder(file).Encode(res); err != nil {
			return err
		}
	}
	return nil
}

// measureDraw records an error as a problem of that side. The other sides still run, and the broker
// starts again for the next draw.
func (d *draws) measureDraw(ctx context.Context, number int, w workload) drawResult {
	res := drawResult{Number: number, Began: time.Now(), Workload: w.String(), Sides: make([]sideResult, len(d.sides))}
	failures := make([]error, len(d.sides))
	attempt := func(i int, step func(*side) error) {
		if failures[i] != nil || ctx.Err() != nil {
			return
		}
		s := d.sides[i]
		failures[i] = step(s)
		if failures[i] != nil && ctx.Err() == nil {
			fmt.Fprintf(os.Stderr, "  %-9s FAILED: %v\n%s\n", s.name, failures[i], s.logs())
			s.stop()
		}
	}
	for i := range d.sides {
		attempt(i, func(s *side) error { return d.warmUp(ctx, s, w) })
	}
	for round := range d.rounds {
		for i := range d.sides {
			if round%2 == 1 {
				i = len(d.sides) - 1 - i
			}
			attempt(i, func(s *side) error { return d.measureRound(ctx, s, w, number, &res.Sides[i]) })
		}
	}
	for i, s := range d.sides {
		res.Sides[i].summarize(s.name, failures[i])
	}
	return res
}

// warmUp starts the broker if necessary, and runs the workload without the limits of the volume.
func (d *draws) warmUp(ctx context.Context, s *side, w workload) (err error) {
	if d.store == nil || d.server != w.server {
		stopAll(d.sides)
		d.server = w.server
		if d.store, err = d.openStore(ctx, w.server); err != nil {
			return err
		}
	}
	duration := peregrineWarmup
	isNewSyncLog := s.Broker == nil && w.flush == "sync"
	if s.Broker == nil {
		if err := s.startOn(ctx, &d.options, w.server, d.store); err != nil {
			return err
		}
	}
	if s.isApache() {
		duration = d.warm
	}
	run := drawRun{smallDuration: peregrineWarmup, isWarmup: true}
	quietTime := 0.0
	for end := time.Now().Add(duration); time.Now().Before(end); {
		run.duration = min(warmStep, max(time.Until(end), peregrineWarmup))
		if isNewSyncLog { // see syncWarmup
			run.smallDuration = syncWarmup
			isNewSyncLog = false
		}
		m, err := d.runOnce(ctx, s, w, run)
		if err != nil {
			return err
		}
		quietTime += m.seconds
		if m.jit >= warmJITShare {
			quietTime = 0
		}
		if s.isApache() && quietTime >= warmStep.Seconds() {
			break
		}
		run.smallDuration = max(m.period(), peregrineWarmup)
	}
	return s.settle(ctx)
}

// period returns how long a load has lasted, but at least the time for 50 latencies.
func (m sample) period() time.Duration {
	return time.Duration(max(m.seconds, 50.0/smallRate) * float64(time.Second))
}

// measureRound adds one round to res. A small backlog can end within a tenth of a second, which a
// single pause of the machine would decide. So a round is the median of as many runs as it takes to
// last for half of --duration.
func (d *draws) measureRound(ctx context.Context, s *side, w workload, number int, res *sideResult) error {
	const runsMax = 20
	var runs []sample
	seconds := 0.0
	for seconds < d.duration.Seconds()/2 && len(runs) < runsMax {
		m, err := d.measureRun(ctx, s, w, number, slices.Concat(res.Runs, runs))
		if err != nil {
			return err
		}
		runs = append(runs, m)
		seconds += m.seconds
		if len(m.problems) > 0 {
			break
		}
	}
	res.Runs = append(res.Runs, medianOf(runs))
	return nil
}

// measureRun measures the workload once. If the backlog ends early, the small application has been
// alone for a while, and its latencies are too good. The run is then repeated once, and the small
// application lasts only as long as the backlog did.
func (d *draws) measureRun(ctx context.Context, s *side, w workload, number int, earlier []sample) (sample, error) {
	run := drawRun{duration: d.duration, smallDuration: d.duration}
	if len(earlier) > 0 {
		run.smallDuration = min(d.duration, medianOf(earlier).period())
	}
	if d.profiles != "" && s.name == peregrineName {
		run.profileDir = filepath.Join(d.profiles, fmt.Sprint(number))
	}
	m, err := d.runOnce(ctx, s, w, run)
	if err == nil && len(m.problems) == 0 && m.period() < run.smallDuration*4/5 {
		run.smallDuration = m.period()
		m, err = d.runOnce(ctx, s, w, run)
	}
	if err != nil {
		return m, err
	}
	if m.rate == 0 {
		m.problems = append(m.problems, "the groups received nothing in the measured period")
	}
	if w.lag == "disk" && m.readMB == 0 {
		m.problems = append(m.problems, "nothing was read from the disk")
	}
	fmt.Fprintf(os.Stderr, "  %-9s %s  %.2f s  JIT %.0f %%  %s\n",
		s.name, m.describeOnVolume(), m.seconds, 100*m.jit, strings.Join(m.problems, "; "))
	return m, nil
}

type drawRun struct {
	duration      time.Duration
	smallDuration time.Duration // of the small application
	isWarmup      bool
	profileDir    string // empty for no profile
}

// runOnce runs the workload with new groups, beside the small application.
func (d *draws) runOnce(ctx context.Context, s *side, w workload, run drawRun) (sample, error) {
	loadCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	load, err := prepareLoad(loadCtx, w.options(s, run.duration))
	if err := errors.Join(err, s.cacheIndexSlots()); err != nil {
		return sample{}, fmt.Errorf("preparing the groups: %w", err)
	}
	small := smallApplication{Addr: s.Addr(), Rate: smallRate, Duration: run.smallDuration}
	defer s.volume.limit(unlimited) // after an error, limits would only slow the cleanup down
	if run.isWarmup {
		small.Rate = warmRate
	} else if err := d.prepareMeasurement(ctx, s, w); err != nil {
		return sample{}, err
	}
	var profile errgroup.Group
	m, err := small.measureWithControl(loadCtx, d.control, func() (sample, error) {
		if run.profileDir != "" {
			profile.Go(func() error { return saveCPUProfile(s.http, run.profileDir, run.smallDuration) })
		}
		return s.watch(loadCtx, load, run.duration)
	})
	if err == nil {
		err = errors.Join(s.volume.limit(unlimited), load.finish(loadCtx, &m))
	}
	if err != nil || run.isWarmup { // an idle JVM does not get warmer
		return m, err
	}
	return m, errors.Join(profile.Wait(), s.settle(ctx))
}

func (d *draws) prepareMeasurement(ctx context.Context, s *side, w workload) error {
	if err := errors.Join(s.settle(ctx), s.placeBacklog(ctx, w, &d.store.content)); err != nil {
		return err
	}
	return s.volume.limit(volumes[w.disk])
}
