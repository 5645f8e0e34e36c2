package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/bench/generator"
	"peregrine/bench/report"
)

// comparison runs one workload on two brokers, alternating which goes first.
type comparison struct {
	A      []*report.Report `json:"a"`
	B      []*report.Report `json:"b"`
	Ratios []Ratio          `json:"ratios"`
	Ended  string           `json:"ended,omitempty"` // reason for ending early

	Profiled *report.Report `json:"profiled,omitempty"` // a further run on A, with --profile

	withPID  int    // Options.PID for B
	withGRPC string // Options.GRPCAddr for B
}

// Ratio compares one metric between brokers B and A.
type Ratio struct {
	Name string        `json:"name"`
	A    report.Spread `json:"a"`
	B    report.Spread `json:"b"`
	Of   report.Spread `json:"ratio"` // B/A per round
}

func compareCommand(name string, m *mode) *cobra.Command {
	var with, rounds = "", 5
	c := &comparison{}
	var out outputs
	cmd := &cobra.Command{
		Use:   name,
		Short: "Compare two brokers under the same workload",
		Long: `Run the same workload on two brokers alternately and report the ratios and their spread.
The default workload is send. --profile adds a run on --addr, which does not count for the ratios.`,
	}
	fs := cmd.Flags()
	options := m.bindFlags(fs, []string{"namesrv", "hdr"})
	fs.StringVar(&with, "with", "", "second broker, host:port; ratios are --with divided by --addr")
	fs.IntVar(&c.withPID, "with-pid", 0, "like --pid, for the second broker")
	fs.StringVar(&c.withGRPC, "with-grpc", "", "like --grpc, for the second broker")
	fs.IntVar(&rounds, "rounds", rounds, "runs per broker")
	return withWorkload(cmd, options, &out, func(ctx context.Context, o generator.Options, stdout, stderr io.Writer) error {
		err := generator.CheckAddress("with", with)
		if err == nil && (rounds < 1 || rounds > roundsMax) {
			err = fmt.Errorf("--rounds %d: expected 1 to %d", rounds, roundsMax)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		if err := c.run(ctx, o, with, rounds, stderr); err != nil {
			n := min(len(c.A), len(c.B))
			if n == 0 {
				return fmt.Errorf("no round was measured: %w", err)
			}
			fmt.Fprintln(stderr, "peregrine bench compare:", err)
			// Report the completed rounds.
			c.A = c.A[:n]
			c.B = c.B[:n]
			c.Ended = err.Error()
		}
		c.fill()
		return cmp.Or(out.write(stdout, stderr, c.write, c, c.page), failIf(len(c.failures()) > 0))
	})
}

func (c *comparison) run(ctx context.Context, o generator.Options, with string, rounds int, notes io.Writer) (err error) {
	profiled := o
	o.ProfileDir = ""
	other := o
	other.Addr = with
	other.PID = c.withPID
	other.GRPCAddr = c.withGRPC
	if err := cmp.Or(generator.ExpectWorkload(o), generator.ExpectWorkload(other)); err != nil { // before the first long run
		return err
	}
	if c.withPID != 0 {
		if err := generator.ExpectProcess("with-pid", c.withPID, with); err != nil {
			return err
		}
	}
	for i := range rounds {
		for position := range 2 {
			first := position == i%2 // --addr goes first in even rounds
			load := other
			if first {
				load = o
			}
			rep, err := generator.Run(ctx, load, notes)
			if ctx.Err() != nil {
				return generator.ErrInterrupted
			}
			if err != nil {
				return fmt.Errorf("%s: %w", load.Addr, err)
			}
			fmt.Fprintf(notes, "round %d of %d, %s: %s\n", i+1, rounds, load.Addr, rep.Line())
			if first {
				c.A = append(c.A, rep)
			} else {
				c.B = append(c.B, rep)
			}
		}
	}
	if profiled.ProfileDir != "" {
		c.Profiled, err = generator.Run(ctx, profiled, notes)
	}
	return err
}

func (c *comparison) fill() {
	a, b := report.Spreads(c.A), report.Spreads(c.B)
	for _, x := range a {
		for _, y := range b {
			if x.Name != y.Name {
				continue
			}
			ratios := make([]float64, len(x.Values))
			for i := range ratios {
				ratios[i] = y.Values[i] / x.Values[i]
			}
			c.Ratios = append(c.Ratios, Ratio{Name: x.Name, A: x, B: y, Of: report.SpreadOf(x.Name, ratios, report.ThreeDigits)})
		}
	}
}

func (c *comparison) table() table.Writer {
	a, b := c.A[0].Conditions.Brokers[0].Addr, c.B[0].Conditions.Brokers[0].Addr
	t := report.NewTable("medians of "+fmt.Sprint(len(c.A)), a, b, "ratio", "min", "max")
	for _, r := range c.Ratios {
		t.AppendRow(table.Row{r.Name, r.A.Show(r.A.Median), r.B.Show(r.B.Median), report.ThreeDigits(r.Of.Median),
			report.ThreeDigits(r.Of.Min),
			report.ThreeDigits(r.Of.Max)})
	}
	report.RightAlign(t, 2, 6)
	return t
}

func (c *comparison) failures() []string {
	var all []string
	if c.Ended != "" {
		all = append(all, fmt.Sprintf("ended early, after %d rounds: %s", len(c.A), c.Ended))
	}
	if c.Profiled != nil && c.Profiled.Mishandled != "" {
		all = append(all, "the run for --profile had "+c.Profiled.Mishandled)
	}
	for _, side := range [][]*report.Report{c.A, c.B} {
		for _, s := range (&report.Runs{Rounds: side}).Failures() {
			all = append(all, side[0].Conditions.Brokers[0].Addr+", "+s)
		}
	}
	return all
}

func (c *comparison) write(w io.Writer, markdown bool) {
	c.A[0].WriteConditions(w)
	for _, b := range c.B[0].Conditions.Brokers {
		fmt.Fprintf(w, "- with: %s\n", b)
	}
	fmt.Fprintf(w, "\n%s\n\n- each ratio is the median of the per-round ratios\n", report.Render(c.table(), markdown))
	report.Problems(c.A[0].Caveat(), c.warnings(), c.failures()).Write(w)
	c.Profiled.WriteProfile(w, markdown)
}

func (c *comparison) warnings() []string {
	return report.Warnings(slices.Concat(c.A, c.B, []*report.Report{cmp.Or(c.Profiled, c.A[0])}))
}

func (c *comparison) page() *report.Page {
	p := report.NewPage(c.A[0])
	p.Failures = c.failures()
	p.Warnings = c.warnings()
	p.Facts = append(p.Facts, "with: "+c.B[0].Conditions.Brokers[0].String())
	p.SetFlame(c.Profiled)
	p.Add(c.table())
	for i := range c.A {
		p.Lines = append(p.Lines, report.LineOf(fmt.Sprintf("%s, %d", c.A[i].Conditions.Brokers[0].Addr, i+1), c.A[i]),
			report.LineOf(fmt.Sprintf("%s, %d", c.B[i].Conditions.Brokers[0].Addr, i+1), c.B[i]))
	}
	return p
}
