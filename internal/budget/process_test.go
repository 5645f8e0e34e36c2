package budget

import (
	"runtime/debug"
	"testing"
)

func TestDescriptorsFitTheLimit(t *testing.T) {
	for _, total := range []int{128, 256, 1024, 4096, 65536, 1 << 20} {
		d := DivideDescriptors(uint64(total))
		if d.Network+d.HTTP+d.FileCache+d.MappedLog+d.Other > total || d.Network < total*2/5 ||
			min(d.HTTP, d.FileCache, d.MappedLog) < 4 {
			t.Errorf("%d descriptors: %+v", total, d)
		}
	}
}

func TestLimitHeapYieldsToTheEnvironment(t *testing.T) {
	const chosen = 1 << 50
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	for env, want := range map[string]int64{"1024TiB": chosen, "": Process().Go} {
		t.Setenv("GOMEMLIMIT", env)
		debug.SetMemoryLimit(chosen)
		LimitHeap()
		if got := debug.SetMemoryLimit(-1); got != want {
			t.Errorf("GOMEMLIMIT=%s: limit %d, want %d", env, got, want)
		}
	}
}
