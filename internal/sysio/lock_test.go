package sysio_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

// lockChild tries to take the lock, prints the result and holds the lock until stdin closes.
func lockChild(path string) {
	posix := strings.HasPrefix(path, "posix:")
	path = strings.TrimPrefix(path, "posix:")
	var err error
	if posix {
		// What a Java broker does: FileChannel.tryLock(0, 1, false).
		var f *os.File
		if f, err = os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644); err == nil {
			err = unix.FcntlFlock(f.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK, Len: 1})
		}
	} else {
		_, err = sysio.OS{}.Lock(path)
	}
	fmt.Println(err == nil, errors.Is(err, sysio.ErrLocked) || err == syscall.EAGAIN || err == syscall.EACCES)
	io.Copy(io.Discard, os.Stdin)
}

// startLockChild returns the child's output ("acquired rejected", as booleans), its process id and
// a function that stops it.
func startLockChild(t *testing.T, path string) (output string, pid int, stop func()) {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), lockChildEnv+"="+path)
	in, err := cmd.StdinPipe()
	testutil.Must(t, err)
	out, err := cmd.StdoutPipe()
	testutil.Must(t, err)
	testutil.Must(t, cmd.Start())
	line, err := bufio.NewReader(out).ReadString('\n')
	testutil.Must(t, err)
	stopped := false
	stop = func() {
		if !stopped {
			stopped = true
			in.Close()
			cmd.Wait()
		}
	}
	t.Cleanup(stop)
	return strings.TrimSpace(line), cmd.Process.Pid, stop
}

func TestLockExcludesAnotherProcess(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	l, err := sysio.OS{}.Lock(path)
	testutil.Must(t, err)
	if output, _, _ := startLockChild(t, path); output != "false true" {
		t.Errorf("child while we hold the lock: %s", output)
	}
	// Opening and closing the file elsewhere must not drop the lock, as it would drop a plain POSIX
	// one.
	testutil.Must(t, create(t, sysio.OS{}, path, "lock").Close())
	if output, _, _ := startLockChild(t, path); output != "false true" {
		t.Errorf("child after another descriptor was closed: %s", output)
	}
	if output, _, _ := startLockChild(t, "posix:"+path); output != "false true" {
		t.Errorf("POSIX lock while we hold the lock: %s", output)
	}
	testutil.Must(t, l.Close())
	output, _, stop := startLockChild(t, path)
	if output != "true false" {
		t.Errorf("child after our lock: %s", output)
	}
	if _, err := (sysio.OS{}).Lock(path); !errors.Is(err, sysio.ErrLocked) {
		t.Errorf("Lock while the child holds it: %v", err)
	}
	stop()
	l, err = sysio.OS{}.Lock(path)
	testutil.Must(t, err)
	testutil.Must(t, l.Close())
	if content(t, sysio.OS{}, path) != "lock" {
		t.Error("locking changed the file")
	}
}

func TestLockNamesTheJavaBrokerThatHoldsIt(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	output, pid, _ := startLockChild(t, "posix:"+path)
	if output != "true false" {
		t.Fatal(output)
	}
	_, err := sysio.OS{}.Lock(path)
	var locked *sysio.LockedError
	if !errors.As(err, &locked) || locked.PID != pid || locked.Path != path {
		t.Errorf("%v, want holder %d", err, pid)
	}
	if err != nil && !strings.Contains(err.Error(), fmt.Sprint(pid)) {
		t.Error("the message does not name the holder:", err)
	}
}

func TestLockEndsWithTheProcessAndIgnoresLeftovers(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	testutil.Must(t, create(t, sysio.OS{}, path, "lock").Close())
	output, pid, stop := startLockChild(t, path)
	if output != "true false" {
		t.Fatal(output)
	}
	testutil.Must(t, syscall.Kill(pid, syscall.SIGKILL))
	stop()
	l, err := sysio.OS{}.Lock(path)
	testutil.Must(t, err)
	testutil.Must(t, l.Close())
}

func TestLockExcludesTheSameProcess(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		path := filepath.Join(dir, "lock")
		l, err := fsys.Lock(path)
		testutil.Must(t, err)
		if _, err := fsys.Lock(path); !errors.Is(err, sysio.ErrLocked) {
			t.Errorf("second lock: %v", err)
		}
		testutil.Must(t, l.Close())
		if err := l.Close(); err == nil {
			t.Error("second Close succeeded")
		}
		l, err = fsys.Lock(path)
		testutil.Must(t, err)
		testutil.Must(t, l.Close())
		if _, err := fsys.Lock(filepath.Join(dir, "no", "dir")); err == nil || errors.Is(err, sysio.ErrLocked) {
			t.Errorf("lock in a missing directory: %v", err)
		}
	})
}
