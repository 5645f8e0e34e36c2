package faultfs

import (
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Op is a set of operations of FS, File and Mapping.
type Op uint32

const (
	OpOpen Op = 1 << iota
	OpRead
	OpWrite // WriteAt
	OpTruncate
	OpAllocate
	OpSync
	OpDatasync
	OpSyncRange
	OpSyncDir
	OpMap
	OpPopulate
	OpRename
	OpRemove
	OpLink
	OpMkdir
	OpReadDir
	OpStat
	OpUsage
	OpLock
	OpPunch   // PunchHole
	OpMemLock // Mapping.Lock
	OpMemUnlock
	OpAdvise // File.AdviseRandom and AdviseNormal
	OpSeek   // NextData
	// OpCacheMiss is a call of sysio.IsCached that returns false. It can only be observed.
	OpCacheMiss
	OpWriteBack // sysio.WriteBack

	// OpContentSync is every operation that makes bytes durable.
	OpContentSync = OpSync | OpDatasync | OpSyncRange
)

var opNames = [...]string{"open", "read", "write", "truncate", "allocate", "fsync", "fdatasync", "msync", "syncdir", "mmap", "populate",
	"rename", "remove", "link", "mkdir", "readdir", "stat", "statfs", "lock", "punch", "mlock", "munlock", "fadvise", "seek", "miss",
	"writeback"}

func (o Op) String() string {
	var names []string
	for i, name := range opNames {
		if o&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, "|")
}

// Fault selects calls and describes how they fail. The first matching fault that is not exhausted
// applies.
type Fault struct {
	Op Op
	// Path is a pattern of filepath.Match for the whole path or its last element (of either path of
	// a rename or link); empty for all.
	Path string
	// The fault skips the first After matching calls, then applies to Times calls, or to all if
	// Times is 0.
	After, Times int

	// Err is returned, and the operation does nothing (but see Short). nil with none of Lie, Gate
	// and Wait means EIO.
	Err error
	// Short makes a write store its first Short bytes before it returns Err.
	Short int
	// Lie makes a sync return nil without syncing.
	Lie bool
	// Gate blocks the call until it is opened. The call then proceeds unless Err or Lie is set.
	Gate *Gate
	// Wait blocks the call until it returns. It may be called concurrently.
	Wait func()
}

type armedFault struct {
	Fault
	seen int
}

// Inject adds a fault and returns a function that removes it.
func (x *FS) Inject(f Fault) (remove func()) {
	if f.Err == nil && !f.Lie && f.Gate == nil && f.Wait == nil {
		f.Err = syscall.EIO
	}
	armed := &armedFault{Fault: f}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.faults = append(x.faults, armed)
	return func() {
		x.mu.Lock()
		defer x.mu.Unlock()
		for i, other := range x.faults {
			if other == armed {
				x.faults = append(x.faults[:i:i], x.faults[i+1:]...)
				return
			}
		}
	}
}

// Event describes one call. Off and N are its byte range, if any. For Truncate, N is the new size.
type Event struct {
	Op     Op
	Path   string
	Off, N int64
	Done   bool  // false when the call begins, true when it ends
	Err    error // with Done
}

// Observe calls f before and after each operation, on the caller's goroutine and with no lock held.
// f must be safe for concurrent use. A nil f removes the observer.
func (x *FS) Observe(f func(Event)) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.observer = f
}

// Gate blocks calls until it is opened.
type Gate struct {
	mu      sync.Mutex
	changed sync.Cond
	arrived int
	open    bool
}

// NewGate returns a closed gate.
func NewGate() *Gate {
	g := &Gate{}
	g.changed.L = &g.mu
	return g
}

// awaitMax is how long Await waits.
const awaitMax = 30 * time.Second

// Await blocks until a total of n calls have reached the gate. After awaitMax it fails the test,
// and opens the gate so that the cleanup does not hang either.
func (g *Gate) Await(t interface {
	Helper()
	Fatalf(format string, args ...any)
}, n int) {
	t.Helper()
	timeout := time.AfterFunc(awaitMax, g.Open)
	defer timeout.Stop()
	g.mu.Lock()
	defer g.mu.Unlock()
	for g.arrived < n && !g.open {
		g.changed.Wait()
	}
	if g.arrived < n {
		t.Fatalf("only %d of %d calls reached the gate before it opened, after at most %v", g.arrived, n, awaitMax)
	}
}

// Open releases all current and future calls.
func (g *Gate) Open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.open = true
	g.changed.Broadcast()
}

func (g *Gate) pass() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.arrived++
	g.changed.Broadcast()
	for !g.open {
		g.changed.Wait()
	}
}

// faultCall is an operation in progress.
type faultCall struct {
	event    Event
	fault    *Fault
	observer func(Event)
}

// begin notifies the observer and selects the fault for this call. The caller must not hold mu.
func (x *FS) begin(op Op, path string, off, n int64, otherPaths ...string) *faultCall {
	call := &faultCall{event: Event{Op: op, Path: path, Off: off, N: n}}
	x.mu.Lock()
	call.observer = x.observer
	for _, f := range x.faults {
		if f.Op&op == 0 || !f.matches(path, otherPaths) {
			continue
		}
		f.seen++
		if f.seen > f.After && (f.Times == 0 || f.seen <= f.After+f.Times) {
			call.fault = &f.Fault
			break
		}
	}
	x.mu.Unlock()
	if call.observer != nil {
		call.observer(call.event)
	}
	return call
}

func (f *armedFault) matches(path string, others []string) bool {
	if f.Path == "" {
		return true
	}
	for _, p := range append([]string{path}, others...) {
		for _, candidate := range []string{p, filepath.Base(p)} {
			if ok, _ := filepath.Match(f.Path, candidate); ok {
				return true
			}
		}
	}
	return false
}

// err blocks if the fault requires it, and returns the fault's error.
func (c *faultCall) err() error {
	if c.fault == nil {
		return nil
	}
	if c.fault.Gate != nil {
		c.fault.Gate.pass()
	}
	if c.fault.Wait != nil {
		c.fault.Wait()
	}
	return c.fault.Err
}

func (c *faultCall) lies() bool { return c.fault != nil && c.fault.Lie }

func (c *faultCall) short() int {
	if c.fault == nil {
		return 0
	}
	return c.fault.Short
}

// end notifies the observer and returns err.
func (c *faultCall) end(err error) error {
	if c.observer != nil {
		c.event.Done, c.event.Err = true, err
		c.observer(c.event)
	}
	return err
}
