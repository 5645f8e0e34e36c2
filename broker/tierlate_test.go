package broker_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/store/tiered/tiertest"
)

// lateTier holds back the puts of one kind of object, and lets all other requests pass.
type lateTier struct {
	objstore.Store
	late    *tiertest.Store
	kind    string
	passing atomic.Int64 // the number of such puts that still succeed; negative when all do
}

func newLateTier(objects objstore.Store, kind string) *lateTier {
	l := &lateTier{Store: objects, late: &tiertest.Store{Store: objects}, kind: kind + "/"}
	l.late.Set(tiertest.Late)
	l.passing.Store(-1)
	return l
}

func (l *lateTier) Put(ctx context.Context, name string, data []byte) error {
	if strings.HasPrefix(name, l.kind) {
		if l.passing.Load() == 0 {
			return l.late.Put(ctx, name, data)
		}
		l.passing.Add(-1)
	}
	return l.Store.Put(ctx, name, data)
}

// tierRun starts one broker after another on the same disk and tier.
type tierRun struct {
	*Client
	t       *testing.T
	b       *Broker
	disk    *faultfs.FS
	objects objstore.Store
}

// withTier uses tierSettings, unless settings override them.
func withTier(objects objstore.Store, settings ...string) Option {
	return Combine(WithObjects(objects), With(tierSettings("/tier", settings...)...))
}

func tierRunOf(t *testing.T, b *Broker) *tierRun {
	return &tierRun{Client: b.Connect(), t: t, b: b, disk: b.Disk.(*faultfs.FS), objects: b.Options.Objects}
}

// restart replaces the settings of the last start; see withTier.
func (r *tierRun) restart(settings ...string) {
	r.t.Helper()
	r.b.Shutdown()
	r.b = Start(r.t, OnDisk(r.disk), withTier(r.objects, settings...))
	r.Client = r.b.Connect()
}

// restore replaces the disk by one that is restored from the tier, and starts no broker.
func (r *tierRun) restore() {
	r.t.Helper()
	r.b.Shutdown()
	r.disk = faultfs.New()
	if _, err := tiered.Restore(r.t.Context(), tiered.Offline{FS: r.disk, Config: r.b.Config, Objects: r.objects}); err != nil {
		r.t.Fatal(err)
	}
}

// failSyncs makes many attempts, because each claim has a random number.
func (r *tierRun) failSyncs() {
	r.t.Helper()
	for range 30 {
		if r.b.SyncTier(r.t.Context()) == nil {
			r.t.Fatal("the upload has succeeded")
		}
	}
}

func TestLatePutsDoNoHarm(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		kind    string
		passing int64
	}{{"epoch", 0}, {"epoch", 1}, {"round", 0}, {"data", 0}, {"state", 0}} {
		for _, restored := range []bool{false, true} {
			t.Run(fmt.Sprint(c, restored), func(t *testing.T) {
				t.Parallel()
				tier := newLateTier(tiertest.NewMemory(), c.kind)
				r := tierRunOf(t, Start(t, withTier(tier)))
				r.Put("T", "k=a")
				syncTier(r.b)
				r.b.Shutdown()

				tier.passing.Store(c.passing)
				r.restart()
				r.Put("Other", "k=x")
				r.failSyncs()
				r.b.Shutdown()
				tier.passing.Store(-1)
				if restored {
					r.restore()
				}
				r.restart()
				r.Put("T", "k=b")
				offload(r.Client, r.b)

				if tier.late.Complete() == 0 {
					t.Fatal("no put was late")
				}
				r.Put("T", "k=c")
				syncTier(r.b)
				r.restore()
				r.restart()
				syncTier(r.b)
				r.ExpectAll("T", "a b c")
			})
		}
	}
}

// The restore may end the uploads, but must not take back those that were made before it arrived.
func TestLateClaimOfAFailedRestore(t *testing.T) {
	t.Parallel()
	r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
	r.Put("T", "k=a")
	syncTier(r.b)
	tier := newLateTier(r.objects, "epoch")
	tier.passing.Store(0)
	if _, err := tiered.Restore(t.Context(), tiered.Offline{FS: faultfs.New(), Config: r.b.Config, Objects: tier}); err == nil {
		t.Fatal("the restore has succeeded")
	}
	r.Put("T", "k=b")
	syncTier(r.b)
	tier.late.Complete()
	r.restore()
	r.restart()
	expectRecords(r.Client, PullHeader("T", 0, 0, "*"), "0 to 2: 0+1 1+1")
}

// A broker is lost before its first upload, and an empty one replaces it.
func TestLateClaimOfAnEmptyTier(t *testing.T) {
	t.Parallel()
	tier := newLateTier(tiertest.NewMemory(), "epoch")
	tier.passing.Store(0)
	lost := tierRunOf(t, Start(t, withTier(tier)))
	lost.failSyncs()
	lost.b.Shutdown()
	tier.passing.Store(-1)
	b := Start(t, WithClosedPorts(), WithObjects(tier), With(tierSettings("/tier")...))
	tier.late.Complete()
	b.OpenPorts()
	syncTier(b)
}

// The claim names an earlier round than the manifest has, and the log of the later ones is gone.
func TestOwnClaimTakesNoRoundsBack(t *testing.T) {
	t.Parallel()
	for _, restarted := range []bool{false, true} {
		r := tierRunOf(t, Start(t, withTier(tiertest.NewMemory())))
		r.Put("T", "k=a")
		offload(r.Client, r.b)
		if restarted {
			r.b.Shutdown()
		}
		claims, _, _ := r.objects.List(t.Context(), "epoch", "")
		name := claims[len(claims)-1].Name
		claim, _ := r.objects.Get(t.Context(), name, 0, 1<<20)
		const generationEnd = len("epoch/0000000002")
		if err := r.objects.Put(t.Context(), name[:generationEnd]+"999999"+name[generationEnd+6:], claim); err != nil {
			t.Fatal(err)
		}
		if restarted {
			r.restart()
		}
		r.Put("T", "k=b")
		syncTier(r.b)
		r.restore()
		r.restart()
		syncTier(r.b)
		r.ExpectAll("T", "a b")
	}
}

func TestUploadsAreRepeatedAfterTheTierWasUnmounted(t *testing.T) {
	t.Parallel()
	mountPoint := filepath.Join(t.TempDir(), "tier")
	volume := filepath.Join(t.TempDir(), "volume")
	r := tierRunOf(t, Start(t, withTier(objstore.NewDir(sysio.OS{}, mountPoint))))
	r.Put("T", "k=a")
	syncTier(r.b)

	testutil.Must(t, errors.Join(os.Rename(mountPoint, volume), os.Mkdir(mountPoint, 0o700)))
	r.Put("T", "k=b")
	r.failSyncs()
	testutil.Must(t, errors.Join(os.RemoveAll(mountPoint), os.Rename(volume, mountPoint)))
	offload(r.Client, r.b)
	r.ExpectAll("T", "a b")
}
