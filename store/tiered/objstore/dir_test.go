package objstore

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

// hangingFS holds the first OpenFile until release is closed.
type hangingFS struct {
	sysio.FS
	opened  atomic.Int32
	release chan struct{}
}

func (h *hangingFS) OpenFile(name string, flag int, mode fs.FileMode) (sysio.File, error) {
	if h.opened.Add(1) == 1 {
		<-h.release
	}
	return h.FS.OpenFile(name, flag, mode)
}

func TestPutDoesNotOverlapOneThatWasGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &hangingFS{FS: faultfs.New(), release: make(chan struct{})}
		d := NewDir(disk, "/tier")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if d.Put(ctx, "round/a", []byte("a")) == nil || d.Put(t.Context(), "round/a", []byte("a")) == nil {
			t.Error("two puts share a temporary file")
		}
		close(disk.release)
		synctest.Wait()
		if err := d.Put(t.Context(), "round/a", []byte("a")); err != nil {
			t.Error(err)
		}
	})
}

// remoteFS takes a round trip for each stat, as a network file system does.
type remoteFS struct{ sysio.FS }

const roundTrip = 50 * time.Millisecond

func (r remoteFS) Stat(path string) (sysio.Info, error) {
	time.Sleep(roundTrip)
	return r.FS.Stat(path)
}

func (r remoteFS) ReadDir(path string) ([]sysio.Info, error) {
	infos, err := r.FS.ReadDir(path)
	time.Sleep(time.Duration(len(infos)) * roundTrip)
	return infos, err
}

func TestListingOfALargeDirectoryTakesNoRoundTripForEachFile(t *testing.T) {
	root := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		d := NewDir(remoteFS{sysio.OS{}}, root)
		if objects, _, err := d.List(t.Context(), "round", ""); len(objects) > 0 || err != nil {
			t.Fatalf("a missing directory has %d objects: %v", len(objects), err)
		}
		if err := os.Mkdir(filepath.Join(root, "round"), 0o700); err != nil {
			t.Fatal(err)
		}
		var names []string
		for i := range 100 {
			names = append(names, fmt.Sprintf("round/%03d", i))
			if err := os.WriteFile(filepath.Join(root, names[i]), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		written := time.Unix(1_000_000, 0)
		if err := os.Chtimes(filepath.Join(root, names[10]), written, written); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), 10*roundTrip)
		defer cancel()
		objects, more, err := d.List(ctx, "round", names[9])
		if err != nil || more {
			t.Fatalf("more is %v: %v", more, err)
		}
		var listed []string
		for _, o := range objects {
			listed = append(listed, o.Name)
		}
		testutil.Equal(t, "the listing", listed, names[10:])
		if modified, err := objects[0].Modified(ctx); err != nil || !modified.Equal(written) {
			t.Errorf("the first object was modified at %v, want %v: %v", modified, written, err)
		}
	})
}
