package store

import (
	"io/fs"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/storetest"
)

func TestNewStoreTakesLittleDisk(t *testing.T) {
	root := t.TempDir()
	s := openTest(t, sysio.OS{}, configured(t, sysio.OS{}, "storePathRootDir="+root))
	defer s.abandon()
	send(t, s, s.Queue("T", 0), "first")
	noError(t, s.index.NextFile())
	s.log.AwaitAllocator()
	var used int64
	noError(t, filepath.Walk(root, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			used += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return err
	}))
	if used > 150e6 {
		t.Errorf("%d bytes allocated", used)
	}
}

// Creating a queue takes constant work, and one that was never used is not saved.
func TestUnusedQueuesAreCheap(t *testing.T) {
	const queues = 20_000
	fsys, set := faultfs.New(), storetest.Settings("/s")
	s := openTest(t, fsys, set)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for id := range message.QueueID(queues) {
		s.Queue("T", id)
	}
	runtime.ReadMemStats(&after)
	if each := (after.TotalAlloc - before.TotalAlloc) / queues; each > 2000 {
		t.Errorf("%d bytes allocated per queue", each)
	}
	closeTest(t, s, true)
	s = openTest(t, fsys, set)
	defer s.abandon()
	if n := s.Recovery().Queues; n != 0 {
		t.Errorf("%d queues after a restart", n)
	}
}
