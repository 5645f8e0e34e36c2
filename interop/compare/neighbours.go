package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"peregrine/bench"
	"peregrine/wire/client"
)

// neighbourRows returns a row for each neighbour, with the small application on either protocol.
func neighbourRows() []*row {
	var remoting, grpc []*row
	for _, n := range bench.Neighbours {
		remoting = append(remoting, &row{name: "beside-" + n.Name, title: "Remoting, beside " + n.Title, neighbour: n.Name})
		grpc = append(grpc, &row{name: "grpc-beside-" + n.Name, title: "gRPC, beside " + n.Title, neighbour: n.Name, setup: withGRPC})
	}
	return append(remoting, grpc...)
}

// measureNeighbour runs `bench neighbours` of the present binary, whichever side it measures. The
// command changes the settings of the Go runtime, so it gets its own process.
func (c *comparison) measureNeighbour(ctx context.Context, s *side, r *row, duration time.Duration) (m sample, err error) {
	binary, err := filepath.Abs(c.binary)
	if err != nil {
		return m, err
	}
	cmd := exec.CommandContext(ctx, binary, "bench", "neighbours", "--json", "--keep", "--only", r.neighbour, "--addr", s.Addr(),
		"--duration", duration.String(), "--pid", fmt.Sprint(s.pid), "--commitlog", filepath.Join(s.StoreDir(), "commitlog"))
	if r.setup == withGRPC {
		cmd.Args = append(cmd.Args, "--grpc", s.grpc, "--control", c.control.Addr(), "--control-grpc", c.control.grpc)
	}
	var stderr strings.Builder
	cmd.Stderr = &stderr
	jitBefore := s.jitCPU()
	before, err := s.cpu()
	if err != nil {
		return m, err
	}
	out, err := cmd.Output() // a run with failures has a report too
	var rep bench.NeighboursReport
	if json.Unmarshal(out, &rep) != nil || len(rep.Runs) != 1 {
		return m, fmt.Errorf("bench neighbours gave no report: %v\n%s", err, &stderr)
	}
	for _, warning := range rep.Warnings {
		fmt.Fprintln(os.Stderr, warning)
	}
	m = neighbourSample(rep.Runs[0])
	m.problems = rep.Failures

	// This broker's work for the neighbour must not reach into the run of the next side.
	if err := s.awaitDispatch(ctx, client.Security{}); err != nil {
		return m, err
	}
	syscall.Sync()
	after, err := s.cpuWhenIdle()
	m.jit = s.jitShare(jitBefore, after-before)
	return m, err
}

func neighbourSample(run *bench.NeighbourRun) sample {
	own, control := run.Application.Delivery, run.Control.Delivery
	m := sample{rate: run.Neighbour.Rate, p50: float64(own.P50Ns) / 1e6, p99: float64(own.P99Ns) / 1e6,
		controlP50: float64(control.P50Ns) / 1e6, controlP99: float64(control.P99Ns) / 1e6}
	m.p50Ratio = m.p50 / m.controlP50
	m.p99Ratio = m.p99 / m.controlP99
	return m
}

func (rep *report) neighbourTable() string {
	return render("small application", rep.neighbours, []column{
		allSides("p50, ms", func(m sample) float64 { return m.p50 }),
		allSides("control", func(m sample) float64 { return m.controlP50 }),
		allSides("ratio", func(m sample) float64 { return m.p50Ratio }),
		allSides("p99, ms", func(m sample) float64 { return m.p99 }),
		allSides("control", func(m sample) float64 { return m.controlP99 }),
		allSides("ratio", func(m sample) float64 { return m.p99Ratio }),
		allSides("neighbour, 1,000/s", func(m sample) float64 { return m.rate / 1000 }),
	})
}
