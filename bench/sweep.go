package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/bench/generator"
	"peregrine/bench/report"
)

const (
	sweepPointsMax = 40
	sweepFactorMax = 100
	sweepHoldsMax  = 8    // confirmation attempts, at decreasing rates
	sweepPrecision = 1.05 // ratio of failing to passing rate at which the search stops
	sweepHoldStep  = 0.8  // rate multiplier after a failed confirmation
)

// sweep measures latency by rate and finds the largest rate within a latency limit.
type sweep struct {
	Conditions *report.Conditions `json:"conditions"` // of the first step; only the rate varies

	LimitNs   time.Duration  `json:"limitNs"` // of the 99th percentile
	Points    []SweepPoint   `json:"points"`  // by rate
	Knee      float64        `json:"knee"`    // see kneeOf; 0 if none
	Largest   float64        `json:"largest"` // largest confirmed rate; 0 if none
	Hold      *report.Report `json:"hold,omitempty"`
	HoldTimes []SweepPoint   `json:"holds,omitempty"` // all confirmation attempts
	Ended     string         `json:"ended,omitempty"` // reason for ending early

	// Failures describe the steps in which a message was lost, duplicated or corrupt. Any entry
	// makes the exit code 1, even if a retry or a lower rate has passed.
	Failures []string `json:"failures,omitempty"`

	first *report.Report
	upTo  float64 // upper bound of the search
}

// SweepPoint is one step of a sweep.
type SweepPoint struct {
	Rate    float64 `json:"rate"` // target rate
	Reached float64 `json:"reached"`
	P50Ns   int64   `json:"p50Ns"`
	P99Ns   int64   `json:"p99Ns"`
	P999Ns  int64   `json:"p99_9Ns"`
	MaxNs   int64   `json:"maxNs"`
	Good    bool    `json:"good"`          // reached its rate within the limit, without failures
	Why     string  `json:"why,omitempty"` // reason if not Good
	Seconds float64 `json:"seconds"`
	CPUNs   float64 `json:"cpuNs,omitempty"` // of the broker, per message

	Busy  map[report.Stage]float64 `json:"busy,omitempty"`  // see BrokerCPU.Busy
	Limit *report.Limit            `json:"limit,omitempty"` // if not Good

	fullest report.StageLoad
}

func sweepCommand(name string, m *mode) *cobra.Command {
	from := 1000.0
	upTo := float64(generator.RateMax)
	factor := 1.6
	limit := 5 * time.Millisecond
	hold := 30 * time.Second
	var out outputs
	cmd := &cobra.Command{
		Use:   name,
		Short: "Find the highest rate whose p99 latency stays within a limit",
		Long: `Measure latency at increasing rates, find the highest rate whose p99 stays within --p99, and
confirm it with a longer run. --duration applies to each step. The default workload is send.
--profile shows the broker's costs in the longer run.`,
	}
	fs := cmd.Flags()
	options := m.bindFlags(fs, []string{"rate", "hdr"})
	fs.Float64Var(&from, "from", from, "send rate of the benchmark's first step, in messages per second")
	fs.Float64Var(&upTo, "up-to", upTo, "highest send rate to try, in messages per second")
	fs.Float64Var(&factor, "factor", factor, "multiply the send rate by this factor from one step of the benchmark to the next")
	fs.DurationVar(&limit, "p99", limit, "limit on p99 latency (delivery time for e2e and mixed, otherwise response time)")
	fs.DurationVar(&hold, "hold", hold, "how long to run at the highest rate found, to confirm that latency stays within --p99")
	return withWorkload(cmd, options, &out, func(ctx context.Context, o generator.Options, stdout, stderr io.Writer) error {
		switch {
		case !(upTo > 0 && upTo <= generator.RateMax):
			return usageErrorf("--up-to %g: expected a rate above 0 and at most %d", upTo, generator.RateMax)
		case !(from > 0 && from <= upTo):
			return usageErrorf("--from %g: expected a rate above 0 and at most --up-to %g", from, upTo)
		case !(factor >= sweepPrecision && factor <= sweepFactorMax):
			return usageErrorf("--factor %g: expected %g to %d", factor, sweepPrecision, sweepFactorMax)
		case limit <= 0:
			return usageErrorf("--p99 %v: expected a time above 0s", limit)
		case hold < time.Second || hold > generator.DurationMax:
			return usageErrorf("--hold %v: expected 1s to %v", hold, generator.DurationMax)
		}
		s := &sweep{LimitNs: limit, upTo: upTo}
		if err := s.run(ctx, o, from, upTo, factor, hold, stderr); err != nil {
			if len(s.Points) == 0 {
				return fmt.Errorf("nothing was measured: %w", err)
			}
			fmt.Fprintln(stderr, "peregrine bench sweep:", err)
			s.Ended = err.Error() // still report the completed steps
		}
		return cmp.Or(out.write(stdout, stderr, s.write, s, s.page), failIf(s.Largest == 0 || len(s.Failures) > 0))
	})
}

// run raises the rate until a step fails, bisects, and confirms the result with a longer run.
func (s *sweep) run(ctx context.Context, o generator.Options, from, upTo, factor float64, hold time.Duration, notes io.Writer) error {
	defer func() { // also after an error, since the completed steps are still reported
		slices.SortFunc(s.Points, func(a, b SweepPoint) int { return int(math.Copysign(1, a.Rate-b.Rate)) })
		s.Knee = kneeOf(s.Points)
	}()
	profileDir := o.ProfileDir
	o.ProfileDir = ""
	search := rateSearch{upTo: upTo, factor: factor}
	for rate := from; rate > 0 && len(s.Points) < sweepPointsMax; {
		p, err := s.measure(ctx, o, rate, notes)
		if p.Rate > 0 { // even if a retry was interrupted
			s.Points = append(s.Points, p)
		}
		if err != nil {
			return err
		}
		rate = search.next(rate, p.Good)
	}

	o.Duration = hold
	o.ProfileDir = profileDir
	for rate := search.good; rate > 0 && len(s.HoldTimes) < sweepHoldsMax; rate *= sweepHoldStep {
		p, rep, err := s.try(ctx, o, rate, notes)
		if err != nil {
			return err
		}
		s.HoldTimes = append(s.HoldTimes, p)
		if p.Good {
			s.Largest = rate
			s.Hold = rep
			break
		}
	}
	return nil
}

// rateSearch chooses the rates of a sweep.
type rateSearch struct {
	upTo, factor float64
	good         float64 // the highest rate that has passed, or 0
	bad          float64 // the lowest rate that has failed, or 0
}

// next records the result at a rate and returns the next rate, or 0 if the search is over.
func (s *rateSearch) next(rate float64, passed bool) float64 {
	if passed {
		s.good = max(s.good, rate)
	} else if s.bad == 0 || rate < s.bad {
		s.bad = rate
	}
	switch {
	case s.bad == 0 && rate >= s.upTo, s.bad > 0 && s.good == 0:
		return 0 // the highest rate passed, or the lowest failed
	case s.bad == 0:
		return min(rate*s.factor, s.upTo)
	case s.bad/s.good <= sweepPrecision:
		return 0
	}
	return math.Sqrt(s.good * s.bad)
}

// measure returns the last attempt at a rate. After a failed first attempt, the rate passes if the
// next two do, so that one machine hiccup does not end the search.
func (s *sweep) measure(ctx context.Context, o generator.Options, rate float64, notes io.Writer) (last SweepPoint, err error) {
	for attempt := range 3 {
		p, _, err := s.try(ctx, o, rate, notes)
		if err != nil {
			return last, err
		}
		last = p
		passedAtOnce := attempt == 0 && p.Good
		failedAgain := attempt > 0 && !p.Good
		if passedAtOnce || failedAgain {
			break
		}
	}
	return last, nil
}

// try runs the workload once at a rate.
func (s *sweep) try(ctx context.Context, o generator.Options, rate float64, notes io.Writer) (SweepPoint, *report.Report, error) {
	o.Rate = rate
	if len(s.Points) > 0 {
		o.ProbeDir = "" // the device has been measured
	}
	rep, err := generator.Run(ctx, o, notes)
	if ctx.Err() != nil {
		err = generator.ErrInterrupted
	}
	if err != nil {
		return SweepPoint{}, nil, err
	}
	if s.first == nil {
		s.first = rep
		s.Conditions = &rep.Conditions
	}

	if rep.Mishandled != "" {
		s.Failures = append(s.Failures, fmt.Sprintf("at %s messages/s, the consumers had %s", report.Count(int64(rate)), rep.Mishandled))
	}
	p := s.evaluate(rate, rep)
	why := ""
	if !p.Good {
		why = "  " + p.Why
	}
	fmt.Fprintf(notes, "%9s messages/s: p50 %s, p99 %s, p99.9 %s%s\n",
		report.Count(int64(rate)), report.Duration(p.P50Ns), report.Duration(p.P99Ns), report.Duration(p.P999Ns), why)
	return p, rep, nil
}

func (s *sweep) evaluate(rate float64, rep *report.Report) SweepPoint {
	l, what := rep.MainLatency()
	p := SweepPoint{Rate: rate, Reached: rep.Rate, P50Ns: l.P50Ns, P99Ns: l.P99Ns, P999Ns: l.P999Ns, MaxNs: l.MaxNs, Seconds: rep.Seconds}
	p.CPUNs = rep.CPUPerMessage()
	// Generator lag only increases latencies, so a step within the limit still passes.
	lateOnly := slices.Equal(rep.Failures, []string{rep.LagFailure}) && l.P99Ns <= int64(s.LimitNs)
	switch {
	case len(rep.Failures) > 0 && !lateOnly:
		p.Why = rep.Failures[0]
	case l.P99Ns > int64(s.LimitNs):
		p.Why = fmt.Sprintf("%s p99 above %v", what, s.LimitNs)
	default:
		p.Good = true
	}
	p.Busy = rep.Busy()
	p.fullest = rep.Fullest()
	if !p.Good {
		p.Limit = rep.FindLimit()
	}
	return p
}

// kneeOf returns the rate after which latency rises steeply, or 0 if there is no clear one. It
// picks the point farthest below the chord of log(p99) over rate, with both axes normalized. points
// must be sorted by rate.
func kneeOf(points []SweepPoint) (rate float64) {
	if len(points) < 3 {
		return 0
	}
	first, last := points[0], points[len(points)-1]
	height := math.Log(float64(last.P99Ns) / float64(first.P99Ns))
	if height <= 0 {
		return 0
	}
	const least = 0.1
	farthest := least
	for _, p := range points {
		x := (p.Rate - first.Rate) / (last.Rate - first.Rate)
		y := math.Log(float64(p.P99Ns)/float64(first.P99Ns)) / height
		if x-y > farthest {
			farthest, rate = x-y, p.Rate
		}
	}
	return rate
}

func (s *sweep) table() table.Writer {
	t := report.NewTable("messages/s", "reached", "p50", "p99", "p99.9", "max", "CPU per message", "fullest", "seconds", "")
	row := func(p SweepPoint, word string) {
		if !p.Good {
			word = p.Why
		}
		t.AppendRow(table.Row{report.Count(int64(p.Rate)), report.Count(int64(p.Reached)), report.Duration(p.P50Ns),
			report.Duration(p.P99Ns), report.Duration(p.P999Ns),
			report.Duration(p.MaxNs), report.CPUTime(p.CPUNs), p.fullest, report.ThreeDigits(p.Seconds), word})
	}
	for _, p := range s.Points {
		word := ""
		if p.Rate == s.Knee {
			word = "knee"
		}
		row(p, word)
	}
	for _, p := range s.HoldTimes {
		row(p, "confirmed")
	}
	report.RightAlign(t, 1, 9)
	return t
}

func (s *sweep) summary() string {
	if s.Ended != "" {
		return "ended early (" + s.Ended + "), no rate is confirmed"
	}
	if s.Largest == 0 {
		return fmt.Sprintf("no rate keeps p99 below %v", s.LimitNs)
	}
	if s.Largest == s.upTo {
		return fmt.Sprintf("%s messages/s keeps p99 below %v, confirmed over %.0f s; higher rates were not tried (--up-to)",
			report.Count(int64(s.Largest)), s.LimitNs, s.Hold.Seconds)
	}
	return fmt.Sprintf("%s messages/s is the largest rate that keeps p99 below %v, confirmed over %.0f s",
		report.Count(int64(s.Largest)), s.LimitNs, s.Hold.Seconds)
}

func (s *sweep) write(w io.Writer, markdown bool) {
	s.first.WriteConditions(w)
	fmt.Fprintf(w, "\n%s\n\n- %s\n", report.Render(s.table(), markdown), s.summary())
	s.findings().Write(w)
	report.Problems("", s.warnings(), s.Failures).Write(w)
	s.Hold.WriteProfile(w, markdown)
}

func (s *sweep) findings() (all report.Statements) {
	if s.Knee > 0 {
		all.Add("latency rises steeply above %s messages/s", report.Count(int64(s.Knee)))
	}
	if last := s.Points[len(s.Points)-1]; last.Limit != nil {
		all.Add("at %s messages/s, %s", report.Count(int64(last.Rate)), last.Limit)
	}
	return all
}

func (s *sweep) warnings() []string {
	return report.Warnings([]*report.Report{s.first, cmp.Or(s.Hold, s.first)})
}

func (s *sweep) page() *report.Page {
	p := report.NewPage(s.first)
	p.Title = "sweep: " + s.summary()
	p.Results = s.findings()
	p.Warnings = s.warnings()
	p.Failures = s.Failures
	p.SetFlame(s.Hold)
	p.Add(s.table())
	for _, x := range s.Points {
		p.Points = append(p.Points, report.PagePoint{Rate: x.Rate, P50: float64(x.P50Ns) / 1e6, P99: float64(x.P99Ns) / 1e6,
			P999: float64(x.P999Ns) / 1e6})
	}
	if s.Hold != nil {
		p.Headline = report.Headline([]*report.Report{s.Hold})
		p.Lines = append(p.Lines, report.LineOf(report.Count(int64(s.Largest))+" messages/s", s.Hold))
	}
	return p
}
