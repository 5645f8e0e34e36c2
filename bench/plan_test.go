package bench

import (
	"fmt"
	"testing"
	"time"

	"peregrine/bench/workload"
	"peregrine/internal/testutil"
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
		k.forecastDisk(brokerState{"commitLogDirCapacity": "Total : 200.0 GiB, Free : 50.0 GiB.", "diskSpaceCleanForciblyRatio": c.ratio,
			"diskSpaceWarningLevelRatio": "auto", "cleanFileForciblyEnable": c.deletes, "peregrineUsableBytes": c.usable})
		testutil.Equal(t, fmt.Sprint(c), fmt.Sprintf("%.1f days; %s", k.DiskDays, k.diskRule), c.want)
	}
}

func TestPlanFailsForEachReasonThatAWorkloadDoesNotFit(t *testing.T) {
	quick, slow := &Latency{P99Ns: 2e6}, &Latency{P99Ns: 30e6}
	rep := &Report{Conditions: Conditions{Command: "orders"}, Consume: &ConsumeResult{Delivery: quick},
		Phases: []PhaseResult{{Name: "usual", Delivery: quick}, {Name: "burst", Delivery: slow}}}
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
		plan := capacity{target: c.target, workload: &WorkloadReport{},
			Calculated: &calculation{Resources: []resource{{"disk space", c.share}}}}
		plan.judge([]*Report{rep})
		testutil.Equal(t, fmt.Sprint(c.target, c.share), plan.Failures, c.want)
	}
}

func TestPlanMeasuresTheDiskDuringThePeak(t *testing.T) {
	began := time.Unix(1000, 0)
	shape := workload.Shape{{Duration: 2 * time.Second, From: 1, To: 1}, {Duration: 2 * time.Second, From: 5, To: 5}}
	rep := &Report{began: began, Phases: []PhaseResult{{Rate: 100}, {Second: 2, Rate: 500}}}
	var samples brokerSamples
	for second, count := range []int{1, 10, 20, 30, 330, 630, 640} {
		samples = append(samples, brokerSample{began.Add(time.Duration(second) * time.Second),
			brokerState{"peregrineDiskOperations": fmt.Sprint(count)}})
	}
	var c capacity
	c.takePeak([]Options{{Rate: 100, Warmup: time.Second, Shape: shape}}, []*Report{rep}, samples)
	testutil.Equal(t, "the rate, operations and bandwidth", fmt.Sprint(c.Reached, *c.DiskOperations, c.DiskBandwidth), "500 300 <nil>")
}
