package broker_test

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/backup"
	"peregrine/wire"
)

const basesDir = "/data/peregrine.bases"

// nextMoment returns a moment that nothing is near to. It leaves the time for a base snapshot.
func nextMoment() time.Time {
	time.Sleep(8 * time.Second)
	defer time.Sleep(2 * time.Second)
	return time.Now()
}

func basesOf(b *Broker) []string { return slices.Sorted(maps.Keys(filesOf(b.Disk, basesDir))) }

// sinceOf returns the first moment that a backup lists.
func sinceOf(t *testing.T, target *faultfs.FS) time.Time {
	t.Helper()
	generations, err := backup.List(target, backupDir+"/test")
	testutil.Must(t, err)
	return generations[0].Since
}

// The log has neither the topics, the group, the timer and the compacted message, nor the owed
// message, which retention moves only after the last base snapshot.
func TestFirstBackupReachesBackAfterRetention(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		settings := With(slices.Concat(ExpiringCompaction, []string{"cleanResourceInterval=3600000"})...)
		b, target := Start(t, settings), faultfs.New()
		b.Admin = b.Connect()
		tooEarly := nextMoment()
		b.Admin.CreateWith("Compacted", compacted)
		b.Admin.Put("Compacted", "k=before")
		b.Admin.CreateTopic("Deleted", 2)
		b.Admin.SendTimer("Deleted", "timer", message.PropertyTimerDelayMs, 3_600_000)
		lagBehind(b)
		for range 3 {
			b.Admin.FillLog(b)
		}
		nextMoment()
		b.AwaitRetention(b.Store.Wrote() - b.Store.Wrote()%message.PhyOffset(b.Store.SegmentBytes()))
		b.Admin.Put("Deleted", "k=kept")
		moment := nextMoment()
		testutil.Equal(t, "the base snapshots", len(basesOf(b)), 1)

		b.Admin.DeleteTopic("Deleted")
		b.Admin.Put("Compacted", "k=after")
		commitOffset(b.Admin, "g", "T", 1)
		awaitCompaction(b, 1)
		last := save(t, target, sourceOf(t, "master", b))

		disk := target.Kill()
		o := restoreOptions(disk, b)
		o.Until = tooEarly
		_, err := backup.Restore(t.Context(), o)
		expectError(t, err, "it covers "+sinceOf(t, target).Format(time.DateTime)+" to "+last.Moment().Format(time.DateTime))
		o.Until = moment
		_, err = backup.Restore(t.Context(), o)
		testutil.Must(t, err)
		earlier := Start(t, settings, OnDisk(disk))
		c := earlier.Connect()
		c.ExpectAll("Deleted", "kept")
		c.ExpectAll("Compacted", "before")
		c.ExpectAll("T", "owed")
		offset, _ := earlier.Parts().Offsets.Query([]byte("g"), []byte("T"), 0)
		testutil.Equal(t, "the offset", offset, 0)
		testutil.Equal(t, "the timers", earlier.Parts().Timers.Stats().Pending, 1)
	})
}

// Only one replica was there at the moment: first the master, and after a failover the slave.
func TestBackupTakesTheBaseSnapshotOfEitherReplica(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		first := Start(t, AsReplica(), With(smallLog...))
		first.Promote(1, 1)
		sendLarge(first, "a", 2)
		moment := nextMoment()
		first.Admin.DeleteTopic("T")
		second := Start(t, AsReplica(), With(smallLog...))
		second.CatchUp(2, first, 1, 1)
		expectRestore := func(master, slave *Broker) {
			t.Helper()
			nextMoment()
			target := faultfs.New()
			result := save(t, target, sourceOf(t, "master", master), sourceOf(t, "slave", slave))
			testutil.Equal(t, "the source", result.Source.String(), "slave")
			testutil.Equal(t, "the messages", pulled(restoredUntil(t, target, master, moment)), "aa")
		}
		expectRestore(first, second)
		first.Shutdown()
		second.Promote(2, 2)
		first.Restart(first.Disk)
		first.CatchUp(1, second, 2, 2)
		expectRestore(second, first)
	})
}

// The log loses its end, and gets other records of the same size there.
func TestBaseSnapshotOfAnotherLogIsDeleted(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		grow := func(disk *faultfs.FS, text string) *Broker {
			b := Start(t, With(smallLog...), OnDisk(disk))
			nextMoment()
			sendLarge(b, text, 40)
			nextMoment()
			b.Shutdown()
			return b
		}
		disk := faultfs.New()
		common := basesOf(grow(disk, "a"))
		lost, kept := grow(disk.Kill(), "b"), grow(disk, "c")
		own := basesOf(kept)
		testutil.Equal(t, "the base snapshots of each log", []int{len(common), len(basesOf(lost)), len(own)}, []int{2, 3, 3})
		for path, content := range filesOf(lost.Disk, basesDir) {
			testutil.Must(t, sysio.ReplaceWith(disk, path, 0o600, []byte(content)))
		}
		kept.Restart(disk)
		nextMoment()
		testutil.Equal(t, "the base snapshots", basesOf(kept), own)
	})
}

// An operator adds a topic to topics.json between two runs, so the log has no record of that topic.
func TestRestoreBetweenTwoRunsHasAnEditedTable(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b, target := Start(t, With(smallLog...)), faultfs.New()
		b.Connect().CreateTopic("Logged", 1)
		save(t, target, sourceOf(t, "master", b))
		beforeEdit := nextMoment()
		b.Shutdown()
		const path = "/data/config/topics.json"
		edited := strings.ReplaceAll(filesOf(b.Disk, "/data/config")[path], "Logged", "Edited")
		testutil.Must(t, sysio.ReplaceWith(b.Disk, path, 0o600, []byte(edited)))
		b.Restart(b.Disk)
		afterEdit := nextMoment()
		b.Connect().DeleteTopic("Edited")
		save(t, target, sourceOf(t, "master", b))
		for name, moment := range map[string]time.Time{"Logged": beforeEdit, "Edited": afterEdit} {
			if restoredUntil(t, target, b, moment).Parts().Topics.Find(name) == nil {
				t.Errorf("the topic %s is missing", name)
			}
		}
	})
}

func TestBaseSnapshotsGiveWayToSends(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		b := Start(t, With(smallLog...), With("cleanFileForciblyEnable=false"), OnDisk(disk))
		fillDisk(disk, 80)
		for range 3 {
			sendLarge(b, "a", 40)
			nextMoment()
		}
		all := filesOf(disk, basesDir)
		oldest := basesOf(b)[0]
		leaveRoom := func(bytes int64) {
			room, _ := b.Store.Room()
			usage, _ := disk.DiskUsage("/")
			fillDisk(disk, 0)
			own, _ := disk.DiskUsage("/")
			disk.SetCapacity(usage.Total, usage.Used-own.Used+room-bytes)
			nextMoment()
		}
		testutil.Equal(t, "the base snapshots", len(all), 4)
		leaveRoom(-int64(len(all[oldest])) * 3 / 2)
		room, _ := b.Store.Room()
		testutil.Equal(t, "whether sends have room", room > 0, true)
		if left := basesOf(b); len(left) > 1 || (len(left) == 1 && left[0] != oldest) {
			t.Errorf("%d bytes are free beside %q", room, left)
		}
	})
}

func TestLargeStateGetsNoBaseSnapshotFromASmallLog(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk, written := faultfs.New(), int64(0)
		testutil.Must(t, errors.Join(disk.MkdirAll("/data/namesrv", 0o700),
			sysio.ReplaceWith(disk, "/data/namesrv/kvConfig.json", 0o600, []byte(strings.Repeat("x", 2<<20)))))
		disk.Observe(func(e faultfs.Event) {
			if e.Done && e.Op == faultfs.OpWrite && strings.HasPrefix(e.Path, basesDir) {
				written += e.N
			}
		})
		b := Start(t, With(smallLog...), OnDisk(disk))
		for range 3 {
			sendLarge(b, "a", 10)
			nextMoment()
		}
		target := faultfs.New()
		result := save(t, target, sourceOf(t, "master", b))
		b.Shutdown()
		testutil.Equal(t, "the files", len(basesOf(b)), 0)
		if written == 0 || written > 1<<20 {
			t.Errorf("the attempts have written %d bytes, want up to 1 MiB", written)
		}
		testutil.Equal(t, "the first moment", sinceOf(t, target), result.Moment())
	})
}

func TestBaseSnapshotHasUsersOnlyForAnAdministrator(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b, target := Start(t, With(smallLog...), WithACL(), WithRootAdmin()), faultfs.New()
		nextMoment()
		b.AddUser("reader")
		moment := nextMoment()
		b.AddUser("later")
		save(t, target, sourceOf(t, "master", b, "root", "root-secret"))
		o := restoreOptions(target, b)
		o.Until = moment
		_, err := backup.Restore(t.Context(), o)
		testutil.Must(t, err)
		users := Start(t, With(smallLog...), WithACL(), WithRootAdmin(), OnDisk(target)).Access()
		password, _ := users.Password("reader")
		_, hasLater := users.Password("later")
		testutil.Equal(t, "the users", fmt.Sprint(password, " ", hasLater), "reader-secret false")

		b.Shutdown()
		open, target := Start(t, With(smallLog...), OnDisk(b.Disk)), faultfs.New()
		nextMoment()
		save(t, target, sourceOf(t, "open", open))
		testutil.Equal(t, "whether the backup reaches the moment", sinceOf(t, target).Before(moment), true)
		testutil.Equal(t, "whether the store has a password", b.Disk.(*faultfs.FS).Contains(basesDir, []byte("-secret"), false), true)
		testutil.Equal(t, "whether the backup has a password", target.Contains(backupDir+"/test", []byte("-secret"), false), false)
	})
}

// The broker loses its power at each change of its base snapshots and dies at each request of a
// backup, and the backup's machine loses its power at each change of its disk.
func TestMistakeIsUndoneAfterACrashAtAnyStep(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		var cuts []*faultfs.FS
		cutPower := func(disk *faultfs.FS, dir string) {
			cuts = nil
			disk.Observe(func(e faultfs.Event) {
				if e.Done && strings.HasPrefix(e.Path, dir) && e.Op&(faultfs.OpRename|faultfs.OpSyncDir|faultfs.OpSync) != 0 {
					cuts = append(cuts, disk.PowerCut(NewRand(uint64(len(cuts)))))
				}
			})
		}
		makeMistake := func(disk *faultfs.FS) (*Broker, time.Time) {
			b := Start(t, With(smallLog...), OnDisk(disk))
			nextMoment()
			disk.Observe(nil)
			sendLarge(b, "a", 2)
			moment := nextMoment()
			b.Connect().DeleteTopic("T")
			return b, moment
		}
		expectUndone := func(b *Broker, moment time.Time, target *faultfs.FS) {
			t.Helper()
			save(t, target, sourceOf(t, "master", b))
			earlier := restoredUntil(t, target, b, moment)
			testutil.Equal(t, "the messages", pulled(earlier), "aa")
			earlier.Shutdown()
		}
		disk, target := faultfs.New(), faultfs.New()
		cutPower(disk, basesDir)
		b, moment := makeMistake(disk)
		testutil.Equal(t, "whether the broker was cut", len(cuts) >= 3, true)
		for _, cut := range cuts {
			restarted, moment := makeMistake(cut)
			expectUndone(restarted, moment, faultfs.New())
			testutil.Equal(t, "the base snapshots", len(basesOf(restarted)), 1)
			restarted.Shutdown()
		}

		cutPower(target, backupDir)
		save(t, target, sourceOf(t, "master", b))
		for _, cut := range cuts {
			expectUndone(b, moment, cut)
		}

		for requests, hasDied := 0, true; hasDied; requests++ {
			dying, left, target := sourceOf(t, "master", b), requests, faultfs.New()
			dying.before = func(wire.RequestCode) error {
				if left--; left < 0 {
					return errors.New("killed")
				}
				return nil
			}
			_, warnings, err := trySave(t, target, dying)
			hasDied = left < 0
			if err == nil && warnings == "" && sinceOf(t, target).After(moment) {
				t.Errorf("after %d requests, the backup lacks the moment and does not say so", requests)
			}
			expectUndone(b, moment, target)
		}
	})
}

func TestCorruptBaseSnapshotStopsNoBackup(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b, target := Start(t, With(smallLog...)), faultfs.New()
		nextMoment()
		sendLarge(b, "a", 40)
		moment := nextMoment()
		b.Connect().DeleteTopic("T")
		flipByte(t, b.Disk, basesOf(b)[0], 1000)
		_, warnings, err := trySave(t, target, sourceOf(t, "master", b))
		testutil.Must(t, err)
		testutil.Contains(t, "the warnings", warnings, "is corrupt", "unless the next backup gets them")
		save(t, target, sourceOf(t, "master", b))
		testutil.Equal(t, "the messages", len(pulled(restoredUntil(t, target, b, moment))), 40)
	})
}

// The second branch begins with a base, which must not count as one of the two generations that
// stay.
func TestBaseExpiresAndKeepsNoRunOut(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b, target := Start(t, With(smallLog...)), faultfs.New()
		saveFor := func(keep time.Duration) backup.Result {
			nextMoment()
			result, err := backup.Save(t.Context(), backup.Options{FS: target, Dir: backupDir, Broker: "test", Keep: keep,
				Master: sourceOf(t, "master", b), Progress: func(int64, int64) {}, Warn: func(error) {}})
			testutil.Must(t, err)
			return result
		}
		nextMoment()
		empty := b.Disk.(*faultfs.FS).Kill()
		sendLarge(b, "a", 4)
		good := saveFor(time.Second)
		testutil.Equal(t, "whether the backup reaches back", sinceOf(t, target).Before(good.Time), true)
		b.Restart(empty)
		saveFor(time.Second)
		testutil.Equal(t, "the first moment", sinceOf(t, target), good.Moment())
		testutil.Equal(t, "the messages", pulled(restoredUntil(t, target, b, good.Moment())), "aaaa")
	})
}
