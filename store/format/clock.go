package format

import (
	"slices"
	"sort"

	"peregrine/internal/message"
)

const (
	// ClockStepMin is how far the clock must go back for store times to follow it. Up to that they
	// stand still.
	ClockStepMin message.Millis = 1000
	// clockStepsMax bounds ClockSteps, and with it the cost of a search by time.
	clockStepsMax = 256
)

// ClockStep is a place in the log at which store times go back.
type ClockStep struct {
	Phy    message.PhyOffset // records from here on have the new time
	Before message.Millis    // the store time that had been reached
}

// ClockSteps is an immutable list in log order. Store times are sorted between two steps.
type ClockSteps []ClockStep

// after returns the index of the first step past phy.
func (s ClockSteps) after(phy message.PhyOffset) int {
	return sort.Search(len(s), func(i int) bool { return s[i].Phy > phy })
}

// Within returns the steps in (from, to], which separate the records at those offsets.
func (s ClockSteps) Within(from, to message.PhyOffset) ClockSteps {
	s = s[s.after(from):]
	return s[:s.after(to)]
}

// With returns a list that contains step. If it is full, the two oldest steps are merged.
func (s ClockSteps) With(step ClockStep) ClockSteps {
	if slices.Contains(s, step) {
		return s
	}
	s = slices.Insert(slices.Clone(s), s.after(step.Phy), step)
	if len(s) > clockStepsMax {
		s[1].Before = s[:2].Latest()
		return s[1:]
	}
	return s
}

// Latest returns the highest store time before any step, or 0.
func (s ClockSteps) Latest() (t message.Millis) {
	for _, step := range s {
		t = max(t, step.Before)
	}
	return t
}
