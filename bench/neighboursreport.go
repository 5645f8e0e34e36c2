package bench

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"peregrine/bench/cpuprofile"

	"github.com/jedib0t/go-pretty/v6/table"
)

// NeighboursReport is the result of `bench neighbours`, as written by --json.
type NeighboursReport struct {
	Addr     string          `json:"addr"`
	Control  string          `json:"control"`
	Protocol string          `json:"protocol"`
	Rate     float64         `json:"rate"` // of the application, in messages per second
	Runs     []*NeighbourRun `json:"runs"`
	Warnings []string        `json:"warnings,omitempty"`
	Failures []string        `json:"failures,omitempty"` // any entry makes the exit code 1
}

// NeighbourRun is one round beside one neighbour.
type NeighbourRun struct {
	Name        string              `json:"name"`    // of the Neighbour
	Seconds     float64             `json:"seconds"` // that the latencies cover
	Application ApplicationResult   `json:"application"`
	Control     ApplicationResult   `json:"control"`
	Neighbour   NeighbourLoad       `json:"neighbour"`
	Profile     *cpuprofile.Profile `json:"profile,omitempty"` // with --profile

	application *Report
}

// ApplicationResult is what the small application saw on one server.
type ApplicationResult struct {
	Delivery *Latency `json:"delivery"`         // from the intended send time
	Errors   uint64   `json:"errors"`           // failed requests, and lost, repeated or corrupt messages
	Remark   string   `json:"remark,omitempty"` // an example of the errors
}

// NeighbourLoad is what a neighbour achieved in one run, including the warm-up.
type NeighbourLoad struct {
	Rate   float64 `json:"rate"` // messages or handshakes per second
	Sent   uint64  `json:"sent"`
	Errors uint64  `json:"errors"`
	Remark string  `json:"remark,omitempty"` // an example of the errors

	mishandled string // see describeMishandled
}

// neighbourRunOf summarizes a workload whose streams are the application, its control and perhaps a
// neighbour.
func neighbourRunOf(name string, w *WorkloadReport) *NeighbourRun {
	resultOf := func(rep *Report) ApplicationResult {
		count, example := rep.countErrors()
		return ApplicationResult{Delivery: rep.Consume.Delivery, Errors: count, Remark: example}
	}
	small := w.Streams[0].Report
	r := &NeighbourRun{Name: name, Seconds: small.Seconds, Application: resultOf(small), Control: resultOf(w.Streams[1].Report),
		Profile: w.Profile, application: small}
	if len(w.Streams) == 2 {
		return r
	}
	load := w.Streams[2].Report
	r.Seconds = load.fullUntil.Sub(load.began).Seconds() - small.Conditions.Warmup
	r.Neighbour = NeighbourLoad{Rate: load.received(), Sent: load.Sent, mishandled: load.mishandled}
	if load.Acked > 0 { // load.Rate would count the idle time after MessageLimit
		r.Neighbour.Rate = float64(load.Acked) / load.lastResponse.Sub(load.began).Seconds()
	}
	r.Neighbour.Errors, r.Neighbour.Remark = load.countErrors()
	return r
}

// countErrors returns how many messages or requests went wrong in any way, and an example.
func (rep *Report) countErrors() (count uint64, example string) {
	if rep.Skipped > 0 {
		count = rep.Skipped
		example = "too many sends were in flight"
	}
	for _, e := range rep.Errors {
		count += e.Count
		example = fmt.Sprintf("%s (%s)", e.Name, e.Remark)
	}
	for _, g := range cmp.Or(rep.Consume, &ConsumeResult{}).Groups {
		if wrong := g.Lost + g.Duplicates + g.Corrupt; wrong > 0 {
			count += wrong
			example = fmt.Sprintf("%d not received, %d duplicates, %d corrupt", g.Lost, g.Duplicates, g.Corrupt)
		}
	}
	return count, example
}

func (r *NeighbourRun) line() string {
	got, control := r.Application.Delivery, r.Control.Delivery
	return fmt.Sprintf("%s: p50 %s (control %s), p99 %s (%s), neighbour %s/s", r.Name,
		short(got.P50Ns), short(control.P50Ns), short(got.P99Ns), short(control.P99Ns), grouped(int64(r.Neighbour.Rate)))
}

// add records a run that should have lasted for planned.
func (rep *NeighboursReport) add(r *NeighbourRun, planned time.Duration) {
	rep.Runs = append(rep.Runs, r)
	failures, warnings := (*statements)(&rep.Failures), (*statements)(&rep.Warnings)
	check := func(who string, result ApplicationResult) {
		if result.Errors > 0 {
			failures.add("%s: the %s had %d errors, such as: %s", r.Name, who, result.Errors, result.Remark)
		} else if result.Delivery.Count == 0 {
			failures.add("%s: no message of the %s was due in %.3f s", r.Name, who, r.Seconds)
		}
	}
	check("application", r.Application)
	check("control", r.Control)

	// A broker may reject some of a neighbour's requests to protect the application. If it serves
	// none, the run has not measured that neighbour.
	if load := r.Neighbour; load.mishandled != "" {
		failures.add("%s: the neighbour had %s", r.Name, load.mishandled)
	} else if load.Errors > 0 && load.Rate == 0 {
		failures.add("%s: the neighbour had only errors, such as: %s", r.Name, load.Remark)
	} else if load.Errors > 0 {
		warnings.add("%s: the neighbour had %d errors, such as: %s", r.Name, load.Errors, load.Remark)
	}
	if r.application != nil && r.application.profileMissing != "" {
		warnings.add("%s: %s", r.Name, r.application.profileMissing)
	}
	if p50 := r.Control.Delivery.P50Ns; p50 > int64(lateGeneratorBad) {
		warnings.add("%s: the control's p50 of %s hides the broker's delays; lower --rate, or use an idle machine", r.Name, short(p50))
	}
	if r.Seconds < 0.9*planned.Seconds() {
		warnings.add("%s: only %.1f s count, because the neighbour reached --max-mib or the end of its backlog", r.Name, r.Seconds)
	}
}

func (rep *NeighboursReport) table() table.Writer {
	t := newTable("neighbour", "p50", "control", "ratio", "p99", "control", "ratio", "max", "errors", "neighbour's rate")
	for _, n := range Neighbours {
		rounds := slices.DeleteFunc(slices.Clone(rep.Runs), func(r *NeighbourRun) bool { return r.Name != n.Name })
		if len(rounds) > 0 {
			t.AppendRow(neighbourRow(n, rounds))
		}
	}
	rightAlign(t, 2, 10)
	return t
}

func (rep *NeighboursReport) title() string {
	return fmt.Sprintf("delivery latency of %s messages/s of 1 KiB through %s by %s; the control is %s",
		grouped(int64(rep.Rate)), rep.Addr, rep.Protocol, rep.Control)
}

const neighboursCaveat = "max and errors cover all rounds; the other figures are medians of the rounds"

func (rep *NeighboursReport) write(w io.Writer, markdown bool) {
	fmt.Fprintf(w, "%s\n\n%s\n\n", rep.title(), render(rep.table(), markdown))
	problems(neighboursCaveat, rep.Warnings, rep.Failures).write(w)
}

// page has the flame graph of the last run.
func (rep *NeighboursReport) page() *page {
	last := rep.Runs[len(rep.Runs)-1]
	p := &page{Title: rep.title(), Load: rep.title(), Caveat: neighboursCaveat, Warnings: rep.Warnings, Failures: rep.Failures,
		Facts: last.application.conditions()}
	p.add(rep.table())
	if last.Profile != nil {
		p.Flame = last.Profile.Flame
		p.Results.add("the flame graph is from the run beside the neighbour %q", last.Name)
	}
	for _, r := range rep.Runs {
		p.Lines = append(p.Lines, lineOf(r.Name, r.application))
	}
	return p
}

func neighbourRow(n *Neighbour, rounds []*NeighbourRun) table.Row {
	var longest, failed int64
	var rates []float64
	for _, r := range rounds {
		longest = max(longest, r.Application.Delivery.MaxNs)
		failed += int64(r.Application.Errors)
		rates = append(rates, r.Neighbour.Rate)
	}
	return slices.Concat(table.Row{n.Title},
		percentileCells(rounds, func(l *Latency) int64 { return l.P50Ns }),
		percentileCells(rounds, func(l *Latency) int64 { return l.P99Ns }),
		table.Row{short(longest), grouped(failed), grouped(int64(Median(rates))) + "/s"})
}

// percentileCells returns the application's latency, the control's, and their ratio. That is taken
// within each round, because the machine's delays differ between rounds.
func percentileCells(rounds []*NeighbourRun, percentile func(*Latency) int64) table.Row {
	var own, control, ratios []float64
	for i, r := range rounds {
		own = append(own, float64(percentile(r.Application.Delivery)))
		control = append(control, float64(percentile(r.Control.Delivery)))
		ratios = append(ratios, own[i]/control[i])
	}
	return table.Row{short(int64(Median(own))), short(int64(Median(control))), digits3(Median(ratios))}
}
