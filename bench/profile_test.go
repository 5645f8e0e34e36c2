package bench

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/pprof/profile"
)

// cpuProfile returns a profile with the given nanoseconds for each stack. A stack lists its
// functions from the innermost, and joins inlined ones with +.
func cpuProfile(stacks map[string]int64) *profile.Profile {
	p := &profile.Profile{SampleType: []*profile.ValueType{{Type: "samples", Unit: "count"}, {Type: "cpu", Unit: "nanoseconds"}}}
	for stack, ns := range stacks {
		sample := &profile.Sample{Value: []int64{1, ns}}
		for names := range strings.FieldsSeq(stack) {
			location := &profile.Location{ID: uint64(len(p.Location) + 1)}
			for name := range strings.SplitSeq(names, "+") {
				f := &profile.Function{ID: uint64(len(p.Function) + 1), Name: name}
				p.Function = append(p.Function, f)
				location.Line = append(location.Line, profile.Line{Function: f})
			}
			p.Location = append(p.Location, location)
			sample.Location = append(sample.Location, location)
		}
		p.Sample = append(p.Sample, sample)
	}
	return p
}

func gzipped(p *profile.Profile) *bytes.Buffer {
	var b bytes.Buffer
	_ = p.Write(&b)
	return &b
}

var exampleStacks = map[string]int64{
	"syscall.Syscall golang.org/x/sys/unix.Write example.com/gnet/v2.run":     5000,
	"syscall.Syscall peregrine/flush.sync":                                    2000,
	"peregrine/wire.get[a/b.T]+peregrine/wire.Decode example.com/gnet/v2.run": 2999,
	"runtime.\x1b<i>rare": 1,
}

func TestProfileIsSummarized(t *testing.T) {
	p, err := readProfile(gzipped(cpuProfile(exampleStacks)))
	if err != nil {
		t.Fatal(err)
	}
	costs := []Cost{{"syscall.Syscall", "gnet.run", 0.5}, {"wire.get", "", 0.2999}, {"syscall.Syscall", "flush.sync", 0.2},
		{"runtime. <i>rare", "", 0.0001}}
	if p.Sampled != 10_000 || !slices.Equal(p.Top, costs) {
		t.Errorf("%+v", p)
	}
	const flame = `{"name":"all","ns":10000,"children":[{"name":"gnet.run","ns":7999,"children":[` +
		`{"name":"unix.Write","ns":5000,"std":true,"children":[{"name":"syscall.Syscall","ns":5000,"std":true}]},` +
		`{"name":"wire.Decode","ns":2999,"children":[{"name":"wire.get","ns":2999}]}]},` +
		`{"name":"flush.sync","ns":2000,"children":[{"name":"syscall.Syscall","ns":2000,"std":true}]}]}`
	if got, _ := json.Marshal(p.flame); string(got) != flame {
		t.Errorf("%s", got)
	}
}

func TestUselessProfilesAreRejected(t *testing.T) {
	var large bytes.Buffer
	w, _ := gzip.NewWriterLevel(&large, gzip.BestSpeed)
	_, _ = w.Write(make([]byte, cpuProfileBytesMax+1))
	_ = w.Close()
	heap := cpuProfile(exampleStacks)
	heap.SampleType[1].Type = "inuse_space"
	deep := cpuProfile(map[string]int64{strings.Repeat("f+", stackDepthMax) + "f": 1})
	deep.Sample = slices.Repeat(deep.Sample, profileFramesMax/stackDepthMax+1)
	for want, data := range map[string]*bytes.Buffer{"bytes": &large, "no CPU times": gzipped(heap), "frames": gzipped(deep),
		"no samples": gzipped(cpuProfile(nil)), "gzip": bytes.NewBufferString("<html>a login page</html>")} {
		if _, err := readProfile(data); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

func FuzzProfile(f *testing.F) {
	var seed bytes.Buffer
	_ = cpuProfile(exampleStacks).WriteUncompressed(&seed)
	f.Add(seed.Bytes())
	f.Fuzz(func(t *testing.T, data []byte) {
		p, err := summarizeProfile(data)
		if err != nil {
			return
		}
		if _, err := json.Marshal([]any{p, p.flame}); err != nil || len(p.Top) == 0 {
			t.Errorf("%+v, %v", p, err)
		}
	})
}

func TestCostsWithFewSamplesAreNotPrinted(t *testing.T) {
	rep := &Report{Profile: &Profile{Sampled: 340 * time.Millisecond, Top: []Cost{{"often", "", 10.0 / 34}, {"once", "", 1.0 / 34}}}}
	text := rep.costTable().Render()
	if !strings.Contains(text, "often") || strings.Contains(text, "once") || !strings.Contains(text, "too few samples") {
		t.Errorf("the table is:\n%s", text)
	}
}
