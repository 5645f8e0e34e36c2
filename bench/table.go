package bench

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

// statements holds the items of a bulleted list.
type statements []string

func (s *statements) add(format string, args ...any) { *s = append(*s, fmt.Sprintf(format, args...)) }

func (s statements) write(w io.Writer) {
	for _, line := range s {
		fmt.Fprintf(w, "- %s\n", line)
	}
}

// problems lists a report's caveat, warnings and failures.
func problems(caveat string, warnings, failures []string) (all statements) {
	if caveat != "" {
		all.add("%s", caveat)
	}
	for _, s := range warnings {
		all.add("warning: %s", s)
	}
	for _, s := range failures {
		all.add("FAILED: %s", s)
	}
	return all
}

func (rep *Report) write(w io.Writer, markdown bool) {
	rep.writeConditions(w)
	fmt.Fprintln(w)
	rep.results().write(w)
	for _, t := range rep.tables() {
		fmt.Fprintf(w, "\n%s\n", render(t, markdown))
	}
	fmt.Fprintln(w)
	problems(rep.caveat(), rep.Warnings, rep.Failures).write(w)
}

// caveat returns a note on coordinated omission for a closed loop, and "" otherwise.
func (rep *Report) caveat() string {
	if rep.Response != nil || rep.Conditions.Connections == 0 {
		return ""
	}
	return "closed loop: a slow response delays the next request, so stalls are under-represented; use --rate for response times"
}

// results lists the rates and counts.
func (rep *Report) results() (all statements) {
	c := &rep.Conditions
	if c.Connections > 0 {
		all.add("rate: %s messages/s acknowledged, %.1f MB/s of bodies", grouped(int64(rep.Rate)), rep.BytesRate/1e6)
	}
	if got := rep.Consume; got != nil {
		all.add("received: %s messages/s of %.0f B, %.1f MB/s, %s %s responses",
			grouped(int64(got.Rate)), got.BytesRate/max(got.Rate, 1), got.BytesRate/1e6, grouped(int64(got.Requests)), c.pollName())
	}
	rep.describeBroker(&all)
	if c.TargetRate > 0 {
		all.add("messages: offered %s, skipped %s, sent %s, acknowledged %s",
			grouped(int64(rep.Offered)), grouped(int64(rep.Skipped)), grouped(int64(rep.Sent)), grouped(int64(rep.Acked)))
	} else if c.Connections > 0 {
		all.add("messages: sent %s, acknowledged %s", grouped(int64(rep.Sent)), grouped(int64(rep.Acked)))
	}
	if d := rep.Dispatch; d != nil {
		state := "caught up"
		if !d.CaughtUp {
			state = "NOT caught up"
		}
		all.add("dispatch: %s %.3f s after the last response (%s of %s visible)",
			state, d.AfterSeconds, grouped(d.Grown), grouped(int64(d.Acknowledged)))
	}
	if rep.Reconnects > 0 || rep.OutageMax > 0 {
		all.add("%d reconnects, longest outage %v", rep.Reconnects, rep.OutageMax.Round(time.Millisecond))
	}
	return all
}

// describeBroker adds how busy the brokers were.
func (rep *Report) describeBroker(all *statements) {
	all.add("broker CPU: %s", rep.describeCPU())
	var stages []string
	for _, s := range rep.stages() {
		stages = append(stages, s.String())
	}
	if len(stages) > 0 {
		all.add("broker busy: %s", strings.Join(stages, ", "))
	}
}

// writeConditions describes the workload and its environment.
func (rep *Report) writeConditions(w io.Writer) {
	fmt.Fprintf(w, "%s\n\n", rep.Conditions.title())
	rep.conditions().write(w)
}

// conditions lists the brokers, machine, device and run length.
func (rep *Report) conditions() (all statements) {
	c := &rep.Conditions
	for _, b := range c.Brokers {
		all.add("broker: %s", b)
	}
	all.add("machine: %s; load %.2f", c.Machine, c.Machine.Load[0])
	if p := c.Probe; p != nil {
		all.add("device: %s (%s): a 4 KiB sync takes p50 %s, p99 %s on written blocks and p50 %s, p99 %s on unwritten ones; "+
			"sequential writes %.0f MB/s", p.Dir, p.FileSystem,
			short(p.SyncWritten.P50Ns), short(p.SyncWritten.P99Ns), short(p.SyncFresh.P50Ns), short(p.SyncFresh.P99Ns), p.WriteRate/1e6)
	}
	all.add("run: topic %s, %.1f s after %.1f s of warm-up, generator on %d threads using %.2f cores",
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

// writeProfile prints the costs of a run that was made for its profile, if there was such a run.
func (rep *Report) writeProfile(w io.Writer, markdown bool) {
	for _, t := range rep.profileTables() {
		fmt.Fprintf(w, "\n%s\n", render(t, markdown))
	}
}

func render(t table.Writer, markdown bool) string {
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

// newTable returns a table in the style shared by all reports.
func newTable(header ...any) table.Writer {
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
	t := newTable("latency", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max")
	for _, l := range rep.latencies() {
		t.AppendRow(table.Row{l.title, grouped(l.Count), short(int64(l.MeanNs)), short(l.P50Ns), short(l.P90Ns), short(l.P99Ns),
			short(l.P999Ns), short(l.P9999), short(l.MaxNs)})
	}
	rightAlign(t, 2, 9)
	return t
}

func (rep *Report) spikeTable() table.Writer {
	t := newTable("worst spikes", "at second", "what happened meanwhile")
	for _, s := range rep.Spikes {
		t.AppendRow(table.Row{short(s.LatencyNs), fmt.Sprintf("%.2f", s.Second), s.Explanation})
	}
	rightAlign(t, 1, 2)
	return t
}

func (c *ConsumeResult) table() table.Writer {
	t := newTable("consumer group, warm-up included", "received", "lost", "duplicates", "out of order", "corrupt", "other producers")
	for _, g := range c.Groups {
		name := g.Name
		if g.Lagging {
			name += " (with backlog)"
		}
		t.AppendRow(table.Row{name, grouped(int64(g.Received)), grouped(int64(g.Lost)), grouped(int64(g.Duplicates)),
			grouped(int64(g.Reordered)), grouped(int64(g.Corrupt)), grouped(int64(g.Foreign))})
	}
	rightAlign(t, 2, 7)
	return t
}

func (rep *Report) errorTable() table.Writer {
	t := newTable("error", "messages", "example")
	for _, e := range rep.Errors {
		t.AppendRow(table.Row{e.Name, grouped(int64(e.Count)), e.Remark})
	}
	rightAlign(t, 2, 2)
	return t
}

func rightAlign(t table.Writer, from, to int) {
	var configs []table.ColumnConfig
	for i := from; i <= to; i++ {
		configs = append(configs, table.ColumnConfig{Number: i, Align: text.AlignRight, AlignHeader: text.AlignRight})
	}
	t.SetColumnConfigs(configs)
}

// short formats a duration with three significant digits.
func short(ns int64) string {
	switch v := float64(ns); {
	case v < 1e3:
		return fmt.Sprintf("%d ns", ns)
	case v < 1e6:
		return fmt.Sprintf("%s us", digits3(v/1e3))
	case v < 1e9:
		return fmt.Sprintf("%s ms", digits3(v/1e6))
	default:
		return fmt.Sprintf("%s s", digits3(v/1e9))
	}
}

func digits3(v float64) string {
	switch {
	case v < 10:
		return fmt.Sprintf("%.2f", v)
	case v < 100:
		return fmt.Sprintf("%.1f", v)
	}
	return fmt.Sprintf("%.0f", v)
}

// grouped formats n with thousands separators.
func grouped(n int64) string { return humanize.Comma(n) }
