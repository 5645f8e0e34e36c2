package report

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

// Page is a self-contained HTML report.
type Page struct {
	Title    string // the workload or a summary of the result
	Load     string
	Headline []pageFigure
	Results  Statements
	Caveat   string
	Facts    Statements // the conditions
	Tables   []template.HTML
	Warnings []string
	Failures []string
	Lines    []PageLine
	Points   []PagePoint // of a sweep
	Phases   []PhaseResult
	Flame    *cpuprofile.Frame
	CPUNs    float64 // per message, or 0
}

// pageFigure is a headline number.
type pageFigure struct{ Name, Value string }

// PageLine is one run in the charts.
type PageLine struct {
	Label  string        `json:"label"` // labels that match up to the first comma share a color
	What   string        `json:"what"`  // the kind of latency shown
	Curve  []float64     `json:"curve"` // milliseconds at percentiles: see curveOf in package measure
	Series []SeriesPoint `json:"series"`
}

// PagePoint is one step of a sweep.
type PagePoint struct {
	Rate float64 `json:"rate"`
	P50  float64 `json:"p50"` // milliseconds
	P99  float64 `json:"p99"`
	P999 float64 `json:"p999"`
}

func LineOf(label string, r *Report) PageLine {
	l, what := r.MainLatency()
	return PageLine{Label: label, What: what, Curve: l.Curve, Series: r.Series}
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

// Line returns a one-line summary.
func (rep *Report) Line() string {
	l, what := rep.MainLatency()
	return fmt.Sprintf("%s messages/s, %s p50 %s, p99 %s", Count(int64(max(rep.Rate, rep.ReceivedRate()))), what, Duration(l.P50Ns),
		Duration(l.P99Ns))
}

// NewPage returns a page with only the conditions and warnings of rep.
func NewPage(rep *Report) *Page {
	load := rep.Conditions.Title()
	return &Page{Title: load, Load: load, Facts: rep.Facts(), Caveat: rep.Caveat(), Warnings: rep.Warnings}
}

// Headline returns the rates, CPU time and primary latencies, as medians over the reports.
func Headline(reports []*Report) (all []pageFigure) {
	_, what := reports[0].MainLatency()
	for _, s := range Spreads(reports) {
		if s.Name != CPUFigure && !strings.HasPrefix(s.Name, "messages/s ") && !strings.HasPrefix(s.Name, what+" ") {
			continue
		}
		f := pageFigure{Name: s.Name, Value: s.Show(s.Median)}
		if len(reports) > 1 {
			f.Name = "median " + f.Name
		}
		all = append(all, f)
	}
	return all
}

// PageOf returns the page for one or more runs.
func PageOf(rs *Runs) *Page {
	first := rs.Rounds[0]
	p := NewPage(first)
	p.Headline = Headline(rs.Rounds)
	if len(rs.Rounds) > 1 {
		p.Failures = rs.Failures()
		p.Warnings = Warnings(rs.Rounds)
		p.Add(rs.table())
	} else {
		p.Failures = first.Failures
		p.Results = first.results()
		for _, t := range first.tables() {
			p.Add(t)
		}
	}
	p.SetFlame(first)
	for i, r := range rs.Rounds {
		label := first.Conditions.Command
		if len(rs.Rounds) > 1 {
			label = "run " + Count(int64(i+1))
		}
		p.Lines = append(p.Lines, LineOf(label, r))
	}
	return p
}

// SetFlame shows the profile of a run, if there was such a run and it has a profile.
func (p *Page) SetFlame(rep *Report) {
	if rep != nil && rep.Profile != nil {
		p.Flame = rep.Profile.Flame
		p.CPUNs = rep.CPUPerMessage()
	}
}

func (p *Page) Add(t table.Writer) {
	t.Style().HTML = table.DefaultHTMLOptions
	t.Style().HTML.CSSClass = "figures"
	p.Tables = append(p.Tables, template.HTML(t.RenderHTML())) // go-pretty escapes the cells
}

func (p *Page) Write(w io.Writer) error {
	data, err := json.Marshal(struct {
		Lines  []PageLine        `json:"lines"`
		Points []PagePoint       `json:"points"`
		Phases []PhaseResult     `json:"phases"`
		Flame  *cpuprofile.Frame `json:"flame"`
		CPUNs  float64           `json:"cpuNs"`
	}{p.Lines, p.Points, p.Phases, p.Flame, p.CPUNs})
	if err != nil {
		return err
	}
	return pageTemplate.Execute(w, struct {
		*Page
		Script template.JS
		Style  template.CSS
		Data   template.JS
	}{p, template.JS(uplot.Script), template.CSS(uplot.Style), template.JS(data)})
}
