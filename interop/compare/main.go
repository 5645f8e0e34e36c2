// Command compare measures the CPU per message of peregrine, Apache RocketMQ and an earlier
// peregrine binary on one machine. Run it with `make bench NAME=compare`. It prints a Markdown
// table.
//
// Apache runs with its shipped broker.conf, the GC options of its start script and a 4 GiB heap. It
// stays up between rows and is warmed up for at least a minute with each kind of load, or for three
// minutes with an application; its JIT compiler's CPU time is never counted. peregrine starts each
// row with an empty store, which bounds the disk space. The brokers of a row are loaded one at a
// time, in alternating order.
//
// "compare readme", or `make bench NAME=readme`, measures the README's table and pictures, with
// longer rounds. It begins in readme.go.
//
// "compare production", or `make bench NAME=production`, measures other rows: those with a full
// store on a cloud volume, and with replicas. It begins in production.go.
//
// "compare draws", or `make bench NAME=draws`, measures workloads that are drawn at random. It
// begins in draws.go.
//
// "compare durable", or `make bench NAME=durable`, measures what SYNC_FLUSH costs, against the
// floor and against ASYNC_FLUSH. It begins in durable.go.
package main

import (
	"cmp"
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
	profiles            string
	write               bool
	productionOptions
}

// usageError is a mistake on the command line.
type usageError struct{ error }

func main() {
	// Without SIGHUP and SIGPIPE, a closed terminal or pipe would leave the volumes mounted. A
	// broken socket raises SIGPIPE too, so that signal must not end the run.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	var err error
	switch {
	case len(os.Args) > 1 && os.Args[1] == "readme":
		err = readmeCommand(ctx, os.Args[2:])
	case len(os.Args) > 1 && os.Args[1] == "production":
		err = productionCommand(ctx, os.Args[2:])
	case len(os.Args) > 1 && os.Args[1] == "draws":
		err = drawsCommand(ctx, os.Args[2:])
	case len(os.Args) > 1 && os.Args[1] == "durable":
		err = durableCommand(ctx, os.Args[2:])
	case len(os.Args) == 3 && os.Args[1] == smallApplicationCommand:
		err = runSmallApplication(ctx, os.Args[2])
	default:
		err = compareCommand(ctx, os.Args[1:])
	}
	stop()
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, err)
	if errors.As(err, &usageError{}) {
		os.Exit(2)
	}
	os.Exit(1)
}

// parse adds the flags that the commands with rows share, parses the arguments, and returns the
// selected rows. The durations and the heap in o are the defaults.
func (o *options) parse(arguments []string, all []*row) ([]*row, error) {
	pflag.StringVar(&o.binary, "binary", filepath.Join("bin", "peregrine"), "peregrine's binary")
	pflag.StringVar(&o.earlier, "earlier", "", "also measure this earlier peregrine binary")
	pflag.BoolVar(&o.apache, "apache", true, "also measure Apache RocketMQ "+apacheVersion)
	pflag.StringSliceVar(&o.only, "only", nil, "rows to measure, by name or by a pattern such as 'app-*': "+rowNames(all)+" (default: all)")
	pflag.IntVar(&o.rounds, "rounds", 3, "runs of each row on each broker")
	pflag.DurationVar(&o.duration, "duration", o.duration, "length of one run")
	pflag.DurationVar(&o.applicationDuration, "app-duration", o.applicationDuration, "length of one run of an application or neighbour row")
	pflag.DurationVar(&o.warm, "warm", o.warm, "Apache's shortest warm-up for each kind of load, which an application row triples "+
		"except in durable; without Apache, the Java client gets a third")
	pflag.StringVar(&o.heap, "heap", cmp.Or(o.heap, "4g"), "heap size of Apache's broker")
	pflag.StringVar(&o.dir, "dir", os.TempDir(), "parent directory of the temporary stores")
	pflag.StringVar(&o.profiles, "profile", "", "run each row once more, and save peregrine's profiles in DIR/ROW")
	if err := pflag.CommandLine.Parse(arguments); err != nil {
		return nil, err
	}
	if o.rounds < 1 || pflag.NArg() > 0 {
		return nil, errors.New("expected only flags, and at least one round; see --help")
	}
	return selectRows(all, o.only)
}

func compareCommand(ctx context.Context, arguments []string) error {
	o := options{duration: 2 * time.Second, applicationDuration: 4 * time.Second, warm: time.Minute}
	selected, err := o.parse(arguments, rows)
	if err != nil {
		return usageError{err}
	}
	return run(ctx, o, selected)
}

func newComparison(o options) *comparison {
	c := &comparison{options: o}
	if o.apache {
		c.sides = append(c.sides, &side{name: apacheName})
	}
	if o.earlier != "" {
		c.sides = append(c.sides, &side{name: earlierName, binary: o.earlier})
	}
	c.sides = append(c.sides, &side{name: peregrineName, binary: o.binary})
	return c
}

// run measures the rows and reports them. A row that fails does not stop the others.
func run(ctx context.Context, o options, selected []*row) (err error) {
	if o.dir, err = os.MkdirTemp(o.dir, "peregrine-compare-"); err != nil {
		return err
	}
	defer os.RemoveAll(o.dir)
	c := newComparison(o)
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
	return err
}
