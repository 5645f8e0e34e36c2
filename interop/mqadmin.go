package interop

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// toolsLogging disables logging. mqadmin 4.9.4 does not start without a logback configuration.
const toolsLogging = `<?xml version="1.0" encoding="UTF-8"?>
<configuration><root level="OFF"/></configuration>
`

// commandMax bounds one mqadmin command; most take a second.
const commandMax = 60 * time.Second

// writeToolsLogging prepares dir as a home directory for mqadmin.
func writeToolsLogging(dir string) error {
	conf := filepath.Join(dir, "conf")
	if err := os.MkdirAll(conf, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(conf, "logback_tools.xml"), []byte(toolsLogging), 0o644)
}

// ShortLivedJVM returns options for a JVM that runs for seconds on a shared machine, where the
// optimizing compiler and parallel GC cost more than they save.
func ShortLivedJVM(heap string) []string {
	return []string{"-Xmx" + heap, "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"}
}

// ToolsArgs returns the java arguments that run a class of rocketmq-tools.
func ToolsArgs(home, classPath, class string) []string {
	return append(ShortLivedJVM("128m"), "-Duser.home="+home, "-Drocketmq.home.dir="+home, "-Djava.io.tmpdir="+home,
		"-cp", classPath, class)
}

// Mqadmin runs successive mqadmin commands in one JVM. It is not safe for concurrent use.
type Mqadmin struct {
	process *Process
	events  chan Event
}

// StartMqadmin starts the JVM with home as its private directory and any further options. The
// caller must call Close.
func StartMqadmin(classPath, home string, options ...string) (*Mqadmin, error) {
	if err := writeToolsLogging(home); err != nil {
		return nil, err
	}
	// A message id contains the first address of the host (UtilAll.getIP). Other tests add and
	// remove interfaces, so two JVMs could otherwise make ids of different lengths.
	options = append([]string{"-Djava.net.preferIPv4Stack=true"}, options...)
	m := &Mqadmin{events: make(chan Event, 1)}
	var err error
	m.process, err = StartProcess("mqadmin", filepath.Join(home, "mqadmin.log"),
		Command(home, "java", slices.Concat(options, ToolsArgs(home, classPath, "peregrine.interop.Tools"))...), func(line []byte) {
			var event Event
			if err := json.Unmarshal(line, &event); err == nil && event.E == "ran" {
				m.events <- event
			}
		})
	return m, err
}

// Run runs one command and returns its output. There is no exit code, because mqadmin exits with 0
// after most failures.
func (m *Mqadmin) Run(arguments ...string) (out, stderr string, err error) {
	if strings.ContainsAny(strings.Join(arguments, ""), "\t\n") {
		return "", "", errors.New("mqadmin arguments must not contain tabs or newlines")
	}
	if err := m.process.WriteLine(strings.Join(arguments, "\t")); err != nil {
		return "", "", err
	}
	select {
	case event := <-m.events:
		return event.Out, event.Error, nil
	case <-m.process.Exited():
		return "", "", fmt.Errorf("mqadmin %v: JVM exited with code %d\n%s", arguments, m.process.ExitCode(), LogTail(m.process.LogFile))
	case <-time.After(commandMax):
		return "", "", fmt.Errorf("mqadmin %v timed out after %v\n%s", arguments, commandMax, LogTail(m.process.LogFile))
	}
}

// Close kills the JVM.
func (m *Mqadmin) Close() { _ = m.process.Stop(syscall.SIGKILL, KillGrace) }
