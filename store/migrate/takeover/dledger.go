package takeover

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// planDLedger takes one step towards a log whose last file is not DLedger's. It moves an empty file
// away, copies any other to the log's own directory, or moves away the file that has been copied.
// Each step is atomic, and the directory tells which is next.
func planDLedger(env base.Env, lay *datadir.Layout) (*datadir.Conversion, error) {
	step := func(what string, apply func() error) (*datadir.Conversion, error) {
		return &datadir.Conversion{What: what, Apply: func(func() error) error { return apply() }}, nil
	}
	if path := lay.CopiedLogFile; path != "" {
		return step("a DLedger log, by moving away the copied file "+path, func() error { return setAside(env.FS, path) })
	}
	if len(lay.Log) == 0 || !slices.Contains(env.Settings.DLedgerDirs, filepath.Dir(lay.Log[len(lay.Log)-1].Path)) {
		return nil, nil
	}
	last := lay.Log[len(lay.Log)-1]
	var head [message.BlankBytes]byte
	if err := base.ReadPrefix(env.FS, last.Path, head[:]); err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	if base.AllZero(head[:]) {
		return step("a DLedger log, by moving away the empty file "+last.Path, func() error { return setAside(env.FS, last.Path) })
	}
	return step("a DLedger log, by copying its last file "+last.Path, func() error { return copyToLog(env, last) })
}

// copyToLog copies f to the log's first directory.
func copyToLog(env base.Env, f datadir.DataFile) error {
	fsys, dir := env.FS, env.Settings.LogDir
	if err := base.MakeDir(fsys, dir); err != nil {
		return err
	}
	return sysio.Replace(fsys, format.DataPath(dir, f.Start), sysio.FileMode, func(out sysio.File) error {
		in, err := fsys.OpenFile(f.Path, os.O_RDONLY, 0)
		if err != nil {
			return err
		}
		defer in.Close()
		return base.CopyBytes(out, in, f.Size)
	})
}

// setAside moves a file into a subdirectory, which is certain to be on the same file system.
func setAside(fsys sysio.FS, path string) error {
	first := filepath.Join(filepath.Dir(path), format.TakenOverDirName, filepath.Base(path))
	to := first
	for n := 2; ; n++ {
		if _, err := fsys.Stat(to); err != nil {
			return move(fsys, path, to)
		}
		to = fmt.Sprint(first, ".", n)
	}
}
