package main

import (
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench"
	"peregrine/internal/sysio"
	"peregrine/interop"
)

const (
	producerThreads = 32
	producerSize    = 128 // body size in bytes
)

// compareProducer runs Apache's benchmark Producer against each broker alternately. It uses the
// built-in topic BenchmarkTest, which has 1,024 queues.
func compareProducer(ctx context.Context, o options, dir string, theirs, ours interop.Broker) (passed bool, err error) {
	if o.duration < interop.ProducerRunMin {
		return false, fmt.Errorf("--duration %v: the Producer prints nothing before %v", o.duration, interop.ProducerRunMin)
	}
	tools, err := toolchain()
	if err != nil {
		return false, err
	}
	classPath, err := tools.ExampleClassPath(apacheVersion)
	if err != nil {
		return false, err
	}
	machine := sysio.Fingerprint(dir)
	if err := warmApache(ctx, o, theirs, bench.DefaultOptions()); err != nil {
		return false, err
	}
	passed = true
	sides, stats := []side{{apache, theirs}, {peregrine, ours}}, map[string][]interop.ProducerStats{}
	for round := range o.rounds {
		for _, s := range sides {
			home, err := os.MkdirTemp(dir, "producer-")
			if err != nil {
				return false, err
			}
			f, err := interop.RunProducer(ctx, classPath, home, s.broker.NameServer(), producerThreads, producerSize, o.duration)
			if err != nil {
				return false, fmt.Errorf("%s: %w\n%s", s.name, err, s.broker.Logs())
			}
			stats[s.name] = append(stats[s.name], f)
			passed = passed && (f.Failed == 0 || s.name == apache)
			fmt.Fprintf(os.Stderr, "round %d  %-10s %8.0f/s  average %.3f ms  longest %.0f ms  failed %d\n",
				round+1, s.name, f.Rate, f.AverageMs, f.MaxMs, f.Failed)
		}
		slices.Reverse(sides)
	}
	fmt.Printf("Medians of %d interleaved runs of %v, %d threads, %d B; %s; load average %.2f before the first.\n\n",
		o.rounds, o.duration, producerThreads, producerSize, machine, machine.Load[0])
	t := table.NewWriter()
	t.AppendHeader(table.Row{"metric", apache, peregrine, "ratio"})
	add := func(what, format string, metric func(interop.ProducerStats) float64) {
		median := func(name string) float64 {
			var values []float64
			for _, f := range stats[name] {
				values = append(values, metric(f))
			}
			return bench.Median(values)
		}
		a, b := median(apache), median(peregrine)
		t.AppendRow(table.Row{what, fmt.Sprintf(format, a), fmt.Sprintf(format, b), fmt.Sprintf("%.2f", b/a)})
	}
	add("sends per second", "%.0f", func(f interop.ProducerStats) float64 { return f.Rate })
	add("average response time, ms", "%.3f", func(f interop.ProducerStats) float64 { return f.AverageMs })
	add("maximum response time including startup, ms", "%.0f", func(f interop.ProducerStats) float64 { return f.MaxMs })
	fmt.Println(t.RenderMarkdown())
	return passed, nil
}
