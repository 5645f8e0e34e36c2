package bench

import (
	"strings"
	"testing"

	"peregrine/bench/benchtest"
	"peregrine/internal/exit"
)

// cli/bench_test.go has the cases that need a real broker.
func TestOnlyAnOwnTopicIsDeleted(t *testing.T) {
	for name, c := range map[string]struct {
		broker  func(*benchtest.Broker)
		deleted int
		note    string
	}{
		"new":       {nil, 1, ""},
		"existing":  {func(f *benchtest.Broker) { f.TopicKnown = 8 }, 0, ""},
		"no answer": {func(f *benchtest.Broker) { f.HidesTopic = true }, 0, ""},
		"shared":    {func(f *benchtest.Broker) { f.Queues[3] = [][]byte{[]byte("foreign")} }, 0, "another producer"},
		"refused":   {func(f *benchtest.Broker) { f.KeepsTopic = true }, 1, "peregrine topic delete"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := benchtest.StartBroker(t, c.broker)
			var out, notes strings.Builder
			code := runBench(strings.Fields("send --rounds 2 --inflight 1 --duration 200ms --warmup 0s --addr "+f.Addr()), &out, &notes)
			f.Locked(func() {
				if code != exit.OK || len(f.Deleted) != c.deleted || !strings.Contains(notes.String(), c.note) {
					t.Errorf("exit %d, deleted %q\n%s%s", code, f.Deleted, &out, &notes)
				}
			})
		})
	}
}
