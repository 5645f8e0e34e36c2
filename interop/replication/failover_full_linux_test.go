//go:build full

package replication

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// This reports the outages with the timeouts of deploy/cluster.
func TestFailoverTimes(t *testing.T) {
	r := startFaultRun(t, interop.PeregrineBinary(t), nil)
	for range 3 {
		for _, f := range faults[:2] {
			r.AwaitInSync()
			time.Sleep(time.Second) // a restarted controller has not heard every broker at once
			r.inject(f, r.AwaitInSync(), true, 0)
		}
	}
	r.finish()
}

// The fault test notices a master that stops waiting for a slave as soon as it proposes a set
// without it, before the controller has agreed. Apache RocketMQ 5.5.0 does that.
func TestFailoversNeedFencing(t *testing.T) {
	t.Parallel()
	const fence = "for _, id := range m.set.Members {"
	const noFence = fence + " if m.set.proposed != nil { break };"
	root, dir := interop.InRepository(), t.TempDir()
	original, mutant := filepath.Join(root, "broker", "replica", "ha", "syncset.go"), filepath.Join(dir, "syncset.go")
	source, err := os.ReadFile(original)
	if err != nil || strings.Count(string(source), fence) != 1 {
		t.Fatalf("%s must have %q once: %v", original, fence, err)
	}
	overlay, _ := json.Marshal(map[string]interop.Conf{"Replace": {original: mutant}})
	interop.Must(t, os.WriteFile(mutant, []byte(strings.Replace(string(source), fence, noFence, 1)), 0o644))
	interop.Must(t, os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o644))
	build := exec.Command("go", "build", "-pgo=off", "-trimpath", "-overlay", filepath.Join(dir, "overlay.json"), "-o", dir, ".")
	build.Dir = root
	interop.Must(t, interop.RunCommand(build))

	r := startFaultRun(t, filepath.Join(dir, "peregrine"), interop.Merged(quickFailover, interop.Conf{"minInSyncReplicas": "1"}))
	interop.Await(t, "the checker to object", func() error {
		r.inject(faults[2], r.AwaitInSync(), true, 3*time.Second)
		master := r.AwaitInSync()
		r.traffic.Mu.Lock()
		defer r.traffic.Mu.Unlock()
		found := strings.Join(r.traffic.Check(r.traffic.Stored(master)), "\n")
		t.Logf("the checker says: %.400s", found)
		return interop.Unless(strings.Contains(found, "from a deposed master"), "it found %q", found)
	})
}
