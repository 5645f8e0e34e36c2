//go:build integration

package interop

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func peregrineBinary(t *testing.T) string {
	t.Helper()
	return need(t, "peregrine", func() (string, error) { return bed.tools.PeregrineBinary(bed.dir) })
}

// launch runs the binary in home with exactly the given arguments and returns its ready line.
func launch(t *testing.T, home string, env []string, args ...string) (*Process, string) {
	t.Helper()
	var stdout testutil.Log
	cmd := command(home, peregrineBinary(t), args...)
	cmd.Env = append(cmd.Env, env...)
	p, err := StartProcess("peregrine", filepath.Join(home, "stderr.log"), cmd, func(line []byte) { stdout.Write(line) })
	must(t, err)
	t.Cleanup(func() {
		if p.kill(); t.Failed() {
			t.Log(LogTail(p.LogFile))
		}
	})
	testutil.Eventually(t, "the ready line", func() bool { return stdout.Count("ready") > 0 })
	return p, stdout.String()
}

func stopCleanly(t *testing.T, p *Process) {
	t.Helper()
	if err := p.Stop(syscall.SIGTERM, peregrineStopMax); err != nil || p.ExitCode() != 0 {
		t.Fatalf("exit code %d: %v", p.ExitCode(), err)
	}
}

func launchNamesrv(t *testing.T, home string, port int) *Process {
	t.Helper()
	must(t, os.WriteFile(filepath.Join(home, "namesrv.conf"), fmt.Appendf(nil, "listenPort=%d\norderMessageEnable=true\n", port), 0o644))
	p, _ := launch(t, home, nil, "namesrv", "-n", "localhost:9876", "-c", "namesrv.conf", "--bind", loopback, "--http", "off")
	return p
}

// launchBroker starts a broker as container images do: with a broker.conf and NAMESRV_ADDR.
func launchBroker(t *testing.T, name, nameServers string) (p *Process, addr string) {
	t.Helper()
	home, port := t.TempDir(), freePort(t)
	conf := fmt.Sprintf("brokerName = %s\nbrokerId = 0 # the master\nlistenPort=%d\nbindAddress=localhost\n"+
		"transientStorePoolEnable=true\nenableLmq=true\nmapedFileSizeConsumeQueue=300000\n", name, port)
	must(t, os.WriteFile(filepath.Join(home, "broker.conf"), []byte(conf), 0o644))
	p, ready := launch(t, home, []string{"NAMESRV_ADDR=" + nameServers}, "-c", "broker.conf")
	if _, err := os.Stat(filepath.Join(home, "store", "commitlog")); err != nil || !strings.Contains(ready, "no name server") {
		t.Errorf("want a store in ~/store and no embedded name server: %v, %s", err, ready)
	}
	return p, address(port)
}

// awaitRoute waits until the route of a topic has exactly the given permission for each broker.
func awaitRoute(t *testing.T, nameServer, topic string, want map[string]int32) {
	t.Helper()
	var r response
	var err error
	defer func() {
		if t.Failed() {
			t.Logf("last route: code %d, %s, %v", r.Code, r.Body, err)
		}
	}()
	testutil.Eventually(t, fmt.Sprintf("%s to route %s to %v", nameServer, topic, want), func() bool {
		var route wire.TopicRouteData
		r, err = call(nameServer, int(wire.RequestGetRouteInfoByTopic), map[string]string{"topic": topic}, nil)
		if err != nil || r.Code == 0 && wire.DecodeBody(r.Body, &route) != nil {
			return false
		}
		got := map[string]int32{}
		for _, q := range route.QueueDatas {
			got[q.BrokerName] = q.Perm
		}
		return maps.Equal(got, want)
	})
}

func mustCall(t *testing.T, addr string, code wire.RequestCode, fields map[string]string, body string) response {
	t.Helper()
	r, err := call(addr, int(code), fields, []byte(body))
	if err != nil || r.Code != 0 {
		t.Fatalf("request %d: code %d, %s, %v", code, r.Code, r.Remark, err)
	}
	return r
}

func TestBrokersFollowAStandaloneNameServer(t *testing.T) {
	t.Parallel()
	home, port := t.TempDir(), freePort(t)
	ns := address(port)
	_, a := launchBroker(t, "a", "namesrv.invalid:9876;"+ns)
	second, b := launchBroker(t, "b", ns)
	must(t, createTopic(a, "T", 4))

	server := launchNamesrv(t, home, port)
	awaitRoute(t, ns, "T", map[string]int32{"a": 6})
	must(t, createTopic(b, "T", 4))
	mustCall(t, a, wire.RequestUpdateBrokerConfig, nil, "brokerPermission=4")
	awaitRoute(t, ns, "T", map[string]int32{"a": 4, "b": 6})
	mustCall(t, ns, wire.RequestPutKVConfig, map[string]string{"namespace": "ORDER_TOPIC_CONFIG", "key": "T", "value": "b:4"}, "")

	stopCleanly(t, server)
	launchNamesrv(t, home, port)
	awaitRoute(t, ns, "T", map[string]int32{"a": 4, "b": 6})
	if r := mustCall(t, ns, wire.RequestGetRouteInfoByTopic, map[string]string{"topic": "T"},
		""); !strings.Contains(string(r.Body), `"b:4"`) {
		t.Errorf("the KV table or orderMessageEnable was lost: %s", r.Body)
	}
	second.kill()
	awaitRoute(t, ns, "T", map[string]int32{"a": 4})
	mustCall(t, a, wire.RequestUpdateBrokerConfig, nil, "namesrvAddr=")
	awaitRoute(t, ns, "T", nil)
}

func TestBrokerPermissionReachesTheEmbeddedRoutes(t *testing.T) {
	t.Parallel()
	broker := startBroker(t, settings{"permission", map[string]string{"brokerName": "a"}}, true)
	must(t, createTopic(broker.Addr(), "T", 4))
	for _, perm := range []int32{4, 6} {
		mustCall(t, broker.Addr(), wire.RequestUpdateBrokerConfig, nil, fmt.Sprint("brokerPermission=", perm))
		awaitRoute(t, broker.NameServer(), "T", map[string]int32{"a": perm})
	}
}

func TestBrokerOutlivesItsLogReaderAndTerminal(t *testing.T) {
	t.Parallel()
	port, web := freePort(t), freePort(t)
	reader, writer, err := os.Pipe()
	must(t, err)
	defer writer.Close()
	reader.Close()
	cmd := command(t.TempDir(), peregrineBinary(t), "--bind", loopback, "--port", fmt.Sprint(port), "--http", address(web),
		"--advertise", "broker.invalid", "peregrine.namesrvListen=off")
	cmd.Stdout, cmd.Stderr = writer, writer
	must(t, cmd.Start())
	defer cmd.Process.Kill()
	testutil.Eventually(t, "the broker", func() bool { return createTopic(address(port), "T", 1) == nil })
	must(t, cmd.Process.Signal(syscall.SIGHUP))
	page, err := (&Peregrine{ReadyLine: "http on " + address(web)}).Fetch("/metrics")
	if err != nil || !regexp.MustCompile(`(?m)^peregrine_log_lines_dropped_total [1-9]`).MatchString(page) {
		t.Errorf("lost log lines are not counted: %v", err)
	}
	must(t, cmd.Process.Signal(syscall.SIGTERM))
	must(t, cmd.Wait())
}

func TestUnusedApacheStoreStopsTheStart(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	store := filepath.Join(home, "store")
	must(t, os.MkdirAll(filepath.Join(store, "consumequeue", "orders"), 0o755))
	var log testutil.Log
	cmd := command(home, peregrineBinary(t), "--bind", loopback, "--port", "0", "--http", "off", "peregrine.namesrvListen=off")
	cmd.Stderr = &log
	must(t, cmd.Start())
	defer time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() }).Stop()
	_ = cmd.Wait()
	if code := cmd.ProcessState.ExitCode(); code != 3 || log.Count("PEREGRINE_STORE="+store) != 1 {
		t.Errorf("exit code %d: %s", code, log.String())
	}
}
