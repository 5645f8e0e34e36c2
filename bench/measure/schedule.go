package measure

import (
	"math"
	"math/rand/v2"

	"peregrine/bench/workload"
)

// Schedule generates a worker's open-loop arrivals and queues them until they can be sent. The
// queue has a fixed capacity. At the in-flight limit, new arrivals are skipped and counted.
type Schedule struct {
	firstNs   int64   // intended time of arrival 0
	gapNs     float64 // between two arrivals
	next      int64   // index of the next arrival
	nextAt    int64   // its intended time
	startNs   int64
	pace      *workload.Pace // nil at a constant rate
	random    *rand.Rand     // nil for even spacing
	atNs      float64        // nextAt without rounding
	EndNs     int64          // no arrival at or after this time
	queue     []int64        // ring of intended times
	head, Len int
}

// NewSchedule schedules rate evenly spaced arrivals per second. phase, from 0 to 1, offsets them by
// a fraction of the gap so that workers do not send simultaneously.
func NewSchedule(startNs, endNs int64, rate, phase float64, capacity int) *Schedule {
	gap := 1e9 / rate
	first := startNs + int64(gap*phase)
	return &Schedule{startNs: startNs, firstNs: first, nextAt: first, gapNs: gap, EndNs: endNs, queue: make([]int64, capacity)}
}

// NewPoisson is like newSchedule, with exponentially distributed gaps that model many independent
// clients.
func NewPoisson(startNs, endNs int64, rate float64, seed uint64, capacity int) *Schedule {
	s := NewSchedule(startNs, endNs, rate, 0, capacity)
	s.random = rand.New(rand.NewPCG(seed, uint64(startNs)))
	s.atNs = float64(startNs)
	s.advance()
	return s
}

// advance moves to the next arrival.
func (s *Schedule) advance() {
	s.next++
	if s.random == nil {
		s.nextAt = s.firstNs + int64(float64(s.next)*s.gapNs)
	} else {
		s.atNs += s.random.ExpFloat64() * s.gapNs
		s.nextAt = int64(s.atNs)
	}
	if s.pace != nil {
		s.moveNext()
	}
}

// Follow makes a new schedule follow the phases of a workload.
func (s *Schedule) Follow(pace *workload.Pace) {
	s.pace = pace
	s.moveNext()
}

func (s *Schedule) moveNext() {
	moved, ok := s.pace.Move(s.nextAt - s.startNs)
	s.nextAt = math.MaxInt64
	if ok {
		s.nextAt = s.startNs + moved
	}
}

// NextNs returns the time of the next arrival, or math.MaxInt64 after the last.
func (s *Schedule) NextNs() int64 {
	if s.nextAt < s.EndNs {
		return s.nextAt
	}
	return math.MaxInt64
}

// Admit queues the arrivals due by dueNs <= nowNs, skipping those that would take pending plus
// queued requests above max. It records the generator's lag in seen and returns the numbers due and
// skipped.
//
// hot: 0 allocs
func (s *Schedule) Admit(dueNs, nowNs int64, pending, max int, seen *Interval) (due, skipped int) {
	for {
		t := s.nextAt
		if t > dueNs || t >= s.EndNs {
			return due, skipped
		}
		seen.Record(seen.Lag, nowNs-t)
		s.advance()
		due++
		if pending+s.Len >= max || s.Len == len(s.queue) {
			skipped++
			continue
		}
		at := s.head + s.Len
		if at >= len(s.queue) {
			at -= len(s.queue)
		}
		s.queue[at] = t
		s.Len++
	}
}

// Pop takes the oldest admitted arrival; the queue must not be empty.
//
// hot: 0 allocs
func (s *Schedule) Pop() (intendedNs int64) {
	t := s.queue[s.head]
	s.head++
	if s.head == len(s.queue) {
		s.head = 0
	}
	s.Len--
	return t
}
