package measure

import (
	"cmp"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
)

// Interval holds a worker's statistics between two boundaries. Counts are in messages unless noted
// and belong to the interval in which the event occurred. Latencies are recorded only for messages
// scheduled after the warm-up.
type Interval struct {
	StartNs, EndNs int64 // on the run's clock; the same for all workers
	Measured       bool  // inside the measured part: counts towards the rate

	Offered   uint64 // arrivals due (open loop)
	Skipped   uint64 // arrivals dropped at the in-flight limit (open loop)
	Sent      uint64 // excludes messages scheduled during warm-up
	Acked     uint64 // succeeded
	Unmatched uint64 // responses that matched no request
	Pulls     uint64 // completed pulls
	Received  uint64 // by consumers, of all groups
	Owed      uint64 // the deliveries that the acknowledged messages call for
	Foreign   uint64 // deliveries of messages that this run has not sent
	Errors    Tally

	AckedBytes    uint64 // bodies, as sent
	ReceivedBytes uint64
	Written, Read uint64 // all bytes of the load's connections

	Reconnects   int
	OutageMaxNs  int64 // longest time from a lost connection to its replacement
	ClampedCount uint64

	Response *hdr.Histogram // ns from the intended send time; nil in a closed loop
	Service  *hdr.Histogram // ns from the actual send time
	Lag      *hdr.Histogram // ns by which the generator was late; nil in a closed loop
	Delivery *hdr.Histogram // ns from the intended send time to consumption; only beside producers
	Pull     *hdr.Histogram // ns per non-empty pull; only when reading a backlog
}

func newHistogram() *hdr.Histogram { return hdr.New(1, LatencyMaxNs, LatencyDigits) }

// NewInterval returns an interval with the histograms that a run needs.
func NewInterval(isOpenLoop, followsProducers, readsBacklog bool) *Interval {
	iv := &Interval{Service: newHistogram()}
	if isOpenLoop {
		iv.Response = newHistogram()
		iv.Lag = newHistogram()
	}
	if followsProducers {
		iv.Delivery = newHistogram()
	}
	if readsBacklog {
		iv.Pull = newHistogram()
	}
	return iv
}

// Primary returns the first available of the delivery, pull, response and service histograms.
func (iv *Interval) Primary() *hdr.Histogram {
	return cmp.Or(iv.Delivery, iv.Pull, iv.Response, iv.Service)
}

// Record adds a latency to h, clamped to LatencyMaxNs.
//
// hot: 0 allocs
func (iv *Interval) Record(h *hdr.Histogram, ns int64) {
	if ns > LatencyMaxNs {
		ns = LatencyMaxNs
		iv.ClampedCount++
	}
	_ = h.RecordValue(max(ns, 1)) // cannot fail after clamping
}

// Reset empties the interval for its next use.
func (iv *Interval) Reset() {
	kept := Interval{Response: iv.Response, Service: iv.Service, Lag: iv.Lag, Delivery: iv.Delivery, Pull: iv.Pull}
	for _, h := range []*hdr.Histogram{kept.Response, kept.Service, kept.Lag, kept.Delivery, kept.Pull} {
		if h != nil {
			h.Reset()
		}
	}
	*iv = kept
}

// Merge adds another worker's statistics for the same interval.
func (iv *Interval) Merge(from *Interval) {
	iv.StartNs = from.StartNs
	iv.EndNs = from.EndNs
	iv.Measured = from.Measured
	iv.Add(from)
}

// Add accumulates counts and latencies, leaving the bounds unchanged.
func (iv *Interval) Add(from *Interval) {
	iv.Offered += from.Offered
	iv.Skipped += from.Skipped
	iv.Sent += from.Sent
	iv.Acked += from.Acked
	iv.Unmatched += from.Unmatched
	iv.Pulls += from.Pulls
	iv.Received += from.Received
	iv.Owed += from.Owed
	iv.Foreign += from.Foreign
	iv.AckedBytes += from.AckedBytes
	iv.ReceivedBytes += from.ReceivedBytes
	iv.Written += from.Written
	iv.Read += from.Read
	iv.Errors.Merge(&from.Errors)
	iv.Reconnects += from.Reconnects
	iv.OutageMaxNs = max(iv.OutageMaxNs, from.OutageMaxNs)
	iv.ClampedCount += from.ClampedCount
	for _, h := range [...]struct{ to, from *hdr.Histogram }{
		{iv.Service, from.Service}, {iv.Response, from.Response}, {iv.Lag, from.Lag}, {iv.Delivery, from.Delivery}, {iv.Pull, from.Pull},
	} {
		if h.to != nil {
			h.to.Merge(h.from)
		}
	}
}
