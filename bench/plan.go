package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/bench/cpuprofile"
	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/requests"
	"peregrine/internal/stagetime"
)

// capacity is the result of `bench plan`: what a broker needs for a workload at a rate.
type capacity struct {
	Conditions report.Conditions `json:"conditions"`
	Rate       float64           `json:"rate"`    // that was asked for, in messages/s
	Reached    float64           `json:"reached"` // messages/s
	// Limit is set if the rate was not reached. The figures are then for Reached, without
	// Calculated.
	Limit *report.Limit `json:"limit,omitempty"`

	// These are measured.
	Cores      *float64                 `json:"cores,omitempty"` // that the broker has used
	Busy       map[report.Stage]float64 `json:"busy,omitempty"`  // see BrokerCPU.Busy
	Response   *report.Latency          `json:"response"`
	Delivery   *report.Latency          `json:"delivery,omitempty"`
	NetworkIn  float64                  `json:"networkIn"` // see Report
	NetworkOut float64                  `json:"networkOut"`
	// DiskOperations and DiskBandwidth are per second, as the device of the log has counted them.
	DiskOperations  *float64              `json:"diskOperations,omitempty"`
	DiskBandwidth   *float64              `json:"diskBandwidth,omitempty"`
	Streams         []report.StreamReport `json:"streams,omitempty"`         // of a workload file
	LogBytes        float64               `json:"logBytes"`                  // CommitLog growth per message
	ConnectionBytes *float64              `json:"connectionBytes,omitempty"` // anonymous memory of an idle connection; needs --pid
	QueueMemory     *float64              `json:"queueMemory,omitempty"`     // anonymous memory of a queue with a message
	Profile         *cpuprofile.Profile   `json:"profile,omitempty"`

	Calculated *calculation `json:"calculated,omitempty"`
	Warnings   []string     `json:"warnings,omitempty"`
	Failures   []string     `json:"failures,omitempty"`

	load     *report.Report         // of all streams together
	workload *report.WorkloadReport // nil without a file
	target   time.Duration          // --p99, or 0

	hasMissedTarget bool
}

// calculation holds what follows from the measured figures, the flags and the broker's settings.
type calculation struct {
	AverageRate float64       `json:"averageRate"` // over a day, in messages/s
	Lag         time.Duration `json:"lagNs"`       // for which PageCacheBytes is enough
	DiskBytes   float64       `json:"diskBytes"`   // the size of the disk; 0 if it is unknown

	QueueBytes     float64 `json:"queueBytes"`  // ConsumeQueue bytes per message
	IndexBytes     float64 `json:"indexBytes"`  // index bytes per message
	DiskRate       float64 `json:"diskRate"`    // bytes/s that are written
	ReplicaRate    float64 `json:"replicaRate"` // bytes/s that each replica gets from the master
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
	// The IOPS and the bytes/s of the disk are 0 if its device was not counted.
	NeedsOperations float64 `json:"needsOperations"`
	NeedsBandwidth  float64 `json:"needsBandwidth"`
	// Resources has each resource of the broker's machine whose size is known, the fullest first.
	Resources []resource `json:"resources"`

	volumeRule string // where NeedsOperations comes from
	diskRule   string // what happens after DiskDays, and at which usage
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
var planMode = mode{name: "plan", sends: true, consumes: true, change: func(o *generator.Options) {
	o.Consumes = generator.ConsumeArriving
	o.Groups = 1
	o.Size = 1024
	o.Keys = true
	o.Poisson = true // with even spacing, no two messages would share a wake-up of the broker
	o.GRPCTLS = true
}}

// flagsOfAStream are the flags of `bench plan` that a workload file replaces.
const flagsOfAStream = "protocol topics tags queues size size-mix compression connections rate poisson max-inflight batch keys key " +
	"properties groups filter pull-connections delayed delay-level"

func planCommand() *cobra.Command {
	given := calculation{Lag: 10 * time.Minute}
	c := &capacity{}
	var out outputs
	cmd := &cobra.Command{
		Use:   "plan [WORKLOAD]",
		Short: "Run a workload, and say whether it fits the broker and which machine it needs",
		Long: `Run a workload file, or one stream at its peak --rate, and report the cores, disk, memory and network that it needs.
The exit code is 1 if the workload does not fit the broker's machine, or misses --p99.
Without a file, the workload is an ordinary application: single sends of 1 KiB with a key at random times, and one consumer group.

This command sends real load to the broker, and the messages stay in its log. With --pid, it also opens
many connections and creates a temporary topic with many queues. Avoid running it against a broker in production.`,
	}
	fs := cmd.Flags()
	options := planMode.bindFlags(fs, []string{"namesrv", "check-dispatch", "hdr", "inflight", "backlog"})
	fs.DurationVar(&c.target, "p99", 0, "the p99 latency that each stream must keep in each phase, up to the consumer; 0 sets no target")
	fs.Float64Var(&given.DiskBytes, "disk", 0, "size of the disk in bytes; 0 asks the broker for the size of its own disk")
	fs.Float64Var(&given.AverageRate, "plan-rate", 0, "messages per second on average over a day, for the disk space; 0 uses the rate")
	fs.DurationVar(&given.Lag, "lag", given.Lag, "how far consumers may fall behind, and still read from the page cache")
	fs.Lookup("rate").Usage = "messages per second at the peak; required without a workload file"
	fs.Lookup("groups").Usage += "; 0 plans for producers alone"
	fs.Lookup("pid").Usage = "process id of a local broker, ideally just started, to measure its memory, and the CPU of Apache RocketMQ"
	out.flags(fs)
	return withArguments(cmd, func(ctx context.Context, args []string, stdout, stderr io.Writer) error {
		o, err := options()
		if err != nil {
			return err
		}
		name, streams, err := plannedStreams(args, o, fs)
		if err != nil {
			return err
		}
		c.Rate = peakOf(streams).rate
		if c.target < 0 {
			return usageErrorf("--p99 %v: must not be negative", c.target)
		}
		if err := given.check(c.Rate); err != nil {
			return usageErrorf("%v", err)
		}
		out.keepWithProfiles(o.ProfileDir)
		defer generator.CleanUpStreams(streams, stderr)()
		if err := c.measure(ctx, name, streams, given, stderr); err != nil {
			return err
		}
		return cmp.Or(out.write(stdout, stderr, c.write, c, c.page), failIf(len(c.Failures) > 0))
	})
}

// plannedStreams returns the workload of the arguments. Its name is "" if it comes from the flags.
func plannedStreams(args []string, o generator.Options, fs *pflag.FlagSet) (name string, _ []generator.Options, _ error) {
	if len(args) == 0 {
		return "", []generator.Options{o}, nil
	}
	if len(args) > 1 {
		return "", nil, usageErrorf("unexpected argument %q (see --help)", args[1])
	}
	for flag := range strings.FieldsSeq(flagsOfAStream) {
		if fs.Changed(flag) {
			return "", nil, usageErrorf("--%s: the workload file describes the streams; change the file instead", flag)
		}
	}
	w, streams, err := loadWorkload(args[0], o, fs)
	if err != nil {
		return "", nil, err
	}
	for _, s := range w.Streams {
		if s.Rate == 0 {
			return "", nil, usageErrorf("%s: the stream sends as fast as it can, and a plan needs a rate; set producerRate", w.File)
		}
	}
	if peakOf(streams).rate == 0 {
		return "", nil, usageErrorf("%s: no phase has any load, so there is nothing to plan for", w.File)
	}
	return w.Name, streams, nil
}

func (k *calculation) check(rate float64) error {
	switch {
	case !(k.DiskBytes >= 0 && k.DiskBytes <= math.MaxInt64):
		return fmt.Errorf("--disk %g: expected a number of bytes", k.DiskBytes)
	case !(k.AverageRate >= 0 && k.AverageRate <= rate):
		return fmt.Errorf("--plan-rate %g: expected an average of at most the peak, which is %g", k.AverageRate, rate)
	case rate == 0:
		return errors.New("--rate is required without a workload file: the messages per second at the peak")
	case k.Lag < 0:
		return fmt.Errorf("--lag %v: must not be negative", k.Lag)
	}
	return nil
}

func (c *capacity) measure(ctx context.Context, name string, streams []generator.Options, given calculation, notes io.Writer) error {
	o := &streams[0]
	if err := generator.ExpectWorkload(*o); err != nil {
		return err
	}
	if err := expectMaster(o); err != nil {
		return err
	}
	if o.PID != 0 {
		if err := generator.ExpectProcess("pid", o.PID, o.Addr); err != nil {
			return err
		}
		c.measureMemory(ctx, *o, notes) // first, because the run leaves free memory that would be reused
	}
	// A backlog is sent before the load starts, and must not count as bytes of the load's messages.
	var before generator.BrokerState
	var beforeErr error
	o.Started = func() { before, beforeErr = generator.DescribeBroker(o) }
	stopSampling := generator.SampleBroker(o)
	reports, err := c.run(ctx, name, streams, notes)
	samples := stopSampling()
	if ctx.Err() != nil {
		return generator.ErrInterrupted
	}
	if err := cmp.Or(err, beforeErr); err != nil {
		return err
	}
	after, err := generator.DescribeBroker(o)
	if err != nil {
		return err
	}
	c.takePeak(streams, reports, samples)
	c.LogBytes = (after.Number(generator.LogEndKey, 0) - before.Number(generator.LogEndKey, 0)) / float64(max(c.load.Stored, 1))
	if len(c.Failures) == 0 {
		c.Calculated = &given
		c.calculate(streams, after)
	}
	c.judge(reports)
	c.calculateVolume(streams, reports, after)
	return nil
}

// expectMaster fails for a slave, which would pass the load on, and report its own idle machine.
func expectMaster(o *generator.Options) error {
	broker, err := generator.DescribeBroker(o)
	if err == nil && broker["brokerActive"] == "false" {
		err = fmt.Errorf(`%s is a slave; give --addr the master, which "peregrine cluster" shows. The plan is for its replicas too`, o.Addr)
	}
	return err
}

// run returns the report of each stream.
func (c *capacity) run(ctx context.Context, name string, streams []generator.Options, notes io.Writer) (reports []*report.Report,
	err error) {
	if name == "" {
		rep, err := generator.Run(ctx, streams[0], notes)
		if err != nil {
			return nil, err
		}
		c.take(rep)
		c.checkStream(rep, &streams[0], "")
		return []*report.Report{rep}, nil
	}
	announce(notes, name, streams)
	c.workload, err = generator.RunStreams(ctx, name, streams, notes)
	if err != nil {
		return nil, err
	}
	c.Streams = c.workload.Streams
	c.take(&c.workload.Whole)
	for i, s := range c.Streams {
		s.BrokerCPU = c.workload.BrokerCPU // for the limit
		c.checkStream(s.Report, &streams[i], "stream "+s.Name+": ")
		s.BrokerCPU = nil
		reports = append(reports, s.Report)
	}
	return reports, nil
}

// judge adds a failure for each reason for which the workload does not fit.
func (c *capacity) judge(reports []*report.Report) {
	for _, r := range cmp.Or(c.Calculated, &calculation{}).Resources {
		if r.Share > 1 {
			c.Failures = append(c.Failures, fmt.Sprintf("the workload does not fit: it needs %s of the %s", report.Percent(r.Share),
				r.Name))
		}
	}
	for _, rep := range reports {
		worst, _ := rep.MainLatency()
		what := "send"
		if rep.Consume != nil {
			what = "delivery"
		}
		where := ""
		for _, p := range rep.Phases {
			if l := cmp.Or(p.Delivery, p.Response); l.P99Ns > worst.P99Ns {
				worst, where = l, " in the phase "+p.Name
			}
		}
		if c.workload != nil {
			where = " of the stream " + rep.Conditions.Command + where
		}
		if c.target > 0 && worst.P99Ns > int64(c.target) {
			c.hasMissedTarget = true
			c.Failures = append(c.Failures, fmt.Sprintf("the workload does not fit: the %s p99%s is %s, and --p99 is %v", what, where,
				report.Duration(worst.P99Ns), c.target))
		}
	}
}

// take copies the figures of the run.
func (c *capacity) take(rep *report.Report) {
	c.load = rep
	c.Conditions = rep.Conditions
	c.Reached = rep.Rate
	c.Response = rep.Response
	c.NetworkIn = rep.NetworkIn
	c.NetworkOut = rep.NetworkOut
	c.Profile = rep.Profile
	c.Busy = rep.Busy()
	if rep.BrokerCPU != nil {
		c.Cores = &rep.BrokerCPU.Cores
	}
	c.Warnings = append(c.Warnings, rep.Warnings...)
	c.Delivery = cmp.Or(rep.Consume, &report.ConsumeResult{}).Delivery
}

// checkStream decides whether a stream has reached its rate. Its failures begin with prefix.
func (c *capacity) checkStream(rep *report.Report, o *generator.Options, prefix string) {
	for _, failure := range rep.Failures {
		// A late generator spoils only the latencies, and the run has a warning about that.
		if failure != rep.LagFailure {
			c.Failures = append(c.Failures, prefix+failure)
		}
	}
	if rep.Consume != nil {
		due := rep.Rate * float64(o.Groups) * float64(o.SelectionOf(0, 0).Count(0, requests.Amounts)) / requests.Amounts
		// With few messages, chance decides how many of them match the filter, but none is then
		// late.
		areLate := float64(rep.Consume.Delivery.P99Ns) > (1-consumedShareMin)*float64(o.Duration)
		if rep.ReceivedRate() < consumedShareMin*due && areLate && o.Delay == 0 { // the last timers are due after the run
			rep.HaveConsumersLagged = true
			c.Failures = append(c.Failures, fmt.Sprintf("%sthe consumers fall behind: %.0f of %.0f messages/s", prefix,
				rep.ReceivedRate(), due))
		}
	}
	if rep.HasMissedRate || rep.HaveConsumersLagged {
		c.Limit = rep.FindLimit()
	}
}

// diskLimit is a setting of the broker, with the meaning of its value "auto".
type diskLimit struct {
	key                       string
	autoPercent, autoFloorGiB float64
	effect                    string
}

// forecastDisk calculates when the disk reaches the first limit at which the broker acts, as
// store/diskspace.go sets it. A disk that --disk describes is empty.
func (k *calculation) forecastDisk(broker generator.BrokerState) {
	limit := diskLimit{"diskSpaceCleanForciblyRatio", 85, 8, "early deletion starts"}
	if broker["cleanFileForciblyEnable"] == "false" {
		limit = diskLimit{"diskSpaceWarningLevelRatio", 90, 4, "sends are rejected"}
	}
	used := 0.0
	k.DiskFreeBytes = k.DiskBytes
	if k.DiskBytes == 0 {
		used, k.DiskFreeBytes = broker.Disk()
		k.DiskBytes = used + k.DiskFreeBytes
	}
	ratio := broker.Number(limit.key, limit.autoPercent) / 100
	room := k.DiskBytes*ratio - used
	k.diskRule = limit.effect + " at " + report.Percent(ratio)
	if broker[limit.key] == "auto" {
		room = max(room, k.DiskFreeBytes-limit.autoFloorGiB*(1<<30))
		k.diskRule += fmt.Sprintf(" and under %v GiB free", limit.autoFloorGiB)
	}
	k.DiskDays = max(room, 0) / k.DiskPerDay
}

func (c *capacity) calculate(streams []generator.Options, broker generator.BrokerState) {
	k := c.Calculated
	k.QueueBytes = queueUnitBytes
	var usualRate, keys float64
	for _, o := range streams {
		usualRate += o.Rate
		keys += o.Rate // UNIQ_KEY
		if o.Keys || o.Key != "" {
			keys += o.Rate
		}
		if o.Tags != "" { // 5.5.0 indexes tags; 4.9 does not
			keys += o.Rate
		}
	}
	if broker["messageIndexEnable"] != "false" {
		slotsPerItem := broker.Number("maxHashSlotNum", 5_000_000) / broker.Number("maxIndexNum", 20_000_000)
		k.IndexBytes = keys / usualRate * (indexItemBytes + indexSlotBytes*slotsPerItem)
	}
	perMessage := c.LogBytes + k.QueueBytes + k.IndexBytes
	k.AverageRate = cmp.Or(k.AverageRate, usualRate)
	k.ReplicaRate = c.LogBytes * c.Rate
	k.DiskRate = perMessage * c.Rate
	k.DiskPerDay = perMessage * k.AverageRate * secondsPerDay
	k.PageCacheBytes = k.DiskRate * k.Lag.Seconds()
	k.DiskRatio = broker.Number("diskMaxUsedSpaceRatio", 75) / 100
	k.forecastDisk(broker)
	k.ReservedDays = broker.Number("fileReservedTime", 72) / 24
	k.NeedsDiskBytes = k.DiskPerDay * k.ReservedDays / k.DiskRatio
	k.NeedsMemoryBytes = processBytes + k.PageCacheBytes
	if c.Cores != nil {
		k.NeedsCores = coresFor(*c.Cores, c.Busy)
		k.AreCoresMinimum = c.load.Fullest().Share > 0.5
	}
	c.rankResources(broker)
}

// coresFor returns the size of a machine whose cores and event loops are both at most half busy. A
// broker starts one event loop for every two cores.
func coresFor(usedCores float64, busy map[report.Stage]float64) float64 {
	const headroom, coresPerLoop = 2, 2
	usedLoops := 0.0
	for stage, share := range busy {
		if stage.Kind == stagetime.KindLoop {
			usedLoops += share
		}
	}
	return max(math.Ceil(headroom*usedCores), coresPerLoop*math.Ceil(headroom*usedLoops))
}

func (c *capacity) rankResources(broker generator.BrokerState) {
	k := c.Calculated
	add := func(name string, used, size float64) {
		if used > 0 && size > 0 {
			k.Resources = append(k.Resources, resource{name, used / size})
		}
	}
	fullest := c.load.Fullest()
	add(fullest.Title, fullest.Share, 1)
	add("cores", *cmp.Or(c.Cores, new(0.0)), broker.Number("peregrineCores", 0))
	add("memory", k.NeedsMemoryBytes, broker.Number("peregrineMemoryBytes", 0))
	// The space of other programs' files is not available, but the present log will expire.
	ownBytes := broker.Number(generator.LogEndKey, 0) - broker.Number("commitLogMinOffset", 0)
	add("disk space", k.NeedsDiskBytes, min(k.DiskBytes, k.DiskFreeBytes+ownBytes))
	add("disk throughput", *cmp.Or(c.DiskBandwidth, &k.DiskRate), cmp.Or(c.Conditions.Probe, &report.Probe{}).WriteRate)
	slices.SortStableFunc(k.Resources, func(a, b resource) int { return cmp.Compare(b.Share, a.Share) })
}
