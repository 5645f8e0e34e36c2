package report

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
)

// Statements holds the items of a bulleted list.
type Statements []string

func (s *Statements) Add(format string, args ...any) { *s = append(*s, fmt.Sprintf(format, args...)) }

func (s Statements) Write(w io.Writer) {
	for _, line := range s {
		fmt.Fprintf(w, "- %s\n", line)
	}
}

// Problems lists a report's caveat, warnings and failures.
func Problems(caveat string, warnings, failures []string) (all Statements) {
	if caveat != "" {
		all.Add("%s", caveat)
	}
	for _, s := range warnings {
		all.Add("warning: %s", s)
	}
	for _, s := range failures {
		all.Add("FAILED: %s", s)
	}
	return all
}

func (rep *Report) Write(w io.Writer, markdown bool) {
	rep.WriteConditions(w)
	fmt.Fprintln(w)
	rep.results().Write(w)
	for _, t := range rep.tables() {
		fmt.Fprintf(w, "\n%s\n", Render(t, markdown))
	}
	fmt.Fprintln(w)
	Problems(rep.Caveat(), rep.Warnings, rep.Failures).Write(w)
}

// Caveat returns a note on coordinated omission for a closed loop, and "" otherwise.
func (rep *Report) Caveat() string {
	if rep.Response != nil || rep.Conditions.Connections == 0 {
		return ""
	}
	return "closed loop: a slow response delays the next request, so stalls are under-represented; use --rate for response times"
}

// results lists the rates and counts.
func (rep *Report) results() (all Statements) {
	c := &rep.Conditions
	if c.Connections > 0 {
		all.Add("rate: %s messages/s acknowledged, %.1f MB/s of bodies", Count(int64(rep.Rate)), rep.BytesRate/1e6)
	}
	if got := rep.Consume; got != nil {
		all.Add("received: %s messages/s of %.0f B, %.1f MB/s, %s %s responses",
			Count(int64(got.Rate)), got.BytesRate/max(got.Rate, 1), got.BytesRate/1e6, Count(int64(got.Requests)), c.pollName())
	}
	rep.describeBroker(&all)
	if c.TargetRate > 0 {
		all.Add("messages: offered %s, skipped %s, sent %s, acknowledged %s",
			Count(int64(rep.Offered)), Count(int64(rep.Skipped)), Count(int64(rep.Sent)), Count(int64(rep.Acked)))
	} else if c.Connections > 0 {
		all.Add("messages: sent %s, acknowledged %s", Count(int64(rep.Sent)), Count(int64(rep.Acked)))
	}
	if d := rep.Dispatch; d != nil {
		state := "caught up"
		if !d.CaughtUp {
			state = "NOT caught up"
		}
		all.Add("dispatch: %s %.3f s after the last response (%s of %s visible)",
			state, d.AfterSeconds, Count(d.Grown), Count(int64(d.Acknowledged)))
	}
	if rep.Reconnects > 0 || rep.OutageMax > 0 {
		all.Add("%d reconnects, longest outage %v", rep.Reconnects, rep.OutageMax.Round(time.Millisecond))
	}
	return all
}

// describeBroker adds how busy the brokers were.
func (rep *Report) describeBroker(all *Statements) {
	all.Add("broker CPU: %s", rep.describeCPU())
	var stages []string
	for _, s := range rep.Stages() {
		stages = append(stages, s.String())
	}
	if len(stages) > 0 {
		all.Add("broker busy: %s", strings.Join(stages, ", "))
	}
}

// WriteConditions describes the workload and its environment.
func (rep *Report) WriteConditions(w io.Writer) {
	fmt.Fprintf(w, "%s\n\n", rep.Conditions.Title())
	rep.Facts().Write(w)
}

// Facts lists the brokers, machine, device and run length.
func (rep *Report) Facts() (all Statements) {
	c := &rep.Conditions
	for _, b := range c.Brokers {
		all.Add("broker: %s", b)
	}
	all.Add("machine: %s; load %.2f", c.Machine, c.Machine.Load[0])
	if p := c.Probe; p != nil {
		all.Add("device: %s (%s): a 4 KiB sync takes p50 %s, p99 %s on written blocks and p50 %s, p99 %s on unwritten ones; "+
			"sequential writes %.0f MB/s", p.Dir, p.FileSystem,
			Duration(p.SyncWritten.P50Ns), Duration(p.SyncWritten.P99Ns), Duration(p.SyncFresh.P50Ns), Duration(p.SyncFresh.P99Ns),
			p.WriteRate/1e6)
	}
	all.Add("run: topic %s, %.1f s after %.1f s of warm-up, generator on %d threads using %.2f cores",
		c.Topic, rep.Seconds, c.Warmup, c.Threads, rep.GeneratorCores)
	return all
}

func (rep *Report) tables() []table.Writer {
	all := []table.Writer{rep.latencyTable()}
	if len(rep.Spikes) > 0 {
		all = append(all, rep.spikeTable())
	}
	if rep.Consume != nil {
		all = append(all, rep.Consume.table())
	}
	if len(rep.Errors) > 0 {
		all = append(all, rep.errorTable())
	}
	return append(all, rep.profileTables()...)
}

// profileTables returns none if rep is nil or has no profile.
func (rep *Report) profileTables() []table.Writer {
	if rep == nil || rep.Profile == nil {
		return nil
	}
	return []table.Writer{rep.stageTable(), rep.costTable()}
}

// WriteProfile prints the costs of a run that was made for its profile, if there was such a run.
func (rep *Report) WriteProfile(w io.Writer, markdown bool) {
	for _, t := range rep.profileTables() {
		fmt.Fprintf(w, "\n%s\n", Render(t, markdown))
	}
}

func Render(t table.Writer, markdown bool) string {
	if markdown {
		return t.RenderMarkdown()
	}
	return t.Render()
}

// String describes the broker in one line.
func (b Broker) String() string {
	parts := []string{b.Addr}
	if b.Name != "" {
		parts[0] += " (" + b.Name + ")"
	}
	if b.Version != "" {
		parts = append(parts, b.Version)
	}
	if b.Queues > 0 {
		parts = append(parts, fmt.Sprintf("%d queues", b.Queues))
	}
	for _, k := range slices.Sorted(maps.Keys(b.Settings)) {
		parts = append(parts, k+"="+b.Settings[k])
	}
	return strings.Join(parts, ", ")
}

// NewTable returns a table in the style shared by all reports.
func NewTable(header ...any) table.Writer {
	t := table.NewWriter()
	style := table.StyleLight
	style.Format.Header = text.FormatDefault
	t.SetStyle(style)
	t.AppendHeader(header)
	return t
}

// namedLatency is a distribution with its name among the figures, and its title in a table.
type namedLatency struct {
	name, title string
	*Latency
}

// latencies returns the distributions that the run has measured.
func (rep *Report) latencies() []namedLatency {
	consumed, service := cmp.Or(rep.Consume, &ConsumeResult{}), rep.Service
	if rep.Conditions.Connections == 0 {
		service = nil
	}
	return slices.DeleteFunc([]namedLatency{
		{"response", "response (from the intended send time)", rep.Response},
		{"service", "service (from the actual send time)", service},
		{"delivery", "delivery (from the intended send time)", consumed.Delivery},
		{"pull", rep.Conditions.pollName() + " (from the request)", consumed.Pull},
		{"generator lag", "generator lag", rep.GeneratorLag},
	}, func(l namedLatency) bool { return l.Latency == nil })
}

func (rep *Report) latencyTable() table.Writer {
	t := NewTable("latency", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max")
	for _, l := range rep.latencies() {
		t.AppendRow(table.Row{l.title, Count(l.Count), Duration(int64(l.MeanNs)), Duration(l.P50Ns), Duration(l.P90Ns), Duration(l.P99Ns),
			Duration(l.P999Ns), Duration(l.P9999), Duration(l.MaxNs)})
	}
	RightAlign(t, 2, 9)
	return t
}

func (rep *Report) spikeTable() table.Writer {
	t := NewTable("worst spikes", "at second", "what happened meanwhile")
	for _, s := range rep.Spikes {
		t.AppendRow(table.Row{Duration(s.LatencyNs), fmt.Sprintf("%.2f", s.Second), s.Explanation})
	}
	RightAlign(t, 1, 2)
	return t
}

func (c *ConsumeResult) table() table.Writer {
	t := NewTable("consumer group, warm-up included", "received", "lost", "duplicates", "out of order", "corrupt", "other producers")
	for _, g := range c.Groups {
		name := g.Name
		if g.Lagging {
			name += " (with backlog)"
		}
		t.AppendRow(table.Row{name, Count(int64(g.Received)), Count(int64(g.Lost)), Count(int64(g.Duplicates)),
			Count(int64(g.Reordered)), Count(int64(g.Corrupt)), Count(int64(g.Foreign))})
	}
	RightAlign(t, 2, 7)
	return t
}

func (rep *Report) errorTable() table.Writer {
	t := NewTable("error", "messages", "example")
	for _, e := range rep.Errors {
		t.AppendRow(table.Row{e.Name, Count(int64(e.Count)), e.Remark})
	}
	RightAlign(t, 2, 2)
	return t
}

func RightAlign(t table.Writer, from, to int) {
	var configs []table.ColumnConfig
	for i := from; i <= to; i++ {
		configs = append(configs, table.ColumnConfig{Number: i, Align: text.AlignRight, AlignHeader: text.AlignRight})
	}
	t.SetColumnConfigs(configs)
}

// Duration formats a duration with three significant digits.
func Duration(ns int64) string {
	switch v := float64(ns); {
	case v < 1e3:
		return fmt.Sprintf("%d ns", ns)
	case v < 1e6:
		return fmt.Sprintf("%s us", ThreeDigits(v/1e3))
	case v < 1e9:
		return fmt.Sprintf("%s ms", ThreeDigits(v/1e6))
	default:
		return fmt.Sprintf("%s s", ThreeDigits(v/1e9))
	}
}

func ThreeDigits(v float64) string {
	switch {
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	}
	return fmt.Sprintf("%.0f", v)
}

// Count formats n with thousands separators.
func Count(n int64) string { return humanize.Comma(n) }
