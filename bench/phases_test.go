package bench

import (
	"io"
	"testing"

	"peregrine/bench/generator"
	"peregrine/bench/workload"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

func TestWorkloadBeyondTheGeneratorIsRejectedBeforeAnyLoad(t *testing.T) {
	w, _ := workload.Parse("w.yaml", []byte("streams:\n- {name: a, rate: 1}\n- {name: b, rate: 1, producers: 20000}"))
	_, err := generator.StreamOptions(w, generator.DefaultOptions())
	testutil.Equal(t, "the error", err.Error(),
		"w.yaml: line 3: this generator cannot drive the stream b: producers 20000: expected 0 to 10000")
	testutil.Equal(t, "the exit code", runBench([]string{"run", "burst", "--duration", "1s"}, io.Discard, io.Discard), exit.Usage)
}
