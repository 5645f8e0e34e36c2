package bench

import (
	"fmt"
	"testing"

	"peregrine/internal/testutil"
)

func TestDiskFillsFromItsFreeSpace(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		given         float64
		ratio, usable string
		deletes       string
		want          string
	}{
		{0, "auto", "", "auto", "42.0 days; early deletion starts at 85 % and under 8 GiB free"},
		{0, "auto", fmt.Sprint(40 * gib), "auto", "32.0 days; early deletion starts at 85 % and under 8 GiB free"},
		{0, "", "", "true", "20.0 days; early deletion starts at 85 %"},
		{0, "50", "", "auto", "0.0 days; early deletion starts at 50 %"},
		{0, "auto", "", "false", "46.0 days; sends are rejected at 90 % and under 4 GiB free"},
		{20 * gib, "auto", "", "auto", "17.0 days; early deletion starts at 85 % and under 8 GiB free"},
	} {
		k := calculation{DiskBytes: c.given, DiskPerDay: gib}
		k.forecastDisk(brokerState{"commitLogDirCapacity": "Total : 200.0 GiB, Free : 50.0 GiB.", "diskSpaceCleanForciblyRatio": c.ratio,
			"diskSpaceWarningLevelRatio": "auto", "cleanFileForciblyEnable": c.deletes, "peregrineUsableBytes": c.usable})
		testutil.Equal(t, fmt.Sprint(c), fmt.Sprintf("%.1f days; %s", k.DiskDays, k.diskRule), c.want)
	}
}
