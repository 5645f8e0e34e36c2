package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/bench"
	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// topicsAndGroups lists the names of all topics and groups of the broker.
func (s *testServer) topicsAndGroups() []string {
	var all struct{ TopicConfigTable, SubscriptionGroupTable map[string]any }
	s.check(json.Unmarshal(s.call(wire.RequestGetAllTopicConfig, nil, "").Body, &all))
	s.check(json.Unmarshal(s.call(wire.RequestGetAllSubscriptionGroupConfig, nil, "").Body, &all))
	maps.Copy(all.TopicConfigTable, all.SubscriptionGroupTable)
	return slices.Sorted(maps.Keys(all.TopicConfigTable))
}

func TestBenchDeletesOnlyWhatItCreated(t *testing.T) {
	s := startServer(t, "autoCreateSubscriptionGroup=false")
	const short = " --json --duration 100ms --connections 1 --inflight 1"
	e2e := "bench e2e --rate 0 --warmup 0s --queues 2 -n " + s.nameServer + short
	for _, c := range []struct{ line, added, note string }{
		{e2e, "", ""},
		{e2e + " --protocol grpc --topics 2", "", ""},
		{e2e + " --protocol pop --topics 2 --groups 2", "", ""},
		{e2e + " --keep", "PeregrineBench peregrine_bench_0", ""},
		{e2e + " --groups 2", "", ""},
		{e2e + " --topic Orders --group billing", "Orders", "topic Orders is kept"},
	} {
		want := append(s.topicsAndGroups(), strings.Fields(c.added)...)
		slices.Sort(want)
		var out, notes strings.Builder
		code := Main("", strings.Fields(c.line), &out, &notes)
		if code != exit.OK || !strings.Contains(notes.String(), c.note) || c.note == "" && notes.Len() > 0 {
			t.Fatalf("%s: exit code %d\n%s%s", c.line, code, &notes, &out)
		}
		if got := s.topicsAndGroups(); !slices.Equal(got, want) {
			t.Errorf("after %s:\n got %q\nwant %q", c.line, got, want)
		}
		var report benchreport.Report
		s.check(json.Unmarshal([]byte(out.String()), &report))
		if report.BrokerCPU == nil || report.BrokerCPU.PerMessageNs <= 0 {
			t.Errorf("%s reports no CPU time: %s", c.line, &out)
		}
	}
}

// Of the amounts 0 to 99, each of these filters selects 2.
func TestBenchConsumersGetWhatTheirFilterSelects(t *testing.T) {
	s := startServer(t, "enablePropertyFilter=true")
	runToEnd := func(t *testing.T, mode, protocol, filter, topic string) *benchreport.Report {
		o, _ := bench.OptionsOf(mode)
		o.Addr, o.Protocol, o.Filter, o.Tags, o.Topic = s.addr, protocol, filter, "T##", topic
		o.Group, o.Topics, o.Queues, o.Groups, o.Warmup, o.Rate = topic, 2, 2, 2, 0, 0
		o.Connections, o.Backlog = min(o.Connections, 1), min(o.Backlog, 400)
		o.MessageLimit, o.Progress = 400, &generator.Progress{}
		ctx, stop := context.WithCancel(t.Context())
		go func() {
			for !o.Progress.IsComplete.Load() && ctx.Err() == nil {
				time.Sleep(time.Millisecond)
			}
			stop()
		}()
		report, err := generator.Run(ctx, o, io.Discard)
		testutil.Must(t, err)
		return report
	}
	t.Run("a backlog that bench fills", func(t *testing.T) {
		t.Parallel()
		g := runToEnd(t, "catchup", "pull", "amount<50", generator.DefaultTopic+"filled").Consume.Groups[0]
		if g.Received == 0 || g.Received >= 400 || g.Lost > 0 {
			t.Errorf("a filter for half of 400 messages gives %+v", g)
		}
	})
	for _, protocol := range []string{"pull", "pop", "grpc"} {
		for kind, filter := range map[string]string{"tag": "T07||T08", "sql": "amount<2"} {
			for _, mode := range []string{"e2e", "catchup"} {
				t.Run(protocol+"/"+kind+"/"+mode, func(t *testing.T) {
					t.Parallel()
					topic := generator.DefaultTopic + protocol + kind + mode
					if mode == "catchup" {
						// On a slow machine, bench would fill the backlog in several runs. Each run
						// begins the amounts again, so the number of matches would vary.
						runToEnd(t, "e2e", "pull", filter, topic)
					}
					report := runToEnd(t, mode, protocol, filter, topic)
					testutil.Equal(t, "the groups", len(report.Consume.Groups), 2)
					for _, g := range report.Consume.Groups {
						testutil.Equal(t, "the group's result", g, benchreport.GroupResult{Name: g.Name, Received: 8})
					}
				})
			}
		}
	}
}

func TestBenchNeighboursMeasuresWithAControlAndCleansUp(t *testing.T) {
	s, second := startServer(t), startServer(t)
	bodyBytes := map[string]uint64{"large": 3_000_000, "pipelines": 1024}
	want := slices.Concat(s.topicsAndGroups(), second.topicsAndGroups())
	for only, flags := range map[string]string{
		"memory,large,pipelines": "--tls-insecure",
		"handshakes,large":       "--protocol grpc --control " + second.addr,
	} {
		line := "bench neighbours --json --warmup 0s --duration 500ms --rate 100 --max-mib 32 --addr " + s.addr
		var out, notes strings.Builder
		if code := Main("", strings.Fields(line+" --only "+only+" "+flags), &out, &notes); code != exit.OK {
			t.Fatalf("%s: exit code %d\n%s%s", only, code, &notes, &out)
		}
		var report bench.NeighboursReport
		s.check(json.Unmarshal([]byte(out.String()), &report))
		var names []string
		for _, r := range report.Runs {
			names = append(names, r.Name)
			if r.Application.Delivery.P50Ns <= 0 || r.Control.Delivery.P50Ns <= 0 {
				t.Errorf("%s lacks a latency: %s", r.Name, &out)
			}
			if written := r.Neighbour.Sent * bodyBytes[r.Name]; written > 32<<20 {
				t.Errorf("%s wrote %d bytes", r.Name, written)
			}
		}
		if strings.Join(names, ",") != only {
			t.Errorf("ran %q, want %s", names, only)
		}
		if got := slices.Concat(s.topicsAndGroups(), second.topicsAndGroups()); !slices.Equal(got, want) {
			t.Errorf("after %s:\n got %q\nwant %q\n%s", only, got, want, &notes)
		}
	}
}

func TestBenchRunDeliversEachKindByEachProtocol(t *testing.T) {
	s := startServer(t, "flushDiskType=ASYNC_FLUSH")
	content := "warmup: 0s\nphases: [{name: first, duration: 1s}, {name: pause, duration: 1s, load: 0}]\nstreams:\n"
	for _, protocol := range []string{"pull", "pop", "grpc"} {
		for _, kind := range []string{"normal", "ordered", "delayed, delay: 1s", "transactional"} {
			content += fmt.Sprintf("- {name: %.4s-%s, protocol: %[2]s, kind: %[1]s, rate: 50, queues: 2, consumers: 2, processing: 1ms}\n",
				kind, protocol)
		}
	}
	file := filepath.Join(t.TempDir(), "all.yaml")
	s.check(os.WriteFile(file, []byte(content), 0o600))
	before := s.topicsAndGroups()
	var out, notes strings.Builder
	Main("", []string{"bench", "run", file, "--json", "--addr", s.addr}, &out, &notes) // a busy machine can miss the rate
	var result struct{ Rounds []benchreport.WorkloadReport }
	if err := json.Unmarshal([]byte(out.String()), &result); err != nil || len(result.Rounds[0].Streams) != 12 {
		t.Fatalf("%v\n%s%s", err, &notes, &out)
	}
	for _, stream := range result.Rounds[0].Streams {
		got := stream.Consume.Groups[0]
		if want := (benchreport.GroupResult{Name: got.Name, Received: stream.Offered}); got != want || got.Received == 0 ||
			stream.Errors != nil {
			t.Errorf("%s: %+v of %d messages, errors %v", stream.Name, got, stream.Offered, stream.Errors)
		}
		if len(stream.Phases) != 2 || stream.Series[1].Offered > 0 {
			t.Errorf("%s does not follow the phases: %+v", stream.Name, stream.Series)
		}
	}
	testutil.Equal(t, "the topics and groups", s.topicsAndGroups(), before)
	for _, topic := range []string{"RMQ_SYS_TRANS_HALF_TOPIC", "rmq_sys_wheel_timer"} {
		end, _ := s.call(wire.RequestGetMaxOffset, wire.TopicQueueRequestHeader{Topic: topic}, "").GetExt("offset")
		if count, _ := strconv.Atoi(string(end)); count < 50 {
			t.Errorf("only %s messages have passed through %s", end, topic)
		}
	}
}
