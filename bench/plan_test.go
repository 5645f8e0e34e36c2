package bench

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/workload"
	"peregrine/internal/stagetime"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestDiskFillsFromItsFreeSpace(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		given         float64
		ratio, usable string
		deletes       string
		want          string
	}{
		{0, "auto", "", "auto", "42.0 days; early deletion starts at 85 % and under 8 GiB free"},
		{0, "auto", fmt.Sprint(40 * gib), "auto", "32.0 days; early deletion starts at 85 % and under 8 GiB free"},
		{0, "", "", "true", "20.0 days; early deletion starts at 85 %"},
		{0, "50", "", "auto", "0.0 days; early deletion starts at 50 %"},
		{0, "auto", "", "false", "46.0 days; sends are rejected at 90 % and under 4 GiB free"},
		{20 * gib, "auto", "", "auto", "17.0 days; early deletion starts at 85 % and under 8 GiB free"},
	} {
		k := calculation{DiskBytes: c.given, DiskPerDay: gib}
		k.forecastDisk(generator.BrokerState{"commitLogDirCapacity": "Total : 200.0 GiB, Free : 50.0 GiB.",
			"diskSpaceCleanForciblyRatio": c.ratio,
			"diskSpaceWarningLevelRatio":  "auto", "cleanFileForciblyEnable": c.deletes, "peregrineUsableBytes": c.usable})
		testutil.Equal(t, fmt.Sprint(c), fmt.Sprintf("%.1f days; %s", k.DiskDays, k.diskRule), c.want)
	}
}

func TestPlanFailsForEachReasonThatAWorkloadDoesNotFit(t *testing.T) {
	quick, slow := &report.Latency{P99Ns: 2e6}, &report.Latency{P99Ns: 30e6}
	rep := &report.Report{Conditions: report.Conditions{Command: "orders"}, Consume: &report.ConsumeResult{Delivery: quick},
		Phases: []report.PhaseResult{{Name: "usual", Delivery: quick}, {Name: "burst", Delivery: slow}}}
	for _, c := range []struct {
		target time.Duration
		share  float64
		want   []string
	}{
		{0, 1, nil},
		{30 * time.Millisecond, 0.5, nil},
		{0, 5.63, []string{"the workload does not fit: it needs 563 % of the disk space"}},
		{time.Millisecond, 0.5, []string{"the workload does not fit: the delivery p99 of the stream orders in the phase burst " +
			"is 30.0 ms, and --p99 is 1ms"}},
	} {
		plan := capacity{target: c.target, workload: &report.WorkloadReport{},
			Calculated: &calculation{Resources: []resource{{"disk space", c.share}}}}
		plan.judge([]*report.Report{rep})
		testutil.Equal(t, fmt.Sprint(c.target, c.share), plan.Failures, c.want)
	}
}

func TestPeakIsAWholePhaseOrTheEndOfARamp(t *testing.T) {
	phase := func(seconds time.Duration, from, to float64) workload.Phase {
		return workload.Phase{Duration: seconds * time.Second, From: from, To: to}
	}
	for name, c := range map[string]struct {
		shape workload.Shape
		want  string
	}{
		"no phases": {nil, "{0 0 100}"},
		"a burst":   {workload.Shape{phase(5, 1, 1), phase(2, 50, 50), phase(5, 1, 1)}, "{5 2 5000}"},
		"a ramp":    {workload.Shape{phase(10, 0, 20)}, "{9 1 1900}"},
		"a pause":   {workload.Shape{phase(3, 0, 0)}, "{0 3 0}"},
	} {
		testutil.Equal(t, "the peak of "+name, fmt.Sprint(peakOf([]generator.Options{{Rate: 100, Shape: c.shape}})), c.want)
	}
}

func TestPlanTakesEveryFigureFromThePeak(t *testing.T) {
	began := time.Unix(1000, 0)
	shape := workload.Shape{{Duration: 2 * time.Second, From: 1, To: 1}, {Duration: 2 * time.Second, From: 5, To: 5}}
	quiet, busy := report.SeriesPoint{Acked: 100, NetworkIn: 1}, report.SeriesPoint{Acked: 500, NetworkIn: 7, NetworkOut: 9}
	rep := &report.Report{Series: []report.SeriesPoint{quiet, quiet, busy, busy}, Internals: report.Internals{Began: began}}
	var samples generator.BrokerSamples
	for second, count := range []int{1, 10, 20, 30, 330, 630, 640} {
		times, err := json.Marshal([]stagetime.BusyTime{{Stage: stagetime.KindLoop, ID: "0",
			Load: time.Duration(count) * time.Millisecond}})
		testutil.Must(t, err)
		samples = append(samples, generator.BrokerSample{At: began.Add(time.Duration(second) * time.Second),
			Info: generator.BrokerState{"peregrineDiskOperations": fmt.Sprint(count), generator.CPUKey: fmt.Sprint(2e6 * count),
				wire.RuntimeBusyTimes: string(times)}})
	}
	c := capacity{load: rep}
	c.takePeak([]generator.Options{{Rate: 100, Warmup: time.Second, Shape: shape}}, []*report.Report{rep}, samples)
	testutil.Equal(t, "the rate and the network", []float64{c.Reached, c.NetworkIn, c.NetworkOut}, []float64{500, 7, 9})
	testutil.Equal(t, "the cores and the event loop", []float64{*c.Cores, c.load.Fullest().Share}, []float64{0.6, 0.3})
	testutil.Equal(t, "the operations and the bandwidth", fmt.Sprint(*c.DiskOperations, c.DiskBandwidth), "300 <nil>")
}

func TestDiskSpaceOfOtherProgramsIsNotPlannedWith(t *testing.T) {
	c := capacity{load: &report.Report{}, Calculated: &calculation{NeedsDiskBytes: 60, DiskBytes: 250, DiskFreeBytes: 30}}
	c.rankResources(generator.BrokerState{generator.LogEndKey: "110", "commitLogMinOffset": "100"})
	testutil.Equal(t, "the resources", c.Calculated.Resources, []resource{{"disk space", 1.5}})
}

func TestPlannedOperationsFollowFromTheTarget(t *testing.T) {
	const ms = time.Millisecond
	normal := generator.Options{Rate: 1000}
	for name, c := range map[string]struct {
		stream    generator.Options
		target    time.Duration
		flush     string
		hasMissed bool
		want      float64
	}{
		"no target":                 {normal, 0, "SYNC_FLUSH", false, 1000},
		"a loose target":            {normal, 22 * ms, "SYNC_FLUSH", false, 410},
		"no wait for the disk":      {normal, 22 * ms, "ASYNC_FLUSH", false, 1000},
		"a tight target":            {normal, 6 * ms, "SYNC_FLUSH", false, 1000},
		"a device that is too slow": {normal, 6 * ms, "SYNC_FLUSH", true, 2010},
		"a target below the median": {normal, ms, "SYNC_FLUSH", true, 1000},
		"timers":                    {generator.Options{Rate: 1000, Kind: workload.Delayed}, 202 * ms, "SYNC_FLUSH", false, 170},
		"transactions":              {generator.Options{Rate: 1000, Kind: workload.Transactional}, 22 * ms, "SYNC_FLUSH", false, 810},
		"blocking producers": {generator.Options{Rate: 1000, Kind: workload.Ordered, Connections: 8}, time.Second, "SYNC_FLUSH",
			false, 510},
	} {
		plan := capacity{target: c.target, hasMissedTarget: c.hasMissed, DiskOperations: new(1000.0), DiskBandwidth: new(1e7),
			Calculated: &calculation{ReplicaRate: 10 * bytesPerOperation}}
		trial := &report.Report{Response: &report.Latency{P50Ns: int64(2 * ms)}}
		plan.calculateVolume([]generator.Options{c.stream}, []*report.Report{trial}, generator.BrokerState{"flushDiskType": c.flush})
		testutil.Equal(t, "the operations for "+name, plan.Calculated.NeedsOperations, c.want)
	}
}

func TestPlannedBandwidthHasRoomForTheLargestWrite(t *testing.T) {
	streams := []generator.Options{{Rate: 1000}}
	testutil.Equal(t, "the spare bandwidth", spareBandwidthFor(streams, 50*time.Millisecond, 1000), 20*zerosStepBytes)
	streams = append(streams, generator.Options{Rate: 100, Kind: workload.Delayed})
	testutil.Equal(t, "that with timers and a loose target", spareBandwidthFor(streams, time.Second, 1000), 10*(zerosStepBytes+500_000))
}
