package bench

import (
	"fmt"
	"math"
	"time"

	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/workload"
)

// With SYNC_FLUSH, a broker takes all the operations that a volume gives it, up to one sync for
// each send. On a smaller volume it syncs more messages together. So the count of the trial's
// device is more than the workload needs, and the latency target decides how much less is enough.
//
// The constants describe docs/internals/group-commit.md on ext4, with a margin of about a quarter.
const (
	// operationsWaitedFor is how many operations of a saturated volume a slow send waits for: the
	// sync that is running, a step of zeros, the journal, and the send's own sync.
	operationsWaitedFor = 8
	// A sync waits behind each large write: a step of zeros, or the timers of timerSaveTime. So the
	// volume needs more bandwidth than its average use.
	zerosStepBytes = 512 << 10
	timerSaveTime  = 5 * time.Second
	// syncWaitMax applies to a looser target too. On a slower volume, the queues, the index and the
	// offsets would take the operations that the log needs, and the sends would miss their rate.
	syncWaitMax = 100 * time.Millisecond
	// operationBytesMax is the largest write that a cloud volume counts as one operation.
	// bytesPerOperation also allows for the zeros that are written before each byte of the log.
	operationBytesMax = 256 << 10
	bytesPerOperation = 80 << 10
)

// operationsFor returns the fewest operations a second with which 99 % of the streams' messages
// wait for the disk for at most wait. logRate is in bytes a second.
func operationsFor(streams []generator.Options, wait time.Duration, logRate float64) float64 {
	needed := 0.0
	for _, o := range streams {
		operations, waitMax := float64(operationsWaitedFor), min(wait, syncWaitMax).Seconds()
		switch o.Kind {
		case workload.Transactional, workload.Delayed: // the message is stored twice, and waits each time
			operations += operationsWaitedFor
		case workload.Ordered: // a producer that waits for longer than two of its messages does not catch up
			waitMax = min(waitMax, 2*float64(o.Connections)/(o.Rate*o.Shape.Peak()))
		}
		needed = max(needed, operations/waitMax)
	}
	return math.Ceil(needed + logRate/bytesPerOperation)
}

// spareBandwidthFor returns the bytes a second with which the broker's largest writes take at most
// wait. recordBytes is the mean size of a message in the log.
func spareBandwidthFor(streams []generator.Options, wait time.Duration, recordBytes float64) float64 {
	largest := float64(zerosStepBytes)
	for _, o := range streams {
		if o.Kind == workload.Delayed {
			largest += o.Rate * o.Shape.Peak() * timerSaveTime.Seconds() * recordBytes
		}
	}
	return largest / min(wait, syncWaitMax).Seconds()
}

func (c *capacity) calculateVolume(streams []generator.Options, reports []*report.Report, broker generator.BrokerState) {
	if c.Calculated == nil || c.DiskOperations == nil {
		return
	}
	k := c.Calculated
	k.NeedsOperations = math.Round(*c.DiskOperations)
	k.NeedsBandwidth = *c.DiskBandwidth
	var usual time.Duration // a larger volume would not shorten that part of the latency
	for _, rep := range reports {
		latency, _ := rep.MainLatency()
		usual = max(usual, time.Duration(latency.P50Ns))
	}
	switch {
	case broker["flushDiskType"] != "SYNC_FLUSH":
		k.volumeRule = "as the device has counted them; with ASYNC_FLUSH, no send waits for those operations"
	case c.target == 0:
		k.volumeRule = "as the device has counted them; give --p99 to get the fewest operations that keep a latency"
	case c.target <= usual:
		k.volumeRule = "as the device has counted them; more would not be enough, because even the median latency was above --p99"
	default:
		// If the trial has missed its target, the count may be all that its device can do.
		if needed := operationsFor(streams, c.target-usual, k.ReplicaRate); needed < k.NeedsOperations || c.hasMissedTarget {
			k.NeedsOperations = needed
		}
		// The device's count also has the bytes of other programs.
		k.NeedsBandwidth = min(k.NeedsBandwidth, k.NeedsOperations*operationBytesMax) + spareBandwidthFor(streams, c.target-usual,
			c.LogBytes)
		k.volumeRule = fmt.Sprintf("for a p99 of %v", c.target)
	}
}
