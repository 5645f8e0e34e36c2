package bench

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
	"peregrine/bench/report"
	"peregrine/bench/workload"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

var protocols = []string{workload.ProtocolPull, workload.ProtocolPop, workload.ProtocolGRPC}

// consumingBy returns a short workload of one group. kind says what the group reads.
func consumingBy(f *benchtest.Broker, protocol string, kind generator.ConsumeKind) generator.Options {
	o := consuming(f)
	o.Protocol, o.Consumes, o.Groups, o.Size, o.Rate, o.Drain = protocol, kind, 1, 200, 500, 2*time.Second
	if protocol == workload.ProtocolGRPC {
		o.GRPCAddr = f.StartProxy()
	}
	if kind != generator.ConsumeArriving {
		o.Connections, o.Rate, o.Backlog, o.Warmup, o.Duration = 0, 0, 300, 0, time.Minute
	}
	return o
}

// changeOnce changes the first delivery from queue 1.
func changeOnce(change func(offsets []int) []int) func(*benchtest.Broker) {
	return func(f *benchtest.Broker) {
		done := false
		f.Deliver = func(queue int32, offsets []int) []int {
			if done || queue != 1 || len(offsets) == 0 {
				return offsets
			}
			done = true
			return change(offsets)
		}
	}
}

// overwriteOnce changes a part of the first body that is delivered.
func overwriteOnce(from, to int) func(*benchtest.Broker) {
	return func(f *benchtest.Broker) {
		done := false
		f.Corrupt = func(records []byte) {
			var v message.View
			if !done && message.ParseView(records, &v) == nil {
				done = true
				copy(v.Body[from:to], bytes.Repeat([]byte("!"), to))
			}
		}
	}
}

func TestEachProtocolFindsEachFault(t *testing.T) {
	t.Parallel()
	faults := map[string]struct {
		broker        func(*benchtest.Broker)
		live, backlog string // the group's findings, as lost/duplicates/corrupt
	}{
		"none":         {nil, "0/0/0", "0/0/0"},
		"drop":         {changeOnce(func(o []int) []int { return o[1:] }), "1/0/0", "1/0/0"},
		"repeat":       {changeOnce(func(o []int) []int { return append(o, o[0]) }), "0/1/0", "0/1/0"},
		"changed byte": {overwriteOnce(100, 101), "1/0/1", "0/0/1"},
		"other bytes":  {overwriteOnce(0, 200), "1/0/0", "0/0/1"},
	}
	for _, protocol := range protocols {
		for name, fault := range faults {
			for kind, want := range map[generator.ConsumeKind]string{generator.ConsumeArriving: fault.live,
				generator.ConsumeOnce: fault.backlog} {
				t.Run(fmt.Sprint(protocol, "/", name, "/", kind), func(t *testing.T) {
					t.Parallel()
					f := benchtest.StartBroker(t, fault.broker)
					rep := send(t, consumingBy(f, protocol, kind))
					g := rep.Consume.Groups[0]
					testutil.Equal(t, "lost/duplicates/corrupt", fmt.Sprintf("%d/%d/%d", g.Lost, g.Duplicates, g.Corrupt), want)
					if failures := besidesRate(rep); (len(failures) == 0) != (name == "none") {
						t.Errorf("the report has the failures %q", failures)
					}
					f.Locked(func() { testutil.Equal(t, "the handles without an acknowledgement", fmt.Sprint(f.Handles), "map[]") })
				})
			}
		}
	}
}

// The fake broker ignores filters.
func TestMessagesThatTheFilterExcludesFailTheRun(t *testing.T) {
	t.Parallel()
	for _, protocol := range protocols {
		o := consumingBy(benchtest.StartBroker(t, nil), protocol, generator.ConsumeArriving)
		o.Tags, o.Filter = "T##", "T00||T37"
		testutil.Contains(t, protocol, fmt.Sprint(send(t, o).Failures), "messages that its filter excludes")
	}
}

func TestPoppingGroupsReadABacklogRepeatedly(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{workload.ProtocolPop, workload.ProtocolGRPC} {
		o := consumingBy(benchtest.StartBroker(t, nil), protocol, generator.ConsumeRepeatedly)
		o.Backlog = 40
		o.Progress = &generator.Progress{}
		ctx, stop := context.WithCancel(t.Context())
		go func() {
			for o.Progress.Messages.Load() < 3*40 && ctx.Err() == nil {
				time.Sleep(time.Millisecond)
			}
			stop()
		}()
		rep, err := generator.Run(ctx, o, io.Discard)
		if err != nil {
			t.Fatal(err)
		}
		if g := rep.Consume.Groups[0]; g.Received < 3*40 || g.Lost+g.Duplicates+g.Corrupt > 0 {
			t.Errorf("%s: got %+v, want at least three passes of 40 messages without a fault", protocol, g)
		}
	}
}

// The bodies are larger than the windows of both sides.
func TestLargeMessagesPassGRPCFlowControl(t *testing.T) {
	t.Parallel()
	const messages = 6
	var rep *report.Report
	// On a busy machine, a short run can end before it has sent all messages.
	for duration := 300 * time.Millisecond; duration < time.Minute; duration *= 2 {
		o := consumingBy(benchtest.StartBroker(t, nil), workload.ProtocolGRPC, generator.ConsumeArriving)
		o.Size, o.Rate, o.MessageLimit = 2*generator.H2Window, 0, messages
		o.Warmup, o.Duration, o.Drain = 0, duration, time.Minute
		rep = send(t, o)
		if rep.Sent == messages {
			break
		}
	}
	testutil.Equal(t, "the failures", fmt.Sprint(rep.Failures), "[]")
	testutil.Equal(t, "the received messages", rep.Consume.Groups[0].Received, messages)
}

func TestBacklogOfAnotherSizeCausesAWarning(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{workload.ProtocolPull, workload.ProtocolPop, workload.ProtocolGRPC} {
		o := consumingBy(benchtest.StartBroker(t, nil), protocol, generator.ConsumeOnce)
		if warnings := fmt.Sprint(send(t, o).Warnings); strings.Contains(warnings, "--size") {
			t.Errorf("%s: the run has filled its own backlog, so want no warning about --size, got %s", protocol, warnings)
		}
		o.Size = 1024
		testutil.Contains(t, protocol+": the warnings", fmt.Sprint(send(t, o).Warnings), "200 bytes on average, although --size is 1024")
	}
}

func TestUnansweredAcknowledgementsFailTheRun(t *testing.T) {
	t.Parallel()
	o := consumingBy(benchtest.StartBroker(t, func(f *benchtest.Broker) { f.DropsAcks = true }), workload.ProtocolPop,
		generator.ConsumeOnce)
	o.Backlog = 10
	testutil.Contains(t, "the errors", fmt.Sprint(send(t, o).Errors), "no response 10 acknowledgements")
}

func TestARedeliveryCountsAsADuplicate(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{workload.ProtocolPop, workload.ProtocolGRPC} {
		rep := send(t, consumingBy(benchtest.StartBroker(t, func(f *benchtest.Broker) { f.Retries = true }), protocol,
			generator.ConsumeArriving))
		testutil.Equal(t, protocol+": the duplicates", rep.Consume.Groups[0].Duplicates, 1)
	}
}

// The consumer pops while at most 96 messages are open, so it stops after four pops of 32.
func TestPopsWaitForOpenAcknowledgements(t *testing.T) {
	t.Parallel()
	o := consumingBy(benchtest.StartBroker(t, func(f *benchtest.Broker) { f.DropsAcks = true }), workload.ProtocolPop,
		generator.ConsumeOnce)
	o.Queues, o.PullConnections, o.Duration, o.Drain, o.Encoding = 1, 1, time.Second, 0, wire.EncodingBinary
	if got := send(t, o).Consume.Groups[0].Received; got == 0 || got > 128 {
		t.Errorf("got %d messages without any acknowledgement, want up to 128", got)
	}
}

func TestRejectedGRPCSendsAreNamed(t *testing.T) {
	t.Parallel()
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.Respond = func(uint64) (wire.ResponseCode, string) { return wire.ResponseSystemBusy, "slow down" }
	})
	rep := send(t, consumingBy(f, workload.ProtocolGRPC, generator.ConsumeArriving))
	testutil.Contains(t, "the errors", fmt.Sprint(rep.Errors), "42900 TOO_MANY_REQUESTS", "slow down")
}

func TestImpossibleWorkloadsAreRefusedBeforeAnyLoad(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"e2e --protocol mqtt":                      "expected pull, pop or grpc",
		"e2e --filter TagB":                        "no message would match",
		"e2e --filter amount>100":                  "no message would match",
		"e2e --filter amount>>1":                   "--filter",
		"catchup --filter amount>1":                "enablePropertyFilter=true",
		"plan --rate 1 --filter amount>1":          "enablePropertyFilter=true",
		"neighbours --filter amount>1":             "enablePropertyFilter=true",
		"pull --protocol pop --pull-batch 33":      "at most 32",
		"send --protocol grpc --batch 2":           "single, uncompressed",
		"mixed --protocol grpc --delayed 0.1":      "--delayed 0",
		"send --protocol pop --grpc 127.0.0.1:1":   "needs --protocol grpc",
		"catchup --grpc 127.0.0.1:1 --backlog 100": "cannot connect to the gRPC port",
		"plan": "--rate is required",
	} {
		f := benchtest.StartBroker(t, nil)
		var stderr strings.Builder
		code := runBench(strings.Fields(line+" --addr "+f.Addr()), io.Discard, &stderr)
		testutil.Contains(t, line, stderr.String(), want)
		f.Locked(func() {
			if code == exit.OK || f.Sends.Load() > 0 || len(f.Created) > 0 {
				t.Errorf("%s: got exit code %d, %d sends and the topics %v; want a rejection", line, code, f.Sends.Load(), f.Created)
			}
		})
	}
}
