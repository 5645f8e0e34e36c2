package sysio_test

import (
	"errors"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestNextDataSkipsHoles(t *testing.T) {
	const size = 4 << 20
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), "")
		defer f.Close()
		p := f.(interface {
			NextData(off int64) (int64, error)
		})
		testutil.Must(t, f.Truncate(size))
		testutil.Must(t, f.Allocate(0, size/2))
		_, err := f.WriteAt([]byte{1}, 1<<20+5)
		testutil.Must(t, err)
		for off, last := range map[int64]int64{0: 1<<20 + 5, 1<<20 + 5: 1<<20 + 5, 2 << 20: size, size: size} {
			// A file system may report holes as data, but never data as a hole.
			if at, err := p.NextData(off); err != nil || at < off || at > last {
				t.Errorf("NextData(%d) = %d, %v; at most %d", off, at, err, last)
			}
		}
		if _, err := p.NextData(-1); !errors.Is(err, sysio.ErrRange) {
			t.Errorf("NextData(-1): %v", err)
		}
	})
}
