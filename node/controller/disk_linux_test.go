package controller

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"peregrine/admin"
	"peregrine/internal/testutil"
)

// fillDisk makes writes to the open file at path fail until free is called.
func fillDisk(t *testing.T, path string) (free func()) {
	path, err := filepath.EvalSymlinks(path)
	testutil.Must(t, err)
	entries, err := os.ReadDir("/proc/self/fd")
	testutil.Must(t, err)
	for _, entry := range entries {
		if target, _ := os.Readlink("/proc/self/fd/" + entry.Name()); target != path {
			continue
		}
		fd, _ := strconv.Atoi(entry.Name())
		saved, dupErr := unix.Dup(fd)
		full, err := os.OpenFile("/dev/full", os.O_RDWR, 0)
		testutil.Must(t, errors.Join(dupErr, err))
		testutil.Must(t, errors.Join(unix.Dup3(int(full.Fd()), fd, 0), full.Close()))
		return func() { testutil.Must(t, errors.Join(unix.Dup3(saved, fd, 0), unix.Close(saved))) }
	}
	t.Fatal(path, "is not open")
	return nil
}

func TestControllerOutlivesAFullDisk(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	applyID := func(id int64) {
		k.commit(command{Op: opApplyID, Cluster: "c", Name: "a", ID: id, Replica: replica{CheckCode: fmt.Sprint("h:", id)}})
	}
	i := k.leader()
	sick := k.nodes[i]
	free := fillDisk(t, sick.logPath())
	applyID(1)
	testutil.Eventually(t, "the new term", func() bool { return sick.Status().Term == k.nodes[k.leader()].Status().Term })
	testutil.Eventually(t, "the error", func() bool { return errors.Is(sick.Err(), syscall.ENOSPC) })
	if sick.store.mayLead() && time.Since(*sick.store.appendFailed.Load()) < candidacyPause {
		t.Error("the controller would lead again at once")
	}
	if sick.state.get("a") != nil {
		t.Error("the controller has applied an entry that it could not store")
	}

	free()
	k.stop((i + 1) % 3) // the majority now needs it
	applyID(2)
	testutil.Eventually(t, "the recovery", func() bool {
		stored, _ := sick.store.GetUint64([]byte("CurrentTerm"))
		return sick.Err() == nil && stored == sick.Status().Term
	})
}

// Like a controller of an older version, this follower answers heartbeats and refuses entries.
func TestAFollowerThatStoresNoEntriesIsReported(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	c := admin.New(admin.Options{Timeout: time.Minute})
	defer c.Close()
	awaitFaulty := func(want string) {
		testutil.Eventually(t, "the faulty controllers to be: "+want, func() bool {
			members, _, err := c.Controllers(t.Context(), k.nodes[k.leader()].Addr())
			faulty := ""
			for _, m := range members {
				if m.Error != "" {
					faulty += m.ID + " " + m.State
				}
			}
			return err == nil && faulty == want
		})
	}
	testutil.Eventually(t, "all controllers to join", func() bool {
		return errors.Join(k.nodes[0].Err(), k.nodes[1].Err(), k.nodes[2].Err()) == nil
	})
	awaitFaulty("")
	follower := k.nodes[(k.leader()+1)%3]
	free := fillDisk(t, follower.logPath())
	awaitFaulty(follower.self + " follower")
	free()
	awaitFaulty("")
}
