package generator

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"peregrine/bench/report"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// cpuRequest asks peregrine to add CPUKey and wire.RuntimeBusyTimes to its runtime info. Other
// brokers ignore it.
type cpuRequest struct {
	CPU  bool `wire:"peregrineCpuNanos"`
	Busy bool `wire:"peregrineSlowed"`
}

const CPUKey = "peregrineCpuNanos"

// reading holds the counters of the run's brokers at one time.
type reading struct {
	at   time.Time
	cpu  time.Duration
	busy []map[report.Stage]time.Duration // by target
	err  error
}

// read takes the CPU time from process Options.PID or, if that is 0, from the brokers.
func (r *run) read() (now reading) {
	for _, t := range r.targets {
		res, info, err := runtimeInfo(t.control)
		if res == nil { // brokers close a connection that was idle during a long run
			t.control.Close()
			res, info, err = runtimeInfo(t.control)
		}
		used, parseErr := strconv.ParseInt(info[CPUKey], 10, 64)
		if err != nil && (res == nil || res.Code != int32(wire.ResponseRequestCodeNotSupported)) {
			now.err = err
		} else if parseErr != nil {
			now.err = fmt.Errorf("%s does not report its CPU time; for a local broker, set --pid", t.control.addr)
		}
		now.cpu += time.Duration(used)
		now.busy = append(now.busy, busyTimesOf(info))
	}
	if r.opts.PID != 0 {
		now.cpu, now.err = sysio.CPUOf(r.opts.PID)
	}
	now.at = time.Now()
	return now
}

func busyTimesOf(info BrokerState) map[report.Stage]time.Duration {
	busy := map[report.Stage]time.Duration{}
	var times []stagetime.BusyTime
	_ = json.Unmarshal([]byte(info[wire.RuntimeBusyTimes]), &times) // other brokers report no stages
	for _, b := range times {
		busy[report.Stage{Kind: b.Stage, ID: b.ID}] = b.Load
	}
	return busy
}

// brokerUsage is what the brokers have used since the warm-up.
type brokerUsage struct {
	cpu  time.Duration            // until the end of the drain
	busy map[report.Stage]float64 // until the end of the measured period; see BrokerCPU.Busy
	// cores is the CPU use in the measured period alone, or 0 if the run has ended before its time.
	cores float64
	err   error // why cpu is unknown
}

func usageBetween(first, endOfPeriod, last reading) brokerUsage {
	u := brokerUsage{cpu: last.cpu - first.cpu, busy: map[report.Stage]float64{}, err: cmp.Or(first.err, last.err)}
	for i, counters := range endOfPeriod.busy {
		for name, after := range counters {
			if before, ok := first.busy[i][name]; ok {
				share := float64(after-before) / float64(endOfPeriod.at.Sub(first.at))
				u.busy[name] = max(u.busy[name], min(share, 1))
			}
		}
	}
	return u
}

// checkProcess fails if Options.PID is set and is not the one broker of the run.
func (r *run) checkProcess() error {
	if r.opts.PID == 0 {
		return nil
	}
	if len(r.targets) > 1 {
		return fmt.Errorf("--pid measures one broker, but the topic is on %d; choose one with --addr", len(r.targets))
	}
	return ExpectProcess("pid", r.opts.PID, r.targets[0].addr)
}

// watchUsage measures the brokers from the end of a warm-up that begins now, until stop is called.
func (r *run) watchUsage() (stop func() brokerUsage) {
	first, endOfPeriod := make(chan reading, 1), make(chan reading, 1)
	warmed := time.AfterFunc(r.opts.Warmup, func() { first <- r.read() })
	if r.opts.Warmup == 0 {
		// Wait for the first reading. Without a warm-up, a short run could be over before the
		// broker has responded.
		first <- <-first
	}
	ended := time.AfterFunc(r.opts.Warmup+r.opts.Duration, func() { endOfPeriod <- r.read() })
	return func() brokerUsage {
		hasEndedEarly := ended.Stop()
		if warmed.Stop() {
			return brokerUsage{err: errors.New("the benchmark ended during its warm-up, before CPU time was measured")}
		}
		before, last := <-first, r.read()
		if hasEndedEarly {
			return usageBetween(before, last, last)
		}
		end := <-endOfPeriod
		u := usageBetween(before, end, last)
		if end.err == nil {
			u.cores = max(0, float64(end.cpu-before.cpu)/float64(end.at.Sub(before.at)))
		}
		return u
	}
}

// fillCPU sets BrokerCPU or BrokerCPUMissing. It needs the rates.
func fillCPU(rep *report.Report, out *outcome) {
	messages, rate := out.whole.Acked, rep.Rate
	if rep.Conditions.Connections == 0 {
		messages, rate = out.whole.Received, rep.ReceivedRate()
	}
	switch {
	case out.usage.err != nil:
		rep.BrokerCPUMissing = out.usage.err.Error()
	case out.usage.cpu < 0 || rep.Reconnects > 0:
		rep.BrokerCPUMissing = "a broker may have restarted during the run"
	case messages == 0:
		rep.BrokerCPUMissing = "there were no messages"
	default:
		each := float64(out.usage.cpu) / float64(messages)
		// If the consumers have fallen behind, each includes their work during the drain.
		// Multiplied by the rate, it could then give more cores than the broker has used at any
		// time.
		cores := cmp.Or(out.usage.cores, each*rate/1e9)
		rep.BrokerCPU = &report.BrokerCPU{PerMessageNs: each, Cores: cores, Busy: out.usage.busy}
	}
}

// processCPU returns the user and system CPU time of this process.
func processCPU() time.Duration {
	var u unix.Rusage
	if unix.Getrusage(unix.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// ExpectProcess checks that process pid listens on addr.
func ExpectProcess(flag string, pid int, addr string) error {
	ap, err := resolve(addr)
	if err != nil {
		return err
	}
	listens, err := sysio.ListensOn(pid, ap.Port())
	if errors.Is(err, fs.ErrPermission) {
		return nil // cannot be checked
	}
	if !listens && (err == nil || errors.Is(err, fs.ErrNotExist)) {
		return fmt.Errorf("--%s %d: the process does not listen on port %d; expected the broker at %s", flag, pid, ap.Port(), addr)
	}
	return err
}
