package datadir

import (
	"fmt"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// indexInfo is the directory entry of an index file.
type indexInfo struct {
	Name string
	size int64
}

// inspectIndex lists the index files. They must have the configured size, which determines where
// slots and items are.
func (lay *Layout) inspectIndex(fsys sysio.FS, set base.Settings) error {
	if set.Index.Items == 0 {
		return nil
	}
	entries, err := base.ReadDirIfExists(fsys, set.IndexDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	for _, e := range entries {
		switch path := filepath.Join(set.IndexDir, e.Name); {
		case e.Dir:
		case !format.IsIndexFileName(e.Name):
			lay.warn("%s is not an index file and is ignored", path)
		default:
			lay.Index = append(lay.Index, indexInfo{e.Name, e.Size})
		}
	}
	return lay.checkIndexSizes(set)
}

// checkIndexSizes rejects files of the wrong size. It accepts a short file that is the newest after
// a crash, or whose siblings have the right size; Index.Recover rebuilds from there.
func (lay *Layout) checkIndexSizes(set base.Settings) error {
	want := set.Index.FileBytes()
files:
	for i, f := range lay.Index {
		if f.size == want || lay.Crashed && i == len(lay.Index)-1 && f.size < want {
			continue
		}
		err := &base.RefusedError{Path: filepath.Join(set.IndexDir, f.Name),
			Reason: fmt.Sprintf("file has %d bytes, expected %d (40 + 4*maxHashSlotNum + 20*maxIndexNum); "+
				"configure the values it was created with, or move the directory away to rebuild the index from the log", f.size, want)}
		for _, other := range lay.Index {
			if other.size == want && f.size < want {
				lay.warn("%s has %d bytes of %d: it is truncated; rebuilding the index from there",
					filepath.Join(set.IndexDir, f.Name), f.size, want)
				continue files
			}
			if other.size == want {
				err.Repairable = true
				err.Reason = fmt.Sprintf("file has %d bytes, expected %d (maxHashSlotNum, maxIndexNum): it is corrupt; "+
					"to rebuild the index, run peregrine dump --repair --yes (which keeps the old files) or move the directory away",
					f.size, want)
			}
		}
		return err
	}
	return nil
}

// ReadIndexHeader reads the header of an index file. Missing bytes read as zeros.
func ReadIndexHeader(fsys sysio.FS, path string) (format.IndexHeader, error) {
	var b [format.IndexHeaderBytes]byte
	err := base.ReadPrefix(fsys, path, b[:])
	return format.DecodeIndexHeader(b[:]), err
}
