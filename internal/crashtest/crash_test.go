package crashtest

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/internal/sysio/faultfs"
)

// phase is what the process is doing.
type phase int32

const (
	starting phase = iota
	working
	stopping
)

func (p phase) String() string { return [...]string{"start", "work", "stop"}[p] }

// traceLength is the number of operations before the crash that a failure prints.
const traceLength = 60

// changing are the operations that affect the disk image.
const changing = faultfs.OpWrite | faultfs.OpTruncate | faultfs.OpAllocate | faultfs.OpContentSync | faultfs.OpSyncDir |
	faultfs.OpRename | faultfs.OpRemove |
	faultfs.OpLink | faultfs.OpMkdir | faultfs.OpPunch | faultfs.OpOpen

// crasher takes the disk image for the next process at the point that the seed chose.
type crasher struct {
	disk  *faultfs.FS
	model *model
	p     *process
	phase atomic.Int32

	power bool // power cut instead of kill -9
	all   bool // the power cut loses all unsynced data
	seed  uint64
	ops   faultfs.Op
	only  phase // count only operations of this phase; -1 for all
	after int
	short string // crash in the middle of a write to these files

	mu     sync.Mutex // guards the fields below
	seen   int
	result *faultfs.FS
	trace  [traceLength]faultfs.Event // a ring
	events int
	at     crashPoint
}

// planCrash chooses the time and kind of the next crash.
func planCrash(r *rand.Rand, disk *faultfs.FS, m *model, p *process) *crasher {
	c := &crasher{disk: disk, model: m, p: p, power: r.IntN(5) < 3, all: r.IntN(8) == 0, seed: r.Uint64(), only: -1}
	switch r.IntN(7) {
	case 0:
		c.ops, c.after = ^faultfs.Op(0), r.IntN(1500)
	case 1:
		c.ops, c.after, c.only = changing, r.IntN(80), starting
	case 2:
		c.ops, c.after, c.only = changing, r.IntN(60), stopping
	case 3:
		c.ops, c.after, c.only = faultfs.OpContentSync|faultfs.OpSyncDir, r.IntN(100), working
	case 4:
		c.ops, c.after, c.only = changing, r.IntN(300), working
	case 5:
		c.ops, c.after, c.only = 1<<r.IntN(20), r.IntN(40), -1
	case 6: // in the middle of deletions
		c.ops, c.after, c.only = faultfs.OpRemove|faultfs.OpSyncDir|faultfs.OpTruncate|faultfs.OpRename, r.IntN(40), working
	}
	if r.IntN(8) == 0 {
		c.short = [...]string{"/data/*", "/data/commitlog/*", "/data/consumequeue/*/*/*"}[r.IntN(3)]
		c.disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: c.short, After: r.IntN(60), Times: 1, Err: errCrash, Short: r.IntN(3000)})
	}
	disk.Observe(c.observe)
	return c
}

// errCrash fails the write that the crash interrupts.
var errCrash = fmt.Errorf("crashed in the middle of a write")

func (c *crasher) observe(e faultfs.Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.result != nil {
		return
	}
	phase := phase(c.phase.Load())
	c.trace[c.events%traceLength] = e
	c.events++
	inside := errors.Is(e.Err, errCrash)
	if !inside {
		if e.Op&c.ops == 0 || c.only >= 0 && c.only != phase {
			return
		}
		if c.seen++; c.seen <= c.after {
			return
		}
	}
	c.at = crashPoint{phase: phase, op: e.Op, class: classOf(e.Path), moment: "before"}
	switch {
	case inside:
		c.at.moment = "inside"
	case e.Done:
		c.at.moment = "after"
	}
	c.crash(fmt.Sprintf("at %s, operation %d, %s", phase, c.seen, describe(e)))
}

func describe(e faultfs.Event) string {
	what := fmt.Sprintf("%s %s %d+%d", e.Op, e.Path, e.Off, e.N)
	if e.Done {
		what += " done"
	}
	if e.Err != nil {
		what += ": " + e.Err.Error()
	}
	return what
}

// operations formats the last operations before the crash.
func (c *crasher) operations() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var lines []string
	for i := max(0, c.events-traceLength); i < c.events; i++ {
		lines = append(lines, describe(c.trace[i%traceLength]))
	}
	return strings.Join(lines, "\n  ")
}

// crash freezes the model and then takes the image, so that no later acknowledgement counts. The
// caller holds mu.
func (c *crasher) crash(where string) {
	kind := "kill -9"
	if c.power {
		kind = "a power cut"
	}
	c.model.freeze(c.power, c.p.durable(), c.p.begin(), kind+" "+where)
	switch {
	case !c.power:
		c.result = c.disk.Kill()
	case c.all:
		c.result = c.disk.PowerCut(nil)
	default:
		c.result = c.disk.PowerCut(rand.New(rand.NewPCG(c.seed, 0)))
	}
}

// finish returns the image, crashing now if the chosen point was not reached.
func (c *crasher) finish() *faultfs.FS {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.result == nil {
		c.at = crashPoint{phase: phase(c.phase.Load()), class: "between operations"}
		c.crash("at the end")
	}
	return c.result
}

// crashPoint is a row of the coverage table.
type crashPoint struct {
	phase  phase
	op     faultfs.Op
	class  string
	moment string
}

// classOf returns the kind of file at path.
func classOf(path string) string {
	rel := strings.TrimPrefix(path, root)
	switch {
	case rel == "":
		return "store directory"
	case strings.HasPrefix(rel, "/commitlog/"):
		return "commitlog"
	case strings.HasPrefix(rel, "/consumequeue/") && strings.Count(rel, "/") == 4:
		return "consumequeue"
	case strings.Count(rel, "/") == 1 && strings.ContainsAny(rel, "ac"):
		return strings.TrimPrefix(rel, "/")
	}
	return filepath.Dir(rel) + "/..."
}

// coverage counts crashes by crashPoint.
type coverage struct {
	mu     sync.Mutex
	points map[crashPoint]int
}

func (c *coverage) add(p crashPoint) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.points == nil {
		c.points = map[crashPoint]int{}
	}
	c.points[p]++
}

func (c *coverage) String() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var lines []string
	for p, n := range c.points {
		op := p.op.String()
		if op == "" {
			op = "-"
		}
		lines = append(lines, fmt.Sprintf("%-6s %-10s %-22s %-7s %6d", p.phase, op, p.class, p.moment, n))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}
