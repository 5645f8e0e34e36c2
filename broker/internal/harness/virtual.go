package harness

import (
	"testing"

	"peregrine/internal/testutil"
)

// InVirtualTime is testutil.InVirtualTime. All brokers and clients of this package use its network.
func InVirtualTime(t *testing.T, run func(t *testing.T)) { testutil.InVirtualTime(t, run) }

// VirtualShapes is Shapes, with each run in virtual time.
func VirtualShapes(t *testing.T, run func(t *testing.T, settings ...string)) {
	Shapes(t, func(t *testing.T, settings ...string) {
		InVirtualTime(t, func(t *testing.T) { run(t, settings...) })
	})
}
