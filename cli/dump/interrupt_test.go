package dump

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
)

// changesDisk are the operations that can affect the state after a crash.
const changesDisk = faultfs.OpWrite | faultfs.OpTruncate | faultfs.OpAllocate | faultfs.OpContentSync | faultfs.OpSyncDir |
	faultfs.OpRename | faultfs.OpRemove |
	faultfs.OpMkdir | faultfs.OpPunch | faultfs.OpOpen

// A repair interrupted by a kill or a power cut loses nothing, and the next repair completes it.
func TestRepairSurvivesInterruption(t *testing.T) {
	whole := fixture(t, "clean-5.5.0")
	dirs := extraCorruptions(t, whole)
	for _, v := range storetest.Variants(t, filepath.Join(fixtures, "corrupt.json")) {
		if strings.HasPrefix(v.Name, "flipped") || strings.HasPrefix(v.Name, "missing-cq-queue") || strings.HasPrefix(v.Name, "torn-tail") {
			dirs = append(dirs, corruptDirectory{v.Name, v.Make(t, whole, repairRoot)})
		}
	}
	cuts := testutil.Scale(testutil.Rounds(1, 2), 12)
	for n, d := range dirs {
		if n%testutil.Scale(3, 1) > 0 {
			continue
		}
		t.Run(d.name, func(t *testing.T) {
			before := contentsOf(t, d.fs)
			var ops atomic.Int64
			counted := d.fs.Kill()
			counted.Observe(func(e faultfs.Event) {
				if e.Op&changesDisk != 0 && e.Done {
					ops.Add(1)
				}
			})
			if code, printed, err := repairOn(t, counted, "--repair", "--fill", "--yes"); err != nil || code != exit.OK {
				t.Fatalf("exit %d: %v\n%s", code, err, printed)
			}
			r := rand.New(rand.NewPCG(uint64(n), 1))
			for range cuts {
				at, power := 1+r.Int64N(ops.Load()), r.IntN(3) > 0
				if r.IntN(2) == 0 { // favour the steps before recovery, which has its own tests
					at = 1 + r.Int64N(min(50, ops.Load()))
				}
				x := interruptRepair(t, d.fs.Kill(), at, power, r)
				code, printed, err := repairOn(t, x, "--repair", "--fill", "--yes")
				if err != nil || code != exit.OK {
					t.Fatalf("cut at %d of %d, power %v: exit %d: %v\n%s", at, ops.Load(), power, code, err, printed)
				}
				verified(t, x)
				contentsOf(t, x).keeps(t, before)
				kept(t, x, counted, d.fs)
				if t.Failed() {
					t.Fatalf("cut at %d of %d, power %v", at, ops.Load(), power)
				}
			}
		})
	}
}

// interruptRepair runs a repair and returns what the disk holds after its at-th operation.
func interruptRepair(t *testing.T, x *faultfs.FS, at int64, power bool, r *rand.Rand) *faultfs.FS {
	t.Helper()
	var seen atomic.Int64
	left := make(chan *faultfs.FS, 1)
	x.Observe(func(e faultfs.Event) {
		if e.Op&changesDisk == 0 || !e.Done || seen.Add(1) != at {
			return
		}
		if power {
			left <- x.PowerCut(r)
		} else {
			left <- x.Kill()
		}
	})
	_, _, _ = repairOn(t, x, "--repair", "--fill", "--yes")
	x.Observe(nil)
	select {
	case cut := <-left:
		return cut
	default:
		return x.Kill() // the number of operations varies between runs
	}
}

// kept checks that x has a backup of every range that an uninterrupted repair replaced.
func kept(t *testing.T, x, uncut, corrupt *faultfs.FS) {
	t.Helper()
	places, err := uncut.ReadDir(repairRoot + "/peregrine.repair/0001/commitlog")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	runs, err := x.ReadDir(repairRoot + "/peregrine.repair")
	if err != nil && len(places) > 0 {
		t.Fatal(err)
	}
	for _, p := range places {
		var phy int64
		if _, err := fmt.Sscanf(p.Name, "%020d", &phy); err != nil {
			t.Fatal(err)
		}
		log, err := sysio.ReadFile(corrupt, fmt.Sprintf("%s/commitlog/%020d", repairRoot, phy-phy%65536))
		if err != nil {
			t.Fatal(err)
		}
		want, found := log[phy%65536:][:p.Size], false
		for _, run := range runs {
			got, err := sysio.ReadFile(x, filepath.Join(repairRoot, "peregrine.repair", run.Name, "commitlog", p.Name))
			found = found || err == nil && bytes.Equal(got, want)
		}
		if !found {
			t.Errorf("no backup of the %d bytes at %d", p.Size, phy)
		}
	}
}
