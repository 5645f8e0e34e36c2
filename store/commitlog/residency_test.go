package commitlog

import (
	"testing"
	"testing/synctest"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

func TestResidencyTellsApartTheBlocksThatShareASlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table residency
		isFirstBlock := func(r Range) bool { return r.To <= blockBytes }
		far := message.PhyOffset(len(table)) * blockBytes
		testutil.Equal(t, "the first block is cached", table.covers(Range{0, 1}, isFirstBlock), true)
		testutil.Equal(t, "the other block is cached", table.covers(Range{far, far + 1}, isFirstBlock), false)
	})
}
