package sysio_test

import (
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
)

func TestResidentSeesOneMissingPage(t *testing.T) {
	osPageSize := int64(os.Getpagesize())
	const pages, missing = 600, 500 // needs several mincore calls
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	must(t, f.Truncate(pages*osPageSize))
	for i := range int64(pages) {
		if i != missing { // an unread hole is not resident
			_, err := f.WriteAt(make([]byte, osPageSize), i*osPageSize)
			must(t, err)
		}
	}
	m, err := f.Map(pages * osPageSize)
	must(t, err)
	hole := missing * osPageSize
	if before, into, after := m.Resident(1, hole-1), m.Resident(1, hole), m.Resident(hole+osPageSize, 1); !before || into || !after {
		t.Errorf("before the hole %v, one byte into it %v, after it %v", before, into, after)
	}
	if allocs := testing.AllocsPerRun(10, func() { m.Resident(0, hole) }); allocs != 0 {
		t.Errorf("%v allocations", allocs)
	}
	must(t, m.Unmap())
	if m.Resident(0, 1) {
		t.Error("resident after Unmap")
	}
}
