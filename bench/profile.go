package bench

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
	"github.com/jedib0t/go-pretty/v6/table"
)

const (
	topCosts      = 10
	flameShareMin = 0.001 // a narrower frame would get less than a pixel
)

// Profile summarizes the CPU profile of a broker.
type Profile struct {
	Sampled time.Duration `json:"sampledNs"` // the CPU time of all samples
	Top     []Cost        `json:"top"`       // largest first

	flame *flameNode
}

// Cost is the CPU time in one function, without that of the functions that it calls.
type Cost struct {
	Function string `json:"function"`
	// Caller is set for a function of Go's own libraries, and is the nearest one outside them.
	// Without it, all system calls would be one cost.
	Caller string  `json:"caller,omitempty"`
	Share  float64 `json:"share"` // of Profile.Sampled, 0 to 1
}

// flameNode is a frame of a flame graph.
type flameNode struct {
	Name     string       `json:"name"`
	Ns       float64      `json:"ns"` // includes the children
	Std      bool         `json:"std,omitempty"`
	Children []*flameNode `json:"children,omitempty"` // widest first; set by prune

	byName map[string]*flameNode
}

// stackFrame is a function in a stack.
type stackFrame struct {
	name string // without the directories of its package
	std  bool   // part of Go's own libraries
}

// readProfile summarizes a gzipped CPU profile in pprof's format.
func readProfile(gzipped io.Reader) (*Profile, error) {
	// profile.Parse would decompress without a limit.
	unzipped, err := gzip.NewReader(gzipped)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(unzipped, cpuProfileBytesMax+1))
	if err != nil {
		return nil, err
	}
	if len(data) > cpuProfileBytesMax {
		return nil, fmt.Errorf("the CPU profile has more than %d bytes", cpuProfileBytesMax)
	}
	return summarizeProfile(data)
}

func summarizeProfile(data []byte) (*Profile, error) {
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
		frames[f] = stackFrameOf(f.Name)
	}

	root := &flameNode{Name: "all"}
	costs := map[Cost]float64{}
	framesLeft := profileFramesMax
	for _, sample := range p.Sample {
		stack := stackOf(sample, frames)
		framesLeft -= len(stack)
		if framesLeft < 0 {
			return nil, fmt.Errorf("the stacks of the CPU profile have more than %d frames", profileFramesMax)
		}
		if ns := float64(sample.Value[column]); ns > 0 {
			root.add(stack, ns)
			costs[costOf(stack)] += ns
		}
	}
	if root.Ns == 0 {
		return nil, errors.New("the CPU profile has no samples; raise --rate or --duration")
	}
	root.prune(flameShareMin * root.Ns)
	return &Profile{Sampled: time.Duration(root.Ns), Top: largestCosts(costs, root.Ns), flame: root}, nil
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

func (n *flameNode) add(stack []stackFrame, ns float64) {
	n.Ns += ns
	for _, f := range slices.Backward(stack) {
		if n.byName == nil {
			n.byName = map[string]*flameNode{}
		}
		if n.byName[f.name] == nil {
			n.byName[f.name] = &flameNode{Name: f.name, Std: f.std}
		}
		n = n.byName[f.name]
		n.Ns += ns
	}
}

// prune lists as Children the frames with at least leastNs, and drops the others.
func (n *flameNode) prune(leastNs float64) {
	n.Children = slices.SortedFunc(maps.Values(n.byName), func(a, b *flameNode) int {
		return cmp.Or(cmp.Compare(b.Ns, a.Ns), cmp.Compare(a.Name, b.Name))
	})
	n.Children = slices.DeleteFunc(n.Children, func(child *flameNode) bool { return child.Ns < leastNs })
	n.byName = nil
	for _, child := range n.Children {
		child.prune(leastNs)
	}
}

// costMin is ten samples of Go's profiler. Which functions get fewer is mostly chance.
const costMin = 100 * time.Millisecond

// costTable applies the profile's shares to the measured CPU time, since the profile may cover only
// a part of the run.
func (rep *Report) costTable() table.Writer {
	t := newTable("top costs in "+short(int64(rep.Profile.Sampled))+" of broker CPU", "called from", "share", "per message")
	for _, c := range rep.Profile.Top {
		if time.Duration(c.Share*float64(rep.Profile.Sampled)).Round(time.Millisecond) < costMin {
			t.AppendRow(table.Row{"(others have too few samples; raise --rate or --duration)", "", "", ""})
			break
		}
		each := shortCPU(c.Share * rep.cpuPerMessage())
		t.AppendRow(table.Row{c.Function, c.Caller, fmt.Sprintf("%.1f %%", 100*c.Share), each})
	}
	rightAlign(t, 3, 4)
	return t
}
