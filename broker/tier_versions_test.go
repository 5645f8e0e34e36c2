package broker_test

import (
	"cmp"
	"context"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
)

// versionedStore is a bucket that refuses to delete versions.
type versionedStore struct{ objstore.Store }

func (v versionedStore) Delete(ctx context.Context, name string) error {
	return cmp.Or(v.Store.Delete(ctx, name), objstore.ErrVersionKept)
}

func TestTierThatKeepsVersionsStillExpires(t *testing.T) {
	t.Parallel()
	tier := t.TempDir()
	objects := versionedStore{objstore.NewDir(sysio.OS{}, tier)}
	b := Start(t, WithObjects(objects), With(tierSettings(tier, "peregrine.tierIntervalMs=10")...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateWith("Short", "+reserve.time=1")
	c.Put("Short", "k=a")
	offload(c, b)
	b.Store.SetReserveTime("Short", time.Millisecond)
	testutil.Eventually(t, "the garbage collection", func() bool {
		return len(tierObjects(t, tier, "data/*-*-*-*-1-*")) == 0 && b.Log.Count("NoncurrentVersionExpiration") > 0
	})
	b.Shutdown()
	testutil.Equal(t, "the warnings", b.Log.Count("NoncurrentVersionExpiration"), 1)
}
