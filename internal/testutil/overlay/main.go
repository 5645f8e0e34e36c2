// Command overlay prepares the changes to Go's runtime that "make simulate" builds with. It writes
// changed copies of a few files of the standard library to a directory, and there also
// overlay.json, for the -overlay flag of the go command:
//
//	go run ./internal/testutil/overlay bin/overlay
//
// Nothing else is built with these changes. If a Go release no longer has the text at which one
// applies, this command names it, and only "make simulate" stops working.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// change replaces text that occurs exactly once in a file. In with, "@" stands for that text.
type change struct{ file, text, with string }

var changes = []change{
	// The clock of testing/synctest stands still while any goroutine waits for a mutex. So a sync
	// could take no time if its caller holds a lock.
	{"runtime/runtime2.go", "var isIdleInSynctest = [len(waitReasonStrings)]bool{",
		"@\nwaitReasonSyncMutexLock: true, waitReasonSyncRWMutexLock: true, waitReasonSyncRWMutexRLock: true,"},

	// The keys of the hash functions, the address of the heap, and the maps that packages make when
	// they are initialized are the same in every process.
	{"runtime/rand.go", "globalRand.state.Init(*seed)", "globalRand.state.Init([32]byte{1})"},
	{"runtime/rand.go", "mp.cheaprand = uint32(rand())", "mp.cheaprand = uint32(bootstrapRand())"},
	{"runtime/rand.go", "mp.cheaprand64 = rand()", "mp.cheaprand64 = bootstrapRand()"},

	// The seed decides the order of maps, the global sources of math/rand, the case that a select
	// takes, and the order of timers that are due together.
	{"runtime/rand.go", "func rand() uint64 {", "@\nif Simulated() { return simulationNext(&simulation.values) }"},
	{"runtime/select.go", "j := cheaprandn(uint32(norder + 1))", "j := simulationChoice(uint32(norder + 1))"},
	{"runtime/time.go", "t.rand = cheaprand()", "t.rand = simulationChoice(1 << 31)"},

	// Real time takes no part in scheduling: no goroutine is preempted or loses its processor in a
	// system call, and a mutex measures starvation in virtual time. The first must hold from the
	// start of a run's process, which is known by its settings: one more thread moves all later
	// objects, and with them the order of maps whose keys are pointers.
	{"runtime/proc.go", "func retake(now int64) uint32 {", "@\nif gomaxprocs == 1 && gcController.gcPercent.Load() < 0 { return 0 }"},
	{"runtime/sema.go", "func internal_sync_nanotime() int64 {", "@\nif Simulated() { return getg().bubble.now }"},

	// The runtime's own goroutines run at unforeseeable times, so they must not change the order
	// of the others. That rules out the global run queue, which is polled by a count of switches.
	{"runtime/proc.go", "func runqput(pp *p, gp *g, next bool) {",
		"@\nif simulation.seeded && next { next = gp.bubble != nil && simulationChoice(4) > 0 }"},
	{"runtime/proc.go", "if preempted && sched.gcwaiting.Load() {",
		"if simulation.seeded && gp.bubble != nil && !preempted { runqput(pp, gp, false) } else @"},

	// The simulation can hold up a goroutine before it takes a lock, and after it has released one.
	{"sync/mutex.go", "import (", "@\n\"internal/runtime/sys\""},
	{"sync/rwmutex.go", "import (", "@\n\"internal/runtime/sys\""},
	{"sync/mutex.go", "func (m *Mutex) Lock() {", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
	{"sync/rwmutex.go", "func (rw *RWMutex) Lock() {", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
	{"sync/rwmutex.go", "func (rw *RWMutex) RLock() {", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
	{"sync/mutex.go", "m.mu.Unlock()", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
	{"sync/rwmutex.go", "to proceed.\n\trw.w.Unlock()", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
	{"sync/rwmutex.go", "rw.rUnlockSlow(r)\n\t}", "@\nif AtLock != nil { AtLock(sys.GetCallerPC()) }"},
}

// additions are new files. The simulation calls what they export.
var additions = map[string]string{
	"sync/simulation.go": `package sync

var AtLock func(caller uintptr)
`,
	"runtime/simulation.go": `package runtime

import "unsafe"

var simulation struct {
	seeded        bool
	values, order uint64
}

// SeedSimulation needs GOMAXPROCS=1 and GOGC=off.
func SeedSimulation(seed uint64) {
	simulation.seeded = true
	simulation.values = seed << 32
	simulation.order = ^seed << 32
}

// Simulated reports whether the caller is a goroutine of the seeded bubble.
//
//go:nosplit
func Simulated() bool { return simulation.seeded && getg().bubble != nil }

// SimulationCallers follows the frame pointers, since Callers is too slow to run at every lock.
//
//go:noinline
func SimulationCallers(pcs []uintptr) { fpTracebackPCs(unsafe.Pointer(getfp()), pcs) }

// simulationNext is SplitMix64.
//
//go:nosplit
func simulationNext(state *uint64) uint64 {
	*state += 0x9e3779b97f4a7c15
	x := (*state ^ *state>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// simulationChoice may run on the system stack of a goroutine.
func simulationChoice(n uint32) uint32 {
	if gp := getg().m.curg; !simulation.seeded || gp != nil && gp.bubble == nil {
		return cheaprandn(n)
	}
	return uint32(simulationNext(&simulation.order) >> 32 * uint64(n) >> 32)
}
`,
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: overlay DIRECTORY")
		os.Exit(2)
	}
	if err := run(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "overlay:", err)
		os.Exit(1)
	}
}

func run(dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	goroot, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("go env GOROOT: %w", err)
	}
	library := filepath.Join(strings.TrimSpace(string(goroot)), "src")
	files, err := changedFiles(library)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	replace := map[string]string{}
	for name, text := range files {
		// Without the extension .go, "go vet ./..." does not take the directory for a package.
		copied := filepath.Join(dir, strings.ReplaceAll(name, "/", "-")+".txt")
		replace[filepath.Join(library, name)] = copied
		if err := os.WriteFile(copied, []byte(text), 0o644); err != nil {
			return err
		}
	}
	index, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "overlay.json"), index, 0o644)
}

// changedFiles returns the new contents by the path below library.
func changedFiles(library string) (map[string]string, error) {
	files := map[string]string{}
	for name, text := range additions {
		files[name] = text
	}
	for _, c := range changes {
		if files[c.file] == "" {
			text, err := os.ReadFile(filepath.Join(library, c.file))
			if err != nil {
				return nil, err
			}
			files[c.file] = string(text)
		}
		if n := strings.Count(files[c.file], c.text); n != 1 {
			return nil, fmt.Errorf("%s has %q %d times instead of once; adapt the list of changes to this Go release", c.file, c.text, n)
		}
		files[c.file] = strings.Replace(files[c.file], c.text, strings.ReplaceAll(c.with, "@", c.text), 1)
	}
	return files, nil
}
