package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"peregrine/internal/sysio"
	"peregrine/interop"
	"peregrine/wire/client"
)

// The rows of the tail run one application at a fixed rate on an empty store, for long enough to
// meet several writebacks. An ordinary Linux writes dirty pages back twice a minute. These rows do
// so every 10 s with "sync -f", which changes no setting of the machine.
const (
	writebackInterval = 10 * time.Second
	scrapeInterval    = 5 * time.Second
	tailRate          = 1000
	// tailWarmup lets peregrine create its files and, with SYNC_FLUSH, prewrite the start of its
	// log.
	tailWarmup = 3 * time.Second
	// tailDuration is the length of a round, which then has nine writebacks.
	tailDuration = 90 * time.Second
	// quietControlMillis is the longest delivery of a control that counts as undisturbed. A longer
	// delivery shows that the machine itself has paused, which any broker would suffer too.
	quietControlMillis = 10
)

// tailLoad describes a row of the tail. Zero fields take the usual values.
type tailLoad struct {
	fileSystem string // ext4 by default
	isGRPC     bool
	rate       float64 // tailRate by default
	size       int     // bodyBytes by default
	loops      int
	queues     int // 4 by default
	// readAheadKiB replaces the read-ahead of the volume, which is 128 KiB.
	readAheadKiB int
	// turnsOver makes each round cross a new log file, a new index file and a deletion.
	turnsOver bool
}

var (
	tailRows = newTailRows()
	// The README's picture of the latency shows these rows, which use ext4 and pulls.
	asyncTailRow, syncTailRow, loadedTailRow = tailRow("tail-ext4"), tailRow("tail-sync-ext4"), tailRow("tail-third")
	picturedRows                             = []*row{asyncTailRow, syncTailRow, loadedTailRow}
)

func tailRow(name string) *row {
	return tailRows[slices.IndexFunc(tailRows, func(r *row) bool { return r.name == name })]
}

func newTailRows() (all []*row) {
	for _, load := range []struct {
		name, title string
		tailLoad
	}{
		{"ext4", "ext4, pull", tailLoad{}},
		{"ext4-grpc", "ext4, gRPC", tailLoad{isGRPC: true}},
		{"xfs", "XFS, pull", tailLoad{fileSystem: "xfs"}},
		{"xfs-grpc", "XFS, gRPC", tailLoad{fileSystem: "xfs", isGRPC: true}},
		{"100", "ext4, pull, 100/s", tailLoad{rate: 100}},
		{"3000", "ext4, pull, 3,000/s", tailLoad{rate: 3000}},
		{"16k", "ext4, pull, 200/s of 16 KiB", tailLoad{rate: 200, size: largeBodyBytes}},
		{"loops", "ext4, pull, four loops", tailLoad{loops: 4}},
		{"readahead", "ext4, pull, 50/s, a read-ahead of 4 MiB", tailLoad{rate: 50, readAheadKiB: 4096}},
		{"20k", "ext4, pull, 20,000/s", tailLoad{rate: manyRate}},
		{"20k-xfs", "XFS, pull, 20,000/s", tailLoad{fileSystem: "xfs", rate: manyRate}},
		{"20k-queues", "ext4, pull, 20,000/s, 4,000 queues", tailLoad{rate: manyRate, queues: 4000}},
		{"third", "ext4, pull, a third of the volume", tailLoad{rate: thirdRate, size: largeBodyBytes}},
		{"third-xfs", "XFS, pull, a third of the volume", tailLoad{fileSystem: "xfs", rate: thirdRate, size: largeBodyBytes}},
		{"third-loops", "ext4, pull, a third of the volume, four loops", tailLoad{rate: thirdRate, size: largeBodyBytes, loops: 4}},
		{"two-thirds", "ext4, pull, two thirds of the volume", tailLoad{rate: 2 * thirdRate, size: largeBodyBytes}},
		{"two-thirds-xfs", "XFS, pull, two thirds of the volume", tailLoad{fileSystem: "xfs", rate: 2 * thirdRate, size: largeBodyBytes}},
		{"turnover", "ext4, pull, 20,000/s, new files and a deletion", tailLoad{rate: manyRate, turnsOver: true}},
	} {
		all = append(all, &row{name: "tail-" + load.name, title: "ASYNC_FLUSH, " + load.title, tail: &load.tailLoad},
			&row{name: "tail-sync-" + load.name, title: "SYNC_FLUSH, " + load.title, setup: syncFlush, tail: &load.tailLoad})
	}
	const threeNodes = "three nodes on one fast volume, ext4, pull, a new topic every 5 s"
	return append(all, &row{name: "tail-replicated", title: threeNodes, setup: replicated, tail: &tailLoad{}},
		&row{name: "tail-replicated-16k", title: threeNodes + ", 16 KiB", setup: replicated, tail: &tailLoad{size: largeBodyBytes}})
}

func (r *row) isTail() bool { return r.tail != nil }

// measureTail is measureRow for a row of the tail. Each row has its own brokers and volumes.
func (c *comparison) measureTail(ctx context.Context, r *row) ([][]sample, error) {
	dir, err := os.MkdirTemp(imageParent(c.dir), "peregrine-compare-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	defer func(was string) { c.dir = was }(c.dir)
	c.dir = dir

	c.control = &side{name: "control", binary: c.binary, isVolumeControl: true}
	defer c.control.stop()
	if err := c.control.start(ctx, &c.options, withGRPC); err != nil {
		return nil, fmt.Errorf("starting the control: %w", err)
	}
	sides := c.sides
	defer func() { c.sides = sides }()
	c.sides = nil
	for _, s := range sides {
		s.stop()
		own := &side{name: s.name, binary: s.binary, settings: r.tail.settings(), needsGRPC: r.tail.isGRPC}
		defer own.stop()
		if err := c.prepareForTail(ctx, own, r); err != nil {
			return nil, sideError{s.name, fmt.Errorf("before the rounds: %w", err)}
		}
		c.sides = append(c.sides, own)
	}
	samples, err := c.interleaveUntilQuiet(r, func(s *side) (sample, error) { return c.runTail(ctx, s, r) })
	if err == nil && slices.ContainsFunc(samples[len(samples)-1], sample.hasFailed) {
		err = errors.New("peregrine's runs had problems")
	}
	return samples, err
}

// interleaveUntilQuiet is interleave, but repeats all rounds once if the control was disturbed.
// Only the control decides that, so a broker's own spikes get no second chance.
func (c *comparison) interleaveUntilQuiet(r *row, measure func(*side) (sample, error)) ([][]sample, error) {
	samples, err := c.interleave(r, measure)
	medians := resultOf(r, samples).medians
	hasFailed := err != nil || slices.ContainsFunc(medians, sample.hasFailed) // a repetition must not hide a lost message
	if hasFailed || !slices.ContainsFunc(medians, sample.isDisturbed) {
		return samples, err
	}
	fmt.Fprintf(os.Stderr, "%-13s is repeated, because a delivery of the control took over %d ms\n", r.name, quietControlMillis)
	return c.interleave(r, measure)
}

func (m sample) isDisturbed() bool { return m.controlSlowest > quietControlMillis }

// imageParent returns where the volumes' images belong: in memory if there is room, and otherwise
// in onDisk. The machine writes an image on its own disk back about twice a minute, and meanwhile
// the simulated volume takes up to 20 ms for one sync. The control has no volume, so those spikes
// would be blamed on the broker.
func imageParent(onDisk string) string {
	const inMemory, roomBytesMin = "/dev/shm", 6 << 30
	if usage, err := (sysio.OS{}).DiskUsage(inMemory); err == nil && usage.Usable >= roomBytesMin {
		return inMemory
	}
	fmt.Fprintf(os.Stderr, "%s has less than 6 GiB free, so the volumes are on the disk; expect spikes with SYNC_FLUSH\n", inMemory)
	return onDisk
}

// prepareForTail starts the broker on a new volume, and warms it up.
func (c *comparison) prepareForTail(ctx context.Context, s *side, r *row) error {
	if err := s.createDir(&c.options, r.setup); err != nil {
		return err
	}
	s.launcher = []string{"nice", "-n", liveNice}
	err := s.mountEmptyVolume(ctx, &c.options, r.tail.fileSystem, r.imageBytes())
	if err != nil {
		return err
	}
	if kib := r.tail.readAheadKiB; kib > 0 {
		if err := s.setDevice("read_ahead_kb", fmt.Sprint(kib)); err != nil {
			return err
		}
	}
	if r.setup == replicated {
		err = s.startReplicasOnVolume(ctx, &c.options)
	} else {
		err = s.startBroker(ctx, &c.options)
	}
	if err != nil {
		return err
	}
	warmup := r.tailApplication(s, tailWarmup)
	if s.isApache() {
		warmup.Rate = warmRate
		warmup.Size = bodyBytes // large messages would fill the volume
		warmup.Duration = lowRateWarmFactor * c.warm
		fmt.Fprintf(os.Stderr, "%-13s %-9s warms up for %v\n", r.name, s.name, warmup.Duration)
	}
	if _, err := warmup.measure(ctx, nothingBeside); err != nil {
		return err
	}
	if r.setup == replicated {
		return s.volume.limit(fast)
	}
	return s.volume.limit(standard)
}

func (r *row) tailApplication(s *side, duration time.Duration) smallApplication {
	a := smallApplication{Addr: s.Addr(), Rate: cmp.Or(r.tail.rate, tailRate), Duration: duration, Size: r.tail.size,
		Queues: r.tail.queues, HasKeys: true}
	if r.tail.isGRPC {
		a.GRPCAddr = s.grpc
	}
	return a
}

// runTail runs the application once, beside the control, the writebacks and the scrapes.
func (c *comparison) runTail(ctx context.Context, s *side, r *row) (sample, error) {
	turnover, err := r.tail.prepareTurnover(ctx, s)
	if err != nil {
		return sample{}, err
	}
	// What the warm-up or an earlier round has left dirty must not count for this round.
	if err := execute("sync", "-f", s.storeDir()); err != nil {
		return sample{}, err
	}
	a := r.tailApplication(s, c.duration)
	return a.measureWithControl(ctx, c.control, func() (m sample, err error) {
		before, err := s.readCounters(ctx)
		began := time.Now()
		for at := scrapeInterval / 2; at < c.duration && err == nil; at += scrapeInterval {
			err = sleepUntil(ctx, began.Add(at))
			_, scrapeErr := s.scrape()
			err = errors.Join(err, scrapeErr)
			if r.setup == replicated { // each replica syncs a new topic, even with ASYNC_FLUSH
				err = errors.Join(err, interop.CreateTopic(s.Addr(), fmt.Sprint("New", time.Now().UnixMilli()), applicationQueues))
			}
			err = errors.Join(err, turnover.expire())
			if at%writebackInterval < scrapeInterval {
				err = errors.Join(err, execute("sync", "-f", s.storeDir()))
			}
		}
		err = errors.Join(err, sleepUntil(ctx, began.Add(c.duration)))
		after, countersErr := s.readCounters(ctx)
		anon, anonErr := sysio.RssAnonOf(s.pid)
		messages := a.Rate * c.duration.Seconds()
		m.cpu = float64((after.cpu - before.cpu).Microseconds()) / messages
		m.jit = float64(after.jit-before.jit) / float64(after.jit-before.jit+after.cpu-before.cpu)
		m.syncs = (after.syncs - before.syncs) / messages
		m.amplification = (after.deviceBytes - before.deviceBytes) / (after.logBytes - before.logBytes)
		m.writes = (after.deviceWrites - before.deviceWrites) / c.duration.Seconds()
		m.anon = float64(anon) / (1 << 20)
		return m, errors.Join(err, countersErr, anonErr, turnover.check())
	})
}

// tailCounters are totals since a broker's start. syncs is 0 for Apache.
type tailCounters struct {
	cpu, jit                  time.Duration // cpu is without the JIT compiler's time
	syncs, logBytes           float64
	deviceBytes, deviceWrites float64
}

func (s *side) readCounters(ctx context.Context) (now tailCounters, _ error) {
	cpu, cpuErr := s.cpu()
	info, infoErr := runtimeInfo(ctx, s.Addr(), client.Security{})
	device, deviceErr := s.served()
	metrics, scrapeErr := s.scrape()
	jit := s.jitCPU()
	now = tailCounters{cpu: cpu - jit, jit: jit, deviceBytes: device.writtenBytes, deviceWrites: device.writes}
	now.logBytes, _ = strconv.ParseFloat(info["commitLogMaxOffset"], 64)
	_, syncs, _ := strings.Cut(metrics, "\nperegrine_syncs_total ")
	_, _ = fmt.Sscan(syncs, &now.syncs)
	return now, errors.Join(cpuErr, infoErr, deviceErr, scrapeErr)
}

// scrape returns peregrine's metrics. Apache has none in its shipped configuration.
func (s *side) scrape() (string, error) {
	if s.http == "" {
		return "", nil
	}
	response, err := http.Get("http://" + s.http + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return string(text), err
}

func (m sample) describeTail() string {
	text := fmt.Sprintf("p50 %.2f  p99 %.2f  p99.9 %.2f  max %.1f ms", m.p50, m.p99, m.p999, m.slowest) +
		fmt.Sprintf(" (control %.2f, %.2f, %.2f, %.1f)", m.controlP50, m.controlP99, m.controlP999, m.controlSlowest) +
		fmt.Sprintf("  %.0f µs  %.2f syncs  %.2f × log  %.0f writes/s  %.0f MiB", m.cpu, m.syncs, m.amplification, m.writes, m.anon)
	return strings.Join(append([]string{text}, m.spikes...), "\n    ")
}

// addSpikes keeps the spikes of peregrine's rounds, if r is a row of the tail.
func (rep *productionReport) addSpikes(r *row, rounds []sample) {
	for i := 0; i < len(rounds) && r.isTail(); i++ {
		for _, spike := range rounds[i].spikes {
			rep.spikes = append(rep.spikes, fmt.Sprintf("%s, round %d: %s", r.title, i+1, spike))
		}
	}
}

// tailColumns show the latencies in a row of the tail.
var tailColumns = []column{
	fieldColumn("p50, ms", figure, "p50"), fieldColumn("p99, ms", figure, "p99"),
	fieldColumn("p99.9, ms", figure, "p999"), fieldColumn("maximum, ms", figure, "slowest"),
	fieldColumn("control's p99.9", figure, "controlP999"),
	{"control's maximum", func(res result) string {
		text := fieldColumn("", figure, "controlSlowest").cell(res)
		if slices.ContainsFunc(res.medians, sample.isDisturbed) {
			text += " (disturbed)"
		}
		return text
	}},
}

// tailSections returns the tables of the tail, and peregrine's spikes in all rounds.
func (rep *productionReport) tailSections() string {
	field := func(title, name string) column { return fieldColumn(title, figure, name) }
	text := rep.section("The tail of the delivery latency", (*row).isTail, tailColumns...) +
		rep.section("The costs in the rows of the tail", (*row).isTail,
			field("CPU per message, µs", "cpu"), field("syncs per message", "syncs"),
			field("bytes to the device ÷ log", "amplification"), field("writes per second", "writes"), field("RssAnon, MiB", "anon"))
	if len(rep.spikes) > 0 {
		text += "\n### peregrine's worst spikes in the rows of the tail\n\n- " + strings.Join(rep.spikes, "\n- ") + "\n"
	}
	return text
}
