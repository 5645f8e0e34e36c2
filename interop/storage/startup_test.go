//go:build integration

package storage

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/interop"
)

// The error names the port, and the store is not left marked as crashed.
func TestPortInUseIsNamed(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	port := taken.Addr().(*net.TCPAddr).Port
	for name, set := range map[string][]string{
		"broker": {fmt.Sprintf("listenPort=%d", port), fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d", interop.FreeBrokerPort(t)),
			"peregrine.http=off"},
		"fast": {fmt.Sprintf("listenPort=%d", port+2), fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d", interop.FreeBrokerPort(t)),
			"peregrine.http=off"},
		"name server": {fmt.Sprintf("listenPort=%d", interop.FreeBrokerPort(t)), fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d", port),
			"peregrine.http=off"},
		"http": {fmt.Sprintf("listenPort=%d", interop.FreeBrokerPort(t)), fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d",
			interop.FreeBrokerPort(t)),
			fmt.Sprintf("peregrine.http=127.0.0.1:%d", port)},
		"gRPC": {fmt.Sprintf("listenPort=%d", interop.FreeBrokerPort(t)), "peregrine.namesrvListen=off", "peregrine.http=off",
			fmt.Sprintf("peregrine.grpcListen=%d", port)},
	} {
		dir := t.TempDir()
		line := interop.FailedStart(t, nil, 4, append([]string{"serve", "--store", dir, "bindAddress=127.0.0.1"}, set...)...)
		if !strings.Contains(line, strconv.Itoa(port)) || !strings.Contains(line, "in use") {
			t.Errorf("%s port: %s", name, line)
		}
		if _, err := os.Stat(filepath.Join(dir, "abort")); err == nil {
			t.Errorf("%s port: the abort file was not removed", name)
		}
	}
}

// A configuration error names the file, line, key and expected value.
func TestInvalidConfigurationIsReported(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	conf := filepath.Join(t.TempDir(), "broker.conf")
	for text, want := range map[string][]string{
		"brokerName=a\nlistenPort=70000\n":    {"broker.conf:2", "listenPort", "70000"},
		"\nflushDiskType=SYNC\n":              {"broker.conf:2", "flushDiskType", "SYNC_FLUSH"},
		"authorizationEnabled=true\n":         {"broker.conf:1", "authenticationEnabled"},
		"# x\nbrokerRole = SLAVE\n":           {"broker.conf:2", "brokerRole"},
		"peregrine.eventLoop=3\n":             {"broker.conf:1", "peregrine.eventLoop=", "peregrine.eventLoops"},
		"duplicationEnable=true\nstoreType=x": {"broker.conf:1", "duplicationEnable"},
	} {
		if err := os.WriteFile(conf, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		dir := filepath.Join(t.TempDir(), "store")
		line := interop.FailedStart(t, nil, 2, "serve", "-c", conf, "--store", dir)
		for _, part := range want {
			if !strings.Contains(line, part) {
				t.Errorf("%q: %q is missing in: %s", text, part, line)
			}
		}
		if _, err := os.Stat(dir); err == nil {
			t.Errorf("%q: the store directory was created", text)
		}
	}
	interop.FailedStart(t, nil, 2, "serve", "-c", filepath.Join(t.TempDir(), "nowhere.conf"))
	interop.FailedStart(t, nil, 2, "serve", "--no-such-flag")
	interop.FailedStart(t, nil, 2, "serve", "-n", "192.0.2.1")
}

// The store path is under a regular file, or belongs to another user.
func TestUnusableDirectoryIsExplained(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	if line := interop.FailedStart(t, nil, 3, "serve", "--store", filepath.Join(file, "store"),
		"peregrine.http=off"); !strings.Contains(line, file) {
		t.Errorf("below a file: %s", line)
	}
	if os.Getuid() != 0 {
		return // only root can switch users
	}
	dir, err := os.MkdirTemp("", "peregrine-foreign-")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	otherUser := &syscall.Credential{Uid: 65534, Gid: 65534}
	foreign := func(unusable string, settings ...string) {
		t.Helper()
		args := []string{"serve", "--store", dir, "bindAddress=127.0.0.1", fmt.Sprintf("listenPort=%d", interop.FreeBrokerPort(t)),
			fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d", interop.FreeBrokerPort(t)), "peregrine.http=off"}
		line := interop.FailedStart(t, otherUser, 3, append(args, settings...)...)
		for _, part := range []string{unusable, "65534", "permission", "chown"} {
			if !strings.Contains(line, part) {
				t.Errorf("%q is missing in: %s", part, line)
			}
		}
	}
	foreign(dir)
	if err := os.Chown(dir, 65534, 65534); err != nil {
		t.Fatal(err)
	}
	for _, sub := range []string{"commitlog", "consumequeue", "config"} {
		subdir := filepath.Join(dir, sub)
		if err := os.Mkdir(subdir, 0o755); err != nil {
			t.Fatal(err)
		}
		foreign(subdir)
		if err := os.Remove(subdir); err != nil {
			t.Fatal(err)
		}
	}
	// The start reads these files before it locks the store.
	for _, name := range []string{"brokerIdentity", "peregrine.format"} {
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		foreign(file, "enableControllerMode=true", "controllerAddr=127.0.0.1:1")
	}
}

// A second process on the same directory exits, names the lock holder and does not disturb it. A
// killed process leaves no stale lock.
func TestSecondProcessNamesTheHolder(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfigs()[0], true).(*interop.Peregrine)
	args := []string{"serve", "--store", broker.StoreDir(), fmt.Sprintf("listenPort=%d", interop.FreeBrokerPort(t)),
		fmt.Sprintf("peregrine.namesrvListen=127.0.0.1:%d", interop.FreeBrokerPort(t)), "peregrine.http=off"}
	line := interop.FailedStart(t, nil, 3, args...)
	if !strings.Contains(line, broker.StoreDir()) || !strings.Contains(line, strconv.Itoa(broker.Process.Pid())) {
		t.Errorf("%s (the holder is %d)", line, broker.Process.Pid())
	}
	// The lock also holds for another root with the same log, and after the lock file is deleted.
	other := append([]string{"serve", "--store", t.TempDir(), "storePathCommitLog=" + filepath.Join(broker.StoreDir(), "commitlog")},
		args[3:]...)
	if line := interop.FailedStart(t, nil, 3, other...); !strings.Contains(line, filepath.Join(broker.StoreDir(), "commitlog")) {
		t.Errorf("another root, the same log: %s", line)
	}
	if err := os.Remove(filepath.Join(broker.StoreDir(), "lock")); err != nil {
		t.Fatal(err)
	}
	if line := interop.FailedStart(t, nil, 3, args...); !strings.Contains(line, broker.StoreDir()) {
		t.Errorf("the lock file was deleted: %s", line)
	}
	c, err := interop.DialRaw(broker.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if cmd, err := c.Send(interop.SendHeader("AfterSecond", 0, ""), []byte("x")); err != nil || cmd.Code != 0 {
		t.Errorf("send to the first broker failed: %v", err)
	}
	if err := broker.Stop(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Errorf("after kill -9: %v", err)
	}
}

// On an empty store the broker is ready within 100 ms (1 s here, since the machine is shared) and
// uses less than 40 MiB of anonymous memory.
func TestStartIsQuickAndSmall(t *testing.T) {
	interop.PeregrineOnly(t)
	broker := interop.StartBroker(t, interop.BrokerConfigs()[0], true).(*interop.Peregrine)
	if broker.ReadyAfter > time.Second {
		t.Errorf("ready after %v", broker.ReadyAfter)
	}
	anon, err := sysio.RssAnonOf(broker.Process.Pid())
	if err != nil || anon > 40<<20 {
		t.Errorf("%d bytes of anonymous memory, %v", anon, err)
	}
	t.Logf("ready after %v, %.1f MiB anonymous", broker.ReadyAfter, float64(anon)/(1<<20))
}
