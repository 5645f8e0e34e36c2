package bench

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/bench/benchtest"
	"peregrine/bench/generator"
	"peregrine/internal/exit"
)

// Every command reports a usage error that names the flag.
func TestInvalidAddressesAreRejected(t *testing.T) {
	for _, command := range []string{"send", "pull", "sweep", "compare", "plan"} {
		for _, addr := range []string{"127.0.0.1", ":99999", "127.0.0.1:", ""} {
			var stdout, stderr bytes.Buffer
			if code := runBench([]string{command, "--addr", addr}, &stdout, &stderr); code != exit.Usage ||
				!strings.Contains(stderr.String(), "--addr") {
				t.Errorf("%s --addr %q: exit %d, %s", command, addr, code, stderr.String())
			}
		}
	}
}

func TestOtherServersAreNoticedBeforeTheLoad(t *testing.T) {
	web, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer web.Close()
	go func() { // ends with the listener
		for {
			c, err := web.Accept()
			if err != nil {
				return
			}
			_, _ = c.Read(make([]byte, 1<<10))
			_, _ = c.Write([]byte("HTTP/1.1 400 Bad Request\r\n\r\n"))
			_ = c.Close()
		}
	}()
	namesrv := benchtest.StartBroker(t, func(f *benchtest.Broker) { f.IsNamesrv = true })
	broker := benchtest.StartBroker(t, nil)
	for _, command := range []string{"send", "compare", "plan"} {
		for addr, want := range map[string]string{web.Addr().String(): "RocketMQ's protocol", namesrv.Addr(): "--namesrv"} {
			args := []string{command, "--addr", addr}
			if command == "plan" {
				args = append(args, "--rate", "1")
			}
			if command == "compare" {
				args = []string{command, "--addr", broker.Addr(), "--with", addr}
			}
			var stdout, stderr bytes.Buffer
			if code := runBench(args, &stdout, &stderr); code != exit.Failed || !strings.Contains(stderr.String(), want) {
				t.Errorf("%v: exit %d, %s", args, code, stderr.String())
			}
		}
	}
	if n := broker.Sends.Load(); n > 0 {
		t.Errorf("%d sends to the first broker before the second was checked", n)
	}
}

func TestConflictingFlagsAreRejected(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	for _, args := range [][]string{
		{"compare", "--with", f.Addr(), "--hdr", filepath.Join(t.TempDir(), "run.hlog")},
		{"send", "--html", t.TempDir()},
		{"send", "--json-file", t.TempDir()},
		{"send", "--json-file", "same", "--html", "same"},
		{"send", "--json-file", "same", "--hdr", "same"},
	} {
		var stdout, stderr bytes.Buffer
		if code := runBench(append(args, "--addr", f.Addr()), &stdout, &stderr); code != exit.Usage || f.Sends.Load() > 0 {
			t.Errorf("%v: exit %d, %d sends, %s", args, code, f.Sends.Load(), stderr.String())
		}
	}
}

func TestAReportThatCannotBeWrittenIsAFailure(t *testing.T) {
	f := benchtest.StartBroker(t, nil)
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer full.Close()
	var stderr bytes.Buffer
	args := []string{"send", "--addr", f.Addr(), "--warmup", "0s", "--duration", "100ms"}
	if code := runBench(args, full, &stderr); code != exit.Failed ||
		!strings.Contains(stderr.String(), "no space") {
		t.Errorf("exit %d, %s", code, stderr.String())
	}
}

func TestInterruptIsNamed(t *testing.T) {
	over, cancel := context.WithCancel(context.Background())
	cancel()
	f := benchtest.StartBroker(t, nil)
	short := []string{"--addr", f.Addr(), "--warmup", "0s", "--duration", "100ms"}
	for name, flags := range map[string][]string{
		"sweep":   short,
		"compare": append(short, "--with", f.Addr()),
	} {
		var out bytes.Buffer
		if code := runBenchUntil(over, append([]string{name}, flags...), &out, &out); code != exit.Failed ||
			!strings.Contains(out.String(), "measured: interrupted") {
			t.Errorf("%s: exit %d, %s", name, code, out.String())
		}
	}
}

func TestAnInterruptDoesNotWaitForTheWarmUp(t *testing.T) {
	t.Parallel()
	o := shortLoad(benchtest.StartBroker(t, nil))
	o.Rate, o.Warmup = 100, time.Minute
	ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
	defer cancel()
	began := time.Now()
	rep, err := generator.Run(ctx, o, io.Discard)
	if took := time.Since(began); err != nil || took > o.Warmup/2 || !rep.Interrupted || rep.Seconds != 0 {
		t.Fatalf("after %v: %v, %+v", took, err, rep)
	}
}

func TestCommandSelection(t *testing.T) {
	for _, c := range []struct {
		args string
		code int
		want string // on stdout after success, otherwise on stderr
	}{
		{"", exit.Usage, "catchup"},
		{"help", exit.OK, "catchup"},
		{"plan --help", exit.OK, "sends real load"},
		{"sweep e2e --help", exit.OK, "--pull-batch"},
		{"sweep pull", exit.Usage, `"pull"`},
		{"compare pull --rate 1", exit.Usage, "peregrine bench compare pull: unknown flag: --rate"},
		{"compare --topic pull --rate 1", exit.Usage, "peregrine bench compare: --with"},
	} {
		var stdout, stderr bytes.Buffer
		code := runBench(strings.Fields(c.args), &stdout, &stderr)
		used, unused := &stdout, &stderr
		if c.code != exit.OK {
			used, unused = unused, used
		}
		if code != c.code || !strings.Contains(used.String(), c.want) || unused.Len() > 0 {
			t.Errorf("%q: exit %d, stdout %q, stderr %q", c.args, code, &stdout, &stderr)
		}
	}
}

func TestAStaticTopicOnSeveralBrokersIsRefused(t *testing.T) {
	f := benchtest.StartBroker(t, func(f *benchtest.Broker) {
		f.TopicKnown = 1
		f.Mapping = `{"totalQueues":2,"hostedQueues":{1:[{}]}}`
	})
	var stdout, stderr bytes.Buffer
	code := runBench([]string{"send", "--addr", f.Addr()}, &stdout, &stderr)
	if code == exit.OK || !strings.Contains(stderr.String(), "static") || f.Sends.Load() > 0 {
		t.Errorf("exit %d, %d sends, %s", code, f.Sends.Load(), stderr.String())
	}
}
