//go:build simulation

package simulation

import (
	"flag"
	"strings"
	"testing"
)

var repeatCount = flag.Uint64("simulation.repeats", 10, "the number of seeds of each kind to run twice")

// The two runs of a seed must have the same trace, line for line.
func TestRunsRepeat(t *testing.T) {
	for name, generate := range map[string]func(uint64) script{"lone": generate, "cluster": generateCluster, "swarm": generateSwarm} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			same := uint64(0)
			for n := range *repeatCount {
				seed := firstSeedNumber() + n
				_, first := execute(generate(seed))
				_, second := execute(generate(seed))
				if before, a, b := firstDifference(first, second); a != b {
					t.Errorf("the runs of seed %d differ after\n%s\nOne goes on with\n%s\nand the other with\n%s", seed, before, a, b)
				} else {
					same++
				}
			}
			t.Logf("%d of %d seeds have the same trace in two runs", same, *repeatCount)
		})
	}
}

// firstDifference returns the last line that two texts share, and the next of each.
func firstDifference(first, second string) (before, a, b string) {
	for first != "" || second != "" {
		a, first, _ = strings.Cut(first, "\n")
		b, second, _ = strings.Cut(second, "\n")
		if a != b {
			break
		}
		before = a
	}
	return before, a, b
}
