package store

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

func loadConfig(t *testing.T, settings ...string) *config.Config {
	t.Helper()
	// The tests append and dispatch without a flusher, so their records must not wait for a sync.
	args := []string{"storePathRootDir=/s", "flushDiskType=ASYNC_FLUSH"}
	c, _, err := config.Load(append(args, settings...), func(string) string { return "" }, os.ReadFile)
	noError(t, err)
	return c
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// configured returns the settings that Open would use, without timers.
func configured(t *testing.T, fsys sysio.FS, settings ...string) base.Settings {
	t.Helper()
	c, sizes, err := fitSizes(fsys, loadConfig(t, settings...))
	noError(t, err)
	set, err := settingsOf(c)
	noError(t, err)
	set.NewSizes, set.TickEvery, set.Retention.Interval, set.Retention.FilePause = sizes, 0, 0, 0
	return set
}

func TestDiskLimits(t *testing.T) {
	for _, c := range []struct {
		diskGB, percent  int64
		settings         string
		rejects, deletes bool
	}{
		{200, 91, "", false, false},
		{200, 91, "diskMaxUsedSpaceRatio=88", false, false},
		{200, 97, "", false, true},
		{200, 99, "", true, true},
		{10, 70, "", false, false},
		{10, 91, "", true, true},
		{200, 91, "diskSpaceWarningLevelRatio=90", true, true},
		{200, 91, "diskSpaceCleanForciblyRatio=85", false, true},
		{10, 98, "diskSpaceWarningLevelRatio=99", false, true},
		{10, 91, "diskSpaceCleanForciblyRatio=97", false, false},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			fsys := faultfs.New()
			set := configured(t, fsys, strings.Fields(c.settings+" mappedFileSizeCommitLog=65536 mappedFileSizeConsumeQueue=4000")...)
			s := openTest(t, fsys, set)
			sendAll(t, s, "T", strings.Repeat("x", 40_000), 3, true)
			closeTest(t, s, true)
			fsys.SetCapacity(c.diskGB*1e9, c.diskGB*1e7*c.percent)
			var lines testutil.Log
			s = openLogged(t, fsys, set, &lines)
			s.cleaner.pass()
			warned := lines.Count("unexpired messages will be deleted") > 0
			if err := s.AppendError(); (err != nil) != c.rejects || (s.MinPhy() > 0) != c.deletes || warned {
				t.Errorf("appends: %v; the log starts at %d\n%s", err, s.MinPhy(), &lines)
			}

			// Only a broker that may delete unconsumed messages warns at its start.
			closeTest(t, s, true)
			set.Retention.Forcing = base.ForceAlways
			s = openLogged(t, fsys, set, &lines)
			defer closeTest(t, s, true)
			testutil.Equal(t, "warned", lines.Count("unexpired messages will be deleted") > 0, c.deletes)
			s.Configure(loadConfig(t, "diskSpaceWarningLevelRatio=100"))
			s.tick()
			noError(t, s.AppendError())
		})
	}
}

func TestRetentionBeginsEarlyForAFastProducer(t *testing.T) {
	for settings, deletesEarly := range map[string]bool{
		"": true, "diskSpaceCleanForciblyRatio=85": false, "cleanFileForciblyEnable=true": false,
	} {
		fsys := faultfs.New()
		fsys.SetCapacity(64<<20, 32<<20)
		set := configured(t, fsys, strings.Fields(settings+" mappedFileSizeCommitLog=2097152 mappedFileSizeConsumeQueue=4000")...)
		s := openTest(t, fsys, set)
		sendAll(t, s, "T", strings.Repeat("x", 100_000), 130, false)
		s.log.AwaitAllocator()
		testutil.Equal(t, "whether the disk is above the ratio", s.cleaner.pressure().needsSpace, false)
		testutil.Equal(t, "whether the disk fills soon with "+settings, s.cleaner.pressure().fillsSoon, deletesEarly)

		// Neither a producer that has stopped nor the log of an earlier run counts as growth.
		s.tick()
		s.tick()
		testutil.Equal(t, "whether an idle disk fills soon", s.cleaner.pressure().fillsSoon, false)
		closeTest(t, s, false)
		s = openTest(t, fsys, set)
		testutil.Equal(t, "whether the disk fills soon after a start", s.cleaner.pressure().fillsSoon, false)
		s.abandon()
	}
}

func TestStartOnFullDisk(t *testing.T) {
	fsys, set := faultfs.New(), storetest.Settings("/s")
	s := openTest(t, fsys, set)
	sendAll(t, s, "T", "m", 2, true)
	closeTest(t, s, true)
	fsys.SetCapacity(1<<30, 1<<30)
	for range 2 {
		s = openTest(t, fsys, set)
		expectBodies(t, s, "T", "m0", "m1")
		var full *DiskFullError
		if err := s.AppendError(); !errors.As(err, &full) || full.Free != 0 || full.Needed < 1<<30/10 {
			t.Errorf("appends: %v", err)
		}
		closeTest(t, s, true)
	}
}

func TestPreallocationLeavesRoom(t *testing.T) {
	fsys := faultfs.New()
	fsys.SetCapacity(64<<20, 0)
	s := openTest(t, fsys, configured(t, fsys, "mappedFileSizeCommitLog=33554432"))
	defer s.abandon()
	sendAll(t, s, "T", strings.Repeat("x", 4e6), 3, false)
	s.log.AwaitAllocator()
	if s.tick(); s.Retention().UsedPercent > 35 || s.Health() != nil {
		t.Errorf("12 MB take %d %% of the disk; health: %v", s.Retention().UsedPercent, s.Health())
	}
	noError(t, fsys.CheckSpace())
}

// With default settings a small disk indexes its messages, recovers from filling up, and still
// opens once it has grown.
func TestSmallDisk(t *testing.T) {
	fsys := faultfs.New()
	fsys.SetCapacity(200<<20, 150<<20)
	s := openIndexed(t, fsys, configured(t, fsys))
	q := s.Queue("T", 0)
	sendIndexed(t, s, q, "u", "k", "")
	follow(t, s, 0)
	batch := []Message{newMessage(q, strings.Repeat("x", 4e6))}
	for batch[0].Err == nil {
		s.Append(batch)
	}
	if !errors.Is(batch[0].Err, ErrDiskFull) {
		t.Fatal(batch[0].Err)
	}
	_, err := s.log.Sync(s.Wrote())
	noError(t, err)
	mustDispatch(t, s, 0)
	for range 2 {
		s.tick()
		s.cleaner.pass()
	}
	testutil.Eventually(t, "appends to resume", func() bool { s.tick(); s.Append(batch); return batch[0].Err == nil })
	closeTest(t, s, false)
	fsys.SetCapacity(0, 0)
	noError(t, Check(fsys, loadConfig(t)))
}

// The index gets its blocks in steps, and never writes past them.
func TestIndexGrowsInSteps(t *testing.T) {
	fsys := faultfs.New()
	s := openIndexed(t, fsys, storetest.Settings("/s", withIndex(10, 500_000)))
	defer s.abandon()
	for range 12 {
		sendIndexed(t, s, s.Queue("T", 0), "u", strings.Repeat("k ", 9999), "")
	}
	follow(t, s, 0)
	noError(t, fsys.CheckSpace())
	if u, _ := fsys.DiskUsage("/s"); u.Used > 5<<20 || s.index.Stats().Items != 120_000 {
		t.Errorf("%d bytes used for %+v", u.Used, s.index.Stats())
	}
}

func TestHotMemorySettings(t *testing.T) {
	fsys := faultfs.New()
	s := openTest(t, fsys, configured(t, fsys, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=100000",
		"peregrine.hotWindowMaxBytes=10000", "peregrine.hotUnitsMaxBytes=1048576"))
	defer s.abandon()
	sendAll(t, s, "T", strings.Repeat("x", 10_000), 3, true)
	if s.tick(); s.IsHot(s.Wrote()-10_001) || !s.IsHot(s.Wrote()-10_000) {
		t.Error("the hot window does not have the configured size")
	}
	units, rings := make([]Unit, 4096), 0
	for id := range message.QueueID(20) {
		noError(t, s.Queue("U", id).AppendUnits(0, units))
		if _, hot := s.Queue("U", id).Units(units, 0); hot {
			rings++
		}
	}
	if rings != 9 { // the tenth would exceed its share
		t.Errorf("%d full rings of 96 KiB in 1 MiB", rings)
	}
}

// The log stops growing just below the limit for sends, which must count as a full disk too.
func TestDiskFilledByTheLogStaysUnhealthyAndStartsRetention(t *testing.T) {
	testutil.InVirtualTime(t, func(t *testing.T) {
		fsys := faultfs.New()
		fsys.SetCapacity(200<<20, 173<<20)
		s := openTest(t, fsys, configured(t, fsys))
		defer s.abandon()
		for batch := []Message{newMessage(s.Queue("T", 0), strings.Repeat("x", 4e6))}; batch[0].Err == nil; {
			s.Append(batch)
		}
		for range 3 {
			s.tick()
			time.Sleep(20 * time.Millisecond) // the allocator retries
		}
		if s.cleaner.onInterval(); !errors.Is(s.Health(), ErrDiskFull) || !s.cleaner.began.Load() {
			t.Errorf("health: %v; retention began: %v", s.Health(), s.cleaner.began.Load())
		}
		fsys.SetCapacity(200<<20, 0)
		testutil.Eventually(t, "health", func() bool { s.tick(); return s.Health() == nil })
	})
}

func TestPercentForMove(t *testing.T) {
	for _, c := range []struct {
		diskGiB, owedMiB int64
		want             int
	}{{100, 1024, 0}, {15, 1024, 0}, {10, 1024, 5}, {10, 600, 0}, {5, 1024, 20}, {4, 1024, 28}, {2, 1024, 0}, {0, 1024, 0}} {
		testutil.Equal(t, fmt.Sprint(c), percentForMove(sysio.Usage{Usable: c.diskGiB << 30}, c.owedMiB<<20), c.want)
	}
}
