package sysio_test

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestPunchHoleZeroesAndFreesBlocks(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), string(bytes.Repeat([]byte{7}, 4*sysio.PageSize)))
		defer f.Close()
		p := f.(interface{ PunchHole(off, n int64) error })
		err := p.PunchHole(100, 2*sysio.PageSize)
		if errors.Is(err, errors.ErrUnsupported) {
			return // not supported in the temporary directory
		}
		testutil.Must(t, err)
		got := content(t, fsys, f.Name())
		if len(got) != 4*sysio.PageSize {
			t.Fatalf("%d bytes", len(got))
		}
		for i, c := range []byte(got) {
			if zero := i >= 100 && i < 100+2*sysio.PageSize; zero != (c == 0) {
				t.Fatalf("byte %d is %d", i, c)
			}
		}
		if err := p.PunchHole(0, 0); !errors.Is(err, sysio.ErrRange) {
			t.Errorf("an empty hole: %v", err)
		}
		if x, ok := fsys.(*faultfs.FS); ok {
			// One whole page lies in the hole; the others keep their blocks.
			if u, _ := x.DiskUsage("/"); u.Used != 3*sysio.PageSize {
				t.Errorf("%d bytes used", u.Used)
			}
			testutil.Must(t, f.Datasync())
			testutil.Must(t, x.SyncDir(dir))
			testutil.Must(t, x.SyncDir("/"))
			if at(t, x.PowerCut(nil), f.Name(), 200, 2) != "\x00\x00" {
				t.Error("the hole is not durable after a sync")
			}
		}
	})
}
