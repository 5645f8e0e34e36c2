package budget

import (
	"cmp"
	"reflect"
	"runtime/debug"
	"testing"
)

func TestSharesFitTheHeap(t *testing.T) {
	uses := map[string]float64{"Go": -1, "Pops": 3.25, "Metadata": 5, "Tier": 3}
	for total := int64(32 << 20); total <= 1<<40; total *= 2 {
		m, excess := reflect.ValueOf(Divide(total)), 0.0
		for i := range m.NumField() {
			excess += cmp.Or(uses[m.Type().Field(i).Name], 1) * float64(m.Field(i).Int())
		}
		if excess >= 0 {
			t.Errorf("%d MiB: the shares exceed the Go limit by %.0f bytes", total>>20, excess)
		}
	}
}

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
