package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"peregrine/interop"
)

const (
	volumeLatency = 600 * time.Microsecond
	// mountMax includes the time to read the image into the page cache.
	mountMax = 5 * time.Minute
)

// In production, neither the volume nor the clients take CPU time from the broker. Here they share
// its cores, so the processes get these nice values. The client of a catch-up keeps the value 0.
const (
	// liveNice is for each broker, the control and their small applications.
	liveNice   = "-15"
	volumeNice = "-5"
	// With SYNC_FLUSH each send waits for the volume. A volume that waits for the broker's threads
	// would look overloaded to the broker, while half of its budget is unused.
	syncVolumeNice = "-19"
)

// limits is the budget per second that the reads and writes of a volume share.
type limits struct {
	name                  string
	operations, megabytes int
}

func (l limits) bytes() float64 { return 1e6 * float64(l.megabytes) }

var (
	unlimited = limits{}
	standard  = limits{"standard", 3000, 125}
	fast      = limits{"fast", 16_000, 250}
)

// cleanup lists the steps that remove what would outlive this process, such as mounts and cgroups.
type cleanup []func() error

func (c *cleanup) later(step func() error) { *c = append(*c, step) }

// undo runs the steps, newest first. A step that fails is reported, and does not stop the others.
func (c *cleanup) undo() {
	for _, step := range slices.Backward(*c) {
		if err := step(); err != nil {
			fmt.Fprintln(os.Stderr, "cleaning up:", err)
		}
	}
	*c = nil
}

// output runs a program to its end. The program has its own process group, because Ctrl-C could
// otherwise end it after it has created a loop device, but before it has printed the name.
func output(program string, arguments ...string) (string, error) {
	cmd := exec.Command(program, arguments...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}

func execute(program string, arguments ...string) error {
	_, err := output(program, arguments...)
	return err
}

// volume is ext4 on a loop device, whose file is served by the program in interop/volume.
type volume struct {
	server *interop.Process
	sysfs  string // the directory of the loop device
}

func (s *side) storeDir() string { return filepath.Join(s.dir, "store") }

// mountVolume mounts an image, without limits, as the side's store. flags are for interop/volume.
func (s *side) mountVolume(ctx context.Context, o *options, image string, flags ...string) error {
	fuse := filepath.Join(s.dir, "fuse")
	if err := os.Mkdir(fuse, 0o755); err != nil {
		return err
	}
	nice := volumeNice
	if s.setup == volumeSync || s.setup == syncFlush {
		nice = syncVolumeNice
	}
	cmd := exec.Command("nice", slices.Concat([]string{"-n", nice, o.volumeProgram()}, flags, []string{image, fuse})...)
	server, err := interop.StartProcess("the volume", filepath.Join(s.dir, "volume.log"), cmd, nil)
	if err != nil {
		return err
	}
	s.later(func() error { return server.Stop(syscall.SIGKILL, drainMax) })
	// An interrupt must not end this wait, or the mount could appear after the cleanup.
	disk := filepath.Join(fuse, "disk")
	err = await(context.WithoutCancel(ctx), "the volume's start", mountMax, func() (bool, error) {
		_, err := os.Stat(disk)
		return err == nil, checkRunning(server)
	})
	if err != nil {
		return err
	}
	s.later(func() error { return execute("umount", "--lazy", fuse) }) // the loop device closes its file a little later

	device, err := output("losetup", "--find", "--show", "--direct-io=on", "--sector-size=4096", disk)
	if err != nil {
		return err
	}
	s.later(func() error { return execute("losetup", "--detach", device) })
	s.volume = &volume{server: server, sysfs: filepath.Join("/sys/block", filepath.Base(device))}
	if err := s.configureDevice(); err != nil {
		return err
	}
	if err := execute("mount", "-o", "X-mount.mkdir", device, s.storeDir()); err != nil {
		return err
	}
	s.later(func() error { return execute("umount", s.storeDir()) })
	return ctx.Err()
}

// mountEmptyVolume mounts a new, sparse image. The file system is ext4, unless it is "xfs".
func (s *side) mountEmptyVolume(ctx context.Context, o *options, fileSystem string, bytes int64) error {
	image := filepath.Join(s.dir, "image")
	format := []string{"mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", "-N", "65536", image}
	if fileSystem == "xfs" {
		format = []string{"mkfs.xfs", "-q", "-s", "size=4096", image}
	}
	if err := errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, bytes), execute(format[0], format[1:]...)); err != nil {
		return err
	}
	return s.mountVolume(ctx, o, image)
}

func checkRunning(p *interop.Process) error {
	select {
	case <-p.Exited():
		return fmt.Errorf("%s has exited\n%s", p.Name, interop.LogTail(p.LogFile))
	default:
		return nil
	}
}

// configureDevice gives the loop device the settings of a cloud volume.
func (s *side) configureDevice() error {
	return errors.Join(s.setDevice("max_sectors_kb", "256"), s.setDevice("read_ahead_kb", "128"),
		s.setDevice("write_cache", "write through"))
}

// setDevice changes a setting of the loop device. The kernel would keep the setting for the next
// user of the device, so the cleanup restores the old value.
func (s *side) setDevice(name, value string) error {
	file := filepath.Join(s.volume.sysfs, "queue", name)
	old, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	s.later(func() error { return os.WriteFile(file, old, 0) })
	return os.WriteFile(file, []byte(value), 0)
}

// limit does nothing on the local disk, for which v is nil.
func (v *volume) limit(l limits) error {
	if v == nil {
		return nil
	}
	return v.server.WriteLine(fmt.Sprint(l.operations, l.megabytes, volumeLatency.Microseconds()))
}

// served counts the completed operations of a device.
type served struct{ reads, readBytes, writes, writtenBytes float64 }

// served knows only the bytes that the broker has read if the store is on the local disk.
func (s *side) served() (total served, err error) {
	if s.volume == nil {
		return served{readBytes: float64(diskReads(s.pid))}, nil
	}
	text, err := os.ReadFile(filepath.Join(s.volume.sysfs, "stat"))
	if err != nil {
		return total, err
	}
	var merges, sectors, milliseconds, writtenSectors float64
	_, err = fmt.Sscan(string(text), &total.reads, &merges, &sectors, &milliseconds, &total.writes, &merges, &writtenSectors)
	total.writtenBytes = writtenSectors * 512
	total.readBytes = sectors * 512
	return total, err
}
