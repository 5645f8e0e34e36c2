package delay

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

func TestMessagesOnTheDiskAreFetchedAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{levels: "1m"})
		defer b.stop()
		var due []message.Millis
		for i := range 10 {
			m := b.send(1, fmt.Sprint(i, strings.Repeat("x", 8<<10)))
			due = append(due, m.StoreTimestamp+60_000)
			time.Sleep(time.Second)
		}
		time.Sleep(3 * time.Second) // newer records always count as in memory
		b.disk.Evict()
		last := store.Place{Queue: b.store.Queue(message.ScheduleTopic, 0), Offset: 9}
		testutil.Equal(t, "the last message is on the disk at first", last.NeedsPrefetch(), true)

		time.Sleep(47 * time.Second)
		synctest.Wait()
		testutil.Equal(t, "the last message is on the disk after the first delivery", last.NeedsPrefetch(), false)

		time.Sleep(time.Minute)
		if _, delivered := b.arrived(1); !slices.Equal(delivered, due) {
			t.Errorf("delivered at %v, want %v", delivered, due)
		}
	})
}
