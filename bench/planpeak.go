package bench

import (
	"slices"
	"time"

	"peregrine/bench/generator"
	"peregrine/bench/report"
)

// peak is the part of a run with the highest rate. A machine must be large enough for that part.
type peak struct {
	second, seconds int // from the end of the warm-up
	rate            float64
}

// peakOf returns the first stretch of seconds in which the streams together have nearly their
// highest rate. That is a whole phase, or the high end of a ramp. Without phases, only the rate is
// set.
func peakOf(streams []generator.Options) (p peak) {
	const nearly = 0.95
	var rates []float64 // by second
	for _, o := range streams {
		p.rate += o.Rate
		for second, load := range o.Shape.Loads() {
			if second == len(rates) {
				rates = append(rates, 0)
			}
			rates[second] += o.Rate * load
		}
	}
	if rates == nil {
		return p
	}
	least := nearly * slices.Max(rates)
	p.second = slices.IndexFunc(rates, func(rate float64) bool { return rate >= least })
	sum := 0.0
	for _, rate := range rates[p.second:] {
		if rate < least {
			break
		}
		p.seconds++
		sum += rate
	}
	p.rate = sum / float64(p.seconds)
	return p
}

// takePeak measures the disk during the peak. With phases, it does the same for the rate, the
// network, the cores and the event loops, which are otherwise those of the whole run.
func (c *capacity) takePeak(streams []generator.Options, reports []*report.Report, samples generator.BrokerSamples) {
	o := &streams[0]
	from, length := reports[0].Began.Add(o.Warmup), o.Duration
	if p := peakOf(streams); o.Shape != nil {
		from = from.Add(time.Duration(p.second) * time.Second)
		length = time.Duration(p.seconds) * time.Second
		c.takeTraffic(reports, p)
		if ns := samples.Rate(generator.CPUKey, from, length); ns != nil {
			c.Cores = new(*ns / 1e9)
			c.Busy = samples.Busy(from, length)
			c.load.BrokerCPU = &report.BrokerCPU{Cores: *c.Cores, PerMessageNs: *ns / max(c.Reached, 1), Busy: c.Busy}
		}
	}
	c.DiskOperations = samples.Rate("peregrineDiskOperations", from, length)
	c.DiskBandwidth = samples.Rate("peregrineDiskBytes", from, length)
}

func (c *capacity) takeTraffic(reports []*report.Report, p peak) {
	var acked, in, out uint64
	for _, rep := range reports {
		for _, second := range rep.Series[p.second:][:p.seconds] {
			acked += second.Acked
			in += second.NetworkIn
			out += second.NetworkOut
		}
	}
	c.Reached = float64(acked) / float64(p.seconds)
	c.NetworkIn = float64(in) / float64(p.seconds)
	c.NetworkOut = float64(out) / float64(p.seconds)
}
