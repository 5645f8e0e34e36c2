package generator

import (
	"testing"

	"peregrine/bench/workload"
	"peregrine/internal/testutil"
)

func TestListenerProcessesAQueueOfAnOrderedStreamInTurn(t *testing.T) {
	for kind, want := range map[workload.Kind]int64{workload.Normal: 10, workload.Ordered: 200} {
		w := &worker{run: &run{opts: Options{Protocol: workload.ProtocolPull, Kind: kind, Processing: 10}}}
		c, p := &conn{consumer: &consumer{}}, &poll{}
		for range listenerThreads {
			w.process(c, p, 3, 0)
		}
		testutil.Equal(t, "the start of the next message", w.process(c, p, 3, 0), want)
		testutil.Equal(t, "the time of the next poll", p.retryNs, want)
	}
}
