package commitlog

import (
	"testing"

	"peregrine/internal/testutil"
)

func TestOnlyAdjacentRangesAreReadInOneOperation(t *testing.T) {
	batch := []Range{{0, 10}, {10, 20}, {20, 25}, {30, 40}, {25, 30}}
	testutil.Equal(t, "the reads", joinAdjacent(batch), []Range{{0, 25}, {30, 40}, {25, 30}})
	testutil.Equal(t, "the first range, which names its waiters", batch[0], Range{0, 10})
}
