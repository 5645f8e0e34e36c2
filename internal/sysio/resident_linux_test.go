package sysio_test

import (
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestResidentSeesOneMissingPage(t *testing.T) {
	osPageSize := int64(os.Getpagesize())
	const pages, missing = 600, 500 // needs several mincore calls
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	testutil.Must(t, f.Truncate(pages*osPageSize))
	for i := range int64(pages) {
		if i != missing { // an unread hole is not resident
			_, err := f.WriteAt(make([]byte, osPageSize), i*osPageSize)
			testutil.Must(t, err)
		}
	}
	m, err := f.Map(pages * osPageSize)
	testutil.Must(t, err)
	hole := missing * osPageSize
	if before, into, after := m.Resident(1, hole-1), m.Resident(1, hole), m.Resident(hole+osPageSize, 1); !before || into || !after {
		t.Errorf("before the hole %v, one byte into it %v, after it %v", before, into, after)
	}
	if allocs := testing.AllocsPerRun(10, func() { m.Resident(0, hole) }); allocs != 0 {
		t.Errorf("%v allocations", allocs)
	}
	testutil.Must(t, m.Unmap())
	if m.Resident(0, 1) {
		t.Error("resident after Unmap")
	}
}

func TestIsCachedSeesAMissingPageWithoutReadingIt(t *testing.T) {
	page := int64(os.Getpagesize())
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	// The second round looks at a part of the file that did not exist at the first question.
	for _, written := range []int64{0, 1024 * page} {
		testutil.Must(t, f.Truncate(written+2*page)) // an unread hole is not cached
		_, err := f.WriteAt(make([]byte, page), written)
		testutil.Must(t, err)
		testutil.Equal(t, "the written page is cached", sysio.IsCached(f, written+1, page-1), true)
		testutil.Equal(t, "a range that reaches the hole is cached", sysio.IsCached(f, written+1, page), false)
		testutil.Equal(t, "the hole is cached after that question", sysio.IsCached(f, written+page, 1), false)
	}
	testutil.Equal(t, "a range past the end is cached", sysio.IsCached(f, 4096*page, 1), true)
}
