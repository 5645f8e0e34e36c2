package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
	"peregrine/bench/measure"
	"peregrine/bench/report"
	"peregrine/bench/requests"

	hdr "github.com/HdrHistogram/hdrhistogram-go"

	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// shortLoad returns a brief closed-loop workload for f.
func shortLoad(f *benchtest.Broker) generator.Options {
	o := generator.DefaultOptions()
	o.Addr, o.Warmup, o.Duration = f.Addr(), 50*time.Millisecond, 300*time.Millisecond
	o.Connections, o.Inflight, o.Threads = 3, 8, 2
	return o
}

func send(t *testing.T, o generator.Options) *report.Report {
	t.Helper()
	var notes bytes.Buffer
	rep, err := generator.Run(context.Background(), o, &notes)
	if err != nil {
		t.Fatal(err)
	}
	return rep
}

func TestClosedLoopCountsExactlyWhatTheBrokerStored(t *testing.T) {
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		for _, batch := range []int{1, 5} {
			t.Run(fmt.Sprintf("%s batch %d", enc, batch), func(t *testing.T) {
				f := benchtest.StartBroker(t, nil)
				o := shortLoad(f)
				o.Encoding, o.Batch, o.CheckDispatch, o.Keys = enc, batch, true, true
				rep := send(t, o)
				if len(rep.Failures) > 0 {
					t.Fatal(rep.Failures)
				}
				if stored := f.Messages.Load(); rep.Dispatch.Acknowledged != stored || rep.Dispatch.Grown != int64(stored) ||
					!rep.Dispatch.InTime {
					t.Errorf("stored %d, dispatch %+v", stored, rep.Dispatch)
				}
				if rep.Acked == 0 || rep.Service.Count == 0 || rep.Response != nil {
					t.Errorf("acked %d rate %v", rep.Acked, rep.Rate)
				}
				f.Locked(func() {
					if len(f.Uniq) != int(f.Messages.Load()) {
						t.Errorf("%d distinct UNIQ_KEYs in %d messages", len(f.Uniq), f.Messages.Load())
					}
					if len(f.Queues) != o.Queues {
						t.Errorf("%d queues were used, want %d", len(f.Queues), o.Queues)
					}
				})
				var page bytes.Buffer
				rep.Write(&page, false)
				for _, want := range []string{"closed loop", "V5_5_0", "flushDiskType=ASYNC_FLUSH", "dispatch: caught up"} {
					if !strings.Contains(page.String(), want) {
						t.Errorf("the report does not mention %q:\n%s", want, page.String())
					}
				}
			})
		}
	}
}

// loggedTimes merges the untagged intervals of a histogram log.
func loggedTimes(t *testing.T, file string) (all *hdr.Histogram, intervals int) {
	t.Helper()
	log, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	all = hdr.New(1, measure.LatencyMaxNs, measure.LatencyDigits)
	reader := hdr.NewHistogramLogReader(log)
	for {
		h, err := reader.NextIntervalHistogram()
		if err != nil {
			t.Fatal(err)
		}
		if h == nil {
			return all, intervals
		}
		if h.Tag() == "" {
			all.Merge(h)
			intervals++
		}
	}
}

// The offered rate is ten times the broker's capacity.
func TestOverloadIsBoundedAndReported(t *testing.T) {
	t.Parallel()
	const perSecond = 2000
	var tokens atomic.Int64
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Before = func(uint64) {
			for tokens.Add(-1) < 0 {
				tokens.Add(1)
				time.Sleep(200 * time.Microsecond) // the slow broker
			}
		}
	})
	stop := make(chan struct{})
	defer close(stop)
	go func() {
		tick := time.NewTicker(10 * time.Millisecond)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				tokens.Store(perSecond / 100)
			case <-stop:
				return
			}
		}
	}()
	o := shortLoad(f)
	o.Rate, o.MaxInflight, o.Duration = 10*perSecond, 300, time.Second
	rep := send(t, o)
	if rep.Skipped == 0 || rep.Offered < 10*perSecond-1 {
		t.Errorf("offered %d skipped %d", rep.Offered, rep.Skipped)
	}
	if got := rep.Skipped + rep.Sent; got > rep.Offered+uint64(o.MaxInflight) || got+uint64(o.MaxInflight) < rep.Offered {
		t.Errorf("offered %d, but skipped %d and sent %d", rep.Offered, rep.Skipped, rep.Sent)
	}
	if rep.Rate > 2*perSecond {
		t.Errorf("rate %.0f of a broker that does %d", rep.Rate, perSecond)
	}
	if !strings.Contains(strings.Join(rep.Failures, "\n"), "target missed") {
		t.Errorf("failures %v", rep.Failures)
	}
}

func TestErrorsAreCountedByCodeAndNotInTheRate(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Respond = func(n uint64) (wire.ResponseCode, string) {
			switch {
			case n%10 == 0:
				return wire.ResponseSystemBusy, "[REJECTREQUEST]too busy"
			case n%10 == 5:
				return wire.ResponseServiceNotAvailable, "disk full"
			}
			return wire.ResponseSuccess, ""
		}
	})
	o := shortLoad(f)
	o.CheckDispatch = true
	rep := send(t, o)
	counts := map[string]uint64{}
	for _, e := range rep.Errors {
		counts[e.Name+" "+e.Remark] = e.Count
	}
	n := f.Sends.Load()
	if counts["2 SYSTEM_BUSY [REJECTREQUEST]too busy"] != n/10 || counts["14 SERVICE_NOT_AVAILABLE disk full"] != (n+5)/10 ||
		len(counts) != 2 {
		t.Errorf("%d sends, errors %v", n, counts)
	}
	if rep.Dispatch.Acknowledged != f.Messages.Load() {
		t.Errorf("acknowledged %d, stored %d", rep.Dispatch.Acknowledged, f.Messages.Load())
	}
	if len(rep.Failures) != 2 {
		t.Errorf("failures %v", rep.Failures)
	}
}

func TestDispatchLagFailsRun(t *testing.T) {
	t.Parallel()
	var begun atomic.Int64
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.HideFor = func() bool {
			if begun.Load() == 0 { // the query before the run
				return false
			}
			return time.Now().UnixNano() < begun.Load()+int64(2*time.Second)
		}
		f.Before = func(n uint64) { begun.CompareAndSwap(0, time.Now().UnixNano()) }
	})
	o := shortLoad(f)
	o.CheckDispatch = true
	rep := send(t, o)
	if !rep.Dispatch.CaughtUp || rep.Dispatch.InTime || rep.Dispatch.AfterSeconds < 1 {
		t.Errorf("%+v", rep.Dispatch)
	}
	if !strings.Contains(strings.Join(rep.Failures, "\n"), "does not count") {
		t.Errorf("failures %v", rep.Failures)
	}
}

func TestForeignTopicsAreNeverChanged(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	o := shortLoad(f)
	o.Topic = "Orders"
	send(t, o)
	f.Locked(func() {
		if len(f.Created) != 0 {
			t.Errorf("created %v", f.Created)
		}
	})
	o.Topic = generator.DefaultTopic + "Mine"
	send(t, o)
	f.Locked(func() {
		if len(f.Created) != 1 || f.Created[0].WriteQueueNums != int32(o.Queues) || f.Created[0].Topic != o.Topic {
			t.Errorf("created %+v", f.Created)
		}
	})
	g := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.TopicKnown = 3 })
	o.Addr = g.Addr()
	var notes bytes.Buffer
	if _, err := generator.Run(context.Background(), o, &notes); err != nil {
		t.Fatal(err)
	}
	g.Locked(func() {
		if len(g.Created) != 0 || len(g.Queues) != 3 || !strings.Contains(notes.String(), "3 queues") {
			t.Errorf("created %v, %d queues used, notes %q", g.Created, len(g.Queues), notes.String())
		}
	})
}

func TestBrokersAreFoundThroughNameServer(t *testing.T) {
	broker := benchtest.StartBroker(t, nil)
	for name, keys := range map[string]string{"standard JSON": `{"0":"%s","1":"192.0.2.9:1"}`, "bare keys": `{0:"%s",1:"192.0.2.9:1"}`} {
		t.Run(name, func(t *testing.T) {
			ns := benchtest.StartBroker(t, func(f *benchtest.Broker) {
				f.RouteOf = requests.TemplateTopic // the topic itself does not exist yet
				f.RouteBody = fmt.Sprintf(`{"brokerDatas":[{"brokerAddrs":`+keys+`,"brokerName":"broker-a","cluster":"c"},`+
					`{"brokerAddrs":{"1":"192.0.2.1:1"},"brokerName":"slave-only","cluster":"c"}],"filterServerTable":{},"queueDatas":[`+
					`{"brokerName":"broker-a","perm":7,"readQueueNums":8,"topicSysFlag":0,"writeQueueNums":8},`+
					`{"brokerName":"slave-only","perm":6,"readQueueNums":8,"writeQueueNums":8}]}`, broker.Addr())
			})
			o := shortLoad(broker)
			o.Addr, o.Namesrv, o.Queues = "", "127.0.0.1:1;"+ns.Addr(), 4
			rep := send(t, o)
			if b := rep.Conditions.Brokers; len(b) != 1 || b[0].Name != "broker-a" || b[0].Addr != broker.Addr() || b[0].Queues != 4 {
				t.Errorf("brokers %+v", b)
			}
			if rep.Acked == 0 {
				t.Error("nothing was acknowledged")
			}
		})
	}
}

func TestInterruptReportsPartialResult(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	o := shortLoad(f)
	o.Warmup, o.Duration = 0, time.Hour
	ctx, cancel := context.WithCancel(context.Background())
	f.Before = func(n uint64) {
		if n == 100 {
			cancel()
		}
	}
	var notes bytes.Buffer
	rep, err := generator.Run(ctx, o, &notes)
	if err != nil {
		t.Fatal(err)
	}
	if !rep.Interrupted || rep.Seconds > 3 || rep.Acked == 0 || len(rep.Failures) == 0 {
		t.Errorf("interrupted %v after %v s, acked %d, failures %v", rep.Interrupted, rep.Seconds, rep.Acked, rep.Failures)
	}
}

// If the broker disappears, the completed runs are reported and marked as incomplete.
func TestBrokerLossReportsCompletedRuns(t *testing.T) {
	t.Parallel()
	load := []string{"--warmup", "0s", "--duration", "200ms", "--json-file"}
	for _, args := range [][]string{{"sweep", "--from", "100", "--p99", "10s"}, {"compare", "--rounds", "50", "--rate", "100"}} {
		for again := true; again; {
			f := benchtest.StartBroker(t, nil)
			file := filepath.Join(t.TempDir(), "out.json")
			all := append(append(append([]string{}, args...), load...), file, "--addr", f.Addr())
			notes := &notesUntil{lines: 1, then: func() { _ = f.Ln.Close() }}
			if args[0] == "compare" {
				all, notes.lines = append(all, "--with", f.Addr()), 2
			}
			var stdout bytes.Buffer
			code := runBench(all, &stdout, notes)
			text, err := os.ReadFile(file)
			var doc struct {
				Points     []SweepPoint
				Conditions report.Conditions // of a sweep
				Ended      string
			}
			if err == nil {
				err = json.Unmarshal(text, &doc)
			}
			if err != nil || code != exit.Failed {
				t.Fatalf("%s: exit %d, %v\n%s", args[0], code, err, notes)
			}
			if again = len(doc.Points) == 1 && !doc.Points[0].Good; again {
				continue // on a busy machine the first rate can fail and end the sweep too soon
			}
			if len(doc.Points) > 0 && (len(doc.Conditions.Brokers) != 1 || doc.Conditions.Machine.LogicalCores == 0) {
				t.Errorf("a sweep without its conditions: %s", text)
			}
			if doc.Ended == "" || !strings.Contains(stdout.String(), "ended early") || strings.Contains(stdout.String(), "no rate keeps") {
				t.Errorf("%s: %s\n%s", args[0], stdout.String(), text)
			}
		}
	}
}

// notesUntil calls then once the given number of runs has been reported.
type notesUntil struct {
	bytes.Buffer
	lines int
	then  func()
}

func (n *notesUntil) Write(p []byte) (int, error) {
	before := bytes.Count(n.Bytes(), []byte("messages/s"))
	_, _ = n.Buffer.Write(p)
	if before < n.lines && bytes.Count(n.Bytes(), []byte("messages/s")) >= n.lines {
		n.then()
	}
	return len(p), nil
}

func TestCommandLineWritesFilesAndExitCodes(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	dir := t.TempDir()
	file := filepath.Join(dir, "out.json")
	run := func(args ...string) (int, string, string) {
		var stdout, stderr bytes.Buffer
		code := runBench(args, &stdout, &stderr)
		return code, stdout.String(), stderr.String()
	}
	code, out, errs := run("send", "--addr", f.Addr(), "--duration", "200ms", "--warmup", "0s", "--rate", "2000",
		"--encoding", "binary", "--json-file", file, "--hdr", filepath.Join(dir, "out.hlog"))
	if !strings.Contains(out, "open loop") || !strings.Contains(out, "p99.9") {
		t.Fatalf("exit %d\n%s%s", code, out, errs)
	}
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var rep report.Report
	if err := json.Unmarshal(text, &rep); err != nil {
		t.Fatal(err)
	}
	// On a busy machine the run may miss its rate or report generator lag.
	if bad := besidesRate(&rep); len(bad) > 0 || (code == exit.OK) != (len(rep.Failures) == 0) {
		t.Errorf("exit %d: %q", code, rep.Failures)
	}
	testutil.Equal(t, "acknowledged messages", rep.Acked, 400)
	testutil.Equal(t, "measured responses", rep.Response.Count, 400)
	testutil.Equal(t, "mode", rep.Conditions.Mode, "open loop")
	if rep.Conditions.Machine.CPU == "" {
		t.Error("the report does not name the processor")
	}
	if len(rep.Series) == 0 {
		t.Error("the report has no series")
	}
	if code, out, errs = run("send", "--addr", f.Addr(), "--duration", "100ms", "--warmup", "0s"); code != exit.OK ||
		!strings.Contains(out, "closed loop") {
		t.Errorf("exit %d\n%s%s", code, out, errs)
	}
	rejecting := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Respond = func(uint64) (wire.ResponseCode, string) { return wire.ResponseMessageIllegal, "no" }
	})
	if code, out, _ = run("send", "--addr", rejecting.Addr(), "--duration", "100ms", "--warmup", "0s"); code != exit.Failed ||
		!strings.Contains(out, "FAILED") {
		t.Errorf("exit %d with errors only\n%s", code, out)
	}

	closedAddr := freeAddr(t)
	if code, _, errs = run("send", "--addr", closedAddr); code != exit.Failed || strings.Count(errs, "\n") != 1 ||
		!strings.Contains(errs, "refused") {
		t.Errorf("exit %d, %q", code, errs)
	}
	for _, args := range [][]string{{}, {"nonsense"}, {"send", "--nonsense"}, {"send", "extra"}, {"send", "--size", "0"},
		{"send", "--encoding", "xml"}, {"send", "--rate", "-1"},
		{"send", "--connections", "100000"}, {"e2e", "--connections", "0"}, {"mixed", "--connections", "0"},
		{"send", "--batch", "4096", "--size", "4096"}, {"send", "--rounds", "0"}} {
		if code, _, errs = run(args...); code != exit.Usage || errs == "" {
			t.Errorf("%v: exit %d, %q", args, code, errs)
		}
	}
	for _, args := range [][]string{{"help"}, {"send", "--help"}, {"e2e", "--help"}} {
		if code, out, _ = run(args...); code != exit.OK || out == "" {
			t.Errorf("%v: exit %d", args, code)
		}
	}
}

func TestLoadAllocatesNothingPerMessage(t *testing.T) {
	addr := startCannedServer(t)
	for _, mode := range []string{"send", "pull"} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			o, _ := OptionsOf(mode)
			o.Addr = addr
			o.Encoding = enc
			o.Warmup = 0

			// The start of a run allocates. It must be spread over enough messages, however few a
			// busy machine gets through in a second.
			var allocations, messages float64
			for o.Duration = testutil.Rounds(time.Second/4, time.Second); messages < 50_000; o.Duration *= 2 {
				allocations, messages = countAllocations(t, o)
			}
			if perMessage := allocations / messages; perMessage > 0.05 {
				t.Errorf("%s, %s: %.3f allocations per message over %.0f messages", mode, enc, perMessage, messages)
			}
		}
	}
}

func countAllocations(t *testing.T, o generator.Options) (allocations, messages float64) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	rep := send(t, o)
	runtime.ReadMemStats(&after)
	if len(rep.Failures) > 0 {
		t.Fatal(rep.Failures)
	}
	count := rep.Acked
	if rep.Consume != nil {
		count = rep.Consume.Groups[0].Received
	}
	return float64(after.Mallocs - before.Mallocs), float64(count)
}

func freeAddr(t *testing.T) string {
	t.Helper()
	return "127.0.0.1:" + testutil.FreePort(t)
}

// The fake broker keeps no record, like Apache RocketMQ.
func TestReportsListASpikeOfABrokerWithoutARecord(t *testing.T) {
	const stall = 500 * time.Millisecond
	for name, workload := range map[string]func(*benchtest.Broker) generator.Options{"sends": shortLoad, "deliveries": consuming} {
		t.Run(name, func(t *testing.T) {
			f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
				f.Before = func(n uint64) {
					if n == 10 {
						time.Sleep(stall)
					}
				}
			})
			o := workload(f)
			o.Rate = 500
			o.Warmup = 0
			o.Duration = 4 * stall
			rep := send(t, o)
			if len(rep.Spikes) == 0 || rep.Spikes[0].LatencyNs < int64(stall) {
				t.Fatalf("the spikes are %v, want one of at least %v", rep.Spikes, stall)
			}
			var text, page, doc bytes.Buffer
			rep.Write(&text, false)
			_ = report.PageOf(&report.Runs{Rounds: []*report.Report{rep}}).Write(&page)
			_ = writeJSON(&doc, rep)
			for _, got := range []string{text.String(), page.String(), doc.String()} {
				if want := "the broker gives no record of its stalls"; !strings.Contains(got, want) {
					t.Errorf("the report lacks %q:\n%.2000s", want, got)
				}
			}
		})
	}
}
