package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"peregrine/bench/generator"
	"peregrine/bench/measure"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

const (
	// Published figures need rounds of readmeDuration. In shorter rounds, a single pause of the
	// machine decides a p99, and the periodic work of a broker may not occur at all.
	readmeDuration = 15 * time.Second
	readmeRounds   = 3
	// fourLoopsName names a further peregrine in the application rows. A server usually has several
	// event loops, but a small machine has only one by default.
	fourLoopsName = "4-loops" + syncSuffix
	// replicaHeap lets three brokers of Apache fit beside the page cache of a small machine.
	replicaHeap = "2g"
)

// The rows that only the README has. Their titles are in readmeLines.
var (
	largeGRPCRow = &row{name: "grpc-large", setup: withGRPC, mode: "pull", change: func(o *generator.Options) {
		o.Size = 256 << 10
		o.Backlog = 4000
		o.PullBatch = 8 // keeps a response within requestBytesMax, as the draws do
	}}
	backlogRow    = &row{name: "backlog", mode: "catchup", change: func(o *generator.Options) { o.Size = bodyBytes }}
	threeNodesRow = &row{name: "three-nodes", setup: lockedDown, mode: "e2e", change: func(o *generator.Options) {
		o.Size = bodyBytes
		o.Rate = 1000
		o.Poisson = true
		o.Keys = true
		o.Encoding = wire.EncodingJSON
	}}
	startRow = &row{name: "start"}
)

// readmeRows run in this order. Consecutive rows with the same setup share Apache's process.
var readmeRows = slices.Concat(picturedRows, []*row{pullApplicationRow, popApplicationRow, grpcApplicationRow, largeGRPCRow,
	highestRateRow, backlogRow, pipelinedRow, threeNodesRow, startRow})

func parseReadme(arguments []string) (o options, selected []*row, err error) {
	o.rounds = readmeRounds
	pflag.StringVar(&o.binary, "binary", filepath.Join("bin", "peregrine"), "peregrine's binary")
	pflag.StringVar(&o.earlier, "earlier", "", "also measure this binary of the previous release")
	pflag.BoolVar(&o.apache, "apache", true, "also measure Apache RocketMQ "+apacheVersion)
	pflag.StringSliceVar(&o.only, "only", nil, "rows to measure, by name or by a pattern: "+rowNames(readmeRows)+" (default: all)")
	pflag.DurationVar(&o.duration, "duration", readmeDuration, "length of one round")
	pflag.DurationVar(&o.tailDuration, "tail-duration", tailDuration, "replaces --duration for the rows tail-*")
	pflag.DurationVar(&o.warm, "warm", 40*time.Second, "Apache's shortest warm-up for each kind of load, "+
		"which the rows with few requests a second triple")
	pflag.StringVar(&o.heap, "heap", "4g", "heap size of Apache's broker")
	pflag.StringVar(&o.dir, "dir", os.TempDir(), "parent directory of the temporary stores, which need about 30 GB")
	pflag.BoolVar(&o.write, "write", false, "publish the results in both READMEs, "+resultsFile+" and the pictures")
	if err := pflag.CommandLine.Parse(arguments); err != nil {
		return o, nil, err
	}
	if min(o.duration, o.tailDuration) <= 0 || pflag.NArg() > 0 {
		return o, nil, errors.New("expected only flags, and positive durations; see --help")
	}
	isShortened := len(o.only) > 0 || o.duration < readmeDuration || o.tailDuration < tailDuration
	if o.write && (isShortened || !o.apache || o.earlier == "") {
		return o, nil, errors.New("--write publishes all rows of one run, beside Apache and the previous release, with rounds of at " +
			"least their usual length; give --earlier, and leave out --apache, --only, --duration and --tail-duration")
	}
	o.applicationDuration = o.duration
	selected, err = selectRows(readmeRows, o.only)
	return o, selected, err
}

// readmeCommand measures the README's table and pictures. A row that fails does not stop the other
// rows, and is published as failed.
func readmeCommand(ctx context.Context, arguments []string) error {
	o, selected, err := parseReadme(arguments)
	if err != nil {
		return usageError{err}
	}
	if o.dir, err = os.MkdirTemp(o.dir, "peregrine-compare-"); err != nil {
		return err
	}
	defer os.RemoveAll(o.dir)
	o.keep = o.dir
	var host cleanup
	defer host.undo()
	if err := o.prepareVolumes(ctx, &host, selected); err != nil {
		return err
	}
	sides := readmeSides(&o)
	apaches := slices.DeleteFunc(slices.Clone(sides), func(s *side) bool { return !s.isApache() })
	defer stopAll(sides)
	began := time.Now()
	rep := newReadmeReport()
	for _, r := range selected {
		fmt.Fprintln(os.Stderr, time.Now().Format(time.TimeOnly), "row", r.name)
		for _, together := range sidesOfRow(r, sides) {
			c := comparison{options: o, sides: together, suspendable: apaches}
			if r == threeNodesRow || r == startRow {
				stopAll(sides)
				c.heap = replicaHeap
			}
			c.forRow(r).measureReadmeRow(ctx, r, rep)
		}
		if ctx.Err() != nil {
			fmt.Print(rep.markdown())
			return fmt.Errorf("interrupted in the row %s; nothing was published", r.name)
		}
	}
	rep.conditions = fmt.Sprintf("%d interleaved rounds of %v (%g s for the tail, %g s under load) on %s. ",
		o.rounds, o.duration, o.tailDuration.Seconds(), (o.tailDuration/loadedShortening).Seconds(), sysio.Fingerprint(o.dir)) +
		fmt.Sprintf("Apache has a heap of %s, or %s on three nodes.\n", o.heap, replicaHeap)
	if o.earlier != "" {
		version, err := output(o.earlier, "version")
		if err != nil {
			return err
		}
		rep.conditions += fmt.Sprintf("The previous release is %s.\n", version)
	}
	fmt.Fprintf(os.Stderr, "finished in %v\n\n", time.Since(began).Round(time.Second))
	fmt.Print(rep.markdown())
	if o.write {
		err = rep.publish()
	}
	return errors.Join(err, rep.failure())
}

// readmeSides returns each broker in both flush modes. peregrine with its default mode is the last.
func readmeSides(o *options) (sides []*side) {
	add := func(name, binary string, settings map[string]string) {
		settings["flushDiskType"] = "ASYNC_FLUSH"
		if strings.HasSuffix(name, syncSuffix) {
			settings["flushDiskType"] = "SYNC_FLUSH"
		}
		sides = append(sides, &side{name: name, binary: binary, settings: settings})
	}
	for _, suffix := range []string{asyncSuffix, syncSuffix} {
		if o.apache {
			add(apacheName+suffix, "", map[string]string{})
		}
		if o.earlier != "" {
			add(earlierName+suffix, o.earlier, map[string]string{})
		}
		if suffix == syncSuffix {
			add(fourLoopsName, o.binary, loopSettings(4))
		}
		add(peregrineName+suffix, o.binary, map[string]string{})
	}
	return sides
}

// sidesOfRow returns the brokers of a row, in groups whose rounds are interleaved.
func sidesOfRow(r *row, all []*side) [][]*side {
	if !r.isApplication() {
		all = slices.DeleteFunc(slices.Clone(all), func(s *side) bool { return s.name == fourLoopsName })
	}
	inMode := func(suffix string) []*side {
		return slices.DeleteFunc(slices.Clone(all), func(s *side) bool { return !strings.HasSuffix(s.name, suffix) })
	}
	switch {
	case r.isTail():
		return [][]*side{inMode(r.modeSuffix())}
	case r == threeNodesRow || r.isApplication(): // their idle brokers cannot be suspended
		return [][]*side{inMode(asyncSuffix), inMode(syncSuffix)}
	case r == startRow: // Apache's start mostly depends on the heap that it is given
		return [][]*side{all[len(all)-1:]}
	}
	return [][]*side{all}
}

// modeSuffix is for the rows whose setup decides the flush mode.
func (r *row) modeSuffix() string {
	if r.setup == syncFlush {
		return syncSuffix
	}
	return asyncSuffix
}

// measureReadmeRow adds a row to the report, and stops the row's peregrines. Apache keeps running,
// so that it stays warm for the next row.
func (c *comparison) measureReadmeRow(ctx context.Context, r *row, rep *readmeReport) {
	var samples [][]sample
	var err error
	if r == highestRateRow {
		samples, err = c.measureHighestRate(ctx, &rep.p99Bound)
	} else {
		samples, err = c.measureRow(ctx, r)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", r.name, err)
	}
	for i, s := range c.sides {
		if samples != nil {
			rep.add(r, s.name, samples[i])
		} else {
			rep.addError(r, s.name, err)
		}
		if !s.isApache() {
			s.stop()
		}
	}
}

// measureBacklog reads the backlog from the disk again and again, until the passes together have
// lasted for the duration. A backlog that lasts so long in one pass would not fit on a small disk.
func (c *comparison) measureBacklog(ctx context.Context, s *side, duration time.Duration) (total sample, err error) {
	const passMax = 10 * time.Minute
	var messages, cpu, jit, bytes float64
	for total.seconds < duration.Seconds() {
		if err := measure.EvictLog(s.pid, s.logDir()); err != nil {
			return total, err
		}
		readBefore := diskReads(s.pid)
		m, err := c.measureGenerated(ctx, s, backlogRow, passMax, "")
		if err != nil {
			return total, err
		}
		received := m.rate * m.seconds
		read := diskReads(s.pid) - readBefore
		if float64(read) < received*bodyBytes/2 {
			return total, fmt.Errorf("only %d MB of the backlog came from the disk; give --dir a directory on a real disk", read/1e6)
		}
		messages += received
		bytes += float64(read)
		cpu += m.cpu * received
		jit += m.jit * received
		total.seconds += m.seconds
		total.addProblems(m)
	}
	total.rate = messages / total.seconds
	total.cpu = cpu / messages
	total.jit = jit / messages
	limit, err := diskReadRate(s)
	total.bandwidthShare = bytes / total.seconds / limit
	return total, err
}

// diskReadRate returns the bytes a second at which the disk delivers the start of the side's log to
// a program that only reads.
func diskReadRate(s *side) (float64, error) {
	const length = 512 << 20 // less than the backlog, so no part of it is a hole in the file
	if err := measure.EvictLog(s.pid, s.logDir()); err != nil {
		return 0, err
	}
	log, err := os.Open(filepath.Join(s.logDir(), fmt.Sprintf("%020d", 0)))
	if err != nil {
		return 0, err
	}
	defer log.Close()
	began := time.Now()
	read, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, io.LimitReader(log, length), make([]byte, 1<<20))
	return float64(read) / time.Since(began).Seconds(), err
}

// measureStart starts a broker on an empty store, and measures the time to its first acknowledged
// send.
func (c *comparison) measureStart(ctx context.Context, s *side) (m sample, err error) {
	defer s.stop()
	if err := s.createDir(&c.options, asyncFlush); err != nil {
		return m, err
	}
	m.downtime, err = s.timeStart(ctx, &c.options)
	return m, err
}

// suspendOthers leaves the cores to one side. A broker keeps running while a Java application or
// its replicas expect its heartbeats. A signal fails only if the broker has exited, which the next
// run on that broker reports.
func (c *comparison) suspendOthers(active *side, r *row) {
	for _, s := range c.suspendable {
		isNeeded := s == active || (slices.Contains(c.sides, s) && (r.isApplication() || r.setup.isReplicated()))
		switch {
		case s.Broker == nil:
		case isNeeded:
			_ = s.resume()
		default:
			_ = s.suspend()
		}
	}
}
