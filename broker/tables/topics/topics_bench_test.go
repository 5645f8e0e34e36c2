package topics

import (
	"fmt"
	"testing"

	"peregrine/internal/sysio/faultfs"
)

// BenchmarkSaveOf30kTopics measures the cost of one creation in a large table, excluding the disk.
func BenchmarkSaveOf30kTopics(b *testing.B) {
	table, err := Open(options(faultfs.New(), nil))
	if err != nil {
		b.Fatal(err)
	}
	for i := range 30_000 {
		table.insert(defaultConfig(fmt.Sprint("topic-number-", i)))
	}
	for b.Loop() {
		data := table.encode()
		b.SetBytes(int64(len(data)))
	}
}
