package workload

import (
	"math"
	"time"
)

// Phase is a part of a run. The load is the factor on a stream's rate, and changes evenly from the
// start of the phase to its end.
type Phase struct {
	Name     string
	Duration time.Duration
	From, To float64
}

// Shape is the load of one stream over time.
type Shape []Phase

// with returns the shape with a further phase. A ramp begins at the load before it, or at 0.
func (s Shape) with(p phase) Shape {
	next := Phase{Name: p.name, Duration: p.duration, From: p.load, To: p.load}
	if p.isRamp {
		next.From = 0
	}
	if p.isRamp && len(s) > 0 {
		next.From = s[len(s)-1].To
	}
	return append(s, next)
}

// Peak returns the highest load, which is 1 without phases.
func (s Shape) Peak() (load float64) {
	if s == nil {
		return 1
	}
	for _, p := range s {
		load = max(load, p.From, p.To)
	}
	return load
}

// Loads returns the mean load of each second.
func (s Shape) Loads() (loads []float64) {
	for _, p := range s {
		seconds := p.Duration.Seconds()
		for middle := 0.5; middle < seconds; middle++ {
			loads = append(loads, p.From+(p.To-p.From)*middle/seconds)
		}
	}
	return loads
}

// EndsBurst reports whether the load of phase i is above the load before it, and falls after it. If
// so, before is the last earlier phase with a lower load.
func (s Shape) EndsBurst(i int) (before int, ok bool) {
	if i+1 >= len(s) || s[i+1].To >= s[i].To {
		return 0, false
	}
	for before = i - 1; before >= 0; before-- {
		if s[before].To < s[i].To {
			return before, true
		}
	}
	return 0, false
}

// Pace moves the times of messages that are due at a load of 1, so that they follow a shape.
type Pace struct {
	phases Shape // the first phase is the present phase
	// start is when the present phase begins, and work is when its first message would be due at a
	// load of 1. Both are nanoseconds from the start of the run.
	start, work float64
}

// Pace returns the pace of a run that begins with a warm-up.
func (s Shape) Pace(warmup time.Duration) *Pace {
	load := min(s[0].To, 1) // a run that begins with its burst must not have the burst earlier
	return &Pace{phases: append(Shape{{Duration: warmup, From: load, To: load}}, s...)}
}

// Move returns the time of a message, in nanoseconds from the start of the run. ok is false if that
// is after the last phase. The arguments of successive calls must not fall.
//
// hot: 0 allocs
func (p *Pace) Move(unmoved int64) (moved int64, ok bool) {
	for ; len(p.phases) > 0; p.phases = p.phases[1:] {
		from, to := p.phases[0].From, p.phases[0].To
		length := float64(p.phases[0].Duration)
		work, whole := float64(unmoved)-p.work, length*(from+to)/2
		if work >= whole {
			p.start += length
			p.work += whole
			continue
		}
		if work <= 0 {
			return int64(p.start), true
		}
		// This solves from·t + (to-from)·t²/(2·length) = work, also if to equals from.
		return int64(p.start + 2*work/(from+math.Sqrt(max(from*from+2*(to-from)*work/length, 0)))), true
	}
	return 0, false
}
