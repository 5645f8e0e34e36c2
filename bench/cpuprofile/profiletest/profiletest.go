// Package profiletest makes CPU profiles for tests.
package profiletest

import (
	"strings"

	"github.com/google/pprof/profile"
)

// Of returns a profile with the given time for each stack, in units of unitNs. A stack lists its
// functions from the innermost, and joins inlined ones with +.
func Of(stacks map[string]int64, unitNs int64) *profile.Profile {
	p := &profile.Profile{SampleType: []*profile.ValueType{{Type: "samples", Unit: "count"}, {Type: "cpu", Unit: "nanoseconds"}}}
	for stack, ns := range stacks {
		sample := &profile.Sample{Value: []int64{1, ns * unitNs}}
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

// Example has system calls with different callers, an inlined function and a hostile name.
var Example = map[string]int64{
	"syscall.Syscall golang.org/x/sys/unix.Write example.com/gnet/v2.run":     5000,
	"syscall.Syscall peregrine/flush.sync":                                    2000,
	"peregrine/wire.get[a/b.T]+peregrine/wire.Decode example.com/gnet/v2.run": 2999,
	"runtime.\x1b<i>rare": 1,
}
