//go:build full

package clients

import (
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/interop"
)

// The code that replaces Linux's system calls on other systems serves load and survives kill -9.
func TestPortableBuild(t *testing.T) {
	interop.PeregrineOnly(t)
	binary := filepath.Join(t.TempDir(), "peregrine")
	if out, err := exec.Command("go", "build", "-tags", "portable", "-pgo=off", "-o", binary, "../..").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: t.TempDir(),
		Settings: map[string]string{"flushDiskType": "SYNC_FLUSH"}})
	interop.Must(t, err)
	defer func() { interop.Must(t, p.Stop(syscall.SIGTERM)) }()
	run := func(args ...string) string {
		t.Helper()
		out, err := interop.Command(t.TempDir(), binary, args...).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s\n%s", args, err, out, p.Logs())
		}
		return string(out)
	}
	run("produce", "-n", p.NameServer(), "orders", "hello")
	run("bench", "e2e", "--keep", "--addr", p.Addr(),
		"--rate", "0", "--connections", "2", "--inflight", "4", "--warmup", "0s", "--duration", "1s")
	interop.Must(t, p.Stop(syscall.SIGKILL))
	interop.Must(t, p.Start())
	if out := run("consume", "-n", p.NameServer(), "orders"); !strings.Contains(out, "hello") {
		t.Errorf("after the restart: %s", out)
	}
}
