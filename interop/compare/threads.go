package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// threads returns the directories in /proc of the side's threads.
func (s *side) threads() (dirs []string) {
	for _, pid := range s.pids() {
		more, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
		dirs = append(dirs, more...)
	}
	return dirs
}

// schedulerStats returns a thread's CPU time and how often it got a CPU, or zeros if it has exited.
func schedulerStats(dir string) (used time.Duration, runs int64) {
	var waited time.Duration
	text, _ := os.ReadFile(dir + "/schedstat")
	_, _ = fmt.Sscan(string(text), &used, &waited, &runs)
	return used, runs
}

// jitCPU returns the CPU time of a JVM's compiler threads, and 0 for any other process.
func (s *side) jitCPU() (sum time.Duration) {
	for _, dir := range s.threads() {
		if name, _ := os.ReadFile(dir + "/comm"); strings.Contains(string(name), " CompilerThre") {
			used, _ := schedulerStats(dir)
			sum += used
		}
	}
	return sum
}

// jitShare returns the part of total that the compiler threads have used since jitCPU was before.
func (s *side) jitShare(before, total time.Duration) float64 {
	return min(float64(max(s.jitCPU()-before, 0))/float64(max(total, 1)), 1)
}

// threadCounts holds a counter of each thread, so that a thread that exits subtracts nothing.
type threadCounts map[string]int64

func (s *side) threadSwitches() threadCounts {
	counts := threadCounts{}
	for _, dir := range s.threads() {
		_, counts[dir] = schedulerStats(dir)
	}
	return counts
}

// kernelThreadTimes returns the CPU time of each kernel thread in nanoseconds. These threads are
// the children of process 2. A container does not see them, and gets no counts.
func kernelThreadTimes() threadCounts {
	counts := threadCounts{}
	if name, _ := os.ReadFile("/proc/2/comm"); string(name) != "kthreadd\n" {
		return counts
	}
	children, _ := os.ReadFile("/proc/2/task/2/children")
	for pid := range strings.FieldsSeq(string(children)) {
		used, _ := schedulerStats("/proc/" + pid)
		counts[pid] = int64(used)
	}
	return counts
}

func (counts threadCounts) since(before threadCounts) (sum int64) {
	for dir, n := range counts {
		sum += max(n-before[dir], 0)
	}
	return sum
}
