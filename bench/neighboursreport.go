package bench

import (
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/generator"
	"peregrine/bench/report"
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
	Name        string               `json:"name"`    // of the Neighbour
	Seconds     float64              `json:"seconds"` // that the latencies cover
	Application ApplicationResult    `json:"application"`
	Control     ApplicationResult    `json:"control"`
	Neighbour   report.NeighbourLoad `json:"neighbour"`
	Profile     *cpuprofile.Profile  `json:"profile,omitempty"` // with --profile

	application *report.Report
}

// ApplicationResult is what the small application saw on one server.
type ApplicationResult struct {
	Delivery *report.Latency `json:"delivery"`         // from the intended send time
	Errors   uint64          `json:"errors"`           // failed requests, and lost, repeated or corrupt messages
	Remark   string          `json:"remark,omitempty"` // an example of the errors
}

// neighbourRunOf summarizes a workload whose streams are the application, its control and perhaps a
// neighbour.
func neighbourRunOf(name string, w *report.WorkloadReport) *NeighbourRun {
	resultOf := func(rep *report.Report) ApplicationResult {
		count, example := rep.CountErrors()
		return ApplicationResult{Delivery: rep.Consume.Delivery, Errors: count, Remark: example}
	}
	small := w.Streams[0].Report
	r := &NeighbourRun{Name: name, Seconds: small.Seconds, Application: resultOf(small), Control: resultOf(w.Streams[1].Report),
		Profile: w.Profile, application: small}
	r.Neighbour.Began = small.Began
	r.Neighbour.Until = small.FullUntil
	if len(w.Streams) == 2 {
		return r
	}
	load := w.Streams[2].Report
	r.Seconds = load.FullUntil.Sub(load.Began).Seconds() - small.Conditions.Warmup
	r.Neighbour = report.NeighbourLoad{Began: load.Began, Until: load.FullUntil, Rate: load.ReceivedRate(), Sent: load.Sent,
		Mishandled: load.Mishandled}
	if load.Acked > 0 { // load.Rate would count the idle time after MessageLimit
		r.Neighbour.Rate = float64(load.Acked) / load.LastResponse.Sub(load.Began).Seconds()
	}
	r.Neighbour.Errors, r.Neighbour.Remark = load.CountErrors()
	return r
}

func (r *NeighbourRun) line() string {
	got, control := r.Application.Delivery, r.Control.Delivery
	return fmt.Sprintf("%s: p50 %s (control %s), p99 %s (%s), neighbour %s/s", r.Name,
		report.Duration(got.P50Ns), report.Duration(control.P50Ns), report.Duration(got.P99Ns), report.Duration(control.P99Ns),
		report.Count(int64(r.Neighbour.Rate)))
}

// add records a run that should have lasted for planned.
func (rep *NeighboursReport) add(r *NeighbourRun, planned time.Duration) {
	rep.Runs = append(rep.Runs, r)
	failures, warnings := (*report.Statements)(&rep.Failures), (*report.Statements)(&rep.Warnings)
	check := func(who string, result ApplicationResult) {
		if result.Errors > 0 {
			failures.Add("%s: the %s had %d errors, such as: %s", r.Name, who, result.Errors, result.Remark)
		} else if result.Delivery.Count == 0 {
			failures.Add("%s: no message of the %s was due in %.3f s", r.Name, who, r.Seconds)
		}
	}
	check("application", r.Application)
	check("control", r.Control)

	// A broker may reject some of a neighbour's requests to protect the application. If it serves
	// none, the run has not measured that neighbour.
	if load := r.Neighbour; load.Mishandled != "" {
		failures.Add("%s: the neighbour had %s", r.Name, load.Mishandled)
	} else if load.Errors > 0 && load.Rate == 0 {
		failures.Add("%s: the neighbour had only errors, such as: %s", r.Name, load.Remark)
	} else if load.Rate == 0 && r.Name != noNeighbour {
		failures.Add("%s: the neighbour has put no load on the broker; its threads have the lowest priority, so use an idle machine",
			r.Name)
	} else if load.Errors > 0 {
		warnings.Add("%s: the neighbour had %d errors, such as: %s", r.Name, load.Errors, load.Remark)
	}
	if r.application != nil && r.application.ProfileMissing != "" {
		warnings.Add("%s: %s", r.Name, r.application.ProfileMissing)
	}
	if p50 := r.Control.Delivery.P50Ns; p50 > int64(generator.LateGeneratorBad) {
		warnings.Add("%s: the control's p50 of %s hides the broker's delays; lower --rate, or use an idle machine", r.Name,
			report.Duration(p50))
	}
	if r.Seconds < 0.9*planned.Seconds() {
		warnings.Add("%s: only %.1f s count, because the neighbour reached --max-mib or the end of its backlog", r.Name, r.Seconds)
	}
}

func (rep *NeighboursReport) table() table.Writer {
	t := report.NewTable("neighbour", "p50", "control", "ratio", "p99", "control", "ratio", "max", "errors", "neighbour's rate")
	for _, n := range Neighbours {
		rounds := slices.DeleteFunc(slices.Clone(rep.Runs), func(r *NeighbourRun) bool { return r.Name != n.Name })
		if len(rounds) > 0 {
			t.AppendRow(neighbourRow(n, rounds))
		}
	}
	report.RightAlign(t, 2, 10)
	return t
}

func (rep *NeighboursReport) title() string {
	return fmt.Sprintf("delivery latency of %s messages/s of 1 KiB through %s by %s; the control is %s",
		report.Count(int64(rep.Rate)), rep.Addr, rep.Protocol, rep.Control)
}

const neighboursCaveat = "max and errors cover all rounds; the other figures are medians of the rounds"

func (rep *NeighboursReport) write(w io.Writer, markdown bool) {
	fmt.Fprintf(w, "%s\n\n%s\n\n", rep.title(), report.Render(rep.table(), markdown))
	report.Problems(neighboursCaveat, rep.Warnings, rep.Failures).Write(w)
}

// page has the flame graph of the last run.
func (rep *NeighboursReport) page() *report.Page {
	last := rep.Runs[len(rep.Runs)-1]
	p := &report.Page{Title: rep.title(), Load: rep.title(), Caveat: neighboursCaveat, Warnings: rep.Warnings, Failures: rep.Failures,
		Facts: last.application.Facts()}
	p.Add(rep.table())
	if last.Profile != nil {
		p.Flame = last.Profile.Flame
		p.Results.Add("the flame graph is from the run beside the neighbour %q", last.Name)
	}
	for _, r := range rep.Runs {
		p.Lines = append(p.Lines, report.LineOf(r.Name, r.application))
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
		percentileCells(rounds, func(l *report.Latency) int64 { return l.P50Ns }),
		percentileCells(rounds, func(l *report.Latency) int64 { return l.P99Ns }),
		table.Row{report.Duration(longest), report.Count(failed), report.Count(int64(report.Median(rates))) + "/s"})
}

// percentileCells returns the application's latency, the control's, and their ratio. That is taken
// within each round, because the machine's delays differ between rounds.
func percentileCells(rounds []*NeighbourRun, percentile func(*report.Latency) int64) table.Row {
	var own, control, ratios []float64
	for i, r := range rounds {
		own = append(own, float64(percentile(r.Application.Delivery)))
		control = append(control, float64(percentile(r.Control.Delivery)))
		ratios = append(ratios, own[i]/control[i])
	}
	return table.Row{report.Duration(int64(report.Median(own))), report.Duration(int64(report.Median(control))),
		report.ThreeDigits(report.Median(ratios))}
}
