//go:build !portable

package sysio

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestLowestCgroupLimitCounts(t *testing.T) {
	for name, c := range map[string]struct {
		self        string
		files       map[string]string
		limit, used int64
	}{
		"none": {"0::/a", map[string]string{"a/memory.max": "max"}, 0, 0},
		"own": {"0::/a/b", map[string]string{"a/memory.max": "900", "a/b/memory.max": "500", "a/b/memory.current": "70",
			"a/b/memory.stat": "anon 1\ninactive_file 30"}, 500, 40},
		"ancestor":       {"0::/a/b", map[string]string{"a/memory.max": "300", "a/memory.current": "9", "a/b/memory.max": "max"}, 300, 9},
		"lower ancestor": {"0::/a/b", map[string]string{"a/memory.max": "300", "a/b/memory.max": "500"}, 300, 0},
		"host's path":    {"0::/../../x", map[string]string{"memory.max": "200"}, 200, 0},
		"version 1": {"4:memory:/a/b\n0::/", map[string]string{"memory/a/memory.limit_in_bytes": "100",
			"memory/a/b/memory.limit_in_bytes": "9223372036854771712"}, 100, 0},
	} {
		root := t.TempDir()
		write := func(name, text string) {
			file := filepath.Join(root, name)
			if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text+"\n"), 0o644)); err != nil {
				t.Fatal(err)
			}
		}
		write("proc/self/cgroup", c.self)
		for name, text := range c.files {
			write("sys/fs/cgroup/"+name, text)
		}
		if limit, used, ok := cgroupMemory(root); limit != c.limit || used != c.used || ok != (c.limit > 0) {
			t.Errorf("%s: limit %d, used %d, ok %v", name, limit, used, ok)
		}
		_, throttle, err := dirtyLimitsIn(root)
		if isWithinLimit := throttle <= c.limit; err != nil || isWithinLimit != (c.limit > 0) {
			t.Errorf("%s: writers are throttled at %d dirty bytes; %v", name, throttle, err)
		}
	}
}
