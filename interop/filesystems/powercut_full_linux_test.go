//go:build full

package filesystems

import (
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/dustin/go-humanize"

	"peregrine/interop"
	"peregrine/wire"
)

var powerCuts = flag.Int("powercut.count", 4, "number of power cuts in each case of TestPowerCut")

// With SYNC_FLUSH, a power cut loses no message that was acknowledged or consumed. With ASYNC_FLUSH
// it may lose the end of the log, but only back to the last sync.
//
// If the boot id is unchanged, the broker assumes that only its process has died and that the page
// cache has survived. That is wrong after a volume was detached, and it must recover even so.
//
// The cases do not run in parallel, because all brokers of the suite see the same boot id.
func TestPowerCut(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, fileSystem := range fileSystems {
		for _, flushMode := range flushModes {
			name := fileSystem + "/" + flushMode
			t.Run(name+"/new boot id", func(t *testing.T) { testPowerCuts(t, fileSystem, flushMode, true) })
			t.Run(name+"/same boot id", func(t *testing.T) { testPowerCuts(t, fileSystem, flushMode, false) })
		}
	}
}

func testPowerCuts(t *testing.T, fileSystem, flushMode string, reboots bool) {
	b := startLoneBroker(t, fileSystem, flushMode)
	for cut := 1; cut <= *powerCuts; cut++ {
		b.startTraffic()
		synced := b.awaitSync()
		time.Sleep(rand.N(time.Second)) // cut at any point between two syncs
		b.volume.cutPower()
		b.Process.Kill() // it may already have exited because of a failed sync
		b.traffic.Stop()

		b.volume.restorePower()
		if reboots {
			changeBootID(t)
		}
		b.Start()
		acknowledged := len(b.traffic.Acked)
		if flushMode == "ASYNC_FLUSH" {
			b.forgetLostEnd(synced)
		}
		b.traffic.CheckAgainst(b.Replica)
		if t.Failed() {
			t.Fatalf("power cut %d has broken a promise; the log had been synced up to offset %d", cut, synced)
		}
		t.Logf("power cut %d: %d of %d acknowledged messages are left", cut, len(b.traffic.Acked), acknowledged)
	}
	b.startTraffic()
	b.finish()
}

// awaitSync waits until the broker reports that the present end of its log is synced, and returns
// that offset.
func (b *loneBroker) awaitSync() int64 {
	b.T.Helper()
	target, err := b.LogEnd()
	interop.Must(b.T, err)
	interop.Await(b.T, "a sync of the log", func() error {
		synced := b.syncedOffset()
		return interop.Unless(synced >= target, "the log is synced up to offset %d, want %d", synced, target)
	})
	return target
}

// syncedOffset returns an offset up to which the log is synced, according to the broker.
func (b *loneBroker) syncedOffset() int64 {
	b.T.Helper()
	response, err := b.Call(wire.RequestGetBrokerRuntimeInfo, nil, "")
	interop.Must(b.T, err)
	var info wire.KVTable
	interop.Must(b.T, wire.DecodeBody(response.Body, &info))
	end, err := strconv.ParseInt(info.Table["commitLogMaxOffset"], 10, 64)
	interop.Must(b.T, err)
	unsynced, err := humanize.ParseBytes(info.Table["remainHowManyDataToFlush"])
	interop.Must(b.T, err)
	// A text such as "1.0 KiB" may have been rounded down, by less than a tenth.
	return end - int64(unsynced+unsynced/10)
}

// forgetLostEnd removes from the history the messages that ASYNC_FLUSH was allowed to lose. These
// are after the offset synced, and also after the last message that has survived. So the checker
// still objects to a gap in the log, and to the loss of a synced message.
func (b *loneBroker) forgetLostEnd(synced int64) {
	lostFrom := synced
	if log := b.traffic.Stored(b.Replica); len(log) > 0 {
		lostFrom = max(synced, log[len(log)-1].Phy+1)
	}
	history := &b.traffic.History
	history.Acked = slices.DeleteFunc(history.Acked, func(a interop.Acknowledgement) bool { return a.Phy >= lostFrom })
	history.Consumed = slices.DeleteFunc(history.Consumed, func(p interop.Placement) bool { return p.Phy >= lostFrom })
}

// changeBootID makes the machine look restarted until the test ends. It mounts a file over the
// kernel's boot id, which affects only the suite's own mount namespace.
func changeBootID(t *testing.T) {
	t.Helper()
	const bootID = "/proc/sys/kernel/random/boot_id"
	interop.RequireRoot(t)
	id, err := os.ReadFile("/proc/sys/kernel/random/uuid")
	interop.Must(t, err)
	file := filepath.Join(t.TempDir(), "boot_id")
	interop.Must(t, os.WriteFile(file, id, 0o444))
	interop.Must(t, syscall.Mount(file, bootID, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { interop.Must(t, syscall.Unmount(bootID, syscall.MNT_DETACH)) })
}
