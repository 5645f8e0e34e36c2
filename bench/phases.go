package bench

import (
	"time"

	"peregrine/bench/workload"
)

// backlog counts the deliveries that are due and have not happened, from one interval to the next.
type backlog struct {
	isCounted bool
	delayNs   int64
	earlier   int64   // deliveries of the messages from before the run
	own       int64   // deliveries of this run's messages
	notDue    []batch // oldest first
}

// batch is the deliveries that the messages of one interval call for.
type batch struct{ dueNs, deliveries int64 }

func (b *backlog) begin(r *run) {
	b.isCounted = r.opts.consumes == consumeArriving
	b.delayNs = int64(r.opts.Delay)
	for _, g := range r.groups {
		b.earlier += g.backlogSize()
	}
}

func (b *backlog) add(iv *interval) {
	b.earlier -= int64(iv.foreign)
	b.own -= int64(iv.received)
	b.notDue = append(b.notDue, batch{iv.endNs + b.delayNs, int64(iv.owed)})
	for len(b.notDue) > 0 && b.notDue[0].dueNs <= iv.endNs {
		b.own += b.notDue[0].deliveries
		b.notDue = b.notDue[1:]
	}
}

// size is never negative, although a message can arrive before its acknowledgement.
func (b *backlog) size() int64 {
	if !b.isCounted {
		return 0
	}
	return max(b.earlier, 0) + max(b.own, 0)
}

// PhaseResult is what has happened to one stream during a phase. A latency counts for the phase in
// which it has ended. The last phase includes the drain.
type PhaseResult struct {
	Name       string   `json:"name"`
	Second     float64  `json:"second"` // its start, from the end of the warm-up
	Seconds    float64  `json:"seconds"`
	Rate       float64  `json:"rate"` // acknowledged messages/s
	Response   *Latency `json:"response"`
	Delivery   *Latency `json:"delivery,omitempty"`
	BacklogMax int64    `json:"backlogMax"`

	// EndsBurst means that the load falls after this phase. RecoverySeconds is then the time until
	// the stream was as before the burst, or nil if the run has ended earlier.
	EndsBurst       bool     `json:"endsBurst,omitempty"`
	RecoverySeconds *float64 `json:"recoverySeconds,omitempty"`
}

// phaseLog collects the results of the phases that have begun.
type phaseLog struct {
	results []PhaseResult
	present *interval // the sum of the last phase
	acked   uint64    // in that phase, without the drain
}

func (l *phaseLog) add(r *run, iv *interval, backlog int64) {
	shape, n := r.opts.Shape, len(l.results)
	if shape == nil || iv.startNs < r.warmNs || (n == 0 && !iv.measured) {
		return
	}
	if n == 0 {
		l.present = newInterval(&r.opts)
	}
	if iv.measured && (n == 0 || l.results[n-1].Seconds >= shape[n-1].Duration.Seconds()) {
		l.endPhase()
		l.results = append(l.results, PhaseResult{Name: shape[n].Name, Second: float64(iv.startNs-r.warmNs) / 1e9})
	}
	l.present.add(iv)
	if result := &l.results[len(l.results)-1]; iv.measured {
		l.acked += iv.acked
		result.Seconds += float64(iv.endNs-iv.startNs) / 1e9
		result.BacklogMax = max(result.BacklogMax, backlog)
	}
}

func (l *phaseLog) endPhase() {
	if len(l.results) == 0 {
		return
	}
	result := &l.results[len(l.results)-1]
	result.Rate = float64(l.acked) / result.Seconds
	result.Response = latencyOf(l.present.response)
	result.Delivery = latencyOf(l.present.delivery)
	l.present.reset()
	l.acked = 0
}

// finish returns the results, with the recovery from each burst.
func (l *phaseLog) finish(shape workload.Shape, series []SeriesPoint) []PhaseResult {
	l.endPhase()
	for i := range l.results {
		if before, ok := shape.EndsBurst(i); ok {
			usual, burst := &l.results[before], &l.results[i]
			burst.EndsBurst = true
			burst.RecoverySeconds = recovery(series[int(usual.Second):][:int(usual.Seconds)], series[int(burst.Second+burst.Seconds):])
		}
	}
	return l.results
}

// recovery returns the seconds after a burst until a stream is as it was in the seconds usual, or
// nil. Its p99 and its backlog may then be twice the median of those seconds, and a little more,
// because the figures of a quiet stream are small and vary widely.
func recovery(usual, after []SeriesPoint) *float64 {
	const slack = 20 * time.Millisecond
	var p99s, backlogs []float64
	for _, p := range usual {
		if p.P99Ns > 0 {
			p99s = append(p99s, float64(p.P99Ns))
		}
		backlogs = append(backlogs, float64(p.Backlog))
	}
	for seconds, p := range after {
		isWorking := p.Acked > 0 || p.Offered == 0
		isQuick := p99s == nil || float64(p.P99Ns) <= 2*Median(p99s)+float64(slack)
		hasCaughtUp := float64(p.Backlog) <= 2*Median(backlogs)+float64(p.Received)*slack.Seconds()
		if isWorking && isQuick && hasCaughtUp {
			return new(float64(seconds))
		}
	}
	return nil
}
