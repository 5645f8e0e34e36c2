package sysio_test

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func TestFilesReadBackWhatWasWritten(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		path := filepath.Join(dir, "f")
		f := create(t, fsys, path, "hello")
		defer f.Close()
		if f.Name() != path {
			t.Errorf("Name = %q", f.Name())
		}
		n, err := f.WriteAt([]byte("12345"), 5)
		testutil.Must(t, err)
		if n != 5 {
			t.Errorf("WriteAt = %d", n)
		}
		buf := make([]byte, 10)
		n, err = f.ReadAt(buf, 0)
		if n != 10 || (err != nil && err != io.EOF) || string(buf) != "hello12345" {
			t.Errorf("ReadAt = %d, %v, %q", n, err, buf)
		}
		if n, err := f.ReadAt(buf, 7); n != 3 || err != io.EOF {
			t.Errorf("ReadAt near the end = %d, %v", n, err)
		}
		if n, err := f.ReadAt(buf, 100); n != 0 || err != io.EOF {
			t.Errorf("ReadAt past the end = %d, %v", n, err)
		}
		testutil.Must(t, f.Truncate(3))
		testutil.Must(t, f.Truncate(6))
		if got := content(t, fsys, path); got != "hel\x00\x00\x00" {
			t.Errorf("after shrinking and growing: %q", got)
		}
		testutil.Must(t, f.Datasync())
		testutil.Must(t, f.Sync())
	})
}

// ReadCachedAt returns a prefix of what ReadAt returns, and nothing after Close.
func TestReadCachedAt(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), "0123456789")
		buf := make([]byte, 20)
		for off := range int64(12) {
			n := f.ReadCachedAt(buf, off)
			if n < 0 || n > 10 || n > 0 && string(buf[:n]) != "0123456789"[off:] {
				t.Errorf("at %d: %d bytes, %q", off, n, buf[:max(n, 0)])
			}
		}
		if allocs := testing.AllocsPerRun(100, func() { f.ReadCachedAt(buf, 0) }); allocs != 0 {
			t.Errorf("%v allocations", allocs)
		}
		testutil.Must(t, f.Close())
		if n := f.ReadCachedAt(buf, 0); n != 0 {
			t.Errorf("%d bytes of a closed file", n)
		}
	})
}

func TestAllocateKeepsBytesAndRaisesTheSize(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), "abc")
		defer f.Close()
		testutil.Must(t, f.Allocate(1, 3*sysio.PageSize))
		size, err := f.Size()
		testutil.Must(t, err)
		if size != 1+3*sysio.PageSize {
			t.Errorf("size %d", size)
		}
		testutil.Must(t, f.Allocate(0, 10))
		if got := content(t, fsys, f.Name()); got != "abc"+string(make([]byte, 3*sysio.PageSize-2)) {
			t.Error("bytes changed")
		}
		for _, r := range [][2]int64{{-1, 5}, {0, 0}, {5, -1}, {1 << 62, 1 << 62}} {
			if err := f.Allocate(r[0], r[1]); !errors.Is(err, sysio.ErrRange) {
				t.Errorf("Allocate(%d, %d) = %v", r[0], r[1], err)
			}
		}
	})
}

func TestAllocateByWritingIsTheSame(t *testing.T) {
	path := filepath.Join(t.TempDir(), "f")
	f, err := os.Create(path)
	testutil.Must(t, err)
	defer f.Close()
	old := bytes.Repeat([]byte("x\x00y"), sysio.PageSize)
	_, err = f.WriteAt(old, 0)
	testutil.Must(t, err)
	testutil.Must(t, f.Truncate(int64(len(old))+5*sysio.PageSize))
	testutil.Must(t, sysio.AllocateByWriting(f, 100, int64(len(old))+9*sysio.PageSize))
	got, err := os.ReadFile(path)
	testutil.Must(t, err)
	want := append(old, make([]byte, 100+9*sysio.PageSize)...)
	if !bytes.Equal(got, want) {
		t.Errorf("%d bytes, want %d with the same content", len(got), len(want))
	}
}

func TestMappingAndFileAreTheSameBytes(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		path := filepath.Join(dir, "f")
		f := create(t, fsys, path, "")
		testutil.Must(t, f.Allocate(0, 4*sysio.PageSize))
		m, err := f.Map(4 * sysio.PageSize)
		testutil.Must(t, err)
		if len(m.Bytes()) != 4*sysio.PageSize || cap(m.Bytes()) != 4*sysio.PageSize {
			t.Errorf("len %d cap %d", len(m.Bytes()), cap(m.Bytes()))
		}
		testutil.Must(t, m.Populate(0, 4*sysio.PageSize))
		testutil.Must(t, m.AdviseRandom(0, 4*sysio.PageSize))
		testutil.Must(t, m.BoundReadAhead(0, 4*sysio.PageSize))
		testutil.Must(t, m.Fetch(0, 4*sysio.PageSize))
		copy(m.Bytes()[5000:], "mapped")
		testutil.Must(t, m.Forget(100, 2*sysio.PageSize)) // unsynced writes are kept
		testutil.Must(t, m.Forget(5000, 0))
		testutil.Must(t, m.Forget(sysio.PageSize, 1))
		testutil.Must(t, m.SyncRange(5000, 6))
		testutil.Must(t, m.SyncRange(0, 0))
		buf := make([]byte, 6)
		_, err = f.ReadAt(buf, 5000)
		testutil.Must(t, err)
		if string(buf) != "mapped" {
			t.Errorf("ReadAt = %q", buf)
		}
		_, err = f.WriteAt([]byte("file"), 9000)
		testutil.Must(t, err)
		testutil.Must(t, f.Close()) // the mapping outlives it
		if got := string(m.Bytes()[9000:9004]); got != "file" {
			t.Errorf("mapping shows %q", got)
		}
		testutil.Must(t, m.SyncRange(0, 4*sysio.PageSize))
		testutil.Must(t, m.Unmap())
		if m.Bytes() != nil {
			t.Error("bytes after Unmap")
		}
		for name, err := range map[string]error{
			"Unmap": m.Unmap(), "SyncRange": m.SyncRange(0, 1), "Populate": m.Populate(0, 1), "Advise": m.AdviseRandom(0, 1),
			"Bound":  m.BoundReadAhead(0, 1),
			"Forget": m.Forget(0, 1), "Fetch": m.Fetch(0, 1),
		} {
			if !errors.Is(err, fs.ErrClosed) {
				t.Errorf("%s after Unmap: %v", name, err)
			}
		}
	})
}

func TestRangesOutsideAreRefused(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), "")
		defer f.Close()
		testutil.Must(t, f.Allocate(0, 2*sysio.PageSize))
		for _, n := range []int64{0, -1, 2*sysio.PageSize + 1, 1 << 62} {
			if m, err := f.Map(n); !errors.Is(err, sysio.ErrRange) || m != nil {
				t.Errorf("Map(%d) = %v, %v", n, m, err)
			}
		}
		m, err := f.Map(sysio.PageSize + 100)
		testutil.Must(t, err)
		defer m.Unmap()
		for _, r := range [][2]int64{{-1, 1}, {0, -1}, {0, sysio.PageSize + 101}, {sysio.PageSize + 101, 0}, {1 << 62, 1 << 62},
			{100, 1<<63 - 1}} {
			if err := m.SyncRange(r[0], r[1]); !errors.Is(err, sysio.ErrRange) {
				t.Errorf("SyncRange(%d, %d) = %v", r[0], r[1], err)
			}
			if err := m.Populate(r[0], r[1]); !errors.Is(err, sysio.ErrRange) {
				t.Errorf("Populate(%d, %d) = %v", r[0], r[1], err)
			}
		}
		testutil.Must(t, m.SyncRange(sysio.PageSize, 100))
		testutil.Must(t, m.Populate(0, sysio.PageSize+100))
	})
}

func TestReadOnlyFilesRefuseWrites(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		path := filepath.Join(dir, "f")
		testutil.Must(t, create(t, fsys, path, "data").Close())
		f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
		testutil.Must(t, err)
		defer f.Close()
		if _, err := f.WriteAt([]byte("x"), 0); err == nil {
			t.Error("WriteAt succeeded")
		}
		if err := f.Truncate(0); err == nil {
			t.Error("Truncate succeeded")
		}
		m, err := f.Map(4)
		testutil.Must(t, err)
		defer m.Unmap()
		if string(m.Bytes()) != "data" {
			t.Errorf("%q", m.Bytes())
		}
		if err := m.Populate(0, 4); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("Populate = %v", err)
		}
	})
}

func TestClosedFilesReturnErrClosed(t *testing.T) {
	eachFS(t, func(t *testing.T, fsys sysio.FS, dir string) {
		f := create(t, fsys, filepath.Join(dir, "f"), "data")
		testutil.Must(t, f.Close())
		_, rerr := f.ReadAt(make([]byte, 1), 0)
		_, werr := f.WriteAt([]byte("x"), 0)
		_, serr := f.Size()
		_, merr := f.Map(1)
		for name, err := range map[string]error{
			"ReadAt": rerr, "WriteAt": werr, "Size": serr, "Map": merr, "Truncate": f.Truncate(1),
			"Allocate": f.Allocate(0, 1), "Datasync": f.Datasync(), "Sync": f.Sync(), "Close": f.Close(),
		} {
			if !errors.Is(err, fs.ErrClosed) {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

func TestSyncRangeAllocatesNothing(t *testing.T) {
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	testutil.Must(t, f.Allocate(0, 4*sysio.PageSize))
	m, err := f.Map(4 * sysio.PageSize)
	testutil.Must(t, err)
	defer m.Unmap()
	if n := testing.AllocsPerRun(20, func() { m.Forget(0, 2*sysio.PageSize); m.SyncRange(0, 2*sysio.PageSize) }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestTouchChangesNothing(t *testing.T) {
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	const size = 3*sysio.PageSize + 2
	testutil.Must(t, f.Allocate(0, size))
	m, err := f.Map(size)
	testutil.Must(t, err)
	defer m.Unmap()
	b := m.Bytes()
	for i := range b {
		b[i] = byte(i)
	}
	sysio.Touch(b)
	for i := range b {
		if b[i] != byte(i) {
			t.Fatal("changed at", i)
		}
	}
}

func TestMlockWithinTheLimit(t *testing.T) {
	f := create(t, sysio.OS{}, filepath.Join(t.TempDir(), "f"), "")
	defer f.Close()
	testutil.Must(t, f.Allocate(0, sysio.PageSize))
	m, err := f.Map(sysio.PageSize)
	testutil.Must(t, err)
	defer m.Unmap()
	if err := m.Lock(0, sysio.PageSize); err != nil {
		if !errors.Is(err, fs.ErrPermission) && !isNoMemory(err) {
			t.Fatal(err)
		}
		return // RLIMIT_MEMLOCK is 0, so the error is correct
	}
	testutil.Must(t, m.Unlock(0, sysio.PageSize))
}

func TestNoMappingOrDescriptorLeaks(t *testing.T) {
	dir := t.TempDir()
	fdsBefore, err := os.ReadDir("/dev/fd")
	testutil.Must(t, err)
	for range 50 {
		f := create(t, sysio.OS{}, filepath.Join(dir, "f"), "")
		testutil.Must(t, f.Allocate(0, 8*sysio.PageSize))
		m, err := f.Map(8 * sysio.PageSize)
		testutil.Must(t, err)
		testutil.Must(t, m.Populate(0, sysio.PageSize))
		testutil.Must(t, sysio.OS{}.SyncDir(dir))
		l, err := sysio.OS{}.Lock(filepath.Join(dir, "lock"))
		testutil.Must(t, err)
		testutil.Must(t, l.Close())
		testutil.Must(t, f.Close())
		testutil.Must(t, m.Unmap())
		if _, err := f.Map(1); err == nil {
			t.Fatal("mapped a closed file")
		}
	}
	fds, err := os.ReadDir("/dev/fd")
	testutil.Must(t, err)
	if len(fds) > len(fdsBefore) {
		t.Errorf("%d descriptors, %d before", len(fds), len(fdsBefore))
	}
	if left := mappedFiles(dir); len(left) > 0 {
		t.Error("mappings left:", left)
	}
}
