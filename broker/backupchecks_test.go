package broker_test

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/backup"
	"peregrine/store/snapshot"
	"peregrine/wire"
)

// altered is a replica whose responses to ReadLog are changed on their way.
type altered struct {
	*source
	alter func(extent *backup.Extent, data []byte)
}

func (a altered) ReadLog(ctx context.Context, offset int64, n int) (backup.Extent, []byte, error) {
	extent, data, err := a.source.ReadLog(ctx, offset, n)
	a.alter(&extent, data)
	return extent, data, err
}

func TestBackupPassesOverASlaveThatDiffers(t *testing.T) {
	t.Parallel()
	master, slave := Start(t, AsReplica(), With(smallLog...)).Pair()
	sendLarge(master, "a", 4)
	for warning, alter := range map[string]func(*backup.Extent, []byte){
		"lacks the oldest messages":             func(e *backup.Extent, _ []byte) { e.First += e.SegmentBytes },
		"does not have the state of its master": func(e *backup.Extent, _ []byte) { e.History += "x" },
		"lacks the newest messages":             func(_ *backup.Extent, data []byte) { clear(data) },
	} {
		result, warnings, err := trySave(t, faultfs.New(), sourceOf(t, "master", master), altered{sourceOf(t, "slave", slave), alter})
		if err != nil || result.Source.String() != "master" || !strings.Contains(warnings, warning) {
			t.Errorf("the backup from %v has ended with %v, and warned %q instead of %q", result.Source, err, warnings, warning)
		}
	}
}

// A replica without its master's tables would give a backup without topics, groups and users.
func TestBackupRefusesAnIncompleteReplica(t *testing.T) {
	t.Parallel()
	b := Start(t)
	if err := (snapshot.Dir{FS: b.Disk, Root: "/data"}).MarkIncomplete(); err != nil {
		t.Fatal(err)
	}
	_, _, err := trySave(t, faultfs.New(), sourceOf(t, "master", b))
	expectError(t, err, "has yet to get its master's topics")
}

// The restart adds nothing to the log, so that no request for the log follows the snapshot.
func TestBackupNoticesARestartBeforeItsSnapshot(t *testing.T) {
	t.Parallel()
	b := Start(t, With(smallLog...))
	sendLarge(b, "a", 1)
	master := sourceOf(t, "master", b)
	_, _, err := trySave(t, faultfs.New(), master.once(wire.RequestGetBackupSnapshot, 0, func() {
		b.Restart(b.Disk.(*faultfs.FS).Kill())
		master.addr = b.Addr
	}))
	expectError(t, err, "has restarted")
}

// Without these files, a restored broker would refuse its own log, serve without a password, or
// lack the settings of its name server.
func TestBackupHasTheFilesOfItsNode(t *testing.T) {
	t.Parallel()
	b, target := Start(t), faultfs.New()
	paths := []string{"/data/peregrine.sizes", "/data/config/acl.plain", "/data/namesrv/kvConfig.json"}
	for _, path := range paths {
		err := errors.Join(b.Disk.MkdirAll(filepath.Dir(path), 0o700), sysio.ReplaceWith(b.Disk, path, 0o600, []byte(path)))
		if err != nil {
			t.Fatal(err)
		}
	}
	save(t, target, sourceOf(t, "master", b))
	err := tryRestore(t, target, b)
	for _, path := range paths {
		if got := filesOf(target, "/data")[path]; err != nil || got != path {
			t.Errorf("the restore has ended with %v, and %s has %q", err, path, got)
		}
	}
}

func TestRestoreNeedsRoomTimeAndAMatchingBackup(t *testing.T) {
	t.Parallel()
	b, target := Start(t, With(smallLog...)), faultfs.New()
	sendLarge(b, "a", 7)
	save(t, target, sourceOf(t, "master", b))
	expectRefused := func(ctx context.Context, disk *faultfs.FS, isOfCluster bool, text string) {
		t.Helper()
		c := *b.Config
		c.BrokerName = "other"
		c.EnableControllerMode = isOfCluster
		o := restoreOptions(disk, b)
		o.Config = &c
		_, err := backup.Restore(ctx, o)
		if expectError(t, err, text); len(filesOf(disk, "/data")) > 0 {
			t.Errorf("the store has files, although %v", err)
		}
	}
	expectRefused(t.Context(), target.Kill(), true, "is a backup of broker test, but brokerName is other")

	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	expectRefused(interrupted, target.Kill(), false, "canceled")

	full := target.Kill()
	full.SetCapacity(1<<20, 1<<20)
	expectRefused(t.Context(), full, false, "use a larger disk")

	// The snapshot of another run takes the place of the first snapshot.
	first := filesOf(target, backupDir)
	sendLarge(b, "b", 1)
	second := save(t, target, sourceOf(t, "master", b))
	later := filesOf(target, backupDir)[backupDir+"/test/"+second.Snapshot]
	for path, content := range first {
		if strings.Contains(path, "snapshot-") {
			content = later
		}
		testutil.Must(t, sysio.ReplaceWith(target, path, 0o600, []byte(content)))
	}
	expectRefused(t.Context(), target, false, "the log is not the one that the snapshot needs")
}

// The reservation stands for the responses to readers that have stalled, and leaves room for none.
func TestReadOfTheLogWaitsForRoomForItsResponse(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const budgetBytes = 32 << 20
		b := Start(t, WithOptions(WithNetworkBudget(budgetBytes)), With("peregrine.eventLoops=1"))
		sendLarge(b, "a", 20)
		loop := b.Parts().Front.Loops()[0]
		var holder *frontend.Conn
		loop.Post(frontend.TaskFunc(func() {
			holder = slices.Collect(loop.Conns)[0]
			holder.Net.Reserve(budgetBytes, true)
		}))
		b.Settle()
		began := time.Now()
		time.AfterFunc(time.Second, func() { loop.Post(frontend.TaskFunc(func() { holder.Net.Release(budgetBytes, true) })) })
		reader := sourceOf(t, "master", b)
		_, _, err := reader.ReadLog(t.Context(), 0, 0)
		testutil.Must(t, err)
		testutil.Equal(t, "whether a read without a body has waited", time.Since(began) >= time.Second, false)
		_, data, err := reader.ReadLog(t.Context(), 0, 300_000)
		testutil.Must(t, err)
		testutil.Equal(t, "whether a large read has waited", time.Since(began) >= time.Second, true)
		testutil.Equal(t, "the bytes", len(data), 300_000)
	})
}
