package transaction

import (
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

func TestRoundFetchesOpenHalfMessagesTogether(t *testing.T) {
	b := newFixture(t, defaults())
	padding := strings.Repeat("x", 30<<10) // so that a read does not bridge the ended message
	b.half("p", "due", "padding", padding)
	b.clock += 60_000
	b.half("p", "too young, so the round stops here", "padding", padding)
	ended := b.half("p", "ended", "padding", padding)
	open := b.half("p", "open", "padding", padding)
	b.mustEnd(ended, rollback)
	b.restart(true) // the newest records of a run always count as in memory
	b.fs.(*faultfs.FS).Evict()

	b.Round()
	isOnDisk := func(offset message.QueueOffset) bool {
		return store.Place{Queue: b.store.LookupQueue(halfTopic, 0), Offset: offset}.NeedsPrefetch()
	}
	testutil.Equal(t, "checks", len(b.takeChecks()), 1)
	testutil.Equal(t, "the open half message is on the disk", isOnDisk(open.offset), false)
	testutil.Equal(t, "the ended half message is on the disk", isOnDisk(ended.offset), true)
}
