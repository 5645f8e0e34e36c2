package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"peregrine/bench/cpuprofile"
	"peregrine/internal/stagetime"
)

// capacity is the result of `bench plan`: what a broker needs for a workload at a rate.
type capacity struct {
	Conditions Conditions `json:"conditions"`
	Rate       float64    `json:"rate"`    // that was asked for, in messages/s
	Reached    float64    `json:"reached"` // messages/s
	// Limit is set if the rate was not reached. The figures are then for Reached, without
	// Calculated.
	Limit *Limit `json:"limit,omitempty"`

	// These are measured.
	Cores           *float64            `json:"cores,omitempty"` // that the broker has used
	Busy            map[Stage]float64   `json:"busy,omitempty"`  // see BrokerCPU.Busy
	Response        *Latency            `json:"response"`
	Delivery        *Latency            `json:"delivery,omitempty"`
	NetworkIn       float64             `json:"networkIn"` // see Report
	NetworkOut      float64             `json:"networkOut"`
	LogBytes        float64             `json:"logBytes"`                  // CommitLog growth per message
	ConnectionBytes *float64            `json:"connectionBytes,omitempty"` // anonymous memory of an idle connection; needs --pid
	QueueMemory     *float64            `json:"queueMemory,omitempty"`     // anonymous memory of a queue with a message
	Profile         *cpuprofile.Profile `json:"profile,omitempty"`

	Calculated *calculation `json:"calculated,omitempty"`
	Warnings   []string     `json:"warnings,omitempty"`
	Failures   []string     `json:"failures,omitempty"`

	load *Report
}

// calculation holds what follows from the measured figures, the flags and the broker's settings.
type calculation struct {
	AverageRate float64       `json:"averageRate"` // over a day, in messages/s
	Lag         time.Duration `json:"lagNs"`       // for which PageCacheBytes is enough
	DiskBytes   float64       `json:"diskBytes"`   // the size of the disk; 0 if it is unknown

	QueueBytes     float64 `json:"queueBytes"` // ConsumeQueue bytes per message
	IndexBytes     float64 `json:"indexBytes"` // index bytes per message
	DiskRate       float64 `json:"diskRate"`   // bytes/s that are written
	DiskPerDay     float64 `json:"diskPerDay"`
	PageCacheBytes float64 `json:"pageCacheBytes"`
	DiskRatio      float64 `json:"diskRatio"` // the usage for which NeedsDiskBytes plans
	DiskFreeBytes  float64 `json:"diskFreeBytes"`
	DiskDays       float64 `json:"diskDays"`     // until the broker deletes unexpired files or rejects sends
	ReservedDays   float64 `json:"reservedDays"` // fileReservedTime

	// The machine that the workload needs.
	NeedsCores float64 `json:"needsCores"` // 0 if the CPU time is unknown
	// AreCoresMinimum means that an event loop was more than half busy. Such a loop saves time by
	// serving several messages at once, so two loops with half the load each are busier together.
	AreCoresMinimum  bool    `json:"areCoresMinimum"`
	NeedsMemoryBytes float64 `json:"needsMemoryBytes"`
	NeedsDiskBytes   float64 `json:"needsDiskBytes"`
	// Resources has each resource of the broker's machine whose size is known, the fullest first.
	Resources []resource `json:"resources"`

	diskRule string // what happens after DiskDays, and at which usage
}

type resource struct {
	Name  string  `json:"name"`
	Share float64 `json:"share"` // that the workload takes; above 1 if the resource is too small
}

const (
	queueUnitBytes = 20
	indexItemBytes = 20
	indexSlotBytes = 4
	secondsPerDay  = 24 * 3600
	// processBytes is the memory that a machine needs besides the page cache.
	processBytes = 1 << 30
	// The groups must receive this share of their messages within the measured period. Otherwise
	// they fall ever further behind, even if they catch up after a short run.
	consumedShareMin = 0.97
)

// planMode has the defaults of an ordinary application on the official clients.
var planMode = mode{name: "plan", sends: true, consumes: true, change: func(o *Options) {
	o.consumes = consumeArriving
	o.Groups = 1
	o.Size = 1024
	o.Keys = true
	o.Poisson = true // with even spacing, no two messages would share a wake-up of the broker
	o.GRPCTLS = true
}}

func planCommand() *cobra.Command {
	given := calculation{Lag: 10 * time.Minute}
	var out outputs
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Run a workload at its rate, and say which machine it needs",
		Long: `Run a workload at its peak --rate, and report the cores, the disk, the memory and the network that it needs.
By default the workload is an ordinary application: single sends of 1 KiB with a key at random times, and one consumer group.

This command sends real load to the broker, and the messages stay in its log. With --pid, it also opens
many connections and creates a temporary topic with many queues. Avoid running it against a broker in production.`,
	}
	fs := cmd.Flags()
	options := planMode.bindFlags(fs, []string{"namesrv", "check-dispatch", "hdr", "inflight", "backlog"})
	fs.Float64Var(&given.DiskBytes, "disk", 0, "size of the disk in bytes; 0 asks the broker for the size of its own disk")
	fs.Float64Var(&given.AverageRate, "plan-rate", 0, "messages per second on average over a day, for the disk space; 0 uses --rate")
	fs.DurationVar(&given.Lag, "lag", given.Lag, "how far consumers may fall behind, and still read from the page cache")
	fs.Lookup("rate").Usage = "messages per second at the peak; required"
	fs.Lookup("groups").Usage += "; 0 plans for producers alone"
	fs.Lookup("pid").Usage = "process id of a local broker, ideally just started, to measure its memory, and the CPU of Apache RocketMQ"
	return withWorkload(cmd, options, &out, func(ctx context.Context, o Options, stdout, stderr io.Writer) error {
		if err := given.check(o.Rate); err != nil {
			return usageErrorf("%v", err)
		}
		c := &capacity{Rate: o.Rate}
		if err := c.measure(ctx, o, given, stderr); err != nil {
			return err
		}
		return cmp.Or(out.write(stdout, stderr, c.write, c, c.page), failIf(len(c.Failures) > 0))
	})
}

func (k *calculation) check(rate float64) error {
	switch {
	case !(k.DiskBytes >= 0 && k.DiskBytes <= math.MaxInt64):
		return fmt.Errorf("--disk %g: expected a number of bytes", k.DiskBytes)
	case !(k.AverageRate >= 0 && k.AverageRate <= rate):
		return fmt.Errorf("--plan-rate %g: expected an average of at most the peak, which --rate gives", k.AverageRate)
	case rate == 0:
		return errors.New("--rate is required: the messages per second that the broker must take at the peak")
	case k.Lag < 0:
		return fmt.Errorf("--lag %v: must not be negative", k.Lag)
	}
	return nil
}

func (c *capacity) measure(ctx context.Context, o Options, given calculation, notes io.Writer) error {
	if err := expectWorkload(o); err != nil {
		return err
	}
	if o.PID != 0 {
		if err := expectProcess("pid", o.PID, o.Addr); err != nil {
			return err
		}
		c.measureMemory(ctx, o, notes) // first, because the run leaves free memory that would be reused
	}
	before, err := describeBroker(&o)
	if err != nil {
		return err
	}
	rep, err := Run(ctx, o, notes)
	if ctx.Err() != nil {
		return errInterrupted
	}
	if err != nil {
		return err
	}
	after, err := describeBroker(&o)
	if err != nil {
		return err
	}
	c.take(rep, &o)
	c.LogBytes = (after.number(logEndKey, 0) - before.number(logEndKey, 0)) / float64(max(rep.stored, 1))
	if len(c.Failures) == 0 {
		c.Calculated = &given
		c.calculate(&o, after)
	}
	return nil
}

// take copies the figures of the run, and decides whether the run has reached its rate.
func (c *capacity) take(rep *Report, o *Options) {
	c.load = rep
	c.Conditions = rep.Conditions
	c.Reached = rep.Rate
	c.Response = rep.Response
	c.NetworkIn = rep.NetworkIn
	c.NetworkOut = rep.NetworkOut
	c.Profile = rep.Profile
	c.Busy = rep.busy()
	if rep.BrokerCPU != nil {
		c.Cores = &rep.BrokerCPU.Cores
	}
	c.Warnings = append(c.Warnings, rep.Warnings...)
	// A late generator spoils only the latencies, and the run has a warning about that.
	c.Failures = slices.DeleteFunc(slices.Clone(rep.Failures), func(s string) bool { return s == rep.lagFailure })
	if rep.Consume != nil {
		c.Delivery = rep.Consume.Delivery
		due := rep.Rate * float64(o.Groups) * float64(o.selectionOf(0, 0).count(0, amounts)) / amounts
		// With few messages, chance decides how many of them match the filter, but none is then
		// late.
		areLate := float64(c.Delivery.P99Ns) > (1-consumedShareMin)*float64(o.Duration)
		if rep.received() < consumedShareMin*due && areLate {
			rep.haveConsumersLagged = true
			c.Failures = append(c.Failures, fmt.Sprintf("the consumers fall behind: %.0f of %.0f messages/s", rep.received(), due))
		}
	}
	if rep.hasMissedRate || rep.haveConsumersLagged {
		c.Limit = rep.limit()
	}
}

// brokerState holds the settings and the runtime info of a broker.
type brokerState map[string]string

const logEndKey = "commitLogMaxOffset"

// describeBroker uses a new connection, because brokers close a connection after two idle minutes.
func describeBroker(o *Options) (brokerState, error) {
	c, err := dialControl(o.Addr, o.Security)
	if err != nil {
		return nil, err
	}
	defer c.close()
	_, info, err := runtimeInfo(c)
	if err != nil {
		return nil, err
	}
	if info[logEndKey] == "" {
		return nil, fmt.Errorf("%s does not report the size of its log, %s", o.Addr, logEndKey)
	}
	settings, err := brokerSettings(c)
	maps.Copy(info, settings)
	return info, err
}

// number returns a positive numeric entry, or otherwise.
func (b brokerState) number(key string, otherwise float64) float64 {
	if v, err := strconv.ParseFloat(b[key], 64); err == nil && v > 0 {
		return v
	}
	return otherwise
}

// disk returns what is used of the log's disk, and what the broker may still use. Both are 0 if the
// broker does not report them.
func (b brokerState) disk() (used, free float64) {
	// The entry looks like "Total : 251.0 GiB, Free : 56.0 GiB."
	totalText, freeText, _ := strings.Cut(strings.TrimPrefix(b["commitLogDirCapacity"], "Total : "), ", Free : ")
	total, _ := humanize.ParseBytes(totalText)
	unused, _ := humanize.ParseBytes(strings.TrimSuffix(freeText, "."))
	// Only peregrine tells how much of the unused space is not reserved for root.
	return float64(total) - float64(unused), b.number("peregrineUsableBytes", float64(unused))
}

// diskLimit is a setting of the broker, with the meaning of its value "auto".
type diskLimit struct {
	key                       string
	autoPercent, autoFloorGiB float64
	effect                    string
}

// forecastDisk calculates when the disk reaches the first limit at which the broker acts, as
// store/diskspace.go sets it. A disk that --disk describes is empty.
func (k *calculation) forecastDisk(broker brokerState) {
	limit := diskLimit{"diskSpaceCleanForciblyRatio", 85, 8, "early deletion starts"}
	if broker["cleanFileForciblyEnable"] == "false" {
		limit = diskLimit{"diskSpaceWarningLevelRatio", 90, 4, "sends are rejected"}
	}
	used := 0.0
	k.DiskFreeBytes = k.DiskBytes
	if k.DiskBytes == 0 {
		used, k.DiskFreeBytes = broker.disk()
		k.DiskBytes = used + k.DiskFreeBytes
	}
	ratio := broker.number(limit.key, limit.autoPercent) / 100
	room := k.DiskBytes*ratio - used
	k.diskRule = limit.effect + " at " + percent(ratio)
	if broker[limit.key] == "auto" {
		room = max(room, k.DiskFreeBytes-limit.autoFloorGiB*(1<<30))
		k.diskRule += fmt.Sprintf(" and under %v GiB free", limit.autoFloorGiB)
	}
	k.DiskDays = max(room, 0) / k.DiskPerDay
}

func (c *capacity) calculate(o *Options, broker brokerState) {
	k := c.Calculated
	k.QueueBytes = queueUnitBytes
	if broker["messageIndexEnable"] != "false" {
		keys := 1.0 // UNIQ_KEY
		if o.Keys || o.Key != "" {
			keys++
		}
		if o.Tags != "" { // 5.5.0 indexes tags; 4.9 does not
			keys++
		}
		slotsPerItem := broker.number("maxHashSlotNum", 5_000_000) / broker.number("maxIndexNum", 20_000_000)
		k.IndexBytes = keys * (indexItemBytes + indexSlotBytes*slotsPerItem)
	}
	perMessage := c.LogBytes + k.QueueBytes + k.IndexBytes
	k.AverageRate = cmp.Or(k.AverageRate, c.Rate)
	k.DiskRate = perMessage * c.Rate
	k.DiskPerDay = perMessage * k.AverageRate * secondsPerDay
	k.PageCacheBytes = k.DiskRate * k.Lag.Seconds()
	k.DiskRatio = broker.number("diskMaxUsedSpaceRatio", 75) / 100
	k.forecastDisk(broker)
	k.ReservedDays = broker.number("fileReservedTime", 72) / 24
	k.NeedsDiskBytes = k.DiskPerDay * k.ReservedDays / k.DiskRatio
	k.NeedsMemoryBytes = processBytes + k.PageCacheBytes
	if c.Cores != nil {
		k.NeedsCores = coresFor(*c.Cores, c.Busy)
		k.AreCoresMinimum = c.load.fullest().share > 0.5
	}
	c.rankResources(broker)
}

// coresFor returns the size of a machine whose cores and event loops are both at most half busy. A
// broker starts one event loop for every two cores.
func coresFor(usedCores float64, busy map[Stage]float64) float64 {
	const headroom, coresPerLoop = 2, 2
	usedLoops := 0.0
	for stage, share := range busy {
		if stage.Kind == stagetime.KindLoop {
			usedLoops += share
		}
	}
	return max(math.Ceil(headroom*usedCores), coresPerLoop*math.Ceil(headroom*usedLoops))
}

func (c *capacity) rankResources(broker brokerState) {
	k := c.Calculated
	add := func(name string, used, size float64) {
		if used > 0 && size > 0 {
			k.Resources = append(k.Resources, resource{name, used / size})
		}
	}
	fullest := c.load.fullest()
	add(fullest.title, fullest.share, 1)
	add("cores", *cmp.Or(c.Cores, new(0.0)), broker.number("peregrineCores", 0))
	add("memory", k.NeedsMemoryBytes, broker.number("peregrineMemoryBytes", 0))
	add("disk space", k.NeedsDiskBytes, k.DiskBytes)
	add("disk throughput", k.DiskRate, cmp.Or(c.Conditions.Probe, &Probe{}).WriteRate)
	slices.SortStableFunc(k.Resources, func(a, b resource) int { return cmp.Compare(b.Share, a.Share) })
}

// bytesText formats a size with three significant digits.
func bytesText(n float64) string {
	value, prefix := humanize.ComputeSI(n)
	return digits3(value) + " " + prefix + "B"
}

func (c *capacity) measuredTable() table.Writer {
	t := newTable(fmt.Sprintf("measured at %s messages/s", grouped(int64(c.Reached))), "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	if c.Cores == nil {
		row("cores", "not measured", c.load.BrokerCPUMissing)
	} else {
		row("cores", fmt.Sprintf("%.2f", *c.Cores), shortCPU(c.load.cpuPerMessage())+" per message, with its deliveries")
	}
	for i, s := range c.load.stages() {
		note := ""
		if i == 0 {
			note = "the busiest of the broker's event loops"
		}
		row(s.title, percent(s.share)+" busy", note)
	}
	latency := func(name string, l *Latency) {
		if l != nil && l.Count > 0 {
			row(name, fmt.Sprintf("p50 %s, p99 %s", short(l.P50Ns), short(l.P99Ns)), "from the intended send time")
		}
	}
	latency("send latency", c.Response)
	latency("delivery latency", c.Delivery)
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
	t := newTable("calculated", "", "")
	row := func(name, value, note string) { t.AppendRow(table.Row{name, value, note}) }
	row("queue and index", fmt.Sprintf("%.0f bytes per message", k.QueueBytes+k.IndexBytes), "from the keys and the broker's settings")
	row("disk throughput", bytesText(k.DiskRate)+"/s", "up to twice that with SYNC_FLUSH, the default")
	row("disk", fmt.Sprintf("%.1f GB per day", k.DiskPerDay/1e9), "at "+grouped(int64(k.AverageRate))+" messages/s (--plan-rate)")
	if k.DiskBytes > 0 {
		row("disk fills in", digits3(k.DiskDays)+" days", bytesText(k.DiskFreeBytes)+" free (--disk); "+k.diskRule)
	}
	row("page cache", bytesText(k.PageCacheBytes), fmt.Sprintf("for consumers that are %v behind (--lag)", k.Lag))
	return t
}

func (c *capacity) tables() []table.Writer {
	if c.Calculated == nil {
		return []table.Writer{c.measuredTable()}
	}
	return []table.Writer{c.measuredTable(), c.Calculated.table()}
}

// answers says which machine the workload needs, or why that is unknown.
func (c *capacity) answers() (all statements) {
	k := c.Calculated
	if c.Limit != nil {
		all.add("%s messages/s were not reached, and %s", grouped(int64(c.Rate)), c.Limit)
	}
	if k == nil {
		all.add("nothing is calculated from a run that has failed")
		return all
	}
	cores := ""
	if k.NeedsCores > 0 {
		cores = fmt.Sprintf("%.0f cores like these, to be at most half busy; ", k.NeedsCores)
	}
	all.add("calculated machine: %s%s of memory; a disk of %s, for the %s days of fileReservedTime",
		cores, bytesText(k.NeedsMemoryBytes), bytesText(k.NeedsDiskBytes), digits3(k.ReservedDays))
	if k.AreCoresMinimum {
		all.add("those cores are only a minimum, because this broker was more than half busy; repeat the plan on such a machine")
	}
	var shares []string
	for _, r := range k.Resources {
		shares = append(shares, r.Name+": "+percent(r.Share))
	}
	if len(shares) > 0 {
		all.add("runs out first on this broker: %s; the workload takes: %s", k.Resources[0].Name, strings.Join(shares, ", "))
	}
	return all
}

func (c *capacity) write(w io.Writer, markdown bool) {
	c.load.writeConditions(w)
	for _, t := range c.tables() {
		fmt.Fprintf(w, "\n%s\n", render(t, markdown))
	}
	c.load.writeProfile(w, markdown)
	fmt.Fprintln(w)
	c.answers().write(w)
	problems("", c.Warnings, c.Failures).write(w)
}

func (c *capacity) page() *page {
	p := newPage(c.load)
	p.Headline = headline([]*Report{c.load})
	p.Results = c.answers()
	p.Warnings = c.Warnings
	p.Failures = c.Failures
	for _, t := range c.tables() {
		p.add(t)
	}
	p.setFlame(c.load)
	p.Lines = []pageLine{lineOf("plan", c.load)}
	return p
}
