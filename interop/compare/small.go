package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	benchworkload "peregrine/bench/workload"
)

const (
	smallApplicationCommand = "small-application"
	smallRate               = 500
	// smallWarmup is not measured. It lets the new process and its connections settle.
	smallWarmup = 300 * time.Millisecond
)

// smallApplication sends on one connection, and pulls its messages on another. It runs in a child
// process, so that its latency does not include the garbage collections of a catch-up's client.
type smallApplication struct {
	Addr     string
	Rate     float64
	Duration time.Duration
	GRPCAddr string // if it is set, the application uses gRPC
	Size     int    // of a body; bodyBytes by default
	Queues   int    // 4 by default
	HasKeys  bool

	IsPoisson   bool // the sends are at random times
	OmitsWarmup bool // the first messages count too
}

func nothingBeside() (sample, error) { return sample{}, nil }

// runSmallApplication is the child process. It prints an empty line when the measurement begins,
// and then a benchreport.Report.
func runSmallApplication(ctx context.Context, description string) error {
	var a smallApplication
	if err := json.Unmarshal([]byte(description), &a); err != nil {
		return err
	}
	o := (&row{mode: "e2e"}).options(a.Addr, a.Duration)
	o.Queues = cmp.Or(a.Queues, 4)
	o.Connections = 1
	o.PullConnections = 1
	o.Threads = 1
	o.Size = cmp.Or(a.Size, bodyBytes)
	o.Keys = a.HasKeys
	if a.GRPCAddr != "" {
		o.Protocol = benchworkload.ProtocolGRPC
		o.GRPCAddr = a.GRPCAddr
	}
	o.Properties = 1
	o.Rate = a.Rate
	o.Poisson = a.IsPoisson
	if !a.OmitsWarmup {
		o.Warmup = smallWarmup
	}
	o.OmitsSeries = true
	o.Started = func() { time.AfterFunc(o.Warmup, func() { fmt.Println() }) }
	rep, err := generator.Run(ctx, o, io.Discard)
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(rep)
}

// measureWithControl is measure with the same application on a control broker, if there is one.
func (a smallApplication) measureWithControl(ctx context.Context, control *side, beside func() (sample, error)) (sample, error) {
	if control == nil {
		return a.measure(ctx, beside)
	}
	var other sample
	var running errgroup.Group
	running.Go(func() (err error) {
		same := smallApplication{Addr: control.Addr(), Rate: smallRate, Duration: a.Duration}
		other, err = same.measure(ctx, nothingBeside)
		return err
	})
	m, err := a.measure(ctx, beside)
	err = errors.Join(err, running.Wait())
	m.controlP50 = other.p50
	m.controlP99 = other.p99
	m.controlP999 = other.p999
	m.controlSlowest = other.slowest
	if other.p50 > 0 {
		m.p50Ratio = m.p50 / other.p50
		m.p99Ratio = m.p99 / other.p99
	}
	return m, err
}

// measure calls beside when the measurement begins, and adds the latencies to its sample.
func (a smallApplication) measure(ctx context.Context, beside func() (sample, error)) (m sample, err error) {
	description, err := json.Marshal(a)
	if err != nil {
		return m, err
	}
	self, err := os.Executable()
	if err != nil {
		return m, err
	}
	cmd := exec.CommandContext(ctx, "nice", "-n", liveNice, self, smallApplicationCommand, string(description))
	cmd.Stderr = os.Stderr
	pipe, err := cmd.StdoutPipe()
	if err != nil {
		return m, err
	}
	if err := cmd.Start(); err != nil {
		return m, err
	}
	defer func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}()
	out := bufio.NewReader(pipe)
	if _, err := out.ReadString('\n'); err != nil {
		return m, fmt.Errorf("the small application did not start: %w", err)
	}
	if m, err = beside(); err != nil {
		return m, err
	}
	var rep benchreport.Report
	if err := json.NewDecoder(out).Decode(&rep); err != nil {
		return m, fmt.Errorf("the small application gave no report: %w", err)
	}
	if m.addReport(&rep) == 0 {
		return m, fmt.Errorf("the small application received nothing: %q", rep.Failures)
	}
	m.p999 = float64(rep.Consume.Delivery.P999Ns) / 1e6
	for _, spike := range rep.Spikes {
		millis := float64(spike.LatencyNs) / 1e6
		m.spikes = append(m.spikes, fmt.Sprintf("%.0f ms at second %.1f: %s", millis, spike.Second, spike.Explanation))
	}
	if rep.Skipped > 0 {
		m.problems = append(m.problems, fmt.Sprintf("%d not sent, because too many sends were in flight", rep.Skipped))
	}
	return m, nil
}
