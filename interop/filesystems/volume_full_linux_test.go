//go:build full

package filesystems

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/interop"
)

// volumeBytes is twice the size of the smallest XFS.
const volumeBytes = 600 << 20

// fileSystems are the types of file system that servers commonly use for a store.
var fileSystems = []string{"ext4", "xfs"}

// volume is a new file system that belongs to one test. Unless it is a tmpfs, it is kept in an
// image file and mounted through a loop device. The kernel frees the device when the mount ends.
type volume struct {
	t     *testing.T
	dir   string // the mount point
	image string
}

// newVolume mounts an empty file system of the given type at dir until the test ends.
func newVolume(t *testing.T, fileSystem, dir string) *volume {
	t.Helper()
	return newVolumeOfSize(t, fileSystem, dir, volumeBytes)
}

func newVolumeOfSize(t *testing.T, fileSystem, dir string, bytes int64) *volume {
	t.Helper()
	interop.RequireRoot(t)
	interop.Must(t, os.MkdirAll(dir, 0o755))
	v := &volume{t: t, dir: dir}
	if fileSystem == "tmpfs" {
		interop.Must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, fmt.Sprint("size=", bytes)))
	} else {
		v.image = filepath.Join(t.TempDir(), "image")
		interop.Must(t, os.WriteFile(v.image, nil, 0o600))
		interop.Must(t, os.Truncate(v.image, bytes))
		v.run("mkfs."+fileSystem, "-q", v.image)
		v.mount()
	}
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return v
}

func (v *volume) run(program string, arguments ...string) {
	v.t.Helper()
	interop.Must(v.t, interop.FindPrograms(program))
	interop.Must(v.t, interop.RunProgram(".", program, arguments...))
}

func (v *volume) mount() {
	v.t.Helper()
	v.run("mount", "-o", "loop", v.image, v.dir)
}

// openRoot opens the mount point, and fails unless its file system is the one in v.image. If the
// mount were missing, an ioctl on the directory would freeze the machine's own file system.
func (v *volume) openRoot() (*os.File, error) {
	root, err := os.Open(v.dir)
	if err != nil {
		return nil, err
	}
	if image, err := imageOf(root); err != nil || image != v.image {
		root.Close()
		return nil, errors.Join(fmt.Errorf("%s is not a mount of %s", v.dir, v.image), err)
	}
	return root, nil
}

// imageOf returns the path of the image behind the loop device that holds file.
func imageOf(file *os.File) (string, error) {
	var stat unix.Stat_t
	if err := unix.Fstat(int(file.Fd()), &stat); err != nil {
		return "", err
	}
	path, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/loop/backing_file", unix.Major(stat.Dev), unix.Minor(stat.Dev)))
	return strings.TrimSpace(string(path)), err
}

// freeze makes all writes wait until thaw is called. It is safe to call thaw more than once.
func (v *volume) freeze() (thaw func()) {
	v.t.Helper()
	root, err := v.openRoot()
	interop.Must(v.t, err)
	root.Close()
	v.run("fsfreeze", "--freeze", v.dir)
	return sync.OnceFunc(func() { v.run("fsfreeze", "--unfreeze", v.dir) })
}

// fillTo grows a file, as another program might, until the given percentage of the blocks is in use
// or no block is left. It returns a function that deletes the file.
func (v *volume) fillTo(percent uint64) (free func()) {
	v.t.Helper()
	file, err := os.Create(filepath.Join(v.dir, "filler"))
	interop.Must(v.t, err)
	defer file.Close()
	var size int64
	grow := func(step int64, extend func() error) {
		for v.usedPercent() < percent {
			err := extend()
			if errors.Is(err, syscall.ENOSPC) {
				return
			}
			if errors.Is(err, syscall.EINTR) {
				continue
			}
			interop.Must(v.t, err)
			size += step
		}
	}
	const block = 4096
	for step := int64(1 << 20); step >= block; step /= 2 {
		grow(step, func() error { return unix.Fallocate(int(file.Fd()), 0, size, step) })
	}
	// A write may still find a few blocks where fallocate does not.
	grow(block, func() error {
		_, err := file.WriteAt(make([]byte, block), size)
		return err
	})
	return func() { interop.Must(v.t, os.Remove(file.Name())) }
}

func (v *volume) usedPercent() uint64 {
	var use syscall.Statfs_t
	interop.Must(v.t, syscall.Statfs(v.dir, &use))
	return (use.Blocks - use.Bfree) * 100 / use.Blocks
}

func TestVolumeOpensOnlyItsOwnMount(t *testing.T) {
	v := newVolume(t, "ext4", t.TempDir())
	other := newVolume(t, "ext4", t.TempDir())
	for name, dir := range map[string]string{"a plain directory": t.TempDir(), "another volume": other.dir} {
		v.dir = dir
		if root, err := v.openRoot(); err == nil {
			root.Close()
			t.Errorf("openRoot has accepted %s", name)
		}
	}
}
