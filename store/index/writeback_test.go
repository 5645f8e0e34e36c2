package index

import (
	"errors"
	"fmt"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

// watchedFile records the ranges whose writeback is started.
type watchedFile struct {
	sysio.File
	ranges [][2]int64
}

func (f *watchedFile) StartWriteback(off, n int64) error {
	f.ranges = append(f.ranges, [2]int64{off, off + n})
	return nil
}

func TestItemsReachTheDeviceInSteps(t *testing.T) {
	const items = 100_000
	disk := faultfs.New()
	x := &Index{fsys: disk, dir: "/s/index", set: storetest.QuietEnv(disk, storetest.Settings("/s")).Settings, endPhy: -1,
		geo: format.IndexGeometry{Slots: 100, Items: 2 * items}}
	if err := errors.Join(disk.MkdirAll(x.set.QueueDir, sysio.DirMode), x.NextFile()); err != nil {
		t.Fatal(err)
	}
	defer x.Close()
	file := &watchedFile{File: x.w.file}
	x.w.file = file
	for i := range items {
		records := []Record{{Phy: message.PhyOffset(i), Topic: []byte("T"), Properties: fmt.Appendf(nil, "KEYS\x01%d\x02", i)}}
		if _, err := x.Add(records); err != nil {
			testutil.Equal(t, "the error of NextFile", x.NextFile(), nil)
		}
	}

	testutil.Equal(t, "steps", len(file.ranges), items*format.IndexItemBytes/sysio.WriteBackBytes)
	end := x.geo.ItemAt(0)
	for _, step := range file.ranges {
		if step[0] != end || step[1]-step[0] > sysio.WriteBackBytes+sysio.PageSize {
			t.Errorf("after offset %d comes the step %v", end, step)
		}
		end = step[1]
	}
}
