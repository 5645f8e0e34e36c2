//go:build !portable

package sysio

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// PhysicalMemory returns the memory of the machine in bytes, or the limit of the cgroup when that
// is lower.
func PhysicalMemory() (int64, error) {
	total, err := procField("/proc/meminfo", "MemTotal:")
	if err != nil {
		return 0, err
	}
	if limit, _, ok := cgroupMemory("/"); ok && limit < total {
		return limit, nil
	}
	return total, nil
}

// MemAvailable returns how many bytes could be used for page cache and programs without swapping:
// the kernel's estimate, bounded by what the cgroup has left.
func MemAvailable() (int64, error) {
	avail, err := procField("/proc/meminfo", "MemAvailable:")
	if err != nil {
		return 0, err
	}
	if limit, used, ok := cgroupMemory("/"); ok {
		avail = min(avail, max(limit-used, 0))
	}
	return avail, nil
}

// RssAnonOf returns the resident anonymous memory of a process in bytes: heap and stacks, without
// mapped files.
func RssAnonOf(pid int) (int64, error) {
	return procField(fmt.Sprintf("/proc/%d/status", pid), "RssAnon:")
}

// CPUOf returns the processor time that a process has used, user and system.
func CPUOf(pid int) (time.Duration, error) {
	// This is the id that clock_getcpuclockid returns. /proc counts only in steps of 10 ms.
	const schedulerClock, pidMax = 2, 1 << 22
	if pid <= 0 || pid > pidMax {
		return 0, fmt.Errorf("%d is not a process id", pid)
	}
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|schedulerClock), &used); err != nil {
		return 0, fmt.Errorf("reading the CPU time of process %d: %w", pid, err)
	}
	return time.Duration(used.Nano()), nil
}

// ListensOn reports whether a process listens on a TCP port. Inspecting another user's process
// requires root.
func ListensOn(pid int, port uint16) (bool, error) {
	dir := fmt.Sprintf("/proc/%d/", pid)
	waiting := map[string]bool{} // keyed by the link target in /proc/PID/fd
	for _, name := range []string{"net/tcp", "net/tcp6"} {
		text, err := os.ReadFile(dir + name)
		if name == "net/tcp6" && errors.Is(err, fs.ErrNotExist) {
			continue // a kernel without IPv6
		}
		if err != nil {
			return false, err
		}
		for line := range strings.Lines(string(text)) {
			// Number, local address, remote address, state (0A = LISTEN) …, inode.
			if f := strings.Fields(line); len(f) > 9 && f[3] == "0A" && strings.HasSuffix(f[1], fmt.Sprintf(":%04X", port)) {
				waiting["socket:["+f[9]+"]"] = true
			}
		}
	}
	descriptors, err := os.ReadDir(dir + "fd")
	for _, d := range descriptors {
		if link, err := os.Readlink(dir + "fd/" + d.Name()); err == nil && waiting[link] {
			return true, nil
		}
	}
	return false, err
}

// procField returns a "Name:   123 kB" field of a proc file in bytes.
func procField(file, name string) (int64, error) {
	kb, err := readField(file, name)
	return kb << 10, err
}

// readField returns the number in the line of a file that begins with name. It ignores the unit kB.
func readField(file, name string) (int64, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(data)) {
		rest, ok := strings.CutPrefix(line, name)
		if !ok {
			continue
		}
		n, err := strconv.ParseInt(strings.TrimSpace(strings.TrimSuffix(strings.TrimSpace(rest), "kB")), 10, 64)
		if err != nil {
			return 0, fmt.Errorf("%s: %s %w", file, name, err)
		}
		return n, nil
	}
	return 0, fmt.Errorf("%s: no field %s", file, name)
}

// cgroupMemory returns the lowest limit of this process' cgroup and its ancestors, and what is used
// of it, without the page cache that the kernel can drop. ok is false without a limit. fsRoot is
// the directory that holds proc and sys.
func cgroupMemory(fsRoot string) (limit, used int64, ok bool) {
	for dir, isV2 := range cgroupDirs(fsRoot, "memory") {
		maxName, nowName, cacheField := memoryNames(isV2)
		n, err := readNumber(path.Join(dir, maxName))
		isLimited := err == nil && n > 0 && n < 1<<60 // no limit is "max", or a huge number in v1
		if isLimited && (!ok || n < limit) {
			now, _ := readNumber(path.Join(dir, nowName)) // the limit holds even if its use is unknown
			limit = n
			cached, _ := readField(path.Join(dir, "memory.stat"), cacheField)
			used = max(now-cached, 0)
			ok = true
		}
	}
	return limit, used, ok
}

// memoryNames returns the files of a cgroup's memory limit and use, and the field of memory.stat
// for the page cache that the kernel can drop.
func memoryNames(isV2 bool) (limit, used, cache string) {
	if isV2 {
		return "memory.max", "memory.current", "inactive_file "
	}
	return "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file "
}

// cgroupDirs returns the directories in which a controller, such as "cpu", may limit this process.
// The value is true for a directory of cgroup v2. Some of the directories may not exist.
func cgroupDirs(fsRoot, controller string) (isV2 map[string]bool) {
	isV2 = map[string]bool{}
	self, _ := os.ReadFile(path.Join(fsRoot, "proc/self/cgroup"))
	for line := range strings.Lines(string(self)) {
		parts := strings.SplitN(strings.TrimSpace(line), ":", 3) // number, controllers, path
		root := path.Join(fsRoot, "sys/fs/cgroup")
		switch {
		case len(parts) != 3:
			continue
		case slices.Contains(strings.Split(parts[1], ","), controller):
			root = path.Join(root, controller)
		case parts[1] != "":
			continue
		}
		// The limit may be that of a pod or a systemd slice. Inside a container the path is often
		// that of the host, while the mount shows the container's own group as root.
		for dir := path.Join(root, path.Join("/", parts[2])); strings.HasPrefix(dir, root); dir = path.Dir(dir) {
			isV2[dir] = parts[1] == ""
		}
	}
	return isV2
}

func readNumber(file string) (int64, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(strings.TrimSpace(string(data)), 10, 64)
}

// BootID returns the random identifier that the kernel generates at each boot.
func BootID() (string, error) {
	data, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(data)), err
}

// DirtyLimits estimates the dirty bytes at which the kernel starts background writeback and at
// which it throttles writers. The real limits vary with available memory. In a container they are
// shares of the container's memory limit.
func DirtyLimits() (background, throttle int64, err error) { return dirtyLimitsIn("/") }

// dirtyLimitsIn looks for the cgroup below fsRoot.
func dirtyLimitsIn(fsRoot string) (background, throttle int64, err error) {
	avail, err := procField("/proc/meminfo", "MemAvailable:")
	if err != nil {
		return 0, 0, err
	}
	share := 1.0
	if limit, _, ok := cgroupMemory(fsRoot); ok && limit < avail {
		share = float64(limit) / float64(avail)
	}
	if background, err = dirtyLimit("dirty_background", avail); err != nil {
		return 0, 0, err
	}
	if throttle, err = dirtyLimit("dirty", avail); err != nil {
		return 0, 0, err
	}
	return int64(share * float64(background)), int64(share * float64(throttle)), nil
}

func dirtyLimit(name string, avail int64) (int64, error) {
	if n, err := readNumber("/proc/sys/vm/" + name + "_bytes"); err == nil && n > 0 {
		return n, nil
	}
	percent, err := readNumber("/proc/sys/vm/" + name + "_ratio")
	return avail / 100 * percent, err
}
