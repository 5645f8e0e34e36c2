package measure

import (
	"time"

	"peregrine/bench/report"
	"peregrine/bench/workload"
)

// Backlog counts the deliveries that are due and have not happened, from one interval to the next.
type Backlog struct {
	isCounted bool
	delayNs   int64
	earlier   int64   // deliveries of the messages from before the run
	own       int64   // deliveries of this run's messages
	notDue    []batch // oldest first
}

// batch is the deliveries that the messages of one interval call for.
type batch struct{ dueNs, deliveries int64 }

// NewBacklog begins with the deliveries of the messages from before the run. The zero backlog
// counts nothing.
func NewBacklog(earlier int64, delay time.Duration) Backlog {
	return Backlog{isCounted: true, delayNs: int64(delay), earlier: earlier}
}

func (b *Backlog) Add(iv *Interval) {
	b.earlier -= int64(iv.Foreign)
	b.own -= int64(iv.Received)
	b.notDue = append(b.notDue, batch{iv.EndNs + b.delayNs, int64(iv.Owed)})
	for len(b.notDue) > 0 && b.notDue[0].dueNs <= iv.EndNs {
		b.own += b.notDue[0].deliveries
		b.notDue = b.notDue[1:]
	}
}

// Size is never negative, although a message can arrive before its acknowledgement.
func (b *Backlog) Size() int64 {
	if !b.isCounted {
		return 0
	}
	return max(b.earlier, 0) + max(b.own, 0)
}

// PhaseLog collects the results of the phases that have begun.
type PhaseLog struct {
	shape   workload.Shape
	warmNs  int64 // end of the warm-up
	results []report.PhaseResult
	present *Interval // the sum of the last phase
	acked   uint64    // in that phase, without the drain
}

// NewPhaseLog takes an empty interval, in which it adds up each phase.
func NewPhaseLog(shape workload.Shape, warmNs int64, empty *Interval) PhaseLog {
	return PhaseLog{shape: shape, warmNs: warmNs, present: empty}
}

func (l *PhaseLog) Add(iv *Interval, backlog int64) {
	shape, n := l.shape, len(l.results)
	if shape == nil || iv.StartNs < l.warmNs || (n == 0 && !iv.Measured) {
		return
	}
	if iv.Measured && (n == 0 || l.results[n-1].Seconds >= shape[n-1].Duration.Seconds()) {
		l.endPhase()
		l.results = append(l.results, report.PhaseResult{Name: shape[n].Name, Second: float64(iv.StartNs-l.warmNs) / 1e9})
	}
	l.present.Add(iv)
	if result := &l.results[len(l.results)-1]; iv.Measured {
		l.acked += iv.Acked
		result.Seconds += float64(iv.EndNs-iv.StartNs) / 1e9
		result.BacklogMax = max(result.BacklogMax, backlog)
	}
}

func (l *PhaseLog) endPhase() {
	if len(l.results) == 0 {
		return
	}
	result := &l.results[len(l.results)-1]
	result.Rate = float64(l.acked) / result.Seconds
	result.Response = LatencyOf(l.present.Response)
	result.Delivery = LatencyOf(l.present.Delivery)
	l.present.Reset()
	l.acked = 0
}

// Finish returns the results, with the recovery from each burst.
func (l *PhaseLog) Finish(series []report.SeriesPoint) []report.PhaseResult {
	l.endPhase()
	for i := range l.results {
		if before, ok := l.shape.EndsBurst(i); ok {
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
func recovery(usual, after []report.SeriesPoint) *float64 {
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
		isQuick := p99s == nil || float64(p.P99Ns) <= 2*report.Median(p99s)+float64(slack)
		hasCaughtUp := float64(p.Backlog) <= 2*report.Median(backlogs)+float64(p.Received)*slack.Seconds()
		if isWorking && isQuick && hasCaughtUp {
			return new(float64(seconds))
		}
	}
	return nil
}
