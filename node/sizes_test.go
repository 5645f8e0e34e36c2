package node

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestTheSizesOfTopicsAreEstimated(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createTopics("Empty", "Mixed", "Small")
	stored := func(send func()) int64 {
		before := s.node.broker.Stats().Wrote
		send()
		return int64(s.node.broker.Stats().Wrote - before)
	}
	small := stored(func() { s.send("Small", 0, "x") })
	// Neither the newest messages nor those of one queue are typical.
	mixed := stored(func() {
		for range 300 {
			s.send("Mixed", 1, strings.Repeat("x", 4000))
		}
		s.sendKeyedBatch("Mixed", 0, 6000)
	})
	s.awaitAPI("topics?sort=bytes", "name retained", "Mixed 6300, Small 1, Empty 0")
	s.awaitAPI("topics?q=Small", "bytes", fmt.Sprint(small))
	testutil.Contains(t, "the list", s.run("topic list"), "SIZE\n", " 0 B\n", " MiB\n", fmt.Sprint(" ", small, " B\n"))
	var empty, estimate int64
	_, err := fmt.Sscan(s.run("topic list --template {{.bytes}}"), &empty, &estimate)
	s.check(err)
	if estimate < mixed*8/10 || estimate > mixed*12/10 {
		t.Errorf("the estimate is %d bytes, want about %d", estimate, mixed)
	}
	testutil.Equal(t, "the estimate of the console", s.api("topics?q=Mixed", "bytes"), fmt.Sprint(estimate))
}
