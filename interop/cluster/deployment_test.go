//go:build integration

package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

func TestBrokersFollowAStandaloneNameServer(t *testing.T) {
	t.Parallel()
	home, port := t.TempDir(), interop.FreeBrokerPort(t)
	ns := interop.Address(port)
	_, a := interop.LaunchBroker(t, "a", "namesrv.invalid:9876;"+ns)
	second, b := interop.LaunchBroker(t, "b", ns)
	interop.Must(t, interop.CreateTopic(a, "T", 4))

	server := interop.LaunchNamesrv(t, home, port)
	interop.AwaitRoute(t, ns, "T", map[string]int32{"a": 6})
	interop.Must(t, interop.CreateTopic(b, "T", 4))
	interop.MustCall(t, a, wire.RequestUpdateBrokerConfig, nil, "brokerPermission=4")
	interop.AwaitRoute(t, ns, "T", map[string]int32{"a": 4, "b": 6})
	interop.MustCall(t, ns, wire.RequestPutKVConfig, map[string]string{"namespace": "ORDER_TOPIC_CONFIG", "key": "T", "value": "b:4"}, "")

	interop.StopCleanly(t, server)
	interop.LaunchNamesrv(t, home, port)
	interop.AwaitRoute(t, ns, "T", map[string]int32{"a": 4, "b": 6})
	if r := interop.MustCall(t, ns, wire.RequestGetRouteInfoByTopic, map[string]string{"topic": "T"},
		""); !strings.Contains(string(r.Body), `"b:4"`) {
		t.Errorf("the KV table or orderMessageEnable was lost: %s", r.Body)
	}
	second.Kill()
	interop.AwaitRoute(t, ns, "T", map[string]int32{"a": 4})
	interop.MustCall(t, a, wire.RequestUpdateBrokerConfig, nil, "namesrvAddr=")
	interop.AwaitRoute(t, ns, "T", nil)
}

func TestBrokerPermissionReachesTheEmbeddedRoutes(t *testing.T) {
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "permission", Values: map[string]string{"brokerName": "a"}}, true)
	interop.Must(t, interop.CreateTopic(broker.Addr(), "T", 4))
	for _, perm := range []int32{4, 6} {
		interop.MustCall(t, broker.Addr(), wire.RequestUpdateBrokerConfig, nil, fmt.Sprint("brokerPermission=", perm))
		interop.AwaitRoute(t, broker.NameServer(), "T", map[string]int32{"a": perm})
	}
}

func TestBrokerOutlivesItsLogReaderAndTerminal(t *testing.T) {
	t.Parallel()
	port, web := interop.FreeBrokerPort(t), interop.FreeBrokerPort(t)
	reader, writer, err := os.Pipe()
	interop.Must(t, err)
	defer writer.Close()
	reader.Close()
	cmd := interop.Command(t.TempDir(), interop.PeregrineBinary(t), "--bind", interop.Loopback, "--port", fmt.Sprint(port),
		"--http", interop.Address(web),
		"--advertise", "broker.invalid", "peregrine.namesrvListen=off")
	cmd.Stdout, cmd.Stderr = writer, writer
	interop.Must(t, cmd.Start())
	defer cmd.Process.Kill()
	testutil.Eventually(t, "the broker", func() bool { return interop.CreateTopic(interop.Address(port), "T", 1) == nil })
	interop.Must(t, cmd.Process.Signal(syscall.SIGHUP))
	page, err := (&interop.Peregrine{ReadyLine: "http on " + interop.Address(web)}).Fetch("/metrics")
	if err != nil || !regexp.MustCompile(`(?m)^peregrine_log_lines_dropped_total [1-9]`).MatchString(page) {
		t.Errorf("lost log lines are not counted: %v", err)
	}
	interop.Must(t, cmd.Process.Signal(syscall.SIGTERM))
	interop.Must(t, cmd.Wait())
}

func TestUnusedApacheStoreStopsTheStart(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	store := filepath.Join(home, "store")
	interop.Must(t, os.MkdirAll(filepath.Join(store, "consumequeue", "orders"), 0o755))
	var log testutil.Log
	cmd := interop.Command(home, interop.PeregrineBinary(t), "--bind", interop.Loopback, "--port", "0", "--http", "off",
		"peregrine.namesrvListen=off")
	cmd.Stderr = &log
	interop.Must(t, cmd.Start())
	defer time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() }).Stop()
	_ = cmd.Wait()
	if code := cmd.ProcessState.ExitCode(); code != 3 || log.Count("PEREGRINE_STORE="+store) != 1 {
		t.Errorf("exit code %d: %s", code, log.String())
	}
}
