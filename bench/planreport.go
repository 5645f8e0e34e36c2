package bench

import (
	"fmt"
	"io"
	"math"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"

	"peregrine/bench/report"
)

// bytesText formats a size with three significant digits.
func bytesText(n float64) string {
	value, prefix := humanize.ComputeSI(n)
	return report.ThreeDigits(value) + " " + prefix + "B"
}

func (c *capacity) measuredTable() table.Writer {
	t := report.NewTable(fmt.Sprintf("measured at %s messages/s", report.Count(int64(c.Reached))), "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	if c.Cores == nil {
		row("cores", "not measured", c.load.BrokerCPUMissing)
	} else {
		row("cores", fmt.Sprintf("%.2f", *c.Cores), report.CPUTime(1e9**c.Cores/max(c.Reached, 1))+" per message, with its deliveries")
	}
	for i, s := range c.load.Stages() {
		note := ""
		if i == 0 {
			note = "the busiest of the broker's event loops"
		}
		row(s.Title, report.Percent(s.Share)+" busy", note)
	}
	latency := func(name string, l *report.Latency) {
		if l != nil && l.Count > 0 {
			row(name, fmt.Sprintf("p50 %s, p99 %s", report.Duration(l.P50Ns), report.Duration(l.P99Ns)), "from the intended send time")
		}
	}
	latency("send latency", c.Response)
	latency("delivery latency", c.Delivery)
	if c.DiskOperations == nil {
		row("disk operations", "not measured", "the broker does not see the device of its log, or is not peregrine")
	} else {
		row("disk operations", report.Count(int64(math.Round(*c.DiskOperations)))+" IOPS",
			"counted by the device; fewer make each send wait longer")
		row("disk bandwidth", bytesText(*c.DiskBandwidth)+"/s", "counted by the device, with its other users")
	}
	row("network", fmt.Sprintf("%s/s in, %s/s out", bytesText(c.NetworkIn), bytesText(c.NetworkOut)), "without replicas and TCP/IP headers")
	row("CommitLog", fmt.Sprintf("%.0f bytes per message", c.LogBytes), "all its growth, with the records of pops and acknowledgements")
	memory := func(name string, each *float64) {
		if each != nil {
			row(name, fmt.Sprintf("%.1f KiB", *each/1024), "anonymous memory")
		}
	}
	memory("memory per connection", c.ConnectionBytes)
	memory("memory per queue", c.QueueMemory)
	return t
}

func (k *calculation) table() table.Writer {
	t := report.NewTable("calculated", "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	row("queue and index", fmt.Sprintf("%.0f bytes per message", k.QueueBytes+k.IndexBytes), "from the keys and the broker's settings")
	row("data to the disk", bytesText(k.DiskRate)+"/s", "the device gets more with SYNC_FLUSH, which writes whole pages")
	row("each replica", bytesText(k.ReplicaRate)+"/s from the master", "and the same machine, because it may have to take over")
	row("disk", fmt.Sprintf("%.1f GB per day", k.DiskPerDay/1e9),
		"at "+report.Count(int64(k.AverageRate))+" messages/s, which --plan-rate sets")
	if k.DiskBytes > 0 {
		row("disk fills in", report.ThreeDigits(k.DiskDays)+" days",
			bytesText(k.DiskFreeBytes)+" free, unless --disk sets another size; "+k.diskRule)
	}
	row("page cache", bytesText(k.PageCacheBytes), fmt.Sprintf("for consumers that are %v behind (--lag)", k.Lag))
	return t
}

func (c *capacity) tables() (all []table.Writer) {
	if c.workload != nil {
		all = c.workload.StreamTables()
	}
	all = append(all, c.measuredTable())
	if c.Calculated != nil {
		all = append(all, c.Calculated.table())
	}
	return all
}

// answers says which machine the workload needs, or why that is unknown.
func (c *capacity) answers() (all report.Statements) {
	k := c.Calculated
	if c.Limit != nil {
		all.Add("%s messages/s were not reached, and %s", report.Count(int64(c.Rate)), c.Limit)
	}
	if k == nil {
		all.Add("nothing is calculated from a run that has failed")
		return all
	}
	cores := ""
	if k.NeedsCores > 0 {
		cores = fmt.Sprintf("%.0f cores like these, to be at most half busy; ", k.NeedsCores)
	}
	all.Add("calculated machine: %s%s of memory; a disk of %s, for the %s days of fileReservedTime",
		cores, bytesText(k.NeedsMemoryBytes), bytesText(k.NeedsDiskBytes), report.ThreeDigits(k.ReservedDays))
	if k.NeedsOperations > 0 {
		all.Add("calculated volume, for the master and for each replica: %s IOPS and %s/s, %s", report.Count(int64(k.NeedsOperations)),
			bytesText(k.NeedsBandwidth), k.volumeRule)
	}
	if k.AreCoresMinimum {
		all.Add("those cores are only a minimum, because this broker was more than half busy; " +
			"repeat the plan on a machine with that many cores")
	}
	var shares []string
	for _, r := range k.Resources {
		shares = append(shares, r.Name+": "+report.Percent(r.Share))
	}
	if len(shares) > 0 {
		all.Add("runs out first on this broker: %s; the workload takes: %s", k.Resources[0].Name, strings.Join(shares, ", "))
	}
	if len(c.Failures) == 0 {
		all.Add("the workload fits this broker")
	}
	return all
}

func (c *capacity) write(w io.Writer, markdown bool) {
	if c.workload == nil {
		c.load.WriteConditions(w)
	} else {
		fmt.Fprintf(w, "%s\n\n", c.Conditions.Command)
		c.workload.Facts().Write(w)
	}
	for _, t := range c.tables() {
		fmt.Fprintf(w, "\n%s\n", report.Render(t, markdown))
	}
	c.load.WriteProfile(w, markdown)
	fmt.Fprintln(w)
	c.answers().Write(w)
	report.Problems("", c.Warnings, c.Failures).Write(w)
}

func (c *capacity) page() *report.Page {
	p := report.NewPage(c.load)
	if c.workload == nil {
		p.Headline = report.Headline([]*report.Report{c.load})
		p.Lines = []report.PageLine{report.LineOf("plan", c.load)}
	} else {
		p = (&report.WorkloadRuns{Rounds: []*report.WorkloadReport{c.workload}}).Page()
		p.Tables = nil
	}
	p.Results = c.answers()
	p.Warnings = c.Warnings
	p.Failures = c.Failures
	for _, t := range c.tables() {
		p.Add(t)
	}
	p.SetFlame(c.load)
	return p
}
