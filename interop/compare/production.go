package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"peregrine/internal/sysio"
)

// productionOptions are the options of "compare production". "compare draws" uses some too.
type productionOptions struct {
	keep                              string
	fillOnly                          bool
	logGB, takeoverGB                 float64
	memoryMiB                         uint64
	longRounds                        int
	queuesDuration, retentionDuration time.Duration
	tailDuration                      time.Duration

	cgroup cgroup // not a flag
}

func (o *options) volumeProgram() string { return filepath.Join(o.keep, "volume") }

func productionCommand(ctx context.Context, arguments []string) error {
	o := options{duration: 5 * time.Second, applicationDuration: 5 * time.Second, warm: 20 * time.Second}
	pflag.StringVar(&o.keep, "keep", "", "keep the filled images in this directory, and use those that it has")
	pflag.BoolVar(&o.fillOnly, "fill", false, "only fill the images of the rows, which needs no idle machine; use it with --keep")
	pflag.Float64Var(&o.logGB, "log-gb", 5, "size of the log on the volume")
	pflag.Float64Var(&o.takeoverGB, "takeover-gb", 20, "size of the log in the row takeover")
	pflag.Uint64Var(&o.memoryMiB, "memory-mib", 2048, "memory limit of a broker on the volume; Apache gets its heap in addition")
	pflag.IntVar(&o.longRounds, "long-rounds", 1, "replaces --rounds for the rows queues, retention and takeover")
	pflag.DurationVar(&o.queuesDuration, "queues-duration", 65*time.Second, "length of one run of the row queues")
	pflag.DurationVar(&o.retentionDuration, "retention-duration", 10*time.Minute, "length of one run of the row retention")
	pflag.DurationVar(&o.tailDuration, "tail-duration", tailDuration, "length of one run of the rows tail-*")
	selected, err := o.parse(arguments, productionRows)
	if err == nil {
		err = o.checkProduction(selected)
	}
	if err != nil {
		return usageError{err}
	}
	if err := execute("sh", filepath.Join("interop", "prerequisites.sh"), "production"); err != nil {
		return err
	}
	// The eviction looks for a store's files in /proc, which has only resolved paths.
	if o.dir, err = output("realpath", o.dir); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "peregrine-compare-"); err != nil {
		return err
	}
	defer os.RemoveAll(o.dir)
	if o.keep, err = filepath.Abs(cmp.Or(o.keep, o.dir)); err != nil {
		return err
	}
	return runProduction(ctx, o, selected)
}

func (o *options) checkProduction(selected []*row) error {
	switch {
	case o.longRounds < 1:
		return fmt.Errorf("--long-rounds %d: expected at least 1", o.longRounds)
	case min(o.logGB, o.takeoverGB) < 0.1:
		return errors.New("--log-gb, --takeover-gb: expected at least 0.1, so that every queue has messages")
	case o.expiringFiles() == 0 && slices.ContainsFunc(selected, func(r *row) bool { return r.expires }):
		return errors.New("each round of the row retention needs a full log file of 1.08 GB; raise --log-gb, or lower --long-rounds")
	case o.fillOnly && o.keep == "":
		return errors.New("--fill needs --keep, because the images would be deleted at once")
	}
	return nil
}

func runProduction(ctx context.Context, o options, selected []*row) error {
	if err := os.MkdirAll(o.keep, 0o755); err != nil {
		return err
	}
	var host cleanup
	defer host.undo()
	if err := o.prepareVolumes(ctx, &host, selected); err != nil || o.fillOnly {
		return err
	}
	c := newComparison(o)
	rep := &productionReport{runs: map[*row]string{}}
	rep.conditions = o.describeProduction()
	for _, s := range c.sides {
		defer s.stop()
		rep.sides = append(rep.sides, s.name)
	}
	began := time.Now()
	var failures error
	for _, r := range selected {
		ofRow := c.forRow(r)
		samples, err := ofRow.measureRow(ctx, r)
		if ctx.Err() != nil {
			failures = errors.Join(failures, fmt.Errorf("interrupted in the row %s", r.name))
			break
		}
		if samples != nil { // even with problems, which the report lists
			rep.results = append(rep.results, resultOf(r, samples))
			rep.runs[r] = ofRow.describeRuns(r)
			rep.addSpikes(r, samples[len(samples)-1])
		}
		if err != nil { // the other rows still run
			fmt.Fprintf(os.Stderr, "%s failed: %.300v\n", r.name, err)
			failures = errors.Join(failures, fmt.Errorf("%s: %w", r.name, err))
		}
	}
	fmt.Fprintf(os.Stderr, "finished in %v\n\n", time.Since(began).Round(time.Second))
	fmt.Print(rep.markdown())
	return failures
}

func (o *options) describeProduction() string {
	return fmt.Sprintf("- Machine: %s.\n", sysio.Fingerprint(o.dir)) +
		fmt.Sprintf("- On the volume: a log of %g GB, or %g GB for the takeover, and %d MiB of memory.\n",
			o.logGB, o.takeoverGB, o.memoryMiB)
}

// prepareHost opens the cgroup, and builds the volume's program.
func (o *options) prepareHost(host *cleanup) (err error) {
	if o.cgroup, err = openCgroup(host); err != nil {
		return err
	}
	return o.buildVolumeProgram()
}

func (o *options) buildVolumeProgram() error {
	return execute("go", "build", "-C", filepath.Join("interop", "volume"), "-buildvcs=false", "-o", o.volumeProgram())
}

// prepareVolumes prepares the host, and fills the images that the rows need.
func (o *options) prepareVolumes(ctx context.Context, host *cleanup, rows []*row) (err error) {
	hasTail := slices.ContainsFunc(rows, (*row).isTail)
	rows = slices.DeleteFunc(slices.Clone(rows), func(r *row) bool { return !r.setup.isOnVolume() })
	if len(rows) == 0 && !hasTail {
		return nil
	}
	if err := o.prepareHost(host); err != nil {
		return err
	}
	for _, r := range rows {
		if err := o.createImage(ctx, r.setup); err != nil {
			return fmt.Errorf("filling %s: %w", o.imageOf(r.setup), err)
		}
	}
	return nil
}

// forRow stops the brokers that have another setup, and returns a copy of the comparison with the
// rounds and the duration of a row.
func (c comparison) forRow(r *row) *comparison {
	for _, s := range c.sides {
		if s.setup != r.setup {
			s.stop()
		}
	}
	if r.isLong() {
		c.rounds = c.longRounds
	}
	switch {
	case r.isTail():
		c.duration = r.tail.duration(c.tailDuration)
	case r.expires:
		c.duration = c.retentionDuration
	case r.isSteady:
		c.duration = c.queuesDuration
	case r.isApplication():
		c.duration = c.applicationDuration
	}
	return &c
}

func (c *comparison) describeRuns(r *row) string {
	if r == takeoverRow {
		return fmt.Sprint(c.rounds)
	}
	return fmt.Sprintf("%d × %g s", c.rounds, c.duration.Seconds())
}
