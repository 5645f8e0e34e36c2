package transaction

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

func TestRoundFetchesOpenHalfMessagesTogether(t *testing.T) {
	b := newFixture(t, defaults())
	padding := strings.Repeat("x", 30<<10)
	b.half("p", "due", "padding", padding)
	b.clock += 60_000
	b.half("p", "too young, so the round stops here", "padding", padding)
	var ended []location // so many that the middle message shares no block with an open message
	for i := range 7 {
		ended = append(ended, b.half("p", fmt.Sprint("ended ", i), "padding", padding))
	}
	open := b.half("p", "open", "padding", padding)
	for _, half := range ended {
		b.mustEnd(half, rollback)
	}
	b.restart(true) // the newest records of a run always count as in memory
	b.fs.(*faultfs.FS).Evict()

	b.Round()
	isOnDisk := func(offset message.QueueOffset) bool {
		return store.Place{Queue: b.store.LookupQueue(halfTopic, 0), Offset: offset}.NeedsPrefetch()
	}
	testutil.Equal(t, "checks", len(b.takeChecks()), 1)
	testutil.Equal(t, "the open half message is on the disk", isOnDisk(open.offset), false)
	testutil.Equal(t, "the ended half message is on the disk", isOnDisk(ended[3].offset), true)
}
