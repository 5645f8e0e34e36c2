package message

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestDeadlineIsNeverEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const step = 100 * time.Microsecond
		for _, wait := range []time.Duration{0, step, time.Millisecond, 2500 * time.Microsecond} {
			for phase := range time.Millisecond / step {
				time.Sleep(phase * step)
				began := time.Now()
				deadline := SteadyAfter(wait)
				for SteadyNow() < deadline {
					time.Sleep(step)
				}
				took := time.Since(began)
				if took < wait || took >= wait+time.Millisecond || wait == 0 && took > 0 {
					t.Errorf("a wait of %v took %v", wait, took)
				}
			}
		}
	})
}
