package crashtest

import (
	"flag"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

var (
	seedsFlag   = flag.Uint64("crash.seeds", testutil.Scale(testutil.Rounds[uint64](30, 100), 400), "maximum number of seeds")
	secondsFlag = flag.Float64("crash.seconds", 8, "time limit in seconds")
	seedFlag    = flag.Uint64("crash.seed", 0, "run this seed only")
	firstFlag   = flag.Uint64("crash.first", 1, "the first seed")
)

// TestMain relaxes the GC, since runs are short and discard whole disks. It disables heap
// profiling, whose records are never freed.
func TestMain(m *testing.M) {
	debug.SetGCPercent(400)
	debug.SetMemoryLimit(512 << 20)
	runtime.MemProfileRate = 0
	os.Exit(m.Run())
}

// runTimeout is the real time after which a run counts as hung. The longest takes about 100 ms.
const runTimeout = 2 * time.Minute

// runSeed runs one seed in its own synctest bubble.
func runSeed(t *testing.T, seed uint64, covered *coverage, bug defect) (err error) {
	watchdog := time.AfterFunc(runTimeout, func() {
		buf := make([]byte, 1<<20)
		panic(fmt.Sprintf("seed %d hangs: %s\n%s", seed, rerun(seed), buf[:runtime.Stack(buf, true)]))
	})
	defer watchdog.Stop()
	defer func() {
		if p := recover(); p != nil {
			panic(fmt.Sprintf("seed %d, %s: %v", seed, rerun(seed), p))
		}
	}()
	synctest.Test(t, func(t *testing.T) { err = newSimulation(seed, covered, bug).run() })
	return err
}

func rerun(seed uint64) string {
	return fmt.Sprintf("run it again with: go test ./internal/crashtest -run TestSeeds -crash.seed=%d -v -count=1", seed)
}

// TestSeeds runs the seeds that the -crash flags select.
func TestSeeds(t *testing.T) {
	if *seedFlag != 0 {
		covered := &coverage{}
		if err := runSeed(t, *seedFlag, covered, defect{}); err != nil {
			t.Fatalf("seed %d: %v", *seedFlag, err)
		}
		return
	}
	covered := &coverage{}
	before := idleUsage()
	began := time.Now()
	deadline := began.Add(time.Duration(*secondsFlag * float64(time.Second)))
	next, runs := atomic.Uint64{}, atomic.Uint64{}
	next.Store(*firstFlag - 1)
	t.Run("runs", func(t *testing.T) {
		for worker := range runtime.GOMAXPROCS(0) {
			t.Run(fmt.Sprint(worker), func(t *testing.T) {
				t.Parallel()
				for time.Now().Before(deadline) && !t.Failed() {
					seed := next.Add(1)
					if seed >= *firstFlag+*seedsFlag {
						return
					}
					if err := runSeed(t, seed, covered, defect{}); err != nil {
						t.Errorf("seed %d: %v\n%s", seed, err, rerun(seed))
					}
					runs.Add(1)
				}
			})
		}
	})
	took := time.Since(began)
	t.Logf("%d runs in %v, %.0f per second; crashes by phase, operation, file and moment:\n%s", runs.Load(), took.Round(time.Millisecond),
		float64(runs.Load())/took.Seconds(), covered)
	after := idleUsage()
	t.Logf("before the runs: %+v, after: %+v", before, after)
	if after.goroutines > before.goroutines {
		t.Errorf("leaked %d goroutines", after.goroutines-before.goroutines)
	}
	if more := after.heapBytes - before.heapBytes; more > heapGrowthMax {
		t.Errorf("leaked %d heap bytes", more)
	}
	// the race detector's shadow memory is anonymous too
	if more := after.otherBytes - before.otherBytes; more > otherGrowthMax && !raceEnabled {
		t.Errorf("leaked %d bytes outside the heap", more)
	}
}

// Memory growth allowed for the coverage table, pools and stacks.
const (
	heapGrowthMax  = 4 << 20
	otherGrowthMax = 8 << 20
)

// usage is the resource usage of the idle test process.
type usage struct {
	goroutines int
	heapBytes  int64 // reachable
	anonBytes  int64 // RssAnon, or 0 if unavailable
	otherBytes int64 // anonBytes not accounted for by the runtime
}

// idleUsage measures the usage after garbage collection. The runtime's own memory is excluded
// because it grows by about 1.1 KB per run: Go 1.26 does not free the association of a
// sync.WaitGroup with its bubble (runtime.removespecial).
func idleUsage() usage {
	runtime.GC() // pools are emptied by the second cycle
	debug.FreeOSMemory()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	r := usage{goroutines: runtime.NumGoroutine(), heapBytes: int64(m.HeapAlloc)}
	if anon, err := sysio.RssAnonOf(os.Getpid()); err == nil {
		r.anonBytes, r.otherBytes = anon, anon-int64(m.Sys-m.HeapReleased)
	}
	return r
}

// firstFailure returns the first seed that fails with the defect, or 0.
func firstFailure(t *testing.T, bug defect) (uint64, error) {
	for seed := uint64(1); seed <= 200; seed++ {
		if err := runSeed(t, seed, &coverage{}, bug); err != nil {
			return seed, err
		}
	}
	return 0, nil
}

func TestHarnessDetectsALyingDisk(t *testing.T) {
	seed, err := firstFailure(t, defect{lies: true})
	if err == nil {
		t.Fatal("a disk that ignores syncs was not detected")
	}
	t.Logf("seed %d: %.200s", seed, err)
}

func TestHarnessDetectsEarlyAcknowledgements(t *testing.T) {
	seed, err := firstFailure(t, defect{early: true})
	if err == nil {
		t.Fatal("acknowledgements before the sync were not detected")
	}
	t.Logf("seed %d: %.200s", seed, err)
}

// One byte of a durable body is flipped.
func TestHarnessDetectsCorruption(t *testing.T) {
	bug := defect{after: func(disk *faultfs.FS) {
		f, err := disk.OpenFile("/data/commitlog/00000000000000000000", 2, 0)
		if err != nil {
			return
		}
		defer f.Close()
		var b [1]byte
		if _, err := f.ReadAt(b[:], 89); err == nil {
			b[0] ^= 1
			f.WriteAt(b[:], 89)
		}
	}}
	seed, err := firstFailure(t, bug)
	if err == nil {
		t.Fatal("a flipped byte was not detected")
	}
	t.Logf("seed %d: %.200s", seed, err)
}
