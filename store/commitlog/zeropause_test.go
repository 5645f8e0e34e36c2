package commitlog

import "testing"

func TestZerosReturnForProducersThatTheirPauseSlows(t *testing.T) {
	const seconds = 600
	for name, c := range map[string]struct {
		megabytes            func(second int, isPaused bool) int64
		pausedMin, pausedMax int
	}{
		"a rate of their own": {func(int, bool) int64 { return 41 }, seconds, seconds},
		"a dip of two seconds now and then": {func(second int, _ bool) int64 {
			return []int64{41, 41, 41, 41, 20, 20}[second%6]
		}, seconds, seconds},
		"runs with a rest between them": {func(second int, _ bool) int64 {
			return 41 * int64(min(second%30, 1))
		}, seconds * 29 / 30, seconds * 29 / 30},
		"few sends in flight": {func(_ int, isPaused bool) int64 {
			return map[bool]int64{false: 49, true: 29}[isPaused]
		}, 1, seconds / 18},
	} {
		var z zeroPause
		paused := 0
		for second := range seconds {
			z.noteRecord(c.megabytes(second, z.isOn.Load()) * 1e6)
			z.tick()
			if z.isOn.Load() {
				paused++
			}
		}
		if paused < c.pausedMin || paused > c.pausedMax {
			t.Errorf("%s: the zeros paused for %d of %d seconds, expected %d to %d", name, paused, seconds, c.pausedMin, c.pausedMax)
		}
	}
}
