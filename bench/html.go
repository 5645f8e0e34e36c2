package bench

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"html/template"
	"io"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench/cpuprofile"
	"peregrine/internal/uplot"
)

//go:embed page.html
var pageText string

var pageTemplate = template.Must(template.New("page").Parse(pageText))

// page is a self-contained HTML report.
type page struct {
	Title    string // the workload or a summary of the result
	Load     string
	Headline []pageFigure
	Results  statements
	Caveat   string
	Facts    statements // the conditions
	Tables   []template.HTML
	Warnings []string
	Failures []string
	Lines    []pageLine
	Points   []pagePoint // of a sweep
	Phases   []PhaseResult
	Flame    *cpuprofile.Frame
	CPUNs    float64 // per message, or 0
}

// pageFigure is a headline number.
type pageFigure struct{ Name, Value string }

// pageLine is one run in the charts.
type pageLine struct {
	Label  string        `json:"label"` // labels that match up to the first comma share a color
	What   string        `json:"what"`  // the kind of latency shown
	Curve  []float64     `json:"curve"` // milliseconds at percentiles: see curveOf
	Series []SeriesPoint `json:"series"`
}

// pagePoint is one step of a sweep.
type pagePoint struct {
	Rate float64 `json:"rate"`
	P50  float64 `json:"p50"` // milliseconds
	P99  float64 `json:"p99"`
	P999 float64 `json:"p999"`
}

func lineOf(label string, r *Report) pageLine {
	l, what := r.MainLatency()
	return pageLine{Label: label, What: what, Curve: l.Curve, Series: r.Series}
}

// MainLatency returns the run's primary latency distribution and its name.
func (rep *Report) MainLatency() (*Latency, string) {
	if c := rep.Consume; c != nil {
		if c.Delivery != nil {
			return c.Delivery, "delivery"
		}
		return c.Pull, "pull"
	}
	if rep.Response != nil {
		return rep.Response, "response"
	}
	return rep.Service, "service"
}

// line returns a one-line summary.
func (rep *Report) line() string {
	l, what := rep.MainLatency()
	return fmt.Sprintf("%s messages/s, %s p50 %s, p99 %s", grouped(int64(max(rep.Rate, rep.received()))), what, short(l.P50Ns),
		short(l.P99Ns))
}

// newPage returns a page with only the conditions and warnings of rep.
func newPage(rep *Report) *page {
	load := rep.Conditions.title()
	return &page{Title: load, Load: load, Facts: rep.conditions(), Caveat: rep.caveat(), Warnings: rep.Warnings}
}

// headline returns the rates, CPU time and primary latencies, as medians over the reports.
func headline(reports []*Report) (all []pageFigure) {
	_, what := reports[0].MainLatency()
	for _, s := range spreads(reports) {
		if s.Name != cpuFigure && !strings.HasPrefix(s.Name, "messages/s ") && !strings.HasPrefix(s.Name, what+" ") {
			continue
		}
		f := pageFigure{Name: s.Name, Value: s.show(s.Median)}
		if len(reports) > 1 {
			f.Name = "median " + f.Name
		}
		all = append(all, f)
	}
	return all
}

// pageOf returns the page for one or more runs.
func pageOf(rs *runs) *page {
	first := rs.Rounds[0]
	p := newPage(first)
	p.Headline = headline(rs.Rounds)
	if len(rs.Rounds) > 1 {
		p.Failures = rs.failures()
		p.Warnings = warnings(rs.Rounds)
		p.add(rs.table())
	} else {
		p.Failures = first.Failures
		p.Results = first.results()
		for _, t := range first.tables() {
			p.add(t)
		}
	}
	p.setFlame(first)
	for i, r := range rs.Rounds {
		label := first.Conditions.Command
		if len(rs.Rounds) > 1 {
			label = "run " + grouped(int64(i+1))
		}
		p.Lines = append(p.Lines, lineOf(label, r))
	}
	return p
}

// setFlame shows the profile of a run, if there was such a run and it has a profile.
func (p *page) setFlame(rep *Report) {
	if rep != nil && rep.Profile != nil {
		p.Flame = rep.Profile.Flame
		p.CPUNs = rep.cpuPerMessage()
	}
}

func (p *page) add(t table.Writer) {
	t.Style().HTML = table.DefaultHTMLOptions
	t.Style().HTML.CSSClass = "figures"
	p.Tables = append(p.Tables, template.HTML(t.RenderHTML())) // go-pretty escapes the cells
}

func (p *page) write(w io.Writer) error {
	data, err := json.Marshal(struct {
		Lines  []pageLine        `json:"lines"`
		Points []pagePoint       `json:"points"`
		Phases []PhaseResult     `json:"phases"`
		Flame  *cpuprofile.Frame `json:"flame"`
		CPUNs  float64           `json:"cpuNs"`
	}{p.Lines, p.Points, p.Phases, p.Flame, p.CPUNs})
	if err != nil {
		return err
	}
	return pageTemplate.Execute(w, struct {
		*page
		Script template.JS
		Style  template.CSS
		Data   template.JS
	}{p, template.JS(uplot.Script), template.CSS(uplot.Style), template.JS(data)})
}
