package measure

import (
	"math"
	"testing"
)

func TestPoissonArrivalsHaveTheRateAndNoPattern(t *testing.T) {
	s := NewPoisson(0, 100e9, 1000, 1, 1)
	var gaps, squares float64
	n, last := 0, int64(0)
	for ; s.NextNs() != math.MaxInt64; n++ {
		gap := float64(s.nextAt - last)
		last = s.nextAt
		gaps, squares = gaps+gap, squares+gap*gap
		s.advance()
	}
	mean := gaps / float64(n)
	if deviation := math.Sqrt(squares/float64(n) - mean*mean); n < 98_500 || n > 101_500 || deviation/mean < 0.97 || deviation/mean > 1.03 {
		t.Errorf("%d arrivals in 100 s at 1000/s, gaps of %.0f ns on average, deviation %.2f of that", n, mean, deviation/mean)
	}
}

func TestScheduleAdmitsEveryArrivalOnceAtItsTime(t *testing.T) {
	s, seen := NewSchedule(1000, 1000+1_000_000_000, 1000, 0.5, 5000), NewInterval(true, false, false)
	var got []int64
	for now := int64(0); now < 1_200_000_000; now += 7_777_777 {
		due, skipped := s.Admit(now, now, 0, 5000, seen)
		if skipped != 0 {
			t.Fatalf("skipped %d of %d", skipped, due)
		}
		for s.Len > 0 {
			at := s.Pop()
			if at > now {
				t.Fatalf("arrival of %d at %d", at, now)
			}
			got = append(got, at)
		}
	}
	if len(got) != 1000 {
		t.Fatalf("%d arrivals in a second at 1000/s", len(got))
	}
	for i, at := range got {
		if want := 1000 + 500_000 + int64(i)*1_000_000; at != want {
			t.Fatalf("arrival %d at %d, want %d", i, at, want)
		}
	}
	if s.NextNs() != math.MaxInt64 {
		t.Error("arrivals after the end")
	}
}

// Queued arrivals keep their order and intended times.
func TestScheduleSkipsNewArrivalsWhenTooManyAreUnfinished(t *testing.T) {
	s, seen := NewSchedule(0, math.MaxInt64, 1e6, 0, 10), NewInterval(true, false, false)
	due, skipped := s.Admit(99_999, 99_999, 4, 10, seen)
	if due != 100 || skipped != 94 || s.Len != 6 {
		t.Fatalf("due %d skipped %d queued %d", due, skipped, s.Len)
	}
	// After a generator stall, lag is recorded for every overdue arrival.
	if n, p50, most := seen.Lag.TotalCount(), seen.Lag.ValueAtPercentile(50), seen.Lag.Max(); n != 100 || p50 < 49_000 ||
		p50 > 51_000 || most < 99_000 {
		t.Errorf("lag of %d arrivals, p50 %d, max %d", n, p50, most)
	}
	for i := range int64(6) {
		if at := s.Pop(); at != i*1000 {
			t.Errorf("arrival %d at %d", i, at)
		}
	}
	if due, skipped = s.Admit(100_000, 100_000, 10, 10, seen); due != 1 || skipped != 1 {
		t.Errorf("due %d skipped %d with a full table", due, skipped)
	}
}
