//go:build integration

package bench

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
	"peregrine/bench/measure"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

// Each of these tests generates load for several seconds or writes a large file.

func TestPullAndCatchupReadBacklog(t *testing.T) {
	for _, kind := range []generator.ConsumeKind{generator.ConsumeRepeatedly, generator.ConsumeOnce} {
		f := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.TopicKnown = 2 })
		o := consuming(f)
		o.Consumes, o.Connections, o.Rate, o.Groups, o.Backlog, o.Warmup, o.Duration = kind, 0, 0, 1, 3000, 0, 3*time.Second
		o.HistogramFile = filepath.Join(t.TempDir(), "pull.hlog")
		rep := send(t, o)
		got, available := rep.Consume.Groups[0], f.Messages.Load()
		if len(rep.Failures) > 0 || available != 3000 || got.Lost+got.Duplicates+got.Corrupt+got.Foreign > 0 {
			t.Fatalf("%+v, %v, %d there", got, rep.Failures, available)
		}
		if kind == generator.ConsumeOnce && got.Received != available || kind == generator.ConsumeRepeatedly && got.Received < 2*available {
			t.Errorf("kind %d: %d received of %d", kind, got.Received, available)
		}
		if rep.Seconds <= 0 || rep.Consume.Rate <= 0 || rep.Consume.Pull.Count == 0 {
			t.Errorf("%+v", rep.Consume)
		}
		if logged, _ := loggedTimes(t, o.HistogramFile); logged.TotalCount() != rep.Consume.Pull.Count {
			t.Errorf("kind %d: the histogram log has %d pulls, the report %d", kind, logged.TotalCount(), rep.Consume.Pull.Count)
		}
		if o.Backlog, o.HistogramFile = 1000, ""; kind == generator.ConsumeOnce { // messages in excess of the backlog are skipped
			if got := send(t, o).Consume.Groups[0].Received; got != 1000 || f.Messages.Load() != 3000 {
				t.Errorf("%d received of a backlog of 1000, %d there", got, f.Messages.Load())
			}
		}
	}
}

// The fake broker takes 1 ms per request, so it sustains less than 1,000 messages/s.
func TestSweepFindsTheLargestRate(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		gate := make(chan struct{}, 1)
		f.Before = func(uint64) {
			gate <- struct{}{}
			time.Sleep(time.Millisecond)
			<-gate
		}
	})
	s := &sweep{LimitNs: 50 * time.Millisecond}
	o := shortLoad(f)
	o.Mode, o.Warmup, o.Duration, o.Drain = "send", 100*time.Millisecond, 700*time.Millisecond, 100*time.Millisecond
	if err := s.run(context.Background(), o, 100, 10_000, 2, time.Second, &bytes.Buffer{}); err != nil {
		t.Fatal(err)
	}
	// Only the upper bound is certain, since the machine may be slow.
	if s.Largest >= 1100 || s.Largest == 0 && len(s.HoldTimes) < sweepHoldsMax && s.Points[0].Good {
		t.Errorf("%+v\n%+v", s.Points, s.HoldTimes)
	}
	if last := s.Points[len(s.Points)-1]; last.Good || last.Why == "" {
		t.Errorf("the highest rate is good: %+v", last)
	}
	var b bytes.Buffer
	s.write(&b, true)
	if !strings.Contains(b.String(), "messages/s |") {
		t.Error(b.String())
	}
}

// runPlan returns the report and the output of `bench plan` on a fake broker.
func runPlan(t *testing.T, f *benchtest.Broker, flags string, wantCode int) (c capacity, output string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "plan.json")
	var out bytes.Buffer
	line := "plan --poisson=false --warmup 0s --queues 2 --pull-connections 2 --addr " + f.Addr() + " --json-file " + file + " " + flags
	if code := runBench(strings.Fields(line), &out, &out); code != wantCode {
		t.Fatalf("got exit code %d, want %d\n%s", code, wantCode, &out)
	}
	text, err := os.ReadFile(file)
	if err := cmp.Or(err, json.Unmarshal(text, &c)); err != nil {
		t.Fatal(err)
	}
	return c, out.String()
}

// The fake broker reports 300 bytes and fakeCPUNs for each message. The last message is due 0.9 s
// before the end, so that a slow machine still reaches the rate.
func TestPlanCalculatesFromItsMeasurements(t *testing.T) {
	c, output := runPlan(t, benchtest.StartBroker(t, nil), "--rate 1 --duration 1s --disk 1e6 --plan-rate 0.5 --lag 100s", exit.Failed)
	k := c.Calculated
	if want := benchtest.FakeCPUNs / 1e9; *c.Cores < want/2 || *c.Cores > 1.01*want { // the broker may be read late
		t.Errorf("got %g cores, want %g", *c.Cores, want)
	}
	testutil.Equal(t, "log bytes per message", c.LogBytes, 300)
	testutil.Equal(t, "index bytes per message", k.IndexBytes, 63)
	testutil.Equal(t, "disk throughput", k.DiskRate, 383)
	testutil.Equal(t, "disk per day", k.DiskPerDay, 383*43_200)
	testutil.Equal(t, "page cache", k.PageCacheBytes, 38_300)
	testutil.Equal(t, "the disk for three days", k.NeedsDiskBytes, 383*43_200*4)
	testutil.Contains(t, "the output", output, "measured at 1 messages/s", "calculated", "runs out first on this broker: disk space",
		"does not fit: it needs 6618 % of the disk space")
}

func TestPlanExtrapolatesNothingFromAMissedRate(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.Before = func(uint64) { time.Sleep(20 * time.Millisecond) } })
	c, output := runPlan(t, f, "--rate 1000 --duration 1s --max-inflight 8", exit.Failed)
	if c.Calculated != nil || c.Reached > 200 {
		t.Errorf("got %.0f messages/s and %+v, want at most 200 and no calculation", c.Reached, c.Calculated)
	}
	testutil.Contains(t, "the output", output, "the broker was the limit")
}

// The fake broker runs in this process. Failing to delete the topic is only a warning.
func TestPlanMeasuresMemoryWithATemporaryTopic(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.KeepsTopic = true })
	c, output := runPlan(t, f, fmt.Sprint("--rate 1 --duration 1s --groups 0 --pid ", os.Getpid()), exit.OK)
	warnings := strings.Join(c.Warnings, "\n")
	for what, each := range map[string]*float64{"memory per connection": c.ConnectionBytes, "memory per queue": c.QueueMemory} {
		// freed memory from other tests may prevent the measurement
		if measured := each != nil; measured == strings.Contains(warnings, what) {
			t.Errorf("%s: %v, %s", what, each, warnings)
		}
	}
	testutil.Contains(t, "the output", output, "cleanup: topic "+planTopic)
}

// The broker stalls for a second. Every message scheduled in that second must be recorded with the
// remainder of the stall as its latency.
func TestStallIsSeenByEveryMessageItDelays(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	o := shortLoad(f)
	o.Rate, o.Warmup, o.Duration, o.HistogramFile = 1000, 200*time.Millisecond, 2500*time.Millisecond,
		filepath.Join(t.TempDir(), "stall.hlog")
	frozen := make(chan struct{})
	go func() {
		defer close(frozen)
		for f.Sends.Load() < 700 {
			time.Sleep(time.Millisecond) // until 500 ms into the measurement
		}
		f.Frozen.Lock()
		time.Sleep(time.Second) // the stall itself
		f.Frozen.Unlock()
	}()
	rep := send(t, o)
	<-frozen
	if len(rep.Errors) > 0 || rep.Skipped > 0 {
		t.Fatal(rep.Failures)
	}
	if rep.Offered < 2498 || rep.Offered > 2502 || rep.Acked < rep.Offered || rep.Response.Count != int64(rep.Offered) {
		t.Errorf("offered %d acked %d samples %d, want 2500", rep.Offered, rep.Acked, rep.Response.Count)
	}
	all, intervals := loggedTimes(t, o.HistogramFile)
	if all.TotalCount() != rep.Response.Count || intervals < 3 {
		t.Errorf("the histogram log has %d samples in %d intervals, the report %d", all.TotalCount(), intervals, rep.Response.Count)
	}
	// Each 100 ms of the stall covers 100 messages. Check only lower bounds, since a busy machine
	// adds slow samples.
	for tenth := range int64(9) {
		n := int64(0)
		for _, b := range all.Distribution() {
			if b.From >= (tenth+1)*1e8 && b.From < (tenth+2)*1e8 {
				n += b.Count
			}
		}
		if n < 70 {
			t.Errorf("%d samples between %d and %d ms, want about 100", n, (tenth+1)*100, (tenth+2)*100)
		}
	}
	if rep.Response.MaxNs < 950e6 || rep.Response.P90Ns < 500e6 {
		t.Errorf("max %v p90 %v", rep.Response.MaxNs, rep.Response.P90Ns)
	}
}

func TestBacklogFaultsAreReported(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(offsets []int) []int{
		"did not receive 1 messages":       func(o []int) []int { return o[1:] },
		"received 1 duplicate":             func(o []int) []int { return append(o, o[len(o)-1]) },
		"received 1 messages out of order": func(o []int) []int { o[0], o[1] = o[1], o[0]; return o },
	} {
		done := false
		f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
			f.TopicKnown = 2
			f.Deliver = func(queue int32, offsets []int) []int {
				if done || queue != 1 || len(offsets) < 2 {
					return offsets
				}
				done = true
				return change(offsets)
			}
		})
		o := consuming(f)
		o.Consumes, o.Connections, o.Rate, o.Groups, o.Backlog, o.Warmup, o.Duration = generator.ConsumeOnce, 0, 0, 1, 300, 0, 3*time.Second
		rep := send(t, o)
		if g := rep.Consume.Groups[0]; !strings.Contains(fmt.Sprint(rep.Failures, rep.Warnings), want) ||
			g.Lost+g.Duplicates+g.Reordered != 1 {
			t.Errorf("the report says %q %q, not %q; %+v", rep.Failures, rep.Warnings, want, g)
		}
	}
}

func TestLostConnectionsAreCountedAndReopened(t *testing.T) {
	for _, rate := range []float64{0, 5000} {
		t.Run(fmt.Sprintf("rate %v", rate), func(t *testing.T) {
			var f *benchtest.Broker
			var hung atomic.Bool
			f = benchtest.StartBroker(t, func(f *benchtest.Broker) {
				f.Before = func(n uint64) {
					if n == 200 && hung.CompareAndSwap(false, true) {
						f.Disconnect()
					}
				}
			})
			o := shortLoad(f)
			o.Rate, o.Duration = rate, time.Second
			rep := send(t, o)
			lost := uint64(0)
			for _, e := range rep.Errors {
				if e.Code != measure.CodeConnectionLost {
					t.Errorf("error %+v", e)
				}
				lost += e.Count
			}
			if rep.Reconnects != o.Connections || rep.OutageMax < generator.ReconnectPause {
				t.Errorf("%d reconnects, outage %v", rep.Reconnects, rep.OutageMax)
			}
			if lost == 0 && rate == 0 || len(rep.Failures) == 0 && lost > 0 {
				t.Errorf("%d lost, failures %v", lost, rep.Failures)
			}
			if rep.Acked < 400 {
				t.Errorf("acked %d: sending did not resume", rep.Acked)
			}
		})
	}
}
