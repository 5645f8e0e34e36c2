package datadir

import (
	"fmt"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// indexInfo is an index file as a look at the directory found it.
type indexInfo struct {
	Name string
	size int64
}

// inspectIndex lists the index files. Their length has to be the configured one, else slots and items would be looked for in
// the wrong places. Only the newest may be short after a crash: it is made again.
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

// checkIndexSizes refuses files of another length than the configured one. Where they do not all have the same, one is damaged: what a short
// one has lost, and what is behind it, is made again from the log (Index.Recover).
func (lay *Layout) checkIndexSizes(set base.Settings) error {
	want := set.Index.FileBytes()
files:
	for i, f := range lay.Index {
		if f.size == want || lay.Crashed && i == len(lay.Index)-1 && f.size < want {
			continue
		}
		err := &base.RefusedError{Path: filepath.Join(set.IndexDir, f.Name), Reason: fmt.Sprintf("the file has %d bytes, expected are %d (40 + 4*maxHashSlotNum + 20*maxIndexNum); "+
			"configure what the directory was made with, or move the folder away: the index is made again from the log", f.size, want)}
		for _, other := range lay.Index {
			if other.size == want && f.size < want {
				lay.warn("%s has %d bytes of %d: it was cut short, the index is made again from there", filepath.Join(set.IndexDir, f.Name), f.size, want)
				continue files
			}
			if other.size == want {
				err.Repairable = true
				err.Reason = fmt.Sprintf("the file has %d bytes, expected are %d (maxHashSlotNum, maxIndexNum): it is damaged; "+
					"peregrine dump --repair --yes makes the index again from the log and keeps the files, or move the folder away: a start makes it again", f.size, want)
			}
		}
		return err
	}
	return nil
}

func ReadIndexHeader(fsys sysio.FS, path string) (format.IndexHeader, error) {
	var b [format.IndexHeaderBytes]byte
	err := base.ReadPrefix(fsys, path, b[:])
	return format.DecodeIndexHeader(b[:]), err
}
