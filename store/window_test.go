package store

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// Data that this run has neither written nor scanned is not hot.
func TestOldLogIsNotHotAfterAStart(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	q := s.Queue("T", 0)
	for s.Wrote() < 3*storetest.SegmentBytes+100 {
		send(t, s, q, strings.Repeat("x", 1000))
	}
	mustDispatch(t, s, 0)
	last := s.Wrote()
	closeTest(t, s, true)
	s = openTest(t, fsys, set)
	defer s.Close(false)
	for range 2 {
		if s.IsHot(last - 2000) {
			t.Error("unread data is reported as hot")
		}
		send(t, s, s.Queue("T", 0), "new")
		if !s.IsHot(last) {
			t.Error("a new record is not hot")
		}
		s.tick()
	}
	buf := make([]byte, 100)
	for _, phy := range []message.PhyOffset{0, storetest.SegmentBytes, last - 50} {
		if n, err := s.ReadAt(buf[:50], phy); n != 50 || err != nil {
			t.Errorf("read at %d: %d, %v", phy, n, err)
		}
	}
}

// dataReadAheadEnable applies to every descriptor that reads the log.
func TestReadAheadSetting(t *testing.T) {
	for _, readAhead := range []bool{true, false} {
		x := faultfs.New()
		var mu sync.Mutex
		advised := map[string]bool{}
		x.Observe(func(e faultfs.Event) {
			if e.Op == faultfs.OpAdvise && e.Done {
				mu.Lock()
				advised[filepath.Base(e.Path)] = true
				mu.Unlock()
			}
		})
		set := storetest.Settings("/s", func(set *base.Settings) { set.ReadAhead = readAhead })
		s := openTest(t, x, set)
		q := s.Queue("T", 0)
		for s.Wrote() < 3*storetest.SegmentBytes {
			send(t, s, q, strings.Repeat("x", 1000))
		}
		closeTest(t, s, true)
		s = openTest(t, x, set)
		if _, err := s.ReadAt(make([]byte, 100), 0); err != nil { // cold: through the cache of descriptors
			t.Fatal(err)
		}
		closeTest(t, s, true)
		for i := range 3 {
			if name := format.FileName(int64(i) * storetest.SegmentBytes); advised[name] == readAhead {
				t.Errorf("dataReadAheadEnable=%v: %s is advised: %v", readAhead, name, advised[name])
			}
		}
	}
}

func TestMappingSettings(t *testing.T) {
	of := func(lines ...string) base.Settings {
		cfg, _, err := config.Load(append([]string{"storePathRootDir=/s"}, lines...), func(string) string { return "" }, os.ReadFile)
		if err != nil {
			t.Fatal(err)
		}
		set, err := settingsOf(cfg)
		if err != nil {
			t.Fatal(err)
		}
		return set
	}
	if set := of(); set.Warm || set.Pwrite || !set.ReadAhead || set.WarmStepBytes != 16<<20 {
		t.Errorf("defaults: %+v", set)
	}
	if set := of("warmMapedFileEnable=true", "flushLeastPagesWhenWarmMapedFile=3", "dataReadAheadEnable=false"); !set.Warm ||
		set.ReadAhead || set.WarmStepBytes != 3*4096 {
		t.Errorf("set: %+v", set)
	}
	if set := of("warmMapedFileEnable=true", "writeWithoutMmap=true"); !set.Warm || !set.Pwrite {
		t.Errorf("writeWithoutMmap: %+v", set)
	}
	if set := of("flushDiskType=SYNC_FLUSH"); !set.SyncFlush {
		t.Errorf("SYNC_FLUSH: %+v", set)
	}
}
