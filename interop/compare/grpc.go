package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"peregrine/bench"
	"peregrine/interop"
)

// grpcCPURatioMax is the target for CPU per message, relative to Apache's broker with its proxy.
const grpcCPURatioMax = 0.25

// compareGRPC measures server CPU per gRPC send, and per receive with its acknowledgement.
func compareGRPC(ctx context.Context, o options, theirs *interop.Apache, ours *interop.Peregrine) (passed bool, err error) {
	var sides [2]bench.GRPCOptions
	for i := range sides {
		sides[i] = bench.DefaultGRPCOptions()
	}
	sides[0].Addr, sides[0].Admin, sides[0].PID = theirs.GRPCAddr(), theirs.Addr(), theirs.BrokerPID()
	sides[1].Addr, sides[1].Admin, sides[1].PID = ours.GRPCAddr(), ours.Addr(), ours.Process().Pid()
	if err := interop.CreateGroup(theirs.Addr(), sides[0].Group); err != nil { // the proxy's local mode does not
		return false, err
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Second) { // the proxy starts after its broker
		if conn, err := net.Dial("tcp", theirs.GRPCAddr()); err == nil {
			conn.Close()
			break
		} else if time.Now().After(deadline) {
			return false, fmt.Errorf("%w\n%s", err, theirs.Logs())
		}
	}
	var cpu [2][2][]float64 // by side and phase
	load := func(side int, duration time.Duration) error {
		if err := o.prepare(ctx); err != nil {
			return err
		}
		sides[side].Duration = duration
		r, err := bench.RunGRPC(ctx, sides[side])
		if err != nil {
			return err
		}
		if !r.Valid() {
			return fmt.Errorf("%s: %d lost, %d duplicates, %d corrupt", sides[side].Addr, r.Lost, r.Duplicates, r.Corrupt)
		}
		fmt.Fprintf(os.Stderr, "%-10s send %6.0f/s %10v   receive and ack %6.0f/s %10v\n", []string{"apache", "peregrine"}[side],
			r.Send.Rate, r.Send.CPU, r.Receive.Rate, r.Receive.CPU)
		for phase, p := range []bench.GRPCPhase{r.Send, r.Receive} {
			cpu[side][phase] = append(cpu[side][phase], float64(p.CPU))
		}
		return nil
	}
	fmt.Fprintf(os.Stderr, "warming Apache for %v\n", o.warm)
	if err := load(0, o.warm); err != nil {
		return false, fmt.Errorf("%w\n%s", err, theirs.Logs())
	}
	cpu[0] = [2][]float64{}
	for round, order := 0, []int{0, 1}; round < o.rounds; round++ {
		for _, side := range order {
			if err := load(side, o.duration); err != nil {
				return false, err
			}
		}
		slices.Reverse(order)
	}
	passed = true
	for phase, name := range []string{"CPU per send", "CPU per receive and ack"} {
		apache, peregrine := bench.Median(cpu[0][phase]), bench.Median(cpu[1][phase])
		passed = printResult(fmt.Sprintf("%s: %.0f µs, Apache %.0f µs", name, peregrine/1e3, apache/1e3),
			fmt.Sprintf("%.2f", peregrine/apache),
			fmt.Sprint("at most ", grpcCPURatioMax), peregrine/apache <= grpcCPURatioMax) && passed
	}
	return passed, nil
}
