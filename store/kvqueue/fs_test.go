package kvqueue

import (
	"bytes"
	"errors"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"testing"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/kv"
	"peregrine/store/kv/pebbledb"
)

const queueDir = "/data/consumequeue/T/0"

func mount(t *testing.T, disk sysio.FS) *FS {
	f := New(disk, "/data")
	testutil.Must(t, f.Mount(pebbledb.Open, slog.New(slog.DiscardHandler)))
	t.Cleanup(func() { _ = f.Close() })
	testutil.Must(t, f.MkdirAll(queueDir, sysio.DirMode))
	return f
}

func openFile(t *testing.T, f sysio.FS, path string) sysio.File {
	opened, err := f.OpenFile(path, os.O_RDWR|os.O_CREATE, sysio.FileMode)
	testutil.Must(t, err)
	return opened
}

// Writes, holes and truncations agree with a byte slice, also after a power cut.
func TestFileAgainstAModel(t *testing.T) {
	r, disk := rand.New(rand.NewPCG(1, 2)), faultfs.New()
	var want []byte
	for range 5 {
		f := mount(t, disk)
		opened := openFile(t, f, queueDir+"/a").(*file)
		_, err := openFile(t, f, queueDir+"/b").WriteAt([]byte("another file"), 0)
		testutil.Must(t, err)
		resize := func(n int) { want = append(want, make([]byte, max(0, n-len(want)))...)[:n] }
		for range 300 {
			at, n := r.IntN(20_000), 1+r.IntN(1<<r.IntN(14))
			switch r.IntN(10) {
			case 0:
				testutil.Must(t, opened.Truncate(int64(at)))
				resize(at)
			case 1:
				testutil.Must(t, opened.PunchHole(int64(at), int64(n)))
				clear(want[min(at, len(want)):min(at+n, len(want))])
			default:
				data := bytes.Repeat([]byte{byte(1 + r.IntN(255))}, n)
				_, err := opened.WriteAt(data, int64(at))
				testutil.Must(t, err)
				resize(max(len(want), at+n))
				copy(want[at:], data)
			}
			at, got := r.IntN(len(want)+1), bytes.Repeat([]byte{0xff}, 1+r.IntN(30_000))
			n, err := opened.ReadAt(got, int64(at))
			if !bytes.Equal(got[:n], want[at:min(at+len(got), len(want))]) || (err == nil) != (n == len(got)) {
				t.Fatalf("%d bytes at %d differ: %v", n, at, err)
			}
			if next, err := opened.NextData(int64(at)); err != nil || len(bytes.Trim(want[at:next], "\x00")) > 0 {
				t.Fatalf("NextData(%d) = %d, %v", at, next, err)
			}
		}
		testutil.Must(t, opened.Sync())
		disk = disk.PowerCut(r)
	}
}

func TestRenameAndRemove(t *testing.T) {
	disk := faultfs.New()
	f := mount(t, disk)
	opened := openFile(t, f, queueDir+"/a")
	testutil.Must(t, f.Rename(queueDir, queueDir+".batch"))
	_, err := opened.WriteAt([]byte("data"), 0)
	testutil.Must(t, errors.Join(err, opened.Sync()))
	if f.Remove(queueDir+".batch") == nil || f.Rename(queueDir+".batch", "/data/out") == nil {
		t.Error("removed a directory with a file, or moved it out")
	}

	f = mount(t, disk.PowerCut(nil))
	opened = openFile(t, f, queueDir+".batch/a")
	if size, _ := opened.Size(); size != 4 {
		t.Errorf("the renamed file has %d bytes", size)
	}
	testutil.Must(t, f.Remove(queueDir+".batch/a"))
	if _, err := opened.ReadAt(make([]byte, 4), 0); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("reading a removed file: %v", err)
	}
}

// Damage that only a read finds is an error for that read, and the next start begins afresh.
func TestCorruptTableIsDiscarded(t *testing.T) {
	disk := faultfs.New()
	f := mount(t, disk)
	data := make([]byte, 200_000)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	_, err := openFile(t, f, queueDir+"/a").WriteAt(data, 0)
	testutil.Must(t, errors.Join(err, f.sync(), f.Close()))
	entries, _ := disk.ReadDir(Dir("/data"))
	for _, e := range entries {
		if e.Size > 150_000 && e.Name[len(e.Name)-4:] == ".sst" {
			_, err = openFile(t, disk, Dir("/data")+"/"+e.Name).WriteAt([]byte("damage"), 100_000)
			testutil.Must(t, err)
		}
	}
	f = mount(t, disk)
	if _, err := openFile(t, f, queueDir+"/a").ReadAt(data, 0); !errors.Is(err, kv.ErrCorrupt) || f.Stats().Healthy {
		t.Errorf("read: %v", err)
	}
	testutil.Must(t, f.Close())
	if _, err := mount(t, disk).Stat(queueDir + "/a"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the file is still there: %v", err)
	}
}

func TestMountOnAFullDisk(t *testing.T) {
	disk := faultfs.New()
	f := mount(t, disk)
	testutil.Must(t, errors.Join(f.sync(), f.Close()))
	usage, _ := disk.DiskUsage("/data")
	disk.SetCapacity(usage.Used, 0)
	testutil.Must(t, mount(t, disk).Close())
}
