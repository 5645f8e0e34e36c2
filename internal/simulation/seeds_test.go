package simulation

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/tables/acl"
)

var (
	firstSeed        = flag.Uint64("simulation.seed", 1, "the first seed; 0 takes one from the clock")
	seedCount        = flag.Uint64("simulation.seeds", unlessRacing(60, 8), "the number of seeds with a lone broker")
	clusterSeedCount = flag.Uint64("simulation.clusters", unlessRacing(8, 1), "the number of seeds with three nodes")
	swarmSeedCount   = flag.Uint64("simulation.swarms", unlessRacing(12, 3), "the number of seeds that concentrate on one theme")
	smallDiskCount   = flag.Uint64("simulation.smalldisks", unlessRacing(3, 1), "the number of seeds in which the broker fills its disk")
	duration         = flag.Duration("simulation.time", 0, "run seeds for this long, however many that are")
	failures         = flag.Int("simulation.failures", 1, "stop after this many failures")
	shrinkTime       = flag.Duration("simulation.shrink", time.Minute, "how long to shrink each failure")
	reruns           = flag.Int("simulation.reruns", 10, "how often to run a failure again")
	scriptFile       = flag.String("simulation.script", "", "run only the script in this file, and print its trace")
	reseed           = flag.Int("simulation.reseed", 0, "add this to the seed of each script, for other delays and another schedule")
)

const (
	// childVariable is set in a process that runs the script on its standard input.
	childVariable = "PEREGRINE_SIMULATION_CHILD"
	// runTimeMax is real time. Most runs take a second or two, so this leaves room for the race
	// detector on a busy machine.
	runTimeMax = 6 * time.Minute
)

// unlessRacing returns fewer under the race detector, which makes a run about twenty times slower.
func unlessRacing(seeds, fewer uint64) uint64 {
	if isRacing() {
		return fewer
	}
	return seeds
}

// TestChild is the process that execute starts. It writes its trace to the standard error, and its
// outcome to the standard output.
func TestChild(t *testing.T) {
	if os.Getenv(childVariable) == "" {
		return
	}
	text, err := io.ReadAll(os.Stdin)
	if err != nil {
		t.Fatal(err)
	}
	o := &outcome{Meetings: meetings{}, Allowed: map[string]int{}, Forwarded: map[string]int{}, Counts: map[string]int{}}
	report := func() {
		if err := json.NewEncoder(os.Stdout).Encode(o); err != nil {
			t.Error(err)
		}
	}
	acl.SealIterations = 1
	steps := parseScript(string(text))
	seedRuntime(t, uint64(steps[0].number("seed")))
	if !changedRuntime {
		go reportStoppedClock()
	}
	synctest.Test(t, func(*testing.T) {
		simulate(steps, os.Stderr, o, func() {
			report()
			os.Exit(1)
		})
	})
	report() // only now is it known that no goroutine has leaked
}

var (
	// bubbleState matches the state in the header of a goroutine's stack.
	bubbleState = regexp.MustCompile(`(?m)^goroutine \d+ \[([^,]*),.*synctest bubble`)
	// mutexWaiter matches our first function in the stack of a goroutine that waits for a mutex.
	mutexWaiter = regexp.MustCompile(`Mutex\.R?Lock.*\n(?:.+\n)*?(peregrine/.*)\(`)
)

// reportStoppedClock ends the process if all goroutines of the bubble wait, and one of them for a
// mutex. Its holder then waits for time, which cannot pass. Call it outside the bubble.
func reportStoppedClock() {
	stacks := make([]byte, 8<<20)
	for range time.Tick(2 * time.Second) {
		text := string(stacks[:runtime.Stack(stacks, true)])
		busy := slices.ContainsFunc(bubbleState.FindAllStringSubmatch(text, -1), func(state []string) bool {
			return !strings.Contains(state[1], "(durable)") && !strings.Contains(state[1], "Mutex.")
		})
		if waiter := mutexWaiter.FindStringSubmatch(text); waiter != nil && !busy {
			fmt.Fprintln(os.Stderr, text)
			_ = json.NewEncoder(os.Stdout).Encode(outcome{Kind: "deadlock", Failure: waiter[1] + " waits for a mutex; see the trace"})
			os.Exit(1)
		}
	}
}

// execute runs a script in a process of its own, so that a panic or a deadlock in the broker is an
// outcome like any other, and can be shrunk. The process has one processor: its goroutines then
// switch cheaply, and mostly in the same order.
func execute(steps script) (o outcome, trace string) {
	ctx, cancel := context.WithTimeout(context.Background(), runTimeMax)
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestChild$")
	cmd.Env = append(os.Environ(), childVariable+"=1", "GOMAXPROCS=1", garbageSetting, "TZ=UTC")
	cmd.Env = append(cmd.Env, s3Credentials...)
	if steps[0].has("shrink") {
		cmd.Env = append(cmd.Env, "PEREGRINE_SIMULATION_LIMITS="+steps[0].text("seed"))
	}
	defer keepCoverage(cmd)()
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGQUIT) } // it prints its goroutines
	cmd.Stdin = strings.NewReader(steps.String())
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	err := cmd.Run()

	reported := json.NewDecoder(bytes.NewReader(stdout.Bytes())).Decode(&o) == nil
	switch {
	case reported && (o.Kind != "" || err == nil):
	case ctx.Err() != nil:
		o = outcome{Kind: "deadlock", Failure: "the run has not ended; the trace has its goroutines"}
	default:
		o = outcome{Kind: "panic", Failure: fmt.Sprintf("the process has ended with %v; the trace says why", err)}
	}
	return o, stderr.String() + stdout.String()
}

// keepCoverage gives a run a directory of its own for its coverage, because it would read all that
// is there when it ends. The result moves its counters to those of this process.
func keepCoverage(cmd *exec.Cmd) (collect func()) {
	shared := flag.Lookup("test.gocoverdir").Value.String()
	if shared == "" {
		return func() {}
	}
	own, err := os.MkdirTemp(shared, "run")
	if err != nil {
		panic(err)
	}
	cmd.Args = append(cmd.Args, "-test.gocoverdir="+own)
	return func() {
		counters, _ := filepath.Glob(filepath.Join(own, "covcounters.*"))
		for _, file := range counters {
			_ = os.Rename(file, filepath.Join(shared, filepath.Base(file))) // a run that is missing only lowers the figures
		}
		_ = os.RemoveAll(own)
	}
}

// rerun says how often a script that has failed fails again. One that does not is a fault all the
// same, and its first trace is the evidence.
func rerun(steps script) string {
	failed := 0
	for range *reruns {
		if o, _ := execute(steps); o.Kind != "" {
			failed++
		}
	}
	return fmt.Sprintf("It has failed again in %d of %d reruns.", failed, *reruns)
}

// explain shrinks a script that has failed, saves it and its trace, and returns the report.
func explain(name string, steps script, o outcome, trace string) string {
	repeats := ""
	if o.Kind != "deadlock" {
		repeats = rerun(steps)
		steps = steps[:min(len(steps), cutAfter(o, steps))].shrink(time.Now().Add(*shrinkTime), func(shorter script) bool {
			again, newTrace := execute(shorter)
			if again.Kind == o.Kind {
				o, trace = again, newTrace
			}
			return again.Kind == o.Kind
		})
	}
	file := filepath.Join(os.TempDir(), "peregrine-simulation", name)
	err := os.MkdirAll(filepath.Dir(file), 0o755)
	if err == nil {
		err = os.WriteFile(file+".txt", fmt.Appendf(nil, "# %s\n%s", strings.ReplaceAll(o.Failure, "\n", "\n# "), steps), 0o644)
	}
	if err == nil {
		err = os.WriteFile(file+".log", []byte(trace), 0o644)
	}
	if err != nil {
		return fmt.Sprintf("%s: %s: %s\n%s%s\nsaving this failed: %v", name, o.Kind, o.Failure, steps, trace, err)
	}
	command := "go test ./internal/simulation -run TestScripts -v -simulation.script="
	if changedRuntime {
		command = "make simulate SIMULATE_SCRIPT="
	}
	return fmt.Sprintf("%s: %s: %s\n%s\n%s The trace is in %s.log. Repeat it with:\n%s%s.txt", name, o.Kind, o.Failure, steps, repeats,
		file, command, file)
}

// cutAfter returns the number of steps up to the one that has failed.
func cutAfter(o outcome, steps script) int {
	if o.Kind == "panic" {
		return len(steps)
	}
	return o.Steps + 1
}

// summary adds up the outcomes of seeds.
type summary struct {
	mu                   sync.Mutex
	seeds, steps, failed int
	failovers, changes   int
	meetings             meetings
	allowed, forwarded   map[string]int
	counts               map[string]int
}

func (s *summary) add(o outcome) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seeds++
	s.steps += o.Steps
	s.failovers += o.Failovers
	s.changes += o.Changes
	for pair, n := range o.Meetings {
		s.meetings[pair] += n
	}
	for name, n := range o.Allowed {
		s.allowed[name] += n
	}
	for name, n := range o.Forwarded {
		s.forwarded[name] += n
	}
	for name, n := range o.Counts {
		s.counts[name] += n
	}
	if o.Kind != "" {
		s.failed++
	}
}

func TestSeeds(t *testing.T) {
	t.Parallel()
	total := runSeeds(t, "seed-", generate, *seedCount, quickSeeds)
	if unused := total.meetings.unused(); len(unused) > 0 && isQuick() {
		t.Errorf("no message had these features, so add a seed to quickSeeds: %s", strings.Join(unused, ", "))
	}
	// The default seeds are known to have every pair. Other seeds must be many more, because the
	// rarest pairs meet only about once in 60 seeds, so a short run often lacks a pair by chance.
	mustHaveEveryPair := (firstSeedNumber() == 1 && total.seeds >= 50) || total.seeds >= 1000
	if missing := total.meetings.missing(); len(missing) > 0 && mustHaveEveryPair {
		t.Errorf("these features never met: %s", strings.Join(missing, ", "))
	}
}

func TestClusterSeeds(t *testing.T) {
	t.Parallel()
	generate := generateCluster
	if isQuick() {
		generate = func(seed uint64) script { return generateClusterOfLength(seed, quickClusterSteps) }
	}
	total := runSeeds(t, "cluster-", generate, *clusterSeedCount, quickClusterSeeds)
	t.Logf("%d failovers, %d acknowledged changes of settings", total.failovers, total.changes)
	for _, what := range []string{"Remoting responses", "gRPC responses", "transaction checks", "sends during handovers"} {
		t.Logf("through other nodes: %7d %s", total.forwarded[what], what)
		if total.forwarded[what] == 0 && total.seeds >= 50 {
			t.Errorf("no %s went through another node than the master", what)
		}
	}
}

func TestSwarmSeeds(t *testing.T) {
	t.Parallel()
	total := runSeeds(t, "swarm-", generateSwarm, *swarmSeedCount, quickSwarmSeeds)
	if total.seeds < 2*len(themes) || t.Failed() {
		return // a single seed of a theme can miss a rare step by chance
	}
	for _, name := range rareSteps() {
		if total.counts[name] == 0 {
			t.Errorf("%d seeds had no %s; the themes in swarm_test.go no longer reach that step", total.seeds, name)
		}
	}
}

func TestSmallDiskSeeds(t *testing.T) {
	t.Parallel()
	total := runSeeds(t, "smalldisk-", generateSmallDisk, *smallDiskCount, quickSmallDiskSeeds)
	// Nearly every seed reaches the first two steps. A few seeds can miss the others by chance.
	wanted := []string{filledDisks, keptCount}
	if total.seeds >= 20 {
		wanted = append(wanted, smallDiskSteps()...)
	}
	for _, name := range wanted {
		if total.counts[name] == 0 && !t.Failed() {
			t.Errorf("%d seeds had no %s; generateSmallDisk no longer reaches that step", total.seeds, name)
		}
	}
}

var firstSeedNumber = sync.OnceValue(func() uint64 { return cmp.Or(*firstSeed, uint64(time.Now().Unix())*1000) })

// failedSeeds counts the failures of all kinds of seeds, so that they stop together.
var failedSeeds atomic.Int64

// runSeeds runs count seeds, or as many as fit into the time of the flag. Plain "go test" runs
// the quick seeds instead.
func runSeeds(t *testing.T, prefix string, generate func(uint64) script, count uint64, quick []uint64) *summary {
	seed := func(n uint64) uint64 { return firstSeedNumber() + n }
	if isQuick() {
		seed = func(n uint64) uint64 { return quick[n] }
		count = uint64(len(quick))
	}
	began := time.Now()
	total := &summary{meetings: meetings{}, allowed: map[string]int{}, forwarded: map[string]int{}, counts: map[string]int{}}
	var taken atomic.Uint64
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for failedSeeds.Load() < int64(*failures) {
				n := taken.Add(1) - 1
				if *duration > 0 && time.Since(began) > *duration || *duration == 0 && n >= count {
					return
				}
				steps := generate(seed(n))
				o, trace := execute(steps)
				total.add(o)
				if o.Kind != "" {
					failedSeeds.Add(1)
					t.Errorf("after %v, %s", time.Since(began).Round(time.Second), explain(fmt.Sprint(prefix, seed(n)), steps, o, trace))
				}
			}
		})
	}
	workers.Wait()

	took := time.Since(began)
	t.Logf("%d seeds from %d with %d steps in %v, %.0f a minute; %d failed", total.seeds, seed(0), total.steps, took.Round(time.Second),
		float64(total.seeds)/took.Minutes(), total.failed)
	t.Logf("messages on which two features have met:\n%v", total.meetings)
	for _, name := range slices.Sorted(maps.Keys(total.allowed)) {
		t.Logf("missing or repeated, as documented: %7d %s", total.allowed[name], name)
	}
	logCounts(t, total.counts)
	return total
}

// TestScripts runs the failures that seeds have found, as they were after shrinking.
func TestScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if changedRuntime && err == nil {
		// These need a disk that takes time, or a goroutine that is held up.
		var timed []string
		timed, err = filepath.Glob("testdata/timed/*.txt")
		files = append(files, timed...)
	}
	if *scriptFile != "" {
		files = []string{*scriptFile}
	}
	if err != nil {
		t.Fatal(err)
	}
	if isQuick() {
		files = quickScripts(t, files)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) {
			t.Parallel()
			o, trace := execute(readScript(t, file).reseeded(*reseed))
			if o.Kind != "" || *scriptFile != "" {
				t.Log(trace)
			}
			if o.Kind != "" {
				t.Errorf("%s: %s", o.Kind, o.Failure)
			}
		})
	}
}

func readScript(t *testing.T, file string) script {
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return parseScript(string(text))
}

// A disk that only pretends to sync loses an acknowledged message. That must be noticed, and be
// reduced to the steps that show it.
func TestFailureIsFoundAndShrunk(t *testing.T) {
	t.Parallel()
	steps := parseScript(`broker flushDiskType=SYNC_FLUSH
		create topic=A
		create topic=B
		send topic=A
		lie
		wait for=1s
		send topic=A size=1200 repeat=7
		consume topic=B count=1
		powercut`)
	fails := func(steps script) bool {
		o, _ := execute(steps)
		return o.Kind == "lost message"
	}
	if !fails(steps) {
		t.Fatal("the loss is not noticed")
	}
	if shrunk := steps.shrink(time.Now().Add(runTimeMax), fails); len(shrunk) > 6 || !fails(shrunk) {
		t.Errorf("shrunk to:\n%s", shrunk)
	}
}
