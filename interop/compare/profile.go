package main

import (
	"context"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
)

// stages are the columns of the profile summary and their root functions. They do not overlap.
var stages = []struct {
	name  string
	roots []string
}{
	{"event loop", []string{"netpoll.(*Poller).Polling"}},
	{"queues", []string{"dispatch.(*reader).run", "dispatch.(*shard).run", "dispatch.(*Checkpointer).run"}},
	{"index", []string{"dispatch.(*Indexer).run"}},
	{"page preparation", []string{"commitlog.(*prefaulter).run", "commitlog.(*prewriter).run"}},
	{"syncs", []string{"flush.(*Committer).run"}},
	{"scheduler", []string{"runtime.mcall"}},
}

// systemCalls are the functions that kernel time is attributed to, in any stage.
var systemCalls = []string{"syscall/linux.Syscall6", "runtime.futex", "runtime.usleep"}

// profileRows reruns the rows with profiling, saves the profiles under dir and returns a Markdown
// table of CPU time by stage.
func profileRows(ctx context.Context, o options, rows []budgetRow, servers map[string]server, dir string) (string, error) {
	if len(rows) == 0 {
		return "", nil
	}
	t := table.NewWriter()
	header := table.Row{"row"}
	for _, s := range stages {
		header = append(header, s.name)
	}
	t.AppendHeader(append(header, "system calls (all stages)"))
	for _, r := range rows {
		s := servers[r.subject()]
		load := r.loadOn(s, "Profiled", o.duration)
		load.ProfileHTTP, load.ProfileDir = s.http, filepath.Join(dir, strings.NewReplacer(",", "", " ", "-", "/", "-").Replace(r.name))
		if _, err := o.load(ctx, load, io.Discard); err != nil {
			return "", fmt.Errorf("profile of %s: %w", r.name, err)
		}
		top, err := exec.CommandContext(ctx, "go", "tool", "pprof", "-top", "-nodefraction=0", filepath.Join(load.ProfileDir,
			"cpu.pprof")).CombinedOutput()
		if err != nil {
			return "", fmt.Errorf("profile of %s: %w: %s", r.name, err, top)
		}
		line := table.Row{r.name}
		for _, s := range stages {
			line = append(line, shareOf(string(top), s.roots))
		}
		t.AppendRow(append(line, shareOf(string(top), systemCalls)))
	}
	return "\nBroker CPU time in the rows that missed a target:\n\n" + t.RenderMarkdown() + "\n", nil
}

// shareOf sums the cumulative shares of functions in the output of pprof -top: flat, flat%, sum%,
// cum, cum%, name.
func shareOf(top string, functions []string) string {
	sum := 0.0
	for line := range strings.Lines(top) {
		var other, name string
		var share float64
		if _, err := fmt.Sscanf(line, "%s %s %s %s %f%% %s", &other, &other, &other, &other, &share, &name); err != nil {
			continue // the heading
		}
		for _, f := range functions {
			if strings.HasSuffix(name, f) {
				sum += share
			}
		}
	}
	return fmt.Sprintf("%.0f %%", sum)
}
