package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/client"
)

// capacity is what a broker needs for the messages of a load: what a capacity planner multiplies.
type capacity struct {
	Conditions Conditions `json:"conditions"`
	Rate       float64    `json:"rate"` // messages a second that are planned with

	LogBytes     float64 `json:"logBytes"`     // of the CommitLog, per message, as it grew
	QueueBytes   float64 `json:"queueBytes"`   // of the ConsumeQueue, per message
	IndexBytes   float64 `json:"indexBytes"`   // of index files, per message
	DiskBytes    float64 `json:"diskBytes"`    // of the disk that is planned with
	DiskRatio    float64 `json:"diskRatio"`    // the part of it from which the broker deletes early
	DiskDays     float64 `json:"diskDays"`     // how long that lasts
	ReservedDays float64 `json:"reservedDays"` // fileReservedTime: older files are deleted even if there is room

	CPUPer100k      *float64 `json:"cpuPer100k,omitempty"`      // cores that 100,000 messages a second take; with --pid, as the next
	ConnectionBytes *float64 `json:"connectionBytes,omitempty"` // anonymous memory of an idle connection
	QueueMemory     *float64 `json:"queueMemory,omitempty"`     // anonymous memory of a queue with a message
	Warnings        []string `json:"warnings,omitempty"`

	load *Report
}

const (
	planConnections = 1000
	planQueues      = 1000
	planSettle      = time.Second // before memory is looked at
	queueUnitBytes  = 20          // of a ConsumeQueue, for each message
	indexItemBytes  = 20
	indexSlotBytes  = 4
	planGrowthMin   = 2 << 20 // bytes; where they grow by less, what was freed before is used again
	planTopic       = DefaultTopic + "PlanQueues"
)

func planCommand() *cobra.Command {
	disk, pid, rate := 1e12, 0, 0.0
	var out outputs
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Estimate disk usage, retention, CPU and memory for a workload",
		Long: `Send messages and estimate the disk usage, days of retention, CPU and memory that they need.
With --pid, also create a temporary topic with many queues.`,
	}
	fs := cmd.Flags()
	options := modes[0].bindFlags(fs, append([]string{"namesrv", "check-dispatch"}, singleLoadFlags...))
	fs.Float64Var(&disk, "disk", disk, "bytes of the disk that is planned with")
	fs.Float64Var(&rate, "plan-rate", 0, "messages a second that disk and retention are planned with, if this machine cannot send as many; 0 = those of the load, which --rate sets")
	fs.IntVar(&pid, "pid", 0, "process of the broker on this machine, best a fresh one: for CPU and memory")
	out.textFlags(fs)
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		o, err := options()
		if err != nil {
			return err
		}
		switch {
		case !(disk > 0 && disk <= math.MaxInt64):
			err = fmt.Errorf("--disk %g: expected a number of bytes above 0", disk)
		case !(rate >= 0 && rate <= rateMax):
			err = fmt.Errorf("--plan-rate %g: expected 0 (that of the load) to %d messages a second", rate, rateMax)
		case pid < 0:
			err = fmt.Errorf("--pid %d: expected the process id of the broker, 0 = none", pid)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		c := &capacity{DiskBytes: disk, Rate: rate}
		err = c.measure(ctx, o, pid, stderr)
		if err == nil {
			err = out.write(stdout, c.write, c, nil)
		}
		return err
	})
}

func (c *capacity) measure(ctx context.Context, o Options, pid int, notes io.Writer) error {
	control, err := dialControl(o.Addr)
	if err != nil {
		return err
	}
	defer control.close()
	if err := expectBroker(control); err != nil {
		return err
	}
	settings, err := brokerSettings(control)
	if err != nil {
		return err
	}
	if pid != 0 {
		if err := expectProcess(pid, o.Addr); err != nil {
			return err
		}
		c.measureMemory(ctx, o, pid) // before the load, which leaves memory that would be used again
	}
	before, err := runtimeNumber(control, "commitLogMaxOffset")
	if err != nil {
		return err
	}
	cpuBefore := time.Duration(0)
	if pid != 0 {
		if cpuBefore, err = sysio.CPUOf(pid); err != nil {
			return err
		}
	}
	o.CheckDispatch = true
	rep, err := Run(ctx, o, notes)
	if err != nil {
		return err
	}
	if len(rep.Failures) > 0 {
		return errors.New(strings.Join(rep.Failures, "; "))
	}
	c.load, c.Conditions, c.Warnings = rep, rep.Conditions, append(c.Warnings, rep.Warnings...)
	if err := control.redial(); err != nil { // brokers hang up on who is silent for two minutes
		return err
	}
	after, err := runtimeNumber(control, "commitLogMaxOffset")
	if err != nil {
		return err
	}
	messages := float64(rep.Dispatch.Acknowledged)
	c.LogBytes, c.QueueBytes = (after-before)/messages, queueUnitBytes
	if settings["messageIndexEnable"] != "false" {
		keys := 1.0 // UNIQ_KEY
		if o.Keys || o.Key != "" {
			keys++
		}
		if o.Tags != "" { // as 5.5.0 does; 4.9 needs that much less
			keys++
		}
		c.IndexBytes = keys * (indexItemBytes + indexSlotBytes*settingOr(settings, "maxHashSlotNum", 5_000_000)/settingOr(settings, "maxIndexNum", 20_000_000))
	}
	if c.Rate == 0 {
		c.Rate = rep.Rate
	}
	c.DiskRatio = settingOr(settings, "diskMaxUsedSpaceRatio", 75) / 100
	const day = 24 * 3600
	c.DiskDays = c.DiskBytes * c.DiskRatio / (c.Rate * (c.LogBytes + c.QueueBytes + c.IndexBytes)) / day
	c.ReservedDays = settingOr(settings, "fileReservedTime", 72) / 24
	if pid == 0 {
		return nil
	}
	cpuAfter, err := sysio.CPUOf(pid)
	if err != nil {
		return err
	}
	per := (cpuAfter - cpuBefore).Seconds() / messages * 100_000
	c.CPUPer100k = &per
	return nil
}

// measureMemory looks at what connections and queues take. What fails is a warning: there is something to report without it.
func (c *capacity) measureMemory(ctx context.Context, o Options, pid int) {
	warn := func(what string, err error) {
		if err != nil {
			c.Warnings = append(c.Warnings, what+": "+err.Error())
		}
	}
	var open []*control // until the queues are measured, too, or these would get the memory of the connections
	defer func() {
		for _, idle := range open {
			idle.close()
		}
	}()
	var err error
	c.ConnectionBytes, err = growth(pid, planConnections, func() error {
		for range planConnections {
			idle, err := dialControl(o.Addr)
			if err != nil {
				return err
			}
			open = append(open, idle)
			if _, err := idle.call(wire.RequestGetBrokerRuntimeInfo, nil); err != nil {
				return err
			}
		}
		return nil
	})
	warn("memory of a connection", err)

	o.Topic = fmt.Sprint(planTopic, time.Now().Unix())
	o.Queues, o.Connections, o.Inflight, o.Rate, o.Warmup, o.Duration, o.ProbeDir = planQueues, 1, 1, 0, 0, 2*time.Second, ""
	c.QueueMemory, err = growth(pid, planQueues, func() error {
		rep, err := Run(ctx, o, io.Discard)
		if err == nil && rep.Acked < planQueues {
			err = fmt.Errorf("only %d of %d queues got a message: %s", rep.Acked, planQueues, strings.Join(rep.Failures, "; "))
		}
		return err
	})
	warn("memory of a queue", err)
	warn("topic "+o.Topic+" may be left", deleteTopic(o.Addr, o.Topic))
}

// expectProcess refuses a process that is not the broker's.
func expectProcess(pid int, addr string) error {
	ap, err := resolve(addr)
	if err != nil {
		return err
	}
	listens, err := sysio.ListensOn(pid, ap.Port())
	if errors.Is(err, fs.ErrPermission) {
		return nil // there is no telling
	}
	if !listens && (err == nil || errors.Is(err, fs.ErrNotExist)) {
		return fmt.Errorf("--pid %d: no process that listens on port %d; expected that of the broker at --addr", pid, ap.Port())
	}
	return err
}

// growth is by how much the anonymous memory of a process grows for each of count things that add makes.
func growth(pid, count int, add func() error) (*float64, error) {
	before, err := sysio.RssAnonOf(pid)
	if err == nil {
		err = add()
	}
	if err != nil {
		return nil, err
	}
	time.Sleep(planSettle)
	after, err := sysio.RssAnonOf(pid)
	if err != nil {
		return nil, err
	}
	if after-before < planGrowthMin {
		return nil, errors.New("not measurable, the broker reuses memory: restart it")
	}
	each := float64(after-before) / float64(count)
	return &each, nil
}

func deleteTopic(addr, topic string) error {
	c, err := dialControl(addr)
	if err != nil {
		return err
	}
	defer c.close()
	res, err := c.do(client.Request{Code: wire.RequestDeleteTopicInBroker, Header: topicHeader{Topic: topic}}, deleteTimeout)
	if err == nil && res.Code != 0 {
		err = answerError("delete topic", res)
	}
	return err
}

// settingOr is a setting that is a number above 0.
func settingOr(settings map[string]string, key string, otherwise float64) float64 {
	if v, err := strconv.ParseFloat(settings[key], 64); err == nil && v > 0 {
		return v
	}
	return otherwise
}

// runtimeNumber is one of the numbers that a broker tells of itself.
func runtimeNumber(c *control, key string) (float64, error) {
	_, table, err := runtimeInfo(c)
	if err != nil {
		return 0, err
	}
	v, err := strconv.ParseFloat(table[key], 64)
	if err != nil {
		return 0, fmt.Errorf("the broker does not tell its %s", key)
	}
	return v, nil
}

func (c *capacity) write(w io.Writer, markdown bool) {
	c.load.writeConditions(w)
	t := newTable("capacity", "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	perMessage := c.LogBytes + c.QueueBytes + c.IndexBytes
	row("CommitLog", fmt.Sprintf("%.0f bytes a message", c.LogBytes), "as it grew; whoever else sends counts, too")
	row("ConsumeQueue", fmt.Sprintf("%.0f bytes a message", c.QueueBytes), "")
	indexed := "with UNIQ_KEY"
	switch {
	case c.IndexBytes == 0:
		indexed = "messageIndexEnable=false"
	case c.Conditions.Keys || c.Conditions.Key != "":
		indexed += " and KEYS"
	}
	if c.IndexBytes > 0 && c.Conditions.Tags != "" {
		indexed += " and TAGS"
	}
	row("index files", fmt.Sprintf("%.1f bytes a message", c.IndexBytes), indexed)
	row("disk", fmt.Sprintf("%.1f GB a day", perMessage*c.Rate*24*3600/1e9), fmt.Sprintf("at %s messages/s", grouped(int64(c.Rate))))
	row("the disk lasts", fmt.Sprintf("%s days", digits3(c.DiskDays)), fmt.Sprintf("%.0f GB up to %.0f %%, from where the broker deletes early", c.DiskBytes/1e9, 100*c.DiskRatio))
	row("retention", fmt.Sprintf("%s days", digits3(min(c.DiskDays, c.ReservedDays))), fmt.Sprintf("fileReservedTime keeps at most %s days", digits3(c.ReservedDays)))
	if c.CPUPer100k == nil {
		row("CPU, memory", "not measured", "give --pid of a broker on this machine")
	} else {
		row("CPU", fmt.Sprintf("%.2f cores for 100,000 messages/s", *c.CPUPer100k), fmt.Sprintf("of the broker at %s messages/s; a message costs more at lower rates (--rate)", grouped(int64(c.load.Rate))))
		memory := func(name string, each *float64, note string) {
			if each == nil {
				row(name, "not measured", "see the warning")
				return
			}
			row(name, fmt.Sprintf("%.1f KiB", *each/1024), note)
		}
		memory("memory of a connection", c.ConnectionBytes, fmt.Sprintf("anonymous, %d idle ones", planConnections))
		memory("memory of a queue", c.QueueMemory, fmt.Sprintf("anonymous, %d with messages", planQueues))
	}
	fmt.Fprintf(w, "\n%s\n", render(t, markdown))
	objections("", c.Warnings, nil).write(w)
}
