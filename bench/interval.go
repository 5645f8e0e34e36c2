package bench

import (
	"cmp"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

// interval holds a worker's statistics between two boundaries. Counts are in messages unless noted
// and belong to the interval in which the event occurred. Latencies are recorded only for messages
// scheduled after the warm-up.
type interval struct {
	startNs, endNs int64 // on the run's clock; the same for all workers
	measured       bool  // inside the measured part: counts towards the rate

	offered   uint64 // arrivals due (open loop)
	skipped   uint64 // arrivals dropped at the in-flight limit (open loop)
	sent      uint64 // excludes messages scheduled during warm-up
	acked     uint64 // succeeded
	unmatched uint64 // responses that matched no request
	pulls     uint64 // completed pulls
	received  uint64 // by consumers, of all groups
	owed      uint64 // the deliveries that the acknowledged messages call for
	foreign   uint64 // deliveries of messages that this run has not sent
	errors    tally

	ackedBytes    uint64 // bodies, as sent
	receivedBytes uint64
	written, read uint64 // all bytes of the load's connections

	reconnects   int
	outageMaxNs  int64 // longest time from a lost connection to its replacement
	clampedCount uint64

	response *hdr.Histogram // ns from the intended send time; nil in a closed loop
	service  *hdr.Histogram // ns from the actual send time
	lag      *hdr.Histogram // ns by which the generator was late; nil in a closed loop
	delivery *hdr.Histogram // ns from the intended send time to consumption; consumeArriving only
	pull     *hdr.Histogram // ns per non-empty pull; only when reading a backlog
}

func newHistogram() *hdr.Histogram { return hdr.New(1, latencyMaxNs, latencyDigits) }

func newInterval(o *Options) *interval {
	iv := &interval{service: newHistogram()}
	if o.Rate > 0 {
		iv.response = newHistogram()
		iv.lag = newHistogram()
	}
	switch o.consumes {
	case consumeNothing:
	case consumeArriving:
		iv.delivery = newHistogram()
	default:
		iv.pull = newHistogram()
	}
	return iv
}

// primary returns the first available of the delivery, pull, response and service histograms.
func (iv *interval) primary() *hdr.Histogram {
	return cmp.Or(iv.delivery, iv.pull, iv.response, iv.service)
}

// record adds a latency to h, clamped to latencyMaxNs.
//
// hot: 0 allocs
func (iv *interval) record(h *hdr.Histogram, ns int64) {
	if ns > latencyMaxNs {
		ns = latencyMaxNs
		iv.clampedCount++
	}
	_ = h.RecordValue(max(ns, 1)) // cannot fail after clamping
}

// reset empties the interval for its next use.
func (iv *interval) reset() {
	kept := interval{response: iv.response, service: iv.service, lag: iv.lag, delivery: iv.delivery, pull: iv.pull}
	for _, h := range []*hdr.Histogram{kept.response, kept.service, kept.lag, kept.delivery, kept.pull} {
		if h != nil {
			h.Reset()
		}
	}
	*iv = kept
}

// merge adds another worker's statistics for the same interval.
func (iv *interval) merge(from *interval) {
	iv.startNs = from.startNs
	iv.endNs = from.endNs
	iv.measured = from.measured
	iv.add(from)
}

// add accumulates counts and latencies, leaving the bounds unchanged.
func (iv *interval) add(from *interval) {
	iv.offered += from.offered
	iv.skipped += from.skipped
	iv.sent += from.sent
	iv.acked += from.acked
	iv.unmatched += from.unmatched
	iv.pulls += from.pulls
	iv.received += from.received
	iv.owed += from.owed
	iv.foreign += from.foreign
	iv.ackedBytes += from.ackedBytes
	iv.receivedBytes += from.receivedBytes
	iv.written += from.written
	iv.read += from.read
	iv.errors.merge(&from.errors)
	iv.reconnects += from.reconnects
	iv.outageMaxNs = max(iv.outageMaxNs, from.outageMaxNs)
	iv.clampedCount += from.clampedCount
	for _, h := range [...]struct{ to, from *hdr.Histogram }{
		{iv.service, from.service}, {iv.response, from.response}, {iv.lag, from.lag}, {iv.delivery, from.delivery}, {iv.pull, from.pull},
	} {
		if h.to != nil {
			h.to.Merge(h.from)
		}
	}
}
