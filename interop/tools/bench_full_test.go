//go:build full

package tools

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/bench"
	"peregrine/bench/generator"
	benchreport "peregrine/bench/report"
	"peregrine/internal/exit"
	"peregrine/interop"
	"peregrine/wire"
)

func startApacheWithProxy(t *testing.T) *interop.Apache {
	interop.PeregrineOnly(t)
	t.Parallel()
	classPath := interop.Need(t, "proxy", func() (string, error) { return interop.Tools.ProxyClassPath(interop.ApacheVersion) })
	a, err := interop.StartApache(interop.ApacheOptions{ClassPath: classPath, Dir: t.TempDir(), Heap: "512m",
		JVM: interop.ShortLivedJVM("512m"), Proxy: true,
		Settings: map[string]string{"waitTimeMillsInSendQueue": "20000", "osPageCacheBusyTimeOutMills": "20000"}})
	interop.Must(t, err)
	t.Cleanup(func() { _ = a.Stop(syscall.SIGKILL) })
	interop.Must(t, interop.Retry(2*time.Minute, func() error {
		conn, err := net.Dial("tcp", a.GRPCAddr())
		if err != nil {
			return err
		}
		return conn.Close()
	}))
	return a
}

func TestBenchDrivesApacheWithEachKindOfStream(t *testing.T) {
	a := startApacheWithProxy(t)
	content := "warmup: 0s\nduration: 3s\nstreams:\n"
	for _, protocol := range []string{"pull", "pop", "grpc"} {
		for _, kind := range []string{"normal", "ordered", "delayed, delay: 2s", "transactional"} {
			content += fmt.Sprintf("- {name: %.4s-%s, protocol: %[2]s, kind: %[1]s, rate: 10, queues: 2, consumers: 2, producers: 2}\n",
				kind, protocol)
		}
	}
	file := filepath.Join(t.TempDir(), "all.yaml")
	interop.Must(t, os.WriteFile(file, []byte(content), 0o600))
	var out, notes strings.Builder
	// A cold JVM misses the rate, so the exit code says nothing here.
	exit.Run(bench.Command(), []string{"run", file, "--json", "--keep", "--drain", "1m", "-n", a.NameServer(), "--grpc", a.GRPCAddr()},
		&out, &notes)
	var result struct{ Rounds []benchreport.WorkloadReport }
	if err := json.Unmarshal([]byte(out.String()), &result); err != nil {
		t.Fatalf("%v\n%s%s", err, &notes, &out)
	}
	for _, s := range result.Rounds[0].Streams {
		got := s.Consume.Groups[0]
		if got.Received != s.Offered || got.Received == 0 || got.Corrupt > 0 || s.Errors != nil {
			t.Errorf("%s: %+v of %d messages, errors %v", s.Name, got, s.Offered, s.Errors)
		}
	}
}

// Apache's proxy creates no group, and its name server keeps the route of a deleted topic.
func TestBenchLeavesNothingOnApache(t *testing.T) {
	a := startApacheWithProxy(t)
	e2e := "e2e --rate 0 --warmup 0s -n " + a.NameServer()
	grpc := e2e + " --grpc " + a.GRPCAddr()
	for _, load := range []string{grpc, grpc, e2e + " --protocol pop", e2e} { // the second run meets the route that the proxy has cached
		args := fmt.Sprint(load, " --duration 500ms --connections 1 --inflight 1 --pid ", a.BrokerPID())
		var out, notes strings.Builder
		code := exit.Run(bench.Command(), strings.Fields(args), &out, &notes)
		if code != exit.OK || strings.Contains(notes.String(), "cleanup:") || strings.Contains(out.String(), "--pid") {
			t.Fatalf("%s: exit code %d\n%s%s", load, code, &notes, &out)
		}
		expectNoBenchNames(t, a.Addr(), wire.RequestGetAllTopicConfig)
		expectNoBenchNames(t, a.Addr(), wire.RequestGetAllSubscriptionGroupConfig)
		expectNoBenchNames(t, a.NameServer(), wire.RequestGetAllTopicListFromNameServer)
	}
	time.Sleep(22 * time.Second) // until any pull that is still held has expired; the pops have expired by now
	expectNoBenchNames(t, a.Addr(), wire.RequestGetAllSubscriptionGroupConfig)
}

func expectNoBenchNames(t *testing.T, addr string, list wire.RequestCode) {
	t.Helper()
	c, err := interop.DialRaw(addr)
	interop.Must(t, err)
	defer c.Close()
	res, err := c.Call(list, nil, nil)
	interop.Must(t, err)
	if body := string(res.Body); res.Code != 0 || strings.Contains(body, generator.DefaultTopic) ||
		strings.Contains(body, "peregrine_bench") {
		t.Errorf("request %v: code %d, %s", list, res.Code, body)
	}
}
