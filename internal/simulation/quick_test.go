package simulation

import (
	"flag"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// Plain "go test" has to answer in seconds. It runs all scripts with a lone broker, but only the
// following seeds and scripts with three nodes. They were picked for the statements of the broker
// that they reach in a second of processor time. "make ci" runs the rest.
var (
	quickSeeds          = []uint64{4, 5, 6, 11, 19, 28, 30}
	quickClusterSeeds   = []uint64{8}
	quickSwarmSeeds     = []uint64{1, 6} // redeliveries, and retries that move
	quickSmallDiskSeeds = []uint64{8}
	quickClusterScripts = []string{"cluster-changes-before-stop", "cluster-lite-parent-that-a-new-replica-lacks",
		"cluster-second-broker-name", "cluster-setting-through-a-slave", "cluster-slave-whose-master-is-silent",
		"cluster-slave-with-a-narrow-link", "cluster-snapshot-from-the-only-copy-after-a-kill", "popped-copies-and-a-failover"}
)

// quickClusterSteps takes the place of stepsPerClusterSeed in plain "go test". A whole seed with
// three nodes needs ten seconds of processor time.
const quickClusterSteps = 40

// isQuick reports whether this is plain "go test", in which nothing asks for more or other runs.
func isQuick() bool {
	hasFlags := false
	flag.Visit(func(f *flag.Flag) { hasFlags = hasFlags || strings.HasPrefix(f.Name, "simulation.") })
	isPlainBuild := !changedRuntime && !isRacing()
	return isPlainBuild && !hasFlags && !testutil.Thorough()
}

func isRacing() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// quickScripts returns the script files that plain "go test" runs.
func quickScripts(t *testing.T, files []string) []string {
	files = slices.DeleteFunc(files, func(file string) bool { return readScript(t, file)[0].name() == "cluster" })
	for _, name := range quickClusterScripts {
		files = append(files, filepath.Join("testdata", name+".txt"))
	}
	return files
}
