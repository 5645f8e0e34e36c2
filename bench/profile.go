package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/bench/cpuprofile"
)

// stageTable applies the profile's shares to the measured CPU time, since the profile may cover
// only a part of the run.
func (rep *Report) stageTable() table.Writer {
	p, cpu := rep.Profile, cmp.Or(rep.BrokerCPU, &BrokerCPU{})
	t := newTable("stage, with its system calls", "share", "cores", "per message", "to lower it")
	for _, s := range p.Stages {
		hint := s.Hint
		if time.Duration(s.Share*float64(p.Sampled)) < costMin {
			hint = "(few samples)"
		}
		t.AppendRow(table.Row{s.Name, fmt.Sprintf("%.1f %%", 100*s.Share), fmt.Sprintf("%.3f", s.Share*cpu.Cores),
			shortCPU(s.Share * cpu.PerMessageNs), hint})
	}
	if p.Used > 0 {
		t.SetCaption("The samples add up to %s, which is %s of the CPU time that the kernel has counted.", short(int64(p.Sampled)),
			percent(float64(p.Sampled)/float64(p.Used)))
	}
	rightAlign(t, 2, 4)
	return t
}

// costMin is ten samples of Go's profiler. Which functions get fewer is mostly chance.
const costMin = 100 * time.Millisecond

func (rep *Report) costTable() table.Writer {
	t := newTable("top costs in "+short(int64(rep.Profile.Sampled))+" of broker CPU", "called from", "share", "per message")
	for _, c := range rep.Profile.Top {
		if time.Duration(c.Share*float64(rep.Profile.Sampled)).Round(time.Millisecond) < costMin {
			t.AppendRow(table.Row{"(others have too few samples; raise the load or --duration)", "", "", ""})
			break
		}
		each := shortCPU(c.Share * rep.cpuPerMessage())
		t.AppendRow(table.Row{c.Function, c.Caller, fmt.Sprintf("%.1f %%", 100*c.Share), each})
	}
	rightAlign(t, 3, 4)
	return t
}

// liveProfile is the result of `bench profile`.
type liveProfile struct {
	Broker    Broker              `json:"broker"`
	Seconds   int                 `json:"seconds"`
	Rate      float64             `json:"rate"` // stored messages/s
	BrokerCPU *BrokerCPU          `json:"brokerCpu"`
	Profile   *cpuprofile.Profile `json:"profile"`
}

func profileCommand() *cobra.Command {
	var out outputs
	cmd := &cobra.Command{
		Use:   "profile",
		Short: "Show where a running broker's CPU time goes, without generating load",
		Long:  "Profile a peregrine broker under its own traffic, and divide its CPU time into stages. This sends no messages.",
	}
	fs := cmd.Flags()
	options := workloadMode.bindFlags(fs, []string{"namesrv", "protocol", "grpc", "grpc-tls", "topics", "tags", "topic", "keep", "queues",
		"size", "warmup", "drain", "threads", "pid", "probe-dir", "hdr", "encoding"})
	fs.Lookup("duration").Usage = fmt.Sprintf("how long to profile, from 1s to %ds", profileSecondsMax)
	fs.Lookup("profile").Usage = "also save the profiles, report.json and report.html with a flame graph in this directory"
	return withWorkload(cmd, options, &out, func(ctx context.Context, o Options, stdout, stderr io.Writer) error {
		p := &liveProfile{Seconds: int(o.Duration.Seconds())}
		if p.Seconds < 1 || p.Seconds > profileSecondsMax {
			return usageErrorf("--duration %v: expected 1s to %ds", o.Duration, profileSecondsMax)
		}
		if err := p.measure(ctx, &o); err != nil {
			return err
		}
		return out.write(stdout, stderr, p.write, p, p.page)
	})
}

func (p *liveProfile) measure(ctx context.Context, o *Options) error {
	t, err := directTarget(o.Addr, 0)
	if err != nil {
		return err
	}
	defer t.close()
	p.Broker, err = t.open(o)
	if err != nil {
		return err
	}
	profiles, err := newCapture(o, t)
	if err != nil {
		return err
	}
	before, err := describeBroker(o)
	if err != nil {
		return err
	}
	profiles.begin(ctx, 0, p.Seconds)
	p.Profile, err = profiles.wait()
	if ctx.Err() != nil {
		return errInterrupted
	} else if err != nil {
		return err
	}
	after, err := describeBroker(o)
	if err != nil {
		return err
	}

	const storedKey = "msgPutTotalTodayNow" // it counts from the start of the broker
	p.Rate = (after.number(storedKey, 0) - before.number(storedKey, 0)) / float64(p.Seconds)
	p.BrokerCPU = &BrokerCPU{Cores: cmp.Or(p.Profile.Used, p.Profile.Sampled).Seconds() / float64(p.Seconds)}
	if p.Rate > 0 {
		p.BrokerCPU.PerMessageNs = 1e9 * p.BrokerCPU.Cores / p.Rate
	}
	return nil
}

func (p *liveProfile) report() *Report { return &Report{BrokerCPU: p.BrokerCPU, Profile: p.Profile} }

func (p *liveProfile) facts() (all statements) {
	all.add("broker: %s", p.Broker)
	all.add("in %d s: %s messages/s stored, %.2f cores in use", p.Seconds, grouped(int64(p.Rate)), p.BrokerCPU.Cores)
	return all
}

func (p *liveProfile) write(w io.Writer, markdown bool) {
	p.facts().write(w)
	p.report().writeProfile(w, markdown)
}

func (p *liveProfile) page() *page {
	const title = "Where the broker's CPU time goes"
	result := &page{Title: title, Load: title, Facts: p.facts()}
	for _, t := range p.report().profileTables() {
		result.add(t)
	}
	result.setFlame(p.report())
	return result
}
