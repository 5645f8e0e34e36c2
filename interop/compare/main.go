// Command compare measures the CPU per message of peregrine, Apache RocketMQ and an earlier
// peregrine binary on one machine. Run it with `make bench NAME=compare`. It prints a Markdown
// table and can draw a chart.
//
// Apache runs with its shipped broker.conf, the GC options of its start script and a 4 GiB heap. It
// stays up between rows and is warmed up for a minute with each kind of load; its JIT compiler's
// CPU time is never counted. peregrine starts each row with an empty store, which bounds the disk
// space. The brokers of a row are loaded one at a time, in alternating order.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"peregrine/internal/sysio"
)

type options struct {
	binary, earlier     string
	apache              bool
	heap, dir           string
	warm, duration      time.Duration
	applicationDuration time.Duration
	rounds              int
	only                []string
	chart, profiles     string
	write               bool
}

func main() {
	var o options
	pflag.StringVar(&o.binary, "binary", filepath.Join("bin", "peregrine"), "peregrine's binary")
	pflag.StringVar(&o.earlier, "earlier", "", "also measure this earlier peregrine binary")
	pflag.BoolVar(&o.apache, "apache", true, "also measure Apache RocketMQ "+apacheVersion)
	pflag.StringSliceVar(&o.only, "only", nil, "rows to measure, by name or by a pattern such as 'beside-*': "+rowNames()+" (default: all)")
	pflag.IntVar(&o.rounds, "rounds", 3, "runs of each row on each broker")
	pflag.DurationVar(&o.duration, "duration", 2*time.Second, "length of one run")
	pflag.DurationVar(&o.applicationDuration, "app-duration", 4*time.Second, "length of one run of an application or neighbour row")
	pflag.DurationVar(&o.warm, "warm", time.Minute, "Apache's warm-up for each kind of load; without Apache, the Java client gets a third")
	pflag.StringVar(&o.heap, "heap", "4g", "heap size of Apache's broker")
	pflag.StringVar(&o.dir, "dir", os.TempDir(), "parent directory of the temporary stores")
	pflag.StringVar(&o.chart, "chart", "", "write a chart to this SVG file")
	pflag.StringVar(&o.profiles, "profile", "", "run each row once more, and save peregrine's profiles in DIR/ROW")
	pflag.BoolVar(&o.write, "write", false, "publish the results in "+readmeFile+", "+resultsFile+" and "+chartFile)
	pflag.Parse()
	selected, err := selectRows(o.only)
	if err == nil && (o.rounds < 1 || pflag.NArg() > 0) {
		err = errors.New("expected only flags, and at least one round; see --help")
	}
	complete := o.apache && o.earlier == "" && len(o.only) == 0
	if err == nil && o.write && !complete {
		err = errors.New("--write publishes all rows of one build against Apache; leave out --only, --earlier and --apache=false")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err = run(ctx, o, selected)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// run measures the rows and reports them. A row that fails does not stop the others.
func run(ctx context.Context, o options, selected []*row) (err error) {
	if o.dir, err = os.MkdirTemp(o.dir, "peregrine-compare-"); err != nil {
		return err
	}
	defer os.RemoveAll(o.dir)
	c := &comparison{options: o}
	if o.apache {
		c.sides = append(c.sides, &side{name: apacheName})
	}
	if o.earlier != "" {
		c.sides = append(c.sides, &side{name: earlierName, binary: o.earlier})
	}
	c.sides = append(c.sides, &side{name: "peregrine", binary: o.binary})
	began := time.Now()
	rep := &report{conditions: fmt.Sprintf("Medians of %d interleaved rounds of %v (applications: %v) on %s.",
		o.rounds, o.duration, o.applicationDuration, sysio.Fingerprint(o.dir))}
	if o.earlier != "" {
		rep.conditions += fmt.Sprintf("\n\"Earlier\" is %s.", filepath.Base(o.earlier))
	}
	for _, s := range c.sides {
		defer s.stop()
		rep.sides = append(rep.sides, s.name)
	}
	// Rows with the same broker settings run together, so that Apache starts once for them.
	for _, r := range slices.SortedStableFunc(slices.Values(selected), func(a, b *row) int { return int(a.setup - b.setup) }) {
		samples, failed := c.measureRow(ctx, r)
		if failed != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", r.name, failed))
		}
		if samples != nil {
			rep.add(r, samples)
		}
		if ctx.Err() != nil {
			break
		}
	}
	fmt.Fprintf(os.Stderr, "finished in %v\n\n", time.Since(began).Round(time.Second))
	fmt.Print(rep.markdown())
	if o.write && len(rep.results)+len(rep.neighbours) < len(rows) {
		err = errors.Join(err, errors.New("--write has changed nothing, because a row is missing"))
	} else if o.write {
		err = errors.Join(err, rep.publish())
	}
	if o.chart != "" && len(rep.results) > 0 {
		err = errors.Join(err, os.WriteFile(o.chart, rep.svg(), 0o644))
	}
	return err
}
