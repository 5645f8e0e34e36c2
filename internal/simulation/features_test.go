package simulation

import (
	"fmt"
	"iter"
	"slices"
	"strings"
)

// feature is a set of the features whose meetings are counted.
type feature uint

const (
	delays feature = 1 << iota
	timers
	transactions
	pops
	batchQueues
	compaction
	lightQueues
	pebble
	tier
	grpcCalls
	idempotence
	liteTopics
)

var featureNames = []string{"delay", "timer", "transaction", "pop", "batch", "compaction", "light", "pebble", "tier", "grpc",
	"idempotence", "lite"}

// exclusive lists the pairs that no message can have both of. They meet when a message follows one
// with the other feature in a queue, which may be that of a deleted topic with the same name.
var exclusive = []feature{timers | transactions, batchQueues | compaction, lightQueues | liteTopics}

func featureNamed(name string) feature {
	i := slices.Index(featureNames, name)
	if i < 0 {
		panic("unknown feature " + name)
	}
	return 1 << i
}

func (f feature) has(other feature) bool { return f&other == other }

// pairs yields the names of the pairs in f, such as "delay+tier".
func (f feature) pairs() iter.Seq[string] {
	return func(yield func(string) bool) {
		for i, first := range featureNames {
			for j, second := range featureNames {
				if i < j && f.has(1<<i|1<<j) && !yield(first+"+"+second) {
					return
				}
			}
		}
	}
}

// meetings counts, by pair, the messages that were read correctly and had both features.
type meetings map[string]int

func (m meetings) missing() (pairs []string) {
	for pair := range feature(1<<len(featureNames) - 1).pairs() {
		if m[pair] == 0 {
			pairs = append(pairs, pair)
		}
	}
	return pairs
}

// unused returns the features that have met no other feature.
func (m meetings) unused() []string {
	names := slices.Clone(featureNames)
	for pair := range m {
		first, second, _ := strings.Cut(pair, "+")
		names = slices.DeleteFunc(names, func(name string) bool { return name == first || name == second })
	}
	return names
}

// String returns a triangular table.
func (m meetings) String() string {
	var table strings.Builder
	fmt.Fprintf(&table, "%12s", "")
	for _, name := range featureNames[:len(featureNames)-1] {
		fmt.Fprintf(&table, "%12s", name)
	}
	for i, second := range featureNames[1:] {
		fmt.Fprintf(&table, "\n%12s", second)
		for _, first := range featureNames[:i+1] {
			fmt.Fprintf(&table, "%12d", m[first+"+"+second])
		}
	}
	return table.String()
}
