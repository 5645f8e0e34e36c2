package store

import (
	"io/fs"
	"maps"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// adviceDisk records whether the last advice for each file was random.
type adviceDisk struct {
	sysio.FS
	mu     sync.Mutex
	random map[string]bool
}

type adviceFile struct {
	sysio.File
	disk *adviceDisk
	path string
}

func (d *adviceDisk) OpenFile(path string, flag int, mode fs.FileMode) (sysio.File, error) {
	f, err := d.FS.OpenFile(path, flag, mode)
	if err != nil {
		return nil, err
	}
	return adviceFile{f, d, path}, nil
}

func (f adviceFile) AdviseRandom() error { return f.record(true) }
func (f adviceFile) AdviseNormal() error { return f.record(false) }

func (f adviceFile) record(random bool) error {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	f.disk.random[f.path] = random
	return nil
}

// A change of dataReadAheadEnable reaches cached, mapped and later descriptors.
func TestReadAheadChangesAtRunTime(t *testing.T) {
	disk := &adviceDisk{FS: faultfs.New(), random: map[string]bool{}}
	set := storetest.Settings("/s")
	s := openTest(t, disk, set)
	grow := func(files int64) {
		for int64(s.Wrote()) < (files-1)*storetest.SegmentBytes+1 {
			send(t, s, s.Queue("T", 0), strings.Repeat("x", 1000))
		}
	}
	expect := func(files int64, want bool) {
		t.Helper()
		disk.mu.Lock()
		random := maps.Clone(disk.random)
		disk.mu.Unlock()
		for i := range files {
			if path := filepath.Join(set.LogDir, format.FileName(i*storetest.SegmentBytes)); random[path] != want {
				t.Errorf("%s: random is %v", path, !want)
			}
		}
	}
	grow(2)
	closeTest(t, s, true)
	s = openTest(t, disk, set) // maps only the last file
	defer closeTest(t, s, true)
	if _, err := s.ReadAt(make([]byte, 100), 0); err != nil {
		t.Fatal(err)
	}
	disk.mu.Lock()
	clear(disk.random)
	disk.mu.Unlock()
	s.log.SetReadAhead(false)
	expect(2, true)
	grow(6)
	s.log.AwaitAllocator()
	expect(6, true)
	s.log.SetReadAhead(true)
	expect(6, false)
}
