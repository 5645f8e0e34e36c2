package base

import (
	"testing"

	"peregrine/internal/sysio"
)

func TestSpaceBehindTheLimitForSends(t *testing.T) {
	const mib, gib = 1 << 20, 1 << 30
	for name, c := range map[string]struct {
		diskBytes, fileBytes int64
		// The bytes that are still free when retries and deliveries are rejected.
		afterRetries, afterDeliveries int64
	}{
		"a file fits":            {1000 * mib, 32 * mib, 65 * mib, 33 * mib},
		"a file barely fits":     {1000 * mib, 59 * mib, 80 * mib, 60 * mib},
		"a file does not fit":    {1000 * mib, 256 * mib, 85 * mib, 70 * mib},
		"tiny files":             {1000 * mib, mib, 21 * mib, 20 * mib},
		"a disk above the floor": {1000 * gib, gib, 2*gib + mib, gib + mib},
	} {
		empty := sysio.Usage{Total: c.diskBytes, Usable: c.diskBytes}
		limit := DiskLimit{Percent: 90, FloorBytes: 4 * gib}
		if got, want := limit.Past(empty, c.fileBytes, true).Deliveries, c.diskBytes-c.afterDeliveries/2; got != want {
			t.Errorf("%s: the room of a slave is %d, want %d", name, got, want)
		}
		got := limit.Past(empty, c.fileBytes, false)
		if want := (RoomPast{c.diskBytes - c.afterRetries, c.diskBytes - c.afterDeliveries}); got != want {
			t.Errorf("%s: the room is %+v, want %+v", name, got, want)
		}
	}
}
