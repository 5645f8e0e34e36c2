//go:build full

package filesystems

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/interop"
)

const (
	// blockBytes is the sector size of a device, and so the most that it writes atomically.
	blockBytes = 4096
	// deviceLimits limit no rate, but each transfer takes 0.6 ms, as on a cloud volume. So a cut
	// finds writes in progress.
	deviceLimits = "100000 1000 600"
)

// device is a file system on a block device whose power can be cut. The device is a loop device,
// whose file is served by the program in interop/volume.
type device struct {
	t      *testing.T
	dir    string // the mount point of the file system
	work   string // has the image and the mount point of the server
	server *interop.Process
}

// newDevice mounts an empty file system of the given type at dir until the test ends.
func newDevice(t *testing.T, fileSystem, dir string) *device {
	t.Helper()
	interop.RequireRoot(t)
	d := &device{t: t, dir: dir, work: t.TempDir()}
	interop.Must(t, errors.Join(os.MkdirAll(dir, 0o755), os.Mkdir(d.path("fuse"), 0o755)))
	interop.Must(t, os.WriteFile(d.path("image"), nil, 0o600))
	interop.Must(t, os.Truncate(d.path("image"), volumeBytes))
	blockSize := map[string]string{"ext4": "-b4096", "xfs": "-ssize=4096"}[fileSystem]
	interop.Must(t, interop.RunProgram(".", "mkfs."+fileSystem, "-q", blockSize, d.path("image")))
	t.Cleanup(func() {
		_ = syscall.Unmount(dir, syscall.MNT_DETACH)
		d.stopServer()
	})
	d.powerOn()
	return d
}

func (d *device) path(name string) string { return filepath.Join(d.work, name) }

func (d *device) powerOn() {
	t := d.t
	t.Helper()
	program := interop.Need(t, "a block device", func() (string, error) { return interop.Tools.BuildGo("volume", interop.SuiteDir) })
	cmd := exec.Command(program, "-overlay", d.path("overlay"), "-cache", d.path("image"), d.path("fuse"))
	interop.Must(t, os.WriteFile(d.path("log"), nil, 0o600))
	var err error
	d.server, err = interop.StartProcess("the volume", d.path("log"), cmd, nil)
	interop.Must(t, err)
	interop.Must(t, d.server.WriteLine(deviceLimits))
	disk := d.path("fuse/disk")
	interop.Await(t, "the start of the volume", func() error { return interop.Unless(interop.FileExists(disk), "%s", d.output()) })

	out, err := exec.Command("losetup", "--find", "--show", "--direct-io=on", fmt.Sprint("--sector-size=", blockBytes), disk).Output()
	interop.Must(t, err)
	loop := strings.TrimSpace(string(out))
	// A loop device that is detached while it is mounted stays until the mount ends. So it is freed
	// even if the test is killed.
	defer func() { interop.Must(t, interop.RunProgram(".", "losetup", "--detach", loop)) }()

	// The kernel keeps this setting from the last user of the loop device. With another value, the
	// device would get no flushes.
	cache, err := os.ReadFile(filepath.Join("/sys/block", filepath.Base(loop), "queue/write_cache"))
	interop.Must(t, err)
	interop.Must(t, interop.Unless(string(cache) == "write back\n", "the cache of %s is set to %q", loop, cache))
	interop.Must(t, interop.RunProgram(".", "mount", loop, d.dir))
}

func (d *device) output() string { return interop.LogTail(d.path("log")) }

func (d *device) stopServer() {
	if d.server != nil {
		d.server.Kill()
	}
	_ = syscall.Unmount(d.path("fuse"), syscall.MNT_DETACH)
}

// cutPower makes all later writes fail, without waiting for that. Of the blocks that the device has
// not completed and flushed, a random half is lost.
func (d *device) cutPower() { interop.Must(d.t, d.server.WriteLine("cut")) }

// awaitCut returns when cutPower has taken effect.
func (d *device) awaitCut() {
	d.t.Helper()
	interop.Await(d.t, "the power cut", func() error {
		return interop.Unless(strings.Contains(d.output(), "the power is cut"), "%s", d.output())
	})
}

// restorePower mounts what has survived, which replays the file system's journal. The processes
// that have used the file system must have ended.
func (d *device) restorePower() {
	d.t.Helper()
	d.awaitCut()
	interop.Await(d.t, "the last user of "+d.dir, func() error { return syscall.Unmount(d.dir, 0) })
	d.stopServer()
	d.powerOn()
}

// If the device kept more than it must, TestPowerCut could miss a missing sync.
func TestDeviceLosesWhatWasNotFlushed(t *testing.T) {
	const blocks = 64
	fill := func(letter byte) []byte {
		aligned, err := unix.Mmap(-1, 0, blocks*blockBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
		interop.Must(t, err)
		t.Cleanup(func() { _ = unix.Munmap(aligned) })
		copy(aligned, bytes.Repeat([]byte{letter}, len(aligned)))
		return aligned
	}
	for _, fileSystem := range fileSystems {
		t.Run(fileSystem, func(t *testing.T) {
			d := newDevice(t, fileSystem, t.TempDir())
			write := func(name string, flag int, letter byte) {
				file, err := os.OpenFile(filepath.Join(d.dir, name), os.O_WRONLY|os.O_CREATE|flag, 0o600)
				interop.Must(t, err)
				_, err = file.Write(fill(letter))
				interop.Must(t, errors.Join(err, file.Close()))
			}
			// The direct write comes last, because the sync of another file would flush it too.
			writes := []struct {
				name             string
				flag             int
				keptMin, keptMax int
			}{
				{"synced", unix.O_DIRECT | unix.O_DSYNC, blocks, blocks}, {"cached", 0, 0, 0}, {"direct", unix.O_DIRECT, 1, blocks - 1},
			}
			for _, w := range writes {
				write(w.name, os.O_SYNC, 'o')
			}
			for _, w := range writes {
				write(w.name, w.flag, 'n')
			}
			d.cutPower()
			d.restorePower()

			for _, w := range writes {
				data, err := os.ReadFile(filepath.Join(d.dir, w.name))
				interop.Must(t, err)
				if kept := bytes.Count(data, []byte{'n'}) / blockBytes; kept < w.keptMin || kept > w.keptMax {
					t.Errorf("%d blocks of the %s write have survived, want %d to %d", kept, w.name, w.keptMin, w.keptMax)
				}
			}
		})
	}
}
