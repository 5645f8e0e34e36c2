//go:build integration

package interop

import (
	"crypto/rand"
	"encoding/hex"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// ClientMax bounds one client process with all its scenarios.
const ClientMax = 200 * time.Second

// Client describes how to start a client program.
type Client struct {
	Name    string
	Command func(dir string, arguments ...string) (program string, line []string)
}

// JavaClient returns the program in java/, for the given version of the client. The options are
// passed to the JVM.
func JavaClient(version, classPath string, options ...string) Client {
	name := "java-" + version
	if slices.Contains(options, "-Drocketmq.serialize.type=ROCKETMQ") {
		name += " binary"
	}
	return Client{name, func(dir string, arguments ...string) (string, []string) {
		line := append(ShortLivedJVM("512m"), "-Duser.home="+dir, "-Dfile.encoding=UTF-8")
		line = append(append(line, options...), "-cp", classPath, "peregrine.interop.Main")
		return "java", append(line, arguments...)
	}}
}

// GoClient returns a client that runs the given binary.
func GoClient(binary string) Client {
	return Client{"go", func(_ string, arguments ...string) (string, []string) { return binary, arguments }}
}

// ClientProcess is a running client and its transcript.
type ClientProcess struct {
	*Transcript
	T       *testing.T
	Name    string
	Dir     string
	Process *Process
}

// Start runs the client against broker. The process is killed when the test ends.
func (c Client) Start(t *testing.T, broker Broker, run string, arguments ...string) *ClientProcess {
	t.Helper()
	dir := t.TempDir()
	r := &ClientProcess{Transcript: NewTranscript(), T: t, Name: c.Name, Dir: dir}
	r.reset = func(request Event) {
		found, err := resetOffsets(broker.Addr(), request)
		if err != nil {
			t.Error(err)
		}
		r.Add(found...)
	}
	program, line := c.Command(dir, append([]string{"namesrv=" + broker.NameServer(), "broker=" + broker.Addr(), "run=" + run},
		arguments...)...)
	var err error
	r.Process, err = StartProcess(c.Name, filepath.Join(dir, "client.log"), Command(dir, program, line...), r.AddLine)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.Process.Stop(syscall.SIGKILL, KillGrace) })
	return r
}

// Finish waits for the process to exit.
func (r *ClientProcess) Finish() {
	r.T.Helper()
	if err := r.Process.Wait(ClientMax); err != nil {
		r.T.Errorf("%s: %v", r.Name, err)
	}
}

// AwaitReady waits until the scenario pauses for the harness.
func (r *ClientProcess) AwaitReady(scenario string) {
	r.T.Helper()
	select {
	case <-r.Ready():
	case <-r.Process.Exited():
		r.T.Fatalf("%s exited before it was ready: %q", r.Name, CheckCompleted(r.Of(scenario)))
	case <-time.After(ClientMax):
		r.T.Fatalf("timed out waiting for %s to become ready", r.Name)
	}
}

// LogOnFailure prints the client's logs if the test has failed.
func (r *ClientProcess) LogOnFailure() {
	if !r.T.Failed() {
		return
	}
	r.T.Logf("%s:\n%s", r.Name, LogTail(r.Process.LogFile))

	// The Java client 5.x writes to the second file if rocketmq-tools is on its class path.
	for _, name := range []string{"rocketmq_client.log", "tools_default.log"} {
		if file := filepath.Join(r.Dir, "logs", "rocketmqlogs", name); FileExists(file) {
			r.T.Logf("%s\n--- the last errors in %s\n%s", LogTail(file), name, lastErrors(file))
		}
	}
}

// lastErrors returns the last errors in a log of the Java client, each with the line that names its
// exception. The client logs so much that an early error is not in the tail of the file.
func lastErrors(file string) string {
	const errorsMax = 10
	text, err := os.ReadFile(file)
	if err != nil {
		return err.Error()
	}
	found := regexp.MustCompile(`(?m)^\S+ \S+ ERROR .*(\n\D.*)?`).FindAllString(string(text), -1)
	return strings.Join(found[max(0, len(found)-errorsMax):], "\n")
}

// NewRun returns a unique suffix for topics and groups, so that runs can share a broker.
func NewRun() string {
	var b [4]byte
	rand.Read(b[:])
	return hex.EncodeToString(b[:])
}

// JVMStart lets one JVM start at a time. Its clients load their classes within a timeout of 3 s.
var JVMStart sync.Mutex
