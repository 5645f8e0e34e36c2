package generator

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/internal/stalls"
	"peregrine/internal/terminal"
	"peregrine/wire"
)

// spikes returns the worst spikes of a finished run, the longest first.
func (r *run) spikes(out *outcome) (spikes []report.Spike) {
	usualMaxNs := max(int64(measure.SpikeMin), spikeFactor*out.whole.Primary().ValueAtPercentile(50))
	slices.SortFunc(out.slow, func(a, b measure.Span) int { return cmp.Compare(b.Length(), a.Length()) })
	var worst []measure.Span
	for _, s := range out.slow {
		isListed := slices.ContainsFunc(worst, func(other measure.Span) bool { return s.Overlap(other) > -int64(measure.SpikeGapMin) })
		if s.Length() > usualMaxNs && !isListed && len(worst) < spikesMax {
			worst = append(worst, s)
		}
	}
	if len(worst) == 0 {
		return nil
	}
	known, isComplete := r.readStalls()
	for _, s := range worst {
		spike := report.Spike{Second: float64(s.FromNs-r.warmNs) / 1e9, LatencyNs: s.Length()}
		var causes report.Statements
		shareMinNs := s.Length() / 10 // anything shorter is a coincidence
		stall := slices.MaxFunc(known, func(a, b brokerStall) int { return cmp.Compare(a.Overlap(s), b.Overlap(s)) })
		if stall.Overlap(s) > shareMinNs {
			spike.Cause = stall.Cause
			causes.Add("%s stalled for %s: %.*s", stall.addr, report.Duration(stall.Span.Length()), measure.RemarkBytesMax,
				strings.TrimSuffix(string(stall.Cause)+", "+stall.Detail, ", "))
		}
		for _, late := range out.late {
			spike.GeneratorLateNs = max(spike.GeneratorLateNs, late.Overlap(s))
		}
		// A broker that is paused together with the generator may have no request waiting, and then
		// records no stall. So do not blame the generator alone.
		if spike.GeneratorLateNs > shareMinNs {
			causes.Add("the generator was late by %s (it or its whole machine was held up)", report.Duration(spike.GeneratorLateNs))
		}
		if !isComplete {
			causes.Add("the broker gives no record of its stalls")
		}
		spike.Explanation = terminal.Printable(cmp.Or(strings.Join(causes, "; "), "neither the broker nor the generator knows a cause"))
		spikes = append(spikes, spike)
	}
	return spikes
}

// brokerStall is a stall of the broker at addr, with its time on the run's clock.
type brokerStall struct {
	stalls.Stall
	measure.Span
	addr string
}

// readStalls returns the stalls of all brokers, after one empty stall, so that the list has a
// maximum. isComplete is false if a broker keeps no record, refuses it or does not respond.
func (r *run) readStalls() (known []brokerStall, isComplete bool) {
	time.Sleep(stallRecordedAfter)
	known, isComplete = []brokerStall{{}}, true
	for _, t := range r.targets {
		res, err := t.control.Call(wire.RequestGetStalls, nil)
		nowNs := r.nowNs()
		var record stalls.Report
		if err != nil || res.Code != 0 || wire.DecodeBody(res.Body, &record) != nil {
			isComplete = false
			continue
		}
		for _, s := range slices.Concat(record.Recent, record.Longest) {
			fromNs := nowNs - (record.Now-s.At)*1e6 // the broker's clock may differ from this machine's
			known = append(known, brokerStall{s, measure.Span{FromNs: fromNs, ToNs: fromNs + int64(s.Length)}, t.addr})
		}
	}
	return known, isComplete
}
