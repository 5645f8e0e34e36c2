package interop

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	logTailBytes = 6 << 10 // per log in a failure message
	// KillGrace is how long a process may take to exit after SIGKILL.
	KillGrace = 5 * time.Second
)

// Process is a child in its own process group, so that killing it also kills its descendants. Its
// stderr goes to LogFile, as does its stdout unless it has a sink.
type Process struct {
	Name    string
	LogFile string
	Cmd     *exec.Cmd
	Stdin   io.WriteCloser
	exited  chan struct{}
	err     error // valid once exited is closed
}

// StartProcess starts cmd. If sink is not nil, it is called on another goroutine with each line of
// stdout, without the newline, and must not retain the slice. All lines are delivered before Wait
// returns.
func StartProcess(name, logFile string, cmd *exec.Cmd, sink func(line []byte)) (*Process, error) {
	log, err := os.OpenFile(logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	p := &Process{Name: name, LogFile: logFile, Cmd: cmd, exited: make(chan struct{})}
	cmd.Stderr = log
	cmd.Stdout = log
	var lines *lineSplitter
	if sink != nil {
		lines = &lineSplitter{sink: sink}
		cmd.Stdout = lines
	}
	// Do not wait forever for a grandchild that holds the pipe open.
	cmd.WaitDelay = KillGrace
	cmd.SysProcAttr = ownGroup()
	if p.Stdin, err = cmd.StdinPipe(); err != nil {
		log.Close()
		return nil, err
	}
	if err := startCommand(cmd); err != nil {
		log.Close()
		return nil, fmt.Errorf("starting %s: %w", name, err)
	}
	go func() {
		p.err = cmd.Wait()
		if lines != nil {
			lines.flush()
		}
		log.Close()
		close(p.exited)
	}()
	return p, nil
}

// WriteLine writes one line to the child's standard input.
func (p *Process) WriteLine(line string) error {
	_, err := io.WriteString(p.Stdin, line+"\n")
	return err
}

// Pid is the child's process id.
func (p *Process) Pid() int { return p.Cmd.Process.Pid }

// Exited is closed once the child has exited and its output has been consumed.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Wait waits for the child to exit. On timeout it kills the process group and returns an error.
func (p *Process) Wait(within time.Duration) error {
	select {
	case <-p.exited:
		return p.err
	case <-time.After(within):
		p.Kill()
		return fmt.Errorf("%s did not exit within %v", p.Name, within)
	}
}

// Stop signals the child and waits for it to exit. After grace it kills the process group and
// returns an error.
func (p *Process) Stop(signal syscall.Signal, grace time.Duration) error {
	_ = p.Cmd.Process.Signal(signal)
	select {
	case <-p.exited:
		return nil
	case <-time.After(grace):
		p.Kill()
		return fmt.Errorf("%s did not exit within %v after %v", p.Name, grace, signal)
	}
}

// ExitCode waits for the child and returns its exit code, or -1 if a signal terminated it.
func (p *Process) ExitCode() int {
	<-p.exited
	return p.Cmd.ProcessState.ExitCode()
}

// Kill sends SIGKILL to the child's process group, and waits until the child has exited.
func (p *Process) Kill() {
	_ = killGroup(p.Cmd.Process.Pid)
	<-p.exited
}

// lineSplitter is an io.Writer that passes complete lines to sink.
type lineSplitter struct {
	mu   sync.Mutex
	part []byte
	sink func(line []byte)
}

func (s *lineSplitter) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.part = append(s.part, b...)
	for {
		end := bytes.IndexByte(s.part, '\n')
		if end < 0 {
			return len(b), nil
		}
		s.sink(s.part[:end])
		s.part = s.part[end+1:]
	}
}

func (s *lineSplitter) flush() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.part) > 0 {
		s.sink(s.part)
		s.part = nil
	}
}

// LogTail returns the end of a log file, or the text of the read error.
func LogTail(file string) string {
	f, err := os.Open(file)
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return err.Error()
	}
	from := max(0, size-logTailBytes)
	tail := make([]byte, size-from)
	if _, err := f.ReadAt(tail, from); err != nil && !errors.Is(err, io.EOF) {
		return err.Error()
	}
	return fmt.Sprintf("--- %s (last %d of %d bytes)\n%s", filepath.Base(file), len(tail), size, tail)
}

// CleanEnvironment returns the environment without the variables that configure brokers and
// clients, followed by add.
func CleanEnvironment(add ...string) []string {
	var kept []string
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "ROCKETMQ_") || strings.HasPrefix(name, "PEREGRINE_") || name == "NAMESRV_ADDR" || name == "JAVA_OPT" {
			continue
		}
		if name == "XDG_CONFIG_HOME" { // it leads to the developer's current context
			continue
		}
		kept = append(kept, entry)
	}
	return append(kept, add...)
}
