//go:build integration

package interop

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

// Launch runs the binary in home with exactly the given arguments and returns its ready line.
func Launch(t *testing.T, home string, env []string, args ...string) (*Process, string) {
	t.Helper()
	var stdout testutil.Log
	cmd := Command(home, PeregrineBinary(t), args...)
	cmd.Env = append(cmd.Env, env...)
	p, err := StartProcess("peregrine", filepath.Join(home, "stderr.log"), cmd, func(line []byte) { stdout.Write(line) })
	Must(t, err)
	t.Cleanup(func() {
		if p.Kill(); t.Failed() {
			t.Log(LogTail(p.LogFile))
		}
	})
	testutil.Eventually(t, "the ready line", func() bool { return stdout.Count("ready") > 0 })
	return p, stdout.String()
}

// StopCleanly sends SIGTERM, and requires that the process exits with code 0.
func StopCleanly(t *testing.T, p *Process) {
	t.Helper()
	if err := p.Stop(syscall.SIGTERM, PeregrineStopMax); err != nil || p.ExitCode() != 0 {
		t.Fatalf("exit code %d: %v", p.ExitCode(), err)
	}
}

// LaunchNamesrv starts a standalone name server on the given port, with its files in home.
func LaunchNamesrv(t *testing.T, home string, port int) *Process {
	t.Helper()
	Must(t, os.WriteFile(filepath.Join(home, "namesrv.conf"), fmt.Appendf(nil, "listenPort=%d\norderMessageEnable=true\n", port), 0o644))
	p, _ := Launch(t, home, nil, "namesrv", "-n", "localhost:9876", "-c", "namesrv.conf", "--bind", Loopback, "--http", "off")
	return p
}

// LaunchBroker starts a broker as container images do: with a broker.conf and NAMESRV_ADDR.
func LaunchBroker(t *testing.T, name, nameServers string) (p *Process, addr string) {
	t.Helper()
	home, port := t.TempDir(), FreeBrokerPort(t)
	conf := fmt.Sprintf("brokerName = %s\nbrokerId = 0 # the master\nlistenPort=%d\nbindAddress=localhost\n"+
		"transientStorePoolEnable=true\nenableLmq=true\nmapedFileSizeConsumeQueue=300000\n", name, port)
	Must(t, os.WriteFile(filepath.Join(home, "broker.conf"), []byte(conf), 0o644))
	p, ready := Launch(t, home, []string{"NAMESRV_ADDR=" + nameServers}, "-c", "broker.conf")
	if _, err := os.Stat(filepath.Join(home, "store", "commitlog")); err != nil || !strings.Contains(ready, "no name server") {
		t.Errorf("want a store in ~/store and no embedded name server: %v, %s", err, ready)
	}
	return p, Address(port)
}

// BrokerConfig is a broker configuration. Tests run with 1 and with 4 event loops and reput
// shards, because the defaults on a small machine hide races.
type BrokerConfig struct {
	Name   string
	Values map[string]string
}

// BrokerConfigs returns the configurations with which a test should be repeated.
func BrokerConfigs() []BrokerConfig {
	if AgainstApache {
		return []BrokerConfig{{"apache", nil}}
	}
	row := func(n string) BrokerConfig {
		return BrokerConfig{"loops" + n, map[string]string{"peregrine.eventLoops": n, "peregrine.reputShards": n}}
	}
	return []BrokerConfig{row("1"), row("4")}
}

// StartBroker returns a broker for the test. Set exclusive if the test stops it or depends on its
// settings.
func StartBroker(t *testing.T, s BrokerConfig, exclusive bool) Broker {
	t.Helper()
	var broker Broker
	switch {
	case AgainstApache && !exclusive:
		sharedApache.once.Do(func() {
			sharedApache.broker, sharedApache.err = StartTestApache(filepath.Join(SuiteDir, "apache"),
				map[string]string{"recallMessageEnable": "true"})
		})
		if sharedApache.err != nil {
			t.Fatal(sharedApache.err)
		}
		return sharedApache.broker
	case AgainstApache:
		a, err := StartTestApache(t.TempDir(), s.Values)
		if err != nil {
			t.Fatal(err)
		}
		broker = a
	default:
		binary, err := Tools.PeregrineBinary(SuiteDir)
		if err != nil {
			t.Fatal(err)
		}
		p, err := StartPeregrine(PeregrineOptions{Binary: binary, Dir: t.TempDir(), Settings: s.Values})
		if err != nil {
			t.Fatal(err)
		}
		t.Logf("ready after %v: %s", p.ReadyAfter.Round(time.Millisecond), p.ReadyLine)
		broker = p
	}
	t.Cleanup(func() {
		if err := broker.Stop(syscall.SIGTERM); err != nil {
			t.Error(err)
		}
		if t.Failed() {
			t.Logf("broker:\n%s", broker.Logs())
		}
	})
	return broker
}

// StartTestApache starts Apache RocketMQ in dir, with a small heap and the given keys of
// broker.conf. The caller must stop it.
func StartTestApache(dir string, values map[string]string) (*Apache, error) {
	return StartApacheRelease(ApacheVersion, dir, values)
}

// StartApacheRelease is StartTestApache for any release since 4.4.0 in Maven, such as "4.9.4".
func StartApacheRelease(version, dir string, values map[string]string) (*Apache, error) {
	classPath, err := Tools.ServerClassPath(version)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	// Relax Apache's flow control (200 ms queued, 1 s in the append lock), which a busy machine
	// would trigger.
	all := map[string]string{"waitTimeMillsInSendQueue": "20000", "waitTimeMillsInPullQueue": "20000",
		"osPageCacheBusyTimeOutMills": "20000"}
	maps.Copy(all, values)
	return StartApache(ApacheOptions{ClassPath: classPath, Dir: dir, Heap: "512m", JVM: ShortLivedJVM("512m"), Settings: all})
}

// FailedStart runs the binary, expects it to exit promptly with code want, and returns its error
// lines.
func FailedStart(t *testing.T, as *syscall.Credential, want int, args ...string) string {
	t.Helper()
	binary, err := Tools.PeregrineBinary(SuiteDir)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(binary, args...)
	cmd.Dir = t.TempDir()
	if as != nil {
		// The other user needs access to the binary and the working directory.
		reachable := filepath.Join(os.TempDir(), fmt.Sprintf("peregrine-test-%d", os.Getpid()))
		// If this process wrote the copy, a child that a parallel test forks meanwhile would hold
		// it open for writing, and the start would fail with ETXTBSY.
		Must(t, RunProgram(cmd.Dir, "install", "-m", "755", binary, reachable))
		defer os.Remove(reachable)
		cmd = exec.Command(reachable, args...)
		cmd.Dir = os.TempDir()
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: as}
	}
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	began := time.Now()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	timer := time.AfterFunc(20*time.Second, func() { _ = cmd.Process.Kill() })
	_ = cmd.Wait()
	timer.Stop()
	if code := cmd.ProcessState.ExitCode(); code != want {
		t.Errorf("exit code %d, want %d\n%s%s", code, want, &stdout, &stderr)
	}
	// The target is one second; allow ten on a busy machine.
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("took %v", took)
	}
	if strings.Contains(stdout.String(), "ready") {
		t.Errorf("unexpected ready line:\n%s", &stdout)
	}
	var line string
	for _, l := range strings.Split(stderr.String(), "\n") {
		if strings.HasPrefix(l, "peregrine: ") {
			line += l + "\n"
		}
	}
	if line == "" {
		t.Errorf("no line that begins with peregrine:\n%s", &stderr)
	}
	return line
}

// FreeBrokerPort reserves a port together with the VIP and HA ports that a broker derives from it.
func FreeBrokerPort(t *testing.T) int {
	t.Helper()
	port, err := FreePorts(-2, 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	return port
}

// LaunchProxy starts "peregrine proxy", and returns the HOST:PORT of each protocol.
func LaunchProxy(t *testing.T, nameServer string) (remoting, grpc string) {
	port := FreeBrokerPort(t)
	grpc = Address(FreeBrokerPort(t))
	Launch(t, LogDir(t, "proxy"), nil, "proxy", "-n", nameServer, "--bind", Loopback, "--http", "off",
		"peregrine.grpcListen="+grpc, fmt.Sprint("remotingListenPort=", port))
	return Address(port), grpc
}

// FreezeProcess returns once the process has stopped. SIGSTOP alone takes effect only when one of
// its threads gets a CPU, and on a busy machine the others go on serving requests until then.
func FreezeProcess(t testing.TB, pid int) {
	t.Helper()
	var status syscall.WaitStatus
	err := syscall.Kill(pid, syscall.SIGSTOP)
	for err == nil && !status.Stopped() {
		if _, err = syscall.Wait4(pid, &status, syscall.WUNTRACED, nil); err == syscall.EINTR {
			err = nil
		}
	}
	if err != nil {
		t.Fatalf("freezing process %d: %v", pid, err)
	}
}

// StartNameServer returns the address of a new peregrine name server.
func StartNameServer(t *testing.T, settings ...string) string {
	PeregrineOnly(t)
	port := FreeBrokerPort(t)
	args := []string{"namesrv", "--port", fmt.Sprint(port), "--bind", Loopback, "--http", "off"}
	Launch(t, t.TempDir(), nil, append(args, settings...)...)
	return Address(port)
}

// LogDir returns a new directory, which -replicas.keep preserves.
func LogDir(t *testing.T, name string) string {
	dir := filepath.Join(cmp.Or(*keepReplicas, t.TempDir()), t.Name(), name)
	Must(t, os.RemoveAll(dir))
	Must(t, os.MkdirAll(dir, 0o755))
	return dir
}
