//go:build measure

package broker_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os/exec"
	"slices"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
)

var generator = flag.String("generator", "../bin/peregrine", "the binary whose load generator BenchmarkDispatchCost runs")

// BenchmarkDispatchCost compares the send rate without dispatch, with queues only, and with queues
// and index. It runs in process because no setting disables the consume queues.
func BenchmarkDispatchCost(b *testing.B) {
	const rounds, ratioMin = 9, 0.85
	sysio.AddSpareProcessors(3) // as serve does
	forms := []struct {
		name          string
		queues, index bool
		rates         []float64
	}{{name: "no dispatch"}, {name: "queues", queues: true}, {name: "queues and index", queues: true, index: true}}
	for round := range rounds {
		for i := range forms {
			f := &forms[(round+i)%len(forms)]
			b.Run(f.name, func(b *testing.B) {
				broker := Start(b, InDir(b.TempDir()), With("maxHashSlotNum=5000000", "maxIndexNum=20000000",
					fmt.Sprint("messageIndexEnable=", f.index), fmt.Sprint("peregrine.dispatchLagMaxBytes=", int64(1)<<40),
					fmt.Sprint("peregrine.unflushedMaxBytes=", int64(1)<<40)))
				if !f.queues {
					defer flushOnly(broker)()
				}
				out, err := exec.Command(*generator, "bench", "send", "--addr", broker.Addr,
					"--encoding", "binary", "--warmup", "1s", "--duration", "3s",
					fmt.Sprint("--check-dispatch=", f.queues), "--json", "--keep").Output()
				var report struct{ Rate float64 }
				if err != nil || json.Unmarshal(out, &report) != nil {
					b.Fatalf("%v: %s", err, out)
				}
				f.rates = append(f.rates, report.Rate)
				b.ReportMetric(report.Rate, "sends/s")
			})
			if len(f.rates) <= round {
				return // failed, or excluded by -bench
			}
		}
	}
	median := func(rates []float64) float64 { return slices.Sorted(slices.Values(rates))[len(rates)/2] }
	for _, f := range forms[1:] {
		with, without, outcome := median(f.rates), median(forms[0].rates), "holds"
		if with/without < ratioMin {
			outcome = "MISSED"
			b.Fail()
		}
		fmt.Printf("sends/s, medians, %s : no dispatch = %.0f : %.0f = %.2f, want at least %g: %s\n",
			f.name, with, without, with/without, ratioMin, outcome)
	}
}

// flushOnly replaces the engine by a sync of the log at the default interval.
func flushOnly(b *Broker) (stop func()) {
	_ = b.Parts().Engine.Stop(time.Now().Add(time.Second))
	quit := make(chan struct{})
	go func() {
		for tick := time.Tick(500 * time.Millisecond); ; {
			select {
			case <-quit:
				return
			case <-tick:
				_, _ = b.Store.CommitLog().Sync(b.Store.Wrote())
			}
		}
	}()
	return func() { quit <- struct{}{} }
}
