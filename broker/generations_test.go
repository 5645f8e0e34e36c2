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

// restoredWith is restored with other options. It also returns the warnings.
func restoredWith(t *testing.T, target *faultfs.FS, like *Broker, change func(*backup.RestoreOptions)) (_ *Broker, warnings string) {
	t.Helper()
	disk := target.Kill()
	o := restoreOptions(disk, like)
	o.Warn = func(err error) { warnings += err.Error() + "\n" }
	change(&o)
	_, err := backup.Restore(t.Context(), o)
	testutil.Must(t, err)
	b := Start(t, With(smallLog...), OnDisk(disk.PowerCut(nil)))
	b.Admin = b.Connect()
	return b, warnings
}

func restoredUntil(t *testing.T, target *faultfs.FS, like *Broker, moment time.Time) *Broker {
	t.Helper()
	b, _ := restoredWith(t, target, like, func(o *backup.RestoreOptions) { o.Until = moment })
	return b
}

// pulled returns the beginnings of the messages of T that can be pulled.
func pulled(b *Broker) (got string) {
	for at := int64(0); at < int64(b.Store.Queue("T", 0).Next()); at++ {
		h := PullHeader("T", 0, at, "*")
		h.MaxMsgNums = 1
		for _, v := range Records(b.T, b.Admin.Pull(h).Body) {
			got += strings.TrimRight(string(v.Body), "\x00")
			at = int64(v.QueueOffset)
		}
	}
	return got
}

func TestRestoreGoesBackToAnyMomentBetweenTwoRuns(t *testing.T) { expectEachMoment(t, true) }

func TestRestoreGoesBackToAnyMomentBeforeTheFirstRun(t *testing.T) { expectEachMoment(t, false) }

// expectEachMoment takes steps that each change another kind of state, and restores to each step.
func expectEachMoment(t *testing.T, hasEarlierRun bool) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b, target := Start(t, With(smallLog...)), faultfs.New()
		b.Admin = b.Connect()
		b.Admin.CreateTopic("T", 1)
		b.UpdateGroup(`{"groupName":"g"}`)
		sendLarge(b, "a", 2)
		first := b.Began.Truncate(time.Second).Add(time.Second)
		if time.Sleep(time.Second); hasEarlierRun {
			save(t, target, sourceOf(t, "master", b))
		}

		describe := func(b *Broker) string {
			b.Settle()
			offset, _ := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0)
			if b.Parts().Topics.Find("T") == nil {
				return fmt.Sprint("no topic, offset ", offset)
			}
			return fmt.Sprint(pulled(b), ", offset ", offset, ", timers ", b.Parts().Timers.Stats().Pending)
		}
		moments := map[time.Time]string{}
		for _, step := range []func(){
			func() {},
			func() { sendLarge(b, "b", 5) },
			func() { commitOffset(b.Admin, "g", "T", 4) },
			func() { b.Admin.SendTimer("Later", "timer", message.PropertyTimerDelayMs, 3_600_000) },
			func() { b.Admin.DeleteTopic("T") },
			func() { b.Admin.CreateTopic("T", 1) },
			func() { sendLarge(b, "c", 1) },
			func() { b.Admin.DeleteTopic("T") },
		} {
			step()
			time.Sleep(3 * time.Second)
			moments[time.Now()] = describe(b)
			time.Sleep(time.Second)
		}
		last := save(t, target, sourceOf(t, "master", b))

		for _, moment := range slices.SortedFunc(maps.Keys(moments), time.Time.Compare) {
			earlier := restoredUntil(t, target, b, moment)
			time.Sleep(time.Second) // the timers are counted once they are copied from the log
			testutil.Equal(t, "the state", describe(earlier), moments[moment])
			if earlier.Parts().Topics.Find("T") != nil {
				before := pulled(earlier)
				sendLarge(earlier, "z", 1)
				earlier.Settle()
				testutil.Equal(t, "the messages", pulled(earlier), before+"z")
				testutil.Equal(t, "the next offset", int(earlier.Store.Queue("T", 0).Next()), len(before)+1)
			}
			earlier.Shutdown()
		}
		for _, outside := range []time.Time{first.Add(-time.Second), last.Moment().Add(time.Second)} {
			o := restoreOptions(target, b)
			o.Until = outside
			_, err := backup.Restore(t.Context(), o)
			expectError(t, err, "it covers "+first.Format(time.DateTime)+" to "+last.Moment().Format(time.DateTime))
		}
	})
}

// The volume of the log is lost. The broker keeps its tables, and so looks like the same store.
func TestRunAfterTheLossOfTheLogKeepsTheOldGeneration(t *testing.T) {
	t.Parallel()
	disk, target := faultfs.New(), faultfs.New()
	b := Start(t, With(smallLog...), OnDisk(disk))
	b.Shutdown()
	empty := disk.Kill()
	b.Restart(disk)
	sendLarge(b, "a", 4)
	good := save(t, target, sourceOf(t, "master", b))
	b.Restart(empty)
	time.Sleep(time.Until(good.Moment()))
	saveAfterALoss(t, target, b)
	for range 3 {
		_, _, err := trySave(t, target, sourceOf(t, "master", b))
		testutil.Must(t, err)
	}
	expectLarge(t, restoredUntil(t, target, b, good.Moment()), "aaaa")
}

func TestGenerationsShareTheirFilesAndExpire(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk, target := faultfs.New(), faultfs.New()
		settings := With("mappedFileSizeCommitLog=1048576")
		b := startSmall(t, disk, settings)
		lagBehind(b)
		sendLarge(b, "a", 5)
		for range 50 {
			b.Admin.MustSend(SendHeader("Unread", 0, ""), make([]byte, 50_000))
		}
		fillDisk(disk, 87)
		time.Sleep(2 * time.Minute)
		fillDisk(disk, 0)
		if b.Store.Retention().MovedBytes < 64<<10 {
			t.Fatalf("%d bytes are moved", b.Store.Retention().MovedBytes)
		}

		master := sourceOf(t, "master", b)
		o := backup.Options{FS: target, Dir: backupDir, Broker: "test", Master: master, Keep: 7 * time.Second,
			Progress: func(int64, int64) {}, Warn: func(err error) { t.Error(err) }}
		var shared int64
		for i := range 20 {
			b.Admin.Put("T", "k=new")
			_, err := backup.Save(t.Context(), o)
			if testutil.Must(t, err); i == 0 {
				shared = bytesOf(target, "state-")
			}
			time.Sleep(1100 * time.Millisecond)
		}
		generations, err := backup.Verify(t.Context(), target, backupDir+"/test", func(int64, int64) {})
		testutil.Must(t, err)
		testutil.Equal(t, "the generations", len(generations), 8)
		testutil.Equal(t, "whether the moved files are shared", shared > 64<<10 && bytesOf(target, "state-") == shared, true)
		again := restored(t, target, b, With(pendingSettings...), settings)
		testutil.Equal(t, "the moved bytes", again.Store.Retention().MovedBytes, b.Store.Retention().MovedBytes)
	})
}

func TestRunAsksTheBrokerOnlyAboutTheLastPiece(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	master := sourceOf(t, "master", b)
	var requests []int
	master.before = func(code wire.RequestCode) error {
		if code == wire.RequestReadLog {
			requests[len(requests)-1]++
		}
		return nil
	}
	for range 40 {
		requests = append(requests, 0)
		sendLarge(b, "a", 1)
		save(t, target, master)
	}
	if slices.Max(requests[30:]) > slices.Max(requests[:10])+2 {
		t.Errorf("the runs have made %v requests", requests)
	}
}

func TestCorruptRecordOfTheBrokerStopsNoBackup(t *testing.T) {
	t.Parallel()
	for name, distance := range map[string]int64{"body": 1000, "size": 1, "magic": 5} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b, target := Start(t, With(smallLog...)), faultfs.New()
			for _, text := range []string{"a", "b", "c", "d"} {
				sendLarge(b, text, 1)
			}
			b.Settle() // the broker must not write or read the byte while it changes
			flipByte(t, b.Disk, "/data/commitlog/"+FirstFile, int64(b.Connect().At("T", 0, 1).PhyOffset)+distance)
			for range 2 {
				_, warnings, err := trySave(t, target, sourceOf(t, "master", b))
				testutil.Must(t, err)
				testutil.Contains(t, "the warnings of the backup", warnings, "of the log are corrupt")
			}
			again, warnings := restoredWith(t, target, b, func(*backup.RestoreOptions) {})
			testutil.Contains(t, "the warnings of the restore", warnings, "their messages are lost")
			testutil.Equal(t, "the messages", pulled(again), "acd")
		})
	}
}

func TestBackupTakesACorruptRecordFromAnotherReplica(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(smallLog...)).Pair()
	sendLarge(master, "a", 4)
	slave.Settle()
	flipByte(t, slave.Disk, "/data/commitlog/"+FirstFile, 30_000)
	target := faultfs.New()
	_, warnings, err := trySave(t, target, sourceOf(t, "master", master), sourceOf(t, "slave", slave))
	testutil.Must(t, err)
	testutil.Contains(t, "the warnings", warnings, "slave has a corrupt log", "going on with master")
	expectLarge(t, restored(t, target, master, With(smallLog...)), "aaaa")
}

// The damage leaves the time of the file alone, as a failing disk does.
func TestDamagedFileOfABackupIsNamedAndReplaced(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	master := sourceOf(t, "master", b)
	sendLarge(b, "a", 7)
	// With a Keep of 0 the backup has no base, which could stand in for the damaged snapshot.
	_, err := backup.Save(t.Context(), backup.Options{FS: target, Dir: backupDir, Broker: "test", Master: master,
		Progress: func(int64, int64) {}})
	testutil.Must(t, err)
	for path, content := range filesOf(target, backupDir) {
		info, err := target.Stat(path)
		testutil.Must(t, err)
		for name, damage := range map[string]func(*faultfs.FS){
			"changed": func(disk *faultfs.FS) { flipByte(t, disk, path, int64(len(content)-2)) },
			"short":   func(disk *faultfs.FS) { _ = sysio.ReplaceWith(disk, path, 0o600, []byte(content[:len(content)/2])) },
			"missing": func(disk *faultfs.FS) { _ = disk.Remove(path) },
		} {
			disk := target.Kill()
			disk.SetClock(func() time.Time { return info.ModTime })
			damage(disk)
			if strings.HasSuffix(path, ".json") { // it has a copy
				testutil.Must(t, tryRestore(t, disk, b))
				continue
			}
			expectError(t, tryRestore(t, disk, b), "the backup is damaged: "+path)
			if left := filesOf(disk, "/data"); len(left) > 0 {
				t.Errorf("%s is %s, and the restore has left %q", path, name, slices.Collect(maps.Keys(left)))
			}
			listed, err := backup.Verify(t.Context(), disk, backupDir+"/test", func(int64, int64) {})
			testutil.Must(t, err)
			testutil.Contains(t, "the problems", fmt.Sprint(listed[0].Problems), path)

			_, warnings, err := trySave(t, disk, master)
			if err := errors.Join(err, tryRestore(t, disk, b)); err != nil || !strings.Contains(warnings, path) {
				t.Errorf("%s was %s: %v, with the warnings %q", path, name, err, warnings)
			}
		}
	}
}

func TestRestoreCanSkipWhatIsDamaged(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	for _, text := range strings.Fields("a b c d e f g h") {
		sendLarge(b, text, 1)
		save(t, target, sourceOf(t, "master", b))
	}
	var pieces, snapshots []string
	for _, path := range slices.Sorted(maps.Keys(filesOf(target, backupDir))) {
		if content := filesOf(target, backupDir)[path]; strings.Contains(path, "/log-") && len(content) > 20_000 {
			pieces = append(pieces, path)
		} else if strings.Contains(path, "/snapshot-") {
			snapshots = append(snapshots, path)
		}
	}
	flipByte(t, target, pieces[1], 10_000)
	testutil.Must(t, errors.Join(target.Remove(pieces[4]), target.Remove(snapshots[7])))
	expectError(t, tryRestore(t, target.Kill(), b), "--skip-damaged")
	again, warnings := restoredWith(t, target, b, func(o *backup.RestoreOptions) { o.SkipsDamaged = true })
	testutil.Contains(t, "the warnings", warnings, pieces[1], pieces[4], snapshots[7])
	testutil.Equal(t, "the messages", pulled(again), "acdfgh")
}
