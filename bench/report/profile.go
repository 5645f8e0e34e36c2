package report

import (
	"cmp"
	"fmt"
	"io"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench/cpuprofile"
)

// stageTable applies the profile's shares to the measured CPU time, since the profile may cover
// only a part of the run.
func (rep *Report) stageTable() table.Writer {
	p, cpu := rep.Profile, cmp.Or(rep.BrokerCPU, &BrokerCPU{})
	t := NewTable("stage, with its system calls", "share", "cores", "per message", "to lower it")
	for _, s := range p.Stages {
		hint := s.Hint
		if time.Duration(s.Share*float64(p.Sampled)) < costMin {
			hint = "(few samples)"
		}
		t.AppendRow(table.Row{s.Name, fmt.Sprintf("%.1f %%", 100*s.Share), fmt.Sprintf("%.3f", s.Share*cpu.Cores),
			CPUTime(s.Share * cpu.PerMessageNs), hint})
	}
	if p.Used > 0 {
		t.SetCaption("The samples add up to %s, which is %s of the CPU time that the kernel has counted.", Duration(int64(p.Sampled)),
			Percent(float64(p.Sampled)/float64(p.Used)))
	}
	RightAlign(t, 2, 4)
	return t
}

// costMin is ten samples of Go's profiler. Which functions get fewer is mostly chance.
const costMin = 100 * time.Millisecond

func (rep *Report) costTable() table.Writer {
	t := NewTable("top costs in "+Duration(int64(rep.Profile.Sampled))+" of broker CPU", "called from", "share", "per message")
	for _, c := range rep.Profile.Top {
		if time.Duration(c.Share*float64(rep.Profile.Sampled)).Round(time.Millisecond) < costMin {
			t.AppendRow(table.Row{"(others have too few samples; raise the load or --duration)", "", "", ""})
			break
		}
		each := CPUTime(c.Share * rep.CPUPerMessage())
		t.AppendRow(table.Row{c.Function, c.Caller, fmt.Sprintf("%.1f %%", 100*c.Share), each})
	}
	RightAlign(t, 3, 4)
	return t
}

// LiveProfile is the result of `bench profile`.
type LiveProfile struct {
	Broker    Broker              `json:"broker"`
	Seconds   int                 `json:"seconds"`
	Rate      float64             `json:"rate"` // stored messages/s
	BrokerCPU *BrokerCPU          `json:"brokerCpu"`
	Profile   *cpuprofile.Profile `json:"profile"`
}

func (p *LiveProfile) report() *Report { return &Report{BrokerCPU: p.BrokerCPU, Profile: p.Profile} }

func (p *LiveProfile) facts() (all Statements) {
	all.Add("broker: %s", p.Broker)
	all.Add("in %d s: %s messages/s stored, %.2f cores in use", p.Seconds, Count(int64(p.Rate)), p.BrokerCPU.Cores)
	return all
}

func (p *LiveProfile) Write(w io.Writer, markdown bool) {
	p.facts().Write(w)
	p.report().WriteProfile(w, markdown)
}

func (p *LiveProfile) Page() *Page {
	const title = "Where the broker's CPU time goes"
	result := &Page{Title: title, Load: title, Facts: p.facts()}
	for _, t := range p.report().profileTables() {
		result.Add(t)
	}
	result.SetFlame(p.report())
	return result
}
