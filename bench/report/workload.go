package report

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/workload"
)

// WorkloadReport is the result of one run of a workload file.
type WorkloadReport struct {
	// Conditions has the machine and the brokers. Its Command is the name of the workload.
	Conditions Conditions     `json:"conditions"`
	Streams    []StreamReport `json:"streams"`

	// BrokerCPU is for all streams together, because a broker does not tell which stream has caused
	// its work.
	BrokerCPU        *BrokerCPU          `json:"brokerCpu,omitempty"`
	BrokerCPUMissing string              `json:"brokerCpuMissing,omitempty"`
	Profile          *cpuprofile.Profile `json:"profile,omitempty"`

	Warnings []string `json:"warnings,omitempty"`
	Failures []string `json:"failures,omitempty"`

	Whole Report `json:"-"` // what the streams have in common
}

// StreamReport is the result of one stream.
type StreamReport struct {
	Name  string        `json:"name"`
	Kind  workload.Kind `json:"kind"`
	Limit *Limit        `json:"limit,omitempty"` // if the stream has missed its rate
	*Report
}

// WorkloadReportOf joins the reports of the streams, whose Command is the name of the stream.
func WorkloadReportOf(name string, reports []*Report) *WorkloadReport {
	first := reports[0]
	w := &WorkloadReport{Conditions: first.Conditions, Profile: first.Profile, BrokerCPUMissing: first.BrokerCPUMissing,
		Warnings: Warnings(reports)}
	w.Conditions.Command = name
	w.Whole = Report{Conditions: w.Conditions, Seconds: first.Seconds, BrokerCPUMissing: w.BrokerCPUMissing, Profile: w.Profile,
		Warnings: w.Warnings}
	for _, rep := range reports {
		s := StreamReport{Name: rep.Conditions.Command, Kind: rep.StreamKind, Report: rep}
		if rep.HasMissedRate {
			s.Limit = rep.FindLimit()
		}
		for _, failure := range s.failures() {
			w.Failures = append(w.Failures, "stream "+s.Name+": "+failure)
		}
		w.Whole.add(rep)
		if cpu := rep.BrokerCPU; cpu != nil && (w.BrokerCPU == nil || cpu.Cores > w.BrokerCPU.Cores) {
			w.BrokerCPU = cpu // the streams can be on different brokers
		}
		rep.BrokerCPU = nil
		rep.Profile = nil
		w.Streams = append(w.Streams, s)
	}
	if w.BrokerCPU != nil {
		w.BrokerCPU.PerMessageNs = 1e9 * w.BrokerCPU.Cores / max(w.Whole.Rate, 1)
	}
	w.Whole.BrokerCPU = w.BrokerCPU
	return w
}

// add counts a stream for the report of all streams.
func (rep *Report) add(stream *Report) {
	rep.Rate += stream.Rate
	rep.NetworkIn += stream.NetworkIn
	rep.NetworkOut += stream.NetworkOut
	rep.Stored += stream.Stored
	rep.GeneratorCores = max(rep.GeneratorCores, stream.GeneratorCores) // each has measured the whole process
	if stream.Consume != nil {
		rep.Consume = &ConsumeResult{}
	}
}

// failures does not blame the broker for a rate that the generator could not offer.
func (s StreamReport) failures() []string {
	if s.Limit == nil {
		return s.Failures
	}
	return append([]string{s.Limit.String()}, s.Failures...)
}

// figures implements measured.
func (w *WorkloadReport) figures() (all []Spread) {
	if cpu := w.Whole.CPUPerMessage(); cpu > 0 {
		all = append(all, SpreadOf(CPUFigure, []float64{cpu}, CPUTime))
	}
	for _, s := range w.Streams {
		for _, f := range s.figures() {
			isOfGenerator := strings.Contains(f.Name, "generator") && f.Name != JitterFigure
			repeatsResponse := strings.HasPrefix(f.Name, "service") && s.Response != nil
			if !isOfGenerator && !repeatsResponse {
				f.Name = s.Name + ": " + f.Name
				all = append(all, f)
			}
		}
	}
	return all
}

func (w *WorkloadReport) Facts() (all Statements) {
	c := &w.Conditions
	for _, b := range c.Brokers {
		b.Queues = 0 // those of the first stream
		all.Add("broker: %s", b)
	}
	all.Add("machine: %s; load %.2f", c.Machine, c.Machine.Load[0])
	all.Add("run: %.1f s after %.1f s of warm-up, generator using %.2f cores", w.Whole.Seconds, c.Warmup, w.Whole.GeneratorCores)
	return all
}

func (w *WorkloadReport) results() (all Statements) {
	all.Add("rate: %s messages/s acknowledged", Count(int64(w.Whole.Rate)))
	w.Whole.describeBroker(&all)
	for _, s := range w.Streams {
		if s.Reconnects > 0 || s.OutageMax > 0 {
			all.Add("stream %s: %d reconnects, longest outage %v", s.Name, s.Reconnects, s.OutageMax.Round(time.Millisecond))
		}
	}
	return all
}

// rateText keeps the fraction of a rare stream's rate.
func rateText(rate float64) string {
	if rate < 10 {
		return ThreeDigits(rate)
	}
	return Count(int64(rate))
}

// shortAt formats the median of a percentile of distributions, which may be nil or empty.
func shortAt(at func(*Latency) int64, distributions ...*Latency) string {
	var values []float64
	for _, l := range distributions {
		if l != nil && l.Count > 0 {
			values = append(values, float64(at(l)))
		}
	}
	if len(values) == 0 {
		return "-"
	}
	return Duration(int64(Median(values)))
}

func p50(l *Latency) int64     { return l.P50Ns }
func p99(l *Latency) int64     { return l.P99Ns }
func longest(l *Latency) int64 { return l.MaxNs }

func (w *WorkloadReport) streamTable() table.Writer {
	t := NewTable("stream", "kind", "protocol", "messages/s", "send p50", "p99", "delivery p50", "p99", "max", "missing", "repeated",
		"reordered")
	for _, s := range w.Streams {
		consumed, sent := cmp.Or(s.Consume, &ConsumeResult{}), cmp.Or(s.Response, s.Service)
		var lost, repeated, reordered uint64
		for _, g := range consumed.Groups {
			lost += g.Lost
			repeated += g.Duplicates
			reordered += g.Reordered
		}
		got := consumed.Delivery
		t.AppendRow(table.Row{s.Name, s.Kind, s.Conditions.Protocol, rateText(s.Rate), shortAt(p50, sent), shortAt(p99, sent),
			shortAt(p50, got), shortAt(p99, got), shortAt(longest, got), lost, repeated, reordered})
	}
	RightAlign(t, 4, 12)
	return t
}

// phaseTable has the medians of the rounds, and their slowest recovery. A round that was
// interrupted lacks its last phases.
func phaseTable(rounds []*WorkloadReport) table.Writer {
	t := NewTable("stream", "phase", "at second", "messages/s", "send p99", "delivery p50", "p99", "largest backlog", "recovery")
	for i, s := range rounds[0].Streams {
		for j, p := range s.Phases {
			var all []PhaseResult
			for _, w := range rounds {
				if phases := w.Streams[i].Phases; j < len(phases) {
					all = append(all, phases[j])
				}
			}
			t.AppendRow(append(table.Row{s.Name, p.Name, p.Second}, phaseCells(all)...))
		}
	}
	RightAlign(t, 3, 9)
	return t
}

func phaseCells(rounds []PhaseResult) table.Row {
	var rates, backlogs, recoveries []float64
	var responses, deliveries []*Latency
	for _, p := range rounds {
		rates = append(rates, p.Rate)
		backlogs = append(backlogs, float64(p.BacklogMax))
		responses = append(responses, p.Response)
		deliveries = append(deliveries, p.Delivery)
		if p.EndsBurst {
			recoveries = append(recoveries, *cmp.Or(p.RecoverySeconds, new(math.Inf(1))))
		}
	}
	return table.Row{rateText(Median(rates)), shortAt(p99, responses...), shortAt(p50, deliveries...), shortAt(p99, deliveries...),
		Count(int64(Median(backlogs))), describeSlowest(recoveries)}
}

func describeSlowest(recoveries []float64) string {
	if len(recoveries) == 0 {
		return ""
	}
	switch seconds := slices.Max(recoveries); seconds {
	case math.Inf(1):
		return "not within the run"
	case 0:
		return "at once"
	default:
		return fmt.Sprintf("within %.0f s", seconds)
	}
}

func (w *WorkloadReport) StreamTables() []table.Writer {
	all := []table.Writer{w.streamTable()}
	if w.Streams[0].Phases != nil {
		all = append(all, phaseTable([]*WorkloadReport{w}))
	}
	var failed Report
	for _, s := range w.Streams {
		for _, e := range s.Errors {
			e.Name = s.Name + ": " + e.Name
			failed.Errors = append(failed.Errors, e)
		}
	}
	if len(failed.Errors) > 0 {
		all = append(all, failed.errorTable())
	}
	return all
}

// WorkloadRuns holds the rounds of `bench run`.
type WorkloadRuns struct {
	Rounds []*WorkloadReport `json:"rounds"`
	Spread []Spread          `json:"spread"`
	Ended  string            `json:"ended,omitempty"` // reason for ending early
}

func (rs *WorkloadRuns) Failures() (all []string) {
	if rs.Ended != "" {
		all = append(all, fmt.Sprintf("ended early, after %d rounds: %s", len(rs.Rounds), rs.Ended))
	}
	for i, w := range rs.Rounds {
		for _, failure := range w.Failures {
			if len(rs.Rounds) > 1 {
				failure = fmt.Sprintf("run %d: %s", i+1, failure)
			}
			all = append(all, failure)
		}
	}
	return all
}

// summary returns the results of a single round, or the spread of several rounds.
func (rs *WorkloadRuns) summary() (Statements, []table.Writer) {
	w := rs.Rounds[0]
	if len(rs.Rounds) == 1 {
		return w.results(), append(w.StreamTables(), w.Whole.profileTables()...)
	}
	spread := spreadTable(len(rs.Rounds), rs.Spread)
	if w.Streams[0].Phases == nil {
		return nil, []table.Writer{spread}
	}
	note := Statements{"each phase has the medians of the rounds, and their slowest recovery"}
	return note, []table.Writer{spread, phaseTable(rs.Rounds)}
}

func (rs *WorkloadRuns) Write(out io.Writer, markdown bool) {
	first := rs.Rounds[0]
	results, tables := rs.summary()
	fmt.Fprintf(out, "%s\n\n", first.Conditions.Command)
	append(first.Facts(), results...).Write(out)
	for _, t := range tables {
		fmt.Fprintf(out, "\n%s\n", Render(t, markdown))
	}
	fmt.Fprintln(out)
	Problems("", first.Warnings, rs.Failures()).Write(out)
}

func (rs *WorkloadRuns) Page() *Page {
	first := rs.Rounds[0]
	name := first.Conditions.Command
	p := &Page{Title: name, Load: name, Facts: first.Facts(), Warnings: first.Warnings, Failures: rs.Failures(),
		Phases: first.Streams[0].Phases}
	results, tables := rs.summary()
	p.Results = results
	for _, t := range tables {
		p.Add(t)
	}
	p.SetFlame(&first.Whole)
	for i, w := range rs.Rounds {
		for _, s := range w.Streams {
			label := s.Name
			if len(rs.Rounds) > 1 {
				label += fmt.Sprint(", run ", i+1)
			}
			p.Lines = append(p.Lines, LineOf(label, s.Report))
		}
	}
	return p
}
