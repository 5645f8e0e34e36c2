package admin

import (
	"testing"
	"time"

	"peregrine/internal/testutil"
)

func TestDurationsMayHaveDays(t *testing.T) {
	for text, want := range map[string]time.Duration{"1d": 24 * time.Hour, "2d12h": 60 * time.Hour, "1.5d": 36 * time.Hour,
		"-1d1h": -25 * time.Hour, "90s": 90 * time.Second, "d": 0, "1h1d": 0, "1dd": 0, "999999d": 0} {
		got, err := ParseDuration(text)
		testutil.Equal(t, text, got, want)
		testutil.Equal(t, text+" is refused", err != nil, want == 0)
		testutil.Equal(t, text+" is refused as a position", new(Position).Set(text) != nil, want == 0)
	}
}
