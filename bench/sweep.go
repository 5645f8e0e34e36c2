package bench

import (
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"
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
	Conditions *Conditions `json:"conditions"` // of the first step; only the rate varies

	LimitNs   time.Duration `json:"limitNs"` // of the 99th percentile
	Points    []SweepPoint  `json:"points"`  // by rate
	Knee      float64       `json:"knee"`    // see kneeOf; 0 if none
	Largest   float64       `json:"largest"` // largest confirmed rate; 0 if none
	Hold      *Report       `json:"hold,omitempty"`
	HoldTimes []SweepPoint  `json:"holds,omitempty"` // all confirmation attempts
	Ended     string        `json:"ended,omitempty"` // reason for ending early

	first *Report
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
}

func sweepCommand(name string, m *mode) *cobra.Command {
	from := 1000.0
	upTo := float64(rateMax)
	factor := 1.6
	limit := 5 * time.Millisecond
	hold := 30 * time.Second
	var out outputs
	cmd := &cobra.Command{
		Use:   name,
		Short: "Find the highest rate whose p99 latency stays within a limit",
		Long: `Measure latency at increasing rates, find the highest rate whose p99 stays within --p99, and
confirm it with a longer run. --duration applies to each step. The default workload is send.`,
	}
	fs := cmd.Flags()
	options := m.bindFlags(fs, append([]string{"rate"}, singleLoadFlags...))
	fs.Float64Var(&from, "from", from, "first rate, in messages per second")
	fs.Float64Var(&upTo, "up-to", upTo, "highest rate to try")
	fs.Float64Var(&factor, "factor", factor, "rate multiplier between steps")
	fs.DurationVar(&limit, "p99", limit, "limit on p99 latency (delivery time for e2e and mixed, otherwise response time)")
	fs.DurationVar(&hold, "hold", hold, "length of the confirmation run")
	out.flags(fs)
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		o, err := options()
		if err != nil {
			return err
		}
		switch {
		case !(upTo > 0 && upTo <= rateMax):
			err = fmt.Errorf("--up-to %g: expected a rate above 0 and at most %d", upTo, rateMax)
		case !(from > 0 && from <= upTo):
			err = fmt.Errorf("--from %g: expected a rate above 0 and at most --up-to %g", from, upTo)
		case !(factor >= sweepPrecision && factor <= sweepFactorMax):
			err = fmt.Errorf("--factor %g: expected %g to %d", factor, sweepPrecision, sweepFactorMax)
		case limit <= 0:
			err = fmt.Errorf("--p99 %v: expected a time above 0s", limit)
		case hold < time.Second || hold > durationMax:
			err = fmt.Errorf("--hold %v: expected 1s to %v", hold, durationMax)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		s := &sweep{LimitNs: limit, upTo: upTo}
		if err := s.run(ctx, o, from, upTo, factor, hold, stderr); err != nil {
			if len(s.Points) == 0 {
				return fmt.Errorf("nothing was measured: %w", err)
			}
			fmt.Fprintln(stderr, "peregrine bench sweep:", err)
			s.Ended = err.Error() // still report the completed steps
		}
		if err := out.write(stdout, s.write, s, s.page); err != nil {
			return err
		}
		if s.Largest == 0 {
			return errChecksFailed
		}
		return nil
	})
}

// run raises the rate until a step fails, bisects, and confirms the result with a longer run.
func (s *sweep) run(ctx context.Context, o Options, from, upTo, factor float64, hold time.Duration, notes io.Writer) error {
	try := func(rate float64, duration time.Duration) (SweepPoint, *Report, error) {
		load := o
		load.Rate, load.Duration = rate, duration
		if len(s.Points) > 0 {
			load.ProbeDir = ""
		}
		rep, err := Run(ctx, load, notes)
		if ctx.Err() != nil {
			err = errInterrupted
		}
		if err != nil {
			return SweepPoint{}, nil, err
		}
		if s.first == nil {
			s.first, s.Conditions = rep, &rep.Conditions
		}
		p := s.evaluate(rate, rep)
		fmt.Fprintf(notes, "%9s messages/s: p50 %s, p99 %s, p99.9 %s%s\n",
			grouped(int64(rate)), short(p.P50Ns), short(p.P99Ns), short(p.P999Ns), map[bool]string{false: "  " + p.Why}[p.Good])
		return p, rep, nil
	}
	defer func() {
		slices.SortFunc(s.Points, func(a, b SweepPoint) int { return int(math.Copysign(1, a.Rate-b.Rate)) })
		s.Knee = kneeOf(s.Points)
	}()
	// measure returns the last attempt at a rate. A rate fails only if two of three attempts do, so
	// that one machine hiccup does not end the search.
	measure := func(rate float64) (p SweepPoint, err error) {
		for n := range 3 {
			next, _, err := try(rate, o.Duration)
			if err != nil {
				return p, err
			}
			if p = next; p.Good == (n == 0) { // passed the first attempt, or failed a second one
				break
			}
		}
		return p, nil
	}
	good, bad := 0.0, 0.0
	for rate := from; len(s.Points) < sweepPointsMax; {
		p, err := measure(rate)
		if p.Rate > 0 { // even if a retry was interrupted
			s.Points = append(s.Points, p)
		}
		if err != nil {
			return err
		}
		if p.Good {
			good = max(good, rate)
		} else if bad == 0 || rate < bad {
			bad = rate
		}
		switch {
		case bad == 0 && rate >= upTo, bad > 0 && good == 0:
			rate = 0 // the highest rate passed, or the lowest failed
		case bad == 0:
			rate = min(rate*factor, upTo)
		case bad/good <= sweepPrecision:
			rate = 0
		default:
			rate = math.Sqrt(good * bad)
		}
		if rate == 0 {
			break
		}
	}
	for rate := good; rate > 0 && len(s.HoldTimes) < sweepHoldsMax; rate *= sweepHoldStep {
		p, rep, err := try(rate, hold)
		if err != nil {
			return err
		}
		s.HoldTimes = append(s.HoldTimes, p)
		if p.Good {
			s.Largest, s.Hold = rate, rep
			break
		}
	}
	return nil
}

func (s *sweep) evaluate(rate float64, rep *Report) SweepPoint {
	l, what := rep.MainLatency()
	p := SweepPoint{Rate: rate, Reached: rep.Rate, P50Ns: l.P50Ns, P99Ns: l.P99Ns, P999Ns: l.P999Ns, MaxNs: l.MaxNs, Seconds: rep.Seconds}
	// Generator lag only increases latencies, so a step within the limit still passes.
	lateOnly := rep.late && len(rep.Failures) == 1 && l.P99Ns <= int64(s.LimitNs)
	switch {
	case len(rep.Failures) > 0 && !lateOnly:
		p.Why = rep.Failures[0]
	case l.P99Ns > int64(s.LimitNs):
		p.Why = fmt.Sprintf("%s p99 above %v", what, s.LimitNs)
	default:
		p.Good = true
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
	t := newTable("messages/s", "reached", "p50", "p99", "p99.9", "max", "seconds", "")
	row := func(p SweepPoint, word string) {
		if !p.Good {
			word = p.Why
		}
		t.AppendRow(table.Row{grouped(int64(p.Rate)), grouped(int64(p.Reached)), short(p.P50Ns), short(p.P99Ns), short(p.P999Ns),
			short(p.MaxNs), digits3(p.Seconds), word})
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
	rightAlign(t, 1, 7)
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
			grouped(int64(s.Largest)), s.LimitNs, s.Hold.Seconds)
	}
	return fmt.Sprintf("%s messages/s is the largest rate that keeps p99 below %v, confirmed over %.0f s",
		grouped(int64(s.Largest)), s.LimitNs, s.Hold.Seconds)
}

func (s *sweep) write(w io.Writer, markdown bool) {
	s.first.writeConditions(w)
	fmt.Fprintf(w, "\n%s\n\n- %s\n", render(s.table(), markdown), s.summary())
	if s.Knee > 0 {
		fmt.Fprintf(w, "- latency rises steeply above %s messages/s\n", grouped(int64(s.Knee)))
	}
	problems("", s.first.Warnings, nil).write(w)
}

func (s *sweep) page() *page {
	p := newPage(s.first)
	p.Title = "sweep: " + s.summary()
	p.add(s.table())
	for _, x := range s.Points {
		p.Points = append(p.Points, pagePoint{Rate: x.Rate, P50: float64(x.P50Ns) / 1e6, P99: float64(x.P99Ns) / 1e6,
			P999: float64(x.P999Ns) / 1e6})
	}
	if s.Hold != nil {
		p.Headline = headline([]*Report{s.Hold})
		p.Lines = append(p.Lines, lineOf(grouped(int64(s.Largest))+" messages/s", s.Hold))
	}
	return p
}
