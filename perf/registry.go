package perf

import (
	"bytes"
	"fmt"
	"io"
	"math"
	"strings"
	"sync"

	"github.com/VictoriaMetrics/metrics"
)

// Registry holds a server's metrics. Create one with NewRegistry. It is safe for concurrent use.
type Registry struct {
	set *metrics.Set

	mu       sync.Mutex // guards families and byName; no callback runs under it
	families []*family
	byName   map[string]*family
}

type metricKind string

const (
	kindGauge     metricKind = "gauge"
	kindCounter   metricKind = "counter"
	kindHistogram metricKind = "histogram"
)

// family groups the series of one metric name, which Prometheus requires to be contiguous.
type family struct {
	name   string
	help   string
	kind   metricKind
	series []series
}

type series struct {
	labels string // `loop="0"`, without braces; empty = none
	write  func(w io.Writer)
}

// NewRegistry returns an empty registry that is independent of the library's global set.
func NewRegistry() *Registry {
	r := &Registry{set: metrics.NewSet(), byName: map[string]*family{}}
	r.set.RegisterMetricsWriter(r.writeFamilies)
	return r
}

// Gauge registers a gauge. name may include labels, as in `peregrine_loop_connections{loop="0"}`.
// read is called once per scrape and must be safe for concurrent use. Gauge panics if name is
// malformed, a duplicate, or registered with another type.
func (r *Registry) Gauge(name, help string, read func() float64) {
	r.add(name, help, kindGauge, func(w io.Writer, full string) {
		metrics.WriteGaugeFloat64(w, full, read())
	})
}

// Counter is like Gauge for a value that never decreases. By convention its name ends in `_total`.
func (r *Registry) Counter(name, help string, read func() uint64) {
	r.add(name, help, kindCounter, func(w io.Writer, full string) {
		metrics.WriteCounterUint64(w, full, read())
	})
}

// Series registers a metric with a dynamic set of series: a counter if total is set, and otherwise
// a gauge. read calls add once per series, with labels of the form `group="a"` or "". name must not
// have labels; otherwise the rules of Gauge apply.
func (r *Registry) Series(name, help string, total bool, read func(add func(labels string, value float64))) {
	kind := kindGauge
	if total {
		kind = kindCounter
	}
	r.add(name, help, kind, func(w io.Writer, full string) {
		read(func(labels string, value float64) {
			name := full
			if labels != "" {
				name += "{" + labels + "}"
			}
			metrics.WriteGaugeFloat64(w, name, value)
		})
	})
}

// Histogram registers a histogram. bounds lists the ascending upper bounds, without +Inf, and is
// retained. snapshot stores the non-cumulative bucket counts in counts and returns the sum of all
// observations. counts has len(bounds)+1 zeroed entries and is valid only during the call.
func (r *Registry) Histogram(name, help string, bounds []float64, snapshot func(counts []uint64) (sum float64)) {
	if err := metrics.ValidateBuckets(bounds); err != nil || len(bounds) == 0 {
		panic(fmt.Sprintf("BUG: histogram %s: bad bounds %v: %v", name, bounds, err))
	}
	base, labels := splitName(name)
	with := func(suffix, extra string) string {
		all := labels
		if extra != "" {
			if all != "" {
				all += ","
			}
			all += extra
		}
		if all == "" {
			return base + suffix
		}
		return base + suffix + "{" + all + "}"
	}
	r.add(name, help, kindHistogram, func(w io.Writer, _ string) {
		counts := make([]uint64, len(bounds)+1)
		sum := snapshot(counts)
		total := uint64(0)
		for i, n := range counts {
			total += n
			le := math.Inf(1)
			if i < len(bounds) {
				le = bounds[i]
			}
			fmt.Fprintf(w, "%s %d\n", with("_bucket", fmt.Sprintf("le=%q", formatBound(le))), total)
		}
		fmt.Fprintf(w, "%s %g\n", with("_sum", ""), sum)
		fmt.Fprintf(w, "%s %d\n", with("_count", ""), total)
	})
}

func formatBound(v float64) string {
	if math.IsInf(v, 1) {
		return "+Inf"
	}
	return fmt.Sprintf("%g", v)
}

func splitName(name string) (base, labels string) {
	base, labels, found := strings.Cut(name, "{")
	if !found {
		return name, ""
	}
	return base, strings.TrimSuffix(labels, "}")
}

func (r *Registry) add(name, help string, kind metricKind, write func(w io.Writer, full string)) {
	if err := metrics.ValidateMetric(name); err != nil {
		panic(fmt.Sprintf("BUG: metric name %q: %v", name, err))
	}
	base, labels := splitName(name)
	r.mu.Lock()
	defer r.mu.Unlock()
	f := r.byName[base]
	if f == nil {
		f = &family{name: base, help: help, kind: kind}
		r.byName[base] = f
		r.families = append(r.families, f)
	}
	if f.kind != kind {
		panic(fmt.Sprintf("BUG: metric %s is registered as %s and as %s", base, f.kind, kind))
	}
	for _, s := range f.series {
		if s.labels == labels {
			panic(fmt.Sprintf("BUG: metric %s is registered twice", name))
		}
	}
	f.series = append(f.series, series{labels: labels, write: func(w io.Writer) { write(w, name) }})
}

// writeFamilies writes every registered family in the order of registration.
func (r *Registry) writeFamilies(w io.Writer) {
	r.mu.Lock()
	families := make([]family, len(r.families))
	for i, f := range r.families {
		families[i] = *f // the series slice is append-only, so a copy of its header is a stable view
	}
	r.mu.Unlock()
	for i := range families {
		f := &families[i]
		if f.help != "" {
			fmt.Fprintf(w, "# HELP %s %s\n", f.name, escapeHelp(f.help))
		}
		fmt.Fprintf(w, "# TYPE %s %s\n", f.name, f.kind)
		for _, s := range f.series {
			s.write(w)
		}
	}
}

func escapeHelp(s string) string {
	return strings.NewReplacer(`\`, `\\`, "\n", `\n`).Replace(s)
}

// WriteTo writes the registered metrics followed by those of the Go runtime and the process. The
// output is buffered, so a panicking callback cannot leave a partial response.
func (r *Registry) WriteTo(w io.Writer) (int64, error) {
	var page bytes.Buffer
	r.set.WritePrometheus(&page)
	metrics.WriteGoMetrics(&page)
	metrics.WriteProcMetrics(&page)
	return page.WriteTo(w)
}
