package store

import (
	"fmt"
	"path/filepath"

	"peregrine/internal/sysio"
)

// indexInfo is an index file as a look at the directory found it.
type indexInfo struct {
	name string
	size int64
}

// inspectIndex lists the index files. Their length has to be the configured one, else slots and items would be looked for in
// the wrong places. Only the newest may be short after a crash: it is made again.
func (lay *layout) inspectIndex(fsys sysio.FS, set settings) error {
	if set.index.items == 0 {
		return nil
	}
	entries, err := readDirIfThere(fsys, set.indexDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	for _, e := range entries {
		switch path := filepath.Join(set.indexDir, e.Name); {
		case e.Dir:
		case !indexNameOK(e.Name):
			lay.warn("%s is not an index file and is ignored", path)
		default:
			lay.index = append(lay.index, indexInfo{e.Name, e.Size})
		}
	}
	return lay.judgeIndexSizes(set)
}

// judgeIndexSizes refuses files of another length than the configured one. Where they do not all have the same, one is damaged: what a short
// one has lost, and what is behind it, is made again from the log (Index.Recover).
func (lay *layout) judgeIndexSizes(set settings) error {
	want := set.index.fileBytes()
files:
	for i, f := range lay.index {
		if f.size == want || lay.crashed && i == len(lay.index)-1 && f.size < want {
			continue
		}
		err := &RefusedError{Path: filepath.Join(set.indexDir, f.name), Reason: fmt.Sprintf("the file has %d bytes, expected are %d (40 + 4*maxHashSlotNum + 20*maxIndexNum); "+
			"configure what the directory was made with, or move the folder away: the index is made again from the log", f.size, want)}
		for _, other := range lay.index {
			if other.size == want && f.size < want {
				lay.warn("%s has %d bytes of %d: it was cut short, the index is made again from there", filepath.Join(set.indexDir, f.name), f.size, want)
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

func readIndexHeader(fsys sysio.FS, path string) (indexHeader, error) {
	var b [indexHeaderBytes]byte
	err := readHead(fsys, path, b[:])
	return decodeIndexHeader(b[:]), err
}
