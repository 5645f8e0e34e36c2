package sysio_test

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestAtomicWriteKeepsThePreviousContent(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		path := filepath.Join(dir, "topics.json")
		testutil.Must(t, sysio.AtomicWriteFile(fsys, path, []byte("one"), true))
		if _, err := fsys.Stat(path + ".bak"); !errors.Is(err, fs.ErrNotExist) {
			t.Error("the first write created a backup")
		}
		testutil.Must(t, sysio.AtomicWriteFile(fsys, path, []byte("two, longer"), true))
		testutil.Must(t, sysio.AtomicWriteFile(fsys, path, []byte("3"), true))
		if got := content(t, fsys, path) + "|" + content(t, fsys, path+".bak"); got != "3|two, longer" {
			t.Error(got)
		}
		testutil.Must(t, sysio.AtomicWriteFile(fsys, path, []byte("four"), false))
		if got := content(t, fsys, path) + "|" + content(t, fsys, path+".bak"); got != "four|two, longer" {
			t.Error(got)
		}
	})
}

func TestAtomicWriteDoesNotBackUpAnEmptyFile(t *testing.T) {
	x := faultfs.New()
	testutil.Must(t, sysio.AtomicWriteFile(x, "f.bak", []byte("good"), false))
	testutil.Must(t, create(t, x, "f", "").Close())
	testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte("new"), true))
	if got := content(t, x, "f") + "|" + content(t, x, "f.bak"); got != "new|good" {
		t.Error(got)
	}
}

func TestAtomicWriteWithoutHardLinksCopies(t *testing.T) {
	x := faultfs.New()
	x.Inject(faultfs.Fault{Op: faultfs.OpLink, Err: syscall.EPERM})
	for _, text := range []string{"one", "two", "three"} {
		testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte(text), true))
	}
	y := x.PowerCut(nil)
	if got := content(t, y, "f") + "|" + content(t, y, "f.bak"); got != "three|two" {
		t.Error(got)
	}
}

// A crash at any step leaves the last acknowledged version or the one being written, and a complete
// backup.
func TestAtomicWriteSurvivesCutsAtEveryStep(t *testing.T) {
	for _, links := range []bool{true, false} {
		for seed := range uint64(60) {
			x := faultfs.New()
			r := rand.New(rand.NewPCG(seed, 0))
			if !links {
				x.Inject(faultfs.Fault{Op: faultfs.OpLink, Err: syscall.EPERM})
			}
			acked := -1
			version := func(i int) []byte { return bytes.Repeat([]byte(fmt.Sprintf("%04d;", i)), 900) }
			check := func(y *faultfs.FS, what string) {
				l := sysio.ReadFileWithBackup(y, "f", nil)
				if l.Source == sysio.SourceNone && acked < 0 {
					return
				}
				if l.Source != sysio.SourceMain || !(bytes.Equal(l.Data, version(acked)) || bytes.Equal(l.Data, version(acked+1))) {
					t.Fatalf("seed %d, %s: after version %d: %v, %d bytes", seed, what, acked, l.Source, len(l.Data))
				}
				if data, err := sysio.ReadFile(y, "f.bak"); err == nil && len(data) != len(version(0)) {
					t.Fatalf("seed %d, %s: backup of %d bytes", seed, what, len(data))
				}
			}
			x.Observe(func(e faultfs.Event) {
				if e.Op == faultfs.OpWrite || r.IntN(4) == 0 {
					check(x.PowerCut(r), "power cut")
					check(x.PowerCut(nil), "hard power cut")
					check(x.Kill(), "kill")
				}
			})
			for i := range 4 {
				testutil.Must(t, sysio.AtomicWriteFile(x, "f", version(i), true))
				acked = i
			}
			check(x.PowerCut(r), "power cut at the end")
		}
	}
}

func TestAtomicWriteFailsWithoutHarm(t *testing.T) {
	steps := faultfs.OpOpen | faultfs.OpWrite | faultfs.OpSync | faultfs.OpRename | faultfs.OpSyncDir | faultfs.OpStat
	for after := range 12 {
		x := faultfs.New()
		testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte("old"), true))
		remove := x.Inject(faultfs.Fault{Op: steps, After: after, Times: 1, Err: syscall.ENOSPC})
		err := sysio.AtomicWriteFile(x, "f", []byte("new"), true)
		remove()
		if err != nil && !sysio.IsNoSpace(err) {
			t.Errorf("step %d: %v", after, err)
		}
		if got := content(t, x, "f"); got != "new" && (err == nil || got != "old") {
			t.Errorf("step %d: %v, content %q", after, err, got)
		}
		if files, _ := x.Open(); files != 0 {
			t.Errorf("step %d: %d files left open", after, files)
		}
		testutil.Must(t, sysio.AtomicWriteFile(x, "f", []byte("again"), true))
	}
}

func TestReadFileWithBackup(t *testing.T) {
	valid := func(b []byte) error {
		if !strings.HasPrefix(string(b), "{") {
			return errors.New("not JSON")
		}
		return nil
	}
	for _, c := range []struct {
		name         string
		main, backup string // "-" = missing
		want         string
		source       sysio.Source
		mainErr      error
		backupErr    error // nil: none, or any with SourceNone
	}{
		{"main", "{1}", "{2}", "{1}", sysio.SourceMain, nil, nil},
		{"main alone", "{1}", "-", "{1}", sysio.SourceMain, nil, nil},
		{"main good, backup broken", "{1}", "x", "{1}", sysio.SourceMain, nil, nil},
		{"main missing", "-", "{2}", "{2}", sysio.SourceBackup, fs.ErrNotExist, nil},
		{"main empty", "", "{2}", "{2}", sysio.SourceBackup, sysio.ErrEmpty, nil},
		{"main broken", "\x00\x00", "{2}", "{2}", sysio.SourceBackup, nil, nil},
		{"nothing", "-", "-", "", sysio.SourceNone, fs.ErrNotExist, fs.ErrNotExist},
		{"main broken, no backup", "x", "-", "", sysio.SourceNone, nil, fs.ErrNotExist},
		{"both broken", "x", "y", "", sysio.SourceNone, nil, nil},
		{"both empty", "", "", "", sysio.SourceNone, sysio.ErrEmpty, sysio.ErrEmpty},
	} {
		t.Run(c.name, func(t *testing.T) {
			x := faultfs.New()
			for path, text := range map[string]string{"f": c.main, "f.bak": c.backup} {
				if text != "-" {
					testutil.Must(t, create(t, x, path, text).Close())
				}
			}
			l := sysio.ReadFileWithBackup(x, "f", valid)
			if l.Source != c.source || string(l.Data) != c.want {
				t.Errorf("%v %q", l.Source, l.Data)
			}
			if (l.BackupErr != nil) != (c.source == sysio.SourceNone) || c.backupErr != nil && !errors.Is(l.BackupErr, c.backupErr) {
				t.Errorf("BackupErr %v", l.BackupErr)
			}
			if (l.MainErr == nil) != (c.source == sysio.SourceMain) || (c.mainErr != nil && !errors.Is(l.MainErr, c.mainErr)) {
				t.Errorf("MainErr %v", l.MainErr)
			}
			if l.MainErr != nil && !strings.Contains(l.MainErr.Error(), "f") {
				t.Errorf("MainErr names no file: %v", l.MainErr)
			}
		})
	}
}

func TestSourceNames(t *testing.T) {
	if sysio.SourceMain.String() != "file" || sysio.SourceBackup.String() != "backup" || sysio.SourceNone.String() != "none" {
		t.Error("names changed")
	}
}

func TestWholeFilesAreBounded(t *testing.T) {
	x := faultfs.New()
	f := create(t, x, "f", "")
	testutil.Must(t, f.Truncate(sysio.WholeFileMax+1))
	testutil.Must(t, f.Close())
	if _, err := sysio.ReadFile(x, "f"); !errors.Is(err, sysio.ErrTooLarge) {
		t.Error(err)
	}
}

// A private file stays private during and after the replacement, and so does its backup.
func TestAtomicWriteKeepsMode(t *testing.T) {
	old := syscall.Umask(0)
	defer syscall.Umask(old)
	path := filepath.Join(t.TempDir(), "f")
	modes := func(what string, want fs.FileMode, paths ...string) {
		t.Helper()
		for _, path := range paths {
			fi, err := os.Stat(path)
			testutil.Must(t, err)
			if fi.Mode().Perm() != want {
				t.Errorf("%s: %s has mode %o, want %o", what, filepath.Base(path), fi.Mode().Perm(), want)
			}
		}
	}
	testutil.Must(t, sysio.AtomicWriteFile(sysio.OS{}, path, []byte("1"), true))
	modes("a new file", 0o640, path)
	for _, mode := range []fs.FileMode{0o600, 0o640, 0o666} {
		testutil.Must(t, os.Chmod(path, mode))
		testutil.Must(t, os.WriteFile(path+sysio.TempSuffix, nil, 0o666)) // left by an earlier crash
		testutil.Must(t, sysio.AtomicWriteFile(sysio.OS{}, path, []byte("2"), true))
		modes("replaced", mode, path, path+sysio.BackupSuffix)
	}
	testutil.Must(t, os.Chmod(path, 0o600))
	x := &spiedFS{see: func(temp string) { modes("temporary file", 0o600, temp) }}
	testutil.Must(t, sysio.AtomicWriteFile(x, path, []byte("3"), true))
	if x.seen == 0 {
		t.Error("no temporary file was observed")
	}
}

// spiedFS reports each file opened for writing before its first write. It does not support links.
type spiedFS struct {
	sysio.OS
	see  func(path string)
	seen int
}

func (s *spiedFS) OpenFile(path string, flag int, perm fs.FileMode) (sysio.File, error) {
	f, err := s.OS.OpenFile(path, flag, perm)
	if err == nil && flag&os.O_CREATE != 0 {
		s.seen++
		s.see(path)
	}
	return f, err
}

func (s *spiedFS) Link(string, string) error { return errors.ErrUnsupported }

// Owner and group are preserved if the process may change them.
func TestAtomicWriteKeepsOwner(t *testing.T) {
	path := filepath.Join(t.TempDir(), "f")
	testutil.Must(t, sysio.AtomicWriteFile(sysio.OS{}, path, []byte("1"), false))
	uid, gid := os.Getuid(), os.Getgid()
	if uid == 0 {
		uid, gid = 12345, 23456
		testutil.Must(t, os.Chown(path, uid, gid))
	}
	testutil.Must(t, sysio.AtomicWriteFile(sysio.OS{}, path, []byte("2"), true))
	for _, path := range []string{path, path + sysio.BackupSuffix} {
		fi, err := os.Stat(path)
		testutil.Must(t, err)
		if st := fi.Sys().(*syscall.Stat_t); int(st.Uid) != uid || int(st.Gid) != gid {
			t.Errorf("%s belongs to %d:%d, want %d:%d", filepath.Base(path), st.Uid, st.Gid, uid, gid)
		}
	}
}

func TestFailedRenameLeavesNoTemporaryFile(t *testing.T) {
	path := t.TempDir() // like a mount point, a directory cannot be replaced
	err := sysio.AtomicWriteFile(sysio.OS{}, path, []byte("x"), false)
	if _, statErr := os.Stat(path + ".tmp"); err == nil || statErr == nil {
		t.Errorf("write: %v, stat: %v", err, statErr)
	}
}
