package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

const cgroupRoot = "/sys/fs/cgroup"

// cgroup is the memory cgroup in which this process was started. The brokers get children of it,
// so its own limits still apply to them.
type cgroup struct {
	dir  string
	isV2 bool
}

// parseCgroup reads the text of /proc/self/cgroup. On a machine with both versions, the memory
// controller belongs to version 1 if a line names it.
func parseCgroup(text string) (g cgroup) {
	for line := range strings.Lines(text) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		if slices.Contains(strings.Split(controllers, ","), "memory") {
			return cgroup{dir: filepath.Join(cgroupRoot, "memory", path)}
		}
		if controllers == "" {
			g = cgroup{dir: filepath.Join(cgroupRoot, path), isV2: true}
		}
	}
	return g
}

// openCgroup finds the cgroup of this process, and allows its children to have memory limits.
func openCgroup(c *cleanup) (cgroup, error) {
	text, err := os.ReadFile("/proc/self/cgroup")
	g := parseCgroup(string(text))
	if err != nil || !g.isV2 {
		return g, err
	}
	control := filepath.Join(g.dir, "cgroup.subtree_control")
	enabled, err := os.ReadFile(control)
	if err != nil || strings.Contains(string(enabled), "memory") {
		return g, err
	}
	// Version 2 passes a controller to the children only of a cgroup that has no processes itself.
	// So its processes, such as make and the shell, spend the run in a child without limits.
	child, err := g.createChild(c, "clients")
	if err != nil {
		return g, err
	}
	c.later(func() error { return moveProcesses(child, g.dir) })
	if err := errors.Join(moveProcesses(g.dir, child), os.WriteFile(control, []byte("+memory"), 0)); err != nil {
		return g, fmt.Errorf("enabling the memory controller: %w; put `systemd-run --scope -p Delegate=yes` before the command", err)
	}
	c.later(func() error { return os.WriteFile(control, []byte("-memory"), 0) })
	return g, nil
}

func moveProcesses(from, to string) error {
	pids, err := os.ReadFile(filepath.Join(from, "cgroup.procs"))
	for pid := range strings.FieldsSeq(string(pids)) {
		if failed := os.WriteFile(filepath.Join(to, "cgroup.procs"), []byte(pid), 0); !errors.Is(failed, syscall.ESRCH) {
			err = errors.Join(err, failed)
		}
	}
	return err
}

func (g cgroup) createChild(c *cleanup, name string) (dir string, err error) {
	dir = filepath.Join(g.dir, fmt.Sprintf("compare-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return "", err
	}
	c.later(func() error { return os.Remove(dir) })
	return dir, nil
}

// limitMemory makes the side's broker start in a new cgroup. Moving the broker there later would
// not do, because both brokers read the size of their memory when they start.
func (s *side) limitMemory(parent cgroup, bytes uint64) error {
	dir, err := parent.createChild(&s.cleanup, s.name)
	if err != nil {
		return err
	}
	s.launcher = []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(dir, "cgroup.procs")}
	file := "memory.limit_in_bytes"
	if parent.isV2 {
		file = "memory.max"
	}
	return os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, bytes), 0)
}
