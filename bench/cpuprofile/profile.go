// Package cpuprofile summarizes a broker's CPU profile: by stage, by function, and as a flame
// graph. It reads only the stacks, so the broker has no counters for it and pays nothing between
// profiles.
package cpuprofile

import (
	"cmp"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/google/pprof/profile"
)

const (
	topCosts      = 10
	flameShareMin = 0.001 // a narrower frame would get less than a pixel
)

// Limits of a profile.
const (
	bytesMax         = 8 << 20 // after decompression
	framesMax        = 1 << 20 // in all stacks
	stackDepthMax    = 256     // outer frames beyond it are dropped
	functionBytesMax = 512     // longer names are cut
)

// Profile summarizes the CPU profile of a broker.
type Profile struct {
	Sampled time.Duration `json:"sampledNs"` // the CPU time of all samples
	// Used is the CPU time that the kernel has counted meanwhile, or 0. The caller of Read sets it.
	Used   time.Duration `json:"usedNs,omitempty"`
	Stages []StageCost   `json:"stages"` // largest first
	Top    []Cost        `json:"top"`    // largest first
	Flame  *Frame        `json:"-"`
}

// Cost is the CPU time in one function, without that of the functions that it calls.
type Cost struct {
	Function string `json:"function"`
	// Caller is set for a function of Go's own libraries, and is the nearest one outside them.
	// Without it, all system calls would be one cost.
	Caller string  `json:"caller,omitempty"`
	Share  float64 `json:"share"` // of Profile.Sampled, 0 to 1
}

// Frame is a frame of a flame graph.
type Frame struct {
	Name     string   `json:"name"`
	Ns       float64  `json:"ns"` // includes the children
	Std      bool     `json:"std,omitempty"`
	Children []*Frame `json:"children,omitempty"` // widest first; set by prune

	byName map[string]*Frame
}

// stackFrame is a function in a stack.
type stackFrame struct {
	name  string // without the directories of its package
	std   bool   // part of Go's own libraries
	stage *Stage // nil if the function works for the stage of its caller
}

// Read summarizes a gzipped CPU profile in pprof's format.
func Read(gzipped io.Reader) (*Profile, error) {
	// profile.Parse would decompress without a limit.
	unzipped, err := gzip.NewReader(gzipped)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(unzipped, bytesMax+1))
	if err != nil {
		return nil, err
	}
	if len(data) > bytesMax {
		return nil, fmt.Errorf("the CPU profile has more than %d bytes", bytesMax)
	}
	return summarize(data)
}

func summarize(data []byte) (*Profile, error) {
	p, err := profile.ParseUncompressed(data)
	if err == nil {
		err = p.CheckValid()
	}
	if err != nil {
		return nil, err
	}
	column := slices.IndexFunc(p.SampleType, func(t *profile.ValueType) bool { return t.Type == "cpu" && t.Unit == "nanoseconds" })
	if column < 0 {
		return nil, errors.New("the broker's profile has no CPU times")
	}
	frames := map[*profile.Function]stackFrame{}
	for _, f := range p.Function {
		frame := stackFrameOf(f.Name)
		frame.stage = stageOfFunction(f.Name)
		frames[f] = frame
	}

	root := &Frame{Name: "all"}
	costs := map[Cost]float64{}
	byStage := map[*Stage]float64{}
	framesLeft := framesMax
	for _, sample := range p.Sample {
		stack := stackOf(sample, frames)
		framesLeft -= len(stack)
		if framesLeft < 0 {
			return nil, fmt.Errorf("the stacks of the CPU profile have more than %d frames", framesMax)
		}
		if ns := float64(sample.Value[column]); ns > 0 {
			root.add(stack, ns)
			costs[costOf(stack)] += ns
			byStage[stageOf(stack)] += ns
		}
	}
	if root.Ns == 0 {
		return nil, errors.New("the CPU profile has no samples, because the broker was idle; give it more load, or raise --duration")
	}
	root.prune(flameShareMin * root.Ns)
	return &Profile{Sampled: time.Duration(root.Ns), Stages: stageCosts(byStage, root.Ns), Top: largestCosts(costs, root.Ns),
		Flame: root}, nil
}

func stackFrameOf(name string) stackFrame {
	name = name[:min(len(name), functionBytesMax)]
	// Type arguments are long, and have package paths of their own.
	if from, to := strings.Index(name, "["), strings.LastIndex(name, "]"); to > from && from >= 0 {
		name = name[:from] + name[to+1:]
	}
	parts := strings.Split(name, "/")
	top := parts[0]
	isModule := top == "peregrine" || strings.Contains(top, ".")
	std := len(parts) == 1 || top == "golang.org" || !isModule
	name = parts[len(parts)-1]
	if rest, versioned := strings.CutPrefix(name, "v2."); versioned && len(parts) > 1 {
		name = parts[len(parts)-2] + "." + rest
	}
	// Replace control characters, because the name comes from the broker's profile and is printed
	// to a terminal.
	return stackFrame{name: strings.Join(strings.FieldsFunc(name, unicode.IsControl), " "), std: std}
}

// stackOf returns at least one frame, innermost first. Inlined functions have frames of their own.
func stackOf(sample *profile.Sample, frames map[*profile.Function]stackFrame) (stack []stackFrame) {
	for _, location := range sample.Location {
		for _, line := range location.Line {
			if len(stack) == stackDepthMax {
				return stack
			}
			stack = append(stack, frames[line.Function])
		}
	}
	if len(stack) == 0 {
		return []stackFrame{{name: "unknown"}}
	}
	return stack
}

func costOf(stack []stackFrame) Cost {
	c := Cost{Function: stack[0].name}
	if i := slices.IndexFunc(stack, func(f stackFrame) bool { return !f.std }); i > 0 {
		c.Caller = stack[i].name
	}
	return c
}

func largestCosts(costs map[Cost]float64, total float64) (all []Cost) {
	for c, ns := range costs {
		c.Share = ns / total
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b Cost) int {
		return cmp.Or(cmp.Compare(b.Share, a.Share), cmp.Compare(a.Function, b.Function), cmp.Compare(a.Caller, b.Caller))
	})
	return all[:min(len(all), topCosts)]
}

func (n *Frame) add(stack []stackFrame, ns float64) {
	n.Ns += ns
	for _, f := range slices.Backward(stack) {
		if n.byName == nil {
			n.byName = map[string]*Frame{}
		}
		if n.byName[f.name] == nil {
			n.byName[f.name] = &Frame{Name: f.name, Std: f.std}
		}
		n = n.byName[f.name]
		n.Ns += ns
	}
}

// prune lists as Children the frames with at least leastNs, and drops the others.
func (n *Frame) prune(leastNs float64) {
	n.Children = slices.SortedFunc(maps.Values(n.byName), func(a, b *Frame) int {
		return cmp.Or(cmp.Compare(b.Ns, a.Ns), cmp.Compare(a.Name, b.Name))
	})
	n.Children = slices.DeleteFunc(n.Children, func(child *Frame) bool { return child.Ns < leastNs })
	n.byName = nil
	for _, child := range n.Children {
		child.prune(leastNs)
	}
}
