//go:build integration

package interop

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// A test binary that is interrupted, times out or is killed does not run the functions that were
// registered with t.Cleanup. So another process has to clean up, and a suite consists of three
// processes of the same binary:
//
//   - The process that "go test" has started only waits. It holds the writing end of a pipe, which
//     the kernel closes however the process ends.
//   - The supervisor waits until that pipe is closed or the tests have ended. Then it kills all of
//     its descendants, and removes their mounts and temporary files.
//   - The supervisor's child runs the tests.
//
// If the user may create namespaces, the supervisor is the first process of new PID and mount
// namespaces. The machine then never sees the tests' mounts, and the kernel removes mounts, loop
// devices, network namespaces and processes even if the supervisor itself is killed.
const (
	roleVariable   = "INTEROP_ROLE"
	roleSupervisor = "supervisor"
	roleTests      = "tests"

	// isolatedVariable is set if the suite has PID and mount namespaces of its own.
	isolatedVariable = "INTEROP_ISOLATED"
)

// Isolated reports whether the suite runs in PID and mount namespaces of its own.
func Isolated() bool { return os.Getenv(isolatedVariable) != "" }

// RequireRoot fails the test unless it can mount file systems and create network namespaces, and
// these will be removed when the suite ends.
func RequireRoot(t *testing.T) {
	t.Helper()
	if !Isolated() {
		t.Fatal("this test needs mount and PID namespaces of its own; run it as root, with the program unshare of util-linux in PATH")
	}
	Must(t, hideRuntimeDirectories())
}

// hideRuntimeDirectories gives the suite its own, empty directories for the names of network
// namespaces and the state of containers. Otherwise an interrupted suite would leave stale entries
// in the output of "ip netns list" and "runc list".
var hideRuntimeDirectories = sync.OnceValue(func() error {
	for _, dir := range []string{"/run/netns", "/run/runc", "/run/containers"} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
		if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, ""); err != nil {
			return fmt.Errorf("mounting a tmpfs on %s: %w", dir, err)
		}
	}
	return nil
})

// supervised calls runTests in a process under a supervisor, and returns its exit code.
func supervised(runTests func() (int, error)) (int, error) {
	switch os.Getenv(roleVariable) {
	case roleTests:
		return runTests()
	case roleSupervisor:
		return supervise()
	default:
		return runSupervisor()
	}
}

// runSupervisor starts the supervisor, and waits for it.
func runSupervisor() (int, error) {
	cmd := exec.Command(os.Args[0], os.Args[1:]...)
	namespaces := []string{"--mount", "--propagation=private", "--pid", "--fork", "--mount-proc"}
	if exec.Command("unshare", append(namespaces, "true")...).Run() == nil {
		cmd = exec.Command("unshare", append(namespaces, os.Args...)...)
		cmd.Env = append(cmd.Environ(), isolatedVariable+"=yes")
	}
	cmd.Env = append(cmd.Environ(), roleVariable+"="+roleSupervisor)
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	// A signal for our process group, such as that of Ctrl-C, must not end the supervisor.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	pipe, err := cmd.StdinPipe()
	if err != nil {
		return 0, err
	}
	defer pipe.Close()
	err = cmd.Run()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Exited() {
		return exit.ExitCode(), nil
	}
	return 0, err
}

// supervise is the main function of the supervisor.
func supervise() (code int, err error) {
	interrupted := make(chan os.Signal, 1)
	signal.Notify(interrupted, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		interrupted <- syscall.SIGHUP
	}()
	// With another name, the supervisor survives a command such as "killall -9 cluster.test". It
	// does not need the name for anything else, so an error does not matter.
	_ = os.WriteFile("/proc/self/comm", []byte(roleSupervisor), 0)
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("becoming the parent of orphaned descendants: %w", err)
	}
	dir, err := makeTemporaryDirectory()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, cleanUp(dir)) }()

	tests := exec.Command(os.Args[0], os.Args[1:]...)
	tests.Env = append(os.Environ(), roleVariable+"="+roleTests, "TMPDIR="+dir, "GOTMPDIR="+dir)
	tests.Stdout = os.Stdout
	tests.Stderr = os.Stderr
	tests.SysProcAttr = ownGroup()
	if err := startCommand(tests); err != nil {
		return 0, err
	}
	ended := make(chan syscall.WaitStatus, 1)
	go reapChildren(tests.Process.Pid, ended)
	select {
	case status := <-ended:
		return status.ExitStatus(), Unless(status.Exited(), "the tests were ended by a signal: %v", status.Signal())
	case <-interrupted:
		return 0, errors.New("the suite was interrupted")
	}
}

// makeTemporaryDirectory returns the directory that replaces /tmp for the tests. Its path is short
// because podman requires that, and has no symbolic link so that it can be found in /proc/mounts.
func makeTemporaryDirectory() (string, error) {
	dir, err := os.MkdirTemp("", "interop")
	if err != nil {
		return "", err
	}
	// Some tests run programs as other users.
	if err := os.Chmod(dir, os.ModeSticky|0o777); err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(dir)
}

// reapChildren waits for every child, including adopted orphans, and reports how the child with the
// given process id has ended. It returns when no child is left.
func reapChildren(pid int, ended chan<- syscall.WaitStatus) {
	for {
		var status syscall.WaitStatus
		child, err := syscall.Wait4(-1, &status, 0, nil)
		if err == syscall.ECHILD {
			return
		}
		if child == pid {
			ended <- status
		}
	}
}

// cleanUp kills all descendants of this process, and removes dir with the mounts in it.
func cleanUp(dir string) error {
	// The children of a killed child become our own children, so each attempt ends one generation.
	err := Retry(time.Minute, func() error {
		left := children()
		for _, pid := range left {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		// A process that writes to a frozen file system cannot die, and the file system would keep
		// its loop device even after it has been unmounted.
		for _, m := range mountsIn(dir) {
			thaw(m)
		}
		return Unless(len(left) == 0, "the processes %v have survived SIGKILL", left)
	})
	if err != nil {
		return err
	}
	for _, m := range slices.Backward(mountsIn(dir)) {
		if err := syscall.Unmount(m.point, syscall.MNT_DETACH); err != nil {
			return fmt.Errorf("unmounting %s: %w", m.point, err)
		}
	}
	return os.RemoveAll(dir)
}

// children returns the process ids of this process's children.
func children() (pids []int) {
	ourChild := fmt.Sprintf("\nPPid:\t%d\n", os.Getpid())
	files, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, file := range files {
		status, _ := os.ReadFile(file) // the process may have ended since
		pid, err := strconv.Atoi(filepath.Base(filepath.Dir(file)))
		if err == nil && strings.Contains(string(status), ourChild) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// mount is a line of /proc/mounts.
type mount struct{ device, point string }

// mountsIn returns the mounts below dir, the oldest first.
func mountsIn(dir string) (found []mount) {
	table, _ := os.ReadFile("/proc/mounts")
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		m := mount{device: fields[0], point: strings.ReplaceAll(fields[1], `\040`, " ")}
		if strings.HasPrefix(m.point, dir+"/") {
			found = append(found, m)
		}
	}
	return found
}

// thaw undoes fsfreeze for a file system on a loop device. It has no effect on any other mount.
func thaw(m mount) {
	const ioctlThaw = 0xc0045878 // FITHAW in linux/fs.h
	if !strings.HasPrefix(m.device, "/dev/loop") {
		return
	}
	if root, err := os.Open(m.point); err == nil {
		_ = unix.IoctlSetInt(int(root.Fd()), ioctlThaw, 0) // fails unless it is frozen
		root.Close()
	}
}
