package bench

import (
	"cmp"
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
)

// capacity is the result of `bench plan`: a broker's resource needs for a workload.
type capacity struct {
	Conditions Conditions `json:"conditions"`
	Rate       float64    `json:"rate"` // planned messages/s

	LogBytes     float64 `json:"logBytes"`     // measured CommitLog growth per message
	QueueBytes   float64 `json:"queueBytes"`   // ConsumeQueue bytes per message
	IndexBytes   float64 `json:"indexBytes"`   // index bytes per message
	DiskBytes    float64 `json:"diskBytes"`    // planned disk size
	DiskRatio    float64 `json:"diskRatio"`    // usage at which the broker deletes early
	DiskDays     float64 `json:"diskDays"`     // days until that usage is reached
	ReservedDays float64 `json:"reservedDays"` // fileReservedTime

	CPUPer100k      *float64 `json:"cpuPer100k,omitempty"`      // cores per 100,000 messages/s
	ConnectionBytes *float64 `json:"connectionBytes,omitempty"` // anonymous memory of an idle connection; needs --pid
	QueueMemory     *float64 `json:"queueMemory,omitempty"`     // anonymous memory of a queue with a message
	Warnings        []string `json:"warnings,omitempty"`

	load       *Report
	withMemory bool
}

const (
	planConnections = 1000
	planQueues      = 1000
	planMemoryDelay = time.Second // wait before reading memory usage
	queueUnitBytes  = 20
	indexItemBytes  = 20
	indexSlotBytes  = 4
	planGrowthMin   = 2 << 20 // smaller growth suggests reuse of freed memory
	planTopic       = DefaultTopic + "PlanQueues"
)

func planCommand() *cobra.Command {
	disk := 1e12
	rate := 0.0
	var out outputs
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Send load, and estimate disk usage, retention, CPU and memory from it",
		Long: `Estimate the disk usage, days of retention, CPU and memory that a workload needs.

This command sends real load to the broker, at full speed unless --rate is set, and the messages
stay in its log. With --pid, it also opens many connections and creates a temporary topic with
many queues. Avoid running it against a broker in production.`,
	}
	fs := cmd.Flags()
	options := modes[0].bindFlags(fs, append([]string{"namesrv", "check-dispatch"}, singleLoadFlags...))
	fs.Float64Var(&disk, "disk", disk, "size of the broker's disk in bytes, used to estimate how many days of messages it can keep")
	fs.Float64Var(&rate, "plan-rate", 0, "messages per second for which to estimate disk usage and CPU; 0 uses the measured rate")
	fs.Lookup("pid").Usage = "process id of a local broker, ideally just started, to measure its memory, and the CPU of Apache RocketMQ"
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
			err = fmt.Errorf("--plan-rate %g: expected 0 (the measured rate) to %d messages/s", rate, rateMax)
		}
		if err != nil {
			return usageErrorf("%v", err)
		}
		defer o.cleanUpLater(stderr)()
		c := &capacity{DiskBytes: disk, Rate: rate}
		err = c.measure(ctx, o, stderr)
		if err == nil {
			err = out.write(stdout, c.write, c, nil)
		}
		return err
	})
}

func (c *capacity) measure(ctx context.Context, o Options, notes io.Writer) error {
	control, err := dialControl(o.Addr, o.Security)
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
	if o.PID != 0 {
		if err := expectProcess("pid", o.PID, o.Addr); err != nil {
			return err
		}
		c.measureMemory(ctx, o, notes) // first, because the run leaves free memory that would be reused
	}

	before, err := runtimeNumber(control, "commitLogMaxOffset")
	if err != nil {
		return err
	}

	o.CheckDispatch = true
	rep, err := Run(ctx, o, notes)
	if err != nil {
		return err
	}
	if len(rep.Failures) > 0 {
		return errors.New(strings.Join(rep.Failures, "; "))
	}
	c.load = rep
	c.Conditions = rep.Conditions
	c.Warnings = append(c.Warnings, rep.Warnings...)

	control.close() // brokers close connections after two idle minutes, so use a new one
	after, err := runtimeNumber(control, "commitLogMaxOffset")
	if err != nil {
		return err
	}
	messages := float64(rep.Dispatch.Acknowledged)
	c.LogBytes = (after - before) / messages
	c.estimateDisk(&o, settings)
	if cpu := rep.BrokerCPU; cpu != nil {
		c.CPUPer100k = new(cpu.PerMessageNs * 100_000 / 1e9)
	}
	return nil
}

// estimateDisk derives the disk's needs from c.LogBytes, c.load and the broker's settings.
func (c *capacity) estimateDisk(o *Options, settings map[string]string) {
	c.QueueBytes = queueUnitBytes
	if settings["messageIndexEnable"] != "false" {
		keys := 1.0 // UNIQ_KEY
		if o.Keys || o.Key != "" {
			keys++
		}
		if o.Tags != "" { // 5.5.0 indexes tags; 4.9 does not
			keys++
		}
		c.IndexBytes = keys * (indexItemBytes +
			indexSlotBytes*settingOr(settings, "maxHashSlotNum", 5_000_000)/settingOr(settings, "maxIndexNum", 20_000_000))
	}

	c.Rate = cmp.Or(c.Rate, c.load.Rate)
	c.DiskRatio = settingOr(settings, "diskMaxUsedSpaceRatio", 75) / 100
	const day = 24 * 3600
	c.DiskDays = c.DiskBytes * c.DiskRatio / (c.Rate * (c.LogBytes + c.QueueBytes + c.IndexBytes)) / day
	c.ReservedDays = settingOr(settings, "fileReservedTime", 72) / 24
}

// measureMemory measures the memory per connection and per queue. Failures become warnings.
func (c *capacity) measureMemory(ctx context.Context, o Options, notes io.Writer) {
	c.withMemory = true
	warn := func(what string, err error) {
		if err != nil {
			c.Warnings = append(c.Warnings, what+": "+err.Error())
		}
	}
	var open []*control // kept open so that the queues cannot reuse their memory
	defer func() {
		for _, idle := range open {
			idle.close()
		}
	}()
	var err error
	c.ConnectionBytes, err = growth(o.PID, planConnections, func() error {
		for range planConnections {
			idle, err := dialControl(o.Addr, o.Security)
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
	warn("memory per connection", err)

	o.Topic = fmt.Sprint(planTopic, time.Now().Unix())
	o.Queues = planQueues
	o.Connections = 1
	o.Inflight = 1
	o.Rate = 0
	o.Warmup = 0
	o.Duration = 2 * time.Second
	o.ProbeDir = ""
	defer o.cleanUpLater(notes)()
	c.QueueMemory, err = growth(o.PID, planQueues, func() error {
		rep, err := Run(ctx, o, io.Discard)
		if err == nil && rep.Acked < planQueues {
			err = fmt.Errorf("only %d of %d queues got a message: %s", rep.Acked, planQueues, strings.Join(rep.Failures, "; "))
		}
		return err
	})
	warn("memory per queue", err)
}

// expectProcess checks that process pid listens on addr.
func expectProcess(flag string, pid int, addr string) error {
	ap, err := resolve(addr)
	if err != nil {
		return err
	}
	listens, err := sysio.ListensOn(pid, ap.Port())
	if errors.Is(err, fs.ErrPermission) {
		return nil // cannot be checked
	}
	if !listens && (err == nil || errors.Is(err, fs.ErrNotExist)) {
		return fmt.Errorf("--%s %d: the process does not listen on port %d; expected the broker at %s", flag, pid, ap.Port(), addr)
	}
	return err
}

// growth returns the increase in the anonymous memory of a process caused by add, divided by count.
func growth(pid, count int, add func() error) (*float64, error) {
	before, err := sysio.RssAnonOf(pid)
	if err == nil {
		err = add()
	}
	if err != nil {
		return nil, err
	}
	time.Sleep(planMemoryDelay)
	after, err := sysio.RssAnonOf(pid)
	if err != nil {
		return nil, err
	}
	if after-before < planGrowthMin {
		return nil, errors.New("memory use cannot be measured, because the broker is reusing freed memory; restart it")
	}
	each := float64(after-before) / float64(count)
	return &each, nil
}

// settingOr returns a positive numeric setting, or otherwise.
func settingOr(settings map[string]string, key string, otherwise float64) float64 {
	if v, err := strconv.ParseFloat(settings[key], 64); err == nil && v > 0 {
		return v
	}
	return otherwise
}

// runtimeNumber returns a numeric entry of the broker's runtime info.
func runtimeNumber(c *control, key string) (float64, error) {
	_, table, err := runtimeInfo(c)
	if err != nil {
		return 0, err
	}
	v, err := strconv.ParseFloat(table[key], 64)
	if err != nil {
		return 0, fmt.Errorf("the broker does not report %s", key)
	}
	return v, nil
}

func (c *capacity) write(w io.Writer, markdown bool) {
	c.load.writeConditions(w)
	t := newTable("capacity", "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	perMessage := c.LogBytes + c.QueueBytes + c.IndexBytes
	row("CommitLog", fmt.Sprintf("%.0f bytes per message", c.LogBytes), "measured growth, including other producers")
	row("ConsumeQueue", fmt.Sprintf("%.0f bytes per message", c.QueueBytes), "")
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
	row("index files", fmt.Sprintf("%.1f bytes per message", c.IndexBytes), indexed)
	row("disk", fmt.Sprintf("%.1f GB per day", perMessage*c.Rate*24*3600/1e9), fmt.Sprintf("at %s messages/s", grouped(int64(c.Rate))))
	row("disk fills in", fmt.Sprintf("%s days", digits3(c.DiskDays)), fmt.Sprintf("%.0f GB; early deletion starts at %.0f %%",
		c.DiskBytes/1e9, 100*c.DiskRatio))
	row("retention", fmt.Sprintf("%s days", digits3(min(c.DiskDays, c.ReservedDays))),
		fmt.Sprintf("fileReservedTime keeps at most %s days", digits3(c.ReservedDays)))
	if c.CPUPer100k == nil {
		row("CPU", "not measured", c.load.BrokerCPUMissing)
	} else {
		row("CPU", fmt.Sprintf("%.2f cores for 100,000 messages/s", *c.CPUPer100k),
			fmt.Sprintf("measured at %s messages/s; lower rates (--rate) cost more per message", grouped(int64(c.load.Rate))))
	}
	if !c.withMemory {
		row("memory", "not measured", "needs the --pid of a local broker")
	} else {
		memory := func(name string, each *float64, note string) {
			if each == nil {
				row(name, "not measured", "see the warning")
				return
			}
			row(name, fmt.Sprintf("%.1f KiB", *each/1024), note)
		}
		memory("memory per connection", c.ConnectionBytes, fmt.Sprintf("anonymous memory, %d idle connections", planConnections))
		memory("memory per queue", c.QueueMemory, fmt.Sprintf("anonymous memory, %d non-empty queues", planQueues))
	}
	fmt.Fprintf(w, "\n%s\n", render(t, markdown))
	problems("", c.Warnings, nil).write(w)
}
